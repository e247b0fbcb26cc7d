//! The ballots in which this shard proposes.

pub(crate) mod acceptor_status;

use std::collections::BTreeMap;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Dot, Instant, Key};

use crate::causality::Ballot;
use crate::collections::table::Table;

/// The proposer's state of each partition.
#[derive(Debug)]
pub(crate) struct Ballots {
    /// The proposer's id in its ballots and dots.
    pub(crate) proposer: ActorId,
    /// The counter of its last dot.
    last_counter: u64,
    /// That counter when the shard last removed a register. It is never 0, which stands for an unknown parent.
    removed_through: u64,
    current: Table<Partition, Current>,
    ended: BTreeMap<Partition, Ended>,
    /// Whether a ballot has ended whose rounds the proposer has not aborted yet.
    pub(crate) has_ended: bool,
    /// Keys that the proposer has to read although no client has asked for them.
    pub(crate) rewrites: Vec<Key>,
}

#[derive(Debug)]
struct Current {
    ballot: Ballot,
    /// Whether a majority has promised the ballot.
    is_prepared: bool,
    /// Whether the local replica includes all that a majority held when it promised the ballot.
    is_caught_up: bool,
}

/// The end of a partition's last ballot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) at: Instant,
    /// The proposer of the higher ballot, if that was the reason.
    pub(crate) outbid_by: Option<ActorId>,
}

impl Ballots {
    pub(crate) fn new(seed: u64, proposer: ActorId) -> Ballots {
        Ballots {
            proposer,
            last_counter: 1,
            removed_through: 1,
            current: Table::new(seed),
            ended: BTreeMap::new(),
            has_ended: false,
            rewrites: Vec::new(),
        }
    }

    /// Returns the counter of a new proposal. Its step depends on the time, so that a node that has been rolled back is
    /// unlikely to repeat a dot, which no digest would reveal.
    pub(crate) fn next_counter(&mut self, now: Instant) -> u64 {
        self.last_counter += 1 + now.0 % (1 << 16);
        self.last_counter
    }

    /// Returns the parent of a proposal in `ballot` that builds on a register of this rank.
    pub(crate) fn parent(&self, ballot: Ballot, base: Option<(Ballot, Dot)>) -> u64 {
        match base {
            Some((base_ballot, dot)) if base_ballot == ballot => dot.counter,
            // Other replicas may still have a register that this shard has removed.
            _ => self.removed_through,
        }
    }

    pub(crate) fn on_register_removed(&mut self) {
        self.removed_through = self.last_counter;
    }

    /// Whether this shard has proposed `dot`, but does not remember it.
    pub(crate) fn has_forgotten(&self, dot: Dot) -> bool {
        dot.actor == self.proposer && dot.counter > self.last_counter
    }

    /// Returns the ballot in which this shard proposes.
    pub(crate) fn current(&self, partition: Partition) -> Option<Ballot> {
        self.current.get(&partition).map(|current| current.ballot)
    }

    /// Returns how the last ballot ended, unless there is a new one.
    pub(crate) fn ended(&self, partition: Partition) -> Option<Ended> {
        self.ended.get(&partition).copied()
    }

    /// Makes the proposer read a key, which moves its register into the current ballot and deletes an expired value.
    pub(crate) fn request_rewrite(&mut self, key: Key) {
        self.rewrites.push(key);
    }

    /// Whether a write may skip the prepare, whatever the ballot of its register.
    pub(crate) fn is_caught_up(&self, partition: Partition) -> bool {
        self.current.get(&partition).is_some_and(|current| current.is_caught_up)
    }

    /// Returns the ballots that a majority has promised, and that have not caught up yet.
    pub(crate) fn wanting_catch_up(&self) -> Vec<(Partition, Ballot)> {
        let wanting = self.current.keys_where(|current| current.is_prepared && !current.is_caught_up);
        wanting.into_iter().filter_map(|partition| Some((partition, self.current(partition)?))).collect()
    }

    /// Records that the registers of a majority that has promised `ballot` are merged. Ignored if the ballot has ended.
    pub(crate) fn on_caught_up(&mut self, partition: Partition, ballot: Ballot) {
        if let Some(current) = self.current.get_mut(&partition) {
            current.is_caught_up |= current.ballot == ballot;
        }
    }

    /// Records that a prepare of the current ballot has succeeded.
    pub(crate) fn on_prepared(&mut self, partition: Partition) {
        if let Some(current) = self.current.get_mut(&partition) {
            current.is_prepared = true;
        }
    }

    /// Ends the ballots in all partitions.
    pub(crate) fn end_all(&mut self, now: Instant) {
        for partition in self.current.keys_where(|_| true) {
            self.end(partition, Ended { at: now, outbid_by: None });
        }
    }

    pub(crate) fn begin(&mut self, partition: Partition, ballot: Ballot) {
        self.current.insert(partition, Current { ballot, is_prepared: false, is_caught_up: false });
        self.ended.remove(&partition);
    }

    pub(crate) fn end(&mut self, partition: Partition, ended: Ended) {
        if self.current.remove(&partition).is_some() {
            self.ended.insert(partition, ended);
            self.has_ended = true;
        }
    }
}
