//! Local quorums: they wait for no other region, whether or not it is cut off.

use super::repair::{cluster, perform};
use crate::scripts::interpreter::Script;

/// Two regions with three replicas each.
const SIX: &str = "nodes=6 n=6 r=4 w=4 regions=2 rtt=80ms";

/// A deadline well below the round trip.
const LOCAL: &str = "q=local ms=45";

/// Returns the names of the nodes that start with `prefix`, by region.
fn by_region(script: &Script, prefix: &str, count: usize) -> [Vec<String>; 3] {
    let regions = script.world.cluster.env.config.regions.expect("the cluster has regions");
    let mut names: [Vec<String>; 3] = Default::default();
    for name in (1..=count).map(|number| format!("{prefix}{number}")) {
        names[regions.region_of(script.node(&name))].push(name);
    }
    names
}

#[track_caller]
fn expect(script: &mut Script, command: &str, expected: &str) {
    let words: Vec<&str> = command.split(' ').chain(["at", "once"]).collect();
    let result = script.perform(&words).result;
    assert!(result.contains(expected), "{command} at {:?}: {result}", script.world.cluster.env.now);
}

#[test]
fn every_kind_of_request_survives_a_cut() {
    let mut script = cluster(&format!("{SIX} anti-entropy=1s").replace("nodes=6", "nodes=8"));
    let [replicas, ..] = by_region(&script, "replica", 6);
    let [spares, ..] = by_region(&script, "spare", 2);
    let mut value = 0;
    for fault in ["wait 1s", "cut the region of replica1", "wait 1s", "wait 10s", "heal", "wait 1s"] {
        perform(&mut script, fault);
        for (writer, reader) in [(&replicas[0], &replicas[1]), (&spares[0], &spares[0])] {
            for mode in ["", " in context", " retry"] {
                value += 1;
                expect(&mut script, &format!("put k {value} {LOCAL} op o{value}{mode} at {writer}"), "written");
                expect(&mut script, &format!("get k {LOCAL} at {reader}"), &format!("found {value} "));
            }
            expect(&mut script, &format!("delete k {LOCAL} at {writer}"), "written");
        }
    }
    perform(&mut script, "wait until quiescent");
}

#[test]
fn working_links_outweigh_gossip() {
    let mut script = cluster(SIX);
    let [a, ..] = by_region(&script, "replica", 6);
    perform(&mut script, &format!("pause the membership of {} / pause the membership of {} / wait 5s", a[1], a[2]));
    expect(&mut script, &format!("put k 1 {LOCAL} at {}", a[0]), "2 replicas");
    expect(&mut script, &format!("get k {LOCAL} at {}", a[0]), "found 1");
}

#[test]
fn writes_in_two_regions_become_siblings() {
    let mut script = cluster(SIX);
    let [a, b, _] = by_region(&script, "replica", 6);
    perform(&mut script, &format!("put k 1 {LOCAL} by ann at {} async / wait 10ms", a[0]));
    expect(&mut script, &format!("put k 2 {LOCAL} at {}", b[0]), "written");
    perform(&mut script, "wait 1s");
    for node in [&a[1], &b[1]] {
        expect(&mut script, &format!("get k {LOCAL} at {node}"), "|");
    }
}

#[test]
fn read_with_context_leaves_region_or_fails() {
    let mut script = cluster(SIX);
    let [a, b, _] = by_region(&script, "replica", 6);
    perform(&mut script, &format!("slow {} to {} by 400ms", a[0], b.join(" ")));
    expect(&mut script, &format!("put k 1 {LOCAL} at {}", a[0]), "written");
    expect(&mut script, &format!("get k {LOCAL} by ann at {}", b[0]), "found nothing");
    expect(&mut script, &format!("get k q=local in context at {}", b[0]), "found 1");
    perform(&mut script, "cut the region of replica1 / wait 10s");
    expect(&mut script, &format!("put k 2 {LOCAL} at {}", a[0]), "written");
    expect(&mut script, &format!("get k q=local in context at {}", b[0]), "context");
    expect(&mut script, &format!("get k {LOCAL} at {}", b[0]), "found 1");
}

#[test]
fn other_regions_never_complete_the_quorum() {
    let mut script = cluster(&SIX.replace("nodes=6", "nodes=8"));
    let [a, ..] = by_region(&script, "replica", 6);
    let [spares, ..] = by_region(&script, "spare", 2);
    perform(&mut script, &format!("kill {} {} / wait 5s", a[1], a[2]));
    expect(&mut script, &format!("put k 1 {LOCAL} at {}", a[0]), "1 replicas, 1 fallbacks");
    for node in [&spares[0], &a[0]] {
        expect(&mut script, &format!("get k q=local at {node}"), "quorum not met");
    }
    perform(&mut script, &format!("kill {} / wait 5s", spares[0]));
    expect(&mut script, &format!("put k 2 q=local at {}", a[0]), "nothing was written");
}

#[test]
fn region_without_replica_needs_majority_of_all() {
    let mut script = cluster("n=2 r=1 w=1 rtt=80ms");
    expect(&mut script, "put k 1 q=local at spare1", "2 replicas");
    expect(&mut script, "get k q=local at spare1", "found 1 (R 2 of 2)");
    expect(&mut script, &format!("get k {LOCAL} at replica1"), "found 1 (R 1 of 2)");
}
