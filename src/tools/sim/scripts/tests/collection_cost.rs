//! What garbage collection costs, and how it gives way to requests.

use super::repair::{cluster, perform, stats};
use crate::scripts::interpreter::Script;

fn purged(script: &Script) -> u64 {
    (0..3).map(|node| stats(script, node).tombstones_purged).sum()
}

#[test]
fn expired_ordinary_key_goes_in_one_step_after_the_deduplication_window() {
    let mut script = cluster("nodes=3 grace=3600s");
    perform(&mut script, "put k 1 at replica1 ttl=2s / wait 595s");
    assert_eq!(script.perform(&["stored", "k", "at", "replica2"]).result, "1");
    perform(&mut script, "wait 70s");
    assert_eq!(purged(&script), 3);
}
