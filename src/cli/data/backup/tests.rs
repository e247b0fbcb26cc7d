//! Tests of backup and restore against in-memory nodes.

use std::fs;

use sloop_client::{ServerError, WriteMode};
use sloop_testkit::{Fault, TestNode};

use super::*;
use crate::data::tests::entry;

/// Old backups must stay readable, and the same data must produce the same bytes in every release.
#[tokio::test]
async fn backup_format_is_stable() {
    let dir = tempfile::tempdir().unwrap();
    let mut files = BackupWriter::new(dir.path(), 80);
    let mut entries = [("{t}a", "1"), ("{t}b", "2"), ("{t}c", "3"), ("d", "4")]
        .map(|(key, value)| entry(key.as_bytes(), &[(value.as_bytes(), None)]));
    entries.sort_by_key(|entry| entry.key().ring_hash());
    for entry in &entries {
        files.write(entry).await.unwrap();
    }
    Manifest::new(vec![], files.finish().await.unwrap()).write(dir.path()).await.unwrap();
    let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    names.sort();
    let text: String = names.iter().map(|name| fs::read_to_string(dir.path().join(name)).unwrap()).collect();
    if std::env::var("SLOOP_GOLDEN").is_ok_and(|mode| mode == "write") {
        fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/data/backup/golden.txt"), &text).unwrap();
    }
    assert_eq!(text, include_str!("golden.txt"));
    assert_eq!(Manifest::verify(dir.path()).unwrap().keys, 4);
}

async fn start_node() -> (TestNode, Client) {
    let node = TestNode::start().await.unwrap();
    let client = Client::connect(node.addr()).await.unwrap();
    (node, client)
}

async fn create(client: &Client, dir: &Path) -> Result<CommandResult, CliError> {
    Create { dir: dir.to_owned(), retain: None, prefix: None, hex: false, jobs: 3 }.execute(client.clone()).await
}

async fn restore(client: &Client, dir: &Path, options: &[&str]) -> Result<String, CliError> {
    let restore = Restore::from_args(&["restore"], &[&[dir.to_str().unwrap()], options].concat()).unwrap();
    Ok(String::from_utf8(restore.execute(client.clone()).await?.output.0).unwrap())
}

#[tokio::test]
async fn restored_cluster_gives_identical_backup() {
    let (_source, from) = start_node().await;
    let (target, to) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    from.put_many((0..500).map(|n| (format!("key {n}"), format!("value {n}")))).await;
    from.put("key 7", "another").context(WriteMode::Sibling).await.unwrap();
    let first = dir.path().join("first");
    let second = dir.path().join("second");
    create(&from, &first).await.unwrap();

    // The first request asks for the cluster time.
    target.inject(Fault::None).await;
    target.inject(Fault::Reject(ServerError::DiskFull)).await;
    assert_eq!(restore(&to, &first, &["--yes"]).await.unwrap(), "500 keys: 500 written, 0 unchanged\n");
    create(&to, &second).await.unwrap();
    assert_eq!(Manifest::verify(&second).unwrap().files, Manifest::verify(&first).unwrap().files);

    to.put("key 7", "new").await.unwrap();
    assert_eq!(restore(&to, &first, &["--keep"]).await.unwrap(), "500 keys: 0 written, 500 unchanged\n");
    assert_eq!(restore(&to, &first, &["--yes"]).await.unwrap(), "500 keys: 1 written, 499 unchanged\n");
}

#[tokio::test]
async fn restore_keeps_revisions_of_deleted_keys_ascending() {
    let (_source, from) = start_node().await;
    let (_target, to) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    from.put("a", "1").await.unwrap();
    from.put("=lock", "held").await.unwrap();
    let token = from.get("=lock").await.unwrap().revision();
    from.delete("=lock").await.unwrap();
    create(&from, dir.path()).await.unwrap();
    let floor = Manifest::read(dir.path()).unwrap().revision_floor.unwrap();
    assert!(floor >= token);

    // Raising the floor has the same effect as setting back the target's clock.
    let path = dir.path().join(MANIFEST_NAME);
    let text = fs::read_to_string(&path).unwrap();
    let set_floor = |raised: u64| fs::write(&path, text.replace(&floor.to_string(), &raised.to_string())).unwrap();
    set_floor(floor + 300_000_000);
    let error = restore(&to, dir.path(), &["--yes"]).await.unwrap_err().message;
    assert!(error.contains("fencing tokens would go back"), "{error}");
    assert!(to.get("a").await.unwrap().is_absent());
    restore(&to, dir.path(), &["--yes", "--prefix", "a"]).await.unwrap();

    set_floor(floor + 300_000);
    restore(&to, dir.path(), &["--yes"]).await.unwrap();
    to.put("=lock", "held").await.unwrap();
    assert!(to.get("=lock").await.unwrap().revision() > floor + 300_000);
}

