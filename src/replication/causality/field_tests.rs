//! Expires keys with fields, and removes counters, on replicas that merge only when a test says so.

use bytes::Bytes;
use sloop_wire::limits::{MAX_FIELDS, MAX_REMOVED_SUMS};
use sloop_wire::message::{
    ContextError, EditError, Expiry, Field, FieldChange, KeyCopy, Patch, PatchTtl, SavedValue, ServerError,
    VersionLimit,
};
use sloop_wire::types::{ActorId, Dot, Key, OperationId, Value, WallTime};

use super::deletion::{Deletion, GcQueue};
use super::encoding::{decode_versions, encode_versions};
use super::{
    Context, ContextKey, Operation, PatchWrite, Removals, Supersedes, Version, VersionSet, Write, WriteEnvironment,
};

/// The grace period of puts and deletes.
const GRACE: u64 = 100_000;

/// A counter of cluster version 4: `n+100` at time 10.
const OLD_COUNT: &str = "\
    05010a000000000000000002000a0000000000000001810a020201006e21040a000000000000000100000000000000010000000000000064\
    000000000000000a0000000000000002000a02";

/// The same counter after `n+20` through another node at time 15.
const LATE_OLD_ADD: &str = "\
    05020a0000000000000000020b000000000000000002000b0000000000000001810f040201006e41040a0000000000000001000000000000\
    00010000000000000064000000000000000b000000000000000100000000000000010000000000000014000000000000000b000000000000\
    0002000f04";

struct Replica {
    versions: VersionSet,
    last_dot: Dot,
}

fn replicas<const N: usize>() -> [Replica; N] {
    let dot = |i| Dot { actor: ActorId(1 + i as u64), counter: 0 };
    std::array::from_fn(|i| Replica { versions: VersionSet::default(), last_dot: dot(i) })
}

fn sync(a: &mut Replica, b: &mut Replica) {
    a.versions = a.versions.join(&b.versions);
    b.versions = a.versions.clone();
}

/// Parses words such as `name=value`, `name+5`, `-name`, `until:30` and `forever`.
fn parse(text: &str) -> Patch {
    let mut patch = Patch::new(Key::new("k").unwrap(), Vec::new());
    for word in text.split(' ') {
        if let Some((name, value)) = word.split_once('=') {
            patch.changes.push((name.into(), FieldChange::Set(Value::new(value.to_owned()).unwrap())));
        } else if let Some((name, amount)) = word.split_once('+') {
            patch.changes.push((name.into(), FieldChange::Add(amount.parse().unwrap())));
        } else if let Some(name) = word.strip_prefix('-') {
            patch.changes.push((name.into(), FieldChange::Remove));
        } else if let Some(time) = word.strip_prefix("until:") {
            patch.options.expiry = Some(Expiry::At(WallTime(time.parse().unwrap())));
        } else {
            assert_eq!(word, "forever");
            patch.ttl = PatchTtl::Clear;
        }
    }
    patch
}

impl Replica {
    fn next_dot(&self) -> Dot {
        Dot { counter: self.last_dot.counter + 1, ..self.last_dot }
    }

    fn merge_encoded(&mut self, versions: &str) {
        self.versions = self.versions.join(&decode_versions(&hex::decode(versions).unwrap()).unwrap());
    }

    fn patch(&mut self, now: u64, text: &str) {
        self.patch_with(now, text, |_| {});
    }

    fn patch_with(&mut self, now: u64, text: &str, adjust: impl FnOnce(&mut PatchWrite)) {
        self.try_patch(now, text, adjust).unwrap();
    }

    fn try_patch(&mut self, now: u64, text: &str, adjust: impl FnOnce(&mut PatchWrite)) -> Result<(), ServerError> {
        let patch = parse(text);
        let expires_at = patch.options.expiry.map(|expiry| expiry.resolve(WallTime(now)).unwrap());
        let write = Write { written_at: WallTime(now), expires_at, ..Write::for_test(None, Supersedes::All) };
        let mut write = PatchWrite::for_test(&patch, write);
        adjust(&mut write);
        let applied = self.versions.patch(self.next_dot(), write)?;
        self.last_dot = applied.last;
        self.versions = applied.versions;
        Ok(())
    }

