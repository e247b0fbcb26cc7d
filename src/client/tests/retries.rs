//! Retries and deadlines: what the client does after a lost request, a refusal, or no response.

use super::*;

#[tokio::test]
async fn a_write_whose_answer_is_lost_is_one_write() {
    let (node, client) = pair().await;
    node.inject(Fault::DropResponse).await;
    assert!(client.put("a", "1").await.unwrap().deduplicated);
    node.inject(Fault::DropResponse).await;
    assert!(client.delete("b").await.unwrap().deduplicated);

    assert_eq!(client.local_versions("a").await.unwrap().versions[0].dot.counter, 1);
    assert_eq!(client.local_versions("b").await.unwrap().versions[0].dot.counter, 2);
}

#[tokio::test]
async fn a_write_that_was_lost_on_its_way_is_done_by_the_retry() {
    let (node, client) = pair().await;
    node.inject(Fault::DropRequest).await;
    node.inject(Fault::DropRequest).await;
    assert!(!client.put("a", "1").await.unwrap().deduplicated);
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
}

#[tokio::test]
async fn a_write_without_an_operation_id_is_not_tried_twice_and_the_error_says_that_it_may_be_done() {
    let node = TestNode::start().await.unwrap();
    let client = with(&node, |options| options.operation_ids = false).await;
    node.inject(Fault::DropResponse).await;

    let error = client.put("a", "1").await.unwrap_err();
    assert!(matches!(error, Error::Connection { sent: true, .. }), "{error:?}");
    assert!(error.may_have_written());
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()), "and here it was");
}

/// The first try has written, and then somebody else has. So the refusal of the retry is no proof that nothing was
/// written.
#[tokio::test]
async fn an_earlier_try_that_may_have_written_is_not_forgotten() {
    let (node, client) = pair().await;
    node.inject(Fault::DropResponse).await;
    node.inject(Fault::Reject(ServerError::DiskFull)).await;
    let error = client.put("a", "1").await.unwrap_err();
    assert!(error.may_have_written(), "{error}");
    assert_eq!(value(&client, "a").await.unwrap(), b"1");
}

#[tokio::test]
async fn a_write_with_a_known_operation_id_is_done_once() {
    let (_node, client) = pair().await;
    let id = OperationId::new("order 17").unwrap();
    assert!(!client.put("a", "1").operation_id(id.clone()).await.unwrap().deduplicated);
    assert!(client.put("a", "1").operation_id(id).await.unwrap().deduplicated);
}

#[tokio::test]
async fn reads_are_tried_again() {
    let (node, client) = pair().await;
    client.put("a", "1").await.unwrap();
    node.inject(Fault::DropRequest).await;
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
    node.inject(Fault::DropResponse).await;
    client.ping().await.unwrap();
}

#[tokio::test]
async fn an_overloaded_node_is_asked_again_when_it_says() {
    let (node, client) = pair().await;
    node.inject(Fault::Reject(ServerError::Overloaded { retry_after_ms: 30 })).await;
    let started = Instant::now();
    client.put("a", "1").await.unwrap();
    assert!(Duration::from_millis(30) <= started.elapsed());
}

#[tokio::test]
async fn a_full_disk_is_not_asked_again() {
    let (node, client) = pair().await;
    node.inject(Fault::Reject(ServerError::DiskFull)).await;
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error, Error::Server(ServerError::DiskFull));
    assert!(!error.may_have_written());
}

#[tokio::test]
async fn no_answer_ends_at_the_deadline() {
    let node = TestNode::start().await.unwrap();
    let client = with(&node, |options| options.deadline = Duration::from_millis(100)).await;
    node.inject(Fault::Ignore).await;
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error, Error::Deadline { waited: Duration::from_millis(100) });
    assert!(error.may_have_written());
}

#[tokio::test]
async fn a_request_may_have_a_deadline_of_its_own() {
    let (node, client) = pair().await;
    node.inject(Fault::Ignore).await;
    let error = client.get("a").deadline(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error, Error::Deadline { waited: Duration::from_millis(50) });
}
