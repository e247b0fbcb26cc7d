//! The fields of linearizable keys through HTTP, the command line, the Redis protocol and dumps, on three nodes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value as Json, json};

use super::test_cluster::TestCluster;
use crate::http::assert_error;
use crate::redis::RedisClient;

fn cluster() -> TestCluster {
    TestCluster::new(3, &["--redis", "127.0.0.1:0", "--partitions", "16"])
}

#[test]
fn get_prints_the_entries_of_a_collection() {
    let cluster = cluster();
    let commands = [("ZADD s inf c 0.5 a -3 b", ":3"), ("LPUSH chat a \x1b a", ":3"), ("SADD tags y x y", ":2")];
    RedisClient::connect(cluster.node(0).redis()).check(&commands);
    assert_eq!(cluster.sloop(1, &["get", "=db0/chat"]).ok(), "a\n\\x1b\na\n");
    assert_eq!(cluster.sloop(1, &["get", "=db0/tags"]).ok(), "y\nx\n");
    let shown = cluster.node(1).get(&format!("/admin/contents?hex={}", hex::encode("=db0/chat"))).ok();
    let first = &shown["fields"][0]["values"][0]["valueBase64"];
    assert_eq!(json!([shown["redisType"], shown["length"], first]), json!(["list", 3, "YQ=="]));
    assert_eq!(cluster.sloop(1, &["get", "=db0/s"]).ok(), "b=-3\na=0.5\nc=inf\n");
}

#[test]
fn patches_and_redis_commands_share_a_hash() {
    let cluster = cluster();
    let mut redis = RedisClient::connect(cluster.node(0).redis());
    let patch = |body: Json| cluster.node(1).request("PATCH", "/kv/=db0/u", &[], body.to_string().as_bytes());
    redis.check(&[("HSET u z 1 old x name ada", ":3"), ("PEXPIREAT u 4000000000000", ":1")]);
    patch(json!({"set": {"city": "London"}, "remove": ["old"], "add": {"z": 2}})).ok();
    cluster.sloop(2, &["patch", "=db0/u", "--add", "a=-1", "--if-present"]).ok();
    redis.check(&[("HINCRBY u z 1", ":4"), ("HSTRLEN u city", ":6"), ("PEXPIRETIME u", ":4000000000000")]);
    assert_eq!(cluster.sloop(0, &["get", "=db0/u"]).ok(), "z=4\nname=ada\ncity=London\na=-1\n");
    let notes = cluster.sloop(0, &["get", "=db0/u", "--verbose"]).stderr;
    assert!(notes.contains("a quorum responded") && notes.contains("the fields expire at 2096"), "{notes}");

    patch(json!({"set": {"/w==": "v"}, "setBase64": {"": "/w=="}, "remove": ["YQ=="], "namesInBase64": true})).ok();
    let found = cluster.node(2).get("/kv/=db0/u").ok();
    assert_eq!(found["fields"], json!({"z": "4", "name": "ada", "city": "London"}));
    assert_eq!(json!([found["fieldsBase64"], found["binaryFields"]]), json!([{"": "/w=="}, {"/w==": "dg=="}]));
    assert_eq!(found["fieldsExpireAtMillis"], 4_000_000_000_000_u64);

    let dump = cluster.path("dump");
    std::fs::write(&dump, cluster.sloop(0, &["dump"]).ok()).unwrap();
    let names = ["eg==", "bmFtZQ==", "Y2l0eQ==", "", "/w=="];
    assert_eq!(patch(json!({"remove": names, "namesInBase64": true})).ok()["revision"], 0);
    redis.check(&[("EXISTS u", ":0")]);
    cluster.sloop(0, &["load", "--file", dump.to_str().unwrap()]).ok();
    let loaded = cluster.node(2).get("/kv/=db0/u").ok();
    assert!(["valueBase64", "fieldsExpireAtMillis"].iter().all(|name| loaded[name] == found[name]), "{loaded}");
}

