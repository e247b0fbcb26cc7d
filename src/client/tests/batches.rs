//! Batches: `get_many` and `put_many`.

use bytes::Bytes;

use super::*;

#[tokio::test]
async fn long_batch_is_split_into_frames() {
    let (_node, client) = start_node().await;
    let pairs = (0..2_500).map(|n| (format!("key {n}"), format!("value {n}")));
    for written in client.put_many(pairs).await {
        written.unwrap();
    }
    let entries = client.get_many((0..2_501).map(|n| format!("key {n}"))).await;
    assert_eq!(entries.len(), 2_501);
    for (n, entry) in entries.into_iter().enumerate() {
        let entry = entry.unwrap();
        assert_eq!(entry.key().as_bytes(), format!("key {n}").as_bytes());
        assert_eq!(entry.is_absent(), n == 2_500);
        assert!(n == 2_500 || entry.siblings()[0].value.as_bytes() == format!("value {n}").as_bytes());
    }
}

#[tokio::test]
async fn oversized_batch_is_split_in_both_directions() {
    let (_node, client) = start_node().await;
    let value = Bytes::from(vec![7; MAX_VALUE_BYTES]);
    let keys: Vec<String> = (0..7).map(|n| format!("large {n}")).collect();
    for written in client.put_many(keys.iter().map(|key| (key, value.clone()))).await {
        written.unwrap();
    }
    for entry in client.get_many(&keys).await {
        assert_eq!(entry.unwrap().siblings()[0].value.bytes(), &value);
    }
}

#[tokio::test]
async fn invalid_key_does_not_fail_batch() {
    let (_node, client) = start_node().await;
    let written = client.put_many([("a", "1"), ("", "2"), ("c", "3")]).await;
    let succeeded: Vec<bool> = written.iter().map(|written| written.is_ok()).collect();
    assert_eq!(succeeded, [true, false, true]);
    assert_eq!(value(&client, "c").await, Some(b"3".to_vec()));
}

#[tokio::test]
async fn repeated_linearizable_key_is_written_once_each_and_in_order() {
    let (node, client) = start_node().await;
    node.inject(Fault::DropResponse).await;
    let written = client.put_many((0..2_500).map(|n| ("=k", n.to_string()))).await;
    let revisions: Vec<u64> = written.into_iter().map(|written| written.unwrap().revision()).collect();
    assert!(revisions.is_sorted_by(|a, b| a < b));
    assert_eq!(revisions[99] - revisions[0], 99, "the writes share a round");
    for entry in client.get_many(["=k"; 3]).await {
        let entry = entry.unwrap();
        assert_eq!((entry.siblings()[0].value.as_bytes(), entry.revision()), (&b"2499"[..], revisions[2_499]));
    }
}

#[tokio::test]
async fn repeated_ordinary_key_is_written_twice() {
    let (_node, client) = start_node().await;
    let written = client.put_many((0..200).map(|n| (["b", "a"][n % 2], n.to_string()))).await;
    let mut dots: Vec<_> = written.into_iter().step_by(2).map(|written| written.unwrap().dot).collect();
    dots.dedup();
    assert_eq!(dots.len(), 2);
    assert_eq!((value(&client, "a").await, value(&client, "b").await), (Some(b"199".to_vec()), Some(b"198".to_vec())));
}

#[tokio::test]
async fn merged_patches_count_once_and_fail_alone() {
    let (node, client) = start_node().await;
    let add = |amount| ("k", crate::Patch::new().add("n", amount).set("last", amount.to_string()));
    node.inject(Fault::DropResponse).await;
    let written = client.patch_many((1..=100).map(add)).await;
    assert_eq!(written[0].as_ref().unwrap().dot, written[99].as_ref().unwrap().dot);
    let results = client.patch_many([1, i64::MAX - 100, 2, -3].map(add)).await;
    assert_eq!(Vec::from_iter(results.iter().map(Result::is_ok)), [true, false, true, true]);
    let entry = client.get("k").await.unwrap();
    assert_eq!((entry.counters()["n"], &entry.fields()["last"][..]), (5_050, &b"-3"[..]));
}

#[tokio::test]
async fn retried_batch_is_deduplicated() {
    let (node, client) = start_node().await;
    node.inject(Fault::DropResponse).await;
    for written in client.put_many([("a", "1"), ("b", "2")]).await {
        let written = written.unwrap();
        assert!(written.deduplicated && written.incomplete);
    }
}
