//! Tests the reporting of skewed partitions and hot keys. A key is shown only if the caller's token may read it.

use sloop_client::ClientConfig;

use super::test_cluster::TestCluster;
use crate::command::{Run, sloop};
use crate::harness::eventually;
use crate::machine::runtime;

const TAG: &str = r#"{"filter":{"type":"js"}"#;

#[test]
fn hotspots_are_reported_according_to_permissions() {
    let mut cluster = TestCluster::new(2, &[]);
    let acl = cluster.path("acl");
    let add_token =
        |options: &[&str]| sloop(&["token", "add"]).args(options).arg("--file").arg(&acl).run().ok().trim().to_owned();
    let admin = add_token(&["admin", "--rights", "admin,read,write"]);
    let monitor = add_token(&["monitor", "--rights", "metrics"]);
    let shop = add_token(&["shop", "--rights", "metrics,read", "--prefix", "cart:"]);
    cluster.set_flags(&["--acl-file", acl.to_str().unwrap()]);
    for index in 0..2 {
        cluster.stop(index);
        cluster.start(index);
    }
    let run = |command: &str, token: &str| {
        let output = cluster.sloop(0, &["cluster", "--token", token, command]);
        output.stdout + &output.stderr
    };

    runtime().block_on(async {
        // The commands below query the other node.
        let mut config = ClientConfig::new(cluster.node(1).addr.to_string());
        config.set_token(&admin).unwrap();
        let client = config.connect().await.unwrap();
        for written in client.put_many((0..200).map(|id| (format!("cache:{TAG},\"id\":{id}}}"), "v"))).await {
            written.unwrap();
        }
        // A batch would merge the gets of a key.
        for key in ["secret:1", "secret:1", "secret:1", "cart:1"].repeat(500) {
            client.get(key).await.unwrap();
        }
    });

    eventually("the status names the tag", || run("status", &admin).contains(&format!("share the tag {TAG}.")));
    let all = run("hotspots", &admin);
    assert!(all.lines().nth(1).unwrap().ends_with("  secret:1") && all.contains("  cart:1\n"), "{all}");
    let some = run("hotspots", &shop);
    assert!(some.contains("  cart:1\n") && !some.contains("secret") && !some.contains("filter"), "{some}");
    let none = run("hotspots", &monitor) + &run("status", &monitor);
    assert!(none.contains("with 200 keys") && none.contains("(hidden"), "{none}");
    assert!(!["secret", "cart", "filter"].iter().any(|name| none.contains(name)), "{none}");
}
