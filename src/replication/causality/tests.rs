use bytes::Bytes;
use proptest::prelude::*;
use sloop_wire::codec::InvalidVersionSet;
use sloop_wire::limits::{MAX_CLOCK_ENTRIES, MAX_CONTEXT_BYTES, MAX_SIBLINGS, MAX_VALUE_BYTES, MAX_VERSION_SET_BYTES};
use sloop_wire::message::{Change, ContextError, Edit, Expiry, VersionLimit, WriteMode};
use sloop_wire::types::{ActorId, Dot, Key, OperationId, Value, WallTime};

use super::naive::{Step, World};
use super::*;
use crate::limits::MAX_REPLACED_OPERATIONS;

fn context_key() -> ContextKey {
    ContextKey::new(7)
}

fn dot(actor: u64, counter: u64) -> Dot {
    Dot { actor: ActorId(actor), counter }
}

fn vector(dots: &[(u64, u64)]) -> CausalHistory {
    dots.iter().map(|&(actor, counter)| dot(actor, counter)).collect()
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn value(text: &str) -> Value {
    Value::new(text.to_owned()).unwrap()
}

fn put(text: &str, supersedes: Supersedes) -> Write {
    Write::for_test(Some(value(text)), supersedes)
}

fn delete(supersedes: Supersedes) -> Write {
    Write::for_test(None, supersedes)
}

fn put_with_id(id: &str, text: &str) -> Write {
    let operation = Operation::new(OperationId::new(id).unwrap(), 1);
    Write { operation: Some(operation), ..put(text, Supersedes::Nothing) }
}

/// Returns the versions of a key after its first write.
fn singleton(dot: Dot, write: Write) -> VersionSet {
    VersionSet::default().create(dot, write).unwrap().versions
}

fn dots(versions: &VersionSet) -> Vec<Dot> {
    versions.as_slice().iter().map(|version| version.dot).collect()
}

fn values(versions: &VersionSet) -> Vec<&[u8]> {
    versions.with_values().map(|(_, value)| value.as_bytes()).collect()
}

fn steps(max: usize) -> impl Strategy<Value = Vec<Step>> {
    proptest::collection::vec(any::<[u8; 4]>().prop_map(Step::from_bytes), 0..max)
}

fn simulate(has_operation_ids: bool, steps: &[Step]) -> Vec<VersionSet> {
    let mut world = World::new(3, 4, has_operation_ids);
    for step in steps {
        world.step(*step);
    }
    world.version_sets()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2_000) })]

    /// After each step, `World` compares the remaining versions, the dots seen, the superseded versions and the
    /// writer's context.
    #[test]
    fn matches_reference_model(steps in steps(60)) {
        simulate(false, &steps);
    }

    #[test]
    fn matches_reference_model_with_retries(steps in steps(60)) {
        simulate(true, &steps);
    }

    #[test]
    fn join_is_commutative_associative_and_idempotent(steps in steps(60)) {
        let replicas = simulate(true, &steps);
        let [a, b, c] = &replicas[..] else { unreachable!("three replicas") };
        prop_assert_eq!(a.join(b), b.join(a));
        prop_assert_eq!(a.join(&b.join(c)), a.join(b).join(c));
        prop_assert_eq!(&a.join(a), a);
        prop_assert_eq!(a.join(b).join(b), a.join(b), "joining twice changes nothing");
    }

    /// Compares each state with every earlier state of any replica.
    #[test]
    fn fast_paths_match_join_and_digest(operations in any::<bool>(), steps in steps(30)) {
        let mut world = World::new(3, 4, operations);
        let mut earlier = vec![];
        for step in steps {
            world.step(step);
            for versions in world.version_sets() {
                for older in &earlier {
                    prop_assert!(!versions.supersedes(older) || versions.join(older) == versions);
                    prop_assert!(!versions.includes(older) || versions.join(older) == versions);
                    prop_assert_eq!(versions.is_in_sync(older), versions.digest() == older.digest());
                }
                if !earlier.contains(&versions) {
                    earlier.push(versions);
                }
            }
        }
    }

    #[test]
    fn rejects_context_with_flipped_bit(
        entries in proptest::collection::vec((any::<u64>(), 1..u64::MAX), 0..4),
        ranges in proptest::collection::vec((any::<u64>(), 1..u64::MAX), 0..3),
        operations in proptest::collection::vec((any::<u64>(), any::<u64>()), 0..3),
        index in any::<prop::sample::Index>(),
        bit in 0..8_u8,
    ) {
        let mut history = vector(&entries);
        for &(actor, counter) in &ranges {
            history.insert(DotRange::single(dot(actor, counter)));
        }
        for &(hash, logical_time) in &operations {
            history.mark_replaced([ReplacedRetry { operation: OperationHash(hash), logical_time }]);
        }
        let context = Context::from_history(history).for_deduplicated_retry(OperationHash(7), 9, None);
        let token = context.encode(context_key(), &key("k"));
        prop_assert_eq!(Context::decode(&token, context_key(), &key("k")), Ok(context));

        let mut flipped = token.to_vec();
        flipped[index.index(token.len())] ^= 1 << bit;
        prop_assert!(Context::decode(&flipped, context_key(), &key("k")).is_err());
    }

    #[test]
    fn rejects_random_bytes_as_context(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(Context::decode(&bytes, context_key(), &key("k")).is_err());
    }
}

