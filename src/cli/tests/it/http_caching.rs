//! Entity tags, conditional requests and cache headers.

use crate::harness::{NodeBuilder, Reply, TestNode, eventually};

const RAW: (&str, &str) = ("Accept", "application/octet-stream");

fn get(node: &TestNode, headers: &[(&str, &str)]) -> Reply {
    node.request("GET", "/kv/k", headers, b"")
}

#[test]
fn reads_are_revalidated_with_their_etag() {
    let node = NodeBuilder::new().start();
    assert_eq!(get(&node, &[("If-None-Match", "*")]).status, 404);
    let written = node.request("PUT", "/kv/k", &[], b"one");
    let json = get(&node, &[]);
    let raw = get(&node, &[RAW]);
    let tag = &json.headers["etag"];
    assert_eq!(&written.headers["etag"], tag);
    assert_ne!(&raw.headers["etag"], tag, "each representation has its own tag");

    for condition in [tag.clone(), format!("W/{tag}"), format!("\"other\", {tag}"), "*".to_owned()] {
        for method in ["GET", "HEAD"] {
            let cached = node.request(method, "/kv/k", &[("If-None-Match", &condition)], b"");
            assert_eq!((cached.status, cached.body.len()), (304, 0), "{method} {condition}");
            for header in ["etag", "cache-control", "vary"] {
                assert_eq!(cached.headers[header], json.headers[header], "{header}");
            }
            assert_eq!(cached.headers.get("content-length"), None, "{method} {condition}");
        }
    }
    assert_eq!(get(&node, &[RAW, ("If-None-Match", tag)]).body, b"one");
    assert_eq!(get(&node, &[("If-Match", tag)]).status, 200);

    node.put("k", "two");
    assert_eq!(get(&node, &[("If-None-Match", tag)]).status, 200);
    assert_eq!(get(&node, &[("If-Match", tag)]).status, 412);
    for header in ["If-None-Match", "If-Modified-Since", "If-Unmodified-Since", "If-Range", "Range"] {
        for path in ["/kv/k", "/admin/info", "/metrics", "/health/live", "/"] {
            assert_eq!(node.request("GET", path, &[(header, "nonsense")], b"").status, 200, "{header} {path}");
        }
    }
}

#[test]
fn cache_headers_prevent_stale_responses() {
    let node = NodeBuilder::new().start();
    node.put("k", "one");
    let found = get(&node, &[]);
    assert_eq!((found.headers["cache-control"].as_str(), found.headers["vary"].as_str()), ("no-cache", "Accept"));
    for path in ["/kv/absent", "/kv/?prefix=%7Bt%7D", "/kv/k?r=0", "/health/ready", "/admin/info", "/nowhere", "/"] {
        assert_eq!(node.get(path).headers["cache-control"], "no-store", "{path}");
    }
}

#[test]
fn write_precondition_needs_the_current_strong_etag() {
    let node = NodeBuilder::new().start();
    let put = |tag: &str| node.request("PUT", "/kv/=k", &[("If-Match", tag)], b"new");
    let other_tag = node.request("PUT", "/kv/other", &[], b"one").headers["etag"].clone();
    node.put("=k", "one");
    for headers in [&[][..], &[RAW]] {
        let tag = node.request("GET", "/kv/=k", headers, b"").headers["etag"].clone();
        for wrong in [&format!("W/{tag}"), &other_tag, "\"text\"", "\"1\"", "\"\""] {
            assert_eq!(put(wrong).status, 412, "{wrong}");
        }
        let written = put(&tag);
        assert_eq!((written.status, put(&tag).status), (200, 412));
        assert_eq!(put(&written.headers["etag"]).status, 200);
    }
}

#[test]
fn etag_changes_when_sibling_expires() {
    let node = NodeBuilder::new().start();
    node.put("k", "lasting");
    node.request("PUT", "/kv/k", &[("X-Sloop-Context", "none"), ("X-Sloop-Ttl", "1s")], b"brief").ok();
    let cached = get(&node, &[RAW]);
    eventually("the sibling expires", || node.values("k") == ["lasting"]);
    let revalidated = get(&node, &[RAW, ("If-None-Match", &cached.headers["etag"])]);
    let body = if revalidated.status == 304 { cached.body } else { revalidated.body };
    assert_eq!(body, b"lasting");
}