    /// Restores words such as `=value`, `name=value`, `name#5`, `name=value@30` (with an expiry) and `until:30`.
    fn restore(&mut self, now: u64, text: &str, read: Supersedes) -> Result<(), ServerError> {
        let saved = |word: &str| {
            let time = |time: &str| WallTime(time.parse().unwrap());
            if let Some(until) = word.strip_prefix("until:") {
                return SavedValue::key_ttl(time(until));
            }
            let (word, expires_at) = word.split_once('@').map_or((word, None), |(word, at)| (word, Some(time(at))));
            let (name, value) = word.split_once(['=', '#']).unwrap();
            let field = (!name.is_empty()).then(|| Field { name: name.into(), is_counter: word.contains('#') });
            SavedValue { field, value: Value::new(value.to_owned()).unwrap(), expires_at }
        };
        let copy = KeyCopy { context: Bytes::new(), values: text.split(' ').map(saved).collect() };
        let patch = Patch { copy: Some(Box::new(copy)), ..Patch::new(Key::new("k").unwrap(), Vec::new()) };
        let operation = Some(Operation::new(OperationId::new("restore").unwrap(), patch.digest()));
        let write = Write { written_at: WallTime(now), operation, ..Write::for_test(None, read) };
        let write = PatchWrite::for_test(&patch, write);
        let applied = self.versions.patch(self.next_dot(), write)?;
        self.last_dot = applied.last;
        self.versions = applied.versions;
        Ok(())
    }

    fn token(&self) -> Bytes {
        self.versions.context_token(ContextKey::new(7), &Key::new("k").unwrap())
    }

    fn context(&self) -> Supersedes {
        Supersedes::Seen(Context::decode(&self.token(), ContextKey::new(7), &Key::new("k").unwrap()).unwrap())
    }

    fn floors(&self) -> usize {
        Removals::stored_in(self.versions.as_slice()).floors().len()
    }

    fn write(&mut self, now: u64, value: Option<&'static str>, supersedes: Supersedes, expires_at: Option<u64>) {
        let write = Write::for_test(value.map(|value| Value::new(value).unwrap()), supersedes);
        let write = Write { written_at: WallTime(now), expires_at: expires_at.map(WallTime), ..write };
        let gc_before = WallTime(now.saturating_sub(GRACE));
        let environment = WriteEnvironment { gc_before, ..WriteEnvironment::for_test(WallTime(now)) };
        let replaced = self.versions.replace(self.next_dot(), write, &environment).unwrap();
        self.last_dot = replaced.last;
        self.versions = replaced.created.versions;
    }

    /// Returns what a get shows, after checking that listings and garbage collection agree with it.
    fn get(&self, now: u64) -> String {
        assert_eq!(decode_versions(&encode_versions(&self.versions)).as_ref(), Ok(&self.versions));
        let mut words = Vec::new();
        for sibling in self.versions.siblings(WallTime(now)) {
            let name = sibling.field.as_ref().map_or("", |field| &field.name);
            words.push(format!("{name}={}", str::from_utf8(sibling.value.as_bytes()).unwrap()));
        }
        let head = self.versions.head();
        assert_eq!(head.is_present(WallTime(now)), !words.is_empty());
        assert!(words.is_empty() || head.expires_at().is_none_or(|time| time.0 > now));
        words.sort();
        words.join(" ")
    }

    fn deletion(&self) -> Option<(GcQueue, u64)> {
        Deletion::of(&self.versions.head()).map(|deletion| (deletion.queue, deletion.time.0))
    }
}

#[test]
fn fields_and_counters_expire_together_unless_renewed() {
    let [mut a] = replicas();
    a.patch(10, "apples=2 n+1 until:50");
    a.patch(40, "pears=1 until:90");
    a.patch(60, "plums=3");
    assert_eq!([a.get(89), a.get(90)], ["apples=2 n=1 pears=1 plums=3", ""]);
    assert!(a.versions.siblings(WallTime(60)).iter().all(|sibling| sibling.expires_at == Some(WallTime(90))));
    a.patch(70, "until:80");
    assert_eq!((a.get(80).as_str(), a.deletion()), ("", Some((GcQueue::ExpiringFields, 80))));
    a.patch(75, "forever");
    assert_eq!((a.get(1_000).as_str(), a.deletion()), ("apples=2 n=1 pears=1 plums=3", None));
}

