//! A client of several nodes: it goes straight to owners' cores, follows the ring, and leaves whoever falls silent.

use sloop_wire::types::CoreId;

use super::*;

fn names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("key {n}")).collect()
}

/// Reads the key until the request takes this way, which a connection in the background opens.
async fn goes(cluster: &TestCluster, client: &Client, name: &str, is_right: impl AsyncFn(&ReceivedRequest) -> bool) {
    let gone = async {
        loop {
            client.get(name).await.unwrap();
            let received = cluster.take_received().await.pop().unwrap();
            if is_right(&received).await {
                return;
            }
        }
    };
    timeout(LIMIT, gone).await.unwrap_or_else(|_| panic!("{name} does not go the right way"));
}

/// Whether a request came to the core of its key's first owner.
async fn came_straight(cluster: &TestCluster, received: &ReceivedRequest) -> bool {
    cluster.primary(&received.key).await == (received.node, received.core)
}

#[tokio::test]
async fn a_request_goes_straight_to_the_core_of_the_first_owner() {
    let (cluster, client) = cluster(5, 4, |_| {}).await;
    for name in names(100) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await).await;
    }
    for name in names(100) {
        client.put(&name, "1").await.unwrap();
        client.get(&name).await.unwrap();
        client.delete(&name).await.unwrap();
    }
    let received = cluster.take_received().await;
    assert_eq!(received.len(), 300);
    for received in received {
        assert!(came_straight(&cluster, &received).await, "{received:?}");
    }
}

#[tokio::test]
async fn a_batch_is_split_by_owners_and_keeps_its_order() {
    let (cluster, client) = cluster(4, 1, |_| {}).await;
    for name in names(30) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await).await;
    }
    let pairs = names(300).into_iter().map(|name| (name.clone(), name));
    for written in client.put_many(pairs).await {
        drop(written.unwrap());
    }
    for received in cluster.take_received().await {
        assert!(received.batched && came_straight(&cluster, &received).await, "{received:?}");
    }
    for (name, entry) in names(300).iter().zip(client.get_many(names(300)).await) {
        assert_eq!(entry.unwrap().latest().unwrap().value.as_bytes(), name.as_bytes());
    }
}

#[tokio::test]
async fn what_is_about_a_node_goes_to_the_first_that_was_named() {
    let (cluster, client) = cluster(3, 2, |_| {}).await;
    for name in names(30) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await).await;
    }
    for name in names(30) {
        client.local_versions(&name).await.unwrap();
    }
    assert!(cluster.take_received().await.iter().all(|received| received.node == 0));
}

#[tokio::test]
async fn a_client_without_routing_asks_the_node_that_it_was_told_of() {
    for core in [None, Some(CoreId(1))] {
        let change = |options: &mut ClientConfig| (options.routing, options.core) = (core.is_some(), core);
        let (cluster, client) = cluster(3, 2, change).await;
        client.put_many(names(30).into_iter().map(|name| (name, "1"))).await;
        for name in names(30) {
            client.get(name).await.unwrap();
        }
        let is_there = |received: &ReceivedRequest| (received.node, received.core) == (0, core.unwrap_or(CoreId(0)));
        assert!(cluster.take_received().await.iter().all(is_there));
    }
}

#[tokio::test]
async fn what_met_no_quorum_on_one_node_is_tried_on_two_others_and_no_more() {
    let (cluster, client) = cluster(4, 1, |_| {}).await;
    for name in names(10) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await).await;
    }
    let unmet = || ServerError::QuorumNotMet { needed: 2, got: 1 };
    for failures in 1..=3 {
        for _ in 0..failures {
            cluster.inject(Fault::Reject(unmet())).await;
        }
        let outcome = client.put("key 1", "1").await;
        let is_tried_enough = failures <= 2;
        assert_eq!(outcome.is_ok(), is_tried_enough, "{failures} failures: {outcome:?}");
        assert_eq!(cluster.pending_faults().await, 0, "all of them were met");
    }
    // A write without a name may have been done.
    let mut options = ClientConfig::new(cluster.addr(0));
    options.operation_ids = false;
    let nameless = options.connect().await.unwrap();
    cluster.inject(Fault::Reject(unmet())).await;
    assert!(matches!(nameless.put("key 1", "2").await, Err(Error::Server(ServerError::QuorumNotMet { .. }))));
}

