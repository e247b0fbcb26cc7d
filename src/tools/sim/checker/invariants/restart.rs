//! Crash recovery: after a restart, each shard has everything that was reported as durable, plus a prefix of its later
//! appends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use sloop_replication::causality::VersionSet;
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Hint, Mutation};
use sloop_replication::peer::PeerResponse;
use sloop_wire::types::{CoreId, Key, NodeId};

use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, RecoveredState, fail, fail_on_key};
use crate::checker::PartitionAccess;

/// Checks that everything that a node appends to its log can be decoded, so that the node can restart.
pub(super) fn readable(_: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Durable { node, append } = observation else { return Ok(()) };
    let Mutation::Merge { incoming, .. } = &append.mutation else { return Ok(()) };
    // The decoder runs this same validation as its last step.
    match VersionSet::new(incoming.history().clone(), incoming.as_slice()) {
        Ok(_) => Ok(()),
        Err(error) => fail_on_key(&append.key, format!("n{node} logs versions that it cannot decode: {error}")),
    }
}

/// Checks that a node serves no reads from a partition that it lost to corruption until it has restored the partition,
/// and neither reads nor writes a suspended partition.
pub(super) fn corruption(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::PeerResponse { node, access, response } = observation else { return Ok(()) };
    let PartitionAccess { partition, is_read, is_suspended } = access;
    let is_stored = match response {
        PeerResponse::Stored => true,
        PeerResponse::PerReplica(responses) => responses
            .iter()
            .any(|(replicas, response)| replicas.contains(&model.nodes[*node].id) && response.is_stored()),
        _ => false,
    };
    match response {
        PeerResponse::Rejected(_) => Ok(()),
        _ if *is_suspended && (is_stored || *is_read) => {
            fail(format!("n{node} serves a request for partition {partition}, which it has suspended"))
        }
        _ if *is_read && model.nodes[*node].missing.contains(partition) => {
            fail(format!("n{node} serves a read of partition {partition}, which it has not restored yet"))
        }
        _ => Ok(()),
    }
}

#[derive(Default)]
pub(super) struct Restart {
    /// Appends that are not known to be durable yet, in log order.
    pending: BTreeMap<(NodeIndex, CoreId), VecDeque<Pending>>,
}

/// A stored item that an append can change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cell {
    Versions(Key),
    Hint(Key, NodeId),
}

/// The content of a [`Cell`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum Value {
    Versions(Option<Arc<VersionSet>>),
    Hint(Option<Hint>),
}

struct Pending {
    lsn: Lsn,
    /// What the append changes; `None` if it changes no cell.
    change: Option<(Cell, Value)>,
}

/// The versions and hints that a node stores.
#[derive(Clone, Copy)]
struct Stored<'a>(&'a BTreeMap<Key, Arc<VersionSet>>, &'a BTreeMap<(Key, NodeId), Hint>);

impl Stored<'_> {
    fn value(self, cell: &Cell) -> Value {
        match cell {
            Cell::Versions(key) => Value::Versions(self.0.get(key).cloned()),
            Cell::Hint(key, target) => Value::Hint(self.1.get(&(key.clone(), *target)).copied()),
        }
    }
}

impl Invariant for Restart {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Appended { node, append, .. } => {
                self.pending_of(model, *node, append).push_back(pending(append));
                Ok(())
            }
            Observation::Durable { node, append } => {
                let first = self.pending_of(model, *node, append).pop_front();
                if first.is_none_or(|first| first.lsn != append.lsn) {
                    return fail_on_key(
                        &append.key,
                        format!("n{node} reports {:?} as durable out of order", append.lsn),
                    );
                }
                Ok(())
            }
            Observation::Restarted { node, recovered } => {
                let verdict =
                    if model.nodes[*node].is_restored { Ok(()) } else { self.check_recovery(model, *node, recovered) };
                self.pending.retain(|(index, _), _| index != node);
                verdict
            }
            _ => Ok(()),
        }
    }
}

