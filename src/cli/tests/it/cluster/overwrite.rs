//! A put without a context replaces every acknowledged value, whichever node coordinates it.

use super::test_cluster::{Fleet, Kind};

const KEYS: usize = 100;

#[test]
fn put_through_a_restarted_node_replaces_the_old_value() {
    // At this rate, hints and repairs take many seconds to bring the restarted node up to date.
    let mut fleet = Fleet::of_three(Kind::Plain, &["--background-rate", "64KiB"]);
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key-{number}")).collect();
    fleet.kill(2);
    for key in &keys {
        fleet.node(0).put(key, &"old".repeat(2_000));
    }
    fleet.start(2);
    fleet.see(3);
    for key in keys.iter().rev() {
        let written = fleet.node(2).put(key, "new");
        assert_eq!(written["superseded"].as_array().map(Vec::len), Some(1), "{key}: {written}");
    }
    for key in &keys {
        assert_eq!(fleet.node(0).values(key), ["new"], "{key}");
    }
}
