//! Tests `GET /changes`.

use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::message::{CatchUpStatus, ChangedKeys, ListChanges, Outcome, Reply, Request};
use sloop_wire::types::Key;

use super::*;

/// Starts a node whose workers respond to requests for changes with `handler`.
fn feed(handler: impl Fn(ListChanges) -> Outcome + Send + 'static) -> TestServer {
    let workers = testing::scripted_workers(move |request| match request {
        Request::Changes(listing) => handler(listing),
        other => panic!("{other:?}"),
    });
    TestServer::with_node(NodeContext { workers, ..testing::node(None).0 }, None)
}

fn changed(keys: &[&[u8]], cursor: &str, has_more: bool) -> ChangedKeys {
    let keys = keys.iter().map(|key| Key::new(key).unwrap()).collect();
    ChangedKeys { keys, cursor: cursor.to_owned(), has_more, ..ChangedKeys::default() }
}

#[tokio::test]
async fn only_the_first_request_starts_to_catch_up() {
    let server = feed(|listing| {
        assert!(listing.is_catching_up());
        let (cursor, has_more, is_done, waiting_for) = match (&*listing.cursor, listing.starts_catch_up()) {
            ("saved", true) => ("one", true, false, vec![]),
            ("one", false) => ("two", false, false, vec!["n2".to_owned()]),
            ("two", false) => ("three", false, true, vec![]),
            other => panic!("{other:?}"),
        };
        let catch_up = Some(CatchUpStatus { is_done, progress: 0, waiting_for });
        Ok(Reply::Changes(ChangedKeys { catch_up, ..changed(&[], cursor, has_more) }))
    });
    let page = server.get("/changes?cursor=saved&catch_up=start").await.json();
    assert_eq!((&page["caughtUp"], &page["waitingFor"]), (&json!(false), &json!(["n2"])));
    assert_eq!(server.get("/changes?cursor=two&catch_up=continue").await.json()["caughtUp"], true);
    assert_eq!(server.get("/changes?cursor=two&catch_up=yes").await.status, 400);
}

#[tokio::test]
async fn responses_are_merged_until_the_feed_has_no_more() {
    let server = feed(|listing| {
        assert_eq!(listing.prefix, b"a \xff"[..]);
        Ok(Reply::Changes(match &*listing.cursor {
            "" => changed(&[], "first", true),
            "first" => changed(&[b"a \xff1"], "one", true),
            "one" => changed(&[], "two", true),
            "two" => changed(&[b"a \xff1", b"a \xff2"], "three", false),
            "now" => ChangedKeys { unresponsive: 1, quorum: 2, ..changed(&[], "three", false) },
            other => panic!("{other}"),
        }))
    });

    let page = server.get("/changes?prefix=a+%ff").await.json();
    assert_eq!(page, json!({"keys": [], "cursor": "first", "complete": false, "more": true, "quorum": null}));

    let page = server.get("/changes?prefix=a+%ff&cursor=first").await;
    let keys =
        json!([{"key": "a \u{fffd}1", "keyBase64": "YSD/MQ=="}, {"key": "a \u{fffd}2", "keyBase64": "YSD/Mg=="}]);
    assert_eq!(page.json(), json!({"keys": keys, "cursor": "three", "complete": true, "more": false, "quorum": null}));
    assert_eq!(page.header("cache-control"), "no-store");

    let page = server.get("/changes?prefix=a+%ff&cursor=now").await.json();
    assert_eq!(page, json!({"keys": [], "cursor": "three", "complete": false, "more": false, "quorum": 2}));
}

#[tokio::test]
async fn endless_feed_is_cut_by_keys_or_by_time() {
    let server = feed(|listing| {
        let start: usize = listing.cursor.parse().unwrap();
        let end = if listing.prefix.is_empty() { start + 600 } else { start };
        let keys = (start..end).map(|index| Key::new(index.to_string()).unwrap()).collect();
        Ok(Reply::Changes(ChangedKeys { keys, ..changed(&[], &end.to_string(), true) }))
    });
    for (path, count) in [("/changes?cursor=0", 1_200), ("/changes?cursor=0&prefix=none", 0)] {
        let page = server.get(path).await.json();
        assert_eq!((page["keys"].as_array().unwrap().len(), &page["cursor"]), (count, &json!(count.to_string())));
        assert_eq!((&page["more"], &page["complete"]), (&json!(true), &json!(false)));
    }
}

#[tokio::test]
async fn prefix_longer_than_a_key_is_rejected() {
    let server = TestServer::start(None).await;
    for path in ["/changes", "/kv/"] {
        let path = format!("{path}?prefix={}", "x".repeat(MAX_KEY_BYTES));
        assert_eq!(server.get(&path).await.status, StatusCode::OK);
        server.get(&format!("{path}x")).await.assert_error(StatusCode::BAD_REQUEST, "the prefix has 1041 bytes");
    }
}

#[tokio::test]
async fn error_is_reported_only_without_progress() {
    let server = feed(|listing| match &*listing.cursor {
        "new" => Ok(Reply::Changes(changed(&[b"a"], "old", true))),
        "old" => Err(ServerError::CursorExpired),
        "off" => Err(ServerError::ChangesDisabled { reason: "set change_retention".to_owned() }),
        _ => Err(ServerError::InvalidCursor { reason: "it is malformed".to_owned() }),
    });
    let page = server.get("/changes?cursor=new").await.json();
    assert_eq!((&page["keys"][0]["key"], &page["cursor"], &page["more"]), (&json!("a"), &json!("old"), &json!(true)));

    server.get("/changes?cursor=old").await.assert_error(StatusCode::GONE, "cursor");
    server.get("/changes?cursor=off").await.assert_error(StatusCode::CONFLICT, "change_retention");
    server.get("/changes?cursor=%ff").await.assert_error(StatusCode::BAD_REQUEST, "malformed");
    server.get("/changes?r=1").await.assert_error(StatusCode::BAD_REQUEST, "unknown parameter");
}
