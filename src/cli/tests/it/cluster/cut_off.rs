//! What nodes store and claim on the two sides of a partition.

use super::test_cluster::TestCluster;
use crate::harness::{Reply, eventually};

/// Returns a key whose replicas, by the index of their node, satisfy `predicate`.
pub(super) fn find_key(cluster: &TestCluster, prefix: &str, predicate: impl Fn(&[usize]) -> bool) -> String {
    let has_replicas = |key: &String| {
        let ring = cluster.node(0).get(&format!("/admin/ring/{key}")).ok();
        let names = ring["replicas"].as_array().unwrap().iter().map(|replica| replica["name"].as_str().unwrap());
        predicate(&names.map(|name| name[1..].parse().unwrap()).collect::<Vec<usize>>())
    };
    (0..1_000).map(|i| format!("{prefix}{i}")).find(has_replicas).expect("some key has such replicas")
}

#[track_caller]
fn assert_nothing_written(reply: &Reply) {
    assert_eq!((reply.status, reply.json()["mayHaveWritten"].as_bool()), (503, Some(false)), "{}", reply.json());
}

#[test]
fn node_that_has_just_been_cut_off_stores_nothing() {
    let cluster = TestCluster::with_proxies(5, &["--partitions", "16"]);
    let key = find_key(&cluster, "session", |replicas| replicas.contains(&0));
    let (node, path) = (cluster.node(0), format!("/kv/{key}?deadline_ms=300"));
    let context = node.get(&format!("/kv/{key}")).headers["x-sloop-context"].clone();
    for other in 1..5 {
        cluster.cut(0, other);
    }
    assert_nothing_written(&node.request("PUT", &path, &[], b"ann"));
    // The read before that put has shown that the replicas are late.
    eventually("the replicas are late", || node.get(&path).status == 503);
    assert_nothing_written(&node.request("PUT", &path, &[("X-Sloop-Context", &context)], b"ann"));
    assert_nothing_written(&node.request("DELETE", &path, &[("X-Sloop-Context", &context)], b""));
    assert_nothing_written(&node.delete(&path));
    assert_nothing_written(&node.request(
        "PATCH",
        &path,
        &[("Content-Type", "application/json")],
        br#"{"add":{"n":1}}"#,
    ));
    assert_nothing_written(&node.request("PUT", &format!("{path}&consistency=strict"), &[], b"ann"));
    assert_eq!(node.local_versions(&key).len(), 0);

    cluster.heal(0, find_fallback(&cluster, &key));
    eventually("one fallback makes the key writable", || node.request("PUT", &path, &[], b"ann").status == 200);
}

fn find_fallback(cluster: &TestCluster, key: &str) -> usize {
    let ring = cluster.node(0).get(&format!("/admin/ring/{key}")).ok();
    ring["fallbacks"][0]["name"].as_str().unwrap()[1..].parse().unwrap()
}

#[test]
fn read_claims_no_bound_while_the_minority_may_hold_a_write() {
    let cluster = TestCluster::with_proxies(5, &["--partitions", "16"]);
    // The minority has only the fallbacks, so the majority still reaches every replica.
    let key = find_key(&cluster, "price", |replicas| replicas.iter().all(|replica| *replica >= 2));
    let (majority, path) = (cluster.node(2), format!("/kv/{key}"));
    let bound = || majority.get(&path).ok()["level"]["staleMs"].as_u64();
    majority.put(&key, "old");
    eventually("a healthy cluster has the bound 0", || bound() == Some(0));

    let links = [0, 1].into_iter().flat_map(|a| (2..5).map(move |b| (a, b)));
    for (a, b) in links.clone() {
        cluster.cut(a, b);
    }
    eventually("the minority accepts a write", || cluster.node(0).request("PUT", &path, &[], b"new").status == 200);
    eventually("the bound is unknown", || bound().is_none());
    assert_eq!(majority.values(&key), ["old"]);

    for (a, b) in links {
        cluster.heal(a, b);
    }
    eventually("the bound is 0 again", || bound() == Some(0));
    assert!(majority.values(&key).contains(&"new".to_owned()));
}