#[test]
fn copy_replaces_what_was_read_and_keeps_concurrent_adds() {
    let [mut a, mut b] = replicas();
    a.patch(10, "old=1 n+100 gone+1 until:50");
    sync(&mut a, &mut b);
    a.restore(20, "=y =x@70 n=text n#7 pears=1 pears=2 plums=3@60 until:90", a.context()).unwrap();
    assert_eq!(a.get(20), "=x =y n=7 n=text pears=1 pears=2 plums=3");
    b.patch(21, "n+1");
    sync(&mut a, &mut b);
    assert_eq!(a.get(59), "=x =y n=8 n=text pears=1 pears=2 plums=3");
    assert_eq!([a.get(70), a.get(90)], ["=y n=8 n=text pears=1 pears=2", "=y"]);

    a.restore(80, "n#-1", a.context()).unwrap();
    assert_eq!(a.get(1_000), "n=-1", "the copy has no TTL");
    let expired = a.restore(85, "=x n#1 until:85", a.context());
    assert!(matches!(expired, Err(ServerError::AlreadyExpired { .. })), "{expired:?}");
}

#[test]
fn copies_cannot_pile_up_siblings() {
    let [mut a] = replicas();
    let too_many = |result| matches!(result, Err(ServerError::VersionLimit(VersionLimit::Siblings { .. })));
    assert!(too_many(a.restore(10, &["f=1"; 101].join(" "), a.context())));
    let empty = a.context();
    a.restore(10, &format!("f=1 {}", ["=1"; 100].join(" ")), empty.clone()).unwrap();
    assert!(too_many(a.restore(20, "f=2 =2", empty)));
}

#[test]
fn copy_that_two_coordinators_restore_shows_its_siblings_and_counts_once() {
    let [mut a, mut b] = replicas();
    a.patch(10, "n+100");
    let read = a.context();
    for replica in [&mut a, &mut b] {
        replica.restore(20, "=z =x =y n#7", read.clone()).unwrap();
    }
    sync(&mut a, &mut b);
    assert_eq!(a.get(30), "=x =y =z n=7");
    let values = a.versions.siblings(WallTime(30)).into_iter().take(3).map(|sibling| sibling.value);
    assert!(values.eq(["z", "x", "y"].map(|value| Value::new(value).unwrap())));
}

#[test]
fn patch_of_an_expired_key_starts_a_new_one() {
    let [mut a, mut b] = replicas();
    a.patch(10, "apples=2 n+100 until:50");
    sync(&mut a, &mut b);
    a.patch(60, "n+1");
    b.patch(61, "n+2 pears=1");
    sync(&mut a, &mut b);
    assert_eq!((a.get(1_000).as_str(), a.deletion()), ("n=3 pears=1", None));
}

#[test]
fn latest_of_concurrent_lifetimes_counts() {
    for (other, expected) in [("until:200", ["a=1", ""]), ("forever", ["a=1", "a=1"])] {
        let [mut a, mut b] = replicas();
        a.patch(10, "a=1 until:50");
        sync(&mut a, &mut b);
        a.patch(20, "until:60");
        b.patch(30, "until:100");
        b.patch(90, other);
        sync(&mut a, &mut b);
        assert_eq!([a.get(199), a.get(200)], expected);
    }
}

#[test]
fn coordinator_without_the_data_does_not_revive_an_expired_key() {
    let [mut a, mut b] = replicas();
    b.patch(5, "n+7");
    sync(&mut a, &mut b);
    a.patch(10, "apples=2 n+5 until:50");
    // A round of garbage collection has purged the key here, and was then aborted.
    b.versions = VersionSet::default();
    b.patch(60, "pears=1 n+1 until:100");
    sync(&mut a, &mut b);
    assert_eq!(a.get(70), "n=1 pears=1");
    a.patch(70, "until:200");
    assert_eq!(a.get(150), "n=1 pears=1");
}

#[test]
fn node_that_has_missed_a_ttl_does_not_revive_what_has_expired() {
    // The TTL is the key's first, or shortens one. The node also adds before its end, or only after it.
    for first in ["apples=2 n+100", "apples=2 n+100 until:900"] {
        for (early, expected) in [("plums=1", "n=1 pears=1"), ("plums=1 n+20", "n=21 pears=1")] {
            let [mut a, mut b] = replicas();
            b.patch(10, first);
            sync(&mut a, &mut b);
            a.patch(20, "n+3000 until:50");
            b.patch(30, early);
            assert_eq!(a.get(55), "");
            b.patch(60, "pears=1 n+1");
            sync(&mut a, &mut b);
            assert_eq!(a.get(70), expected);
            // The next patch stores the floors, so they do not depend on that TTL any longer.
            b.patch(80, "forever");
            assert_eq!((b.get(1_000).as_str(), b.floors()), (expected, 2));
        }
    }
}

