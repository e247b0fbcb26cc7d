//! An exhaustive model of writes to one ordinary key on three replicas (R = W = 2), as `write.rs` and `timestamp.rs` in
//! `src/replication/coordinator` implement them. `.ci/run models` runs it. It exits with 0 if all results are as
//! expected.
//!
//! A scenario lists operations in the order in which they start: `b` is a blind put, `c` a quorum read and then a put
//! with its context, and `s` a put of a sibling. A capital letter is sent twice, and only its attempts count as late.
//! Attempts run in any order and on any replica, and replicas exchange their versions at any time. The suffixes are:
//!
//!     ~  Clocks are wrong, in every possible order.
//!     !  A replica may forget its deduplication table.
//!     *  One replica acknowledges a write (a sloppy quorum, or W = 1). Reads merge all replicas, and S is not checked.
//!     ^  The first of two attempts runs after all operations have been acknowledged.
//!
//! Every read quorum of every state is checked for these anomalies. Lower case means that repair removes the anomaly.
//!
//!     L  Lost: the read returns neither an acknowledged write nor one that may replace it, directly or indirectly.
//!     S  Stale: it returns a value that was acknowledged before the start of a successful, non-degraded blind put.
//!     B  Back: it returns a value that a client has read and then replaced with an acknowledged write.
//!
//! The model omits layout changes, garbage collection, lost disks, expiry, and the skew allowance and upper bound of
//! `protected_range`. It has no mutant for logical times, because in `BB` the cutoff alone keeps duplicates from
//! replacing each other in a cycle. States are compared by a 64-bit hash.

use std::collections::{HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

const OPS: usize = 3;
const QUORUMS: [(usize, usize); 3] = [(0, 1), (0, 2), (1, 2)];

/// The anomalies that the design allows, and the scenarios that have exactly those.
const SCENARIOS: [(&str, &[&str]); 4] = [
    ("", &["bbb", "bbc", "bb~", "bB~", "Bs", "Bs*", "Bs!", "Bb*", "Cc^"]),
    ("b", &["Bc", "Cc"]),
    ("s", &["Bb", "BB"]),
    ("L", &["Bs~"]),
];

/// Each mutant, with one of the scenarios above and the new anomaly that it causes there.
const MUTANTS: [(Design, &str, char); 8] = [
    (Design::NoRead, "bb~", 'S'),
    (Design::NoCutoff, "Bs", 'L'),
    (Design::CutoffExemptsRead, "Bs*", 'L'),
    (Design::NoSharedTimestamp, "Bs", 'L'),
    (Design::NoDegradedFlag, "bB~", 'S'),
    (Design::NoStoredFlag, "bB~", 'S'),
    (Design::NoTable, "Cc", 'B'),
    (Design::NoHistory, "Cc^", 'b'),
];

/// The design as built, or a mutant that breaks one of its rules.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Design {
    Built,
    NoRead,            // A blind put does not read a quorum first.
    NoCutoff,          // A late attempt replaces versions with later timestamps.
    CutoffExemptsRead, // It does so only if its quorum read returned them.
    NoSharedTimestamp, // An attempt takes its timestamp when it runs.
    NoDegradedFlag,    // An attempt that keeps later versions is not reported as degraded.
    NoStoredFlag,      // A deduplicated retry is never reported as degraded.
    NoTable,           // Replicas have no deduplication table.
    NoHistory,         // A key does not record the retries that were replaced.
}

/// A set of operations, attempts or versions. Attempt `v` belongs to operation `v / 2`, is a retry if `v` is odd, and
/// creates version `v`.
type Mask = u8;

/// For each operation, the logical time at which it was replaced, or 0.
type ReplacedAt = [u8; OPS];

#[derive(Clone, Copy, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct VersionSet {
    live: Mask,
    seen: Mask,
    history: ReplacedAt,
}

#[derive(Clone, Copy, Default, Hash)]
struct Version {
    logical_time: u8,
    timestamp: u8,
    replaced_ops: Mask,
    is_degraded: bool,
}

#[derive(Clone, Copy, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    set: VersionSet,
    table: ReplacedAt,
    coordinated_attempts: Mask,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Attempt {
    #[default]
    Inactive,
    Unsent,
    HasRead { exempt: VersionSet },
    Replicating { delta: VersionSet, is_degraded: bool },
}

