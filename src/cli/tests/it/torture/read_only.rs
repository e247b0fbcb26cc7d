//! A data directory without write access: the node exits with code 1 and one message that names the path and the
//! reason. It changes no file, even if some files are writable.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::mount::Mount;
use crate::harness::{Exit, NodeBuilder, list_files, run_as_root};
use crate::machine::require_root;

/// Starts a node once, and writes some keys.
fn fill(builder: &NodeBuilder) {
    let node = builder.start_with(&["--cores", "1"]);
    for n in 0..10 {
        node.put(&format!("k{n}"), "v");
    }
    node.kill();
}

/// Every file with its length and checksum.
fn contents(folder: &Path) -> BTreeMap<PathBuf, (usize, u32)> {
    let sum = |bytes: Vec<u8>| (bytes.len(), crc32c::crc32c(&bytes));
    list_files(folder).into_iter().map(|path| (path.clone(), sum(fs::read(path).unwrap()))).collect()
}

/// The folder, and all folders and files in it.
fn all_below(folder: &Path) -> Vec<PathBuf> {
    let mut found = vec![folder.to_owned()];
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(all_below(&path)) } else { found.push(path) }
    }
    found
}

fn allow(paths: &[PathBuf], writing: bool) {
    for path in paths {
        let mode = match (path.is_dir(), writing) {
            (true, true) => 0o755,
            (true, false) => 0o555,
            (false, true) => 0o644,
            (false, false) => 0o444,
        };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
}

/// Asserts that the node has printed exactly one error, with this path and reason.
fn assert_reported(ended: &Exit, place: &Path, reason: &str) {
    assert_eq!(ended.status.code(), Some(1), "{}", ended.stderr);
    let lines: Vec<&str> = ended.stderr.lines().filter(|line| line.starts_with("sloop: ")).collect();
    assert_eq!(lines.len(), 1, "{}", ended.stderr);
    let place = place.to_str().unwrap();
    assert!(lines[0].contains(place) && lines[0].to_lowercase().contains(reason), "{}", ended.stderr);
    assert!(!ended.stderr.contains("panicked") && !ended.stderr.contains("ERROR"), "{}", ended.stderr);
    println!("{}", lines[0]);
}

#[test]
fn a_directory_without_write_permission_is_refused_and_unchanged() {
    let builder = NodeBuilder::new().unprivileged();
    fill(&builder);
    let before = contents(&builder.data_dir());
    for name in ["wal", "lsm", "."] {
        let part = all_below(&builder.data_dir().join(name));
        allow(&part, false);
        let ended = builder.expect_failure(&["--cores", "1"]);
        assert_reported(&ended, &builder.data_dir(), "permission denied (os error 13) (run as the user who owns it");
        assert_eq!(contents(&builder.data_dir()), before, "{name}: nothing was changed");
        allow(&part, true);
    }
    assert_eq!(builder.start_with(&["--cores", "1"]).values("k7"), ["v"]);
}

#[test]
#[ignore = "needs root"]
fn a_directory_of_another_user_is_refused_and_unchanged() {
    require_root();
    let builder = NodeBuilder::new().unprivileged();
    fill(&builder);
    let before = contents(&builder.data_dir());
    run_as_root(&["chown", "--recursive", "root:", builder.data_dir().to_str().unwrap()]);

    let ended = builder.expect_failure(&["--cores", "1"]);
    assert_reported(&ended, &builder.data_dir(), "permission denied");
    assert_eq!(contents(&builder.data_dir()), before);
}

#[test]
fn a_parent_directory_without_write_permission_is_refused() {
    let builder = NodeBuilder::new().unprivileged();
    let parent = builder.data_dir().with_file_name("parent");
    fs::create_dir(&parent).unwrap();
    allow(std::slice::from_ref(&parent), false);
    let data = parent.join("data");

    let ended = builder.with_data_dir(&data).expect_failure(&["--cores", "1"]);
    assert_reported(&ended, &data, "permission denied");
    assert!(!data.exists());
}

#[test]
#[ignore = "needs root"]
fn a_read_only_file_system_is_refused_and_unchanged() {
    let builder = NodeBuilder::new();
    fill(&builder);
    let before = contents(&builder.data_dir());
    let mount = Mount::read_only(&builder.data_dir());

    let ended = NodeBuilder::at(mount.path()).expect_failure(&["--cores", "1"]);
    assert_reported(&ended, &mount.path(), "read-only file system");
    assert_eq!(contents(&builder.data_dir()), before);
    drop(mount);
    assert_eq!(builder.start_with(&["--cores", "1"]).values("k7"), ["v"]);
}

#[test]
#[ignore = "needs root"]
fn an_empty_read_only_file_system_is_refused() {
    let empty = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mount = Mount::read_only(empty.path());
    for data in [mount.path(), mount.path().join("data")] {
        let ended = NodeBuilder::at(data.clone()).expect_failure(&["--cores", "1"]);
        assert_reported(&ended, &data, "read-only file system");
    }
    assert!(list_files(empty.path()).is_empty());
}
