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
    Create { dir: dir.to_owned(), prefix: None, hex: false, jobs: 3 }.execute(client.clone()).await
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

    target.inject(Fault::Reject(ServerError::DiskFull)).await;
    assert_eq!(restore(&to, &first, &["--yes"]).await.unwrap(), "500 keys: 500 written, 0 unchanged\n");
    create(&to, &second).await.unwrap();
    assert_eq!(Manifest::verify(&second).unwrap(), Manifest::verify(&first).unwrap());

    to.put("key 7", "new").await.unwrap();
    assert_eq!(restore(&to, &first, &["--keep"]).await.unwrap(), "500 keys: 0 written, 500 unchanged\n");
    assert_eq!(restore(&to, &first, &["--yes"]).await.unwrap(), "500 keys: 1 written, 499 unchanged\n");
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
