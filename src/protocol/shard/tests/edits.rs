//! Edits and last write wins, with faults that the simulator's scripts cannot inject.

use sloop_wire::message::{Change, Edit, SendTime};

use super::peers::{UNDECODABLE, coordinate};
use super::*;
use crate::io::LoadSample;

fn take(name: &str) -> Request {
    Request::Edit(Edit::new(key(name), Change::Delete))
}

#[test]
fn delete_of_absent_key_writes_nothing() {
    let mut harness = Harness::new();
    assert!(matches!(harness.call(take("a")), Ok(Reply::Edit(result)) if !result.applied));
    assert!(harness.wal.is_empty());
}

#[test]
fn delete_replaces_undecodable_versions() {
    let (reply, appended) = coordinate(take("a"), &UNDECODABLE);
    assert!(matches!(reply, Some(Ok(Reply::Edit(_)))) && appended.is_some(), "{reply:?}");

    let mut only_replica = Harness { stalled_loads: Some(vec![]), ..Harness::new() };
    only_replica.request(take("a"));
    only_replica.fail_loads_as_undecodable();
    assert_eq!(only_replica.wal.len(), 1);
}

#[test]
fn edit_is_not_applied_after_its_failover() {
    let mut harness = Harness::new();
    harness.write(put("a", "1"));
    harness.stalled_loads = Some(vec![]);
    let mut request = take("a");
    request.options_mut().unwrap().send_time = Some(SendTime { sent_at_ms: 0, max_delay_ms: 1_000 });
    let id = harness.request(request);
    harness.advance(Duration::from_millis(2_500));
    harness.finish_loads();
    harness.sync();
    assert_eq!(harness.outcome(id), Err(ServerError::TooLate { waited_ms: 2_500 }));
    assert_eq!(harness.values("a"), ["1"]);
}

#[test]
fn put_outranks_missed_write_from_faster_clock() {
    let mut ahead = Harness { shard: Shard::new(Instant(0), config(2, vec![])), now: Instant(500), ..Harness::new() };
    ahead.write(put("a", "old"));
    let old = &ahead.durable[&key("a")];
    // The coordinator has just started. A retry reads for another reason, and must use the result too.
    for retry in [false, true] {
        let mut request = put_as("a", "new", WriteMode::Blind, Some("op"));
        *request.options_mut().unwrap() = RequestOptions { last_write_wins: true, retry, ..RequestOptions::default() };
        let (_, appended) = coordinate(request, &PeerResponse::Versions(Some(Arc::clone(old))));
        let merged = appended.unwrap().join(old);
        assert_eq!(merged.winner().unwrap().value, Some(Value::new("new").unwrap()), "retry: {retry}");
    }
}

#[test]
fn full_replica_deletes_as_a_last_resort() {
    let mut harness = Harness::new();
    harness.write(put("a", "1"));
    harness.feed(Input::LoadSample(LoadSample { is_disk_full: true, ..LoadSample::default() }));
    harness.receive_request(PeerRequest::Forward(Box::new(take("a"))));
    assert!(harness.effects.last().unwrap().contains("Rejected(DiskFull)"), "{:?}", harness.effects);

    let mut retry = take("a");
    retry.options_mut().unwrap().retry = true;
    harness.receive_request(PeerRequest::Forward(Box::new(retry)));
    harness.sync();
    assert!(harness.values("a").is_empty());

    harness.write(put("b", "1"));
    let id = harness.request(take("b"));
    harness.sync();
    assert!(matches!(harness.outcome(id), Ok(Reply::Edit(result)) if result.applied), "there is no other replica");
}
