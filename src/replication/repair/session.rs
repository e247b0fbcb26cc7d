//! A repair session synchronizes one partition with a peer (Dynamo, §4.7). The Merkle trees show which leaves differ,
//! and the keys under those leaves are exchanged one *window* (a range of keys in storage order) at a time.
//!
//! For each window, the session sends the digests of its own keys. The peer responds with pages of the keys whose
//! versions differ, and says which digests it matched. The session merges the pages and pushes the unmatched keys.
//!
//! While the local replica is being filled, the keys that it lacks are [ingested in bulk](crate::io::ingest). A key is
//! known to be absent if the scan of the window did not find it and it has not been written since.
//!
//! Transfers and gathering only pull, and a repair also pushes. A cleanup pushes each window to every replica in turn,
//! and then deletes it locally. A session succeeds only once all of its writes are durable.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, NodeId};

use super::PeerReplica;
use super::comparison::{compare_request, differing_leaves, peer_digests};
use super::streaming::cleanup::may_delete;
use super::streaming::transfer::gathers_on_full_disk;
use super::window::{SplitPage, Window};
use crate::causality::VersionSet;
use crate::ids::Lsn;
use crate::io::event::{FailureReason, SessionKind};
use crate::io::scan::storage_position;
use crate::io::{KeyDigest, LoadMode, Scan, ScanMode, ScanPage, ScanResult, Unreadable};
use crate::limits::{DIGESTS_PER_PAGE, MAX_SESSION_KEYS_IN_FLIGHT, MIN_LARGE_SET_BYTES, PAGE_BYTES};
use crate::merkle::{LeafIndex, LeafSet, MerkleTrees, key_digest};
use crate::peer::background_work::BackgroundWork;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Pull, PullScope, PulledPage, Traffic, TreeLevel, skip_hash};
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, LoadPurpose, RpcPurpose, ScanPurpose, SessionId};
use crate::state::key_queues::KeyVersions;
use crate::throttle::{REMOVAL_COST, copy_cost};

/// A repair session that this shard has started.
#[derive(Debug)]
pub(crate) struct Session {
    id: SessionId,
    pub(crate) kind: SessionKind,
    pub(crate) partition: Partition,
    /// One peer, or all replicas for a cleanup.
    pub(crate) peers: Vec<NodeId>,
    /// Whether the session repairs data that probably only this node has.
    pub(super) is_under_replicated: bool,
    /// Whether the session runs beyond the fixed limits, because its peer is distant.
    pub(crate) is_extra: bool,
    /// The leaves to exchange, or `None` until the Merkle trees have been compared.
    pub(super) leaves: Option<LeafSet>,
    /// Whether a cleanup has left a key on this node.
    pub(super) has_kept_keys: bool,
    /// Whether the session has found versions that either side lacked.
    pub(super) has_copied: bool,
    /// The number of the last barrier that a gathering serves, or `None` if it restores a missing partition.
    pub(super) barrier: Option<u64>,
    stage: Stage,
    window: Window,
    exchange: Exchange,
    /// The session's last WAL record.
    last_lsn: Lsn,
    /// The last record of an ingested page or a deleted window. The next pull waits for it, which bounds the WAL queue.
    last_batch: Lsn,
}

#[derive(Debug)]
enum Stage {
    /// The peer is comparing these local leaf digests with its own.
    CompareLeaves(Vec<u64>),
    /// The store is reading the key digests of the next window.
    Scan,
    /// The window is being exchanged with the peer at this index.
    Exchange(usize),
    /// Everything has been exchanged, and the session is waiting for the WAL.
    AwaitDurable,
}

/// The progress of exchanging a window with one peer.
#[derive(Debug, Default)]
struct Exchange {
    /// The last key of the previous page.
    cursor: Option<Key>,
    has_last_page: bool,
    /// Whether the next step is waiting for the WAL, the local throttle or the peer's throttle.
    is_paused: bool,
    to_merge: VecDeque<(Key, Arc<VersionSet>)>,
    /// The keys that the peer lacks, with their size in bytes.
    to_push: VecDeque<(Key, usize)>,
    /// Number of keys that are being merged or pushed.
    in_flight: usize,
    /// Size of the keys that have been pushed since none was in flight, in bytes.
    pushed_bytes: usize,
}

