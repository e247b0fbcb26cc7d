//! The values on a page of a listing, which save its caller a get for each key.
//!
//! They come from the coordinator's own copy, so they do not travel between nodes. A key gets one only where the
//! replicas' pages are exactly the responses with which a get would have finished: they all have the same versions,
//! and for a linearizable key they are a majority of votes. Every other key is left to a get, which also repairs it.

use std::iter::zip;

use sloop_wire::message::{QuorumReport, ReadResult};
use sloop_wire::types::{Key, NodeId};

use super::read::read_result;
use crate::causality::VersionSet;
use crate::paxos::reader::read_confirmed;
use crate::peer::Page;
use crate::state::ShardState;

/// The pages of a quorum. The first is the local one, and was complete before any other replica was asked, as a
/// [quorum read](crate::paxos::reader) requires.
pub(super) struct Replicas<'a> {
    pub(super) nodes: &'a [NodeId],
    pub(super) pages: &'a [Page],
    pub(super) quorum: QuorumReport,
    /// The current epoch, if this shard could vote in it, and read by its layout, since before its scan.
    pub(super) epoch: Option<u64>,
}

impl Replicas<'_> {
    /// Returns the results of the keys that have a value and need no get.
    pub(super) fn reads(&self, state: &ShardState) -> Vec<(Key, ReadResult)> {
        let local = &self.pages[0].entries;
        let mut reads = Vec::with_capacity(local.len());
        for (key, versions) in local {
            if !versions.is_head()
                && versions.is_present(state.cluster_time())
                && let Some(read) = self.read(state, key, versions)
            {
                reads.push((key.clone(), read));
            }
        }
        reads
    }

    fn read(&self, state: &ShardState, key: &Key, local: &VersionSet) -> Option<ReadResult> {
        let mut votes = 0;
        for (index, (node, page)) in zip(self.nodes, self.pages).enumerate() {
            let copy = if index == 0 { local } else { page.get(key)? };
            if !copy.is_in_sync(local) || copy.rank() != local.rank() {
                return None;
            }
            if let Some(register) = copy.register()
                && register.voter == Some(*node)
                && self.epoch == Some(register.ballot.epoch)
                && self.epoch == page.voting_epoch
            {
                votes += 1;
            }
        }
        if key.is_linearizable() {
            return if votes > state.quorums.n / 2 { read_confirmed(state, key, Some(local), votes) } else { None };
        }
        // A weaker get asks more replicas if it knows that this one is behind.
        state
            .quorums
            .intersects_writes(self.quorum.replicas.into())
            .then(|| read_result(state, key, local, self.quorum))
    }
}
