//! The garbage collection state that affects other requests; `gc/mod.rs` explains the protocol.
//!
//! RPCs carry the number of the sender's last GC round as a fencing token, and writes with an older number are
//! rejected. Keys that are being purged are *hidden*: they appear absent to reads and repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Key};

use crate::causality::VersionSet;
use crate::collections::table::Table;
use crate::io::{ScanPage, SenderState};
use crate::merkle::key_digest;
use crate::peer::{PeerRequest, Vote, VoteKind};

/// The fences and hidden keys of one shard.
#[derive(Debug)]
pub(crate) struct Fences {
    rounds: BTreeMap<Partition, RoundNumbers>,
    /// Keys that are about to be purged or were just purged, each with the digest on which all replicas agreed.
    hidden_keys: Table<Key, HiddenKey>,
    /// The keys of rounds that have not been written since their `Agree` step, each with its partition.
    unchanged_keys: Table<Key, Partition>,
    /// Partitions that this node does not replicate, and that have had no WAL append since this shard began to drain.
    unwritten_partitions: BTreeSet<Partition>,
}

/// The GC round numbers of one partition; 0 means none.
#[derive(Clone, Copy, Debug, Default)]
struct RoundNumbers {
    /// The last round for which this shard has drained, or that a peer reported in a rejection.
    drained: u32,
    /// Writes from before this round are rejected.
    fenced: u32,
}

#[derive(Clone, Copy, Debug)]
struct HiddenKey {
    digest: u64,
    until: Instant,
}

impl Fences {
    pub(crate) fn new(seed: u64) -> Fences {
        Fences {
            rounds: BTreeMap::new(),
            hidden_keys: Table::new(seed),
            unchanged_keys: Table::new(seed),
            unwritten_partitions: BTreeSet::new(),
        }
    }

    /// Returns the last round for which this shard has drained. Its RPCs for the partition carry this number.
    pub(crate) fn drained_round(&self, partition: Partition) -> u32 {
        self.rounds.get(&partition).map_or(0, |rounds| rounds.drained)
    }

    /// Records that this shard has drained for a round, or has learned of the round from a peer's rejection.
    pub(crate) fn on_drained(&mut self, partition: Partition, round: u32) {
        let rounds = self.rounds.entry(partition).or_default();
        rounds.drained = rounds.drained.max(round);
    }

    /// Starts rejecting writes that carry a lower round number than `round`.
    pub(crate) fn fence(&mut self, partition: Partition, round: u32) {
        let rounds = self.rounds.entry(partition).or_default();
        assert_eq!(rounds.drained, round, "partition {partition} is fenced before it has drained");
        rounds.fenced = round;
    }

    /// Starts watching for WAL appends to the partition.
    pub(crate) fn watch(&mut self, partition: Partition) {
        self.unwritten_partitions.insert(partition);
    }

    /// Whether the partition is watched and has had no append since the watch started.
    pub(crate) fn is_quiet(&self, partition: Partition) -> bool {
        self.unwritten_partitions.contains(&partition)
    }

    /// Stops watching the partition, and returns whether it was watched and had no append.
    pub(crate) fn stop_watching(&mut self, partition: Partition) -> bool {
        self.unwritten_partitions.remove(&partition)
    }

    /// Records a WAL append. `partition` is evaluated only while some partition is watched.
    pub(crate) fn on_append(&mut self, partition: impl FnOnce() -> Partition) {
        if !self.unwritten_partitions.is_empty() {
            self.unwritten_partitions.remove(&partition());
        }
    }

    /// Starts watching for writes to a key.
    pub(crate) fn watch_key(&mut self, key: Key, partition: Partition) {
        self.unchanged_keys.insert(key, partition);
    }

    /// Whether the key is watched, and has not been written since the watch started.
    pub(crate) fn is_key_unchanged(&self, key: &Key) -> bool {
        self.unchanged_keys.contains(key)
    }

    /// Stops watching a key, which from now on counts as changed.
    #[inline]
    pub(crate) fn unwatch_key(&mut self, key: &Key) {
        if !self.unchanged_keys.is_empty() {
            self.unchanged_keys.remove(key);
        }
    }

    /// Stops watching the keys of a partition.
    pub(crate) fn unwatch_keys_of(&mut self, partition: Partition) {
        self.unchanged_keys.retain(|other| *other != partition);
    }

    /// Hides a key for as long as its versions have this digest.
    pub(crate) fn hide(&mut self, key: Key, digest: u64, until: Instant) {
        self.hidden_keys.insert(key, HiddenKey { digest, until });
    }

    pub(crate) fn unhide(&mut self, key: &Key) {
        self.hidden_keys.remove(key);
    }

    /// Unhides the keys whose timeout has passed.
    pub(crate) fn unhide_expired(&mut self, now: Instant) {
        self.hidden_keys.retain(|hidden| now < hidden.until);
    }

    pub(crate) fn hidden_count(&self) -> usize {
        self.hidden_keys.len()
    }

    /// Returns the partition's fenced round if the request is a write from an earlier round, and must be rejected.
    pub(crate) fn rejecting_fence(&self, ring: Ring, sender: SenderState, request: &PeerRequest) -> Option<u32> {
        let (PeerRequest::Merge(_)
        | PeerRequest::Offer(_)
        | PeerRequest::Vote(Vote { kind: VoteKind::Accept { .. }, .. })) = request
        else {
            return None;
        };
        if self.rounds.is_empty() {
            return None;
        }
        let fenced = self.rounds.get(&request.partition(ring))?.fenced;
        (sender.gc_round < fenced).then_some(fenced)
    }

    /// Whether the key, with this digest, is hidden from reads and repair because it is being purged.
    pub(crate) fn is_hidden(&self, key: &Key, digest: u64) -> bool {
        self.hidden_keys.get(key).is_some_and(|hidden| hidden.digest == digest)
    }

    /// Removes the hidden keys from a page.
    pub(crate) fn without_hidden_keys(&self, mut page: ScanPage) -> ScanPage {
        if !self.hidden_keys.is_empty() {
            page.entries.retain(|(key, versions)| !self.is_hidden(key, key_digest(key, versions)));
        }
        page
    }

    /// Returns the versions of a key as reads and peers see them: `None` if the key is hidden.
    pub(crate) fn visible(&self, key: &Key, versions: Option<Arc<VersionSet>>) -> Option<Arc<VersionSet>> {
        versions.filter(|versions| self.hidden_keys.is_empty() || !self.is_hidden(key, key_digest(key, versions)))
    }
}
