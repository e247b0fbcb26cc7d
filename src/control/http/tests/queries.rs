//! Tests ranges, listings with values, and the conditions and counts of patches.

use super::*;

async fn patch(server: &TestServer, key: &str, body: Json) -> HttpResponse {
    server.send(Method::PATCH, &format!("/kv/{key}"), &[], body.to_string()).await
}

/// Follows the cursor of a listing, and returns its pages.
async fn pages(server: &TestServer, query: &str) -> Vec<Vec<Json>> {
    let (mut pages, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = server.get(&format!("/kv/?{query}{cursor}")).await.json();
        pages.push(page["keys"].as_array().unwrap_or_else(|| panic!("{page}")).clone());
        let Some(next) = page["next"].as_str() else { return pages };
        cursor = format!("&cursor={next}");
    }
}

#[tokio::test]
async fn range_has_full_pages_in_either_direction() {
    let server = TestServer::start(None).await;
    for prefix in ["%7Bann%7D/", "=%7Bann%7D/"] {
        for day in 1..=8 {
            server.put_text(&format!("/kv/{prefix}{day}"), "order").await;
        }
        server.delete(&format!("/kv/{prefix}5")).await;
        for (range, expected) in [
            ("reverse=true".to_owned(), "876 432 1"),
            (format!("start={prefix}2&end={prefix}8"), "234 67"),
            (format!("start={prefix}2&end={prefix}8&reverse=true"), "764 32"),
            ("start=!&end=&reverse=false".to_owned(), "123 467 8"),
            (format!("start={prefix}4&end={prefix}4"), ""),
        ] {
            for values in [false, true] {
                let day = |entry: &Json| entry["key"].as_str().unwrap().chars().next_back().unwrap();
                let pages = pages(&server, &format!("prefix={prefix}&{range}&limit=3&values={values}")).await;
                let days = Vec::from_iter(pages.iter().map(|page| String::from_iter(page.iter().map(day))));
                assert_eq!(days.join(" "), expected, "{range}");
            }
        }
    }
    for range in ["reverse=true", "start=a", "end=a"] {
        server.get(&format!("/kv/?prefix=%7Bann&{range}")).await.assert_error(StatusCode::BAD_REQUEST, "hash tag");
    }
    let long = format!("/kv/?prefix=%7Ba%7D&end={}", "a".repeat(1_041));
    server.get(&long).await.assert_error(StatusCode::BAD_REQUEST, "the end has 1041 bytes");
}

#[tokio::test]
async fn listed_values_are_those_of_gets() {
    let server = TestServer::start(None).await;
    for kind in ["", "="] {
        server.put_text(&format!("/kv/{kind}small"), "1").await;
        server.put_text(&format!("/kv/{kind}large"), &"x".repeat(40_000)).await;
        patch(&server, &format!("{kind}fields"), json!({"set": {"a": "1"}, "add": {"n": 2}})).await;
    }
    let entries = pages(&server, "values=true&limit=4").await.concat();
    assert_eq!(entries.len(), 6);
    for entry in entries {
        let mut expected = server.get(&format!("/kv/{}", entry["key"].as_str().unwrap())).await.json();
        for name in ["key", "keyBase64", "answeredBy"] {
            expected[name] = entry[name].clone();
        }
        assert_eq!(entry, expected);
    }
}

#[tokio::test]
async fn page_with_large_values_ends_early() {
    let server = TestServer::start(None).await;
    // Fields count at nine times their size, which is cheaper to test than values.
    for n in 0..3 {
        patch(&server, &format!("=%7Bt%7D{n}"), json!({"set": {"a": "x".repeat(1_000_000)}})).await;
    }
    let pages = pages(&server, "prefix==%7Bt%7D&values=true&reverse=true").await;
    assert!(pages[0].len() < 3);
    assert!(pages.iter().flatten().map(|entry| &entry["key"]).eq(["={t}2", "={t}1", "={t}0"]));
}

#[tokio::test]
async fn conditional_patch_reports_counts_or_fields() {
    let server = TestServer::start(None).await;
    patch(&server, "=item", json!({"set": {"left": "2", "name": "hat"}})).await;
    let buy = |id: &str| json!({"if": {"left": {">=": 1}, "gone": {"exists": false}}, "add": {"left": -1}, "opId": id});
    for (id, left, is_repeat) in [("a", "1", false), ("b", "0", false), ("a", "1", true)] {
        let sold = patch(&server, "=item", buy(id)).await.json();
        assert_eq!((&sold["fields"], &sold["deduplicated"]), (&json!({"left": left}), &json!(is_repeat)));
    }
    let refused = patch(&server, "=item", buy("c")).await;
    refused.assert_error(StatusCode::PRECONDITION_FAILED, "the condition does not hold");
    assert_eq!((&refused.json()["fields"], &refused.json()["settled"]), (&json!({"left": "0"}), &json!(true)));
    assert_eq!(refused.header("etag"), server.get("/kv/=item").await.header("etag"));

    patch(&server, "=item", json!({"replace": true, "add": {"left": 5}})).await;
    assert_eq!(server.get("/kv/=item").await.json()["fields"], json!({"left": "5"}));
    assert_eq!(patch(&server, "=item", buy("c")).await.json(), refused.json());
    let deleted = patch(&server, "=item", json!({"replace": true, "if": {"left": {"=": "5"}}})).await;
    assert_eq!(deleted.json()["revision"], 0);
    assert_eq!(patch(&server, "=item", buy("d")).await.json()["fields"], json!({}));
}

#[tokio::test]
async fn names_of_a_condition_can_be_in_base64() {
    let server = TestServer::start(None).await;
    let once = json!({"namesInBase64": true, "if": {"/w==": {"exists": false}}, "add": {"/w==": 1}});
    for status in [StatusCode::OK, StatusCode::PRECONDITION_FAILED] {
        let response = patch(&server, "=k", once.clone()).await;
        assert_eq!((response.status, &response.json()["binaryFields"]), (status, &json!({"/w==": "MQ=="})));
    }
}

#[tokio::test]
async fn name_with_many_tests_is_rejected_before_it_is_decoded() {
    let server = TestServer::start(None).await;
    let (name, tests) = ("!".repeat(100_000), vec![r#""exists": true"#; 1_000].join(","));
    let body = format!(r#"{{"namesInBase64": true, "if": {{"{name}": {{{tests}}}}}, "replace": true}}"#);
    server.send(Method::PATCH, "/kv/=k", &[], body).await.assert_error(StatusCode::CONFLICT, "100000000 bytes");
}

#[tokio::test]
async fn invalid_conditional_patches_write_nothing() {
    let server = TestServer::start(None).await;
    server.put_text("/kv/=text", "text").await;
    let missing = json!({"a": {"exists": false}});
    for (key, body, status, error) in [
        ("k", json!({"if": missing, "set": {"a": "1"}}), StatusCode::BAD_REQUEST, "needs a linearizable key"),
        ("k", json!({"replace": true, "set": {"a": "1"}}), StatusCode::BAD_REQUEST, "needs a linearizable key"),
        ("=k", json!({"if": missing}), StatusCode::BAD_REQUEST, "the patch is empty"),
        ("=k", json!({"if": [], "set": {"a": "1"}}), StatusCode::BAD_REQUEST, "is empty"),
        ("=text", json!({"if": missing, "set": {"a": "1"}}), StatusCode::CONFLICT, "does not consist of fields"),
        ("=text", json!({"replace": true}), StatusCode::CONFLICT, "does not consist of fields"),
    ] {
        patch(&server, key, body).await.assert_error(status, error);
    }
    assert_eq!(pages(&server, "").await.concat().len(), 1);
}
