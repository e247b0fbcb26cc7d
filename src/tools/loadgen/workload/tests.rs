//! Tests of the key distributions and the operation generators.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

const DRAWS: u64 = 200_000;

fn counts(distribution: Distribution, keys: u64) -> BTreeMap<u64, u64> {
    let mut generator = KeyGenerator::new(distribution, keys);
    let mut rng = Rng::new(1);
    let mut counts = BTreeMap::new();
    for _ in 0..DRAWS {
        *counts.entry(generator.next_key(keys, &mut rng)).or_default() += 1;
    }
    counts
}

/// Returns the relative frequency of each key, in descending order.
fn frequencies(counts: &BTreeMap<u64, u64>) -> Vec<f64> {
    let mut frequencies: Vec<f64> = counts.values().map(|&count| count as f64 / DRAWS as f64).collect();
    frequencies.sort_by(|one, other| other.total_cmp(one));
    frequencies
}

/// Returns the total weight of a Zipf distribution.
fn zeta(items: u64) -> f64 {
    (1..=items).map(|rank| (rank as f64).powf(-0.99)).sum()
}

fn workload(name: &str, keys: u64) -> Workload {
    Workload::named(name, keys, 100).unwrap()
}

fn operations(generator: &mut OpGenerator, count: usize) -> Vec<Operation> {
    let mut next = || {
        let operation = generator.next_operation().expect("a mix does not end");
        generator.complete(operation, Completion::Done);
        operation
    };
    (0..count).map(|_| next()).collect()
}

#[test]
fn chosen_keys_are_in_range() {
    for (_, distribution) in Distribution::NAMES {
        for keys in [1, 2, 3, 1_000] {
            assert!(counts(distribution, keys).keys().all(|&key| key < keys), "{distribution:?} of {keys}");
        }
    }
}

#[test]
fn uniform_chooses_all_keys_equally_often() {
    let counts = counts(Distribution::Uniform, 100);
    let expected = DRAWS / 100;
    assert!(counts.len() == 100 && counts.values().all(|count| count.abs_diff(expected) < expected / 5), "{counts:?}");
}

#[test]
fn zipfian_frequencies_match_theory() {
    let zipfian = Zipfian::new(1_000);
    let mut rng = Rng::new(1);
    let mut counts = BTreeMap::new();
    for _ in 0..DRAWS {
        *counts.entry(zipfian.rank(&mut rng)).or_default() += 1;
    }
    for rank in 0..2 {
        let frequency = counts[&rank] as f64 / DRAWS as f64;
        let theory = 1.0 / ((rank + 1) as f64).powf(0.99) / zeta(1_000);
        assert!((frequency / theory - 1.0).abs() < 0.03, "rank {rank}: {frequency}, expected {theory}");
    }
    let head: u64 = (0..100).map(|rank| counts.get(&rank).unwrap_or(&0)).sum();
    let frequency = head as f64 / DRAWS as f64;
    let theory = zeta(100) / zeta(1_000);
    assert!((frequency / theory - 1.0).abs() < 0.03, "the first tenth: {frequency}, expected {theory}");
}

#[test]
fn scrambled_zipfian_matches_ycsb() {
    let counts = counts(Distribution::Zipfian, 1_000_000);
    let frequencies = frequencies(&counts);
    // Ten billion items, with YCSB's zeta.
    let theory = |rank: usize| 1.0 / ((rank + 1) as f64).powf(0.99) / 26.469_028;
    for rank in [0, 1, 9] {
        let frequency = frequencies[rank];
        assert!((frequency / theory(rank) - 1.0).abs() < 0.15, "rank {rank}: {frequency}, expected {}", theory(rank));
    }
    let mut hot: Vec<(u64, u64)> = counts.into_iter().collect();
    hot.sort_by_key(|&(_, count)| std::cmp::Reverse(count));
    let thirds: BTreeSet<u64> = hot[..20].iter().map(|(key, _)| key / 333_334).collect();
    assert_eq!(thirds.len(), 3, "the hottest keys are scattered: {:?}", &hot[..20]);
}

