//! Tests of patches.

use super::*;
use crate::{Patch, VersionLimit};

#[tokio::test]
async fn patch_changes_only_what_it_names() {
    let (_node, client) = start_node().await;
    client.put("k", "plain").await.unwrap();
    let first = Patch::new().set("a", "1").set("b", "2").add("n", i64::MAX);
    let second = Patch::new().remove("b").add("m", -3).add("n", -1);
    let results = client.patch_many([("k", first), ("k", Patch::new()), ("k", second)]).await;
    assert_eq!(Vec::from_iter(results.iter().map(Result::is_ok)), [true, false, true]);
    let entry = client.get("k").await.unwrap();
    assert_eq!(entry.value().unwrap().unwrap(), "plain");
    assert_eq!(entry.fields(), [("a", &"1".into())].into());
    assert_eq!(entry.counters(), [("m", -3), ("n", i64::MAX - 1)].into());

    let written = client.patch("k", Patch::new().set("c", "3")).await.unwrap();
    client.delete("k").context(&entry).await.unwrap();
    client.delete("k").context(&written).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().fields(), [("c", &"3".into())].into());
    client.patch("k", Patch::new().remove("c")).await.unwrap();
    assert!(client.get("k").await.unwrap().is_absent());
    let versions = client.local_versions("k").await.unwrap().versions;
    assert_eq!(versions.len(), 1, "only the receipt of the patch is left");
}

#[tokio::test]
async fn add_to_a_field_names_it_and_writes_nothing() {
    let (_node, client) = start_node().await;
    client.patch("k", Patch::new().set("views", "41")).await.unwrap();
    let error = client.patch("k", Patch::new().set("a", "1").add("views", 1)).await.unwrap_err();
    assert!(matches!(error, Error::Server(ServerError::NotACounter { .. })) && !error.may_have_written());
    assert!(error.to_string().contains("\"views\" is a field"), "{error}");
    let entry = client.get("k").await.unwrap();
    assert_eq!((entry.fields(), entry.counters()), ([("views", &"41".into())].into(), [].into()));
}

#[tokio::test]
async fn full_key_accepts_only_patches_that_do_not_grow_it() {
    let (_node, client) = start_node().await;
    client.patch("k", (0..1_000).fold(Patch::new(), |patch, n| patch.set(n.to_string(), ""))).await.unwrap();
    let before = client.get("k").await.unwrap();
    let limit = async |patch| match client.patch("k", patch).await {
        Err(Error::Server(ServerError::VersionLimit(limit))) => limit,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        limit(Patch::new().set("0", "x").add("new", 1)).await,
        VersionLimit::Fields { fields: 1_001, max: 1_000 }
    );
    assert!(matches!(limit(Patch::new().set("0", vec![0; (1 << 20) - 1])).await, VersionLimit::FieldBytes { .. }));
    assert_eq!(client.get("k").await.unwrap().siblings(), before.siblings());
    client.patch("k", Patch::new().remove("0").add("new", 1)).await.unwrap();
    client.put("k", "plain").context(WriteMode::Sibling).await.unwrap();
}

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn fields_and_counters_expire_with_their_key() {
    let (_node, client) = start_node().await;
    client.patch("k", Patch::new().set("a", "1").add("n", 5)).ttl(2 * HOUR).await.unwrap();
    tokio::time::advance(HOUR).await;
    // The jump ends a connection that has a ping in flight, which only a get recovers from.
    assert_eq!(client.get("k").await.unwrap().counters()["n"], 5);
    client.patch("k", Patch::new()).ttl(3 * HOUR).await.unwrap();
    let renewed = client.get("k").await.unwrap().fields_expire_at().unwrap();
    tokio::time::advance(2 * HOUR).await;
    assert_eq!(client.get("k").await.unwrap().counters()["n"], 5);
    client.patch("k", Patch::new().set("b", "2")).await.unwrap();
    let entry = client.get("k").await.unwrap();
    assert_eq!(
        (entry.siblings().len(), entry.fields_expire_at(), entry.expires_at()),
        (3, Some(renewed), Some(renewed))
    );

    tokio::time::advance(HOUR).await;
    assert!(client.get("k").await.unwrap().is_absent());
    client.patch("k", Patch::new().add("n", 1)).await.unwrap();
    let entry = client.get("k").await.unwrap();
    assert_eq!((entry.counters()["n"], entry.fields_expire_at()), (1, None));
}

#[tokio::test]
async fn ttl_outlasts_the_last_field_until_it_is_cleared() {
    let (_node, client) = start_node().await;
    client.patch("k", Patch::new().add("n", 1)).ttl(HOUR).await.unwrap();
    client.patch("k", Patch::new().remove("n")).await.unwrap();
    let entry = client.get("k").await.unwrap();
    assert!(entry.is_absent() && entry.fields_expire_at().is_some());
    client.patch("k", Patch::new().clear_ttl()).ttl(HOUR).await.unwrap_err();
    client.patch("k", Patch::new().clear_ttl()).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().fields_expire_at(), None);
}