#[test]
fn context_supersedes_exactly_the_versions_read() {
    let empty = VersionSet::default();
    let seen = empty.create(dot(1, 1), put("seen", Supersedes::Nothing)).unwrap();
    let context = seen.versions.context();
    let both = seen.versions.create(dot(1, 2), put("unseen", Supersedes::Nothing)).unwrap().versions;

    let after = both.create(dot(1, 3), put("new", Supersedes::Seen(context))).unwrap();

    assert_eq!(after.superseded[..], [dot(1, 1)]);
    assert_eq!(values(&after.versions), [&b"unseen"[..], b"new"]);
}

/// Plain version vectors lose writes here: if all writers use one coordinator, its counter covers all earlier writes.
#[test]
fn no_interleaved_write_is_lost() {
    let base = singleton(dot(1, 1), put("base", Supersedes::All));
    let context = base.context();

    let mut versions = base;
    for n in 0..100 {
        let write = put(&n.to_string(), Supersedes::Seen(context.clone()));
        versions = versions.create(dot(1 + n % 3, 2 + n), write).unwrap().versions;
    }

    assert_eq!(versions.with_values().count(), 100);
    assert!(!values(&versions).contains(&&b"base"[..]), "every writer had read the base value");
}

#[test]
fn only_concurrent_writes_become_siblings() {
    let mut versions = VersionSet::default();
    let mut contexts = vec![Context::default(); 10];
    for n in 0..100_usize {
        let writer = n % 10;
        let created = versions
            .create(dot(1, n as u64 + 1), put(&n.to_string(), Supersedes::Seen(contexts[writer].clone())))
            .unwrap();
        contexts[writer] = created.delta().context();
        versions = created.versions;
    }

    let last: Vec<String> = (90..100).map(|n| n.to_string()).collect();
    let left: Vec<&[u8]> = values(&versions);
    assert_eq!(left, last.iter().map(|n| n.as_bytes()).collect::<Vec<_>>(), "each writer's last write");
}

#[test]
fn delete_leaves_only_a_tombstone() {
    let versions = singleton(dot(1, 1), put("1", Supersedes::All));

    let deleted = versions.create(dot(1, 2), delete(Supersedes::All)).unwrap();

    assert_eq!(deleted.superseded[..], [dot(1, 1)]);
    assert_eq!(deleted.versions.with_values().count(), 0);
    assert!(deleted.versions.as_slice()[0].is_tombstone());
}

/// A delete that two of three replicas acknowledged must not be undone by the third.
#[test]
fn stale_replica_cannot_resurrect_deleted_key() {
    let put = VersionSet::default().create(dot(1, 1), put("1", Supersedes::All)).unwrap();
    let stale = put.versions.clone();
    let deleted = put.versions.create(dot(1, 2), delete(Supersedes::All)).unwrap().versions;

    assert_eq!(deleted.join(&stale), deleted);
    assert_eq!(stale.join(&deleted), deleted);
    assert_eq!(deleted.join(put.delta()), deleted, "the old write, late");
}

