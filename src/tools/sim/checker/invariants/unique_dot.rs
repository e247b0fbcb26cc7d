//! A dot identifies exactly one version of one key, on every node and at all times.

use std::collections::BTreeMap;

use sloop_replication::causality::Version;
use sloop_replication::io::Mutation;
use sloop_wire::types::{Dot, Key};

use super::{CheckResult, Instant, Invariant, Model, Observation, fail_on_key};

/// Every version that was ever created.
#[derive(Default)]
pub(super) struct UniqueDot(BTreeMap<Dot, (Key, Version)>);

impl Invariant for UniqueDot {
    fn observe(&mut self, _: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::Appended { append, .. } = observation else { return Ok(()) };
        let Mutation::Merge { incoming, .. } = &append.mutation else { return Ok(()) };
        for version in incoming.as_slice() {
            let (key, created) = self.0.entry(version.dot).or_insert_with(|| (append.key.clone(), version.clone()));
            let has_expired =
                || version.expires_at().is_some() && Version { value: None, ..created.clone() } == *version;
            if *key != append.key || (*created != *version && !has_expired()) {
                return fail_on_key(&append.key, format!("{version:?} was created as {created:?} of {key}"));
            }
        }
        Ok(())
    }
}
