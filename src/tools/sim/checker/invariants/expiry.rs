//! Expiry: even if some clocks are wrong, no read returns an expired value, and no replica drops one early. TTLs are
//! measured in cluster time, the median of all nodes' clocks. After a fault, nodes need a few seconds to agree on it.
//! Nothing is checked during those seconds, and values that are dropped then are exempt from later checks.
//!
//! A lease is checked even then, as it is granted, because a history shows a short one only if a read comes in time.

use std::collections::BTreeSet;

use sloop_checker::linearizable::Request;
use sloop_replication::causality::{Version, VersionSet};
use sloop_replication::io::{Append, Mutation};
use sloop_replication::ring::View;
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::types::{Dot, Key, WallTime};

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::calls;

/// Maximum difference between a node's estimate of the cluster time and the true median. Nodes ignore clock offsets
/// below one second, and also changes to an offset below one second.
const TOLERANCE_MS: i64 = 2_000;

#[derive(Default)]
pub(super) struct Expiry {
    /// Versions whose value a replica dropped while the cluster time was unknown.
    unchecked: BTreeSet<Dot>,
}

impl Invariant for Expiry {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match (observation, model.cluster_time) {
            (Observation::Replied { call, outcome: Ok(Reply::Write(result)) }, _) => {
                check_lease(model, now, call, result.expires_at)
            }
            (Observation::Replied { call, outcome: Ok(Reply::Edit(result)) }, _) if result.applied => {
                check_lease(model, now, call, result.expires_at)
            }
            (Observation::Replied { call, outcome: Ok(Reply::Read(result)) }, Some(now)) => {
                Expiry::check_read(now, call, result)
            }
            (Observation::Appended { node, append: Append { key, mutation, .. }, view, .. }, now) => {
                match (mutation, now) {
                    // A register has lost its value before it is purged.
                    (Mutation::Remove { .. }, now) if !key.is_linearizable() => {
                        check_purge(model, now, (*node, view), key)
                    }
                    (Mutation::Merge { incoming, .. }, None) => {
                        self.unchecked.extend(stripped(incoming).map(|version| version.dot));
                        Ok(())
                    }
                    (Mutation::Merge { incoming, .. }, Some(now)) => self.check_stripped(now, *node, key, incoming),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

impl Expiry {
    fn check_read(now: WallTime, call: &Call, result: &ReadResult) -> CheckResult {
        let key = call.key();
        let is_expired =
            |expires_at: Option<WallTime>| expires_at.is_some_and(|time| time.offset_by(TOLERANCE_MS) < now);
        if let Some(sibling) = result.siblings.iter().find(|sibling| is_expired(sibling.expires_at)) {
            let (dot, expires_at) = (sibling.dot, sibling.expires_at);
            return fail_on_key(key, format!("a read at {now:?} returns {dot}, which expired at {expires_at:?}"));
        }
        Ok(())
    }

    /// Checks that a replica only strips the value from a version once it has expired.
    fn check_stripped(&self, now: WallTime, node: NodeIndex, key: &Key, incoming: &VersionSet) -> CheckResult {
        match stripped(incoming)
            .find(|version| is_certainly_unexpired(now, version) && !self.unchecked.contains(&version.dot))
        {
            Some(version) => {
                let (dot, expires_at) = (version.dot, version.expires_at());
                fail_on_key(
                    key,
                    format!("n{node} drops the value of {dot} at {now:?}, but it expires at {expires_at:?}"),
                )
            }
            None => Ok(()),
        }
    }
}

/// Checks that the first attempt of a put or touch gives a linearizable key its whole TTL, counted from the request.
fn check_lease(model: &Model, now: Instant, call: &Call, expires_at: Option<WallTime>) -> CheckResult {
    if model.may_shorten_leases || !call.is_linearizable() || call.request.options().retry {
        return Ok(());
    }
    let (Request::Put { ttl_ms, keeps_ttl: false, .. } | Request::Touch { ttl_ms }) = calls::request(&call.request)
    else {
        return Ok(());
    };
    let (Some(ttl_ms), Some(expires_at)) = (ttl_ms, expires_at) else { return Ok(()) };
    let due = WallTime(model.true_time.0 - now.since(call.started_at).as_millis() as u64 + ttl_ms);
    if expires_at < due.offset_by(-TOLERANCE_MS) {
        return fail_on_key(call.key(), format!("a lease of {ttl_ms} ms ends at {expires_at:?} instead of {due:?}"));
    }
    Ok(())
}

/// Whether a version has a TTL that has certainly not ended yet.
fn is_certainly_unexpired(now: WallTime, version: &Version) -> bool {
    version.expires_at().is_some_and(|time| now < time.offset_by(-TOLERANCE_MS))
}

/// Returns the versions whose expired value a replica has stripped.
fn stripped(versions: &VersionSet) -> impl Iterator<Item = &Version> {
    versions.as_slice().iter().filter(|version| version.is_tombstone() && version.expires_at().is_some())
}

/// Checks that a replica purges a key only after its values have expired, both by the true cluster time and by the
/// replica's own estimate. Nodes that are not replicas may delete the key at any time.
fn check_purge(model: &Model, now: Option<WallTime>, (node, view): (NodeIndex, &View), key: &Key) -> CheckResult {
    let node_model = &model.nodes[node];
    if !view.is_write_replica(view.me, model.ring.partition(key)) {
        return Ok(());
    }
    let Some(versions) = node_model.data.get(key) else { return Ok(()) };
    let expires_at = versions.expires_at();
    let node_time = node_model.latest_time;
    if let Some(expires_at) = expires_at
        && node_time < expires_at.offset_by(-TOLERANCE_MS)
    {
        return fail_on_key(
            key,
            format!("n{node} purges the key at its time {node_time:?}, but it expires at {expires_at:?}"),
        );
    }
    match now {
        Some(now) if expires_at.is_none_or(|time| now < time.offset_by(-TOLERANCE_MS)) => {
            fail_on_key(key, format!("n{node} purges the key at {now:?}, but it expires at {expires_at:?}"))
        }
        _ => Ok(()),
    }
}
