//! Tests of startup and shutdown: errors that prevent a start, and durability across clean and unclean stops.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::json;

use crate::harness::{NodeBuilder, base64, eventually, list_files};

fn actor(dot: &serde_json::Value) -> String {
    dot.as_str().unwrap().split(':').next().unwrap().to_owned()
}

/// Asserts that a node fails to start with exit code 5, and that its error contains all of `messages`.
#[track_caller]
fn assert_startup_fails(builder: &NodeBuilder, flags: &[&str], messages: &[&str]) {
    let exit = builder.expect_failure(flags);
    assert_eq!(exit.status.code(), Some(5), "{}", exit.stderr);
    assert!(messages.iter().all(|message| exit.stderr.contains(message)), "{messages:?}: {}", exit.stderr);
}

/// Returns a WAL segment that has records after its header.
fn used_segment(builder: &NodeBuilder) -> PathBuf {
    let is_used = |path: &PathBuf| fs::read(path).unwrap().iter().skip(4_096).any(|&byte| byte != 0);
    list_files(&builder.data_dir().join("wal")).into_iter().find(is_used).expect("a segment has records")
}

#[test]
fn clean_shutdown_preserves_data_and_actor() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    let before = node.put("k", "v");
    let exit = node.terminate();
    assert_eq!(exit.status.code(), Some(0), "{}", exit.stderr);

    let node = builder.start_with(&["--cores", "1"]);
    assert_eq!(node.values("k"), ["v"]);
    let after = node.put("another", "v");
    assert_eq!(actor(&before["dot"]), actor(&after["dot"]), "a clean stop keeps the actor");
}

#[test]
fn crash_renews_the_actor() {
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
fn killed_first_boot_can_be_repeated() {
    // A first boot takes tens of milliseconds. Kill it at different points.
    for step in 0..24 {
        let builder = NodeBuilder::new();
        builder.kill_during_startup(std::time::Duration::from_millis(4 * step));
        let node = builder.start_with(&["--cores", "1"]);
        node.put("k", "v");
        assert_eq!(node.values("k"), ["v"]);
    }
}

#[test]
fn sigint_shuts_down_cleanly() {
    let builder = NodeBuilder::new();
    let mut node = builder.start();
    node.put("k", "v");
    node.signal(Signal::INT);
    eventually("the node stops", || !node.is_running());
    assert_eq!(builder.start().values("k"), ["v"]);
}

#[test]
fn core_count_can_change_between_starts() {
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
fn error_names_port_in_use() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    for flag in ["--listen", "--http"] {
        let builder = NodeBuilder::new();
        assert_startup_fails(&builder, &[flag, &address], &[&address, "another program uses"]);
        assert!(!builder.data_dir().exists(), "the data directory was not touched");
    }
}

#[test]
fn error_names_port_of_another_node() {
    let node = NodeBuilder::new().start();
    let address = node.addr.to_string();
    assert_startup_fails(&NodeBuilder::new(), &["--listen", &address], &[&address]);
}

#[test]
fn data_directory_is_locked() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    assert_startup_fails(&builder, &[], &["another sloop uses"]);
    node.put("k", "the first node still serves");
}

#[test]
fn unknown_format_is_rejected_and_unchanged() {
    let builder = NodeBuilder::new();
    builder.start().terminate();
    let path = builder.data_dir().join("node");
    let original = fs::read(&path).unwrap();
    let mut newer = original.clone();
    newer[8..12].copy_from_slice(&77_u32.to_le_bytes());
    let end = newer.len() - 4;
    let crc = crc32c::crc32c(&newer[..end]).to_le_bytes();
    newer[end..].copy_from_slice(&crc);
    fs::write(&path, &newer).unwrap();

    assert_startup_fails(&builder, &[], &["cluster version 77"]);
    assert_eq!(fs::read(&path).unwrap(), newer, "the file is unchanged");

    fs::write(&path, original).unwrap();
    builder.start();
}

