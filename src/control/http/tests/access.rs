//! Tests the permissions of access tokens on every route.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::Counter;
use sloop_runtime::net::auth::{Authenticator, Grant, TokenHash};

use super::topology::plan;
use super::*;

/// Paths that any valid token may read, because they reveal nothing about keys or the cluster.
const UNRESTRICTED_PATHS: [&str; 2] = ["/admin/info", "/admin/openapi.json"];

/// Creates a node with these access tokens, each given as name, permissions and key prefix. Its membership task accepts
/// every command. Also returns a counter of denied requests.
pub(super) fn node(tokens: &[(&str, &str, &str)]) -> (NodeContext, Arc<AtomicU64>) {
    let grant = |(name, permissions, prefix): &(&str, &str, &str)| Grant {
        name: (*name).to_owned(),
        token: TokenHash::of(name.as_bytes()),
        permissions: permissions.parse().unwrap(),
        prefixes: if prefix.is_empty() { vec![] } else { vec![prefix.as_bytes().to_vec()] },
    };
    let denied = Arc::new(AtomicU64::new(0));
    let authenticator = Authenticator::new(tokens.iter().map(grant), None, |_| Counter::from_arc(denied.clone()));
    let admin_commands = fake_membership(|_| Ok(Box::new(plan())));
    (NodeContext { authenticator: watch::channel(authenticator).1, admin_commands, ..testing::node(None).0 }, denied)
}

#[tokio::test]
async fn prefix_token_is_denied_everywhere_else() {
    let (node, denied) = node(&[("shop", "read,write", "cart:")]);
    let server = TestServer::with_node(node, Some("shop"));
    let mut rejected = 0;
    for path in served_paths() {
        if PUBLIC_PATHS.contains(&path) || UNRESTRICTED_PATHS.contains(&path) || path.ends_with('/') {
            continue;
        }
        // A batch is denied key by key.
        if path == "/batch/get" {
            continue;
        }
        let path = path.replace("{*key}", "k").replace("/contents", "/contents?hex=6b");
        for method in [Method::GET, Method::PUT, Method::POST, Method::DELETE] {
            let is_edit = method == Method::POST && path.starts_with("/kv/");
            let (path, body) = if is_edit { (format!("{path}?add=1"), "") } else { (path.clone(), "{}") };
            let response =
                server.send(method.clone(), &path, &[("content-type", "application/octet-stream")], body).await;
            if response.status != StatusCode::METHOD_NOT_ALLOWED {
                assert_eq!(response.status, StatusCode::FORBIDDEN, "{method} {path}");
                assert!(response.error().starts_with("permission denied: the token \"shop\""), "{}", response.error());
                rejected += 1;
            }
        }
    }
    assert_eq!(denied.load(Ordering::Relaxed), rejected);
    assert_eq!(server.put_text("/kv/cart:1", "hi").await.status, StatusCode::OK);
    assert_eq!(server.get("/debug/siblings/cart:1").await.status, StatusCode::OK);
    assert_eq!(server.get("/kv/?prefix=cart:").await.json()["keys"][0]["key"], json!("cart:1"));
    assert_eq!(server.get("/kv/?prefix=cart").await.status, StatusCode::FORBIDDEN);
    assert_eq!(server.get("/changes?prefix=cart:").await.status, StatusCode::OK);
    assert_eq!(server.get("/changes?prefix=cart").await.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn batch_needs_only_the_read_permission_for_each_key() {
    let (node, _) = node(&[("reader", "read", "cart:"), ("writer", "write", "")]);
    let writer = TestServer::with_node(node, Some("writer"));
    writer.put_text("/kv/cart:1", "hi").await;
    writer.put_text("/kv/secret", "hi").await;
    let keys = json!({"keys": ["cart:1", "secret"]});

    writer.post("/batch/get", &keys).await.assert_error(StatusCode::FORBIDDEN, "the permission \"read\"");
    let results = &writer.with_token(Some("reader")).post("/batch/get", &keys).await.json()["results"];
    assert_eq!(results[0]["valueBase64"], json!("aGk="));
    assert_eq!((&results[1]["status"], &results[1]["found"]), (&json!(403), &Json::Null));
}

#[tokio::test]
async fn each_permission_allows_only_its_routes() {
    let (node, _) = node(&[("prometheus", "metrics", ""), ("ops", "admin", ""), ("backup", "admin,read", "")]);
    let paths = [
        (Method::GET, "/metrics"),
        (Method::GET, "/admin/cluster"),
        (Method::POST, "/admin/cluster/commit"),
        (Method::GET, "/admin/copies/k"),
        (Method::PUT, "/kv/k"),
    ];
    for (token, allowed) in [("prometheus", 2), ("ops", 3), ("backup", 4)] {
        let server = TestServer::with_node(node.clone(), Some(token));
        for (i, (method, path)) in paths.iter().enumerate() {
            let response =
                server.send(method.clone(), path, &[("content-type", "application/octet-stream")], "{}").await;
            let expected = if i < allowed { StatusCode::OK } else { StatusCode::FORBIDDEN };
            assert_eq!(response.status, expected, "{token}: {method} {path}");
        }
    }
}

#[tokio::test]
async fn keys_view_needs_only_the_read_permission_for_the_key() {
    let (node, _) = node(&[("reader", "read", "cart:")]);
    let server = TestServer::with_node(node, Some("reader"));
    for path in ["/admin/contents", "/admin/copies/"] {
        for (key, status) in [("cart:1", StatusCode::OK), ("secret", StatusCode::FORBIDDEN)] {
            assert_eq!(server.get(&format!("{path}?hex={}", hex::encode(key))).await.status, status, "{path} {key}");
        }
    }
}

#[tokio::test]
async fn node_token_may_only_forward_a_scrub() {
    let server = TestServer::start(Some("secret")).await;
    let other = server.with_token(None);
    for (path, status) in [("/admin/node/scrub", StatusCode::OK), ("/admin/scrub", StatusCode::FORBIDDEN)] {
        let token = server.node.authenticator.borrow().node_token(path).unwrap();
        let bearer = format!("Bearer {token}");
        let response = other.send(Method::POST, path, &[("authorization", bearer.as_str())], "{}").await;
        assert_eq!(response.status, status, "{path}");
    }
}

#[tokio::test]
async fn merkle_snapshots_need_admin_on_all_keys() {
    let (node, _) = node(&[("prometheus", "metrics,read", ""), ("tenant", "admin", "cart:"), ("ops", "admin", "")]);
    for (token, is_forbidden) in [("prometheus", true), ("tenant", true), ("ops", false)] {
        let response =
            TestServer::with_node(node.clone(), Some(token)).get("/admin/anti-entropy/merkle-snapshot").await;
        assert_eq!(response.status == StatusCode::FORBIDDEN, is_forbidden, "{token}");
    }
}