#[test]
fn first_field_counts_if_a_put_has_stored_a_name_twice() {
    let cluster = cluster();
    let node = cluster.node(0);
    let twice = b"\xffsloop*4\r\n$1\r\na\r\n$1\r\n1\r\n$1\r\na\r\n$1\r\n\xff\r\n";
    let refused = node.request("PUT", "/kv/=db0/h", &[("Content-Type", "application/octet-stream")], twice);
    assert_eq!(refused.status, 400, "only a load stores an encoded value");
    let line = json!({"key": "=db0/h", "siblings": [{"valueBase64": BASE64.encode(twice)}]});
    let dump = format!("{}\n{line}\n{}\n", json!({"sloop": "dump", "format": 1}), json!({"keys": 1}));
    std::fs::write(cluster.path("dump"), dump).unwrap();
    cluster.sloop(0, &["load", "--file", cluster.path("dump").to_str().unwrap()]).ok();
    node.request("PATCH", "/kv/=db0/h", &[], br#"{"add": {"a": 10}}"#).ok();
    let found = node.get("/kv/=db0/h").ok();
    assert_eq!(json!([found["fields"], found["fieldsBase64"]]), json!([{"a": "11"}, null]));
    RedisClient::connect(node.redis()).check(&[("HINCRBY h a 1", ":12")]);
}

#[test]
fn conditions_decide_whether_a_patch_applies() {
    let cluster = cluster();
    let patch = |headers: &[(&str, &str)]| cluster.node(0).request("PATCH", "/kv/=s", headers, br#"{"add": {"n": 1}}"#);
    let (absent, present) = ([("If-None-Match", "*")], [("If-Match", "*"), ("X-Sloop-Ttl", "30m")]);
    assert_error(&patch(&present), 412, "the key has no value");
    assert_error(&cluster.node(1).request("PUT", "/kv/=s", &present, b"v"), 412, "the key has no value");
    let tag = format!("\"{}\"", patch(&absent).ok()["revision"]);
    assert_error(&patch(&absent), 412, "the key has a value");
    patch(&[("If-Match", &tag)]).ok();
    assert_error(&patch(&[("If-Match", &tag)]), 412, "has changed");
    assert!(patch(&present).ok()["expiresAtMillis"].is_u64());
    assert!(patch(&[]).ok()["expiresAtMillis"].is_u64());
    assert!(patch(&[("X-Sloop-Ttl", "never")]).ok()["expiresAtMillis"].is_null());

    for node in 0..3 {
        let added = cluster.node(node).request("PATCH", "/kv/=s", &[], br#"{"add": {"n": 10}, "opId": "a"}"#).ok();
        assert_eq!(added["deduplicated"], node > 0);
    }
    assert_eq!(cluster.node(2).get("/kv/=s").ok()["fields"], json!({"n": "15"}));
    assert_error(&cluster.node(0).request("PATCH", "/kv/k", &absent, br#"{"add": {"n": 1}}"#), 400, "linearizable");
}

#[test]
fn rejected_patch_changes_nothing() {
    let cluster = cluster();
    let node = cluster.node(0);
    // With an ID, the replicas store the rejection.
    let patch = |path, id: &str, body: &Json| {
        node.request("PATCH", path, &[("X-Sloop-Op-Id", id)], body.to_string().as_bytes())
    };
    let mut fields: serde_json::Map<_, _> = (0..1_022).map(|i| (i.to_string(), json!("text"))).collect();
    fields.insert("max".to_owned(), json!(i64::MAX.to_string()));
    fields.insert("long name".repeat(100), json!("x".repeat(6 << 20)));
    let revision = patch("/kv/=h", "create", &json!({"set": fields})).ok()["revision"].clone();
    for (body, message) in [
        (json!({"set": {"0": "new"}, "add": {"1": 1}}), "not a decimal"),
        (json!({"set": {"0": "new"}, "add": {"max": 1}}), "overflow"),
        (json!({"set": {"0": "x".repeat(5 << 20)}}), "more than 10485760 bytes"),
    ] {
        assert_error(&patch("/kv/=h", message, &body), 409, message);
        assert_error(&patch("/kv/=h", message, &body), 409, message);
    }
    let found = node.get("/kv/=h").ok();
    assert!(found["revision"] == revision && found["fields"] == json!(fields));

    patch("/kv/=h", "grow", &json!({"set": {"one more": "v"}})).ok();
    assert_eq!(node.get("/kv/=h").ok()["fields"].as_object().unwrap().len(), 1_025);

    node.put("=text", "kept");
    assert_error(&patch("/kv/=text", "1", &json!({"remove": ["f"]})), 409, "does not consist of fields");
    assert_eq!(node.values("=text"), ["kept"]);
}