#[test]
fn deltas_converge_in_any_order() {
    let first = VersionSet::default().create(dot(1, 3), put("first", Supersedes::All)).unwrap();
    let second = first.versions.create(dot(1, 7), put("second", Supersedes::Nothing)).unwrap();
    let third = second.versions.create(dot(1, 9), put("third", Supersedes::Nothing)).unwrap();
    let deltas = [first.delta(), second.delta(), third.delta()];

    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let versions = order.into_iter().fold(VersionSet::default(), |versions, i| versions.join(deltas[i]));
        assert_eq!(versions, third.versions, "{order:?}");
    }
    let last = VersionSet::default().join(third.delta());
    assert!(!last.history().covers(dot(1, 7)), "a missing dot must not be covered");
}

/// The coordinator need not have seen the writer's previous write.
#[test]
fn writer_replaces_own_write_through_any_coordinator() {
    let other = VersionSet::default().create(dot(1, 1), put("other", Supersedes::Nothing)).unwrap();
    let mine = other.versions.create(dot(1, 2), put("mine", Supersedes::Nothing)).unwrap();
    assert!(mine.delta().context().history().covers(dot(1, 2)) && !mine.delta().context().history().covers(dot(1, 1)));

    let elsewhere = VersionSet::default().create(dot(2, 1), delete(Supersedes::Seen(mine.delta().context()))).unwrap();

    for joined in [mine.versions.join(elsewhere.delta()), elsewhere.versions.join(&mine.versions)] {
        assert_eq!(values(&joined), [b"other"]);
    }
}

/// The first attempt arrives after a write has replaced the version of the retry.
#[test]
fn replacing_a_retry_replaces_the_first_attempt() {
    let late = singleton(dot(1, 1), put_with_id("op", "v"));
    let retry = Write { is_retry: true, ..put_with_id("op", "v") };
    let done = singleton(dot(2, 1), retry);
    let deleted = done.create(dot(2, 2), delete(Supersedes::Seen(done.context()))).unwrap().versions;

    let joined = late.join(&deleted);
    assert_eq!(dots(&joined), [dot(2, 2)]);
    assert_eq!(joined, deleted.join(&late));
    let again = joined.create(dot(2, 3), put("w", Supersedes::All)).unwrap();
    assert_eq!(dots(&late.join(again.delta())), [dot(2, 3)], "later deltas carry the replacement too");
}

#[test]
fn forged_context_cannot_break_invariants() {
    let mut write = put_with_id("op", "value");
    let operation = write.operation.as_ref().unwrap().hash();
    let mut history = CausalHistory::default();
    history.mark_replaced([ReplacedRetry { operation, logical_time: u64::MAX }]);
    write.supersedes = Supersedes::Seen(Context::from_history(history));
    let versions = singleton(dot(1, 1), write);
    assert_eq!(VersionSet::new(versions.history().clone(), versions.as_slice()), Ok(versions));
}

#[test]
fn merge_reports_replaced_operations() {
    let first = singleton(dot(1, 1), put_with_id("op", "v"));
    let second = first.create(dot(1, 2), put("w", Supersedes::All)).unwrap().versions;
    let hash = first.as_slice()[0].operation().unwrap().hash();
    let expected = Replacement { operation: hash, logical_time: 4, by: dot(1, 2) };
    assert_eq!(second.replacements(&second, None)[..], [expected], "even if the replica never had the first");
    assert_eq!(second.replacements(&second, Some(&first))[..], [expected]);
    assert_eq!(second.replacements(&second, Some(&second))[..], [], "it was already reported");

    let expected = Replacement { logical_time: 3, ..expected };
    assert_eq!(second.replacements(&first, Some(&second))[..], [expected], "the first arrives late");
}

#[test]
fn without_replaced_removes_all_duplicates() {
    let first = singleton(dot(1, 1), put_with_id("op", "v"));
    let retry = Write { is_retry: true, ..put_with_id("op", "v") };
    let second = singleton(dot(2, 1), retry);
    let both = first.join(&second);
    let duplicate = both.version(dot(2, 1)).unwrap();

    let rest = both.without_replaced(&[(duplicate, 7)]);
    assert_eq!(dots(&rest), []);
    assert_eq!(VersionSet::new(rest.history().clone(), rest.as_slice()), Ok(rest));
}

#[test]
fn without_replaced_records_the_retried_operation() {
    let retried = Write { is_retry: true, ..put_with_id("o1", "again") };
    let versions = singleton(dot(1, 1), put_with_id("o2", "other"));
    let versions = versions.create(dot(1, 2), retried).unwrap().versions;
    let duplicate = versions.as_slice().iter().find(|version| version.dot == dot(1, 2)).unwrap();
    let operation = duplicate.operation().unwrap().hash();

    let rest = versions.without_replaced(&[(duplicate, 7)]);
    assert_eq!((dots(&rest), rest.history().replaced_at(operation)), (vec![dot(1, 1)], 7));
}