#[derive(Clone, Copy, Default, Hash)]
struct State {
    replicas: [Replica; 3],
    versions: [Version; 2 * OPS],
    attempts: [Attempt; 2 * OPS],
    contexts: [VersionSet; OPS],
    clocks: [u8; OPS],
    // The remaining fields are what the clients know about the operations.
    started: usize,
    acked: Mask,
    acked_not_degraded: Mask,
    acked_before: [Mask; OPS],
    read_by: [Mask; OPS],
}

fn has(mask: Mask, bit: usize) -> bool {
    mask & (1 << bit) != 0
}

fn bits(mask: Mask) -> impl Iterator<Item = usize> {
    (0..2 * OPS).filter(move |bit| has(mask, *bit))
}

fn select(mask: Mask, keep: impl Fn(usize) -> bool) -> Mask {
    bits(mask).filter(|bit| keep(*bit)).fold(0, |mask, bit| mask | (1 << bit))
}

fn ops_of(versions: Mask) -> Mask {
    bits(versions).fold(0, |mask, v| mask | (1 << (v / 2)))
}

/// Returns whether a replica knows of an attempt of `op`.
fn knows(s: &State, node: usize, op: usize) -> bool {
    let Replica { set, table, .. } = s.replicas[node];
    set.history[op] > 0 || table[op] > 0 || bits(set.live).any(|v| v / 2 == op || has(s.versions[v].replaced_ops, op))
}

struct Model {
    design: Design,
    ops: Vec<char>,
    forgets: bool,
    is_sloppy: bool,
    delays_first: bool,
}

impl Model {
    fn is_blind(&self, op: usize) -> bool {
        matches!(self.ops[op], 'b' | 'B')
    }

    fn is_retried(&self, op: usize) -> bool {
        self.ops[op].is_ascii_uppercase()
    }

    fn reads_first(&self, op: usize) -> bool {
        self.is_blind(op) && self.design != Design::NoRead
    }

    fn not_replaced(&self, s: &State, live: Mask, replaced_at: ReplacedAt) -> Mask {
        select(live, |v| replaced_at[v / 2] <= s.versions[v].logical_time)
    }

    fn join(&self, s: &State, a: VersionSet, b: VersionSet) -> VersionSet {
        let history = std::array::from_fn(|op| a.history[op].max(b.history[op]));
        let live = (a.live & b.live) | (a.live & !b.seen) | (b.live & !a.seen);
        VersionSet { live: self.not_replaced(s, live, history), seen: a.seen | b.seen, history }
    }

    /// Joins `incoming` into a replica and applies its deduplication table, like `ShardState::merge`.
    fn merge(&self, s: &mut State, node: usize, incoming: VersionSet) {
        let Replica { set: before, mut table, coordinated_attempts } = s.replicas[node];
        let mut set = self.join(s, before, incoming);
        if self.design != Design::NoTable {
            for v in bits(before.live | incoming.live) {
                // Only retried operations can have duplicates, so other entries would just add states.
                for op in bits(s.versions[v].replaced_ops).filter(|op| self.is_retried(*op)) {
                    table[op] = table[op].max(s.versions[v].logical_time);
                }
                if !has(set.live, v) && self.is_retried(v / 2) {
                    table[v / 2] = table[v / 2].max(s.versions[v].logical_time + 1);
                }
            }
        }
        let live = self.not_replaced(s, set.live, table);
        if live != 0 {
            for v in bits(set.live & !live).filter(|v| v % 2 == 1 && self.design != Design::NoHistory) {
                set.history[v / 2] = table[v / 2];
            }
            set.live = live;
        }
        s.replicas[node] = Replica { set, table, coordinated_attempts };
    }

    /// Starts attempt `v` on a coordinator that first reads from `peer`, or from no other replica if `peer == node`.
    fn execute(&self, s: &mut State, v: usize, node: usize, peer: usize) -> Attempt {
        let op = v / 2;
        if self.reads_first(op) || knows(s, peer, op) {
            s.replicas[node].table[op] = s.replicas[node].table[op].max(s.replicas[peer].table[op]);
            self.merge(s, node, s.replicas[peer].set);
        }
        if !self.reads_first(op) || peer == node || knows(s, node, op) {
            return self.write(s, v, node, None);
        }
        let exempts = self.design == Design::CutoffExemptsRead;
        Attempt::HasRead { exempt: if exempts { s.replicas[node].set } else { VersionSet::default() } }
    }

