//! Fuzzes the merge of client-supplied contexts into the sets of several replicas. Whatever a replica stores, it must
//! be able to decode and delete.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| sloop_protocol::adversary::run(bytes));
