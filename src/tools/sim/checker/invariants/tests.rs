//! Shows that the short invariants accept a correct event and reject a wrong one.

use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::{
    CausalHistory, Context, KeyTtl, Kind, Removals, Sum, Version, VersionExtras, VersionSet,
};
use sloop_replication::io::Mutation;
use sloop_replication::merkle::LeafDelta;
use sloop_replication::ring::ClusterClock;
use sloop_wire::message::{QuorumReport, Reply, ServerError, WriteMode, WriteResult};
use sloop_wire::types::WallTime;

use super::fixture::{Fixture, append, append_merge, dot, found, get, key, put, version, version_set, written};
use super::*;

fn value(value: &'static str) -> Arc<VersionSet> {
    version_set(&[(1, 1)], &[&version(dot(1, 1), Some(value))])
}

/// Returns the reply to a write that two of three replicas have acknowledged.
fn acknowledged(deduplicated: bool, zones: u8) -> Reply {
    let quorum = QuorumReport { n: 3, required: 2, replicas: 2, zones, ..QuorumReport::default() };
    Reply::Write(WriteResult { quorum, ..written(dot(1, 1), &[], deduplicated) })
}

fn accepts(invariant: &mut impl Invariant, fixture: &Fixture, call: &Call, reply: Reply) -> bool {
    invariant.observe(&fixture.model, call.started_at, &Observation::Replied { call, outcome: &Ok(reply) }).is_ok()
}

#[test]
fn acknowledged_write_needs_two_copies() {
    let mut fixture = Fixture::new(3);
    let call = fixture.call(put("v", WriteMode::Blind, None));
    for node in 0..2 {
        fixture.store(node, &value("v"));
        assert_eq!(accepts(&mut write_quorum::observe, &fixture, &call, acknowledged(false, 1)), node == 1);
    }
}

#[test]
fn reply_reports_no_more_zones_than_have_the_write() {
    let (mut fixture, mut zones) = (Fixture::new(3), zones::Zones::default());
    fixture.store(0, &value("v"));
    zones.observe(&fixture.model, Instant(0), &Observation::ViewChanged { node: 0, view: fixture.view() }).unwrap();
    let call = fixture.call(put("v", WriteMode::Blind, None));
    assert_eq!([1, 2].map(|count| accepts(&mut zones, &fixture, &call, acknowledged(false, count))), [true, false]);
}

#[test]
fn strict_retry_must_be_deduplicated() {
    let (mut fixture, mut retry) = (Fixture::new(3), retry::Retry::default());
    fixture.model.config.store.dedup_capacity = u32::MAX;
    let mut call = fixture.call(put("v", WriteMode::Blind, Some("id")));
    assert!(accepts(&mut retry, &fixture, &call, acknowledged(false, 1)));
    call.started_at = Instant(20);
    let options = call.request.options_mut().unwrap();
    (options.retry, options.strict) = (true, true);
    assert!(accepts(&mut retry, &fixture, &call, acknowledged(true, 1)));
    assert!(!accepts(&mut retry, &fixture, &call, acknowledged(false, 1)));
}

#[test]
fn dot_must_not_name_two_values() {
    let (fixture, mut unique) = (Fixture::new(3), unique_dot::UniqueDot::default());
    let verdicts = ["a", "a", "b"].map(|text| {
        let append = append_merge(&value(text), &value(text));
        let appended = Observation::Appended { node: 0, append: &append, view: fixture.view(), is_new: true };
        unique.observe(&fixture.model, Instant(0), &appended).is_ok()
    });
    assert_eq!(verdicts, [true, true, false]);
}

#[test]
fn purged_value_must_not_return() {
    let mut model = Fixture::new(3).model;
    let append = append_merge(&value("v"), &value("v"));
    let durable = Observation::Durable { node: 0, append: &append };
    assert!(collection::observe(&model, Instant(0), &durable).is_ok());
    model.key(&key()).purged.insert(dot(1, 1));
    assert!(collection::observe(&model, Instant(0), &durable).is_err());
}