/// An input to a repair session, usually the result of an RPC or a disk read.
#[derive(Debug)]
pub(crate) enum SessionInput<'a> {
    /// The peer's response to a comparison or a pull.
    Response(PeerResult),
    /// The peer's response to a pushed key.
    PushResponse(Key, PeerResult),
    /// The local key digests of the next window.
    Scanned(ScanResult),
    /// The local versions of a key that the peer lacks.
    Loaded(Key, Result<KeyVersions, Unreadable>),
    /// The versions pulled for `key` have been merged into `merged`, which is durable at `lsn`.
    Merged { key: &'a Key, pulled: &'a VersionSet, merged: &'a KeyVersions, lsn: Lsn },
    /// The store could not read a key to merge.
    ReadFailed(Unreadable),
    /// Time has passed or records have become durable, so a paused session may be able to continue.
    Resume,
}

impl Session {
    pub(super) fn new(id: SessionId, kind: SessionKind, partition: Partition, peers: Vec<NodeId>) -> Session {
        Session {
            id,
            kind,
            partition,
            peers,
            is_under_replicated: false,
            is_extra: false,
            leaves: None,
            has_kept_keys: false,
            has_copied: false,
            barrier: None,
            stage: Stage::Scan,
            window: Window::default(),
            exchange: Exchange::default(),
            last_lsn: Lsn::default(),
            last_batch: Lsn::default(),
        }
    }

    /// Starts the session with a Merkle tree comparison, or directly with the first window if a comparison would not
    /// narrow down the leaves.
    pub(super) fn start(&mut self, state: &mut ShardState, trees: &MerkleTrees) -> Result<(), FailureReason> {
        let digests = trees.leaves(&[self.partition]);
        let is_empty = digests.iter().all(|digest| *digest == 0);
        if self.kind == SessionKind::Cleanup || self.leaves.is_some() || is_empty {
            return self.next_window(state, None);
        }
        self.send(state, compare_request(&[self.partition].into(), TreeLevel::Leaves, &digests, None));
        self.stage = Stage::CompareLeaves(digests);
        Ok(())
    }

    /// Handles an input and takes the next steps. An error ends the session.
    pub(super) fn handle(&mut self, state: &mut ShardState, input: SessionInput) -> Result<(), FailureReason> {
        match input {
            SessionInput::Response(response) => self.on_response(state, response)?,
            SessionInput::PushResponse(_, Ok(PeerResponse::Stored)) => {
                state.stats.repair_keys_pushed += 1;
                self.exchange.in_flight -= 1;
            }
            SessionInput::PushResponse(key, Ok(PeerResponse::Wanted(false))) => self.skip(key),
            SessionInput::PushResponse(_, response) => return Err(FailureReason::unexpected(self.peer(), &response)),
            SessionInput::Scanned(page) => self.on_scanned(state, page?)?,
            SessionInput::Loaded(key, versions) => self.push(state, key, versions?),
            SessionInput::Merged { key, pulled, merged, lsn } => self.on_merged(key, pulled, merged, lsn),
            SessionInput::ReadFailed(error) => return Err(error.into()),
            SessionInput::Resume => {}
        }
        match self.stage {
            Stage::Exchange(index) => self.continue_exchange(state, index),
            Stage::CompareLeaves(_) | Stage::Scan | Stage::AwaitDurable => Ok(()),
        }
    }

    /// Whether everything has been exchanged and is durable.
    pub(super) fn is_complete(&self, state: &ShardState) -> bool {
        matches!(self.stage, Stage::AwaitDurable) && state.is_durable(self.last_lsn)
    }