#[test]
fn ended_ttls_do_not_keep_their_floors() {
    let [mut a] = replicas();
    let adds = String::from_iter((0..100).map(|i| format!("n{i}+1 ")));
    let sizes = Vec::from_iter((1..=20).map(|period| {
        a.patch(period * 20, &format!("{adds}until:{}", period * 20 + 10));
        assert_eq!(a.get(period * 20).split(' ').filter(|count| count.ends_with("=1")).count(), 100);
        a.versions.bytes()
    }));
    // The floors of one period take more than 3,000 bytes.
    assert!(sizes[19] < sizes[9] + 3_000, "{sizes:?}");
}

#[test]
fn ttl_that_is_renewed_takes_nothing_from_a_count() {
    let [mut a, mut b, mut c] = replicas();
    b.patch(10, "n+100");
    sync(&mut a, &mut b);
    a.patch(20, "until:50");
    sync(&mut a, &mut c);
    c.patch(30, "until:70");
    a.patch(40, "until:90");
    b.patch(80, "n+1");
    sync(&mut a, &mut c);
    sync(&mut a, &mut b);
    assert_eq!([a.get(89), a.get(90)], ["n=101", ""]);
    b.patch(95, "n+20");
    assert_eq!((b.get(95).as_str(), b.floors()), ("n=20", 0));
    b.patch(96, "n+1");
    assert_eq!((b.get(96).as_str(), b.floors()), ("n=21", 0));
}

#[test]
fn count_that_expires_in_steps_is_restored_in_steps() {
    let steps = |replica: &Replica, now| {
        let mut steps = Vec::new();
        replica.versions.siblings_and_steps(WallTime(now), &mut steps);
        Vec::from_iter(steps.iter().map(|step| (step.count().unwrap(), step.expires_at.map(|time| time.0))))
    };
    let [mut source, mut a, mut b] = replicas();
    source.patch(10, "n+100 until:50");
    let context = source.context();
    source.patch(11, "n+1");
    assert_eq!(steps(&source, 11), []);
    source.write(12, None, context, None);
    source.patch(13, "n+20");
    for replica in [&mut a, &mut b] {
        replica.restore(20, "n#20 n#21@50", replica.context()).unwrap();
    }
    sync(&mut a, &mut b);
    for replica in [&mut source, &mut a] {
        assert_eq!((steps(replica, 49), steps(replica, 50)), (vec![(20, None), (21, Some(50))], vec![]));
        replica.patch(30, "n+300");
        assert_eq!([replica.get(49), replica.get(50)], ["n=321", "n=320"]);
    }
}

#[test]
fn value_of_a_put_keeps_its_own_ttl_and_goes_once_it_has_expired() {
    let [mut a] = replicas();
    a.write(10, Some("v"), Supersedes::All, Some(100));
    a.patch(20, "a=1 until:50");
    assert_eq!(a.get(60), "=v");
    a.patch(100, "b=1");
    assert_eq!(a.versions.with_values().count(), 1);
}

#[test]
fn restored_ttl_applies_per_field() {
    let [mut a] = replicas();
    a.restore(10, "a=1@50", a.context()).unwrap();
    a.patch(10, "n+1");
    assert!(a.versions.as_slice().iter().all(|version| version.key_ttl().is_none()));
    a.patch(20, "b=1 n+1 until:100");
    assert_eq!([a.get(49), a.get(50), a.get(100)], ["a=1 b=1 n=2", "b=1 n=2", ""]);
}

#[test]
fn count_is_the_sum_of_the_adds_that_the_remove_had_not_seen() {
    let removals: [fn(&mut Replica); 4] = [
        |replica| replica.patch(30, "-n"),
        |replica| replica.write(30, None, Supersedes::All, None),
        |replica| replica.write(30, Some("v"), Supersedes::All, Some(31)),
        |replica| replica.write(30, None, Supersedes::Seen(replica.versions.context()), None),
    ];
    for remove in removals {
        let [mut a, mut b] = replicas();
        a.merge_encoded(OLD_COUNT);
        a.patch(10, "n+1000");
        b.patch(11, "n+-1000");
        sync(&mut a, &mut b);
        b.patch(20, "n+1");
        remove(&mut a);
        assert_eq!((a.get(35).as_str(), a.deletion().is_some()), ("", true));
        a.patch(40, "n+1");
        sync(&mut a, &mut b);
        assert_eq!(a.get(50), "n=2");
        a.merge_encoded(LATE_OLD_ADD);
        assert_eq!(a.get(50), "n=22");
    }
}

