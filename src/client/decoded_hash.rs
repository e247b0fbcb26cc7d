//! Decodes the fields of a linearizable key on first use, so that a get that only needs the value does not pay for it.

use std::sync::OnceLock;

use bytes::Bytes;
use sloop_wire::message::ReadResult;

/// The names and values of the fields, which share the buffer of the key's value.
#[derive(Clone, Debug, Default)]
pub(super) struct DecodedHash(OnceLock<Box<[(Bytes, Bytes)]>>);

impl DecodedHash {
    /// Returns the fields in `result`, which must be the same in every call.
    pub(super) fn get(&self, result: &ReadResult) -> &[(Bytes, Bytes)] {
        self.0.get_or_init(|| {
            let share = |part| result.siblings[0].value.bytes().slice_ref(part);
            result.hash().into_iter().flatten().map(|[name, value]| (share(name), share(value))).collect()
        })
    }
}

/// Looking at an entry does not change what it equals.
impl PartialEq for DecodedHash {
    fn eq(&self, _: &DecodedHash) -> bool {
        true
    }
}

impl Eq for DecodedHash {}
