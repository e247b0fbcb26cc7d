//! Convergence: in a quiescent cluster, all replicas of a key hold the same data, no other node holds it, and no hints
//! remain.

use super::{Checked, Instant, Model, Observation, Rest, about};

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    let Observation::AtRest(rest) = seen else { return Ok(()) };
    agree(model, rest)?;
    for at in &rest.members {
        let is_owner = |key| rest.owners.get(key).is_some_and(|owners| owners.contains(at));
        if let Some(key) = model.nodes[*at].sets.keys().find(|key| !is_owner(*key)) {
            return about(key, format!("n{at} still holds it, and does not own it"));
        }
    }
    let first = |at: &usize| Some((*at, model.nodes[*at].hints.keys().next()?));
    match rest.members.iter().find_map(first) {
        Some((at, (key, target))) => about(key, format!("n{at} still has a hint for {target}")),
        None => Ok(()),
    }
}

fn agree(model: &Model, rest: &Rest) -> Checked {
    for (key, owners) in &rest.owners {
        let held = |at: usize| model.nodes[at].sets.get(key);
        // The digest ignores whether an expired value has already been dropped.
        let digest = |at: usize| held(at).map(|set| set.digest());
        if let Some(pair) = owners.windows(2).find(|pair| digest(pair[0]) != digest(pair[1])) {
            let (one, other) = (held(pair[0]), held(pair[1]));
            return about(key, format!("n{} holds {one:?}, and n{} {other:?}", pair[0], pair[1]));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_protocol::io::{Hint, Mutation};

    use super::super::fixture::{Fixture, append, dot, key, set};
    use super::*;

    fn check(fixture: &Fixture) -> Checked {
        let rest = Rest { members: vec![0, 1, 2], owners: [(key(), vec![0, 1])].into() };
        observe(&fixture.model, Instant(1), &Observation::AtRest(&rest))
    }

    #[test]
    fn different_copies_leftovers_and_hints_are_found() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        let whole = set(&[(1, 1)], &[&version]);
        assert_eq!(check(&fixture), Ok(()));
        fixture.hold(0, &whole);
        assert!(check(&fixture).is_err(), "one owner lacks the version");
        fixture.hold(1, &whole);
        assert_eq!(check(&fixture), Ok(()));
        let hint = Hint { target: fixture.model.nodes[1].id, counted: false };
        fixture.model.keep(0, &append(Mutation::Hint(hint)));
        assert!(check(&fixture).is_err(), "a hint is left");
        fixture.model.keep(0, &append(Mutation::HintDelivered { target: hint.target }));
        fixture.hold(2, &whole);
        assert!(check(&fixture).is_err(), "a node that is no owner holds the key");
    }
}