#[test]
fn add_after_an_aborted_purge_starts_at_zero() {
    let [mut a, mut b] = replicas();
    a.patch(10, "n+1000");
    sync(&mut a, &mut b);
    b.write(20, None, Supersedes::All, None);
    a.versions = VersionSet::default();
    a.patch(30, "n+1");
    sync(&mut a, &mut b);
    a.patch(40, "n+1");
    assert_eq!(a.get(50), "n=2");
}

#[test]
fn late_remove_resets_a_busy_counter_unless_it_has_been_reset_since() {
    let [mut a] = replicas();
    a.patch(10, "n+1000");
    a.patch(50, "n+1");
    a.patch_with(20, "-n", |patch| patch.later = WallTime(30)..WallTime(90));
    assert_eq!(a.get(60), "");
    a.patch(65, "n+7");
    a.patch(70, "-n");
    a.patch(80, "n+1");
    a.patch_with(20, "-n", |patch| patch.later = WallTime(30)..WallTime(150));
    assert_eq!(a.get(90), "n=1");
}

#[test]
fn removed_counter_of_version_4_is_forgotten_after_the_grace_period() {
    let [mut a] = replicas();
    a.merge_encoded(OLD_COUNT);
    a.write(2_000, Some("v"), Supersedes::All, None);
    for (gc_before, is_remembered) in [(1_999, true), (2_000, false)] {
        a.patch_with(3_000, "a=1", |patch| patch.environment.gc_before = WallTime(gc_before));
        assert_eq!((a.get(3_000).as_str(), a.versions.has_old_counters()), ("=v a=1", is_remembered));
    }
}

#[test]
fn counter_of_version_4_expires_with_its_key() {
    let [mut a] = replicas();
    a.merge_encoded(OLD_COUNT);
    a.patch(20, "until:50");
    assert_eq!([a.get(49), a.get(50)], ["n=100", ""]);
    a.patch(60, "n+1");
    assert_eq!(a.get(60), "n=1");
    a.merge_encoded(LATE_OLD_ADD);
    assert_eq!(a.get(60), "n=1");
}

#[test]
fn copy_replaces_only_the_count_of_version_4_that_was_read() {
    let [mut a] = replicas();
    a.merge_encoded(OLD_COUNT);
    a.restore(20, "n#7", a.context()).unwrap();
    assert_eq!(a.get(20), "n=7");
    a.merge_encoded(LATE_OLD_ADD);
    assert_eq!(a.get(20), "n=27");
}

#[test]
fn field_that_the_patch_of_an_expired_key_has_missed_stays_expired() {
    let [mut a, mut b] = replicas();
    a.patch(10, "apples=1 until:50");
    sync(&mut a, &mut b);
    a.patch(20, "plums=3 n+1");
    b.patch(60, "pears=1 until:200");
    sync(&mut a, &mut b);
    assert_eq!(a.get(70), "pears=1");
    a.patch_with(80, "pears=2", |patch| patch.environment.gc_before = WallTime(50));
    assert_eq!((a.get(90).as_str(), a.versions.as_slice().iter().filter_map(Version::key_ttl).count()), ("pears=2", 2));
}

#[test]
fn expired_add_that_a_later_remove_has_missed_does_not_appear() {
    let [mut a, mut b] = replicas();
    a.patch(10, "n+5");
    sync(&mut a, &mut b);
    a.patch(20, "n+3 until:50");
    b.patch(60, "-n");
    sync(&mut a, &mut b);
    a.patch(70, "x=1");
    assert_eq!(a.get(80), "x=1");
}

#[test]
fn write_that_finds_a_counter_removed_does_not_override_a_concurrent_remove() {
    let [mut a, mut b] = replicas();
    a.patch(5, "n+5");
    a.write(10, None, Supersedes::All, None);
    sync(&mut a, &mut b);
    b.patch(15, "n+3");
    b.patch(20, "-n");
    a.write(30, None, Supersedes::All, None);
    sync(&mut a, &mut b);
    assert_eq!(a.get(40), "");
}