#[test]
fn history_retains_most_recently_replaced_operations() {
    let history_of = |from: u64, to: u64| {
        let mut history = CausalHistory::default();
        history.mark_replaced((from..to).map(|n| ReplacedRetry { operation: OperationHash(n), logical_time: n }));
        history
    };
    let mut both = history_of(0, 40);
    both.join(&history_of(30, 100));
    assert_eq!(both.replaced().len(), MAX_REPLACED_OPERATIONS);
    assert_eq!([35, 36, 99, 100].map(|n| both.replaced_at(OperationHash(n))), [0, 36, 99, 0]);
    assert!(both.descends(&history_of(0, 100)) && !both.descends(&history_of(0, 101)));
}

#[test]
fn readers_see_one_version_per_operation() {
    let first = singleton(dot(1, 1), put_with_id("op", "v"));
    let second = singleton(dot(2, 1), put_with_id("op", "v"));
    let unrelated = singleton(dot(3, 1), put_with_id("another", "v"));

    let joined = second.join(&first).join(&unrelated);

    let visible: Vec<Dot> = joined.visible(WallTime(0)).map(|(version, _)| version.dot).collect();
    assert_eq!(visible, [dot(1, 1), dot(3, 1)]);
    let replaced = joined.create(dot(4, 1), put("w", Supersedes::Seen(joined.context()))).unwrap().versions;
    assert_eq!(dots(&replaced), [dot(4, 1)], "a write with the context replaces all duplicates");
}

/// Each of three duplicates is replaced on a replica that holds one of the other two.
#[test]
fn duplicates_never_all_replace_each_other() {
    let first = singleton(dot(1, 1), put_with_id("op", "v"));
    let later = first.create(dot(1, 2), put("w", Supersedes::All)).unwrap().versions;
    let second = singleton(dot(2, 1), put_with_id("op", "v"));
    let blind = Write { supersedes: Supersedes::All, ..put_with_id("op", "v") };
    let third = later.create(dot(3, 1), blind).unwrap().versions;

    let one = second.join(&first).join(&third);
    let other = third.join(&second);

    let joined = one.join(&other);
    assert_eq!(values(&joined), [&b"v"[..], b"v"]);
    assert_eq!(joined.visible(WallTime(0)).count(), 1);
}

#[test]
fn sibling_limit_applies_to_writes_not_joins() {
    let full = |actor: u64| {
        (1..=MAX_SIBLINGS as u64).fold(VersionSet::default(), |versions, n| {
            versions.create(dot(actor, n), put("v", Supersedes::Nothing)).unwrap().versions
        })
    };
    let one = full(1);
    let other = full(2);
    let error = one.create(dot(1, 101), put("v", Supersedes::Nothing)).unwrap_err();
    assert_eq!(error, VersionLimit::Siblings { siblings: 101, max: 100 });

    let joined = one.join(&other);
    assert_eq!(joined.with_values().count(), 200);

    // Merges can exceed the sibling limit. A write must then replace enough siblings to get back below it.
    let seen_half = Supersedes::Seen(one.context());
    assert_eq!(joined.create(dot(1, 101), put("v", seen_half)).unwrap_err(), error);
    assert_eq!(joined.create(dot(1, 101), put("v", Supersedes::All)).unwrap().versions.with_values().count(), 1);
}

#[test]
fn size_limit_applies_to_writes_not_joins() {
    let large = || Write::for_test(Some(Value::new(vec![0; MAX_VALUE_BYTES]).unwrap()), Supersedes::Nothing);
    let one = singleton(dot(1, 1), large());
    let other = singleton(dot(2, 1), large());

    let error = one.create(dot(1, 2), large()).unwrap_err();
    assert!(matches!(error, VersionLimit::Bytes { bytes, max: MAX_VERSION_SET_BYTES } if bytes > 2 * MAX_VALUE_BYTES));
    assert_eq!(one.join(&other).with_values().count(), 2);
}

