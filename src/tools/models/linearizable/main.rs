//! An exhaustive model of linearizable keys (docs/internals/paxos.md): one key, three acceptors, two proposers.
//!
//! ```sh
//! rustc --edition 2024 -O -o linearizable main.rs
//! ./linearizable scenarios    # the protocol: no scenario may break linearizability
//! ./linearizable mutants      # each planted mistake must break it
//! ./linearizable NAME         # one scenario, or one mutant with its shortest trace
//! ```
//! The check sees only what clients see. After each reply, it searches for an order of the operations that respects
//! real time, explains all replies, applies each operation at most once, and has ascending revisions.
//!
//! The network. An acceptor handles a request at any time or never. The proposer acts on the votes at any later time or
//! never. Each register that was ever proposed can reach each node at any time, any number of times: this stands for
//! hints, anti-entropy, cleanup, and accepts that arrive late or lose their response. In the scenarios with quorum
//! reads, a late accept is also a step of its own, because it leaves a vote that a read may count.
//!
//! Reductions, which are argued and not checked. A register reaches a node just before a step looks at that node. A
//! prepare is one step with its first vote. A round ends with the vote that completes its quorum, unless forgetting or
//! garbage collection can come between; the catch-up stands for a prepare that ends late. A prepare whose response is
//! lost can only prevent steps, and is left out. The scenario `unreduced` has only the first of these reductions.
//!
//! Left out: liveness and timing; two quorum reads at once; several keys; five acceptors; two layout changes, or two
//! rival layouts; the pages of a copy (it is one step here); the messages of garbage collection's drain and fence (one
//! step here); a proposer's own promise that is not durable yet. States are compared by 64-bit hashes.

mod scenarios;
mod protocol;
mod specification;
mod search;

use std::fmt::Arguments;

use scenarios::{MUTANTS, Mutant, SCENARIOS};
use search::search;
use {Mutant::*, Op::*};

/// A set of nodes, one bit each.
type Nodes = u8;
const A: Nodes = 1;
const B: Nodes = 2;
const C: Nodes = 4;
const D: Nodes = 8;
const NAME: [char; 4] = ['A', 'B', 'C', 'D'];

/// The epoch times 64, and a number that is unique within the epoch. 0 is no ballot.
type Ballot = u8;
/// An index into `World::proposed`. It is also the register's sequence number. 0 is a key that is not stored.
type Id = u8;

/// The value 0 means that the key has no value. So `Cas(0, v)` is a put-if-absent, and `Lease(v)` is one with a ttl.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Op { Get, Add, Delete, Cas(u8, u8), Lease(u8) }

