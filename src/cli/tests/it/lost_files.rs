//! Each file of a stopped node in turn is missing, empty, or replaced with an older copy.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::harness::{Exit, NodeBuilder, TestNode, copy_dir, eventually, list_files, unbase64};

const FLAGS: &[&str] = &["--cores", "1", "--memory", "96MiB", "--partitions", "16", "--change-retention", "1h"];
const KEYS: usize = 24;

/// The last round of writes. It is only in the WAL, and skips some keys so that the trees are needed too.
const LAST_ROUND: usize = 4;

fn key(index: usize) -> String {
    format!("{}k{index}", if index.is_multiple_of(5) { "=" } else { "" })
}

/// Returns the value that a key has after a round. Some are large enough for a blob file.
fn value(index: usize, round: usize) -> String {
    let round = if round == LAST_ROUND && index.is_multiple_of(2) { round - 1 } else { round };
    format!("round {round} of key {index},").repeat(if index.is_multiple_of(6) { 4_000 } else { 1 })
}

fn write(node: &TestNode, round: usize) {
    for index in (0..KEYS).filter(|index| value(*index, round) != value(*index, round - 1)) {
        node.put(&key(index), &value(index, round));
    }
}

/// Asserts that no read returns anything but the value of this round. Returns whether all have succeeded.
fn read(node: &TestNode, round: usize) -> bool {
    let mut is_complete = true;
    for index in 0..KEYS {
        let reply = node.get(&format!("/kv/{}?deadline_ms=2000", key(index)));
        if reply.status >= 500 {
            is_complete = false;
            continue;
        }
        let siblings = reply.ok()["siblings"].take();
        let values: Vec<_> = siblings.as_array().unwrap().iter().map(|found| unbase64(&found["valueBase64"])).collect();
        assert!(values == [value(index, round)], "{} has a wrong value", key(index));
    }
    is_complete
}

/// Waits until the `wal-ends` file covers all writes so far. Its first change may have been under way before the last.
fn wait_for_wal_ends(builder: &NodeBuilder, node: &TestNode) {
    let contents = || fs::read(builder.data_dir().join("wal-ends")).unwrap();
    for _ in 0..2 {
        let before = contents();
        node.put("fence", "v");
        eventually("the end of the log is recorded", || contents() != before);
    }
}

/// A node's final data directory, and copies of it from earlier times.
struct History {
    builder: NodeBuilder,
    last: PathBuf,
    earlier: Vec<PathBuf>,
}

impl History {
    fn record(stop: fn(TestNode) -> Exit) -> History {
        let builder = NodeBuilder::new();
        let copy = |name: &str| {
            let path = builder.data_dir().with_file_name(name);
            copy_dir(&builder.data_dir(), &path);
            path
        };
        let node = builder.start_with(FLAGS);
        write(&node, 1);
        node.flush();
        node.terminate();
        let first_boot = copy("first-boot");

        let node = builder.start_with(FLAGS);
        write(&node, 2);
        node.flush();
        eventually("the spare segment is ready", || node.metric("sloop_wal_segments") >= 2.0);
        node.signal(rustix::process::Signal::STOP);
        let same_boot = copy("same-boot");
        node.signal(rustix::process::Signal::CONT);
        write(&node, 3);
        node.flush();
        write(&node, LAST_ROUND);
        wait_for_wal_ends(&builder, &node);
        stop(node);
        History { last: copy("last"), earlier: vec![first_boot, same_boot], builder }
    }

    /// Checks every fault of the files that `is_selected`. Returns their number.
    fn check_files(&self, is_selected: impl Fn(&Path) -> bool) -> usize {
        let files = list_files(&self.last);
        let names = files.iter().map(|path| path.strip_prefix(&self.last).unwrap());
        let names: Vec<&Path> = names.filter(|name| is_selected(name)).collect();
        for name in &names {
            let original = fs::read(self.last.join(name)).unwrap();
            let older = self.earlier.iter().filter_map(|dir| fs::read(dir.join(name)).ok());
            let faults: BTreeSet<_> = older.chain([vec![]]).filter(|bytes| *bytes != original).map(Some).collect();
            for contents in faults.into_iter().chain([None]) {
                println!("{} has {:?} bytes", name.display(), contents.as_ref().map(Vec::len));
                self.check_fault(name, contents);
            }
        }
        names.len()
    }

    /// Replaces the node's directory with the final one.
    fn reset(&self) {
        fs::remove_dir_all(self.builder.data_dir()).unwrap();
        copy_dir(&self.last, &self.builder.data_dir());
    }