#[test]
fn clock_limit_applies_to_writes_not_joins() {
    let actors = |from: u64| (from..from + MAX_CLOCK_ENTRIES as u64).map(|actor| dot(actor, 1));
    let one = VersionSet::new(actors(1).collect(), vec![]).unwrap();
    let other = VersionSet::new(actors(1 << 32).collect(), vec![]).unwrap();

    let unknown = || Supersedes::Seen(Context::from_history(vector(&[(1 << 40, 1)])));
    let error = one.create(dot(0, 1), put("v", unknown())).unwrap_err();
    assert_eq!(error, VersionLimit::Clock { entries: 4_098, max: 4_096 });
    assert_eq!(one.join(&other).history().ranges().len(), 2 * MAX_CLOCK_ENTRIES);

    // A node that has restarted writes as a new actor.
    for write in [put("v", Supersedes::All), put("v", Supersedes::Seen(one.context())), delete(unknown())] {
        assert!(one.create(dot(0, 1), write).is_ok());
    }
}

#[test]
fn context_cannot_add_ranges_to_full_history() {
    let alternating = |actor, phase: u64| (0..5_000_u64).map(move |i| DotRange::single(dot(actor, 2 * i + phase)));
    let versions = VersionSet::new(alternating(1, 1).collect(), vec![]).unwrap();
    let context = Context::from_history(alternating(1, 2).chain(alternating(2, 1).take(4_990)).collect());
    let result = versions.create(dot(3, 1), put("v", Supersedes::Seen(context)));
    assert!(matches!(result, Err(VersionLimit::Clock { .. })));
}

#[test]
fn stale_deletes_succeed_without_accumulating_tombstones() {
    let mut versions = VersionSet::default();
    for n in 1..=MAX_SIBLINGS as u64 {
        versions = versions.create(dot(1, n), put("v", Supersedes::Nothing)).unwrap().versions;
    }
    for n in 1..=10 {
        versions = versions.create(dot(2, n), delete(Supersedes::Seen(Context::default()))).unwrap().versions;
    }
    assert_eq!((versions.with_values().count(), versions.as_slice().len()), (MAX_SIBLINGS, MAX_SIBLINGS + 1));
}

#[test]
fn truncated_context_still_covers_the_versions() {
    let history: CausalHistory = (0..30_000).map(|actor| dot(actor, 1)).collect();
    let last = dot(u64::MAX, 1);
    let versions = VersionSet::new(history, vec![]).unwrap().create(last, put("v", Supersedes::All)).unwrap().versions;
    let retried =
        versions.context().for_deduplicated_retry(OperationHash(1), 1, [last]).encode(context_key(), &key("k"));
    for token in [versions.context_token(context_key(), &key("k")), retried] {
        assert!(token.len() <= MAX_CONTEXT_BYTES, "{} bytes", token.len());
        assert!(Context::decode(&token, context_key(), &key("k")).unwrap().history().covers(last));
    }
}

/// Key fingerprints are not cryptographic, so a client can find two keys with the same fingerprint.
#[test]
fn fingerprint_collision_does_not_bypass_mac() {
    let mut token = Context::from_history(vector(&[(1, 1)])).encode(context_key(), &key("a")).to_vec();
    token[..9].copy_from_slice(&Context::default().encode(context_key(), &key("b"))[..9]);
    assert_eq!(Context::decode(&token, context_key(), &key("b")), Err(ContextError::Corrupt { bytes: 61 }));
}

#[test]
fn new_rejects_invariant_violations() {
    let version = |id: Dot| singleton(id, put("v", Supersedes::All)).as_slice()[0].clone();
    let covered = || vector(&[(1, 2)]);
    assert!(VersionSet::new(covered(), vec![version(dot(1, 1)), version(dot(1, 2))]).is_ok());
    let twice = VersionSet::new(covered(), vec![version(dot(1, 1)), version(dot(1, 1))]);
    assert_eq!(twice, Err(InvalidVersionSet::Unsorted(dot(1, 1))));
    let unordered = VersionSet::new(covered(), vec![version(dot(1, 2)), version(dot(1, 1))]);
    assert_eq!(unordered, Err(InvalidVersionSet::Unsorted(dot(1, 1))));
    assert_eq!(VersionSet::new(covered(), [version(dot(2, 1))]), Err(InvalidVersionSet::Uncovered(dot(2, 1))));
}

#[test]
#[should_panic(expected = "used a second time")]
fn reusing_a_dot_panics() {
    let versions = singleton(dot(1, 1), put("1", Supersedes::All));
    let _ = versions.create(dot(1, 1), put("2", Supersedes::All));
}