    /// Whether the session has pulled versions that the local replica lacked, and that are not durable yet.
    pub(super) fn is_writing(&self, state: &ShardState) -> bool {
        !state.is_durable(self.last_lsn)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.exchange.is_paused
    }

    /// Returns the replica that the session is exchanging data with.
    pub(super) fn peer_replica(&self) -> PeerReplica {
        (self.partition, self.peer())
    }

    fn peer(&self) -> NodeId {
        match self.stage {
            Stage::Exchange(index) => self.peers[index],
            _ => self.peers[0],
        }
    }

    /// Returns the kind of background work that the session is charged to.
    fn work(&self, state: &ShardState) -> BackgroundWork {
        if self.is_under_replicated { BackgroundWork::Restore } else { self.kind.work(state) }
    }

    /// Whether the session fills a replica that does not serve reads yet, and so probably lacks most keys.
    fn is_filling(&self, state: &ShardState) -> bool {
        self.kind != SessionKind::Cleanup && (state.is_gaining(self.partition) || state.is_missing(self.partition))
    }

    fn send(&self, state: &mut ShardState, request: PeerRequest) {
        let traffic = if self.kind == SessionKind::Transfer { Traffic::Transfer } else { Traffic::Repair };
        state.send(self.peer(), self.partition, request, RpcPurpose::Session(self.id, traffic));
    }

    fn on_response(&mut self, state: &mut ShardState, response: PeerResult) -> Result<(), FailureReason> {
        match (&self.stage, response) {
            (Stage::CompareLeaves(local), response) => {
                let remote = peer_digests(self.peer(), response, local)?;
                // Most leaves of a fallback are empty, and have nothing to pull.
                let is_wanted = |leaf: &LeafIndex| self.kind == SessionKind::Repair || remote[usize::from(leaf.0)] != 0;
                let leaves: LeafSet =
                    differing_leaves(local, &remote).map(|(leaf, _)| leaf).filter(is_wanted).collect();
                self.leaves = Some(leaves);
                if leaves.is_empty() {
                    self.stage = Stage::AwaitDurable;
                    return Ok(());
                }
                self.next_window(state, None)
            }
            (Stage::Exchange(_), Ok(PeerResponse::Pulled(page))) => self.on_page(state, *page),
            (_, response) => Err(FailureReason::unexpected(self.peer(), &response)),
        }
    }

    fn finish_window(&mut self, state: &mut ShardState) -> Result<(), FailureReason> {
        assert_eq!(self.exchange.in_flight, 0, "a window finished with keys in flight");
        if self.window.through.is_some() {
            return self.next_window(state, self.window.through.clone());
        }
        self.stage = Stage::AwaitDurable;
        Ok(())
    }

    /// Starts to read the local keys of the window that follows `after`.
    fn next_window(&mut self, state: &mut ShardState, after: Option<Key>) -> Result<(), FailureReason> {
        if state.wal_failed {
            return Err(FailureReason::WalFailed);
        }
        self.stage = Stage::Scan;
        let leaves = self.leaves.unwrap_or(LeafSet::ALL);
        self.window =
            Window { after: after.clone(), leaves, scanned_lsn: state.keys.durable_lsn(), ..Window::default() };
        if self.kind == SessionKind::Cleanup || self.is_filling(state) {
            state.watch(self.partition);
        } else {
            state.watches.retain(|partition| partition != self.partition);
        }
        let mode = ScanMode::Digests { max: DIGESTS_PER_PAGE };
        let scan = Scan { leaves, after, ..Scan::new(self.partition, mode) };
        state.scan(ScanPurpose::Session(self.id), scan);
        Ok(())
    }

