//! Flips one bit in a file of a stopped node. The node must either return the correct values, or name the corrupt file
//! and say what to do. It must never return a wrong value, lose a value silently, or panic.
//!
//! Only the last write before the kill may be lost, because nothing may confirm yet that it was durable
//! (docs/internals/storage.md, "Log replay").

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use sloop_loadgen::workload::Rng;

use crate::harness::{Exit, NodeBuilder, TestNode, copy_dir, list_files};
use crate::settings::{seed, seeded_rng, setting};

const FLAGS: [&str; 4] = ["--cores", "1", "--memory", "96MiB"];

/// A data directory and the expected value of each key, which is `None` for a deleted key.
struct Dataset {
    builder: NodeBuilder,
    expected: BTreeMap<String, Option<String>>,
    rng: Rng,
}

impl Dataset {
    /// Writes values of various sizes and deletes some keys. Two flushes move most data to the LSM tree, and the rest
    /// is only in the WAL.
    fn new() -> Dataset {
        let mut data = Dataset { builder: NodeBuilder::new(), expected: BTreeMap::new(), rng: seeded_rng() };
        for boot in 0..3 {
            let node = data.builder.start_with(&FLAGS);
            for n in 0..40 {
                let bytes = [10, 200, 5_000, 40_000][n % 4];
                data.put(&node, format!("k{}", 25 * boot + n), bytes);
            }
            data.delete(&node, format!("k{}", 25 * boot + 3));
            if boot < 2 {
                node.flush();
            }
            // This write may be lost, so the test does not read it.
            node.put("last", "write");
            node.kill();
        }
        data
    }

    fn put(&mut self, node: &TestNode, key: String, bytes: usize) {
        // Use random digits, so that compression does not shrink the files.
        let value: String = (0..=bytes / 16).map(|_| format!("{:016x}", self.rng.next_u64())).collect();
        node.put(&key, &value);
        self.expected.insert(key, Some(value));
    }

    fn delete(&mut self, node: &TestNode, key: String) {
        node.delete(&format!("/kv/{key}")).ok();
        self.expected.insert(key, None);
    }

    /// Copies the data directory and flips a bit in the copy.
    fn flipped(&self, flip: &Flip) -> NodeBuilder {
        let builder = NodeBuilder::new();
        copy_dir(&self.builder.data_dir(), &builder.data_dir());
        let path = builder.data_dir().join(&flip.file);
        let mut bytes = fs::read(&path).unwrap();
        bytes[flip.offset] ^= 1 << flip.bit;
        fs::write(path, bytes).unwrap();
        builder
    }

    /// Starts a node on a copy with a flipped bit, and reads all keys.
    fn check(&self, flip: &Flip) -> Effect {
        let builder = self.flipped(flip);
        let mut node = match builder.try_start(&FLAGS) {
            Ok(node) => node,
            Err(exit) => return Effect::StartupFailed(exit),
        };
        let mut read_error = None;
        for (key, expected) in &self.expected {
            let raw = [("Accept", "application/octet-stream")];
            let reply = node.request("GET", &format!("/kv/{key}"), &raw, b"");
            match (reply.status, expected) {
                (200, Some(value)) if reply.body == value.as_bytes() => {}
                (404, None) => {}
                (500, _) => read_error = Some(reply.error()),
                (status, _) => return Effect::Wrong(format!("{key}: {status}, {} bytes", reply.body.len())),
            }
        }
        // A listing reads the tree in order. It may fail, but the node must keep running.
        crate::harness::try_exchange(node.http, b"GET /kv/ HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        match (node.is_running(), read_error) {
            (false, _) => Effect::Wrong(format!("the node exited: {}", node.kill().stderr)),
            (true, Some(error)) => {
                // For a suspended partition, only the log names the files.
                if error.contains("is corrupt on this node") {
                    node.wait_for_log("/lsm");
                }
                Effect::Unreadable(format!("{error} {}", node.kill().stderr))
            }
            (true, None) => Effect::Harmless,
        }
    }
}

/// The location of a bit. The path is relative to the data directory.
#[derive(Debug)]
struct Flip {
    file: PathBuf,
    offset: usize,
    bit: u8,
}

/// The effect of a flipped bit.
enum Effect {
    Harmless,
    StartupFailed(Exit),
    /// Reads failed with this message, which is followed by the log.
    Unreadable(String),
    Wrong(String),
}

/// Checks the effect of each flip. Every error must contain all of `messages`.
fn check_flips(data: &Dataset, flips: impl Iterator<Item = Flip>, messages: &[&str]) {
    let mut harmless = 0;
    let mut failed_startups = 0;
    let mut unreadable = 0;
    let mut failures = vec![];
    for flip in flips {
        let message = match data.check(&flip) {
            Effect::Harmless => {
                harmless += 1;
                continue;
            }
            Effect::Wrong(description) => {
                failures.push(format!("{flip:?}: {description}"));
                continue;
            }
            Effect::StartupFailed(exit) => {
                failed_startups += 1;
                format!("{} {}", exit.status, exit.stderr)
            }
            Effect::Unreadable(error) => {
                unreadable += 1;
                error
            }
        };
        let missing = messages.iter().find(|text| !message.contains(*text));
        if missing.is_some() || message.contains("panicked") || message.contains("signal") {
            failures.push(format!("{flip:?}: {missing:?} is not in: {message}"));
        }
    }
    println!("{harmless} harmless, {failed_startups} failed startups, {unreadable} unreadable, seed {}", seed());
    assert!(failures.is_empty(), "seed {}:\n{}", seed(), failures.join("\n"));
}

fn flips() -> u64 {
    setting("SLOOP_TEST_FLIPS", 8)
}

#[test]
#[ignore = "slow"]
fn wal_bit_flip_is_harmless_or_reported() {
    let data = Dataset::new();
    let mut rng = seeded_rng();
    let used = |path: &PathBuf| {
        let used = fs::read(path).unwrap().iter().rposition(|&byte| byte != 0)?;
        Some((path.strip_prefix(data.builder.data_dir()).unwrap().to_owned(), used + 1))
    };
    let segments: Vec<(PathBuf, usize)> =
        list_files(&data.builder.data_dir().join("wal")).iter().filter_map(used).collect();
    let flips = (0..flips()).map(|_| {
        let (file, used) = &segments[rng.index(segments.len())];
        Flip { file: file.clone(), offset: rng.index(*used), bit: rng.index(8) as u8 }
    });
    check_flips(&data, flips, &["wal", ".seg", "corrupt", "reat the disk as lost"]);
}

#[test]
#[ignore = "slow"]
fn lsm_bit_flip_is_harmless_or_reported() {
    let data = Dataset::new();
    let mut rng = seeded_rng();
    let lengths = |path: &PathBuf| {
        let length = fs::metadata(path).unwrap().len() as usize;
        (length > 0).then(|| (path.strip_prefix(data.builder.data_dir()).unwrap().to_owned(), length))
    };
    let tree: Vec<(PathBuf, usize)> =
        list_files(&data.builder.data_dir().join("lsm")).iter().filter_map(lengths).collect();
    let flips = (0..2 * flips()).map(|flip| {
        let (file, length) = &tree[rng.index(tree.len())];
        // Half of the flips are near the end of the file, where an SSTable has its small index, filter and trailer.
        let from = if flip % 2 == 0 { 0 } else { length.saturating_sub(2_000) };
        Flip { file: file.clone(), offset: from + rng.index(length - from), bit: rng.index(8) as u8 }
    });
    check_flips(&data, flips, &["/lsm", "corrupt", "docs/operating/recover.md"]);
}