#[test]
fn rejects_context_of_other_key_or_cluster() {
    let token = Context::from_history(vector(&[(1, 1)])).encode(context_key(), &key("a"));
    assert_eq!(Context::decode(&token, context_key(), &key("b")), Err(ContextError::WrongKey));
    assert_eq!(Context::decode(&token, ContextKey::new(8), &key("a")), Err(ContextError::WrongCluster));
}

#[test]
fn rejects_truncated_or_extended_context() {
    let context = Context::from_history(vector(&[(1, 1), (2, 9)]));
    let token = context.encode(context_key(), &key("k"));
    for length in 0..token.len() {
        assert!(Context::decode(&token[..length], context_key(), &key("k")).is_err(), "{length} bytes");
    }
    let longer: Vec<u8> = token.iter().copied().chain([0]).collect();
    assert!(Context::decode(&longer, context_key(), &key("k")).is_err());
    assert_eq!(Context::decode(&[], context_key(), &key("k")), Err(ContextError::Corrupt { bytes: 0 }));
}

#[test]
fn rejects_unknown_context_format() {
    let mut token = Context::default().encode(context_key(), &key("k")).to_vec();
    token[0] = 5;
    assert_eq!(Context::decode(&token, context_key(), &key("k")), Err(ContextError::Format { format: 5 }));
}

/// The decoder must check a count against the remaining input before allocating.
#[test]
fn oversized_count_allocates_nothing() {
    let mut token = Context::default().encode(context_key(), &key("k")).to_vec();
    token[17..21].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(Context::decode_unverified(&token), Err(ContextError::Corrupt { bytes: 37 }));
}

/// These hashes are stored, so a retry is recognized after an upgrade only if they stay the same.
#[test]
fn operation_hashes_are_stable() {
    let id = OperationId::new("id").unwrap();
    let value = Value::new(Bytes::from_static(b"v")).unwrap();
    let mode = WriteMode::Context(Bytes::from_static(b"token"));
    let operation = Operation::from_request(Some(id), Some(&value), &mode, Some(Expiry::After(9))).unwrap();
    assert_eq!(operation.digest, 0x7618_2dc6_4b59_da6d);
    assert_eq!(operation.hash().0, 0x1ac5_c38d_196d_f4ae);
    assert_eq!(Edit::new(key("=k"), Change::Add(5)).digest(), 0xc028_75e3_27b0_5e6d);
    assert_eq!(crate::KeyHash::of(&key("cart:17")).0, 0xa5aa_f2c0_5e3d_f5bb);
}

/// Clients may keep context tokens indefinitely, so this encoding must stay readable.
#[test]
fn context_encoding_is_stable() {
    let mut history = vector(&[(1, 2), (0xfedc_ba98_7654_3210, 300)]);
    history.insert(DotRange::single(dot(5, 6)));
    history.mark_replaced([ReplacedRetry { operation: OperationHash(8), logical_time: 9 }]);
    let context = Context::from_history(history).for_deduplicated_retry(OperationHash(10), 11, None);
    let token = context.encode(context_key(), &key("cart:17"));
    let golden = Bytes::from(hex::decode(GOLDEN.split_whitespace().collect::<String>()).unwrap());
    assert_eq!(hex::encode(&token), hex::encode(&golden));
    assert_eq!(Context::decode(&golden, context_key(), &key("cart:17")), Ok(context));
}

#[test]
fn encoding_of_awaited_dots_is_stable() {
    let context = Context { awaited: [dot(5, 6)].into(), ..Context::default() };
    let golden = "02 69622936 6990a64f 0000000000000000 00000000 00000000 00000000 \
                  01000000 0500000000000000 0600000000000000 bc9143b8be648154";
    let token = context.encode(context_key(), &key("cart:17"));
    assert_eq!(hex::encode(&token), golden.replace(' ', ""));
    assert_eq!(Context::decode(&token, context_key(), &key("cart:17")), Ok(context));
}

const GOLDEN: &str = "
    01
    69622936
    6990a64f
    0b00000000000000
    03000000
    0100000000000000 0000000000000000 0200000000000000
    0500000000000000 0500000000000000 0600000000000000
    1032547698badcfe 0000000000000000 2c01000000000000
    01000000
    0800000000000000 0900000000000000
    01000000
    0a00000000000000 01
    7a8010f841021520
";
