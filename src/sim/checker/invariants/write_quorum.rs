//! No write is acknowledged before W nodes hold it durably. The invariant takes W from the request or from the
//! configuration of the run, never from the reply or a layout, because a node that wrongly believes it is the whole
//! cluster would report W = 1.

use sloop_wire::message::Reply;

use super::{CheckResult, Instant, Model, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    // The reply only tells which of the operator's replication factors applied.
    let is_known = model.replication_factors.contains(&written.quorum.n);
    let n = if is_known { written.quorum.n } else { model.config.replication.n };
    let w = match call.request.options().quorum {
        0 => model.config.replication_with(n).w,
        // The invariant `local_quorum` knows the size.
        _ if call.is_local() => 1,
        requested => requested.min(n),
    };
    let holders = model.holders(call.key(), written.dot);
    if holders >= usize::from(w) {
        return Ok(());
    }
    fail_on_key(call.key(), format!("{} was acknowledged while durable on {holders} nodes, but W is {w}", written.dot))
}

#[cfg(test)]
mod tests {
    use sloop_protocol::ring::ReplicationConfig;

    use crate::run_config::RunConfig;
    use crate::trace::Trace;
    use crate::world::World;
    use crate::{Scenario, SimRng};

    #[test]
    fn detects_a_node_that_serves_before_bootstrap() {
        let mut rng = SimRng::new(1);
        let config = RunConfig {
            replication: ReplicationConfig::default(),
            nodes: 3,
            ..RunConfig::draw(Scenario::Calm, &mut rng)
        };
        let mut world = World::new(rng, config, Trace::off());
        let first = world.cluster.add_node();
        world.start(first);
        world.clients.start(50, &mut world.cluster.env);
        world.run(std::time::Duration::from_secs(5));
        assert_eq!(world.cluster.env.checker.violation.map(|violation| violation.invariant), Some("write_quorum"));
    }
}