#[test]
fn longer_ttl_of_a_field_does_not_delay_the_collection_of_its_key() {
    let [mut a] = replicas();
    a.restore(10, "apples=2@900", a.context()).unwrap();
    a.patch(20, "until:50");
    assert_eq!(a.deletion(), Some((GcQueue::ExpiringFields, 50)));
}

#[test]
fn delete_with_a_context_takes_exactly_the_count_that_was_read() {
    let [mut a, mut b, mut fallback] = replicas();
    a.patch(10, "n+3");
    let first = a.context();
    a.patch(11, "n+1");
    sync(&mut a, &mut b);
    for _repeat in 0..2 {
        b.write(12, None, first.clone(), None);
        assert_eq!(b.get(12), "n=1");
    }
    let second = b.context();
    a.patch(13, "n+20");
    fallback.write(14, None, second, None);
    sync(&mut a, &mut fallback);
    assert_eq!(a.get(15), "n=20");
    a.write(16, None, first, None);
    assert_eq!(a.get(17), "n=20");
}

#[test]
fn concurrent_removes_take_what_either_has_seen() {
    let [mut a, mut b] = replicas();
    a.patch(10, "n+10");
    sync(&mut a, &mut b);
    a.patch(11, "n+5");
    a.patch(12, "-n");
    b.patch(13, "-n");
    sync(&mut a, &mut b);
    assert_eq!((a.get(14).as_str(), a.deletion()), ("", Some((GcQueue::Tombstones, 13))));
}

#[test]
fn counts_and_contexts_of_version_4_keep_their_meaning() {
    let [mut a, mut b] = replicas();
    a.merge_encoded(OLD_COUNT);
    let old_context = a.context();
    sync(&mut a, &mut b);
    a.patch(11, "n+1");
    sync(&mut a, &mut b);
    assert_eq!(b.get(12), "n=101");
    a.write(13, None, old_context, None);
    assert_eq!(a.get(14), "n=1");
    b.merge_encoded(LATE_OLD_ADD);
    sync(&mut a, &mut b);
    assert_eq!(a.get(16), "n=21");
    a.patch(17, "n+300");
    b.patch(18, "-n");
    sync(&mut a, &mut b);
    assert_eq!(a.get(19), "n=300");
}

#[test]
fn count_that_is_set_through_several_coordinators_counts_once() {
    let [mut a, mut b, mut c] = replicas();
    c.patch(10, "n+1000");
    sync(&mut c, &mut a);
    sync(&mut c, &mut b);
    a.restore(20, "n#7", a.context()).unwrap();
    b.restore(21, "n#7", b.context()).unwrap();
    c.patch(22, "n+1");
    sync(&mut a, &mut b);
    sync(&mut a, &mut c);
    assert_eq!(a.get(30), "n=8");
    a.patch(31, "-n");
    assert_eq!(a.get(32), "");
}

#[test]
fn add_is_rejected_if_it_overflows_and_concurrent_adds_saturate() {
    for (limit, step) in [(i64::MAX, 1), (i64::MIN, -1)] {
        let [mut a, mut b] = replicas();
        a.patch(10, &format!("n+{limit}"));
        assert_eq!(a.try_patch(11, &format!("x=1 n+{step}"), |_| {}), Err(EditError::Overflow.into()));
        b.patch(12, &format!("n+{}", 5 * step));
        sync(&mut a, &mut b);
        assert_eq!(a.get(13), format!("n={limit}"));
        a.patch(14, &format!("n+{}", -2 * step));
        b.patch(15, &format!("n+{}", -4 * step));
        sync(&mut a, &mut b);
        assert_eq!(a.get(16), format!("n={}", limit - step));
    }
    let [mut old] = replicas();
    old.merge_encoded(OLD_COUNT);
    old.patch(10, &format!("n+{}", i64::MAX - 100));
    assert_eq!(old.try_patch(11, "n+1", |_| {}), Err(EditError::Overflow.into()));
}