    /// Deduplicates attempt `v` or creates its version, like `PendingWrite::apply`. `exempt` holds the versions that
    /// are exempt from the cutoff, and is `None` if the attempt has not read a quorum.
    fn write(&self, s: &mut State, v: usize, node: usize, exempt: Option<VersionSet>) -> Attempt {
        let op = v / 2;
        let local = s.replicas[node].set;
        if knows(s, node, op) {
            let has_read = bits(local.live).any(|old| old / 2 == op && !s.versions[old].is_degraded);
            let is_degraded = !has_read && self.design != Design::NoStoredFlag;
            return Attempt::Replicating { delta: local, is_degraded };
        }
        let timestamp = s.clocks[if self.design == Design::NoSharedTimestamp { s.started - 1 } else { op }];
        let mut context = if self.is_blind(op) { local } else { s.contexts[op] };
        let mut is_degraded = self.reads_first(op) && exempt.is_none();
        if self.is_blind(op) && self.is_retried(op) && self.design != Design::NoCutoff {
            let exempt = exempt.unwrap_or_default();
            let replaced = select(local.live, |old| has(exempt.seen, old) || s.versions[old].timestamp <= timestamp);
            if replaced != local.live {
                context = VersionSet { live: exempt.live | replaced, seen: exempt.seen | replaced, ..exempt };
                is_degraded |= self.design != Design::NoDegradedFlag;
            }
        }
        let latest = bits(context.live).map(|old| s.versions[old].logical_time).max().unwrap_or(0);
        let logical_time = latest + if self.is_blind(op) { 1 } else { 2 };
        let replaced_ops = ops_of(context.live | (local.live & context.seen));
        s.versions[v] = Version { logical_time, timestamp, replaced_ops, is_degraded };
        let mut delta = VersionSet { live: 1 << v, seen: context.seen | (1 << v), ..context };
        for old in bits(context.live).filter(|old| old % 2 == 1 && self.design != Design::NoHistory) {
            delta.history[old / 2] = logical_time;
        }
        self.merge(s, node, delta);
        if self.is_blind(op) || s.replicas[node].set.live == delta.live {
            delta = s.replicas[node].set;
        }
        Attempt::Replicating { delta, is_degraded }
    }

    /// Returns the state after the next step of attempt `v`, if `node` can take that step with `peer`.
    fn advance(&self, mut s: State, v: usize, node: usize, peer: usize) -> Option<State> {
        let op = v / 2;
        let is_coordinator = has(s.replicas[node].coordinated_attempts, v);
        let is_delayed = self.delays_first && v % 2 == 0 && self.is_retried(op);
        let attempt = match s.attempts[v] {
            Attempt::Unsent if is_delayed && bits(s.acked).count() < self.ops.len() => return None,
            Attempt::Unsent if node == peer || v % 2 == 1 || self.reads_first(op) => {
                self.execute(&mut s, v, node, peer)
            }
            Attempt::HasRead { exempt } if is_coordinator && node == peer => self.write(&mut s, v, node, Some(exempt)),
            Attempt::Replicating { delta, is_degraded } if is_coordinator && node != peer => {
                self.merge(&mut s, peer, delta);
                s.acked |= 1 << op;
                s.acked_not_degraded |= Mask::from(self.is_blind(op) && !is_degraded && !self.is_sloppy) << op;
                s.replicas[node].coordinated_attempts &= !(1 << v);
                Attempt::Inactive
            }
            _ => return None,
        };
        s.attempts[v] = attempt;
        s.replicas[node].coordinated_attempts |= Mask::from(attempt != Attempt::Inactive) << v;
        s.acked |= Mask::from(self.is_sloppy && matches!(attempt, Attempt::Replicating { .. })) << op;
        if !s.attempts[2 * op..][..2].contains(&Attempt::Unsent) {
            s.contexts[op] = VersionSet::default();
        }
        Some(s)
    }

    /// Appends every state that is one step after `s`.
    fn successors(&self, s: &State, states: &mut Vec<State>) {
        let op = s.started;
        for (node, peer) in (0..9).map(|i| (i / 3, i % 3)) {
            states.extend((0..2 * op).filter_map(|v| self.advance(*s, v, node, peer)));
            if op < self.ops.len() && node < peer {
                let mut next = State { started: op + 1, ..*s };
                next.acked_before[op] = s.acked;
                next.attempts[2 * op..][..1 + usize::from(self.is_retried(op))].fill(Attempt::Unsent);
                if matches!(self.ops[op], 'c' | 'C') {
                    next.contexts[op] = self.join(s, s.replicas[node].set, s.replicas[peer].set);
                    next.read_by[op] = ops_of(next.contexts[op].live);
                }
                states.push(next);
            }
            let mut next = *s;
            if s.replicas[node].set != s.replicas[peer].set {
                self.merge(&mut next, node, s.replicas[peer].set);
            } else if node == peer && self.forgets {
                next.replicas[node].table = [0; OPS];
            }
            if next.replicas != s.replicas {
                states.push(next);
            }
        }
    }

