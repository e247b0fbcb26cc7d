//! Garbage collection is safe: once a replica has purged a key, no member stores a value again that the purged versions
//! had replaced. Nothing would remove such a value any more.

use sloop_replication::io::{Append, Mutation};

use super::{CheckResult, Instant, Model, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Durable { node, append: Append { key, mutation: Mutation::Merge { merged, .. }, .. } } =
        observation
    else {
        return Ok(());
    };
    if model.nodes[*node].is_removed {
        return Ok(());
    }
    let (key_model, before) = (&model.keys[key], model.nodes[*node].data.get(key));
    for (version, _) in merged.with_values() {
        let dot = version.dot;
        let was_replaced = key_model.purged.contains(&dot) && !key_model.collected.contains(&dot);
        if was_replaced && before.is_none_or(|before| !before.contains(dot)) {
            return fail_on_key(key, format!("n{node} stores {dot}, which was garbage-collected"));
        }
    }
    Ok(())
}
