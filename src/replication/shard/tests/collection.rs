//! A replica's part in a round of garbage collection.

use sloop_wire::message::{Expiry, FieldChange, Patch};

use super::*;
use crate::merkle::key_digest;

/// Returns a shard with an expired key, and the step that proposes to collect it.
fn expired_key() -> (Harness, GcStep) {
    let mut harness = Harness::new();
    let options = RequestOptions { expiry: Some(Expiry::After(1_000)), ..RequestOptions::default() };
    let Request::Put(put) = put("a", "1") else { unreachable!("it is a PUT") };
    harness.write(Request::Put(Put { options, ..put }));
    harness.now = harness.now + Duration::from_secs(2);
    let digest = key_digest(&key("a"), &harness.durable[&key("a")]);
    (harness, GcStep::Agree(vec![(key("a"), digest)]))
}

fn send(harness: &mut Harness, step: GcStep) {
    let partition = harness.shard.state.ring.partition(&key("a"));
    harness.receive_request(PeerRequest::Gc(Box::new(GcRequest { partition, round: 1, step })));
}

fn expect(harness: &mut Harness, step: GcStep, response: &PeerResponse) {
    send(harness, step);
    let last = harness.effects.last().unwrap();
    assert!(last.contains(&format!("{response:?}")), "{last}");
}

#[test]
fn only_agree_reads_the_key() {
    let (mut harness, agree) = expired_key();
    expect(&mut harness, agree, &PeerResponse::Gc(vec![true]));
    harness.stalled_loads = Some(Vec::new());
    expect(&mut harness, GcStep::Drain, &PeerResponse::Gc(vec![true]));
    expect(&mut harness, GcStep::Fence, &PeerResponse::Gc(vec![true, true]));
    send(&mut harness, GcStep::Purge(vec![true]));
    assert!(matches!(harness.wal[..], [Append { mutation: Mutation::Remove { .. }, .. }]));
    assert_eq!(harness.stalled_loads, Some(Vec::new()));
}

#[test]
fn written_key_is_reported_by_the_fence_and_not_purged() {
    for is_loading in [false, true] {
        let (mut harness, agree) = expired_key();
        expect(&mut harness, agree, &PeerResponse::Gc(vec![true]));
        expect(&mut harness, GcStep::Drain, &PeerResponse::Gc(vec![true]));
        harness.stalled_loads = is_loading.then(Vec::new);
        harness.request(put("a", "2"));
        harness.sync();
        expect(&mut harness, GcStep::Fence, &PeerResponse::Gc(vec![true, false]));
        send(&mut harness, GcStep::Purge(vec![true]));
        assert!(harness.wal.is_empty());
    }
}

#[test]
fn key_of_a_suspended_partition_counts_as_changed() {
    let (mut harness, agree) = expired_key();
    expect(&mut harness, agree, &PeerResponse::Gc(vec![true]));
    expect(&mut harness, GcStep::Drain, &PeerResponse::Gc(vec![true]));
    let Shard { state, repair, .. } = &mut harness.shard;
    repair.on_suspended(state, state.ring.partition(&key("a")));
    expect(&mut harness, GcStep::Fence, &PeerResponse::Gc(vec![true, false]));
}

/// A replica that has purged the key would otherwise replace the TTL on this one, but not the fields of other actors.
#[test]
fn expired_fields_are_dropped_durably_before_any_purge() {
    for is_written_after_fence in [false, true] {
        let mut harness = Harness::new();
        let mut patch = Patch::new(key("a"), vec![("n".into(), FieldChange::Add(1))]);
        patch.options.expiry = Some(Expiry::After(1_000));
        harness.write(Request::Patch(patch.clone()));
        harness.now = harness.now + Duration::from_secs(2);
        let agree = GcStep::Agree(vec![(key("a"), key_digest(&key("a"), &harness.durable[&key("a")]))]);
        expect(&mut harness, agree, &PeerResponse::Gc(vec![true]));
        expect(&mut harness, GcStep::Drain, &PeerResponse::Gc(vec![true]));
        expect(&mut harness, GcStep::Fence, &PeerResponse::Gc(vec![true, true]));
        if is_written_after_fence {
            harness.write(Request::Patch(patch));
        } else {
            expect(&mut harness, GcStep::Hide(vec![true]), &PeerResponse::Gc(vec![false, false]));
            harness.sync();
        }
        expect(&mut harness, GcStep::Hide(vec![true]), &PeerResponse::Gc(vec![true, !is_written_after_fence]));
        assert_eq!(harness.durable[&key("a")].with_values().next().is_some(), is_written_after_fence);
    }
}
