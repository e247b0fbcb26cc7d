//! Skewed data and hot keys are named, but only to tokens that may see them.

use sloop_client::ClientConfig;

use super::clients::runtime;
use super::test_cluster::{Fleet, Kind};
use crate::harness::{SLOOP, eventually};

const TAG: &str = r#"{"filter":{"type":"js"}"#;

#[test]
fn the_largest_partition_and_the_hottest_keys_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let acl = dir.path().join("acl");
    let add_token = |options: &[&str]| {
        let mut command = std::process::Command::new(SLOOP);
        let output = command.args(["token", "add"]).args(options).arg("--file").arg(&acl).output().unwrap();
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let admin = add_token(&["admin", "--rights", "admin,read,write"]);
    let monitor = add_token(&["monitor", "--rights", "metrics"]);
    let shop = add_token(&["shop", "--rights", "metrics,read", "--prefix", "cart:"]);
    let mut fleet = Fleet::of(2, Kind::Plain, &[]);
    fleet.set(&["--acl-file", acl.to_str().unwrap()]);
    for at in 0..2 {
        fleet.stop(at);
        fleet.start(at);
    }
    let cluster = |command: &str, token: &str| {
        let output = fleet.sloop(0, &["cluster", "--token", token, command]);
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };

    runtime().block_on(async {
        // The commands ask the other node.
        let mut options = ClientConfig::new(fleet.address(1).to_string());
        options.set_token(&admin).unwrap();
        let client = options.connect().await.unwrap();
        for written in client.put_many((0..200).map(|id| (format!("cache:{TAG},\"id\":{id}}}"), "v"))).await {
            written.unwrap();
        }
        for _ in 0..10 {
            client.get_many(["secret:1", "secret:1", "secret:1", "cart:1"].repeat(50)).await;
        }
    });

    eventually("the status names the tag", || cluster("status", &admin).contains(&format!("share the tag {TAG}.")));
    let all = cluster("hotspots", &admin);
    assert!(all.lines().nth(1).unwrap().ends_with("  secret:1") && all.contains("  cart:1\n"), "{all}");
    let some = cluster("hotspots", &shop);
    assert!(some.contains("  cart:1\n") && !some.contains("secret") && !some.contains("filter"), "{some}");
    let none = cluster("hotspots", &monitor) + &cluster("status", &monitor);
    assert!(none.contains("with 200 keys") && none.contains("(hidden"), "{none}");
    assert!(!["secret", "cart", "filter"].iter().any(|name| none.contains(name)), "{none}");
}
