//! Tests of `touch` and `add`.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn rejected(error: EditError) -> Result<EditResult> {
    Err(Error::Server(ServerError::EditRejected(error)))
}

#[tokio::test]
async fn touch_changes_only_the_expiry() {
    let (_node, client) = start_node().await;
    let written = client.put("=session", "ada").ttl(HOUR).await.unwrap();
    let touched = client.touch("=session", 2 * HOUR).await.unwrap();
    assert!(touched.applied && touched.expires_at > written.expires_at);
    assert_eq!(client.get("=session").await.unwrap().latest().unwrap().expires_at, touched.expires_at);

    client.touch("=session", None).await.unwrap();
    assert_eq!(client.get("=session").await.unwrap().expires_at(), None);
    assert_eq!(value(&client, "=session").await.unwrap(), b"ada");
}

#[tokio::test]
async fn touch_does_not_revive_a_deleted_value() {
    let (_node, client) = start_node().await;
    client.put("=session", "ada").await.unwrap();
    client.delete("=session").await.unwrap();
    assert!(!client.touch("=session", HOUR).await.unwrap().applied);
    assert_eq!(value(&client, "=session").await, None);
}

#[tokio::test]
async fn ordinary_key_rejects_edits_and_preconditions() {
    let (_node, client) = start_node().await;
    client.put("visits", "1").await.unwrap();
    let entry = client.get("visits").await.unwrap();
    for error in [
        client.touch("visits", HOUR).await.unwrap_err(),
        client.add("visits", 1).await.unwrap_err(),
        client.put("visits", "2").if_absent().await.unwrap_err(),
        client.put("visits", "2").if_absent().wait().await.unwrap_err(),
        client.put("visits", "2").if_revision(0).await.unwrap_err(),
        client.put("visits", "2").if_unchanged(&entry).await.unwrap_err(),
        client.delete("visits").if_unchanged(&entry).await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::Server(ServerError::WrongKeyKind { .. })), "{error}");
        assert!(error.to_string().contains("=visits"), "{error}");
    }
    assert_eq!(client.get("visits").await.unwrap().siblings(), entry.siblings());
}

#[tokio::test]
async fn add_keeps_the_first_expiry() {
    let (_node, client) = start_node().await;
    let first = client.add("=count", 5).ttl(HOUR).await.unwrap();
    let second = client.add("=count", -7).ttl(2 * HOUR).await.unwrap();
    assert_eq!((first.sum, second.sum), (5, -2));
    assert!(first.expires_at.is_some() && second.expires_at == first.expires_at);
    assert_eq!(value(&client, "=count").await.unwrap(), b"-2");
}

#[tokio::test]
async fn add_rejects_text_and_overflow() {
    let (_node, client) = start_node().await;
    client.put("=name", "ada").await.unwrap();
    assert_eq!(client.add("=name", 1).await, rejected(EditError::NotAnInteger));
    client.add("=count", i64::MAX).await.unwrap();
    assert_eq!(client.add("=count", 1).await, rejected(EditError::Overflow));
}

#[tokio::test]
async fn retried_add_counts_once() {
    let (node, client) = start_node().await;
    for (fault, sum) in [(Fault::DropResponse, 1), (Fault::DropRequest, 2), (Fault::DropResponse, 3)] {
        node.inject(fault).await;
        assert_eq!(client.add("=count", 1).await.unwrap().sum, sum);
    }
}

#[tokio::test]
async fn concurrent_adds_get_distinct_sums() {
    let (_node, client) = start_node().await;
    let adds: JoinSet<_> = (0..50).map(|_| client.add("=count", 1).into_future()).collect();
    let sums: BTreeSet<i64> = adds.join_all().await.into_iter().map(|added| added.unwrap().sum).collect();
    assert_eq!(sums, (1..=50).collect());
}
