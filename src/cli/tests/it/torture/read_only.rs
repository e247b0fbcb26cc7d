//! Tests with a data directory that is not writable. The node must exit with code 5 and a single message that names the
//! path and the reason, without changing any file.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::mount::Mount;
use crate::harness::{Exit, NodeBuilder, list_files, run_as_root};
use crate::machine::{require_root, temp_dir};

/// Starts a node once, and writes some keys.
fn populate(builder: &NodeBuilder) {
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..10 {
        node.put(&format!("k{n}"), "v");
    }
    node.kill();
}

/// Returns every file's length and checksum.
fn contents(dir: &Path) -> BTreeMap<PathBuf, (usize, u32)> {
    let sum = |bytes: Vec<u8>| (bytes.len(), crc32c::crc32c(&bytes));
    list_files(dir).into_iter().map(|path| (path.clone(), sum(fs::read(path).unwrap()))).collect()
}

/// Returns `dir` and everything under it.
fn walk(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![dir.to_owned()];
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(walk(&path)) } else { found.push(path) }
    }
    found
}

fn set_writable(paths: &[PathBuf], is_writable: bool) {
    for path in paths {
        let mode = match (path.is_dir(), is_writable) {
            (true, true) => 0o755,
            (true, false) => 0o555,
            (false, true) => 0o644,
            (false, false) => 0o444,
        };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
}

/// Asserts that the node has printed exactly one error, with this path and reason.
fn assert_reported(exit: &Exit, path: &Path, reason: &str) {
    assert_eq!(exit.status.code(), Some(5), "{}", exit.stderr);
    let lines: Vec<&str> = exit.stderr.lines().filter(|line| line.starts_with("sloop: ")).collect();
    assert_eq!(lines.len(), 1, "{}", exit.stderr);
    let path = path.to_str().unwrap();
    assert!(lines[0].contains(path) && lines[0].to_lowercase().contains(reason), "{}", exit.stderr);
    assert!(!exit.stderr.contains("panicked") && !exit.stderr.contains("ERROR"), "{}", exit.stderr);
    println!("{}", lines[0]);
}

#[test]
fn unwritable_directory_is_rejected_and_unchanged() {
    let builder = NodeBuilder::new().unprivileged();
    populate(&builder);
    let before = contents(&builder.data_dir());
    for name in ["wal", "lsm", "."] {
        let paths = walk(&builder.data_dir().join(name));
        set_writable(&paths, false);
        let exit = builder.expect_failure(&["--cores", "1"]);
        assert_reported(&exit, &builder.data_dir(), "permission denied (os error 13) (run as the user who owns it");
        assert_eq!(contents(&builder.data_dir()), before, "{name}: nothing was changed");
        set_writable(&paths, true);
    }
    assert_eq!(builder.start_with(&["--cores", "1"]).values("k7"), ["v"]);
}

#[test]
#[ignore = "needs root"]
fn directory_of_another_user_is_rejected() {
    require_root();
    let builder = NodeBuilder::new().unprivileged();
    populate(&builder);
    let before = contents(&builder.data_dir());
    run_as_root(&["chown", "--recursive", "root:", builder.data_dir().to_str().unwrap()]);

    let exit = builder.expect_failure(&["--cores", "1"]);
    assert_reported(&exit, &builder.data_dir(), "permission denied");
    assert_eq!(contents(&builder.data_dir()), before);
}

#[test]
fn unwritable_parent_directory_is_rejected() {
    let builder = NodeBuilder::new().unprivileged();
    let parent = builder.data_dir().with_file_name("parent");
    fs::create_dir(&parent).unwrap();
    set_writable(std::slice::from_ref(&parent), false);
    let data = parent.join("data");

    let exit = builder.with_data_dir(&data).expect_failure(&["--cores", "1"]);
    assert_reported(&exit, &data, "permission denied");
    assert!(!data.exists());
}

#[test]
#[ignore = "needs root"]
fn read_only_file_system_is_rejected() {
    let builder = NodeBuilder::new();
    populate(&builder);
    let before = contents(&builder.data_dir());
    let mount = Mount::read_only(&builder.data_dir());

    let exit = NodeBuilder::at(mount.path()).expect_failure(&["--cores", "1"]);
    assert_reported(&exit, &mount.path(), "read-only file system");
    assert_eq!(contents(&builder.data_dir()), before);
    drop(mount);
    assert_eq!(builder.start_with(&["--cores", "1"]).values("k7"), ["v"]);
}

#[test]
#[ignore = "needs root"]
fn empty_read_only_file_system_is_rejected() {
    let empty = temp_dir();
    let mount = Mount::read_only(empty.path());
    for data in [mount.path(), mount.path().join("data")] {
        let exit = NodeBuilder::at(data.clone()).expect_failure(&["--cores", "1"]);
        assert_reported(&exit, &data, "read-only file system");
    }
    assert!(list_files(empty.path()).is_empty());
}