#[test]
fn add_to_a_field_is_rejected_unless_a_get_shows_a_counter_of_its_name() {
    let rejected = Err(ServerError::not_a_counter("n"));
    let counters: [fn(&mut Replica); 3] = [
        |replica| replica.patch(10, "n+100"),
        |replica| replica.restore(10, "n=text n#100", replica.context()).unwrap(),
        |replica| replica.merge_encoded(OLD_COUNT),
    ];
    for create_counter in counters {
        let [mut a] = replicas();
        create_counter(&mut a);
        a.patch(20, "n=41");
        a.patch(21, "n+1");
        assert_eq!(a.get(22), "n=101 n=41");
        a.patch(23, "-n");
        a.patch(24, "n=41");
        assert_eq!(a.try_patch(25, "m+1 n+1 x=1", |_| {}), rejected);
        a.patch(26, "-n");
        a.patch(27, "n+42");
        assert_eq!(a.get(28), "n=42");
    }
}

#[test]
fn only_live_fields_and_counters_decide_whether_an_add_is_rejected() {
    let [mut a, mut b] = replicas();
    a.patch(10, "n=41 until:50");
    a.patch(50, "n+1");
    assert_eq!(a.get(50), "n=1");
    b.restore(10, "n=41 n#7@50", b.context()).unwrap();
    assert_eq!(b.try_patch(50, "n+1", |_| {}), Err(ServerError::not_a_counter("n")));
}

#[test]
fn add_that_is_concurrent_with_a_set_leaves_a_key_that_takes_further_adds() {
    let [mut a, mut b] = replicas();
    a.patch(10, "n=41");
    b.patch(10, "n+1");
    sync(&mut a, &mut b);
    a.patch(20, "n+1");
    assert_eq!(a.get(20), "n=2 n=41");
}

#[test]
fn sums_may_exceed_the_range_of_the_count() {
    let [mut a, mut b] = replicas();
    for time in 0..5 {
        a.patch(time, &format!("n+{}", i64::MAX));
        sync(&mut a, &mut b);
        b.patch(time, &format!("n+-{}", i64::MAX - 1));
        sync(&mut a, &mut b);
        a.patch(time, "n+-1");
    }
    assert_eq!(a.get(10), "n=0");
}

#[test]
fn actor_forgets_its_floors_but_nothing_is_forgotten_to_make_room() {
    let names = |round: usize, form: fn(String) -> String| {
        Vec::from_iter((0..MAX_FIELDS).map(|i| form(format!("{round}.{i}")))).join(" ")
    };
    let [mut a, mut late] = replicas();
    late.patch(1, "n+1000");
    sync(&mut a, &mut late);
    late.patch(2, "n+1");
    a.patch(3, "-n");
    // Each of these actors stops, as one that has crashed does, before it sees the remove of its counters.
    let mut stopped = replicas::<{ 2 + MAX_REMOVED_SUMS / MAX_FIELDS }>();
    for (round, other) in stopped.iter_mut().enumerate().skip(2) {
        other.patch(4, &names(round, |name| name + "+1"));
        a.versions = a.versions.join(&other.versions);
        a.patch(5, &names(round, |name| format!("-{name}")));
    }
    let limit = VersionLimit::RemovedCounters { floors: MAX_REMOVED_SUMS + 1, max: MAX_REMOVED_SUMS };
    assert_eq!(a.try_patch(6, "m+1", |_| {}), Err(limit.into()));
    assert!(a.token().len() < 4 * MAX_REMOVED_SUMS);
    sync(&mut a, &mut late);
    a.patch(7, "n+2 x=1");
    assert_eq!(a.get(8), "n=3 x=1");

    let closed_sums = a.versions.removed_sums().leak();
    a.patch_with(9, "m+1", |patch| patch.environment.closed_sums = closed_sums);
    assert_eq!((a.get(10).as_str(), a.floors()), ("m=1 n=3 x=1", 1));
    a.write(11, None, Supersedes::All, None);
    sync(&mut a, &mut late);
    late.patch(12, "x=2");
    assert_eq!((late.get(13).as_str(), late.floors()), ("x=2", 0));
}

#[test]
fn context_without_room_for_its_counts_serves_only_for_reads() {
    let mut all = VersionSet::default();
    for mut replica in replicas::<50>() {
        replica.patch(1, &Vec::from_iter((0..MAX_FIELDS).map(|i| format!("{i}+{}", i64::MAX / 64))).join(" "));
        all = all.join(&replica.versions);
    }
    let [mut a] = replicas();
    a.versions = all;
    let write = Write::for_test(None, a.context());
    let deleted =
        a.versions.replace(Dot { actor: ActorId(99), counter: 1 }, write, &WriteEnvironment::for_test(WallTime(2)));
    assert_eq!(deleted.unwrap_err(), ContextError::TooManyCounters.into());
}

