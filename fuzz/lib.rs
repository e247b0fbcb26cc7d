//! Makes each fuzz target a program for libFuzzer under `cargo fuzz`, and otherwise one that replays its corpus.

use std::fs;
use std::path::Path;

#[cfg(fuzzing)]
pub use libfuzzer_sys::fuzz_target;

/// Defines a program, and a test, that run the target on each file of its corpus.
#[cfg(not(fuzzing))]
#[macro_export]
macro_rules! fuzz_target {
    (|$bytes:ident: &[u8]| $body:expr) => {
        fn main() {
            $crate::replay(env!("CARGO_BIN_NAME"), |$bytes| $body);
        }

        #[test]
        fn corpus_passes() {
            main();
        }
    };
}

/// Runs a target on each file of its corpus.
///
/// # Panics
/// If the target panics, or has no corpus.
pub fn replay(name: &str, target: fn(&[u8])) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
    let mut paths = Vec::from_iter(fs::read_dir(&corpus).into_iter().flatten().flatten().map(|entry| entry.path()));
    assert!(!paths.is_empty(), "{} has no inputs", corpus.display());
    paths.sort();
    for path in paths {
        println!("{}", path.display());
        target(&fs::read(&path).expect("the input is readable"));
    }
}