    /// Returns the anomalies of one read, as bits in the order L, S, B.
    fn check_read(&self, s: &State, read: VersionSet) -> u8 {
        let returned = ops_of(read.live);
        let mut explained = returned;
        for _ in 1..OPS {
            explained |= select((1 << s.started) - 1, |old| {
                let earlier = s.acked_before[old] | s.read_by[old];
                bits(explained).any(|new| has(s.read_by[new], old) || (self.is_blind(new) && !has(earlier, new)))
            });
        }
        let is_stale = bits(s.acked_not_degraded).any(|op| s.acked_before[op] & returned != 0);
        let is_back = bits(s.acked).any(|op| s.read_by[op] & returned != 0);
        u8::from(s.acked & !explained != 0) | (u8::from(is_stale) << 1) | (u8::from(is_back) << 2)
    }

    /// Returns the anomalies of all reads in the low three bits, and those that outlast repair in the next three.
    fn check(&self, mut s: State) -> u8 {
        let sets = s.replicas.map(|replica| replica.set);
        let mut found = self.check_read(&s, self.join(&s, self.join(&s, sets[0], sets[1]), sets[2]));
        if !self.is_sloppy {
            for (a, b) in QUORUMS {
                found |= self.check_read(&s, self.join(&s, sets[a], sets[b]));
            }
        }
        if sets != [sets[0]; 3] {
            return found;
        }
        // Even if the replicas agree, a table may still remove a version in the next merge.
        for node in 0..3 {
            self.merge(&mut s, node, sets[0]);
        }
        if s.replicas.map(|replica| replica.set) == sets { found | (found << 3) } else { found }
    }
}

/// Explores a scenario, up to the symmetry of the replicas, and returns its anomalies. Stops once it finds `target`.
fn explore(design: Design, scenario: &str, target: Option<char>) -> String {
    let ops: Vec<char> = scenario.chars().filter(char::is_ascii_alphabetic).collect();
    let [has_skew, forgets, is_sloppy, delays_first] = ['~', '!', '*', '^'].map(|suffix| scenario.contains(suffix));
    let orders = [[1, 2, 3], [2, 1, 3], [1, 3, 2], [3, 1, 2], [2, 3, 1], [3, 2, 1]];
    let orders = &orders[..if has_skew { (1..=ops.len()).product() } else { 1 }];
    let model = Model { design, ops, forgets, is_sloppy, delays_first };
    let mut queue: VecDeque<State> = orders.iter().map(|&clocks| State { clocks, ..State::default() }).collect();
    let mut visited = HashSet::new();
    let mut successors = vec![];
    let mut found = 0;
    while let Some(state) = queue.pop_front() {
        found |= model.check(state);
        if target.is_some_and(|target| letters(found).contains(target)) {
            break;
        }
        model.successors(&state, &mut successors);
        for mut next in successors.drain(..) {
            next.replicas.sort_unstable();
            let mut hasher = DefaultHasher::new();
            next.hash(&mut hasher);
            if visited.insert(hasher.finish()) {
                queue.push_back(next);
            }
        }
    }
    println!("{scenario:4}{:8} states  {:4}{design:?}", visited.len(), letters(found));
    letters(found)
}

fn letters(found: u8) -> String {
    bits(found & 0b111).map(|i| char::from(if has(found, i + 3) { b"LSB"[i] } else { b"lsb"[i] })).collect()
}

fn main() {
    for (expected, scenarios) in SCENARIOS {
        for scenario in scenarios {
            assert_eq!(explore(Design::Built, scenario, None), expected, "unexpected anomalies in {scenario}");
        }
    }
    for (mutant, scenario, anomaly) in MUTANTS {
        let found = explore(mutant, scenario, Some(anomaly));
        assert!(found.contains(anomaly), "{mutant:?} does not cause {anomaly} in {scenario}");
    }
}
