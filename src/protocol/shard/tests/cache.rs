//! A cache hit must have the same outcome as a load from disk.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;

/// One step of a random history: the action, the key and a variant.
type Step = (u8, u8, u8);

impl Harness {
    fn step(&mut self, (verb, which, how): Step, tokens: &mut BTreeMap<&'static str, Bytes>) {
        let name = ["a", "b", "a key too long to stand in the struct"][usize::from(which) % 3];
        let causality = match how % 4 {
            0 | 1 => WriteMode::Blind,
            2 => WriteMode::Sibling,
            _ => tokens.get(name).map_or(WriteMode::Blind, |token| WriteMode::Context(token.clone())),
        };
        let operation = (how % 5 == 0).then(|| format!("op-{}", how % 3));
        match verb % 10 {
            0..=3 => _ = self.request(put_as(name, &how.to_string(), causality, operation.as_deref())),
            4 => {
                _ = self.request(Request::Delete(Delete {
                    key: key(name),
                    mode: causality,
                    operation: None,
                    options: RequestOptions::default(),
                }))
            }
            5 | 6 => _ = tokens.insert(name, self.get(name).context),
            7 => _ = self.request(Request::Siblings(key(name))),
            8 if how % 16 == 0 => {
                self.wal.clear();
                self.feed(Input::WalFailed { actor: ActorId(u64::from(how)) });
            }
            8 => {
                self.now = self.now + Duration::from_millis(u64::from(how) * 10);
                self.feed(Input::Tick);
            }
            _ => self.sync(),
        }
    }
}

proptest! {
    #[test]
    fn what_is_held_in_memory_changes_nothing_but_the_loads(
        steps in prop::collection::vec(any::<Step>(), 0..60),
    ) {
        let run = |knows| {
            let (mut world, mut tokens) = (Harness { is_cached, ..Harness::new() }, BTreeMap::new());
            steps.iter().for_each(|step| world.step(*step, &mut tokens));
            (world.effects, world.durable, world.shard.actor())
        };
        prop_assert_eq!(run(true), run(false));
    }
}

#[test]
fn cached_key_needs_no_load() {
    let mut world = Harness { is_cached: true, stalled_loads: Some(vec![]), ..Harness::new() };
    world.request(put("a", "1"));
    assert_eq!(world.wal.len(), 1, "the version is created at once");
    world.sync();
    assert_eq!(world.values("a"), ["1"]);
    assert_eq!(world.stalled_loads.as_deref(), Some(&[][..]));
    assert_eq!(world.shard.state.coordinated_requests, 0);
}

#[test]
fn unsynced_write_takes_precedence_over_the_cache() {
    let mut world = Harness { is_cached: true, ..Harness::new() };
    let first = world.request(put("a", "1"));
    let second = world.write(put("a", "2"));
    let Ok(Reply::Write(first)) = world.outcome(first) else { panic!("the first is written") };
    assert_eq!(second.superseded[..], [first.dot], "the held state had not seen the first");
}
