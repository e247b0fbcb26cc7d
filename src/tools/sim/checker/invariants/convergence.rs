//! Convergence (eventual consistency): in a quiescent cluster, all replicas of a key hold the same data, no other node
//! holds the key, and no hints remain.

use super::{CheckResult, Instant, Model, Observation, QuiescentState, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Quiescent(quiescent) = observation else { return Ok(()) };
    check_replicas_agree(model, quiescent)?;
    for index in &quiescent.members {
        let is_replica = |key| quiescent.replicas.get(key).is_some_and(|replicas| replicas.contains(index));
        if let Some(key) = model.nodes[*index].data.keys().find(|key| !is_replica(*key)) {
            return fail_on_key(key, format!("n{index} still stores the key but is not one of its replicas"));
        }
    }
    let first_hint = |index: &usize| Some((*index, model.nodes[*index].hints.keys().next()?));
    match quiescent.members.iter().find_map(first_hint) {
        Some((index, (key, target))) => fail_on_key(key, format!("n{index} still has a hint for {target}")),
        None => Ok(()),
    }
}

fn check_replicas_agree(model: &Model, quiescent: &QuiescentState) -> CheckResult {
    for (key, replicas) in &quiescent.replicas {
        let stored = |index: usize| model.nodes[index].data.get(key);
        // The digest ignores whether an expired value has already been dropped.
        let digest = |index: usize| stored(index).map(|versions| versions.digest());
        if let Some(pair) = replicas.windows(2).find(|pair| digest(pair[0]) != digest(pair[1])) {
            let (left, right) = (pair[0], pair[1]);
            return fail_on_key(
                key,
                format!("n{left} stores {:?}, but n{right} stores {:?}", stored(left), stored(right)),
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_replication::io::{Hint, Mutation};

    use super::super::fixture::{Fixture, append, dot, key, version, version_set};
    use super::*;

    fn check(fixture: &Fixture) -> CheckResult {
        let quiescent = QuiescentState { members: vec![0, 1, 2], replicas: [(key(), vec![0, 1])].into() };
        observe(&fixture.model, Instant(1), &Observation::Quiescent(&quiescent))
    }

    #[test]
    fn detects_divergence_unowned_keys_and_hints() {
        let mut fixture = Fixture::new(3);
        let version = version(dot(1, 1), Some("a"));
        let versions = version_set(&[(1, 1)], &[&version]);
        assert_eq!(check(&fixture), Ok(()));
        fixture.store(0, &versions);
        assert!(check(&fixture).is_err(), "one replica lacks the version");
        fixture.store(1, &versions);
        assert_eq!(check(&fixture), Ok(()));
        let hint = Hint { target: fixture.model.nodes[1].id, counted: false };
        fixture.model.on_durable(0, &append(Mutation::Hint(hint)));
        assert!(check(&fixture).is_err(), "a hint is left");
        fixture.model.on_durable(0, &append(Mutation::HintDelivered { target: hint.target }));
        fixture.store(2, &versions);
        assert!(check(&fixture).is_err(), "a node that is not a replica holds the key");
    }
}