#[test]
fn read_of_a_hidden_key_may_lack_its_deletion_but_not_the_next_value() {
    let mut model = Fixture::new(3).model;
    let tombstone = version_set(&[(1, 1)], &[&version(dot(1, 1), None)]);
    let rewritten = version_set(&[(1, 2)], &[&version(dot(1, 2), Some("v"))]);
    let no_trace = Context::from_history(CausalHistory::default());
    for (versions, may_lack_deletion) in [(tombstone, [false, false, true]), (rewritten, [true; 3])] {
        for (node, expected) in may_lack_deletion.into_iter().enumerate() {
            model.on_durable(node, &append_merge(&versions, &versions));
            let may_lack = |dot| staleness::is_hidden(&model, &key(), &no_trace, dot, 3);
            assert_eq!([dot(1, 1), dot(1, 2)].map(may_lack), [expected, false]);
        }
    }
}

#[test]
fn only_garbage_may_be_removed() {
    let mut fixture = Fixture::new(3);
    fixture.model.config.tombstone_grace = Duration::from_secs(10);
    let tombstone = version_set(&[(1, 1)], &[&version(dot(1, 1), None)]);
    let (purge, drop) = (
        append(Mutation::Remove { leaf_delta: LeafDelta::default(), is_transfer: false }),
        append_merge(&tombstone, &tombstone),
    );
    let mut is_allowed = |stored, append, now_ms| {
        fixture.store(0, stored);
        fixture.model.nodes[0].latest_time = WallTime(now_ms);
        let mut garbage = collection::Garbage::default();
        let appended = Observation::Appended { node: 0, append, view: fixture.view(), is_new: false };
        garbage.observe(&fixture.model, Instant(0), &appended).unwrap();
        garbage.observe(&fixture.model, Instant(0), &Observation::Durable { node: 0, append }).is_ok()
    };
    let permanent = value("v");
    assert!(is_allowed(&tombstone, &purge, 10_000));
    assert!(!is_allowed(&tombstone, &purge, 9_000));
    assert!(!is_allowed(&permanent, &purge, 10_000));
    assert!(!is_allowed(&permanent, &drop, 10_000));
}

/// Returns whether a coordinator that knows the time may replace `before` by `after`.
fn may_write(before: &[&Version], after: &[&Version]) -> bool {
    let (mut fixture, mut fields) = (Fixture::new(3), fields::Fields::default());
    fixture.store(0, &version_set(&[(1, 9)], before));
    let mut view = fixture.view().clone();
    view.clock = ClusterClock { offset_ms: Some(0), ..ClusterClock::default() };
    let after = version_set(&[(1, 9)], after);
    let append = &append_merge(&after, &after);
    let appended = Observation::Appended { node: 0, append, view: &view, is_new: true };
    fields.observe(&fixture.model, Instant(0), &appended).unwrap();
    fields.observe(&fixture.model, Instant(0), &Observation::Durable { node: 0, append }).is_ok()
}

#[test]
fn patch_must_remove_expired_fields() {
    let field = |counter, value, kind| {
        let extras = VersionExtras { kind, ..VersionExtras::default() };
        Version { extras: extras.boxed(), ..version(dot(1, counter), value) }
    };
    let receipt = |time| Version { written_at: WallTime(time), ..version(dot(1, 9), None) };
    let lifetime = field(3, None, Kind::KeyTtl(KeyTtl { since: WallTime(0), until: WallTime(50) }, Box::default()));
    let (old, new) = (field(4, Some("v"), Kind::Field("a".into())), field(5, Some("v"), Kind::Field("b".into())));
    assert_eq!(
        [49, 50].map(|time| may_write(&[&lifetime, &old], &[&lifetime, &old, &new, &receipt(time)])),
        [true, false]
    );
}

