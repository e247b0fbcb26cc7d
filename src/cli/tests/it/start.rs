//! Starts and stops: errors of nodes that cannot start, and data after all kinds of stops.

use std::fs;
use std::net::TcpListener;

use rustix::process::Signal;
use serde_json::json;

use crate::harness::{NodeBuilder, base64, eventually, list_files};

fn actor(dot: &serde_json::Value) -> String {
    dot.as_str().unwrap().split(':').next().unwrap().to_owned()
}

#[test]
fn a_clean_stop_keeps_the_data_and_the_actor() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    let before = node.put("k", "v");
    let ended = node.terminate();
    assert_eq!(ended.status.code(), Some(0), "{}", ended.stderr);

    let node = builder.start_with(&["--cores", "1"]);
    assert_eq!(node.values("k"), ["v"]);
    let after = node.put("another", "v");
    assert_eq!(actor(&before["dot"]), actor(&after["dot"]), "a clean stop keeps the actor");
}

#[test]
fn after_a_kill_the_node_uses_a_new_actor() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    let before = node.put("k", "v");
    node.kill();
    let node = builder.start_with(&["--cores", "1"]);
    let after = node.put("k", "w");
    assert_ne!(actor(&before["dot"]), actor(&after["dot"]), "a dot is never used twice");
    assert_eq!(after["superseded"], json!([before["dot"]]));
}

#[test]
#[ignore = "slow"]
fn a_first_start_can_be_repeated_after_it_was_killed() {
    // A first start takes some tens of milliseconds. The test kills it at different times.
    for moment in 0..24 {
        let builder = NodeBuilder::new();
        builder.kill_start(std::time::Duration::from_millis(4 * moment));
        let node = builder.start_with(&["--cores", "1"]);
        node.put("k", "v");
        assert_eq!(node.values("k"), ["v"]);
    }
}

#[test]
fn ctrl_c_is_a_clean_stop_too() {
    let builder = NodeBuilder::new();
    let mut node = builder.start();
    node.put("k", "v");
    node.signal(Signal::INT);
    eventually("the node stops", || !node.is_running());
    assert_eq!(builder.start().values("k"), ["v"]);
}

#[test]
fn another_number_of_cores_serves_the_same_data() {
    let builder = NodeBuilder::new();
    for (round, cores) in ["1", "3", "2", "1"].into_iter().enumerate() {
        let node = builder.start_with(&["--cores", cores]);
        for written in 0..round * 20 {
            assert_eq!(node.values(&format!("k{written}")), [format!("v{written}")], "on {cores} cores");
        }
        for n in round * 20..round * 20 + 20 {
            node.put(&format!("k{n}"), &format!("v{n}"));
        }
        if round % 2 == 0 {
            node.kill();
        } else {
            node.terminate();
        }
    }
}

#[test]
fn a_port_in_use_is_named() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    for flag in ["--listen", "--http"] {
        let builder = NodeBuilder::new();
        let ended = builder.expect_failure(&[flag, &address]);
        assert_eq!(ended.status.code(), Some(1));
        assert!(ended.stderr.contains(&address) && ended.stderr.contains("another program uses"), "{}", ended.stderr);
        assert!(!builder.data_dir().exists(), "the data directory was not touched");
    }
}

#[test]
fn a_port_in_use_by_another_node_is_named() {
    let (builder, other) = (NodeBuilder::new(), NodeBuilder::new());
    let node = builder.start();
    let address = node.addr.to_string();
    let ended = other.expect_failure(&["--listen", &address]);
    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains(&address), "{}", ended.stderr);
}

#[test]
fn a_second_instance_on_one_data_directory_is_refused() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let ended = builder.expect_failure(&[]);
    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains("another sloop uses"), "{}", ended.stderr);
    node.put("k", "the first node still serves");
}

#[test]
fn an_unknown_on_disk_format_is_refused_and_unchanged() {
    let builder = NodeBuilder::new();
    builder.start().terminate();
    let path = builder.data_dir().join("node");
    let known = fs::read(&path).unwrap();
    let mut newer = known.clone();
    newer[8..12].copy_from_slice(&77_u32.to_le_bytes());
    let end = newer.len() - 4;
    let crc = crc32c::crc32c(&newer[..end]).to_le_bytes();
    newer[end..].copy_from_slice(&crc);
    fs::write(&path, &newer).unwrap();

    let ended = builder.expect_failure(&[]);
    assert_eq!(ended.status.code(), Some(1));
    assert!(ended.stderr.contains("77"), "the error names the format: {}", ended.stderr);
    assert_eq!(fs::read(&path).unwrap(), newer, "the file is unchanged");

    fs::write(&path, known).unwrap();
    builder.start();
}

