//! Tests of routing in a cluster: requests go directly to the right replica and core, follow ring changes and avoid
//! failed nodes.

use sloop_wire::types::CoreId;

use super::*;

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("key {n}")).collect()
}

/// Reads `count` keys repeatedly until each is routed directly to its primary. Connections open in the background, so
/// the first reads may be forwarded.
async fn warm_up(cluster: &TestCluster, client: &Client, count: usize) {
    for key in keys(count) {
        let routed = async {
            loop {
                client.get(&key).await.unwrap();
                let received = cluster.take_received().await.pop().unwrap();
                if reached_primary(cluster, &received).await {
                    return;
                }
            }
        };
        timeout(TIMEOUT, routed).await.unwrap_or_else(|_| panic!("{key} is not routed to its primary"));
    }
}

/// Returns whether a request arrived at the right core of its key's first replica.
async fn reached_primary(cluster: &TestCluster, received: &ReceivedRequest) -> bool {
    cluster.primary(&received.key).await == (received.node, received.core)
}

#[tokio::test]
async fn request_goes_directly_to_primary_core() {
    let (cluster, client) = start_cluster(5, 4, |_| {}).await;
    warm_up(&cluster, &client, 100).await;
    for key in keys(100) {
        client.put(&key, "1").await.unwrap();
        client.get(&key).await.unwrap();
        client.delete(&key).await.unwrap();
    }
    let received = cluster.take_received().await;
    assert_eq!(received.len(), 300);
    for received in received {
        assert!(reached_primary(&cluster, &received).await, "{received:?}");
    }
}

#[tokio::test]
async fn batch_is_split_by_replica_and_core_in_order() {
    let (cluster, client) = start_cluster(4, 3, |_| {}).await;
    warm_up(&cluster, &client, 300).await;
    let pairs = keys(300).into_iter().map(|key| (key.clone(), key));
    for written in client.put_many(pairs).await {
        drop(written.unwrap());
    }
    for received in cluster.take_received().await {
        assert!(received.batched && reached_primary(&cluster, &received).await, "{received:?}");
    }
    for (key, entry) in keys(300).iter().zip(client.get_many(keys(300)).await) {
        assert_eq!(entry.unwrap().latest().unwrap().value.as_bytes(), key.as_bytes());
    }
}

#[tokio::test]
async fn node_level_requests_go_to_first_seed() {
    let (cluster, client) = start_cluster(3, 2, |_| {}).await;
    warm_up(&cluster, &client, 30).await;
    for key in keys(30) {
        client.local_versions(&key).await.unwrap();
    }
    assert!(cluster.take_received().await.iter().all(|received| received.node == 0));
}

#[tokio::test]
async fn client_without_routing_uses_only_its_seed() {
    for core in [None, Some(CoreId(1))] {
        let (cluster, client) = start_cluster(3, 2, |config| {
            config.routing = core.is_some();
            config.core = core;
        })
        .await;
        client.put_many(keys(30).into_iter().map(|key| (key, "1"))).await;
        for key in keys(30) {
            client.get(key).await.unwrap();
        }
        let is_at_seed = |received: &ReceivedRequest| (received.node, received.core) == (0, core.unwrap_or(CoreId(0)));
        assert!(cluster.take_received().await.iter().all(is_at_seed));
    }
}

#[tokio::test]
async fn write_tries_each_replica_with_a_strict_and_then_a_sloppy_quorum() {
    let (cluster, client) = start_cluster(4, 1, |_| {}).await;
    warm_up(&cluster, &client, 10).await;
    let quorum_not_met = || ServerError::QuorumNotMet { needed: 2, got: 1 };
    for failures in 1..=6 {
        for _ in 0..failures {
            cluster.inject(Fault::Reject(quorum_not_met())).await;
        }
        let outcome = client.put("key 1", "1").await;
        let should_succeed = failures <= 5;
        assert_eq!(outcome.is_ok(), should_succeed, "{failures} failures: {outcome:?}");
        assert_eq!(cluster.pending_faults().await, 0, "every fault was triggered");
    }
    // A write without an operation ID may have been applied, so it is not retried.
    let without_ids = connect(cluster.addr(0), |config| config.operation_ids = false).await;
    cluster.inject(Fault::Reject(quorum_not_met())).await;
    assert!(matches!(without_ids.put("key 1", "2").await, Err(Error::Server(ServerError::QuorumNotMet { .. }))));
}

