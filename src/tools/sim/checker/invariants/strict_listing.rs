//! A strict listing, on which backups rely, leaves out a linearizable key only for a delete that cannot be undone any
//! more, because a majority has stored it.

use sloop_wire::message::{Reply, Request};

use super::{CheckResult, Instant, Model, Observation, Proposal, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Keys(page)) } = observation else { return Ok(()) };
    let Request::ListKeys(list) = &call.request else { return Ok(()) };
    if !list.options.strict || call.is_local() || page.quorum.required < page.quorum.n.div_ceil(2) {
        return Ok(());
    }
    for (key, key_model) in &model.keys {
        let is_left_out = model.ring.partition(key) == list.partition
            && list.after.as_ref().is_none_or(|after| after < key)
            && page.next.as_ref().is_none_or(|next| key <= next)
            && !page.keys.contains(key);
        let removes_value = |proposal: &Proposal| {
            proposal.version().expires_at().is_some()
                || (proposal.version().is_tombstone() && proposal.is_majority(&proposal.stored_by))
        };
        let register = &key_model.register;
        if is_left_out
            && let Some(chosen) = register.chosen().rfind(|chosen| chosen.chosen_at < Some(call.started_at))
            && !register.proposals.range(chosen.rank()..).any(|(_, proposal)| removes_value(proposal))
        {
            return fail_on_key(key, "a strict listing misses the key, although no majority has its delete");
        }
    }
    Ok(())
}
