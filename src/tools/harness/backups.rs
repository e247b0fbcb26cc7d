//! Takes backups with `sloop backup create`, and adds those that are complete to the history.
//!
//! A backup counts as one read of every key, which lasts as long as the command. The checker thus verifies that it has
//! every key that had a value throughout, and only values that their keys can have had meanwhile.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use sloop_checker::linearizable::{Reply, Request};
use sloop_checker::{AchievedLevel, Action, History, Outcome};
use sloop_client::Key;
use sloop_loadgen::now;
use tokio::time::sleep;

use crate::backup_file::{SavedKeys, parse};
use crate::ledger::{Ledger, PREFIX, addresses};
use crate::{Error, POLL_INTERVAL, Result, TestRun, redis_keys};

/// Minimum time from the end of one backup to the start of the next.
const BACKUP_INTERVAL: Duration = Duration::from_secs(3);

/// A backup reads ordinary keys with the default quorum.
const LEVEL: AchievedLevel =
    AchievedLevel { n: 3, quorum: 2, replicas: 2, fallbacks: 0, degraded: false, stale_ms: None };

impl TestRun<'_> {
    /// Takes one backup after another until the run is over. Each starts during a fault, and may therefore fail.
    pub(crate) async fn take_backups(&self, dir: &Path, ledger: &Ledger) -> Result<()> {
        let mut next_backup = Duration::ZERO;
        while !self.is_over() {
            if self.active_faults.get() > 0 && self.log.elapsed() >= next_backup {
                match self.take_backup(dir, ledger).await {
                    Err(Error::Retryable(reason)) => self.log.progress(&format!("a backup failed: {reason}"))?,
                    result => result?,
                }
                next_backup = self.log.elapsed() + BACKUP_INTERVAL;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Takes a backup, using a file in `dir`, and records it. Returns [`Error::Retryable`] unless it is complete.
    pub(crate) async fn take_backup(&self, dir: &Path, ledger: &Ledger) -> Result<()> {
        let path = dir.join("backup");
        let addresses = addresses(self, (self.checked_backups.get() + self.failed_backups.get()) as usize);
        // The sooner a backup finishes, the fewer values the checker accepts.
        let args = ["backup", "create", &path.to_string_lossy(), "--jobs", "16", "--addr", &addresses];

        self.log.event("a backup starts")?;
        let (start, acked) = (now(), ledger.acked());
        let summary = self.run_cli(0, &args).await.inspect_err(|_| self.failed_backups.update(|count| count + 1))?;
        let end = now();
        self.log.event(summary.trim())?;

        let mut saved = parse(File::open(&path)?)
            .map_err(|error| Error::Failed(format!("cannot read the complete backup {}: {error}", path.display())))?;
        ledger.check(acked, &path.to_string_lossy(), |key| saved.contains_key(key))?;
        saved.retain(|key, _| !key.as_bytes().starts_with(PREFIX.as_bytes()));
        fs::remove_file(&path)?;
        let mut recorder = self.recorder.borrow_mut();
        recorder.collect()?;
        let reads = reads(recorder.history(), saved);
        recorder.record_batch(start, end, reads)?;
        self.checked_backups.update(|count| count + 1);
        Ok(())
    }
}

/// Returns the reads that a backup amounts to, for all keys in it or in the history.
fn reads(history: &History, saved: SavedKeys) -> Vec<(Key, Action, Outcome)> {
    let get = |key, reply| (key, Action::Call(Request::Get), Outcome::Reply(reply));
    let read = |key, values| (key, Action::Read, Outcome::read(values, LEVEL));
    let mut omitted: BTreeSet<Key> = history.keys().map(|(key, _)| key.clone()).collect();
    let mut reads = vec![];
    for (key, values) in saved {
        if key.is_linearizable() {
            for (register, value) in values.iter().flat_map(|(_, value)| redis_keys::registers(&key, value)) {
                omitted.remove(&register);
                reads.push(get(register, Reply::Found { value: Some(value) }));
            }
        } else {
            omitted.remove(&key);
            reads.push(read(key, values));
        }
    }
    for key in omitted {
        reads.push(if key.is_linearizable() { get(key, Reply::Omitted {}) } else { read(key, vec![]) });
    }
    // Unlike a get, a backup has only the latest value of a field.
    let sets_fields = |action: &Action| matches!(action, Action::Patch(patch) if !patch.set.is_empty());
    reads.retain(|(key, ..)| !history.operations(key).iter().any(|op| sets_fields(&op.action)));
    // The control treats ordinary keys as registers, for which a backup guarantees nothing.
    reads.retain(|(key, ..)| {
        key.is_linearizable() || !history.operations(key).first().is_some_and(|op| matches!(op.action, Action::Call(_)))
    });
    reads
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use sloop_checker::Replaces;
    use sloop_checker::linearizable::Condition;
    use sloop_client::Value;

    use super::*;
    use crate::clients::HistoryRecorder;

    fn line(key: &str, value: &str) -> String {
        format!(r#"{{"key":"{key}","siblings":[{{"value":"{value}"}}]}}"#)
    }

    fn hash_line(array: &str) -> String {
        let value = BASE64.encode([b"\xffsloop", array.as_bytes()].concat());
        format!(r#"{{"key":"=db0/h","siblings":[{{"valueBase64":"{value}"}}]}}"#)
    }

    /// Writes 1 and then 2 to four keys, and returns the keys on which a later backup with these lines is wrong.
    fn wrong_keys(lines: &[String]) -> Vec<String> {
        let mut recorder = HistoryRecorder::new(0);
        let start = now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (second, value) in [(1, "1"), (2, "2")] {
            let put = Action::Write { value: Value::new(value).ok(), replaces: Replaces::Current, ttl_ms: None };
            let mut writes = vec![(Key::new("cart").unwrap(), put, Outcome::Written { level: LEVEL, retried: false })];
            for key in [redis_keys::string("s"), redis_keys::field("h", "a"), redis_keys::field("h", "b")] {
                let value = value.to_owned();
                let put = Request::Put { value, condition: Condition::Always, ttl_ms: None, keeps_ttl: false };
                writes.push((key, Action::Call(put), Outcome::Reply(Reply::Written { revision: 0, value: None })));
            }
            recorder.record_batch(at(second), at(second), writes).unwrap();
        }
        let mut encoder = GzEncoder::new(vec![], Compression::fast());
        write!(encoder, "{{\"sloop\":\"dump\",\"format\":1}}\n{}", lines.join("\n")).unwrap();
        let reads = reads(recorder.history(), parse(&encoder.finish().unwrap()[..]).unwrap());
        recorder.record_batch(at(3), at(4), reads).unwrap();
        let keys: BTreeSet<Key> = recorder.check().into_iter().map(|violation| violation.key).collect();
        keys.iter().map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned()).collect()
    }

    #[test]
    fn missing_stale_and_unknown_keys_are_violations() {
        let hash = hash_line("*4\r\n$1\r\nb\r\n$1\r\n2\r\n$1\r\na\r\n$1\r\n2\r\n");
        let correct = [line("cart", "2"), line("=db0/s", "2"), hash];
        assert_eq!(wrong_keys(&correct), [""; 0]);
        let all = ["=db0/h#a", "=db0/h#b", "=db0/s", "cart"];
        assert_eq!(wrong_keys(&[]), all);
        let stale_hash = hash_line("*2\r\n$1\r\na\r\n$1\r\n1\r\n");
        assert_eq!(wrong_keys(&[line("cart", "1"), line("=db0/s", "1"), stale_hash]), all);
        assert_eq!(wrong_keys(&[&correct[..], &[line("=x", "2"), line("x", "2")]].concat()), ["=x", "x"]);
    }
}