/// A partitioned node still responds, but with quorum errors. Without routing, the client has no other connection to
/// retry on, so it must open one.
#[tokio::test]
async fn client_fails_over_from_partitioned_node() {
    let (cluster, _) = start_cluster(3, 1, |_| {}).await;
    for routing in [false, true] {
        let client = connect([cluster.addr(0), cluster.addr(1)], |config| {
            config.routing = routing;
            config.hedge_percent = 0;
        })
        .await;
        cluster.inject(Fault::Reject(ServerError::QuorumNotMet { needed: 2, got: 1 })).await;
        client.put("a", "1").await.unwrap();
        client.get("a").await.unwrap();
        let received: Vec<usize> = cluster.take_received().await.iter().map(|received| received.node).collect();
        assert!(received.len() == 3 && received[0] != received[1], "{received:?}");
        assert!(routing || received[1] == received[2], "it stays with the second node: {received:?}");
    }
}

#[tokio::test]
async fn client_follows_ring_changes() {
    let (mut cluster, client) =
        start_cluster(6, 2, |config| config.ring_refresh_interval = Duration::from_millis(50)).await;
    for layout in [[0, 1, 2], [3, 4, 5]] {
        cluster.set_layout(&layout).await;
        warm_up(&cluster, &client, 30).await;
        for key in keys(30) {
            assert!(layout.contains(&cluster.primary(&Key::new(key).unwrap()).await.0));
        }
    }
}

/// Spawns tasks that write and read until `done`. Every operation must succeed.
fn spawn_load(client: &Client, tasks: u64, done: &tokio::sync::watch::Receiver<bool>) -> JoinSet<u64> {
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let client = client.clone();
        let done = done.clone();
        running.spawn(async move {
            let mut rounds = 0;
            while !*done.borrow() {
                let key = format!("key {task} {}", rounds % 50);
                client.put(&key, format!("{rounds}")).await.unwrap();
                let entry = client.get(&key).await.unwrap();
                assert_eq!(entry.siblings().len(), 1, "a retried write must not create a sibling");
                assert_eq!(entry.siblings()[0].value.as_bytes(), format!("{rounds}").as_bytes());
                rounds += 1;
            }
            rounds
        });
    }
    running
}

/// Waits until the node has received a request.
async fn wait_for_request(cluster: &TestCluster, node: usize) {
    let received = async { while cluster.take_received().await.iter().all(|received| received.node != node) {} };
    timeout(TIMEOUT, received).await.unwrap_or_else(|_| panic!("node {node} receives no requests"));
}

#[tokio::test]
async fn node_restart_under_load_fails_no_requests() {
    let (mut cluster, client) = start_cluster(4, 2, |_| {}).await;
    let (stop, done) = tokio::sync::watch::channel(false);
    let tasks = spawn_load(&client, 16, &done);
    for node in [1, 0, 3] {
        wait_for_request(&cluster, node).await;
        cluster.stop(node).await;
        cluster.take_received().await;
        wait_for_request(&cluster, 2).await;
        cluster.restart(node).await.unwrap();
        wait_for_request(&cluster, node).await;
    }
    stop.send(true).unwrap();
    assert!(tasks.join_all().await.into_iter().all(|rounds| rounds > 0));
}

#[tokio::test]
async fn requests_to_unresponsive_node_are_rerouted() {
    let (cluster, client) = start_cluster(3, 1, |config| config.deadline = Duration::from_secs(60)).await;
    warm_up(&cluster, &client, 60).await;
    cluster.set_unresponsive(1, true).await;
    let mut tasks = JoinSet::new();
    for key in keys(60) {
        let client = client.clone();
        tasks.spawn(async move {
            client.put(&key, "1").await?;
            client.get(&key).await
        });
    }
    let entries = timeout(TIMEOUT, tasks.join_all()).await.expect("no request waits for its deadline");
    assert!(entries.into_iter().all(|entry| entry.unwrap().siblings().len() == 1));
    assert!(cluster.take_received().await.iter().all(|received| received.node != 1));
}

#[tokio::test]
async fn unanswered_read_is_hedged() {
    let (cluster, client) = start_cluster(3, 1, |config| config.hedge_percent = 2).await;
    warm_up(&cluster, &client, 30).await;
    for key in keys(10) {
        client.put(&key, "1").await.unwrap();
        cluster.inject(Fault::Ignore).await;
        let entry = client.get(&key).deadline(TIMEOUT).await.unwrap();
        assert_eq!(entry.latest().unwrap().value.as_bytes(), b"1");
        client.put(&key, "2").await.unwrap();
    }
}
