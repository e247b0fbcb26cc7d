//! Tokens whose rights are limited, on every path.

use std::sync::atomic::{AtomicU64, Ordering};

use metrics::Counter;
use sloop_runtime::net::auth::{Authenticator, Grant, TokenHash};

use super::topology::plan;
use super::*;

/// Paths that every valid token opens, because they say nothing about keys or the cluster.
const OPEN_TO_TOKENS: [&str; 2] = ["/admin/info", "/admin/openapi.json"];

/// A node that admits these tokens, each with its rights and one prefix of keys. Its membership obeys every order. The
/// number counts refusals.
fn node(tokens: &[(&str, &str, &str)]) -> (NodeContext, Arc<AtomicU64>) {
    let grant = |(name, rights, prefix): &(&str, &str, &str)| Grant {
        name: (*name).to_owned(),
        token: TokenHash::of(name.as_bytes()),
        permissions: rights.parse().unwrap(),
        prefixes: if prefix.is_empty() { vec![] } else { vec![prefix.as_bytes().to_vec()] },
    };
    let denied = Arc::new(AtomicU64::new(0));
    let guard = Authenticator::new(tokens.iter().map(grant), None, |_| Counter::from_arc(Arc::clone(&denied)));
    let orders = fake_membership(|_| Ok(Box::new(plan())));
    (NodeContext { authenticator: watch::channel(guard).1, admin_commands: orders, ..testing::node(None).0 }, denied)
}

#[tokio::test]
async fn a_token_for_some_keys_opens_no_other_path() {
    let (node, denied) = node(&[("shop", "read,write", "cart:")]);
    let server = TestServer::with_node(node, Some("shop"));
    let mut refused = 0;
    for (path, ..) in routes() {
        if PUBLIC_PATHS.contains(&path) || OPEN_TO_TOKENS.contains(&path) || path.ends_with('/') {
            continue;
        }
        let path = path.replace("{*key}", "k");
        for method in [Method::GET, Method::PUT, Method::POST, Method::DELETE] {
            let response =
                server.send(method.clone(), &path, &[("content-type", "application/octet-stream")], "{}").await;
            if response.status != StatusCode::METHOD_NOT_ALLOWED {
                assert_eq!(response.status, StatusCode::FORBIDDEN, "{method} {path}");
                assert!(response.error().starts_with("not allowed: the token \"shop\""), "{}", response.error());
                refused += 1;
            }
        }
    }
    assert_eq!(denied.load(Ordering::Relaxed), refused);
    assert_eq!(server.put_text("/kv/cart:1", "hi").await.status, StatusCode::OK);
    assert_eq!(server.get("/debug/siblings/cart:1").await.status, StatusCode::OK);
    assert_eq!(server.get("/kv/?prefix=cart:").await.json()["keys"][0]["key"], json!("cart:1"));
    assert_eq!(server.get("/kv/?prefix=cart").await.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn each_right_opens_its_own_paths() {
    let (node, _) = node(&[("prometheus", "metrics", ""), ("ops", "admin", ""), ("backup", "admin,read", "")]);
    let paths = [
        (Method::GET, "/metrics"),
        (Method::GET, "/admin/cluster"),
        (Method::POST, "/admin/cluster/commit"),
        (Method::GET, "/admin/copies/k"),
        (Method::PUT, "/kv/k"),
    ];
    for (token, opened) in [("prometheus", 2), ("ops", 3), ("backup", 4)] {
        let server = TestServer::with_node(node.clone(), Some(token));
        for (at, (method, path)) in paths.iter().enumerate() {
            let response =
                server.send(method.clone(), path, &[("content-type", "application/octet-stream")], "{}").await;
            let expected = if at < opened { StatusCode::OK } else { StatusCode::FORBIDDEN };
            assert_eq!(response.status, expected, "{token}: {method} {path}");
        }
    }
}

#[tokio::test]
async fn another_node_passes_on_the_order_for_a_scrub_and_gives_no_other_order() {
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