    fn on_scanned(&mut self, state: &mut ShardState, page: ScanPage) -> Result<(), FailureReason> {
        let ScanPage { digests: mut keys, next, read_bytes, .. } = page;
        let scanned = keys.len();
        state.throttle.charge(state.now.instant, self.work(state), read_bytes);
        let is_cleanup = self.kind == SessionKind::Cleanup;
        keys.retain(|entry| {
            let is_left_out =
                state.fences.is_hidden(&entry.key, entry.digest()) || (is_cleanup && state.hints.has_hint(&entry.key));
            if is_left_out {
                // The key must not be mistaken for an absent one.
                state.watches.on_changed(state.ring, &entry.key);
            }
            !is_left_out
        });
        self.has_kept_keys |= keys.len() < scanned;
        self.window.through = next;
        if is_cleanup {
            let Some(last) = keys.last() else { return self.finish_window(state) };
            // The replicas need not scan beyond the last local key. The next window shows whether more keys follow.
            self.window.through.get_or_insert_with(|| last.key.clone());
        }
        self.window.keys = keys.into();
        self.start_exchange(0);
        Ok(())
    }

    fn start_exchange(&mut self, index: usize) {
        self.stage = Stage::Exchange(index);
        self.exchange = Exchange { cursor: self.window.after.clone(), ..Exchange::default() };
    }

    /// Merges and pushes keys up to the limits on keys and bytes. When the page is done, continues with the next page,
    /// the next peer, the deletes of a cleanup or the next window.
    fn continue_exchange(&mut self, state: &mut ShardState, index: usize) -> Result<(), FailureReason> {
        if self.exchange.in_flight == 0 {
            self.exchange.pushed_bytes = 0;
        }
        let max_in_flight = state.throttle.concurrency(self.work(state), MAX_SESSION_KEYS_IN_FLIGHT);
        while self.exchange.in_flight < max_in_flight {
            if let Some((key, pulled)) = self.exchange.to_merge.pop_front() {
                self.exchange.in_flight += 1;
                state.pulled_keys.push_back((key, KeyTask::Pulled(self.id, pulled)));
                continue;
            }
            self.exchange.is_paused =
                !self.exchange.to_push.is_empty() && !state.throttle.allows(state.now.instant, self.work(state));
            if self.exchange.is_paused {
                return Ok(());
            }
            let has_room = self.exchange.in_flight == 0 || self.exchange.pushed_bytes < PAGE_BYTES;
            let Some((key, bytes)) = self.exchange.to_push.pop_front_if(|_| has_room) else { break };
            self.exchange.pushed_bytes += bytes;
            state.pacing.page_size.record(self.exchange.pushed_bytes);
            self.exchange.in_flight += 1;
            state.load(LoadPurpose::Push(self.id, key.clone()), key, LoadMode::Complete);
        }
        if self.exchange.in_flight > 0 {
            Ok(())
        } else if !self.exchange.has_last_page {
            let has_advanced = self.exchange.cursor != self.window.after;
            if has_advanced && self.is_filling(state) && !state.watches.is_watching(self.partition) {
                // So many keys were written that the window no longer shows which ones are absent.
                return self.next_window(state, self.exchange.cursor.clone());
            }
            self.pull(state);
            Ok(())
        } else if index + 1 < self.peers.len() {
            self.start_exchange(index + 1);
            self.pull(state);
            Ok(())
        } else {
            if self.kind == SessionKind::Cleanup {
                self.delete_window(state);
            }
            self.finish_window(state)
        }
    }

    /// Requests the next page from the peer, unless either side is throttled or the last batch is not durable yet.
    fn pull(&mut self, state: &mut ShardState) {
        let now = state.now.instant;
        let work = self.work(state);
        let is_peer_paused =
            state.peer_core(self.peer_replica()).is_some_and(|peer| state.pacing.is_paused(peer, work, now));
        let lacks_space =
            state.throttle.pauses_transfers && self.kind == SessionKind::Transfer && self.is_filling(state);
        // Only the pages show whether a full disk lacks anything. It gives up at the first one that it must store.
        let is_allowed = if self.kind == SessionKind::Transfer && gathers_on_full_disk(state) {
            state.throttle.allows(now, work)
        } else {
            !lacks_space && state.throttle.allows_more_data(now, work)
        };
        self.exchange.is_paused = is_peer_paused || !is_allowed || !state.is_durable(self.last_batch);
        if self.exchange.is_paused {
            return;
        }
        let leaves = match self.kind {
            SessionKind::Cleanup => {
                self.window.keys.iter().map(|entry| LeafIndex::of(state.ring, &entry.key)).collect()
            }
            SessionKind::Transfer | SessionKind::Repair | SessionKind::Gather => self.window.leaves,
        };
        let skipped = self.keys_to_skip(state);
        let pull = Pull {
            partition: self.partition,
            leaves,
            scope: PullScope::All,
            after: self.exchange.cursor.clone(),
            through: self.window.through.clone(),
            known: self.window.keys_after(state.ring, self.exchange.cursor.as_ref()).map(KeyDigest::digest).collect(),
            skipped,
            work,
        };
        self.send(state, PeerRequest::Pull(Box::new(pull)));
    }

