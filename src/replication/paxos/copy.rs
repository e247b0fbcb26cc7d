//! Copies the registers under some Merkle leaves from another replica, for [recovery](super::recovery).
//!
//! Each page takes a local scan for the digests that this shard already has, and a pull of the rest. Within a leaf, the
//! keys that start with `=` are adjacent, so neither side reads ordinary keys. Unlike a repair session, a copy does not
//! wait for other work on its partition, and a replica that serves reads never pauses, since its vote is missing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId};

use crate::causality::VersionSet;
use crate::ids::Lsn;
use crate::io::{KeyDigest, Scan, ScanMode, ScanResult};
use crate::limits::{DIGESTS_PER_PAGE, MAX_CONCURRENT_SESSIONS, MAX_SESSION_KEYS_IN_FLIGHT};
use crate::merkle::LeafSet;
use crate::peer::background_work::BackgroundWork;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Pull, PullScope};
use crate::state::ShardState;
use crate::state::continuations::{CopyId, KeyTask, RpcPurpose, ScanPurpose};
use crate::throttle::copy_cost;

const WORK: BackgroundWork = BackgroundWork::Restore;

/// The copies of a shard, oldest first. The first [`MAX_CONCURRENT_SESSIONS`] run, and the others wait.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    all: BTreeMap<CopyId, RegisterCopy>,
    added: u64,
}

#[derive(Debug)]
struct RegisterCopy {
    source: NodeId,
    /// The request for the current page.
    pull: Pull,
    /// Whether the scan or the pull of the current page is in flight.
    is_reading: bool,
    /// What to report once the merges are durable.
    result: Option<Progress>,
    to_merge: VecDeque<(Key, Arc<VersionSet>)>,
    /// Number of keys whose merge is waiting for their load, or for room in the store.
    loading: usize,
    lsn: Lsn,
}

/// What a copy has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// A page is durable, and more follow.
    Page,
    /// The last page is durable.
    Complete,
    Failed,
}

impl Copies {
    pub(super) fn add(&mut self, partition: Partition, source: NodeId, leaves: LeafSet, scope: PullScope) {
        let (known, skipped) = Default::default();
        let pull = Pull { partition, leaves, scope, after: None, through: None, known, skipped, work: WORK };
        let (to_merge, lsn) = Default::default();
        self.added += 1;
        let copy = RegisterCopy { source, pull, is_reading: false, result: None, to_merge, loading: 0, lsn };
        self.all.insert(CopyId(self.added), copy);
    }

    pub(super) fn cancel(&mut self, partition: Partition) {
        self.all.retain(|_, copy| copy.pull.partition != partition);
    }

    pub(super) fn clear(&mut self) {
        self.all.clear();
    }

    pub(crate) fn contains(&self, id: CopyId) -> bool {
        self.all.contains_key(&id)
    }

    /// Returns the running copies of a partition, which may hold its versions in memory.
    pub(crate) fn running(&self, partition: Partition) -> impl Iterator<Item = CopyId> {
        let running = self.all.iter().take(MAX_CONCURRENT_SESSIONS);
        running.filter(move |(_, copy)| copy.pull.partition == partition).map(|(id, _)| *id)
    }

    /// Lets the copies take their next steps, until one has progress to report for its partition and source.
    #[inline]
    pub(super) fn advance(&mut self, state: &mut ShardState) -> Option<(Partition, NodeId, Progress)> {
        if self.all.is_empty() {
            return None;
        }
        let mut running = self.all.iter_mut().take(MAX_CONCURRENT_SESSIONS);
        let (progress, id, copy) = running.find_map(|(id, copy)| Some((copy.advance(state, *id)?, *id, copy)))?;
        let report = (copy.pull.partition, copy.source, progress);
        if progress != Progress::Page {
            self.all.remove(&id);
        }
        Some(report)
    }

    /// Pulls the keys that differ from the scanned ones.
    pub(crate) fn on_scanned(&mut self, state: &mut ShardState, id: CopyId, page: ScanResult) {
        let Some(copy) = self.all.get_mut(&id) else { return };
        let Ok(page) = page else { return self.on_failed(id) };
        let known = page.digests.iter().map(KeyDigest::digest).collect();
        copy.pull.through = page.next;
        let request = PeerRequest::Pull(Box::new(Pull { known, ..copy.pull.clone() }));
        state.send(copy.source, copy.pull.partition, request, RpcPurpose::Copy(id));
    }

    /// Queues the keys of a pulled page for their merge.
    pub(crate) fn on_pulled(&mut self, state: &mut ShardState, id: CopyId, response: PeerResult) {
        let Some(copy) = self.all.get_mut(&id) else { return };
        let Ok(PeerResponse::Pulled(page)) = response else { return self.on_failed(id) };
        for entry in page.entries.iter() {
            match entry.decode() {
                Ok((key, versions)) if state.ring.partition(&key) == copy.pull.partition => {
                    let cost = copy_cost(entry.key.len(), versions.bytes());
                    state.throttle.charge_unthrottled(state.now.instant, WORK, cost);
                    copy.to_merge.push_back((key, Arc::new(versions)));
                }
                _ => return self.on_failed(id),
            }
        }
        copy.pull.after = page.next.or(copy.pull.through.take());
        copy.result = Some(if copy.pull.after.is_some() { Progress::Page } else { Progress::Complete });
        copy.is_reading = false;
    }

    /// Records that a loaded key has been merged, and is durable at `lsn`. `None` means that it could not be loaded.
    pub(crate) fn on_merged(&mut self, id: CopyId, lsn: Option<Lsn>) {
        let Some(copy) = self.all.get_mut(&id) else { return };
        copy.loading -= 1;
        match lsn {
            Some(lsn) => copy.lsn = copy.lsn.max(lsn),
            None => self.on_failed(id),
        }
    }

    fn on_failed(&mut self, id: CopyId) {
        if let Some(copy) = self.all.get_mut(&id) {
            copy.is_reading = false;
            copy.to_merge.clear();
            copy.result = Some(Progress::Failed);
        }
    }
}

impl RegisterCopy {
    fn advance(&mut self, state: &mut ShardState, id: CopyId) -> Option<Progress> {
        while self.loading < state.throttle.concurrency(WORK, MAX_SESSION_KEYS_IN_FLIGHT)
            && let Some((key, versions)) = self.to_merge.pop_front()
        {
            self.loading += 1;
            state.pulled_keys.push_back((key, KeyTask::Copied(id, versions)));
        }
        if self.is_reading || self.loading > 0 || !state.is_durable(self.lsn) {
            return None;
        }
        let Pull { partition, leaves, scope, .. } = self.pull;
        let may_read = state.is_readable_replica(partition) || state.throttle.allows_more_data(state.now.instant, WORK);
        if self.result.is_none() && may_read {
            self.is_reading = true;
            let mode = ScanMode::Digests { max: DIGESTS_PER_PAGE };
            let scan =
                Scan { prefix: scope.prefix(), leaves, after: self.pull.after.clone(), ..Scan::new(partition, mode) };
            state.scan(ScanPurpose::Copy(id), scan);
        }
        self.result.take()
    }
}