#[test]
fn sum_must_not_outlive_its_floor() {
    let marked = |dot, value, kind| {
        let extras = VersionExtras { kind, ..VersionExtras::default() };
        Version { extras: extras.boxed(), ..version(dot, value) }
    };
    let kind = Kind::Sum("n".into(), Box::new(Sum { start: 1, started_at: WallTime(0), total: 3 }));
    let sum = |counter| marked(dot(1, counter), Some(""), kind.clone());
    let removals =
        marked(dot(2, 1), None, Kind::Removals(Box::new(Removals::new(Vec::from_iter(sum(1).floor()), vec![]))));
    let (mut fixture, mut fields) = (Fixture::new(3), fields::Fields::default());
    fixture.store(0, &version_set(&[(1, 1)], &[&sum(1)]));
    let removed = version_set(&[(1, 1), (2, 1)], &[&removals]);
    let append = &append_merge(&removed, &removed);
    let appended = Observation::Appended { node: 0, append, view: fixture.view(), is_new: true };
    for observation in [appended, Observation::Durable { node: 0, append }] {
        fields.observe(&fixture.model, Instant(0), &observation).unwrap();
    }
    let mut may_store = |versions: &[&Version]| {
        let versions = version_set(&[(1, 2), (2, 1)], versions);
        let append = &append_merge(&versions, &versions);
        fields.observe(&fixture.model, Instant(0), &Observation::Durable { node: 1, append }).is_ok()
    };
    assert!(may_store(&[&sum(2), &removals]));
    assert!(!may_store(&[&sum(2)]));
}

#[test]
fn expired_value_must_not_be_read() {
    let mut fixture = Fixture::new(3);
    fixture.model.cluster_time = Some(WallTime(10_000));
    let verdicts = [8_000, 7_999].map(|expires_at| {
        let mut read = found(fixture.context_key, &[(dot(1, 1), "v")], 2);
        read.siblings[0].expires_at = Some(WallTime(expires_at));
        accepts(&mut expiry::Expiry::default(), &fixture, &fixture.call(get()), Reply::Read(read))
    });
    assert_eq!(verdicts, [true, false]);
}

#[test]
fn read_must_be_as_fresh_as_its_client_asks() {
    let fixture = Fixture::new(3);
    let mut call = fixture.call(get());
    call.request.options_mut().unwrap().max_staleness_ms = Some(100);
    let verdicts = [Some(100), Some(101), None].map(|staleness_ms| {
        let mut read = found(fixture.context_key, &[], 1);
        read.quorum.staleness_ms = staleness_ms;
        accepts(&mut staleness::observe, &fixture, &call, Reply::Read(read))
    });
    assert_eq!(verdicts, [true, false, false]);
}

#[test]
fn bound_must_cover_an_old_sloppy_write() {
    let (fixture, mut sloppy_writes) = (Fixture::new(5), staleness::SloppyWrites::default());
    let quorum = QuorumReport { n: 3, required: 2, replicas: 1, fallbacks: 1, ..QuorumReport::default() };
    let reply = Reply::Write(WriteResult { quorum, ..written(dot(1, 1), &[], false) });
    assert!(accepts(&mut sloppy_writes, &fixture, &fixture.call(put("v", WriteMode::Blind, None)), reply));
    let call = Call { started_at: Instant(5_000_000), ..fixture.call(get()) };
    let verdicts = [Some(0), Some(5_000), None].map(|staleness_ms| {
        let mut read = found(fixture.context_key, &[], 2);
        read.quorum.staleness_ms = staleness_ms;
        accepts(&mut sloppy_writes, &fixture, &call, Reply::Read(read))
    });
    assert_eq!(verdicts, [false, true, true]);
}

#[test]
fn refused_put_must_not_be_stored() {
    let (fixture, mut unstored) = (Fixture::new(3), unstored::Unstored::default());
    let (call, outcome) = (fixture.call(put("v", WriteMode::Blind, None)), Err(ServerError::DiskFull));
    let append = append_merge(&value("v"), &value("v"));
    let observations = [
        Observation::Received { call: &call, outcome: Some(&outcome) },
        Observation::Appended { node: 0, append: &append, view: fixture.view(), is_new: true },
    ];
    assert_eq!(observations.map(|seen| unstored.observe(&fixture.model, Instant(20), &seen).is_ok()), [true, false]);
}

#[test]
fn docs_list_every_invariant() {
    let manual = include_str!("../../../../../docs/internals/simulation.md");
    let undocumented = all().iter().map(|(name, ..)| *name).find(|name| {
        let name = format!("`{name}`");
        !manual.contains(&name)
    });
    assert_eq!(undocumented, None);
}