    /// Returns the keys whose large versions a repair does not pull: those that are already on their way, and those
    /// that are large here too. Either side may have the newer versions of the latter, so each only offers its own.
    fn keys_to_skip(&mut self, state: &ShardState) -> Box<[u64]> {
        // A replica that is being filled must have everything when the session ends.
        if self.kind != SessionKind::Repair || self.is_filling(state) {
            return Box::default();
        }
        let is_in_partition = |key: &&Key| state.ring.partition(key) == self.partition;
        let expected = state.offers.expected_keys().filter(is_in_partition);
        let mut skipped: Vec<u64> = expected.map(|key| skip_hash(key.as_bytes())).collect();
        self.has_copied |= !skipped.is_empty();
        let local = self.window.keys_after(state.ring, self.exchange.cursor.as_ref());
        let large = local.filter(|entry| entry.bytes() >= MIN_LARGE_SET_BYTES);
        let unscanned = state.offers.large_writes_after(self.window.scanned_lsn).filter(is_in_partition);
        skipped.extend(large.map(|entry| &entry.key).chain(unscanned).map(|key| skip_hash(key.as_bytes())));
        skipped.sort_unstable();
        skipped.dedup();
        skipped.into()
    }

    fn on_page(&mut self, state: &mut ShardState, page: PulledPage) -> Result<(), FailureReason> {
        let split = self.window.split_page(state, self.partition, self.exchange.cursor.as_ref(), &page);
        let SplitPage { ingest, to_merge, bytes, cost } = split.ok_or(FailureReason::InvalidResponse(self.peer()))?;
        if self.kind == SessionKind::Transfer {
            state.stats.transferred_keys += page.entries.len() as u64;
            state.stats.transferred_bytes += bytes;
        } else {
            state.stats.repair_keys_pulled += page.entries.len() as u64;
            if self.kind != SessionKind::Gather {
                self.queue_unmatched_keys(state.ring, &page, &to_merge);
            }
        }
        let work = self.work(state);
        state.throttle.charge(state.now.instant, work, cost);
        if let Some(peer) = state.peer_core(self.peer_replica()) {
            state.pacing.on_page(peer, work, Duration::from_millis(page.pause_ms.into()), state.now.instant);
        }
        if let Some(ingest) = ingest {
            self.last_lsn = state.append_ingest(ingest);
            self.last_batch = self.last_lsn;
        }
        state.pacing.page_size.record(page.entries.bytes());
        self.has_copied |= !page.entries.is_empty();
        self.exchange.to_merge.extend(to_merge);
        self.exchange.has_last_page = page.next.is_none();
        self.exchange.cursor = page.next;
        Ok(())
    }

    /// Queues a push for each local key in the range of a page that the peer did not match. The keys in `to_merge` are
    /// left out, because merging them will show whether the peer lacks anything.
    fn queue_unmatched_keys(&mut self, ring: Ring, page: &PulledPage, to_merge: &[(Key, Arc<VersionSet>)]) {
        let offered = self.window.keys_after(ring, self.exchange.cursor.as_ref());
        for (entry @ KeyDigest { key, .. }, is_matched) in offered.zip(&page.matched) {
            let position = storage_position(ring, key);
            let is_covered = page.next.as_ref().is_none_or(|last| position <= storage_position(ring, last));
            if is_covered
                && !is_matched
                && to_merge.binary_search_by_key(&position, |(other, _)| storage_position(ring, other)).is_err()
            {
                self.exchange.to_push.push_back((key.clone(), entry.bytes()));
            }
        }
    }

