//! Fuzzes patches, and the join and the encoding of versions with fields, against a model that remembers every write.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| sloop_replication::causality::field_model::run(bytes));
