//! Holders: once a node has announced its cleanup for a layout, it stores no key of a partition that it does not hold.
//! Garbage collection relies on this when it leaves the node out of a round.

use sloop_replication::io::Mutation;
use sloop_wire::types::Key;

use super::{CheckResult, Instant, Model, NodeIndex, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Appended { node, append, .. } if matches!(append.mutation, Mutation::Merge { .. }) => {
            check_key(model, *node, &append.key)
        }
        Observation::ViewChanged { node, .. } => {
            model.nodes[*node].data.keys().try_for_each(|key| check_key(model, *node, key))
        }
        _ => Ok(()),
    }
}

fn check_key(model: &Model, node: NodeIndex, key: &Key) -> CheckResult {
    let Some(view) = &model.nodes[node].view else { return Ok(()) };
    // A node may become a holder before it learns of that. The nodes that know confirm no more rounds of its layout.
    let newer = model.layouts.values().filter(|layout| layout.id().is_newer_than(view.layout.id()));
    let mut layouts = newer.chain([&*view.layout]);
    if !view.has_cleaned_up(view.me) || layouts.any(|layout| layout.is_holder(view.me, model.ring.partition(key))) {
        return Ok(());
    }
    fail_on_key(key, format!("n{node} stores the key, but is not one of its holders and has announced its cleanup"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_replication::ring::View;

    use super::super::fixture::{Fixture, key};
    use super::*;

    #[test]
    fn only_holders_store_keys_after_cleanup() {
        let mut model = Fixture::new(8).model;
        let violations = |model: &Model| (0..8).filter(|node| check_key(model, *node, &key()).is_err()).count();
        assert_eq!(violations(&model), 0);
        for node in &mut model.nodes {
            let view = View::clone(node.view.as_ref().unwrap());
            node.view = Some(Arc::new(View { cleaned_up: Some(vec![node.id]), ..view }));
        }
        assert_eq!(violations(&model), 2);
    }
}