fn pending(append: &Append) -> Pending {
    let key = append.key.clone();
    let change = match &append.mutation {
        Mutation::Merge { merged, .. } => Some((Cell::Versions(key), Value::Versions(Some(Arc::clone(merged))))),
        Mutation::Remove { .. } => Some((Cell::Versions(key), Value::Versions(None))),
        Mutation::Ingest(_) => unreachable!("the worker splits an ingestion by key"),
        Mutation::Replaced(_) | Mutation::Acceptor(..) => None,
        Mutation::Hint(hint) => Some((Cell::Hint(key, hint.target), Value::Hint(Some(*hint)))),
        Mutation::HintDelivered { target } => Some((Cell::Hint(key, *target), Value::Hint(None))),
    };
    Pending { lsn: append.lsn, change }
}

impl Restart {
    fn pending_of(&mut self, model: &Model, node: NodeIndex, append: &Append) -> &mut VecDeque<Pending> {
        let core = model.nodes[node].cores.core_of(append.partition(model.ring));
        self.pending.entry((node, core)).or_default()
    }

    fn check_recovery(&self, model: &Model, node: NodeIndex, recovered: &RecoveredState) -> CheckResult {
        let (data, hints) = (&model.nodes[node].data, &model.nodes[node].hints);
        let recovered_hints = recovered.hints.iter().map(|(key, hint)| ((key.clone(), hint.target), *hint)).collect();
        let (before, after) = (Stored(data, hints), Stored(&recovered.data, &recovered_hints));
        let mut pending_cells = BTreeSet::new();
        for ((_, core), pending) in self.pending.range((node, CoreId(0))..=(node, CoreId(u16::MAX))) {
            pending_cells.extend(pending.iter().filter_map(|pending| Some(&pending.change.as_ref()?.0)));
            if !is_prefix(pending, before, after) {
                return fail(format!("n{node}/{core} did not recover a prefix of its appends"));
            }
        }
        let data = data.keys().chain(recovered.data.keys()).cloned().map(Cell::Versions);
        let hints = hints.keys().chain(recovered_hints.keys()).cloned().map(|(key, target)| Cell::Hint(key, target));
        for cell in data.chain(hints).filter(|cell| !pending_cells.contains(cell)) {
            let (before, after) = (before.value(&cell), after.value(&cell));
            if before != after {
                let (Cell::Versions(key) | Cell::Hint(key, _)) = &cell;
                return fail_on_key(key, format!("n{node} had stored {before:?}, but recovered {after:?}"));
            }
        }
        Ok(())
    }
}

/// Whether the recovered state `after` results from applying some prefix of the pending appends to `before`.
fn is_prefix(pending: &VecDeque<Pending>, before: Stored<'_>, after: Stored<'_>) -> bool {
    let cells: BTreeSet<&Cell> = pending.iter().filter_map(|pending| Some(&pending.change.as_ref()?.0)).collect();
    // For each prefix length, the number of cells whose recovered value matches the result of that prefix.
    let mut matches = vec![0; pending.len() + 1];
    for cell in &cells {
        let recovered = after.value(cell);
        let mut value = before.value(cell);
        for (length, matches) in matches.iter_mut().enumerate() {
            let last = length.checked_sub(1).and_then(|i| pending[i].change.as_ref());
            if let Some((_, new)) = last.filter(|(changed, _)| changed == *cell) {
                value = new.clone();
            }
            *matches += usize::from(value == recovered);
        }
    }
    matches.contains(&cells.len())
}

#[cfg(test)]
mod tests {
    use sloop_replication::peer::{Fetch, PeerRequest, Rejection};

    use super::super::fixture::{Fixture, append, append_merge, append_of, dot, key, version, version_set, with_lsn};
    use super::*;

    fn may_recover(
        fixture: &Fixture,
        restart: &mut Restart,
        data: &[(Key, Arc<VersionSet>)],
        hints: &[(Key, Hint)],
    ) -> bool {
        let recovered =
            RecoveredState { data: data.iter().cloned().collect(), hints: hints.to_vec(), ..RecoveredState::default() };
        restart.observe(&fixture.model, Instant(1), &Observation::Restarted { node: 0, recovered: &recovered }).is_ok()
    }

