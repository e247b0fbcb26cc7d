//! Linearizable keys (docs/internals/paxos.md): CASPaxos with one ballot for each partition (Rystsov, "CASPaxos:
//! Replicated State Machines without logs", 2018).
//!
//! ```text
//!   reader     serves the gets of keys at rest, without a proposer
//!   router     finds a proposer for any other request, and retries it until it has an outcome
//!   minority   tells a claim that it cannot be decided on this side of a partition
//!   proposer   runs one round at a time for each key, with all requests that have arrived since the last one
//!   tracker    sends a prepare or an accept, and counts the votes
//!   acceptor   votes for the rounds of other nodes
//!   rules      epochs, majorities and promises; `records` stores the promises
//!   register   what a batch of requests does to a key
//!   recovery   copies registers and promises after a start, after damage, in a layout change and in a new ballot
//! ```

pub(crate) mod acceptor;
mod proposer;
pub(crate) mod reader;
mod register;
mod edit;
mod tracker;
mod copy;
pub(crate) mod recovery;
pub(crate) mod source;
mod minority;
mod router;
mod writers;
mod records;
pub(crate) mod rules;

use proposer::Proposer;
use reader::Reader;
use router::Router;
use sloop_wire::types::Instant;

use crate::io::store::LocalStore;
use crate::state::ShardState;
use crate::state::config::ShardConfig;
use crate::state::continuations::Requester;

/// The requests for linearizable keys that a shard is handling.
#[derive(Debug)]
pub(crate) struct Paxos {
    pub(crate) reader: Reader,
    pub(crate) router: Router,
    pub(crate) proposer: Proposer,
}

impl Paxos {
    pub(crate) fn new(config: &ShardConfig) -> Paxos {
        Paxos {
            reader: Reader::new(config.seed),
            router: Router::new(config.seed, config.random_id()),
            proposer: Proposer::new(config.seed, config.interpreter),
        }
    }

    /// Whether the last input has left something for [`Paxos::run`] to do.
    #[inline]
    pub(crate) fn has_work(&self, state: &ShardState) -> bool {
        !self.router.unrouted.is_empty()
            || !self.proposer.ready.is_empty()
            || self.proposer.can_resume(state)
            || state.ballots.has_ended
            || !state.ballots.rewrites.is_empty()
    }

    /// Routes requests and starts rounds. This follows each input, so that no round starts in the middle of the tasks
    /// of a key.
    pub(crate) fn run(&mut self, state: &mut ShardState, store: &mut impl LocalStore) {
        let Paxos { router, proposer, .. } = self;
        loop {
            if std::mem::take(&mut state.ballots.has_ended) {
                proposer.abort_ended_rounds(state, router);
            } else if let Some(key) = state.ballots.rewrites.pop() {
                proposer.submit(state, key, None);
            } else if let Some(requester) = router.unrouted.pop_front() {
                if let Some(key) = router.route(state, store, requester) {
                    proposer.submit(state, key, Some(requester));
                }
            } else if let Some(key) = proposer.next_ready(state) {
                proposer.advance(state, router, store, &key);
            } else {
                return;
            }
        }
    }

    /// Returns when [`Paxos::on_timers`] has to be called next.
    #[inline]
    pub(crate) fn next_timer(&mut self) -> Option<Instant> {
        if self.in_flight() == 0 {
            return None;
        }
        [self.reader.next_timer(), self.router.next_timer(), self.proposer.next_timer()].into_iter().flatten().min()
    }

    /// Fires the timers that have expired, and fails the requests whose deadline has passed.
    pub(crate) fn on_timers(&mut self, state: &mut ShardState) {
        let Paxos { reader, router, proposer } = self;
        reader.fire_timers(state, router);
        if router.time_out(state) {
            proposer.forget_finished(router);
        }
        while let Some((key, waiter)) = router.fire_timers(state) {
            proposer.stop_waiting(&key, waiter);
        }
        proposer.fire_timers(state, router);
    }

    /// Fails the waiting puts, which could otherwise hold up a shutdown for a minute.
    pub(crate) fn on_draining(&mut self, state: &mut ShardState) {
        self.router.fail_waiters(state);
        self.proposer.forget_finished(&self.router);
    }

    /// Stops a write whose client has given up, and removes a waiting put from the queue of its key.
    pub(crate) fn withdraw(&mut self, state: &mut ShardState, requester: Requester) {
        self.router.withdraw(state, requester);
        if self.router.get(requester).is_none() {
            self.proposer.forget_finished(&self.router);
        }
    }

    /// Returns the number of entries in all tables.
    #[inline]
    pub(crate) fn in_flight(&self) -> usize {
        self.reader.len() + self.router.len() + self.proposer.len()
    }
}