    fn check_fault(&self, name: &Path, contents: Option<Vec<u8>>) {
        self.reset();
        let dir = self.builder.data_dir();
        let path = dir.join(name);
        contents.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();

        let node = self.builder.try_start(FLAGS).unwrap_or_else(|exit| {
            assert!(exit.status.code() == Some(5) && exit.stderr.contains("recover.md"), "{}", exit.stderr);
            assert!(!name.starts_with("changes"), "{}", exit.stderr);
            println!("  {}", exit.stderr.lines().last().unwrap());
            fs::copy(self.last.join(name), &path).unwrap();
            self.builder.start_with(FLAGS)
        });
        assert!(!dir.join("lsm-damaged").exists());
        assert!(read(&node, LAST_ROUND));
        if !is_in_tree(name) {
            write(&node, LAST_ROUND + 1);
            node.kill();
            assert!(read(&self.builder.start_with(FLAGS), LAST_ROUND + 1));
        }
    }
}

/// Returns whether a file belongs to one tree, rather than to their list.
fn is_in_tree(name: &Path) -> bool {
    name.starts_with("lsm/keyspaces") && !name.starts_with("lsm/keyspaces/0")
}

#[test]
#[ignore = "slow"]
fn shared_file_is_lost_after_a_crash() {
    assert!(History::record(TestNode::kill).check_files(|name| !is_in_tree(name)) >= 12);
}

#[test]
#[ignore = "slow"]
fn shared_file_is_lost_after_a_shutdown() {
    assert!(History::record(TestNode::terminate).check_files(|name| !is_in_tree(name)) >= 12);
}

#[test]
#[ignore = "slow"]
fn file_of_a_tree_is_lost() {
    let history = History::record(TestNode::kill);
    assert!(list_files(&history.last).iter().any(|path| path.parent().unwrap().ends_with("blobs")));
    assert!(history.check_files(is_in_tree) >= 40);
}

#[test]
fn corrupt_last_commit_prevents_startup_until_it_is_given_up() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(FLAGS);
    node.put("k", "first value");
    wait_for_wal_ends(&builder, &node);
    node.put("k", "second value");
    wait_for_wal_ends(&builder, &node);
    node.kill();
    // Later commits would vouch for this one, so they are erased too.
    let find = |path: PathBuf| {
        let bytes = fs::read(&path).unwrap();
        let offset = bytes.windows(12).position(|window| window == b"second value")?;
        Some((path, bytes, offset))
    };
    let (path, mut bytes, offset) = list_files(&builder.data_dir().join("wal")).into_iter().find_map(find).unwrap();
    bytes[offset..].fill(0);
    fs::write(&path, bytes).unwrap();

    for _ in 0..2 {
        let stderr = builder.expect_failure(FLAGS).stderr;
        assert!(stderr.contains(&format!("wal/{} is corrupt or old", path.file_name().unwrap().display())), "{stderr}");
    }
    fs::remove_file(builder.data_dir().join("wal-ends")).unwrap();
    assert_eq!(builder.start_with(FLAGS).values("k"), ["first value"]);
}

#[test]
fn only_copy_of_a_tree_stays_until_it_is_given_up() {
    let history = History::record(TestNode::kill);
    let dir = history.builder.data_dir();
    // The tree with the large values has blob files.
    let blob = list_files(&dir.join("lsm")).into_iter().find(|path| path.parent().unwrap().ends_with("blobs")).unwrap();
    let tree = blob.ancestors().nth(2).unwrap();
    let current = tree.join("current");
    history.check_fault(current.strip_prefix(&dir).unwrap(), None);

    history.reset();
    fs::remove_file(&current).unwrap();
    let contents = || BTreeSet::from_iter(list_files(tree).into_iter().map(|path| (fs::read(&path).unwrap(), path)));
    let before = contents();
    let stderr = history.builder.expect_failure(FLAGS).stderr;
    assert!(stderr.contains("No other node has the keys in"), "{stderr}");
    assert!(contents() == before && !dir.join("damage").exists());

    fs::rename(tree, dir.with_file_name("given-up")).unwrap();
    fs::write(tree, "").unwrap();
    assert!(!read(&history.builder.start_with(FLAGS), LAST_ROUND));
}

#[test]
fn kept_tree_without_its_record_prevents_startup() {
    let builder = NodeBuilder::new();
    builder.start_with(FLAGS).terminate();
    fs::create_dir_all(builder.data_dir().join("lsm-damaged/tree")).unwrap();
    fs::write(builder.data_dir().join("lsm-damaged/recorded"), "").unwrap();
    let stderr = builder.expect_failure(FLAGS).stderr;
    assert!(stderr.contains("the file \"damage\" is missing or old"), "{stderr}");
}
