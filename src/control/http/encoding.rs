//! Encodes JSON in which bytes appear as base64, and keeps large conversions off the front-end threads.

use std::io;

use base64::Engine as _;
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;

use super::BASE64;

/// Values up to this size are encoded on a front-end thread, which takes about a millisecond.
const MAX_INLINE_BYTES: usize = 256 * 1_024;

/// Bytes that [`encode_json`] encodes as base64 while writing them, so that a large value is never copied.
pub(super) struct Base64<'a>(pub(super) &'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

/// A compact JSON formatter that writes byte arrays as base64 strings. Serializing base64 as an ordinary string would
/// scan it for characters to escape, which takes longer than encoding it.
pub(super) struct Base64Formatter;

impl Formatter for Base64Formatter {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, bytes: &[u8]) -> io::Result<()> {
        let mut encoded = [0; 256];
        writer.write_all(b"\"")?;
        for chunk in bytes.chunks(encoded.len() / 4 * 3) {
            let length = BASE64.encode_slice(chunk, &mut encoded).map_err(io::Error::other)?;
            writer.write_all(&encoded[..length])?;
        }
        writer.write_all(b"\"")
    }
}

#[cfg(test)]
impl schemars::JsonSchema for Base64<'_> {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Base64".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "contentEncoding": "base64"})
    }
}

/// Runs `work`, on a blocking thread if its input is large, because a front-end thread also serves health checks.
pub(super) async fn offload_if_large<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes < MAX_INLINE_BYTES {
        return work();
    }
    tokio::task::spawn_blocking(work).await.expect("a panic aborts the process")
}

/// Serialises a body as JSON.
pub(super) fn encode_json(body: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::with_capacity(1_024);
    append_json(&mut out, body);
    out
}

/// Appends a value as JSON.
pub(super) fn append_json(out: &mut Vec<u8>, value: &impl Serialize) {
    let mut serializer = serde_json::Serializer::with_formatter(out, Base64Formatter);
    value.serialize(&mut serializer).expect("names are text and numbers are finite");
}
