//! Test settings from the environment (docs/internals/testing.md).

use sloop_loadgen::workload::Rng;

/// Returns the random seed of all tests, `SLOOP_TEST_SEED`.
pub(crate) fn seed() -> u64 {
    setting("SLOOP_TEST_SEED", 1)
}

/// Creates a random number generator from [`seed`].
pub(crate) fn seeded_rng() -> Rng {
    Rng::new(seed())
}

/// Reads a number from the environment.
pub(crate) fn setting(name: &str, default: u64) -> u64 {
    let Ok(text) = std::env::var(name) else { return default };
    text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number"))
}
