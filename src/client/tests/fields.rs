//! Tests of patches.

use super::*;
use crate::{Patch, VersionLimit};

#[tokio::test]
async fn patch_changes_only_what_it_names() {
    let (_node, client) = start_node().await;
    client.put("k", "plain").await.unwrap();
    let first = Patch::new().set("a", "1").set("b", "2").add("n", i64::MAX);
    let second = Patch::new().remove("b").add("a", -3).add("n", 1);
    let results = client.patch_many([("k", first), ("k", Patch::new()), ("k", second)]).await;
    assert_eq!(Vec::from_iter(results.iter().map(Result::is_ok)), [true, false, true]);
    let entry = client.get("k").await.unwrap();
    assert_eq!(entry.value().unwrap().unwrap(), "plain");
    assert_eq!(entry.fields(), [("a", &"1".into())].into());
    assert_eq!(entry.counters(), [("a", -3), ("n", i64::MIN)].into());

    let written = client.patch("k", Patch::new().set("c", "3")).await.unwrap();
    client.delete("k").context(&entry).await.unwrap();
    client.delete("k").context(&written).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().fields(), [("c", &"3".into())].into());
    client.patch("k", Patch::new().remove("c")).await.unwrap();
    assert!(client.get("k").await.unwrap().is_absent());
    assert_eq!(client.local_versions("k").await.unwrap().versions.len(), 1);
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