#[test]
fn latest_prefers_newest_keys_after_inserts() {
    let mut generator = KeyGenerator::new(Distribution::Latest, 1_000);
    let mut rng = Rng::new(1);
    let mut newest = |keys: u64| (0..10_000).filter(|_| generator.next_key(keys, &mut rng) == keys - 1).count() as f64;
    let before = newest(1_000) / 10_000.0;
    let after = newest(5_000) / 10_000.0;
    assert!((before * zeta(1_000) - 1.0).abs() < 0.15 && (after * zeta(5_000) - 1.0).abs() < 0.15, "{before} {after}");

    let mut grown = Zipfian::new(1_000);
    grown.grow(5_000);
    let fresh = Zipfian::new(5_000);
    let ranks = |zipfian: &Zipfian| {
        let mut rng = Rng::new(3);
        (0..1_000).map(|_| zipfian.rank(&mut rng)).collect::<Vec<_>>()
    };
    assert_eq!(ranks(&grown), ranks(&fresh), "a grown distribution equals a new one of the same size");
}

#[test]
fn sessions_use_only_the_newest_keys() {
    let mut newest = 99;
    let mut oldest_age = 0;
    for operation in operations(&mut workload("sessions", 100).generators(1, 1)[0], 10_000) {
        if operation.kind == OpKind::Insert {
            newest += 1;
            assert_eq!(operation.key, newest);
        }
        oldest_age = oldest_age.max(newest - operation.key);
    }
    assert_eq!(oldest_age, 99);
}

#[test]
fn seed_is_reproducible_and_threads_differ() {
    let workload = workload("d", 1_000);
    let all = |seed| -> Vec<_> {
        let mut generators = workload.generators(seed, 2);
        generators.iter_mut().map(|generator| (operations(generator, 1_000), generator.value().to_vec())).collect()
    };
    let first = all(7);
    assert_eq!(first, all(7));
    assert_ne!(first, all(8));
    assert_ne!(first[0], first[1]);
}

#[test]
fn mix_matches_its_proportions() {
    for (name, ..) in BUILTIN {
        let workload = workload(name, 1_000);
        let operations = operations(&mut workload.generators(1, 1)[0], 100_000);
        for (kind, frequency) in &workload.mix.proportions {
            let found = operations.iter().filter(|operation| operation.kind == *kind).count() as f64 / 100_000.0;
            assert!((found - frequency).abs() < 0.01, "{name}: {found} of {kind:?}");
        }
    }
}

#[test]
fn reads_target_only_completed_inserts() {
    let mut generators = workload("d", 100).generators(1, 3);
    let mut inserted = BTreeSet::new();
    for (thread, generator) in generators.iter_mut().enumerate() {
        let mut in_flight = vec![];
        let mut completed = BTreeSet::new();
        for step in 0..20_000 {
            let operation = generator.next_operation().unwrap();
            if operation.kind == OpKind::Insert {
                assert!(operation.key >= 100 && inserted.insert(operation.key), "thread {thread}: {operation:?}");
                in_flight.push(operation);
            } else {
                assert!(operation.key < 100 || completed.contains(&operation.key), "thread {thread}: {operation:?}");
            }
            // Inserts may complete in any order.
            if step % 50 == 0 && !in_flight.is_empty() {
                let operation = in_flight.swap_remove(step / 50 % in_flight.len());
                generator.complete(operation, Completion::Done);
                completed.insert(operation.key);
            }
        }
        assert!(completed.len() > 100, "thread {thread}: {}", completed.len());
    }
}

#[test]
fn preload_writes_every_key_and_retries_failures() {
    let mut written = BTreeSet::new();
    for (thread, mut generator) in workload("put", 1_000).preload(1, 3).into_iter().enumerate() {
        let mut failed = false;
        while let Some(operation) = generator.next_operation() {
            assert_eq!(operation.kind, OpKind::Put);
            let fails = operation.key % 100 == 0 && !failed;
            failed = fails;
            generator.complete(operation, if fails { Completion::Retry } else { Completion::Done });
            assert!(fails || written.insert(operation.key), "thread {thread} writes {} twice", operation.key);
        }
        assert!(generator.is_done());
    }
    assert_eq!(written, (0..1_000).collect());
}

#[test]
fn keys_and_values_have_configured_sizes() {
    let key = |name, number| {
        let workload = Workload::linearizable(name, 1, 1).or(Workload::named(name, 1, 1)).unwrap();
        workload.generators(0, 1)[0].key(number)
    };
    assert_eq!(&key("put", 0), b".sloop:b:0000000");
    assert_eq!(&key("=cas", 64 + 63), b"=.sloop:c000001~");
    assert_eq!(&operation::key_bytes(tagged_prefix(10), 2 * MAX_KEYS), b".sloop00AEZKeH00");
    let mut generator = workload("put", 10).generators(1, 1).remove(0);
    let values: BTreeSet<Vec<u8>> = (0..1_000).map(|_| generator.value().to_vec()).collect();
    assert!(values.len() > 990 && values.iter().all(|value| value.len() == 100));
}
