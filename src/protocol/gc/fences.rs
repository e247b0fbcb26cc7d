//! What garbage collection needs from all requests (`gc/mod.rs` explains why). Requests name the last round; copies
//! from before a round are refused; keys that are about to be deleted are hidden.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use crate::causality::VersionSet;
use crate::io::{ScanPage, SenderState};
use crate::merkle::key_digest;
use crate::peer::PeerRequest;
use crate::state::ShardState;
use crate::state::key_queues::KeyVersions;

/// What this core remembers of garbage collection rounds.
#[derive(Debug, Default)]
pub(crate) struct Fences {
    rounds: BTreeMap<Partition, RoundNumbers>,
    /// Keys that are about to be deleted or were deleted just now, with the digest on which all owners agreed.
    hidden: BTreeMap<Key, HiddenKey>,
    /// Partitions that this node does not own, and from which nothing was appended since this core began to drain.
    quiet: BTreeSet<Partition>,
}

/// Round numbers of one partition; 0 for none.
#[derive(Clone, Copy, Debug, Default)]
struct RoundNumbers {
    /// The last round for which this core has drained, or that a peer named in a refusal.
    drained: u32,
    /// The last round for which this core refuses older copies.
    fenced: u32,
}

#[derive(Clone, Copy, Debug)]
struct HiddenKey {
    digest: u64,
    until: Instant,
}

impl Fences {
    /// The last round for which this core has drained. All requests about the partition name this round.
    pub(crate) fn drained_round(&self, partition: Partition) -> u32 {
        self.rounds.get(&partition).map_or(0, |rounds| rounds.drained)
    }

    /// This core has drained for a round, or a peer has refused a request because of a round that this core did not
    /// know.
    pub(crate) fn on_drained(&mut self, partition: Partition, round: u32) {
        let rounds = self.rounds.entry(partition).or_default();
        rounds.drained = rounds.drained.max(round);
    }

    /// From now on, refuses copies that do not name this round.
    pub(crate) fn fence(&mut self, partition: Partition, round: u32) {
        let rounds = self.rounds.entry(partition).or_default();
        assert_eq!(rounds.drained, round, "partition {partition} is fenced before it has drained");
        rounds.fenced = round;
    }

    /// Begins to watch whether anything is appended in the partition.
    pub(crate) fn watch(&mut self, partition: Partition) {
        self.quiet.insert(partition);
    }

    /// Whether nothing was appended in the partition since the watch began.
    pub(crate) fn is_quiet(&self, partition: Partition) -> bool {
        self.quiet.contains(&partition)
    }

    /// Ends the watch, and returns whether nothing was appended.
    pub(crate) fn end_watch(&mut self, partition: Partition) -> bool {
        self.quiet.remove(&partition)
    }

    /// Something is appended. `partition` is computed only if a partition is watched.
    pub(crate) fn on_append(&mut self, partition: impl FnOnce() -> Partition) {
        if !self.quiet.is_empty() {
            self.quiet.remove(&partition());
        }
    }

    /// Hides a key as long as its set has this digest.
    pub(crate) fn hide(&mut self, key: Key, digest: u64, until: Instant) {
        self.hidden.insert(key, HiddenKey { digest, until });
    }

    /// Shows a key again.
    pub(crate) fn unhide(&mut self, key: &Key) {
        self.hidden.remove(key);
    }

    /// Keys are hidden for a limited time. Shows those again whose time is over.
    pub(crate) fn unhide_expired(&mut self, now: Instant) {
        self.hidden.retain(|_, retired| now < retired.until);
    }

    /// The number of hidden keys.
    pub(crate) fn hidden_count(&self) -> usize {
        self.hidden.len()
    }
}

impl ShardState {
    /// The round for which this core refuses the request: the request brings a copy from before that round.
    pub(crate) fn fencing_round(&self, sender: SenderState, request: &PeerRequest) -> Option<u32> {
        let PeerRequest::Merge(_) = request else { return None };
        if self.fences.rounds.is_empty() {
            return None;
        }
        let fenced = self.fences.rounds.get(&request.partition(self.ring))?.fenced;
        (sender.gc_round < fenced).then_some(fenced)
    }

    /// Whether the key is hidden: its set has the digest that garbage collection is about to delete. Neither readers
    /// nor repair see such a set.
    pub(crate) fn is_hidden(&self, key: &Key, digest: u64) -> bool {
        self.fences.hidden.get(key).is_some_and(|retired| retired.digest == digest)
    }

    /// A page of sets as readers and peers see it: without hidden keys.
    pub(crate) fn visible_page(&self, mut page: ScanPage) -> ScanPage {
        if !self.fences.hidden.is_empty() {
            page.entries.retain(|(key, set)| !self.is_hidden(key, key_digest(key, set)));
        }
        page
    }

    /// The key's set as readers and peers see it: `None` if the key is hidden.
    pub(crate) fn visible(&self, key: &Key, set: KeyVersions) -> KeyVersions {
        let is_any = !self.fences.hidden.is_empty();
        set.filter(|set: &Arc<VersionSet>| !(is_any && self.is_hidden(key, key_digest(key, set))))
    }
}