/// A node that is cut off from the others still answers, and a client without the ring knows only this node.
#[tokio::test]
async fn a_client_leaves_a_node_that_reaches_too_few_owners() {
    let (cluster, _) = cluster(3, 1, |_| {}).await;
    for routing in [false, true] {
        let mut options = ClientConfig::new([cluster.addr(0), cluster.addr(1)]);
        options.routing = routing;
        options.hedge_percent = 0;
        let client = options.connect().await.unwrap();
        cluster.inject(Fault::Reject(ServerError::QuorumNotMet { needed: 2, got: 1 })).await;
        client.put("a", "1").await.unwrap();
        client.get("a").await.unwrap();
        let received: Vec<usize> = cluster.take_received().await.iter().map(|received| received.node).collect();
        assert!(received.len() == 3 && received[0] != received[1], "{received:?}");
        assert!(routing || received[1] == received[2], "it stays with the second node: {received:?}");
    }
}

#[tokio::test]
async fn a_client_follows_a_changed_ring() {
    let (mut cluster, client) =
        cluster(6, 2, |options| options.ring_refresh_interval = Duration::from_millis(50)).await;
    cluster.set_layout(&[0, 1, 2]).await;
    for name in names(30) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await && received.node < 3)
            .await;
    }
    cluster.set_layout(&[3, 4, 5]).await;
    for name in names(30) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await && received.node >= 3)
            .await;
    }
}

/// Writes and reads by many tasks, until `done`; each must succeed.
fn load(client: &Client, tasks: u64, done: &tokio::sync::watch::Receiver<bool>) -> JoinSet<u64> {
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let client = client.clone();
        let done = done.clone();
        running.spawn(async move {
            let mut rounds = 0;
            while !*done.borrow() {
                let name = format!("key {task} {}", rounds % 50);
                client.put(&name, format!("{rounds}")).await.unwrap();
                let entry = client.get(&name).await.unwrap();
                assert_eq!(entry.siblings().len(), 1, "one writer, and each write is one write");
                assert_eq!(entry.siblings()[0].value.as_bytes(), format!("{rounds}").as_bytes());
                rounds += 1;
            }
            rounds
        });
    }
    running
}

/// Waits until requests have come to the node.
async fn comes_to(cluster: &TestCluster, node: usize) {
    let come = async { while cluster.take_received().await.iter().all(|received| received.node != node) {} };
    timeout(LIMIT, come).await.unwrap_or_else(|_| panic!("nothing comes to node {node}"));
}

#[tokio::test]
async fn a_node_that_is_lost_in_the_middle_fails_nothing_and_is_found_again() {
    let (mut cluster, client) = cluster(4, 2, |_| {}).await;
    let (end, done) = tokio::sync::watch::channel(false);
    let tasks = load(&client, 16, &done);
    for node in [1, 0, 3] {
        comes_to(&cluster, node).await;
        cluster.stop(node).await;
        cluster.take_received().await;
        comes_to(&cluster, 2).await;
        cluster.restart(node).await.unwrap();
        comes_to(&cluster, node).await;
    }
    end.send(true).unwrap();
    assert!(tasks.join_all().await.into_iter().all(|rounds| rounds > 0));
}

#[tokio::test]
async fn what_a_node_had_that_fell_silent_is_asked_elsewhere() {
    let change = |options: &mut ClientConfig| options.deadline = Duration::from_secs(60);
    let (cluster, client) = cluster(3, 1, change).await;
    for name in names(60) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await).await;
    }
    cluster.set_unresponsive(1, true).await;
    let mut tasks = JoinSet::new();
    for name in names(60) {
        let client = client.clone();
        tasks.spawn(async move {
            client.put(&name, "1").await?;
            client.get(&name).await
        });
    }
    let all = timeout(LIMIT, tasks.join_all()).await.expect("none waits for its deadline");
    assert!(all.into_iter().all(|entry| entry.unwrap().siblings().len() == 1));
    assert!(cluster.take_received().await.iter().all(|received| received.node != 1));
}

#[tokio::test]
async fn a_read_that_an_owner_does_not_answer_is_answered_by_another() {
    let (cluster, client) = cluster(3, 1, |options| options.hedge_percent = 2).await;
    for name in names(30) {
        goes(&cluster, &client, &name, async |received| came_straight(&cluster, received).await).await;
    }
    for name in names(10) {
        client.put(&name, "1").await.unwrap();
        cluster.inject(Fault::Ignore).await;
        let entry = client.get(&name).deadline(LIMIT).await.unwrap();
        assert_eq!(entry.latest().unwrap().value.as_bytes(), b"1");
        client.put(&name, "2").await.unwrap();
    }
}
