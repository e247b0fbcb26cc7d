//! Benchmarks of causal histories, which are compared on every read and write.

use divan::{Bencher, black_box};

use crate::fixtures::causal_history;

/// Joins two histories with this many actors each. Half of the actors are in both.
#[divan::bench(args = [1, 3, 16, 128])]
fn join(bencher: Bencher<'_, '_>, actors: usize) {
    let other = causal_history(actors / 2..actors + actors / 2, 2);
    bencher.with_inputs(|| causal_history(0..actors, 1)).bench_local_values(|mut history| {
        history.join(&other);
        history
    });
}

/// Checks that a history with this many actors covers another one.
#[divan::bench(args = [1, 3, 16, 128])]
fn descends(bencher: Bencher<'_, '_>, actors: usize) {
    let newer = causal_history(0..actors, 2);
    let older = causal_history(0..actors, 1);
    bencher.bench_local(|| black_box(&newer).descends(black_box(&older)));
}
