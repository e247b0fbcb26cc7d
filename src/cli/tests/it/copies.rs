//! Backup jobs and mirrors, run as processes.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::UNIX_EPOCH;

use rustix::process::{Pid, Signal, kill_process};
use sloop_client::ClientConfig;
use sloop_wire::limits::MAX_BATCH_KEYS;

use crate::command::{Finished, Run, sloop};
use crate::harness::{NodeBuilder, TestNode, eventually};
use crate::machine::{runtime, temp_dir};

const FEED: [&str; 2] = ["--change-retention", "1h"];
const LAST_BACKUP: &str = "sloop_last_backup_timestamp_seconds";

/// Writes many more bytes than a pipe holds.
fn fill(node: &TestNode) {
    for key in 0..40 {
        node.put(&format!("item:{key}"), &"x".repeat(20_000));
    }
}

#[test]
fn metric_has_the_time_of_the_last_backup_of_all_keys() {
    let dir = temp_dir();
    let builder = NodeBuilder::new();
    let node = builder.start();
    node.put("item:1", "1");
    let create = |arguments: &[&str]| node.command(&["backup", "create"]).args(arguments).current_dir(&dir).run();

    create(&["items", "--prefix", "item:"]).ok();
    create(&["next", "--since", "missing"]).expect_code(5);
    create(&["~/monday"]).expect_error(2, "no shell has expanded ~");
    assert_eq!(node.metric(LAST_BACKUP), 0.0);

    create(&["new/dir/all"]).ok();
    let modified = fs::metadata(dir.path().join("new/dir/all")).unwrap().modified().unwrap();
    let modified = modified.duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    assert!((modified - 2.0..modified + 60.0).contains(&node.metric(LAST_BACKUP)));
}

#[test]
fn only_a_reader_of_all_keys_may_announce_a_backup() {
    let dir = temp_dir();
    let acl = dir.path().join("acl");
    let acl = acl.to_str().unwrap();
    let token = |options: &[&str]| sloop(&["token", "add", "--file", acl]).args(options).run().ok();
    let tokens = [
        (token(&["shop", "--rights", "read", "--prefix", "cart:"]), false),
        (token(&["prometheus", "--rights", "metrics"]), false),
        (token(&["backup", "--rights", "read"]), true),
    ];
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--acl-file", acl]);
    runtime().block_on(async {
        for (token, is_allowed) in tokens {
            let mut config = ClientConfig::new(node.addr.to_string());
            config.set_token(token.trim()).unwrap();
            let result = config.connect().await.unwrap().announce_backup().await;
            assert_eq!(result.is_ok(), is_allowed, "{result:?}");
        }
    });
}

#[test]
fn killed_backup_leaves_no_file() {
    let dir = temp_dir();
    let builder = NodeBuilder::new();
    let node = builder.start();
    fill(&node);
    let mut backup = node.command(&["backup", "create", "--rate", "64KiB"]).arg(dir.path().join("a")).spawn().unwrap();
    eventually("the backup has opened its file", || {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", backup.id())).unwrap().flatten();
        descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|path| path.starts_with(&dir))
    });
    backup.kill().unwrap();
    backup.wait().unwrap();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn changes_that_are_stopped_before_catching_up_are_not_a_complete_dump() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&FEED);
    // These take several pages, so the first cannot be the last.
    runtime().block_on(async {
        let client = sloop_client::Client::connect(node.addr.to_string()).await.unwrap();
        let written = client.put_many((0..3 * MAX_BATCH_KEYS).map(|key| (format!("item:{key}"), "x".repeat(200))));
        assert!(written.await.iter().all(Result::is_ok));
    });
    let mut changes = node.command(&["changes", "--follow"]);
    let mut changes = changes.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(changes.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("siblings")));
    kill_process(Pid::from_child(&changes), Signal::TERM).unwrap();
    assert!(!lines.any(|line| line.starts_with("{\"keys\"")));
    Finished::wait(changes).expect_error(5, "the output is incomplete");
}

#[test]
fn changes_cannot_be_piped_into_their_own_cluster() {
    let dir = temp_dir();
    let builder = NodeBuilder::new();
    let node = builder.start_with(&FEED);
    node.put("a", "old");
    for options in [&[][..], &["--follow"]] {
        let mut changes = node.command(&["changes"]).args(options).stdout(Stdio::piped()).spawn().unwrap();
        node.command(&["load"]).stdin(changes.stdout.take().unwrap()).run().expect_error(2, "this very cluster");
        changes.wait().unwrap();
    }

    let saved = dir.path().join("changes");
    fs::write(&saved, node.run(&["changes"]).ok()).unwrap();
    node.put("a", "new");
    let load = |options: &[&str]| {
        node.command(&["load"]).args(options).current_dir(&dir).stdin(fs::File::open(&saved).unwrap()).run()
    };
    load(&["--save-cursor", "cursor"]).expect_error(2, "this very cluster");
    assert_eq!(node.values("a"), ["new"]);
    load(&[]).ok();
    assert_eq!(node.values("a"), ["old"]);
}

#[test]
fn prefix_that_matches_no_key_is_noted() {
    let dir = temp_dir();
    let builder = NodeBuilder::new();
    let node = builder.start_with(&FEED);
    node.put("a", "1");
    let run = |line: &str| node.command(&Vec::from_iter(line.split(' '))).current_dir(&dir).run();
    assert_eq!(run("backup create backup --prefix a").expect_code(0).stderr, "");
    run("dump --file dump").ok();
    for command in ["backup create none", "backup restore backup", "dump", "load --file dump", "changes"] {
        run(&format!("{command} --prefix a*")).expect_error(0, "no key begins with \"a*\"");
    }
}
