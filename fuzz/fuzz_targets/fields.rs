//! Fuzzes patches, and the join and the encoding of versions with fields, against a model that remembers every write.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;

fuzz_target!(|bytes: &[u8]| sloop_replication::causality::field_model::run(bytes));
