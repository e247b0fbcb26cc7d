use std::collections::BTreeMap;

use futures_util::StreamExt;

use super::*;

type Values = BTreeMap<String, Vec<u8>>;

/// Applies pages until one is complete, and returns it.
async fn catch_up(changes: &mut Changes, copy: &mut Values) -> ChangePage {
    loop {
        let page = changes.next_page().await.unwrap();
        for entry in &page.entries {
            let key = String::from_utf8_lossy(entry.key().as_bytes()).into_owned();
            match entry.value().unwrap() {
                Some(value) => copy.insert(key, value.to_vec()),
                None => copy.remove(&key),
            };
        }
        if page.is_complete {
            return page;
        }
    }
}

#[tokio::test]
async fn feed_starts_with_the_existing_keys_and_continues_from_a_cursor() {
    let (_node, client) = start_node().await;
    for key in ["a:1", "a:2", "b:1"] {
        client.put(key, "old").await.unwrap();
    }
    let mut copy = Values::new();
    let cursor = catch_up(&mut client.changes("a:"), &mut copy).await.cursor;
    assert_eq!(Vec::from_iter(copy.keys()), ["a:1", "a:2"]);

    client.delete("a:1").await.unwrap();
    for key in ["a:3", "b:2"] {
        client.put(key, "new").await.unwrap();
    }
    let page = catch_up(&mut client.changes("a:").after(cursor), &mut copy).await;
    assert_eq!(page.keys.len(), 2);
    assert_eq!(copy, Values::from([("a:2".into(), "old".into()), ("a:3".into(), "new".into())]));
}

#[tokio::test]
async fn stream_without_values_reports_only_later_changes() {
    let (_node, client) = start_node().await;
    client.put("old", "1").await.unwrap();
    let mut pages = client.changes("").from_now().without_values().into_stream();
    assert_eq!(pages.next().await.unwrap().unwrap().keys, []);
    client.put("=new", "1").await.unwrap();
    let page = pages.next().await.unwrap().unwrap();
    assert_eq!((page.keys, page.entries.len()), (vec![Key::new("=new").unwrap()], 0));
}

#[tokio::test]
async fn every_page_has_a_cursor_that_skips_no_key() {
    let (_node, client) = start_node().await;
    let start = client.changes("").from_now().next_page().await.unwrap().cursor;
    client.put_many((0..100).map(|i| (format!("key {i}"), vec![0; 200_000]))).await;
    let mut changes = client.changes("").after(start.clone());
    let mut keys = 0;
    while keys < 100 {
        let page = changes.next_page().await.unwrap();
        keys += page.keys.len();
        assert!(page.keys.len() <= 20, "a page has about 4 MiB of values");
        assert_eq!((page.cursor == start, page.is_complete), (keys < 100, false));
    }
}

#[tokio::test]
async fn invalid_cursor_is_rejected_with_its_reason() {
    let (_node, client) = start_node().await;
    let (_other_node, other) = start_node().await;
    let cursor = client.changes("a").from_now().next_page().await.unwrap().cursor;
    let feeds = [
        (client.changes("a").after("nonsense"), "malformed"),
        (client.changes("a").after("x".repeat(70_000)), "malformed"),
        (client.changes("b").after(cursor.clone()), "another prefix"),
        (other.changes("a").after(cursor), "another cluster"),
    ];
    for (mut changes, expected) in feeds {
        let error = changes.next_page().await.unwrap_err();
        assert!(matches!(&error, Error::Server(ServerError::InvalidCursor { reason }) if reason.contains(expected)));
    }
}
