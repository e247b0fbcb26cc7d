//! Local writes: this node is the only owner of the key, as with N 1. A local write waits for the log, and counts no
//! copies. So a single node serves pipelined writes faster (docs/RESULTS.md).
//!
//! If the layouts change meanwhile, the write goes to its new owners too (`replicate.rs`).

use std::sync::Arc;

use sloop_wire::message::{QuorumReport, Reply, WriteResult};
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::{Coordinated, Coordinator};
use crate::causality::{Replacement, VersionSet};
use crate::state::ShardState;
use crate::state::continuations::Requester;

/// A write that this node has appended to its log. A write with further owners starts from this too.
#[derive(Debug)]
pub(super) struct LocalWrite {
    /// The reply, without its counts.
    pub(super) written: WriteResult,
    /// The W that the client asks for, 0 for the layout's W.
    pub(super) asked: u8,
    pub(super) strict: bool,
    pub(super) key: Key,
    pub(super) partition: Partition,
    pub(super) versions: Arc<VersionSet>,
    /// For a retry: what has replaced its operation, if anything.
    pub(super) replaced: Box<[Replacement]>,
}

/// Whether writes of this partition have no owner but this node.
pub(super) fn is_only_owner(state: &ShardState, partition: Partition) -> bool {
    state.quorums.n == 1 && state.view.change.is_none() && state.view.layout.is_replica(state.view.me, partition)
}

/// Replies that a write is durable, and counts it.
pub(super) fn acknowledge(state: &mut ShardState, requester: Requester, written: WriteResult) {
    state.hedge_budget.on_success();
    state.stats.deduplicated_writes += u64::from(written.deduplicated);
    match written.quorum.fallbacks {
        0 => state.stats.writes_by_replicas += 1,
        _ => state.stats.writes_with_fallbacks += 1,
    }
    state.reply(requester, Ok(Reply::Write(written)));
}

impl Coordinator {
    /// The only copy is durable: replies to the client.
    pub(super) fn acknowledge_local_write(&mut self, state: &mut ShardState, requester: Requester) {
        if let Some((_, Coordinated::LocalWrite(write))) = self.take(state, requester) {
            let level = QuorumReport { n: 1, required: 1, replicas: 1, ..QuorumReport::default() };
            acknowledge(state, requester, WriteResult { quorum: level, ..write.written });
        }
    }
}
