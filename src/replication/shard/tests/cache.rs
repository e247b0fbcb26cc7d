//! A cache hit must have the same outcome as a load from disk.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;

/// One step of a random history: the action, the key and a variant.
type Step = (u8, u8, u8);

impl Harness {
    fn step(&mut self, (action, key_index, variant): Step, tokens: &mut BTreeMap<&'static str, Bytes>) {
        let name = ["a", "b", "a key too long to be stored inline"][usize::from(key_index) % 3];
        let mode = match variant % 4 {
            0 | 1 => WriteMode::Blind,
            2 => WriteMode::Sibling,
            _ => tokens.get(name).map_or(WriteMode::Blind, |token| WriteMode::Context(token.clone())),
        };
        let operation = (variant % 5 == 0).then(|| format!("op-{}", variant % 3));
        match action % 10 {
            0..=3 => _ = self.request(put_as(name, &variant.to_string(), mode, operation.as_deref())),
            4 => _ = self.request(delete_as(name, mode)),
            5 | 6 => _ = tokens.insert(name, self.get(name).context),
            7 => _ = self.request(Request::Siblings(key(name))),
            8 if variant % 16 == 0 => {
                self.wal.clear();
                self.feed(Input::WalFailed { actor: ActorId(u64::from(variant)) });
            }
            8 => self.advance(Duration::from_millis(u64::from(variant) * 10)),
            _ => self.sync(),
        }
    }
}

proptest! {
    #[test]
    fn cache_hits_change_nothing_but_the_loads(
        steps in prop::collection::vec(any::<Step>(), 0..60),
    ) {
        let run = |is_cached| {
            let (mut harness, mut tokens) = (Harness { is_cached, ..Harness::new() }, BTreeMap::new());
            for &step in &steps {
                harness.step(step, &mut tokens);
            }
            (harness.effects, harness.durable, harness.shard.actor())
        };
        prop_assert_eq!(run(true), run(false));
    }
}

#[test]
fn cached_key_needs_no_load() {
    let mut harness = Harness { is_cached: true, stalled_loads: Some(vec![]), ..Harness::new() };
    harness.request(put("a", "1"));
    assert_eq!(harness.wal.len(), 1, "the version is created immediately");
    harness.sync();
    assert_eq!(harness.values("a"), ["1"]);
    assert_eq!(harness.stalled_loads.as_deref(), Some(&[][..]));
    assert_eq!(harness.shard.state.coordinated_requests, 0);
}

#[test]
fn unsynced_write_takes_precedence_over_the_cache() {
    let mut harness = Harness { is_cached: true, ..Harness::new() };
    let first = harness.request(put("a", "1"));
    let second = harness.write(put("a", "2"));
    let Ok(Reply::Write(first)) = harness.outcome(first) else { panic!("the first is written") };
    assert_eq!(second.superseded[..], [first.dot], "the cache did not have the first write");
}

/// Starts the retry of a blind write, which is held back, on a shard whose keys are all cached.
fn early_retry() -> (Harness, RequestId) {
    let mut harness = Harness { is_cached: true, stalled_loads: Some(vec![]), ..Harness::new() };
    let mut retry = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    retry.options_mut().unwrap().retry = true;
    let id = harness.request(retry);
    assert!(harness.wal.is_empty());
    (harness, id)
}

#[test]
fn later_phase_of_a_write_uses_the_cache() {
    let (mut harness, id) = early_retry();
    harness.advance(MIN_RETRY_AGE);
    assert_eq!(harness.stalled_loads.as_deref(), Some(&[][..]));
    harness.sync();
    assert!(harness.outcome(id).is_ok());
}

#[test]
fn write_does_not_continue_from_the_cache_of_a_suspended_partition() {
    let (mut harness, id) = early_retry();
    harness.feed(Input::Suspended(harness.shard.state.ring.partition(&key("a"))));
    harness.advance(MIN_RETRY_AGE);
    assert!(harness.wal.is_empty());
    assert!(matches!(harness.outcome(id), Err(ServerError::Unreadable { .. })));
}
