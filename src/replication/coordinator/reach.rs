//! Keeps a node from storing a write that it cannot get acknowledged. Such a write would fail, and still spread once
//! the node is reachable again, over whatever its client has written since.
//!
//! A version is created only if enough nodes for its quorum are known to respond. Healthy replicas count as such, so
//! this costs no message unless some are late. A fallback gets so few requests that it still looks healthy to a node
//! that has just been cut off, so it has to answer a ping first.

use sloop_wire::message::ServerError;
use sloop_wire::timeouts::DEFAULT_HEDGE_DELAY;
use sloop_wire::types::NodeId;

use super::context::{Progress, RequestContext};
use super::fanout::Fanout;
use super::joint_quorum::{Nodes, can_form_quorum};
use super::responses::Responses;
use super::write::PendingWrite;
use super::write_spec::WriteSpec;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::quorum::QuorumStatus;
use crate::state::ShardState;
use crate::state::continuations::RequestRpc;
use crate::state::verdict::Verdict;

/// What a write has learned about the holders of its key since it arrived.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    responded: Nodes,
    /// Whether the read before the write has missed its quorum, so that replicas only seem to be healthy.
    has_read_failed: bool,
}

impl Contacts {
    pub(super) fn after_read(responses: &Responses, fanout: &Fanout) -> Contacts {
        let responded = responses.iter().map(|(replica, _)| *replica).collect();
        Contacts { responded, has_read_failed: fanout.quorum.status() != QuorumStatus::Reached }
    }

    /// Returns whether enough nodes for the write's quorum are known to respond.
    pub(super) fn suffice(&self, state: &ShardState, spec: &WriteSpec) -> bool {
        can_form_quorum(&state.view, spec, |node| self.responds(state, spec, node))
    }

    fn responds(&self, state: &ShardState, spec: &WriteSpec, node: NodeId) -> bool {
        self.responded.contains(&node)
            || (!self.has_read_failed
                && state.view.is_write_replica(node, spec.partition)
                && state.verdict(spec.partition, node) == Verdict::Healthy)
    }
}

/// A write that waits for enough holders to answer a ping. Its next phase creates the version.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) write: PendingWrite,
    contacts: Contacts,
    pinged: Nodes,
    failed: Nodes,
}

impl Probe {
    pub(super) fn new(write: PendingWrite, contacts: Contacts) -> Probe {
        Probe { write, contacts, pinged: Nodes::new(), failed: Nodes::new() }
    }

    /// Pings the holders that are not known to respond. This is repeated, because the layout and the links may change.
    pub(super) fn poll(&mut self, cx: &mut RequestContext) -> Progress {
        let progress = self.check(cx);
        if progress != Progress::Pending {
            return progress;
        }
        let spec = &self.write.spec;
        let mut holders = cx.state.view.fallbacks(spec.partition);
        if spec.strict {
            holders.clear();
        }
        holders.extend(cx.state.view.write_layouts().flat_map(|layout| layout.replicas(spec.partition)));
        for node in holders {
            let is_known = node == cx.state.view.me || self.contacts.responds(cx.state, spec, node);
            if !is_known && !self.pinged.contains(&node) && self.may_respond(cx.state, node) {
                self.pinged.push(node);
                cx.send(node, spec.partition, PeerRequest::Ping(spec.partition), RequestRpc::Probe);
            }
        }
        cx.set_timer(DEFAULT_HEDGE_DELAY);
        Progress::Pending
    }

    pub(super) fn on_response(&mut self, cx: &mut RequestContext, from: NodeId, response: &PeerResult) -> Progress {
        match response {
            Ok(PeerResponse::Rejected(Rejection::Timeout)) | Err(_) => self.failed.push(from),
            Ok(_) => self.contacts.responded.push(from),
        }
        self.check(cx)
    }

    fn check(&self, cx: &mut RequestContext) -> Progress {
        let spec = &self.write.spec;
        if !can_form_quorum(&cx.state.view, spec, |node| self.may_respond(cx.state, node)) {
            cx.fail_quorum(self.error(cx.state));
            Progress::Done
        } else if self.contacts.suffice(cx.state, spec) {
            Progress::NextPhase
        } else {
            Progress::Pending
        }
    }

    fn may_respond(&self, state: &ShardState, node: NodeId) -> bool {
        !self.failed.contains(&node) && state.verdict(self.write.spec.partition, node) < Verdict::Unreachable
    }

    /// Returns the error for a write that too few holders have answered.
    pub(super) fn error(&self, state: &ShardState) -> ServerError {
        self.write.quorum_error(self.contacts.responded.iter().filter(|node| **node != state.view.me).count() + 1)
    }
}