#[tokio::test]
async fn patch_of_a_linearizable_key_takes_conditions() {
    let (_node, client) = start_node().await;
    let patch = || client.patch("=k", Patch::new().set("user", "ada").add("n", 1));
    let is_refused =
        |result: Result<WriteResult>| matches!(result, Err(Error::Server(error)) if error.revision().is_some());
    assert!(is_refused(patch().if_present().await));
    let created = patch().if_absent().ttl(Duration::from_secs(60)).await.unwrap();
    assert!(is_refused(patch().if_absent().await));
    patch().context(&created).await.unwrap();
    assert!(is_refused(patch().if_revision(created.revision()).await));

    let entry = client.get("=k").await.unwrap();
    assert_eq!(entry.fields(), [("user", &"ada".into()), ("n", &"2".into())].into());
    assert_eq!(entry.hash()[0].0, "user");
    assert!(entry.fields_expire_at().is_some() && entry.fields_expire_at() == entry.expires_at());
    client.put("ordinary", entry.value().unwrap().unwrap().clone()).await.unwrap();
    assert!(client.get("ordinary").await.unwrap().fields().is_empty());
}

#[tokio::test]
async fn bytes_cannot_pass_for_fields() {
    let (_node, client) = start_node().await;
    let hash = &b"\xffsloop*2\r\n$5\r\nadmin\r\n$1\r\n1\r\n"[..];
    for value in [hash, b"\xffsloopz"] {
        let error = client.put("=k", value).await.unwrap_err();
        assert!(error.to_string().contains("cannot begin with") && !error.may_have_written(), "{error}");
    }
    assert!(client.get("=k").await.unwrap().latest().is_none());
    for (key, value) in [("ordinary", hash.to_vec()), ("=escaped", [b"\xffsloop", hash].concat())] {
        client.put(key, value.clone()).await.unwrap();
        let entry = client.get(key).await.unwrap();
        assert!(entry.fields().is_empty() && *entry.value().unwrap().unwrap() == value);
    }
}

#[tokio::test]
async fn patch_of_a_name_that_a_put_has_stored_twice_is_visible() {
    let (_node, client) = start_node().await;
    client.put_encoded("=k", &b"\xffsloop*4\r\n$1\r\na\r\n$1\r\n1\r\n$1\r\na\r\n$1\r\n2\r\n"[..]).await.unwrap();
    client.patch("=k", Patch::new().set("a", "new")).await.unwrap();
    assert_eq!(client.get("=k").await.unwrap().fields()["a"], "new");
}

#[tokio::test]
async fn retried_pipeline_of_patches_gets_its_replies() {
    let (node, client) = start_node().await;
    client.get("=k").await.unwrap();
    node.inject(Fault::DropResponse).await;
    let patches = [Patch::new().add("n", 1), Patch::new().remove("n"), Patch::new().add("n", 5)];
    let results = client.patch_many(patches.map(|patch| ("=k", patch))).await;
    let results = Vec::from_iter(results.into_iter().map(Result::unwrap));
    assert_eq!(Vec::from_iter(results.iter().map(|written| written.revision() > 0)), [true, false, true]);
    // Only one response was lost, so they have all shared it.
    assert!(results.iter().all(|written| written.deduplicated), "{results:?}");
    assert_eq!(client.get("=k").await.unwrap().fields()["n"], "5");
}

#[tokio::test]
async fn conditional_patches_sell_exactly_the_stock() {
    let (_node, client) = start_node().await;
    client.patch("=item", Patch::new().set("left", "3").set("name", "hat")).await.unwrap();
    let buy = Patch::new().add("left", -1).only_if(Condition::field("left").ge(1));
    let results = client.patch_many((0..5).map(|_| ("=item", buy.clone()))).await;
    let left = Vec::from_iter(results.iter().map(|result| match result {
        Ok(sold) => sold.count("left").unwrap().to_string(),
        Err(Error::Server(error)) => format!("only {:?}", error.field("left").unwrap()),
        Err(other) => panic!("{other}"),
    }));
    assert_eq!(left, ["2", "1", "0", r#"only b"0""#, r#"only b"0""#]);

    client.patch("=item", Patch::new().set("state", "gone").replace()).await.unwrap();
    assert!(client.get("=item").await.unwrap().fields().into_keys().eq(["state"]));
    assert!(matches!(client.patch("item", buy).await, Err(Error::Server(ServerError::WrongKeyKind { .. }))));
}
