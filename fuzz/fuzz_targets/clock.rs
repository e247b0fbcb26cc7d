//! Fuzzes the causality tracking of one key with several replicas and clients. Each step is checked against a naive
//! model that stores full causal histories.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;
use sloop_replication::causality::naive::{Step, World};

/// Maximum number of steps per input. Histories grow with every write and are compared in full, so longer inputs are
/// slow and find few new bugs.
const MAX_STEPS: usize = 64;

fuzz_target!(|bytes: &[u8]| {
    let Some((&shape, bytes)) = bytes.split_first() else { return };
    let mut world = World::new(2 + shape % 3, 1 + shape / 3 % 4, shape & 0x80 != 0);
    let (steps, _) = bytes.as_chunks::<4>();
    for step in steps.iter().take(MAX_STEPS) {
        world.step(Step::from_bytes(*step));
    }
});
