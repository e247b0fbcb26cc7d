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
        assert!(page.keys.len() <= 40, "a page has less than twice 4 MiB of values");
        assert_eq!((page.cursor == start, page.is_complete), (keys < 100, false));
    }
}

#[tokio::test]
async fn page_stays_small_when_large_values_follow_small_ones() {
    let (_node, client) = start_node().await;
    let mut changes = client.changes("").from_now();
    changes.next_page().await.unwrap();
    client.put_many((0..1_008).map(|i| (format!("account:{i}"), "small"))).await;
    catch_up(&mut changes, &mut Values::new()).await;
    client.put_many((0..500).map(|i| (format!("account:{i}"), "small"))).await;
    client.put_many((0..60).map(|i| (format!("photo:{i}"), vec![0; 1 << 20]))).await;
    let mut photos = 0;
    while photos < 60 {
        let keys = changes.next_page().await.unwrap().keys;
        let count = keys.iter().filter(|key| key.as_bytes().starts_with(b"photo")).count();
        assert!(count <= 16, "a page has {count} MiB");
        photos += count;
    }
}

#[tokio::test]
async fn each_call_to_catch_up_is_answered_once_and_after_the_earlier_writes() {
    let (_node, client) = start_node().await;
    let mut changes = client.changes("").from_now();
    assert!(!changes.next_page().await.unwrap().is_proven);
    client.put_many((0..2_000).map(|i| (format!("key {i}"), "1"))).await;
    changes.catch_up();
    assert!(!changes.next_page().await.unwrap().is_caught_up);

    // The rest of the backlog has been reported already, and says nothing about this write.
    client.put("later", "1").await.unwrap();
    changes.catch_up();
    let mut keys = Vec::new();
    loop {
        let page = changes.next_page().await.unwrap();
        keys.extend(page.keys);
        assert_eq!(page.is_proven, page.is_caught_up);
        if page.is_proven {
            break;
        }
    }
    assert!(keys.contains(&Key::new("later").unwrap()));
    assert!(!changes.next_page().await.unwrap().is_proven);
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
