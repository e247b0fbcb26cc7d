//! Writes that a replica acknowledges after the coordinator has stopped waiting and has stored a hint.
//!
//! The hint is held back while the write is still in flight, and is deleted if the replica stores the write after all.

use std::collections::BTreeMap;

use sloop_wire::types::{Key, NodeId};

use crate::hints::HintDelivery;
use crate::io::Mutation;
use crate::state::ShardState;
use crate::state::continuations::Requester;

/// A request and a replica.
type LateWrite = (Requester, NodeId);

/// The hints that are held back.
#[derive(Debug, Default)]
pub(super) struct LateWrites(BTreeMap<LateWrite, HintDelivery>);

impl LateWrites {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Stores a hint for a write that has an RPC in flight. A hint that also stands for earlier writes is not held,
    /// and neither is a counted one, which promises the target all versions that this node has.
    pub(super) fn store_hint(
        &mut self,
        state: &mut ShardState,
        write @ (_, target): LateWrite,
        key: &Key,
        counted: bool,
    ) {
        let may_hold = !counted && !state.hints.contains(target, key);
        if let Some(lsn) = state.store_hint(target, key.clone(), counted)
            && may_hold
        {
            let held = HintDelivery { target, key: key.clone(), lsn };
            state.hints.hold(&held);
            self.0.insert(write, held);
        }
    }

    /// Releases the hint of a write, if it has one, after one of its RPCs has completed. `is_stored` tells whether the
    /// replica itself has stored the write.
    pub(super) fn on_response(&mut self, state: &mut ShardState, write: LateWrite, is_stored: bool) {
        let Some(held) = self.0.remove(&write) else { return };
        if state.hints.release(&held, is_stored && !state.wal_failed) {
            state.stats.hints_delivered += 1;
            state.append_metadata(held.key, Mutation::HintDelivered { target: held.target });
        }
    }
}
