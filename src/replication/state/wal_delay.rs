//! Notices that this shard's WAL has fallen behind those of the other replicas (docs/internals/slow-nodes.md).
//!
//! A disk that completes every write can still hold up a record for a minute, if large values are queued ahead of it.
//! What counts is therefore how long records wait, not whether the disk makes progress. It counts only in comparison,
//! because if all disks are that slow, passing requests on would keep every one of them from finishing.

use std::collections::VecDeque;
use std::time::Duration;

use sloop_wire::timeouts::HUNG_DISK_TIMEOUT;
use sloop_wire::types::{Instant, NodeId};

use super::ShardState;
use crate::ids::Lsn;

/// A peer is faster if this shard's records wait this many times as long as that peer took to store one.
const FASTER_FACTOR: u32 = 2;

/// How long records wait for this shard's WAL, and for those of its peers.
#[derive(Debug, Default)]
pub(crate) struct WalDelay {
    /// The times at which the records that are not durable were appended, each with the last LSN of that time.
    appended: VecDeque<(Instant, Lsn)>,
    /// The longest wait in the last group commit, unless the WAL has been idle since.
    last_wait: Duration,
    /// When the oldest record was appended that has waited too long, or still may.
    since: Instant,
    /// The latest write that each peer has stored for this shard, if that was sent after `since`.
    peers: Vec<PeerWrite>,
}

#[derive(Debug)]
struct PeerWrite {
    node: NodeId,
    sent_at: Instant,
    latency: Duration,
}

impl WalDelay {
    #[inline]
    pub(super) fn on_append(&mut self, now: Instant, lsn: Lsn) {
        match self.appended.back_mut() {
            Some((at, last)) if *at == now => *last = lsn,
            Some(_) => self.appended.push_back((now, lsn)),
            None => {
                self.appended.push_back((now, lsn));
                self.last_wait = Duration::ZERO;
                self.restart_at(now);
            }
        }
    }

    /// Records that all records up to `through` are durable.
    pub(crate) fn on_synced(&mut self, now: Instant, through: Lsn) {
        self.last_wait = self.appended.front().map_or(Duration::ZERO, |(at, _)| now.since(*at));
        while self.appended.pop_front_if(|(_, last)| *last <= through).is_some() {}
        if self.last_wait <= HUNG_DISK_TIMEOUT {
            self.restart_at(self.appended.front().map_or(now, |(at, _)| *at));
        }
    }

    fn restart_at(&mut self, since: Instant) {
        self.since = since;
        self.peers.retain(|write| write.sent_at >= since);
    }

    /// Records how long a peer took to store a write. The latency is `None` if its disk was too slow for that.
    #[inline]
    pub(super) fn on_peer_write(&mut self, node: NodeId, sent_at: Instant, latency: Option<Duration>) {
        if sent_at >= self.since && !self.appended.is_empty() {
            self.peers.retain(|write| write.node != node);
            self.peers.extend(latency.map(|latency| PeerWrite { node, sent_at, latency }));
        }
    }

    /// Returns how long records are waiting.
    #[inline]
    fn current(&self, now: Instant) -> Duration {
        self.appended.front().map_or(Duration::ZERO, |(at, _)| now.since(*at).max(self.last_wait))
    }
}

impl ShardState {
    /// Returns whether records wait for longer than [`HUNG_DISK_TIMEOUT`].
    #[inline]
    pub(crate) fn is_wal_slow(&self) -> bool {
        self.wal_delay.current(self.now.instant) > HUNG_DISK_TIMEOUT
    }

    /// Returns whether the WAL is slow, while enough other nodes for a quorum are known to be faster. They all are if
    /// this node is demoted.
    #[inline]
    pub(crate) fn is_wal_behind(&self) -> bool {
        self.is_wal_slow() && self.has_faster_quorum()
    }

    #[cold]
    fn has_faster_quorum(&self) -> bool {
        let (view, delay) = (&*self.view, self.wal_delay.current(self.now.instant));
        let is_demoted = view.is_demoted(view.me);
        let is_faster = |node| {
            let mut writes = self.wal_delay.peers.iter();
            is_demoted || writes.any(|write| write.node == node && write.latency * FASTER_FACTOR < delay)
        };
        let others = view.members.iter().filter(|member| member.node != view.me && !member.is_removed);
        let mut faster = others.filter(|member| is_faster(member.node) && view.is_up(member.node));
        let needed = self.quorums.w.max(self.quorums.n / 2 + 1);
        needed < self.quorums.n && faster.nth(usize::from(needed) - 1).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant(millis * 1_000)
    }

    #[test]
    fn progress_does_not_hide_a_backlog() {
        let mut delay = WalDelay::default();
        for lsn in 1..=3 {
            delay.on_append(at(0), Lsn(lsn));
        }
        delay.on_synced(at(600), Lsn(1));
        delay.on_synced(at(1_200), Lsn(2));
        assert_eq!(delay.current(at(1_300)), Duration::from_millis(1_300));
        delay.on_synced(at(1_800), Lsn(3));
        assert_eq!(delay.current(at(1_900)), Duration::ZERO);
    }

    #[test]
    fn latencies_of_peers_last_until_a_commit_is_prompt() {
        let mut delay = WalDelay::default();
        delay.on_append(at(0), Lsn(1));
        delay.on_peer_write(NodeId(1), at(0), Some(Duration::from_millis(2)));
        delay.on_append(at(1_100), Lsn(2));
        delay.on_synced(at(1_200), Lsn(1));
        assert_eq!((delay.current(at(1_200)), delay.peers.len()), (Duration::from_millis(1_200), 1));

        delay.on_append(at(1_205), Lsn(3));
        delay.on_synced(at(1_210), Lsn(2));
        assert_eq!((delay.current(at(1_210)), delay.peers.len()), (Duration::from_millis(110), 0));
    }
}
