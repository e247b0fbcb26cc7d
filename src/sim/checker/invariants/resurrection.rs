//! No resurrection: once a key has been garbage-collected, no node stores its old data, no read returns it, and no
//! replica holds it in a quiescent cluster.

use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{ReadResult, Reply};

use super::{Call, Checked, Instant, Model, NodeIndex, Observation, about};

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    match seen {
        Observation::Answered { call, outcome: Ok(Reply::Read(found)) } => read(model, call, found),
        Observation::Durable { node, append } => durable(model, *node, append),
        Observation::AtRest(rest) => rest.held(model).try_for_each(|(key, owner, set)| {
            let forgotten = &model.keys[key].forgotten;
            match set.with_values().map(|(version, _)| version.dot).find(|dot| forgotten.contains(dot)) {
                Some(dot) => about(key, format!("n{owner} holds {dot}, which was garbage-collected")),
                None => Ok(()),
            }
        }),
        _ => Ok(()),
    }
}

fn read(model: &Model, call: &Call, found: &ReadResult) -> Checked {
    let (key, of_key) = model.key_of(call);
    match found.siblings.iter().find(|sibling| of_key.forgotten.contains(&sibling.dot)) {
        Some(sibling) => about(key, format!("a read shows {}, which was garbage-collected", sibling.dot)),
        None => Ok(()),
    }
}

/// Checks that a node stores no value that the garbage-collected versions had superseded. Those versions themselves may
/// come back, with their expired values, from a replica that has not durably purged them yet. They must then stay
/// invisible and be collected again.
fn durable(model: &Model, node: NodeIndex, Append { key, mutation: change, .. }: &Append) -> Checked {
    let Mutation::Merge { merged: state, .. } = change else { return Ok(()) };
    let (forgotten, before) = (&model.keys[key].forgotten, model.nodes[node].sets.get(key));
    let is_new = |dot| before.is_none_or(|before| !before.contains(dot));
    let mut values = state.with_values().map(|(version, _)| version.dot);
    match values.find(|dot| forgotten.contains(dot) && !model.keys[key].collected.contains(dot) && is_new(*dot)) {
        Some(dot) => about(key, format!("n{node} stores {dot}, which was garbage-collected")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::Dot;

    use super::super::fixture::{Fixture, append_set, dot, found, get, key, set};
    use super::*;

    fn check(fixture: &Fixture, seen: &Observation<'_>) -> Checked {
        observe(&fixture.model, Instant(1), seen)
    }

    fn reads(fixture: &Fixture, shown: Dot, r: u8) -> Checked {
        let outcome = Ok(Reply::Read(found(fixture.context_key, &[(shown, "a")], r)));
        check(fixture, &Observation::Answered { call: &fixture.call(get()), outcome: &outcome })
    }

    #[test]
    fn garbage_collected_data_is_neither_accepted_nor_shown() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let append = append_set(&set(&[(1, 1)], &[&first]), &set(&[(1, 1)], &[&first]));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
        fixture.model.key(&key()).forgotten.extend([dot(1, 1), dot(1, 2)]);
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &append }).is_err());
        assert!(reads(&fixture, dot(1, 1), 1).is_err());

        fixture.model.key(&key()).collected.insert(dot(1, 1));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
        assert!(reads(&fixture, dot(1, 1), 1).is_err());
    }
}
