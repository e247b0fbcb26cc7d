//! Tests of locks: order, renewal, loss, cancellation and unknown outcomes.

use tokio::time::sleep;

use super::*;
use crate::lease_clock::SIMULATED_SUSPEND;

const TTL: Duration = Duration::from_millis(400);

/// A lease that outlasts every test.
const LONG_TTL: Duration = Duration::from_secs(3_600);

/// Makes the next request apply, but end with an unknown outcome.
async fn lose_outcome(node: &TestNode) {
    node.inject(Fault::DropResponse).await;
    node.inject(Fault::Reject(ServerError::OperationTooOld { forgotten: 1, now: 2, is_retry: true })).await;
}

async fn wait_for_request(cluster: &TestCluster) {
    while cluster.take_received().await.is_empty() {
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn waiters_acquire_in_order_with_increasing_tokens() {
    let (cluster, client) = start_cluster(1, 1, |_| {}).await;
    let first = client.lock("=a", LONG_TTL).await.unwrap();
    cluster.take_received().await;
    let mut waiters = Vec::new();
    for _ in 0..4 {
        let client = client.clone();
        waiters.push(tokio::spawn(async move { client.lock("=a", LONG_TTL).await.unwrap().token() }));
        wait_for_request(&cluster).await;
    }
    let mut token = first.token();
    first.release().await.unwrap();
    for waiter in waiters {
        let next = timeout(TIMEOUT, waiter).await.unwrap().unwrap();
        assert!(token < next);
        token = next;
    }
}

#[tokio::test]
async fn many_waiters_do_not_block_the_release() {
    let (_node, client) = start_node().await;
    let mut tasks = JoinSet::new();
    for _ in 0..100 {
        let client = client.clone();
        tasks.spawn(async move { client.lock("=a", LONG_TTL).await.unwrap().release().await.unwrap() });
    }
    timeout(TIMEOUT, tasks.join_all()).await.unwrap();
}

#[tokio::test]
async fn lease_outlasts_its_ttl_and_a_long_wait() {
    let (_node, client) = start_node().await;
    let first = client.lock("=a", TTL).await.unwrap();
    let hold = async {
        assert!(timeout(2 * TTL, first.lost()).await.is_err());
        assert!(client.try_lock("=a", TTL).await.unwrap().is_none());
        first.release().await.unwrap();
    };
    let (second, ()) = tokio::join!(client.lock("=a", TTL), hold);
    assert!(second.unwrap().is_held());
}

#[tokio::test]
async fn loss_is_reported_before_the_lease_expires() {
    let (node, client) = start_node().await;
    let started = Instant::now();
    let lock = client.lock("=a", TTL).await.unwrap();
    drop(node);
    lock.lost().await;
    assert!(started.elapsed() < TTL && !lock.is_held());
}

#[tokio::test]
async fn paused_holder_knows_that_it_has_lost() {
    let (_node, client) = start_node().await;
    let paused = client.lock("=a", TTL).await.unwrap();
    tokio::time::advance(2 * TTL).await;
    assert!(!paused.is_held());
    let next = client.lock("=a", LONG_TTL).await.unwrap();
    assert!(paused.token() < next.token());
    assert!(matches!(paused.release().await, Err(Error::LockLost { .. })));
    assert_eq!(client.get("=a").await.unwrap().revision(), next.token());
}

#[tokio::test]
async fn overwritten_lock_is_lost() {
    let (_node, client) = start_node().await;
    let lock = client.lock("=a", TTL).await.unwrap();
    client.put("=a", "other").await.unwrap();
    timeout(TTL / 2, lock.lost()).await.unwrap();
    assert!(lock.release().await.is_err());
    assert_eq!(value(&client, "=a").await.unwrap(), b"other");
}

#[tokio::test]
async fn cancelled_waiter_does_not_take_the_lock() {
    let (cluster, client) = start_cluster(1, 1, |_| {}).await;
    let lock = client.lock("=a", LONG_TTL).await.unwrap();
    cluster.take_received().await;
    assert!(client.lock_until("=a", LONG_TTL, wait_for_request(&cluster)).await.unwrap().is_none());
    lock.release().await.unwrap();
    assert!(client.try_lock("=a", TTL).await.unwrap().is_some());
}

#[tokio::test]
async fn unknown_acquisition_and_renewal_are_resolved() {
    let (node, client) = start_node().await;
    let ttl = Duration::from_secs(1);
    lose_outcome(&node).await;
    let lock = client.try_lock("=a", ttl).await.unwrap().unwrap();
    lose_outcome(&node).await;
    assert!(timeout(ttl, lock.lost()).await.is_err());
    lock.release().await.unwrap();
    assert_eq!(value(&client, "=a").await, None);
}

#[tokio::test]
async fn invalid_lock_is_rejected() {
    let (_node, client) = start_node().await;
    assert!(client.lock("a", TTL).await.unwrap_err().to_string().contains("does not start with \"=\""));
    assert!(client.lock("=a", Duration::ZERO).await.unwrap_err().to_string().contains("at least 100ms"));
    assert!(client.lock("=a", Duration::MAX).await.unwrap_err().to_string().contains("100 years"));
}

#[tokio::test]
async fn waiter_outlasts_an_outage_that_hides_its_acquisition() {
    let (node, client) = start_node().await;
    lose_outcome(&node).await;
    for _ in 0..3 {
        node.inject(Fault::Reject(ServerError::DiskFull)).await;
    }
    timeout(TIMEOUT, client.lock("=a", LONG_TTL)).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn wait_that_ends_during_an_outage_fails() {
    let (node, client) = start_node().await;
    for _ in 0..50 {
        node.inject(Fault::Reject(ServerError::DiskFull)).await;
    }
    let started = Instant::now();
    assert!(client.lock_until("=a", LONG_TTL, sleep(TTL)).await.unwrap_err().is_transient());
    assert!(started.elapsed() >= TTL);
}

#[tokio::test]
async fn suspend_counts_against_the_lease() {
    let (cluster, client) = start_cluster(1, 1, |_| {}).await;
    let lock = client.lock("=a", LONG_TTL).await.unwrap();
    cluster.take_received().await;
    SIMULATED_SUSPEND.set(LONG_TTL / 2);
    timeout(TIMEOUT, wait_for_request(&cluster)).await.expect("the renewal is due");
    assert!(lock.is_held());

    let suspend = async {
        SIMULATED_SUSPEND.set(2 * LONG_TTL);
        assert!(!lock.is_held());
    };
    timeout(TIMEOUT, async { tokio::join!(biased; lock.lost(), suspend) }).await.expect("the holder is told");
    assert!(matches!(lock.release().await, Err(Error::LockLost { .. })));
}