    #[test]
    fn recovery_restores_a_prefix_of_pending_appends() {
        let (key_a, key_b) = (Key::new("a").unwrap(), Key::new("b").unwrap());
        let states: Vec<_> = (1..4).map(|n| version_set(&[(1, n)], &[])).collect();
        let (a, b) = (|n: usize| (key_a.clone(), states[n].clone()), |n: usize| (key_b.clone(), states[n].clone()));
        let is_valid = |data: &[(Key, Arc<VersionSet>)]| {
            let (mut fixture, mut restart) = (Fixture::new(1), Restart::default());
            fixture.model.nodes[0].data.insert(key_a.clone(), states[0].clone());
            for (id, (key, state)) in (1..).zip([a(1), b(1), a(2)]) {
                let append = with_lsn(id, append_of(key, &state, &state));
                restart
                    .observe(
                        &fixture.model,
                        Instant(1),
                        &Observation::Appended { node: 0, append: &append, view: fixture.view(), is_new: false },
                    )
                    .unwrap();
            }
            may_recover(&fixture, &mut restart, data, &[])
        };
        for good in [vec![a(0)], vec![a(1)], vec![a(1), b(1)], vec![a(2), b(1)]] {
            assert!(is_valid(&good), "{good:?}");
        }
        for bad in [vec![], vec![a(2)], vec![a(0), b(1)], vec![a(0), b(2)]] {
            assert!(!is_valid(&bad), "{bad:?}");
        }
    }

    #[test]
    fn durable_hints_are_recovered() {
        let mut fixture = Fixture::new(1);
        let hint = Hint { target: NodeId(7), counted: true };
        fixture.model.on_durable(0, &append(Mutation::Hint(hint)));
        assert!(may_recover(&fixture, &mut Restart::default(), &[], &[(key(), hint)]));
        assert!(!may_recover(&fixture, &mut Restart::default(), &[], &[(key(), Hint { counted: false, ..hint })]));
        assert!(!may_recover(&fixture, &mut Restart::default(), &[], &[]));
    }

    #[test]
    fn detects_an_inconsistent_version_set() {
        let fixture = Fixture::new(1);
        let version = version(dot(1, 1), Some("a"));
        let good = version_set(&[(1, 1)], &[&version]);
        let bad = Arc::new(VersionSet::unchecked(Default::default(), [version]));
        let check = |incoming| {
            let append = append_merge(&good, incoming);
            readable(&fixture.model, Instant(1), &Observation::Durable { node: 0, append: &append })
        };
        assert!(check(&good).is_ok() && check(&bad).is_err());
    }

    #[test]
    fn corrupt_partition_is_neither_read_nor_written() {
        let mut fixture = Fixture::new(1);
        let partition = fixture.model.ring.partition(&key());
        let fetch = PeerRequest::Fetch(Fetch { key: key(), known: None, before_write: None });
        let is_allowed = |model: &Model, response: &PeerResponse| {
            let access = model.access_of(0, &fetch);
            let observation = Observation::PeerResponse { node: 0, access, response };
            corruption(model, Instant(0), &observation).is_ok()
        };
        let (versions, stored) = (PeerResponse::Versions(None), PeerResponse::Stored);
        assert!(is_allowed(&fixture.model, &versions) && is_allowed(&fixture.model, &stored));

        fixture.model.nodes[0].missing.insert(partition);
        assert!(!is_allowed(&fixture.model, &versions));
        assert!(is_allowed(&fixture.model, &PeerResponse::Rejected(Rejection::NoData)));

        fixture.model.nodes[0].missing.clear();
        fixture.model.nodes[0].suspended.insert(partition);
        assert!(!is_allowed(&fixture.model, &versions) && !is_allowed(&fixture.model, &stored));
    }
}