#[test]
fn foreign_directory_is_rejected_and_unchanged() {
    let builder = NodeBuilder::new();
    fs::create_dir(builder.data_dir()).unwrap();
    fs::write(builder.data_dir().join("thesis.txt"), "years of work").unwrap();
    assert_startup_fails(&builder, &[], &["not a data directory of sloop"]);
    assert_eq!(list_files(&builder.data_dir()).len(), 1, "the node has created no file");
}

/// A flipped bit in a durable record must prevent startup, or the node would silently lose that write.
#[test]
fn corrupt_wal_error_names_the_file() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..50 {
        node.put(&format!("k{n}"), &"v".repeat(100));
    }
    node.kill();
    let segment = used_segment(&builder);
    let mut bytes = fs::read(&segment).unwrap();
    let record = bytes.windows(4).position(|four| four == b"vvvv").expect("a value in the first record");
    bytes[record] ^= 1;
    fs::write(&segment, bytes).unwrap();

    assert_startup_fails(
        &builder,
        &["--cores", "1"],
        &[segment.file_name().unwrap().to_str().unwrap(), "corrupt at byte"],
    );
}

/// A missing part of the data directory must prevent startup, or the node would serve incomplete data.
#[test]
fn missing_lsm_tree_prevents_startup() {
    let builder = NodeBuilder::new();
    for n in 0..2 {
        let node = builder.start_with(&["--cores", "1"]);
        node.put(&format!("k{n}"), "v");
        node.terminate();
    }
    fs::remove_dir_all(builder.data_dir().join("lsm")).unwrap();

    for _ in 0..2 {
        assert_startup_fails(&builder, &["--cores", "1"], &["the store is missing"]);
    }
}

#[test]
fn missing_wal_prevents_startup() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    node.put("k", "v");
    node.flush();
    node.put("k", "w");
    node.kill();
    for segment in list_files(&builder.data_dir().join("wal")) {
        fs::remove_file(segment).unwrap();
    }

    assert_startup_fails(&builder, &["--cores", "1"], &["the log is missing"]);
}

#[test]
fn truncated_segment_prevents_startup() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..20 {
        node.put(&format!("k{n}"), "v");
    }
    node.kill();
    let segment = used_segment(&builder);
    fs::OpenOptions::new().write(true).open(&segment).unwrap().set_len(16_384).unwrap();

    assert_startup_fails(&builder, &["--cores", "1"], &[segment.file_name().unwrap().to_str().unwrap(), "truncated"]);
}

#[test]
fn missing_segment_prevents_startup_until_restored() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1"]);
    node.put("a", "1");
    // Without a second segment, the whole log would be missing.
    eventually("the spare segment is ready", || node.metric("sloop_wal_segments") >= 2.0);
    node.terminate();
    let segment = used_segment(&builder);
    let moved = builder.data_dir().with_extension("moved");
    fs::rename(&segment, &moved).unwrap();

    for _ in 0..2 {
        assert_startup_fails(&builder, &["--cores", "1"], &["a WAL segment is missing"]);
    }
    fs::rename(&moved, &segment).unwrap();
    assert_eq!(builder.start_with(&["--cores", "1"]).values("a"), ["1"]);
}

#[test]
fn public_listen_address_needs_token_or_insecure() {
    let builder = NodeBuilder::new();
    let exit = builder.expect_failure(&["--listen", "0.0.0.0:0"]);
    assert!(matches!(exit.status.code(), Some(2 | 5)), "{}", exit.stderr);
    assert!(exit.stderr.contains("token") && exit.stderr.contains("insecure"), "{}", exit.stderr);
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

#[test]
fn deleted_log_is_noticed_before_the_first_flush() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    node.put("k", "v");
    node.kill();
    fs::remove_dir_all(builder.data_dir().join("wal")).unwrap();
    let stderr = builder.expect_failure(&[]).stderr;
    assert!(stderr.contains("the log is missing"), "{stderr}");
}
