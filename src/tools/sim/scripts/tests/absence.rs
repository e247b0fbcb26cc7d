//! A node that returns after a short absence gets what it missed as hints, and nobody scans for it.

use std::ops::Range;
use std::time::Duration;

use sloop_wire::message::{Put, Request, RequestOptions, WriteMode};
use sloop_wire::timeouts::{MAX_HINT_WAIT, PEER_REQUEST_TIMEOUT};
use sloop_wire::types::{Key, Value};

use super::repair::{cluster, perform, stats};
use crate::scripts::interpreter::{CLIENTS, Script};

/// Number of keys that the absent node misses.
const MISSED: usize = 200;

/// Writes keys through the two replicas that stay.
fn write(script: &mut Script, prefix: &str, keys: Range<usize>) {
    let nodes = [script.node("replica1"), script.node("replica2")];
    for batch in Vec::from_iter(keys).chunks(CLIENTS) {
        for (client, n) in batch.iter().enumerate() {
            let key = Key::new(format!("{prefix}{n}")).unwrap();
            let value = Value::new(n.to_string()).unwrap();
            let put = Put { key, value, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() };
            script.world.clients.send(client, nodes[n % 2], Request::Put(put), &mut script.world.cluster.env);
        }
        script.wait(|world| world.clients.are_done());
    }
}

/// Returns a cluster whose third replica has `stored` keys, has missed more, and has just started again. `rate` limits
/// the replay of hints.
fn after_absence(prefix: &str, stored: usize, rate: u64) -> Script {
    let mut script = cluster(&format!("linearizable partitions=4 anti-entropy=5s rate={rate}"));
    write(&mut script, prefix, 0..stored);
    perform(&mut script, "wait 5s / kill replica3 / wait 5s");
    write(&mut script, prefix, stored..stored + MISSED);
    perform(&mut script, "wait 5s / start replica3");
    script
}

fn scanned_keys(script: &Script) -> usize {
    script.world.cluster.nodes.iter().map(|node| node.store.scanned_keys).sum()
}

fn recovering(script: &Script) -> u64 {
    stats(script, script.node("replica3")).partitions_recovering
}

/// Returns how many keys all nodes read for the return of one, while the others keep taking writes.
fn cost_of_return(prefix: &str, stored: usize, rate: u64) -> usize {
    let mut script = after_absence(prefix, stored, rate);
    let before = scanned_keys(&script);
    for n in stored + MISSED..stored + MISSED + 50 {
        write(&mut script, prefix, n..n + 1);
        perform(&mut script, "wait 180ms");
    }
    assert_eq!(recovering(&script), 0);
    perform(&mut script, "wait 10s / wait until quiescent");
    // Both the sender and the receiver of a hint read its key.
    2 * MISSED + scanned_keys(&script) - before
}

#[test]
fn cost_of_recovery_follows_what_was_missed() {
    let [small, large] = [250, 1_500].map(|stored| cost_of_return("=", stored, 48 * 1024));
    assert!(2 * large <= 3 * small, "{small} keys were read in the small store, and {large} in the large one");
}

#[test]
fn cost_of_anti_entropy_follows_what_was_missed() {
    let [small, large] = [250, 1_500].map(|stored| cost_of_return("k", stored, 32 * 1024));
    assert!(2 * large <= 3 * small, "{small} keys were read in the small store, and {large} in the large one");
}

#[test]
fn recovery_stops_waiting_for_hints() {
    for (fault, limit) in [("heal", MAX_HINT_WAIT), ("kill replica1", PEER_REQUEST_TIMEOUT)] {
        let mut script = after_absence("=", 0, 2 * 1024);
        perform(&mut script, "wait 1s");
        assert!(recovering(&script) > 0);
        perform(&mut script, fault);
        script.world.run(limit + Duration::from_secs(1));
        assert_eq!(recovering(&script), 0, "{fault}");
    }
}

/// The other replica that is left still has hints to deliver.
#[test]
fn recovery_does_not_wait_for_hints_once_a_replica_cannot_vote() {
    let mut script = after_absence("=", 0, 2 * 1024);
    perform(&mut script, "wait 1s / delay the fsyncs of replica1 by 60s / put other 1 at replica2 at once");
    script.world.run(Duration::from_secs(5));
    assert_eq!(recovering(&script), 0);
}

/// The restarted node reaches both other replicas, so only they can tell that they need it.
#[test]
fn recovery_does_not_wait_for_hints_once_a_round_lacks_its_vote() {
    let mut script = cluster("linearizable partitions=4 rate=40960");
    perform(&mut script, "wait 5s / kill replica3 / wait 5s");
    write(&mut script, "=", 0..4 * MISSED);
    perform(&mut script, "start replica3 / wait 1s / cut replica1 from replica2");
    assert!(recovering(&script) > 0);
    let result = script.perform(&["put", "=k", "1", "at", "replica1", "ms=2000"]).result;
    assert!(result.starts_with("written"), "{result}");
}

/// No hint covers a vote that the node has given and then forgotten, and only one of its two sources has the register.
#[test]
fn old_image_recovers_its_accepts_after_waiting_for_hints() {
    let mut script = cluster("linearizable partitions=4 rate=8192");
    perform(&mut script, "put =k 1 at replica1 / pause the membership of replica3 / take an image of replica3");
    perform(&mut script, "cut replica1 from replica2 / put =k 2 at replica1 at once / restore replica3");
    for n in 0..40 {
        perform(&mut script, &format!("put k{n} 1 at replica1 q=1 at once"));
    }
    perform(&mut script, "wait 1s / start replica3 / wait 3s");
    assert!(recovering(&script) > 0);
    perform(&mut script, "wait 10s / kill replica1");
    let result = script.perform(&["get", "=k", "at", "replica3"]).result;
    assert!(result.contains("found 2"), "{result}");
}
