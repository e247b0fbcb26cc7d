//! Fuzzes how client-supplied contexts merge into the versions on several replicas. A replica must be able to decode
//! and delete anything that it stores.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| sloop_replication::causality::adversary::run(bytes));