#[tokio::test]
async fn listing_resumes_after_outage() {
    let (node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let mut entries = Entries::open(&client, client.list("")).await.unwrap();
    node.inject(Fault::Reject(ServerError::DiskFull)).await;
    assert_eq!(entries.next().await.unwrap().unwrap().len(), 1);
    assert!(entries.next().await.unwrap().is_none());
}

#[tokio::test]
async fn rejects_corrupt_or_incomplete_backup() {
    let (_node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    client.put("a", "1").await.unwrap();
    create(&client, dir.path()).await.unwrap();
    let error = create(&client, dir.path()).await.unwrap_err().message;
    assert!(error.contains("is not empty: choose a new directory"), "{error}");

    let error = || Manifest::verify(dir.path()).unwrap_err().message;
    let manifest = dir.path().join("manifest.json");
    let text = fs::read_to_string(&manifest).unwrap();
    for (from, to, expected) in [
        ("\"keys\": 1", "\"keys\": 2", "key counts do not match"),
        ("\"format\": 1", "\"format\": 2", "has format 2"),
        ("backup", "dump", "not a backup manifest"),
        ("}", "", "it is corrupt"),
    ] {
        fs::write(&manifest, text.replacen(from, to, 1)).unwrap();
        assert!(error().contains(expected), "{}", error());
    }
    fs::write(&manifest, &text).unwrap();
    let file = dir.path().join(&Manifest::verify(dir.path()).unwrap().files[0].name);
    let data = fs::read_to_string(&file).unwrap();
    fs::write(&file, data.replace("\"1\"", "\"2\"")).unwrap();
    assert!(error().contains("its SHA-256 is wrong"), "{}", error());
    fs::write(&file, &data[1..]).unwrap();
    assert!(error().contains("bytes, but should have"), "{}", error());
    fs::remove_file(&manifest).unwrap();
    assert!(restore(&client, dir.path(), &["--yes"]).await.unwrap_err().message.contains("an interrupted one"));
}

async fn rotate(client: &Client, dir: &Path, count: &str) -> Result<String, CliError> {
    let create = Create::from_args(&["create"], &[dir.to_str().unwrap(), "--retain", count]).unwrap();
    Ok(String::from_utf8(create.execute(client.clone()).await?.output.0).unwrap())
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn rotation_deletes_only_old_and_interrupted_backups() {
    let (_node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for name in ["2001-01-02T000000Z", "2001-01-01T235959Z", "2001-01-03T000000Z", "before-upgrade"] {
        create(&client, &dir.join(name)).await.unwrap();
    }
    fs::create_dir(dir.join("2001-01-04T000000Z")).unwrap();
    fs::create_dir(dir.join("lost+found")).unwrap();
    std::os::unix::fs::symlink("before-upgrade", dir.join("2000-01-01T000000Z")).unwrap();

    let output = rotate(&client, dir, "3").await.unwrap();
    let mut left = names(dir);
    let new = dir.join(left.remove(3));
    let kept = ["2000-01-01T000000Z", "2001-01-02T000000Z", "2001-01-03T000000Z", "before-upgrade", "lost+found"];
    assert_eq!(left, kept);
    assert_eq!(Manifest::verify(&new).unwrap().keys, 1);
    assert!(output.starts_with(&format!("{} is complete", new.display())), "{output}");
    assert!(output.ends_with(&format!("\ndeleted {}/2001-01-01T235959Z\n", dir.display())), "{output}");
    assert_eq!(Rotation::open(dir).unwrap().retain(NonZeroUsize::MIN).unwrap()[0], new, "it is the newest");
}

#[tokio::test]
async fn rotation_keeps_new_backup_if_clock_went_back() {
    let (_node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    create(&client, &dir.path().join("9999-01-01T000000Z")).await.unwrap();
    rotate(&client, dir.path(), "1").await.unwrap();
    let left = names(dir.path());
    assert!(left.len() == 1 && left[0] != "9999-01-01T000000Z", "{left:?}");
}

#[tokio::test]
async fn failed_or_concurrent_rotation_deletes_no_backup() {
    let (node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("2001-01-01T000000Z");
    create(&client, &old).await.unwrap();

    let running = Rotation::open(dir.path()).unwrap();
    let error = rotate(&client, dir.path(), "1").await.unwrap_err().message;
    assert!(error.contains("another backup is being written"), "{error}");
    drop(running);

    node.inject(Fault::Reject(ServerError::Forbidden { reason: "the token was revoked".into() })).await;
    let error = rotate(&client, dir.path(), "1").await.unwrap_err().message;
    assert!(error.contains("the earlier ones are unchanged"), "{error}");
    Manifest::verify(&old).unwrap();
}

#[tokio::test]
async fn rotation_keeps_what_the_new_backup_cannot_replace() {
    let (_node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let temp = tempfile::tempdir().unwrap();
    let [full, foreign] = ["2001-01-01T000000Z", "2001-01-02T000000Z"].map(|name| temp.path().join(name));
    create(&client, &full).await.unwrap();
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("backup.tar"), "").unwrap();

    let (_empty_node, empty) = start_node().await;
    rotate(&empty, temp.path(), "1").await.unwrap();
    assert_eq!(Manifest::verify(&full).unwrap().keys, 1);
    assert!(foreign.join("backup.tar").exists());

    let mut rotation = Rotation::open(temp.path()).unwrap();
    rotation.exempt_unless_replaced_by(&Manifest::new(b"cart:".to_vec(), vec![]));
    assert!(rotation.retain(NonZeroUsize::MIN).unwrap().is_empty(), "the other backups have another prefix");
}