#[test]
fn ttl_outlives_a_delete_only_for_the_fields_that_the_delete_has_missed() {
    for is_blind in [false, true] {
        let [mut a, mut b, mut fallback] = replicas();
        a.patch(10, "apples=2 n+100 until:50");
        sync(&mut a, &mut b);
        let supersedes = if is_blind { Supersedes::All } else { a.context() };
        b.patch(30, "pears=1 n+1");
        let coordinator = if is_blind { &mut a } else { &mut fallback };
        coordinator.write(20, None, supersedes, None);
        assert_eq!(coordinator.deletion(), Some((GcQueue::Tombstones, 20)));
        sync(coordinator, &mut b);
        assert_eq!([b.get(49), b.get(50)], ["n=1 pears=1", ""]);
        assert_eq!(b.deletion(), Some((GcQueue::ExpiringFields, 50)));
        // The clock of this coordinator is behind.
        b.patch(25, "plums=1 n+20");
        assert_eq!([b.get(49), b.get(50)], ["n=21 pears=1 plums=1", "n=20 plums=1"]);
        b.patch(60, "until:90");
        assert_eq!([b.get(89), b.get(90)], ["n=20 plums=1", ""]);
    }
}

#[test]
fn later_ttl_takes_over_from_the_one_that_a_delete_has_left() {
    for (ttl, end) in [("until:40", 40), ("until:90", 90), ("forever", u64::MAX)] {
        for is_before_delete in [false, true] {
            let [mut a] = replicas();
            a.patch(10, "apples=2 until:50");
            let context = a.context();
            a.patch(11, "pears=1");
            if is_before_delete {
                a.patch(12, ttl);
            }
            a.write(13, None, context, None);
            if !is_before_delete {
                a.patch(14, ttl);
            }
            assert_eq!(a.versions.siblings(WallTime(20))[0].expires_at.map_or(u64::MAX, |time| time.0), end);
        }
    }
}

#[test]
fn put_that_replaces_a_ttl_does_not_revive_the_fields_that_it_has_missed() {
    let [mut a, mut fallback] = replicas();
    a.patch(10, "apples=2");
    fallback.patch(20, "until:50");
    fallback.write(60, Some("v"), Supersedes::All, None);
    sync(&mut a, &mut fallback);
    assert_eq!(a.get(70), "=v");
}

#[test]
fn carts_that_expire_and_are_deleted_leave_little_behind() {
    let [mut a] = replicas();
    for time in (100..10_000).step_by(100) {
        a.patch(time, &format!("apples=1 n+1 until:{}", time + 50));
        a.write(time + 10, None, a.context(), None);
    }
    assert!(a.versions.bytes() < 250, "{:?}", a.versions);
}

#[test]
fn expired_field_stays_hidden_after_the_grace_period() {
    let [mut a] = replicas();
    a.patch(10, "apples=2 until:50");
    let context = a.context();
    a.patch(11, "pears=1");
    a.write(12, Some("v"), context, None);
    a.write(2 * GRACE, Some("w"), Supersedes::Nothing, None);
    assert_eq!(a.get(2 * GRACE), "=v =w");
}

#[test]
fn old_context_does_not_give_its_ttl_to_a_later_cart() {
    let end = 10 * GRACE;
    let [mut a, mut b, mut fallback] = replicas();
    b.patch(10, &format!("apples=2 until:{end}"));
    let context = b.context();
    // The cart has been deleted and collected.
    a.patch(2 * GRACE, "plums=1");
    a.write(2 * GRACE, None, context.clone(), None);
    assert_eq!(a.get(end), "plums=1");

    b.patch(11, "forever");
    b.write(12, None, Supersedes::All, None);
    b.patch(13, "pears=1");
    fallback.write(14, None, context, None);
    sync(&mut b, &mut fallback);
    assert_eq!(b.get(end), "pears=1");
}

#[test]
fn field_keeps_a_ttl_that_an_earlier_delete_has_missed() {
    let [mut a, mut b] = replicas();
    a.patch(10, "apples=2 until:50");
    sync(&mut a, &mut b);
    a.patch(11, "until:90");
    let context = a.context();
    b.write(12, None, Supersedes::All, None);
    sync(&mut a, &mut b);
    a.patch(13, "pears=1");
    a.write(14, None, context, None);
    assert_eq!([a.get(89), a.get(90)], ["pears=1", ""]);
}
