//! Expires keys with fields, and removes counters, on replicas that merge only when a test says so.

use sloop_wire::limits::MAX_FIELDS;
use sloop_wire::message::{Expiry, FieldChange, Patch, PatchTtl};
use sloop_wire::types::{ActorId, Dot, Key, Value, WallTime};

use super::deletion::{Deletion, GcQueue};
use super::encoding::{decode_versions, encode_versions};
use super::{PatchWrite, Supersedes, Version, VersionSet, Write};
use crate::ids::ClusterVersion;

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

    fn patch(&mut self, now: u64, text: &str) {
        self.patch_with(now, text, |_| {});
    }

    fn patch_with(&mut self, now: u64, text: &str, adjust: impl FnOnce(&mut PatchWrite)) {
        let patch = parse(text);
        let expires_at = patch.options.expiry.map(|expiry| expiry.resolve(WallTime(now)).unwrap());
        let write = Write { written_at: WallTime(now), expires_at, ..Write::for_test(None, Supersedes::All) };
        let mut write = PatchWrite::for_test(&patch, write);
        adjust(&mut write);
        let applied = self.versions.patch(self.next_dot(), write).unwrap();
        self.last_dot = applied.receipt;
        self.versions = applied.versions;
    }

    fn write(&mut self, now: u64, value: Option<&'static str>, supersedes: Supersedes, expires_at: Option<u64>) {
        let write = Write::for_test(value.map(|value| Value::new(value).unwrap()), supersedes);
        let write = Write { written_at: WallTime(now), expires_at: expires_at.map(WallTime), ..write };
        let (dot, created) = self.versions.create_and_reset(self.next_dot(), write, WallTime(0)).unwrap();
        self.last_dot = dot;
        self.versions = created.versions;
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
fn value_of_a_put_keeps_its_own_ttl_and_goes_once_it_has_expired() {
    let [mut a] = replicas();
    a.write(10, Some("v"), Supersedes::All, Some(100));
    a.patch(20, "a=1 until:50");
    assert_eq!(a.get(60), "=v");
    a.patch(100, "b=1");
    assert_eq!(a.versions.with_values().count(), 1);
}

#[test]
fn ttl_applies_per_field_before_version_4() {
    let [mut a] = replicas();
    a.patch_with(10, "a=1 n+1 m+1 until:50", |patch| patch.version = ClusterVersion::THIRD);
    a.patch_with(11, "-m", |patch| patch.version = ClusterVersion::THIRD);
    assert!(a.versions.as_slice().iter().all(|version| version.marker().is_none()));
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
        a.patch(10, "n+1000");
        b.patch(11, "n+-1000");
        sync(&mut a, &mut b);
        b.patch(20, "n+1");
        remove(&mut a);
        assert_eq!((a.get(35).as_str(), a.deletion().is_some()), ("", true));
        a.patch(40, "n+1");
        sync(&mut a, &mut b);
        assert_eq!(a.get(50), "n=2");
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
fn removed_counters_are_forgotten_by_age_and_by_number() {
    let [mut a] = replicas();
    for round in 1..MAX_FIELDS as u64 + 10 {
        a.patch(round, &format!("n{round}+1 -n{}", round - 1));
    }
    assert_eq!(a.versions.as_slice().len(), MAX_FIELDS + 2);
    assert!(!a.versions.as_slice().iter().any(|version| version.field().is_some_and(|field| &*field.name == "n1")));
    a.write(2_000, Some("v"), Supersedes::All, None);
    a.patch_with(3_000, "a=1", |patch| patch.gc_before = WallTime(1_999));
    assert_eq!((a.get(3_000).as_str(), a.versions.as_slice().len()), ("=v a=1", 4));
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
    a.patch_with(80, "pears=2", |patch| patch.gc_before = WallTime(50));
    assert_eq!((a.get(90).as_str(), a.versions.as_slice().iter().filter_map(Version::key_ttl).count()), ("pears=2", 1));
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
    a.patch_with(10, "apples=2 until:900", |write| write.version = ClusterVersion::THIRD);
    a.patch(20, "until:50");
    assert_eq!(a.deletion(), Some((GcQueue::ExpiringFields, 50)));
}
