//! Edits and last write wins, with faults that the simulator's scripts cannot inject.

use sloop_wire::message::{Change, Edit};

use super::peers::{UNDECODABLE, coordinate};
use super::*;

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