    fn on_merged(&mut self, key: &Key, pulled: &VersionSet, merged: &KeyVersions, lsn: Lsn) {
        self.exchange.in_flight -= 1;
        self.last_lsn = self.last_lsn.max(lsn);
        if self.kind == SessionKind::Repair
            && let Some(merged) = merged
            && !merged.is_in_sync(pulled)
        {
            self.exchange.to_push.push_back((key.clone(), merged.bytes()));
        }
    }

    /// Sends a key to the peer. Skips a key that was removed, is hidden by garbage collection, or has changed during a
    /// cleanup.
    fn push(&mut self, state: &mut ShardState, key: Key, versions: KeyVersions) {
        if let Some(versions) = versions
            && let digest = key_digest(&key, &versions)
            && (self.kind != SessionKind::Cleanup || self.window.digest_of(state.ring, &key) == Some(digest))
            && !state.fences.is_hidden(&key, digest)
        {
            self.has_copied = true;
            let cost = copy_cost(key.as_bytes().len(), versions.bytes());
            state.throttle.charge(state.now.instant, self.work(state), cost);
            let request = PeerRequest::merge(&key, &versions, None);
            state.send(self.peer(), self.partition, request, RpcPurpose::Push(self.id, key));
        } else {
            self.skip(key);
        }
    }

    /// Leaves a key that was about to be pushed for a later session.
    fn skip(&mut self, key: Key) {
        self.exchange.in_flight -= 1;
        self.window.skipped_keys.insert(key);
    }

    /// Deletes the keys that all replicas have acknowledged. A key that has changed since the scan is left for the next
    /// session, so no key has to be read.
    fn delete_window(&mut self, state: &mut ShardState) {
        for KeyDigest { key, removal } in std::mem::take(&mut self.window.keys) {
            if self.window.skipped_keys.contains(&key) || !state.is_unchanged(&key) || !may_delete(state, &key) {
                self.has_kept_keys = true;
                continue;
            }
            state.throttle.charge(state.now.instant, BackgroundWork::Cleanup, REMOVAL_COST);
            state.stats.unowned_keys_removed += 1;
            self.last_lsn = state.append_removal(key, removal);
        }
        self.last_batch = self.last_lsn;
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::{ActorId, CoreId, Instant, Now};

    use super::*;
    use crate::causality::ContextKey;
    use crate::io::LoadSample;
    use crate::ring::View;
    use crate::state::config::ShardConfig;

    /// Returns how many pulled keys a session loads at once after the throttle has seen `slow` slow replies per second.
    fn loads_in_flight(slow: u32) -> usize {
        let view = View::standalone("a", ShardMap { count: 1, salt: 0 }, 1);
        let config = ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view);
        let mut state = ShardState::new(Now::default(), config);
        for second in 1..=10 {
            let sample = LoadSample { replies: 100, slow, ..LoadSample::default() };
            state.throttle.on_load_sample(Instant(0) + Duration::from_secs(second), sample);
        }
        let mut session = Session::new(SessionId(1), SessionKind::Repair, Partition(0), vec![NodeId(1)]);
        session.start_exchange(0);
        session.exchange.to_merge.extend((0..100).map(|i| (Key::new(i.to_string()).unwrap(), Arc::default())));
        session.handle(&mut state, SessionInput::Resume).unwrap();
        state.pulled_keys.len()
    }

    #[test]
    fn few_keys_are_in_flight_while_requests_are_slow() {
        assert_eq!([0, 10].map(loads_in_flight), [MAX_SESSION_KEYS_IN_FLIGHT, 2]);
    }
}
