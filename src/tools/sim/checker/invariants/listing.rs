//! A listing leaves out a linearizable key only for a delete or an expiry that a majority has stored, or on which a
//! chosen register builds. This holds if it reads a majority, or if it is strict and reads half of the replicas.

use sloop_wire::message::{Reply, Request};

use super::{CheckResult, Instant, Model, Observation, Proposal, fail_on_key};
use crate::checker::calls::is_on_page;

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Keys(page)) } = observation else { return Ok(()) };
    let Request::ListKeys(list) = &call.request else { return Ok(()) };
    let (is_strict, quorum) = (list.options.strict, page.quorum);
    let needed = if is_strict { quorum.n.div_ceil(2) } else { quorum.n / 2 + 1 };
    if call.is_local() || quorum.required < needed {
        return Ok(());
    }
    for (key, key_model) in model.client_keys() {
        let is_left_out = is_on_page(model.ring, list, page.next.as_ref(), key) && !page.keys.contains(key);
        let register = &key_model.register;
        let removes_value = |proposal: &Proposal| {
            // Only a strict listing asks for the majority of the layout in which the register was proposed.
            let is_spread = !is_strict && proposal.stored_by.len() >= needed.into();
            let is_adopted = || register.chosen().any(|chosen| chosen.builds_on(proposal));
            !proposal.is_permanent() && (is_spread || proposal.is_majority(&proposal.stored_by) || is_adopted())
        };
        if is_left_out
            && let Some(chosen) = register.chosen().rfind(|chosen| chosen.chosen_at < Some(call.started_at))
            && !register.proposals.range(chosen.rank()..).any(|(_, proposal)| removes_value(proposal))
        {
            return fail_on_key(key, "a listing misses the key, although no majority has its delete or expiry");
        }
    }
    Ok(())
}