#[test]
fn a_directory_with_other_files_is_refused_and_unchanged() {
    let builder = NodeBuilder::new();
    fs::create_dir(builder.data_dir()).unwrap();
    fs::write(builder.data_dir().join("thesis.txt"), "years of work").unwrap();
    let ended = builder.expect_failure(&[]);
    assert!(ended.stderr.contains("not a data directory of sloop"), "{}", ended.stderr);
    assert!(!ended.status.success());
    assert_eq!(list_files(&builder.data_dir()).len(), 1, "the node has created no file");
}

/// A flipped bit in a durable record must prevent the start. Otherwise the node would serve without that record.
#[test]
fn damage_in_the_log_is_an_error_that_names_the_file() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..50 {
        node.put(&format!("k{n}"), &"v".repeat(100));
    }
    node.kill();
    let is_used = |bytes: &[u8]| bytes[4096..].iter().any(|&byte| byte != 0);
    let segment =
        list_files(&builder.data_dir().join("wal")).into_iter().find(|path| is_used(&fs::read(path).unwrap()));
    let segment = segment.expect("a segment with records");
    let mut bytes = fs::read(&segment).unwrap();
    let record = bytes.windows(4).position(|four| four == b"vvvv").expect("a value in the first record");
    bytes[record] ^= 1;
    fs::write(&segment, bytes).unwrap();

    let ended = builder.expect_failure(&[]);
    assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
    let name = segment.file_name().unwrap().to_str().unwrap();
    assert!(ended.stderr.contains(name) && ended.stderr.contains("damaged"), "{}", ended.stderr);
}

/// A missing part of the data directory must prevent the start. Otherwise the node would serve only the rest.
#[test]
fn a_data_directory_without_its_store_is_refused() {
    let builder = NodeBuilder::new();
    for n in 0..2 {
        let node = builder.start_with(&["--cores", "1"]);
        node.put(&format!("k{n}"), "v");
        node.terminate();
    }
    fs::remove_dir_all(builder.data_dir().join("lsm")).unwrap();

    for _ in 0..2 {
        let ended = builder.expect_failure(&["--cores", "1"]);
        assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
        assert!(ended.stderr.contains("the store is missing"), "{}", ended.stderr);
    }
}

#[test]
fn a_data_directory_without_its_log_is_refused() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    node.put("k", "v");
    node.flush();
    node.put("k", "w");
    node.kill();
    for segment in list_files(&builder.data_dir().join("wal")) {
        fs::remove_file(segment).unwrap();
    }

    let ended = builder.expect_failure(&["--cores", "1"]);
    assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
    assert!(ended.stderr.contains("the log is missing"), "{}", ended.stderr);
}

#[test]
fn a_truncated_segment_is_refused() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..20 {
        node.put(&format!("k{n}"), "v");
    }
    node.kill();
    let is_used = |bytes: &[u8]| bytes.iter().any(|&byte| byte != 0);
    let segment =
        list_files(&builder.data_dir().join("wal")).into_iter().find(|path| is_used(&fs::read(path).unwrap()));
    let segment = segment.expect("a segment with records");
    fs::OpenOptions::new().write(true).open(&segment).unwrap().set_len(16_384).unwrap();

    let ended = builder.expect_failure(&["--cores", "1"]);
    assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
    let name = segment.file_name().unwrap().to_str().unwrap();
    assert!(ended.stderr.contains(name) && ended.stderr.contains("truncated"), "{}", ended.stderr);
}

#[test]
fn a_node_refuses_to_start_until_a_missing_segment_is_back() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    node.put("a", "1");
    node.terminate();
    let is_used = |bytes: &[u8]| bytes.iter().any(|&byte| byte != 0);
    let used = list_files(&builder.data_dir().join("wal")).into_iter().find(|path| is_used(&fs::read(path).unwrap()));
    let (segment, aside) = (used.expect("a segment with records"), builder.data_dir().with_extension("aside"));
    fs::rename(&segment, &aside).unwrap();

    for _ in 0..2 {
        let ended = builder.expect_failure(&["--cores", "1"]);
        assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
        assert!(ended.stderr.contains("a segment in wal is missing"), "{}", ended.stderr);
    }
    fs::rename(&aside, &segment).unwrap();
    assert_eq!(builder.start_with(&["--cores", "1"]).values("a"), ["1"]);
}

#[test]
fn listening_on_all_interfaces_needs_a_token_or_insecure() {
    let builder = NodeBuilder::new();
    let ended = builder.expect_failure(&["--listen", "0.0.0.0:0"]);
    assert!(matches!(ended.status.code(), Some(1 | 2)), "{}", ended.stderr);
    assert!(ended.stderr.contains("token") && ended.stderr.contains("insecure"), "{}", ended.stderr);
}

#[test]
fn values_survive_three_kills() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    node.put_json("k", &json!({"valueBase64": base64("one"), "context": "none"})).ok();
    node.put_json("k", &json!({"valueBase64": base64("two"), "context": "none"})).ok();
    node.terminate();
    for _ in 0..3 {
        let node = builder.start();
        assert_eq!(node.values("k"), ["one", "two"]);
        node.kill();
    }
}
