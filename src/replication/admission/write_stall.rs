//! Holds writes while the store has no room for them, as RocksDB's write stalls do.
//!
//! A replica that rejected such a write would waste the work of the other replicas, leave the client with an unknown
//! outcome, and end the proposer's ballot. A delay instead shrinks the window of the node that has admitted the write.
//! That does not apply to a replica whose WAL is behind those of a quorum, which completes the write without it.

use std::collections::VecDeque;

use sloop_wire::message::Request;
use sloop_wire::timeouts::MAX_WRITE_STALL;
use sloop_wire::types::Instant;

use super::{REQUEST_BYTES, max_start_delay};
use crate::io::SenderState;
use crate::limits::MAX_PENDING_WRITE_BYTES;
use crate::peer::{PeerRequest, peer_request_bytes};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester};

/// A write that is waiting.
#[derive(Debug)]
pub(crate) enum Write {
    Client(Box<Request>),
    Peer(SenderState, PeerRequest),
    /// A write that has passed admission control, and is held by the coordinator or as a pending response.
    Admitted,
}

impl Write {
    /// Returns the client's request, which a peer may have forwarded.
    pub(crate) fn request(&self) -> Option<&Request> {
        match self {
            Write::Client(request) | Write::Peer(_, PeerRequest::Forward(request)) => Some(request),
            Write::Peer(..) | Write::Admitted => None,
        }
    }
}

#[derive(Debug)]
struct Stalled {
    reply_to: ReplyTo,
    write: Write,
    bytes: usize,
    expires_at: Instant,
}

/// The writes that are waiting for the store of one shard.
#[derive(Debug, Default)]
pub(crate) struct WriteStall {
    /// Since when the store has had no room.
    since: Option<Instant>,
    writes: VecDeque<Stalled>,
    bytes: usize,
}

impl WriteStall {
    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Returns whether the store has had no room since a write found it full.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.since.is_some()
    }

    /// Records that the store has no room for a write, and returns whether that write may wait.
    pub(crate) fn on_store_full(&mut self, state: &ShardState) -> bool {
        self.since.get_or_insert(state.now.instant);
        !self.is_hung(state.now.instant) && !state.is_wal_behind() && self.bytes < MAX_PENDING_WRITE_BYTES
    }

    pub(crate) fn is_hung(&self, now: Instant) -> bool {
        self.since.is_some_and(|since| now.since(since) >= MAX_WRITE_STALL)
    }

    /// Holds a write for up to half of its remaining time.
    pub(crate) fn push(&mut self, now: Instant, reply_to: ReplyTo, write: Write) {
        let bytes = match &write {
            // Its port or its holder has been charged for it.
            Write::Client(_) | Write::Admitted => 0,
            Write::Peer(_, request) => REQUEST_BYTES + peer_request_bytes(request),
        };
        let max_delay = write.request().map_or(MAX_WRITE_STALL, max_start_delay).min(MAX_WRITE_STALL);
        let expires_at = now + (reply_to.arrival.deadline.since(now) / 2).min(max_delay);
        self.bytes += bytes;
        self.writes.push_back(Stalled { reply_to, write, bytes, expires_at });
    }

    /// Takes the oldest write, and deducts it from `budget`, in bytes. Also returns whether it may still start.
    pub(crate) fn pop(&mut self, now: Instant, budget: &mut usize) -> Option<(ReplyTo, Write, bool)> {
        self.since = None;
        let Stalled { reply_to, write, bytes, expires_at } = self.writes.pop_front()?;
        self.since = Some(now);
        self.bytes -= bytes;
        *budget = budget.saturating_sub(write.request().map_or(bytes, Request::value_bytes));
        Some((reply_to, write, now < expires_at))
    }

    /// Keeps the matching writes from starting, because their client has given up.
    pub(crate) fn withdraw(&mut self, matches: impl Fn(Requester, Option<&Request>) -> bool) {
        for stalled in &mut self.writes {
            if matches(stalled.reply_to.requester, stalled.write.request()) {
                stalled.expires_at = Instant::default();
            }
        }
    }

    /// Takes the writes that have waited too long.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<(Requester, Write)> {
        let mut writes = Vec::from(std::mem::take(&mut self.writes));
        let mut expired = Vec::new();
        for stalled in writes.extract_if(.., |stalled| now >= stalled.expires_at) {
            self.bytes -= stalled.bytes;
            expired.push((stalled.reply_to.requester, stalled.write));
        }
        self.writes = writes.into();
        expired
    }
}
