//! Fuzzes context tokens, which clients send back. No token may cause a panic, and an authentic token must be valid for
//! one key of one cluster only.

#![cfg_attr(fuzzing, no_main)]

use sloop_fuzz::fuzz_target;
use sloop_replication::causality::{Context, ContextKey};
use sloop_wire::types::Key;

fuzz_target!(|bytes: &[u8]| {
    let key = Key::new("cart:17").expect("seven bytes are a key");
    let other = Key::new("cart:18").expect("seven bytes are a key");
    let context_key = ContextKey::new(7);
    let decoded = Context::decode(bytes, context_key, &key);

    // The fuzzer cannot guess a MAC, so skip its verification to reach the decoder.
    let Ok(context) = Context::decode_unverified(bytes) else { return };
    let token = context.encode(context_key, &key);
    assert!(decoded.is_err() || token == bytes, "a forged token was accepted");
    assert!(Context::decode(&token, context_key, &other).is_err());
    assert!(Context::decode(&token, ContextKey::new(8), &key).is_err());
    assert_eq!(Context::decode(&token, context_key, &key), Ok(context));
});
