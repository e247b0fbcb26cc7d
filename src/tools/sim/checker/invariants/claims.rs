//! Claims: an add that the HTTP port runs is applied at most once, even if all its copies are then lost. The exception
//! is an add for which some attempt could get no claim. No listing and no page of changes names a claim.

use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::claim::claim_key;
use sloop_replication::io::{Append, Mutation};
use sloop_wire::message::Reply;
use sloop_wire::types::{Dot, Key};

use super::{CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, Observation, fail_on_key};
use crate::checker::observation::FeedEvent;

/// The start of the operation ids that clients send to the HTTP port.
pub(crate) const HTTP_ID_PREFIX: &str = "http";

#[derive(Default)]
pub(super) struct Claims {
    /// The version that records each add, by the key of its claim.
    applied: BTreeMap<Key, Dot>,
    /// The claims that an attempt has done without.
    waived: BTreeSet<Key>,
}

impl Invariant for Claims {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match *observation {
            Observation::Appended {
                append: Append { key, mutation: Mutation::Merge { incoming, .. }, .. }, ..
            } => {
                for version in incoming.as_slice() {
                    let Some(id) = version.operation().map(|operation| &operation.id) else { continue };
                    if !id.as_bytes().starts_with(HTTP_ID_PREFIX.as_bytes()) {
                        continue;
                    }
                    let claim = claim_key(model.ring, key, id);
                    let may_repeat = self.waived.contains(&claim) || model.may_shorten_leases;
                    let first = *self.applied.entry(claim).or_insert(version.dot);
                    if first != version.dot && !may_repeat {
                        return fail_on_key(key, format!("{} repeats the add {id:?}, which is {first}", version.dot));
                    }
                }
            }
            // The degraded answer to a claim has no dot.
            Observation::Superseded { call } => {
                self.waived.extend(call.request.key().filter(|key| key.is_claim()).cloned());
            }
            Observation::Replied { outcome: Ok(Reply::Keys(page)), .. } => return check_hidden(&page.keys),
            Observation::Feed(FeedEvent::Page { page, .. }) => return check_hidden(&page.keys),
            _ => {}
        }
        Ok(())
    }

    fn record_coverage(&self, _: &Model, coverage: &mut Coverage) {
        let checked = self.applied.keys().filter(|claim| !self.waived.contains(*claim));
        coverage.add_hits(CoveragePoint::CheckedClaimedAdd, checked.count());
        coverage.add_hits(CoveragePoint::WaivedClaim, self.waived.len());
    }
}

fn check_hidden(keys: &[Key]) -> CheckResult {
    keys.iter().find(|key| key.is_claim()).map_or(Ok(()), |key| fail_on_key(key, "a client sees a claim"))
}

#[cfg(test)]
mod tests {
    use sloop_replication::causality::{Operation, Version, VersionExtras};
    use sloop_wire::message::{Get, Request};
    use sloop_wire::types::OperationId;

    use super::super::fixture::{Fixture, append_merge, dot, key, version, version_set};
    use super::*;

    #[test]
    fn add_is_applied_twice_only_without_a_claim() {
        let (fixture, mut claims) = (Fixture::new(3), Claims::default());
        let id = OperationId::new("http1").unwrap();
        let accepts = |claims: &mut Claims, actor| {
            let extras = VersionExtras { operation: Some(Operation::new(id.clone(), 7)), ..VersionExtras::default() };
            let receipt = Version { extras: extras.boxed(), ..version(dot(actor, 1), None) };
            let versions = version_set(&[(actor, 1)], &[&receipt]);
            let append = append_merge(&versions, &versions);
            let appended = Observation::Appended { node: 0, append: &append, view: fixture.view(), is_new: true };
            claims.observe(&fixture.model, Instant(0), &appended).is_ok()
        };
        assert_eq!([1, 1, 2].map(|actor| accepts(&mut claims, actor)), [true, true, false]);

        let call = fixture.call(Request::Get(Get::new(claim_key(fixture.model.ring, &key(), &id))));
        claims.observe(&fixture.model, Instant(0), &Observation::Superseded { call: &call }).unwrap();
        assert!(accepts(&mut claims, 2));
    }
}
