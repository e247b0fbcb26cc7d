//! Fuzzes how client-supplied contexts merge into the versions on several replicas. A replica must be able to decode
//! and delete anything that it stores.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;

fuzz_target!(|bytes: &[u8]| sloop_replication::causality::adversary::run(bytes));
