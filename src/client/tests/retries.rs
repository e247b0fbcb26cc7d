//! Tests of retries and deadlines after lost requests, rejections and missing responses.

use super::*;

#[tokio::test]
async fn lost_response_does_not_duplicate_write() {
    let (node, client) = start_node().await;
    node.inject(Fault::DropResponse).await;
    assert!(client.put("a", "1").await.unwrap().deduplicated);
    node.inject(Fault::DropResponse).await;
    assert!(client.delete("b").await.unwrap().deduplicated);

    assert_eq!(client.local_versions("a").await.unwrap().versions[0].dot.counter, 1);
    assert_eq!(client.local_versions("b").await.unwrap().versions[0].dot.counter, 2);
}

#[tokio::test]
async fn lost_write_is_retried() {
    let (node, client) = start_node().await;
    node.inject(Fault::DropRequest).await;
    node.inject(Fault::DropRequest).await;
    assert!(!client.put("a", "1").await.unwrap().deduplicated);
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
}

#[tokio::test]
async fn patch_that_may_have_run_is_only_looked_up() {
    let (node, client) = start_node().await;
    let add = || crate::Patch::new().add("n", 1);
    node.inject(Fault::DropResponse).await;
    let found = client.patch("a", add()).await.unwrap();
    assert!(found.deduplicated && !found.incomplete, "{found:?}");
    node.inject(Fault::DropResponse).await;
    assert!(client.patch_many([("a", add())]).await.remove(0).unwrap().deduplicated);

    node.inject(Fault::DropRequest).await;
    let error = client.patch("a", add()).await.unwrap_err();
    assert!(matches!(error, Error::Connection { sent: true, .. }), "{error:?}");
    node.inject(Fault::DropRequest).await;
    assert!(client.patch_many([("a", add())]).await.remove(0).unwrap_err().may_have_written());
    assert_eq!(client.get("a").await.unwrap().counters()["n"], 2);
}

#[tokio::test]
async fn refused_patch_is_sent_again() {
    let (node, client) = start_node().await;
    for error in [ServerError::NoMajority { needed: 2, got: 1 }, ServerError::ShuttingDown] {
        node.inject(Fault::Reject(error)).await;
        assert!(!client.patch("a", crate::Patch::new().add("n", 1)).await.unwrap().incomplete);
    }
    assert_eq!(client.get("a").await.unwrap().counters()["n"], 2);
}

#[tokio::test]
async fn write_without_operation_id_is_not_retried() {
    let node = TestNode::start().await.unwrap();
    let client = connect(node.addr(), |config| config.operation_ids = false).await;
    node.inject(Fault::DropResponse).await;

    let error = client.put("a", "1").await.unwrap_err();
    assert!(matches!(error, Error::Connection { sent: true, .. }), "{error:?}");
    assert!(error.may_have_written());
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()), "the write was applied");
}

/// The first attempt was applied, so the rejection of the retry does not prove that nothing was written.
#[tokio::test]
async fn ambiguous_attempt_is_reported_after_rejected_retry() {
    let (node, client) = start_node().await;
    node.inject(Fault::DropResponse).await;
    node.inject(Fault::Reject(ServerError::DiskFull)).await;
    let error = client.put("a", "1").await.unwrap_err();
    assert!(error.may_have_written(), "{error}");
    assert_eq!(value(&client, "a").await.unwrap(), b"1");
}

#[tokio::test]
async fn explicit_operation_id_deduplicates_write() {
    let (_node, client) = start_node().await;
    let id = OperationId::new("order 17").unwrap();
    assert!(!client.put("a", "1").operation_id(id.clone()).await.unwrap().deduplicated);
    assert!(client.put("a", "1").operation_id(id).await.unwrap().deduplicated);
}

#[tokio::test]
async fn random_id_that_looks_numbered_deduplicates_write() {
    let (_node, client) = start_node().await;
    for number in [1 << 40, 1_800_000_000_000_000, (1 << 52) - 1] {
        let id = crate::OperationNumber { writer: 7, number }.pack();
        assert!(!client.put("=a", "1").operation_id(id.clone()).await.unwrap().deduplicated);
        assert!(client.put("=a", "1").operation_id(id).await.unwrap().deduplicated);
    }
}

#[tokio::test]
async fn reads_are_retried() {
    let (node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    node.inject(Fault::DropRequest).await;
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
    node.inject(Fault::DropResponse).await;
    client.ping().await.unwrap();
}

#[tokio::test]
async fn retry_honors_retry_after() {
    let (node, client) = start_node().await;
    node.inject(Fault::Reject(ServerError::Overloaded { retry_after_ms: 30, cause: None })).await;
    let started = Instant::now();
    client.put("a", "1").await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(30));
}

#[tokio::test]
async fn disk_full_is_not_retried() {
    let (node, client) = start_node().await;
    node.inject(Fault::Reject(ServerError::DiskFull)).await;
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error, Error::Server(ServerError::DiskFull));
    assert!(!error.may_have_written());
}

#[tokio::test]
async fn request_times_out_at_deadline() {
    let node = TestNode::start().await.unwrap();
    let client = connect(node.addr(), |config| config.deadline = Duration::from_millis(100)).await;
    node.inject(Fault::Ignore).await;
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error, Error::Deadline { waited: Duration::from_millis(100) });
    assert!(error.may_have_written());
}

#[tokio::test]
async fn per_request_deadline_overrides_default() {
    let (node, client) = start_node().await;
    node.inject(Fault::Ignore).await;
    let error = client.get("a").deadline(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error, Error::Deadline { waited: Duration::from_millis(50) });
}

#[tokio::test]
async fn write_is_incomplete_if_another_attempt_may_run() {
    let (node, client) = start_node().await;
    for (key, fault, is_incomplete) in [
        ("a", Fault::None, false),
        ("a", Fault::Reject(ServerError::overloaded(None)), false),
        ("a", Fault::DropRequest, true),
        ("=a", Fault::DropRequest, false),
    ] {
        node.inject(fault).await;
        assert_eq!(client.put(key, "1").await.unwrap().incomplete, is_incomplete, "{key}");
    }
}

#[tokio::test]
async fn retry_has_the_timestamp_of_the_first_attempt() {
    let (node, client) = start_node().await;
    node.inject(Fault::Reject(ServerError::Overloaded { retry_after_ms: 100, cause: None })).await;
    let retried = client.put("a", "1").await.unwrap();
    let next = client.put("b", "1").await.unwrap();
    assert!(retried.written_at.0 + 100 <= next.written_at.0, "{retried:?}, {next:?}");
}

#[tokio::test]
async fn hedge_has_the_timestamp_of_the_first_attempt() {
    let (cluster, client) = start_cluster(3, 1, |config| config.hedge_percent = 100).await;
    // These requests open the connections to the other nodes.
    for n in 0..100 {
        client.get(format!("key {n}")).await.unwrap();
    }
    cluster.inject(Fault::Ignore).await;
    let hedged = client.put("a", "1").await.unwrap();
    let next = client.put("b", "1").await.unwrap();
    assert!(hedged.quorum.hedged && hedged.incomplete, "{hedged:?}");
    assert!(hedged.written_at.0 + 50 <= next.written_at.0, "{hedged:?}, {next:?}");
}