/// `Found` and `Written` have a value and a revision.
#[derive(Clone, Copy, PartialEq, Hash, Debug, Default)]
enum Reply { #[default] Unknown, Found(u8, u8), Written(u8, u8), Refused }

/// The state of the key. Operations are numbered from 1, in any order of arrival: the number stands for a wrong clock.
#[derive(Clone, Copy, PartialEq, Hash, Default)]
struct Register {
    ballot: Ballot,
    value: u8,
    has_ttl: bool,
    revision: u8,
    /// The last operation of each writer with its reply, the newest first.
    results: [(u8, Reply); 2],
    /// The highest operation that was evicted from `results`.
    forgotten: u8,
}

#[derive(Clone, Copy, PartialEq, Hash, Debug, Default)]
enum Phase { #[default] Idle, Prepare, Accept }

/// One try of an operation; `op` 0 is none.
#[derive(Clone, Copy, PartialEq, Hash, Debug, Default)]
struct Try { op: u8, is_retry: bool }

#[derive(Clone, Copy, Hash, Default)]
struct Round {
    phase: Phase,
    batch: [Try; 2],
    replies: [Reply; 2],
    votes: Nodes,
    /// Prepare: the highest register of the votes. Accept: the proposal.
    register: Id,
    /// Whether the votes had different registers. Only mutants look at this.
    differ: bool,
    /// Whether garbage collection has to wait for this round.
    is_old: bool,
}

/// A read without the proposer; `op` 0 is none.
#[derive(Clone, Copy, Hash, Default)]
struct QuorumRead { op: u8, at: usize, register: Id, stage: u8, confirmed: Nodes }

#[derive(Clone, Copy, Hash, Default)]
struct Node {
    promise: Ballot,
    /// The highest revision and operation of the tombstones that garbage collection may have dropped.
    floor: (u8, u8),
    held: Id,
    /// What the disk has, while the node's own proposal is not durable.
    on_disk: Option<Id>,
    /// 0: the old layout. 1: steps Write and Transfer. 2: step Read and later. 3: the old layout again, after a
    /// cancellation, or with PrepareInOneLayout the end of the change.
    stage: u8,
    transfer_from: Nodes,
    /// The node does not vote or propose until this is empty.
    recover_from: Nodes,
    ballot: Ballot,
    /// Whether the own copy includes what a majority held when it promised `ballot`.
    is_prepared: bool,
    round: Round,
}

#[derive(Clone, Copy, Hash, Default)]
struct World {
    nodes: [Node; 4],
    proposed: [Register; 7],
    proposals: u8,
    /// Who has voted for each register. A copy names its voter, and may return to that node after it has forgotten.
    voters: [Nodes; 7],
    read: QuorumRead,
    ballots: [Ballot; 4],
    /// What clients have seen, by operation. `after` has the operations that were answered before this one began.
    replies: [Reply; 5],
    after: [u8; 5],
    tried: u8,
    retried: u8,
    retries: u8,
    crashes: u8,
    has_forgotten: bool,
    is_disk_lost: bool,
    /// Garbage collection: the tombstone, who has agreed, and the registers that the fence keeps out.
    tombstone: Id,
    agreed: Nodes,
    /// Only `CheckedBeforeFence` makes the drain a separate step from the fence.
    is_drained: bool,
    is_fenced: bool,
    fenced_out: u8,
    is_broken: bool,
}

/// The bounds of one search.
#[derive(Clone, Copy)]
struct Scenario {
    name: &'static str,
    ops: &'static [Op],
    /// The first operations belong to one writer; each other one has a writer of its own.
    of_one_writer: u8,
    /// Whether the key begins with the value 1, which two of three acceptors hold.
    has_value: bool,
    /// Whether that value expires.
    has_ttl: bool,
    proposers: Nodes,
    ballots: usize,
    retries: u8,
    results: usize,
    batches: bool,
    is_unreduced: bool,
    crashes: u8,
    /// One of these nodes loses the partition, or starts from an old image.
    may_forget: Nodes,
    old: Nodes,
    new: Nodes,
    /// The change neither waits for this node nor copies from it. The node may go on, and never hears of the change.
    removed: Nodes,
    /// The removed node has lost its disk, and D is the same node with an empty disk.
    loses_disk: bool,
    /// The change is cancelled, so no node reaches step Read. layout_change.py checks that the two exclude each other.
    cancels: bool,
    collects: bool,
    quorum_reads: bool,
    mutant: Mutant,
}

/// Takes each next world, with the words for the step that leads there.
type Next<'a> = &'a mut dyn FnMut(&World, Arguments);

fn each(set: u8) -> impl Iterator<Item = usize> {
    (0..8).filter(move |at| set >> at & 1 == 1)
}

fn main() {
    let wanted = std::env::args().nth(1).expect("scenarios, mutants, or the name of one");
    let scenario = |name| *SCENARIOS.iter().find(|s| s.name == name).expect("a scenario of this name");
    let mutants = MUTANTS.iter().map(|&(mutant, name, ops, ballots)| {
        Scenario { mutant, ops: &scenario(name).ops[..ops], ballots, ..scenario(name) }
    });
    let (mut runs, mut failures) = (0, 0);
    for s in SCENARIOS.iter().copied().chain(mutants) {
        let (group, name) = match s.mutant {
            Correct => ("scenarios", s.name.to_owned()),
            mutant => ("mutants", format!("{mutant:?}")),
        };
        if wanted != group && wanted != name {
            continue;
        }
        let (states, complete, trace) = search(&s, wanted == name && !s.is(Correct));
        match &trace {
            None => println!("{name:24} holds in {states} states; {complete} of them have all replies"),
            Some(trace) => println!("{name:24} breaks after {} steps in {} ({states} states)", trace.len(), s.name),
        }
        trace.iter().flatten().filter(|_| wanted == name || s.is(Correct)).for_each(|step| println!("    {step}"));
        (runs, failures) = (runs + 1, failures + usize::from(s.is(Correct) != trace.is_none()));
    }
    std::process::exit(i32::from(runs == 0 || 0 < failures));
}
