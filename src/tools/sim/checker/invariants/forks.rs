//! A node that finds a fork among its proposals stops for good, because only a rollback can explain one. So the
//! proposals of any other node must never look like a fork, even if no replica still has the earlier one.

use sloop_replication::io::{Append, Mutation};

use super::{CheckResult, Instant, Model, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Appended { node, append, is_new: true, .. } = observation else { return Ok(()) };
    let Append { key, mutation: Mutation::Merge { incoming, .. }, .. } = append else { return Ok(()) };
    let (Some(rank), None) = (incoming.rank(), model.nodes[*node].reverted_at) else { return Ok(()) };
    match model.keys[key].register.proposals.range(..rank).next_back() {
        Some((_, previous)) if incoming.is_fork_of(&previous.versions) => {
            fail_on_key(key, format!("n{node} proposes {incoming:?}, a fork of its own {:?}", previous.version()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_replication::causality::Register;
    use sloop_replication::ids::Lsn;
    use sloop_wire::types::WallTime;

    use super::super::register_fixture::{RegisterFixture, ballot, key};
    use super::*;

    #[test]
    fn proposal_must_not_skip_the_previous_one() {
        for (parent, is_valid) in [(5, true), (4, false)] {
            let mut fixture = RegisterFixture::new();
            fixture.propose(5, "1", &[]);
            let register = Register { ballot: ballot(5), ..Register::default() };
            let versions = Arc::new(register.into_versions(6, None, WallTime(0), None).with_parent(parent));
            let mutation = Mutation::merge(&key(), None, Arc::clone(&versions), versions);
            let append = &Append { lsn: Lsn::default(), key: key(), mutation };
            let view = fixture.model.nodes[0].view.as_ref().unwrap();
            let appended = Observation::Appended { node: 0, append, view, is_new: true };
            assert_eq!(observe(&fixture.model, fixture.now, &appended).is_ok(), is_valid);
        }
    }
}
