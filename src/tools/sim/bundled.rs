//! A write that is made as the bundled clients make it, with the same [`WriteAttempts`].

use std::time::Duration;

use sloop_hedging::attempts::WriteAttempts;
use sloop_replication::quorum::Quorums;
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::types::Instant;

use crate::cluster::Env;
use crate::event::NodeIndex;

/// Maximum number of attempts after the search for a majority has ended.
const MAX_LATER_ATTEMPTS: u32 = 3;

/// The attempts of a write with an operation id.
pub(super) struct BundledWrite {
    request: Request,
    attempts: WriteAttempts,
    deadline: Instant,
    /// The key's replicas when the write started.
    replicas: Vec<NodeIndex>,
    tried: Vec<NodeIndex>,
    /// The node that may have stored the patch, at which the search ends.
    holder: Option<NodeIndex>,
    /// Whether the write is strict, although its caller has not asked for that.
    is_strict: bool,
    later_attempts: u32,
}

impl BundledWrite {
    /// Starts a write with the ring that `node` reports.
    pub(super) fn new(request: Request, node: NodeIndex, env: &Env) -> BundledWrite {
        let attempts = WriteAttempts::default();
        let layout = env.checker.model.nodes[node].view.as_ref().map(|view| &view.layout);
        let replicas = layout.iter().flat_map(|layout| layout.replicas(request.partition(env.ring())));
        BundledWrite {
            attempts,
            deadline: env.now + request.timeout(),
            replicas: replicas.filter_map(|replica| env.index_of(replica)).collect(),
            tried: Vec::new(),
            holder: None,
            is_strict: attempts.seeks_majority(&request)
                && !layout.is_some_and(|layout| Quorums::of(layout).is_local_write(0)),
            later_attempts: 0,
            request,
        }
    }

    /// Returns the next attempt, and how long the client waits for it.
    pub(super) fn attempt(&self, env: &Env) -> (Request, Duration) {
        let mut timeout = self.deadline.since(env.now);
        if self.is_searching() {
            let network_time = 3 * env.config.max_exchange_time();
            timeout = self.attempts.strict_timeout(self.replicas.len(), self.request.timeout(), timeout, network_time);
        }
        let mut request = self.request.clone();
        self.attempts.prepare(&mut request, self.is_strict);
        request.options_mut().expect("a write has options").timeout_ms = (timeout.as_millis() as u32 * 9 / 10).max(1);
        (request, timeout)
    }

    /// Records the outcome of the attempt at `node`, and returns the node for the next one, if there is any.
    pub(super) fn on_outcome(&mut self, node: NodeIndex, outcome: Option<&Outcome>, env: &Env) -> Option<NodeIndex> {
        let was_lookup = self.attempts.is_lookup(&self.request);
        if was_lookup
            && let Some(Err(error)) = outcome
            && self.is_searching()
        {
            self.attempts.on_failed_lookup(error);
        }
        match outcome {
            Some(Err(ServerError::TooLate { .. } | ServerError::Overloaded { .. })) => self.later_attempts += 1,
            Some(Err(ServerError::NoMajority { .. } | ServerError::ShuttingDown)) => self.tried.push(node),
            Some(Err(ServerError::QuorumNotMet { .. })) | None => {
                self.attempts.on_unknown_outcome();
                self.tried.push(node);
            }
            Some(_) => return None,
        }
        if !was_lookup && self.attempts.is_lookup(&self.request) {
            self.holder = Some(node);
            self.tried = vec![node];
        }
        let left = self.deadline.since(env.now);
        let is_untried = |node: &NodeIndex| env.is_serving(*node) && !self.tried.contains(node);
        let replica = self.replicas.iter().copied().find(is_untried);
        let mut next = replica.or_else(|| env.serving().into_iter().find(is_untried)).or(env.serving().pop());
        if !self.is_searching() {
            self.later_attempts += 1;
        } else if self.tried.last() == Some(&node) {
            self.attempts.on_strict_failure(replica.is_some(), self.request.timeout(), left);
            self.is_strict = self.attempts.seeks_majority(&self.request);
            if self.attempts.is_search_over() {
                next = self.holder.filter(|holder| env.is_serving(*holder)).or(next);
            }
        }
        if left.is_zero() || self.later_attempts > MAX_LATER_ATTEMPTS { None } else { next }
    }

    /// Returns the write as its caller has made it.
    pub(super) fn into_request(self) -> Request {
        self.request
    }

    fn is_searching(&self) -> bool {
        self.is_strict && !self.attempts.is_search_over()
    }
}
