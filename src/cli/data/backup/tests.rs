//! Tests of backup and restore against in-memory nodes.

use std::fs;
use std::io::Read;
use std::time::Duration;

use sloop_client::{ServerError, Value, WriteMode};
use sloop_testkit::{Fault, TestNode};
use sloop_wire::limits::{MAX_KEY_BYTES, MAX_SIBLINGS, MAX_TTL, MAX_VALUE_BYTES};
use sloop_wire::ring::Ring;
use tokio::time::Instant;

use super::blocks::BlockReader;
use super::rotation::Rotation;
use super::*;
use crate::data::dump_format::SavedValue;
use crate::data::dump_reader::DumpReader;
use crate::data::load::{Keep, Loader};
use crate::data::partitions::Partitions;

/// A backup before compression. Old backups must stay readable.
const GOLDEN: &str = r#"{"sloop":"dump","format":1,"manifest":{"prefixHex":"3d","revisionFloor":7,"quorum":"local"}}
{"key":"=a","siblings":[{"value":"1"}]}
{"keys":1,"manifest":{"prefixHex":"3d","revisionFloor":8,"quorum":"local","skippedPartitions":[3,5,6]}}
"#;

/// Compresses each line into a block of its own.
fn compress(text: &str) -> Vec<u8> {
    let mut bytes = vec![];
    let mut blocks = BlockWriter::new(&mut bytes);
    for line in text.lines() {
        blocks.line(line).unwrap();
        blocks.finish_block().unwrap();
    }
    bytes
}

fn decompress(path: &Path) -> String {
    io::read_to_string(file::open(path).unwrap()).unwrap()
}

fn verify(path: &Path) -> Result<Contents, CliError> {
    file::verify(file::open(path)?)
}

#[test]
fn backup_format_is_stable() {
    let Contents { keys, manifest } = file::verify(BlockReader::new(&compress(GOLDEN)[..])).unwrap();
    assert!(manifest.skipped_error().unwrap().message.ends_with("3 unreadable partitions were not saved: 3,5-6"));
    assert_eq!(dump_format::trailer(keys, manifest), GOLDEN.lines().last().unwrap());
}

