//! Tests of linearizable keys: revisions, retries, routing and failover.

use std::time::SystemTime;

use super::*;
use crate::writers::Writers;

fn is_precondition_failure(error: &Error) -> bool {
    matches!(error, Error::Server(ServerError::PreconditionFailed { .. })) && !error.may_have_written()
}

#[tokio::test]
async fn compare_and_set_needs_the_current_revision() {
    let (_node, client) = start_node().await;
    assert_eq!(client.get("=a").await.unwrap().revision(), 0);
    let first = client.put("=a", "1").if_revision(0).await.unwrap().revision();
    let second = client.put("=a", "2").if_revision(first).await.unwrap().revision();
    assert!(first < second);
    assert!(is_precondition_failure(&client.delete("=a").if_revision(first).await.unwrap_err()));
    assert_eq!(client.get("=a").await.unwrap().revision(), second);
}

#[tokio::test]
async fn precondition_rejects_stale_writer() {
    let (_node, client) = start_node().await;
    let absent = client.get("=page").await.unwrap();
    client.put("=page", "1").if_absent().await.unwrap();
    let page = client.get("=page").await.unwrap();
    client.put("=page", "2").if_unchanged(&page).await.unwrap();
    for stale_write in [
        client.put("=page", "3").if_absent().await,
        client.put("=page", "3").if_unchanged(&absent).await,
        client.put("=page", "3").if_unchanged(&page).await,
        client.delete("=page").if_unchanged(&page).await,
    ] {
        let error = stale_write.unwrap_err();
        assert!(is_precondition_failure(&error), "{error}");
    }
    assert_eq!(value(&client, "=page").await.unwrap(), b"2");
}

#[tokio::test]
async fn waiting_put_succeeds_after_a_delete() {
    let (_node, client) = start_node().await;
    client.put("=a", "1").await.unwrap();
    let wait = |timeout| client.put("=a", "2").if_absent().wait().deadline(timeout).into_future();
    assert!(is_precondition_failure(&wait(Duration::from_millis(900)).await.unwrap_err()));
    let (put, deleted) = tokio::join!(wait(TIMEOUT), client.delete("=a").into_future());
    assert!(put.is_ok() && deleted.is_ok(), "{put:?} {deleted:?}");
    assert!(client.put("=a", "3").wait().await.unwrap_err().to_string().contains("`if_absent`"));
}

#[tokio::test]
async fn add_survives_a_long_failover_exactly_once() {
    let (node, client) = start_node().await;
    node.inject(Fault::DropResponse).await;
    for _ in 0..10 {
        node.inject(Fault::Reject(ServerError::QuorumNotMet { needed: 2, got: 1 })).await;
    }
    let added = client.add("=a", 5).await.unwrap();
    assert_eq!((added.sum, added.deduplicated), (5, true));
}

#[tokio::test]
async fn rejected_retry_means_that_nothing_was_written() {
    let (node, client) = start_node().await;
    client.put("=a", "1").await.unwrap();
    node.inject(Fault::DropRequest).await;
    assert!(is_precondition_failure(&client.put("=a", "2").if_absent().await.unwrap_err()));
}

#[tokio::test]
async fn forgotten_number_is_replaced_only_if_unused() {
    let (node, client) = start_node().await;
    let too_old = |is_retry| Fault::Reject(ServerError::OperationTooOld { forgotten: 1, now: 2, is_retry });
    node.inject(too_old(false)).await;
    assert_eq!(client.add("=a", 1).await.unwrap().sum, 1);

    node.inject(Fault::DropResponse).await;
    node.inject(too_old(true)).await;
    assert!(client.add("=a", 1).await.unwrap_err().may_have_written());
    assert_eq!(value(&client, "=a").await.unwrap(), b"2");
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the node starts from the real time")]
async fn client_with_a_wrong_clock_can_write() {
    let (node, _) = start_node().await;
    let day = Duration::from_secs(86_400);
    for (now, sum) in [(SystemTime::now() + day, 2), (SystemTime::now() - day, 4)] {
        let mut client = Client::connect(node.addr()).await.unwrap();
        std::sync::Arc::get_mut(&mut client.shared).unwrap().writers = Writers::new(sum as u64, now);
        client.add("=a", 1).await.unwrap();
        node.inject(Fault::DropResponse).await;
        assert_eq!(client.add("=a", 1).await.unwrap().sum, sum);
    }
}

#[tokio::test]
async fn concurrent_updates_are_not_lost() {
    let (_node, client) = start_node().await;
    let mut tasks = JoinSet::new();
    for _ in 0..20 {
        let client = client.clone();
        let append = |entry: &Entry| Change::Put(vec![0; entry.latest().map_or(0, |old| old.value.len()) + 1].into());
        tasks.spawn(async move { client.update("=a", append).await.unwrap().unwrap() });
    }
    tasks.join_all().await;
    assert_eq!(value(&client, "=a").await.unwrap().len(), 20);
}

#[tokio::test]
async fn batch_with_one_hash_tag_keeps_its_order() {
    let (_node, client) = start_node().await;
    let keys = ["={tag}c", "={tag}a", "={tag}b"];
    for key in keys {
        client.put(key, key).await.unwrap();
    }
    for (key, entry) in keys.into_iter().zip(client.get_many(keys).await) {
        assert_eq!(entry.unwrap().siblings()[0].value.as_bytes(), key.as_bytes());
    }
}

#[tokio::test]
async fn batch_mixes_both_kinds_of_keys() {
    let (_node, client) = start_node().await;
    let written = client.put_many([("=a", "1"), ("b", "2"), ("=c", "3"), ("=a", "4")]).await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    let read = client.get_many_with_quorum(["=c", "b", "=a"], 1).await;
    let values = read.iter().map(|entry| entry.as_ref().unwrap().latest().unwrap().value.as_bytes());
    assert_eq!(values.collect::<Vec<_>>(), [b"3", b"2", b"4"]);
}

#[tokio::test]
async fn unresponsive_proposer_is_left_without_hedging() {
    let cluster = TestCluster::start(3, 1).await.unwrap();
    let client = connect(cluster.addr(0), |_| {}).await;
    while client.shared.table.borrow().connections.len() < 3 {
        client.get_many((0..50).map(|key| key.to_string())).await;
    }
    let (proposer, _) = cluster.primary(&Key::new("=a").unwrap()).await;
    cluster.take_received().await;
    client.add("=a", 1).await.unwrap();
    let received = cluster.take_received().await;
    assert!(received.iter().filter(|request| request.key.is_linearizable()).map(|request| request.node).eq([proposer]));

    cluster.set_unresponsive(proposer, true).await;
    let started = Instant::now();
    let added = client.add("=a", 1).await.unwrap();
    assert_eq!((added.sum, added.quorum.hedged), (2, false));
    assert!(started.elapsed() < Duration::from_millis(600), "{:?}", started.elapsed());
}