#[test]
fn every_truncation_is_detected_and_no_corrupt_byte_is_returned() {
    let bytes = compress(GOLDEN);
    for index in 0..bytes.len() {
        assert!(file::verify(BlockReader::new(&bytes[..index])).is_err(), "{index} bytes");
        let mut corrupt = bytes.clone();
        corrupt[index] ^= 1;
        let mut read = vec![];
        let result = BlockReader::new(&corrupt[..]).read_to_end(&mut read);
        assert!(GOLDEN.as_bytes().starts_with(&read) && result.is_ok() == (read.len() == GOLDEN.len()), "byte {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn throttle_keeps_its_rate_after_a_pause() {
    let mut throttle = Throttle::new(Some(1_000));
    tokio::time::sleep(Duration::from_secs(60)).await;
    let started = Instant::now();
    let values = [SavedValue { field: None, value: Value::new(vec![0; 99]).unwrap(), expires_at: None }];
    for _ in 0..50 {
        throttle.admit(&Key::new("k").unwrap(), &values).await;
    }
    assert_eq!(started.elapsed(), Duration::from_millis(4_900));
}

async fn start_node() -> (TestNode, Client) {
    let node = TestNode::start().await.unwrap();
    let client = Client::connect(node.addr()).await.unwrap();
    (node, client)
}

async fn create(client: &Client, path: &Path) -> Result<CommandResult, CliError> {
    Create::from_args(&["create"], &[path.to_str().unwrap(), "--jobs", "1"]).unwrap().execute(client.clone()).await
}

async fn restore(client: &Client, path: &Path, options: &[&str]) -> Result<String, CliError> {
    let restore = Restore::from_args(&["restore"], &[&[path.to_str().unwrap()], options].concat()).unwrap();
    Ok(String::from_utf8(restore.execute(client.clone()).await?.output.0).unwrap())
}

#[tokio::test]
async fn restored_cluster_gives_identical_backup() {
    let (_source, from) = start_node().await;
    let (target, to) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    from.put_many((0..496).map(|n| (format!("key {n}"), format!("value {n}")))).await;
    for _ in 1..MAX_SIBLINGS {
        from.put("key 7", "another").context(WriteMode::Sibling).await.unwrap();
    }
    from.put([0xff; MAX_KEY_BYTES], Vec::from_iter(0..=u8::MAX)).await.unwrap();
    from.put(b"\0\n", "").ttl(MAX_TTL).await.unwrap();
    from.put("=db0/", "").await.unwrap();
    from.put(b"=db15/\xff", "1").ttl(Duration::from_secs(3_600)).await.unwrap();
    let first = dir.path().join("first");
    let second = dir.path().join("second");
    create(&from, &first).await.unwrap();

    // The first requests ask for the ring and the cluster time.
    target.inject(Fault::None).await;
    target.inject(Fault::None).await;
    target.inject(Fault::Reject(ServerError::DiskFull)).await;
    assert_eq!(restore(&to, &first, &["--yes"]).await.unwrap(), "500 keys: 500 written, 0 unchanged\n");
    create(&to, &second).await.unwrap();
    let [saved, restored] = [&first, &second].map(|path| decompress(path));
    assert!(saved.lines().skip(1).take(500).eq(restored.lines().skip(1).take(500)));
    assert!(fs::metadata(&first).unwrap().len() < saved.len() as u64 / 4);

    to.put("key 7", "new").await.unwrap();
    assert_eq!(restore(&to, &first, &["--keep"]).await.unwrap(), "500 keys: 0 written, 500 unchanged\n");
    let output = restore(&to, &first, &["--yes"]).await.unwrap();
    assert_eq!(output, "500 keys: 1 written, 499 unchanged; 1 had other values, which were replaced\n");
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
    let path = dir.path().join("backup");
    create(&from, &path).await.unwrap();
    let floor = verify(&path).unwrap().manifest.revision_floor.unwrap();
    assert!(floor >= token);

    // Raising the floor has the same effect as setting back the target's clock.
    let text = decompress(&path);
    let set_floor =
        |raised: u64| fs::write(&path, compress(&text.replace(&floor.to_string(), &raised.to_string()))).unwrap();
    set_floor(floor + 300_000_000);
    let error = restore(&to, &path, &["--yes"]).await.unwrap_err().message;
    assert!(error.contains("fencing tokens would go back"), "{error}");
    assert!(to.get("a").await.unwrap().is_absent());
    restore(&to, &path, &["--yes", "--prefix", "a"]).await.unwrap();

    set_floor(floor + 300_000);
    restore(&to, &path, &["--yes"]).await.unwrap();
    to.put("=lock", "held").await.unwrap();
    assert!(to.get("=lock").await.unwrap().revision() > floor + 300_000);
}

#[tokio::test]
async fn listing_resumes_after_outage() {
    let (node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let mut entries = Entries::open(&client, client.list(""), ReadOptions::default()).await.unwrap();
    node.inject(Fault::Reject(ServerError::DiskFull)).await;
    assert_eq!(entries.next().await.unwrap().unwrap().len(), 1);
    assert!(entries.next().await.unwrap().is_none());
}

#[tokio::test]
async fn restore_of_partitions_fills_only_their_absent_keys() {
    let (_source, from) = start_node().await;
    let (_target, to) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    from.put_many(["{a}1", "{a}2", "={a}3", "{a}4", "={a}5", "{b}1"].map(|key| (key, "saved"))).await;
    create(&from, &path).await.unwrap();
    for key in ["{a}1", "{a}4", "={a}5"] {
        to.put(key, "newer").await.unwrap();
    }
    for key in ["{a}4", "={a}5"] {
        to.delete(key).await.unwrap();
    }

    let lost = Ring::new(to.info().await.unwrap().partitions).partition(&Key::new("{a}").unwrap()).0;
    let output = restore(&to, &path, &["--partitions", &format!("{lost},{lost}-{lost}")]).await.unwrap();
    assert_eq!(output, "5 keys: 2 written, 3 unchanged\n");
    assert!(to.get("{b}1").await.unwrap().is_absent());
    assert!(restore(&to, &path, &["--partitions", "0-40000"]).await.unwrap_err().message.contains("numbered from 0"));
    assert!(["", "3,", "7-3", "70000"].iter().all(|text| text.parse::<Partitions>().is_err()));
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
    fs::write(dir.join("2001-01-04T000000Z.a1b2c3.tmp"), "").unwrap();
    fs::create_dir(dir.join("lost+found")).unwrap();
    std::os::unix::fs::symlink("before-upgrade", dir.join("2000-01-01T000000Z")).unwrap();

    let output = rotate(&client, dir, "3").await.unwrap();
    let mut left = names(dir);
    let new = dir.join(left.remove(3));
    let kept = ["2000-01-01T000000Z", "2001-01-02T000000Z", "2001-01-03T000000Z", "before-upgrade", "lost+found"];
    assert_eq!(left, kept);
    assert_eq!(verify(&new).unwrap().keys, 1);
    assert!(output.starts_with(&format!("{} is complete", new.display())), "{output}");
    assert!(output.ends_with(&format!("\ndeleted {}/2001-01-01T235959Z\n", dir.display())), "{output}");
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

    let running = Rotation::open(dir.path(), cluster_id(&client).await.unwrap()).unwrap();
    let error = rotate(&client, dir.path(), "1").await.unwrap_err().message;
    assert!(error.contains("another backup is being written"), "{error}");
    drop(running);

    node.inject(Fault::None).await;
    node.inject(Fault::Reject(ServerError::Forbidden { reason: "the token was revoked".into() })).await;
    let error = rotate(&client, dir.path(), "1").await.unwrap_err().message;
    assert!(error.contains("the earlier ones are unchanged"), "{error}");
    verify(&old).unwrap();
}

#[tokio::test]
async fn rotation_keeps_what_the_new_backup_cannot_replace() {
    let (_node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let temp = tempfile::tempdir().unwrap();
    let [full, foreign] = ["2001-01-01T000000Z", "2001-01-02T000000Z"].map(|name| temp.path().join(name));
    create(&client, &full).await.unwrap();
    fs::write(&foreign, "").unwrap();

    client.delete("a").await.unwrap();
    rotate(&client, temp.path(), "1").await.unwrap();
    assert_eq!(verify(&full).unwrap().keys, 1);
    assert!(foreign.exists());

    let partial = Manifest { prefix: b"cart:".to_vec(), ..Manifest::default() };
    let weaker = Manifest { quorum: Some("1".to_owned()), ..Manifest::default() };
    for manifest in [partial, weaker] {
        let mut rotation = Rotation::open(temp.path(), cluster_id(&client).await.unwrap()).unwrap();
        let new = vec![(PathBuf::from("new"), Contents { keys: 1, manifest })];
        assert!(rotation.retain(NonZeroUsize::MIN, &new).unwrap().is_empty());
    }
}

fn day(dir: &Path, day: u8) -> PathBuf {
    dir.join(format!("2001-01-{day:02}T000000Z"))
}

/// Runs the nightly job, and returns its new backup and its notes.
async fn night(client: &Client, dir: &Path, count: &str, is_incremental: bool) -> (PathBuf, String) {
    let name = dir.to_str().unwrap();
    let words = [name, "--retain", count, "--since", name];
    let create = Create::from_args(&["create"], &words[..if is_incremental { 5 } else { 3 }]).unwrap();
    let notes = create.execute(client.clone()).await.unwrap().notes.join("\n");
    (dir.join(names(dir).pop().unwrap()), notes)
}

/// Returns bytes that do not compress.
fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    getrandom::fill(&mut bytes).unwrap();
    bytes
}

/// Cuts off the end of a backup, whose header stays readable if it has several blocks.
fn truncate(path: &Path) {
    let bytes = fs::read(path).unwrap();
    fs::write(path, &bytes[..bytes.len() - 1]).unwrap();
}

#[tokio::test]
async fn rotation_neither_prunes_nor_extends_backups_of_other_or_unknown_clusters() {
    let (_node, client) = start_node().await;
    let (_other_node, other) = start_node().await;
    client.put("a", "1").await.unwrap();
    other.put("b", "1").await.unwrap();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    create(&client, &day(dir, 2)).await.unwrap();
    fs::write(day(dir, 1), compress(&decompress(&day(dir, 2)))).unwrap();
    create(&other, &day(dir, 3)).await.unwrap();

    let (second, notes) = night(&client, dir, "1", true).await;
    assert_eq!(verify(&second).unwrap().manifest.parent().unwrap().name, "2001-01-02T000000Z");
    assert!(notes.contains("did not record their cluster: 2001-01-01T000000Z"), "{notes}");
    assert!(notes.contains("another cluster: 2001-01-03T000000Z"), "{notes}");
    let (third, _) = night(&client, dir, "1", false).await;
    assert_eq!(Vec::from_iter(names(dir).iter().map(|name| dir.join(name))), [day(dir, 1), day(dir, 3), third]);
}

#[tokio::test]
async fn truncated_backup_is_neither_counted_nor_extended() {
    let (_node, client) = start_node().await;
    client.put("a", vec![b'a'; 300_000]).await.unwrap();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let [expired, good, torn, orphan] = [1, 2, 3, 4].map(|number| day(dir, number));
    for path in [&expired, &good, &torn] {
        create(&client, path).await.unwrap();
    }
    create_since(&client, &orphan, &torn).await.unwrap();
    truncate(&torn);
    for old in [&torn, &orphan] {
        let error = create_since(&client, &dir.join("next"), old).await.unwrap_err().message;
        assert!(error.contains("03T000000Z: line 3: truncated") && error.contains("omit --since"), "{error}");
    }

    let (new, notes) = night(&client, dir, "2", true).await;
    assert_eq!(verify(&new).unwrap().manifest.parent(), None);
    assert_eq!(notes.matches("--retain does not count").count(), 2, "{notes}");
    assert!(good.exists() && !expired.exists());
    night(&client, dir, "2", false).await;
    assert!(names(dir).len() == 2 && new.exists(), "{:?}", names(dir));
}

#[tokio::test]
async fn nightly_job_takes_a_full_backup_if_an_incremental_one_will_not_do() {
    let (node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let expect_full = async |reason: &str| {
        let (new, notes) = night(&client, dir.path(), "9", true).await;
        assert!(notes.starts_with("this is a full backup") && notes.contains(reason), "{notes}");
        assert_eq!(verify(&new).unwrap().manifest.parent(), None);
    };
    expect_full("no backup of this cluster").await;

    // The first requests ask for the cluster's ID, twice.
    node.inject(Fault::None).await;
    node.inject(Fault::None).await;
    node.inject(Fault::Reject(ServerError::CursorExpired)).await;
    expect_full("expired").await;

    client.put("b", random_bytes(100_000)).await.unwrap();
    expect_full("twice as large").await;

    let (new, notes) = night(&client, dir.path(), "9", true).await;
    assert!(verify(&new).unwrap().manifest.parent().is_some() && notes.is_empty(), "{notes}");
}

#[tokio::test]
async fn incremental_backup_omits_keys_that_came_and_went() {
    let (_node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let [full, next] = ["full", "next"].map(|name| dir.path().join(name));
    client.put_many(["stays", "goes"].map(|key| (key, "1"))).await;
    create(&client, &full).await.unwrap();
    client.delete("goes").await.unwrap();
    for session in 0..100 {
        client.put(format!("session:{session}"), "open").await.unwrap();
        client.delete(format!("session:{session}")).await.unwrap();
    }
    create_since(&client, &next, &full).await.unwrap();
    let text = decompress(&next);
    assert_eq!(
        Vec::from_iter(text.lines().filter(|line| line.contains("siblings"))),
        [r#"{"key":"goes","siblings":[]}"#]
    );
}

#[tokio::test]
async fn restores_keys_that_merges_pushed_over_the_limits() {
    let (_node, client) = start_node().await;
    for (key, count, bytes) in [("many", 3 * MAX_SIBLINGS, 1), ("large", 2, MAX_VALUE_BYTES)] {
        let values =
            vec![SavedValue { field: None, value: Value::new(vec![b'v'; bytes]).unwrap(), expires_at: None }; count];
        let entry = dump_format::entry(&Key::new(key).unwrap(), &values).unwrap();
        let dump = format!("{}\n{entry}\n{{\"keys\":1}}\n", dump_format::header(Manifest::default()));
        let mut loader = Loader::new(client.clone(), Keep::Nothing, None);
        loader.load(&mut DumpReader::open(dump.as_bytes()).unwrap(), |_| true).await.unwrap();
        assert_eq!(client.get(key).await.unwrap().siblings().len(), count);
        client.put(key, "one more").context(WriteMode::Sibling).await.unwrap_err();
    }
}

#[tokio::test]
async fn key_beyond_a_limit_does_not_keep_the_others_from_being_restored() {
    let (_node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let line = |key, count| format!(r#"{{"key":"{key}","siblings":[{}]}}"#, vec![r#"{"value":"1"}"#; count].join(","));
    let lines = [dump_format::header(Manifest::default()), line("huge", 3_201), line("small", 1)];
    fs::write(&path, compress(&format!("{}\n{{\"keys\":2}}\n", lines.join("\n")))).unwrap();
    let values = vec![SavedValue { field: None, value: Value::default(), expires_at: None }; 3_201];
    assert!(dump_format::entry(&Key::new("huge").unwrap(), &values).is_err(), "no new backup has such a key");
    let error = restore(&client, &path, &[]).await.unwrap_err().message;
    assert!(error.contains("huge") && error.ends_with("3201 siblings, but the limit is 3200"), "{error}");
    assert!(client.get("huge").await.unwrap().is_absent() && !client.get("small").await.unwrap().is_absent());
}

async fn create_with(client: &Client, path: &Path, options: &[&str]) -> Result<String, CliError> {
    let create = Create::from_args(&["create"], &[&[path.to_str().unwrap()], options].concat()).unwrap();
    Ok(String::from_utf8(create.execute(client.clone()).await?.output.0).unwrap())
}

async fn create_since(client: &Client, path: &Path, old: &Path) -> Result<String, CliError> {
    create_with(client, path, &["--since", old.to_str().unwrap()]).await
}

async fn all_entries(client: &Client) -> Vec<(Key, Vec<SavedValue>)> {
    let mut entries = Entries::open(client, client.list(""), ReadOptions::default()).await.unwrap();
    let mut all = vec![];
    while let Some(batch) = entries.next().await.unwrap() {
        all.extend(batch);
    }
    all
}

/// Creates a chain of three backups.
async fn create_chain(client: &Client, [full, second, third]: &[PathBuf; 3]) {
    client.put_many(["same", "changed", "deleted", "=deleted", "back"].map(|key| (key, "1"))).await;
    create(client, full).await.unwrap();
    client.put_many(["changed", "brief"].map(|key| (key, "2"))).await;
    for key in ["deleted", "=deleted", "back"] {
        client.delete(key).await.unwrap();
    }
    let output = create_since(client, second, full).await.unwrap();
    assert!(output.contains("is complete: 5 keys changed since "), "{output}");
    client.put_many(["changed", "back"].map(|key| (key, "3"))).await;
    client.delete("brief").await.unwrap();
    let output = create_since(client, third, second).await.unwrap();
    assert!(output.contains("is complete: 3 keys changed since "), "{output}");
}

#[tokio::test]
async fn restored_chain_equals_the_source() {
    let (_source, from) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let paths = ["full", "second", "third"].map(|name| dir.path().join(name));
    create_chain(&from, &paths).await;
    let all_partitions = format!("0-{}", from.info().await.unwrap().partitions - 1);
    for options in [&[][..], &["--keep"], &["--partitions", &all_partitions]] {
        let (_target, to) = start_node().await;
        assert_eq!(restore(&to, &paths[2], options).await.unwrap(), "6 keys: 3 written, 3 unchanged\n");
        assert_eq!(all_entries(&to).await, all_entries(&from).await, "{options:?}");
    }

    let (_target, to) = start_node().await;
    restore(&to, &paths[0], &[]).await.unwrap();
    let output = restore(&to, &paths[2], &["--yes", "--prefix", "d"]).await.unwrap();
    assert_eq!(output, "1 keys: 1 written, 0 unchanged; 1 were deleted\n");
    restore(&to, &paths[2], &["--yes"]).await.unwrap();
    assert_eq!(all_entries(&to).await, all_entries(&from).await);
}

#[tokio::test]
async fn prune_makes_a_cluster_equal_to_a_backup() {
    let (_source, from) = start_node().await;
    let (_target, to) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let paths = ["full", "second", "third"].map(|name| dir.path().join(name));
    create_chain(&from, &paths).await;
    let [part, weak] = ["part", "weak"].map(|name| dir.path().join(name));
    create_with(&from, &part, &["--prefix", "s"]).await.unwrap();
    create_with(&from, &weak, &["--quorum", "1"]).await.unwrap();
    to.put_many(["same", "stale", "other", "=other"].map(|key| (key, "0"))).await;

    let dump = dir.path().join("dump");
    fs::write(&dump, compress("{\"sloop\":\"dump\",\"format\":1}\n{\"keys\":0}\n")).unwrap();
    for path in [&weak, &dump] {
        assert!(restore(&to, path, &["--yes", "--prune"]).await.unwrap_err().message.contains("may lack keys"));
    }
    assert_eq!(restore(&to, &part, &["--keep", "--prune"]).await.unwrap_err().code, 2);
    let output = restore(&to, &part, &["--yes", "--prune"]).await.unwrap();
    assert!(output.ends_with("; 1 were deleted\n") && to.get("stale").await.unwrap().is_absent(), "{output}");
    restore(&to, &paths[2], &["--yes", "--prune"]).await.unwrap();
    assert_eq!(all_entries(&to).await, all_entries(&from).await);
}

#[tokio::test]
async fn broken_chain_restores_nothing() {
    let (_source, from) = start_node().await;
    let (_target, to) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let paths = ["full", "second", "third"].map(|name| dir.path().join(name));
    create_chain(&from, &paths).await;
    let [full, second, third] = &paths;
    let error = async || restore(&to, third, &["--yes"]).await.unwrap_err().message;

    let stream = chain::verify(Path::new("-"), file::open(third).unwrap()).unwrap_err().message;
    assert!(stream.contains("only the changes since second"), "{stream}");
    let bytes = fs::read(second).unwrap();
    fs::write(second, &bytes[..bytes.len() - 1]).unwrap();
    assert!(error().await.contains("second: line 1: truncated"));
    fs::write(second, bytes).unwrap();
    fs::remove_file(full).unwrap();
    assert!(error().await.contains("full: the file is missing"));
    let extension = create_since(&from, &dir.path().join("fourth"), third).await.unwrap_err().message;
    assert!(extension.contains("full: the file is missing") && extension.contains("omit --since"), "{extension}");
    create(&from, full).await.unwrap();
    assert!(error().await.contains("full: this is another backup"));
    assert_eq!(all_entries(&to).await, []);
}

#[tokio::test]
async fn incremental_backup_rejects_unsuitable_parents() {
    let (_node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let [full, carts, weak, old, new] = ["full", "carts", "weak", "old", "new"].map(|name| dir.path().join(name));
    create(&client, &full).await.unwrap();
    create_with(&client, &carts, &["--prefix", "cart:"]).await.unwrap();
    create_with(&client, &weak, &["--skip-unreadable"]).await.unwrap();
    // A backup of a cluster without a change feed has no link.
    fs::write(&old, compress("{\"sloop\":\"dump\",\"format\":1}\n{\"keys\":0}\n")).unwrap();

    for (parent, reason) in [(&carts, "has the prefix \"cart:\""), (&weak, "has no cursor"), (&old, "has no cursor")] {
        let error = create_since(&client, &new, parent).await.unwrap_err().message;
        assert!(error.contains(reason), "{error}");
    }
    let error = create_since(&client, &dir.path().join("sub/new"), &full).await.unwrap_err().message;
    assert!(error.contains("use its directory"), "{error}");
    assert!(!new.exists());
}

#[tokio::test]
async fn full_backup_has_its_link_in_the_header_and_the_trailer() {
    let (_node, client) = start_node().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("full");
    create(&client, &path).await.unwrap();
    let text = decompress(&path);
    assert!(text.starts_with(r#"{"sloop":"dump","format":1,"#), "{text}");

    let mut dump = DumpReader::open(text.as_bytes()).unwrap();
    let link = dump.manifest.link.clone().expect("the header has a link");
    assert_eq!(link.parent, None);
    assert!(dump.next_key().unwrap().is_none());
    assert_eq!(dump.manifest.link, Some(link));
}

#[test]
fn chain_format_is_stable() {
    let text = r#"{"sloop":"dump","format":2,"manifest":{"link":{"id":"2","cursor":"a","parent":{"id":"1","name":"x"}}}}
{"key":"deleted","siblings":[]}
{"keys":1,"manifest":{"link":{"id":"2","cursor":"b","parent":{"id":"1","name":"x"}}}}"#;
    let Contents { keys, manifest } = file::verify(BlockReader::new(&compress(text)[..])).unwrap();
    assert_eq!(dump_format::trailer(keys, manifest), text.lines().last().unwrap());

    let link_of = |comment: &str| {
        let mut full = flate2::GzBuilder::new().comment(comment).write(vec![], Default::default());
        full.write_all(GOLDEN.as_bytes()).unwrap();
        file::verify(BlockReader::new(&full.finish().unwrap()[..])).unwrap().manifest.link
    };
    let link = Link { id: "1".into(), cursor: "a".into(), parent: None };
    assert_eq!(link_of(r#"6c03c0c4 {"id":"1","cursor":"a"}"#), Some(link));
    assert_eq!(link_of(r#"6c03c0c4 {"id":"1","cursor":"b"}"#), None, "the comment is corrupt");
}

#[tokio::test]
async fn rotation_keeps_the_ancestors_of_what_remains() {
    let (_node, client) = start_node().await;
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let [named, parent, expired] = ["named", "2001-01-01T000000Z", "2001-01-02T000000Z"].map(|name| dir.join(name));
    create(&client, &parent).await.unwrap();
    create_since(&client, &named, &parent).await.unwrap();
    create_since(&client, &expired, &parent).await.unwrap();
    let paths = [3, 4, 5].map(|day| dir.join(format!("2001-01-0{day}T000000Z")));
    create_chain(&client, &paths).await;

    let output = create_with(&client, dir, &["--retain", "1", "--since", dir.to_str().unwrap()]).await.unwrap();
    let expected = format!("0 keys changed since 2001-01-05T000000Z\ndeleted {}\n", expired.display());
    assert!(output.ends_with(&expected), "{output}");
    assert_eq!(names(dir).len(), 6);
}

#[tokio::test]
async fn nightly_chain_ends_so_that_old_backups_can_be_deleted() {
    let (_node, client) = start_node().await;
    client.put("a", "1").await.unwrap();
    let temp = tempfile::tempdir().unwrap();
    let paths = Vec::from_iter((1..=7).map(|day| temp.path().join(format!("2001-01-0{day}T000000Z"))));
    create(&client, &paths[0]).await.unwrap();
    for pair in paths.windows(2) {
        create_since(&client, &pair[1], &pair[0]).await.unwrap();
    }
    create_with(&client, temp.path(), &["--retain", "1", "--since", temp.path().to_str().unwrap()]).await.unwrap();
    assert_eq!(names(temp.path()).len(), 1);
}

#[tokio::test]
async fn empty_backups_do_not_crowd_out_those_with_keys() {
    let (_node, client) = start_node().await;
    let temp = tempfile::tempdir().unwrap();
    let [full, empty] = ["2001-01-01T000000Z", "2001-01-02T000000Z"].map(|name| temp.path().join(name));
    create(&client, &empty).await.unwrap();
    client.put("a", "1").await.unwrap();
    create(&client, &full).await.unwrap();
    rotate(&client, temp.path(), "2").await.unwrap();
    assert!(full.exists());
}
