//! Frames: all messages of a connection after its handshake, in both directions.
//!
//! ```text
//!   u32      u64   u8
//! +--------+------+------+-- - -
//! | length |  id  | kind | body      length counts id, kind and body
//! +--------+------+------+-- - -
//! ```
//! The caller chooses the id, and the answer repeats it. Answers arrive in any order. Id 0 belongs to no call: with it,
//! a node says why it is about to close the connection.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::codec::{DecodeError, MAX_COPIED_BYTES, Reader, Result};
use crate::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// Largest frame of a call, in bytes. It has room for the largest value with its key and context. A core can hold one
/// such frame in memory for each of its connections.
pub const MAX_REQUEST_FRAME_BYTES: usize = 16 * 1024 * 1024 + 64 * 1024;

/// Largest frame of an answer, in bytes. It has room for six siblings of the largest size.
pub const MAX_RESPONSE_FRAME_BYTES: usize = 64 * 1024 * 1024;

const LENGTH_BYTES: usize = 4;
const HEAD_BYTES: usize = 8 + 1;

const _: () = assert!(
    MAX_VALUE_BYTES + MAX_KEY_BYTES < MAX_REQUEST_FRAME_BYTES && MAX_REQUEST_FRAME_BYTES < MAX_RESPONSE_FRAME_BYTES
);

/// Number that a caller gives to a call. The answer repeats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CorrelationId(pub u64);

impl CorrelationId {
    /// No call. The frame is about the connection itself, which the node is about to close.
    pub const NONE: CorrelationId = CorrelationId(0);
}

/// One complete frame. Its body is not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Call to which the frame belongs.
    pub id: CorrelationId,
    /// Kind of the body; see `call`, `answer` and `peer`.
    pub kind: u8,
    /// The bytes after the header.
    pub body: Reader<'a>,
}

impl<'a> Frame<'a> {
    /// Reads a frame from borrowed memory. Everything that is kept of it is copied.
    ///
    /// # Panics
    /// If `bytes` are not exactly one frame, as measured by [`frame_bytes`].
    #[inline]
    pub fn borrowed(bytes: &'a [u8]) -> Frame<'a> {
        Frame::read(bytes.len(), Reader::new(bytes))
    }

    /// Reads a frame that owns its memory. A value that makes up most of the frame keeps this memory, and is not
    /// copied.
    ///
    /// # Panics
    /// If `bytes` are not exactly one frame, as measured by [`frame_bytes`].
    pub fn owned(bytes: &'a Bytes) -> Frame<'a> {
        Frame::read(bytes.len(), Reader::shared(bytes))
    }

    /// Bytes of the whole frame.
    pub fn bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.body.remaining()
    }

    /// The same frame, with these bits of its kind turned over.
    #[must_use]
    pub fn xor_kind(self, bits: u8) -> Frame<'a> {
        Frame { kind: self.kind ^ bits, ..self }
    }

    #[inline]
    fn read(total: usize, mut from: Reader<'a>) -> Frame<'a> {
        let mut head = || Ok::<_, DecodeError>((from.u32("length")?, from.u64("id")?, from.u8("kind")?));
        let (length, id, kind) = head().expect("a frame is complete when it is read");
        assert_eq!(LENGTH_BYTES + length as usize, total, "a frame is read alone");
        Frame { id: CorrelationId(id), kind, body: from }
    }
}

/// Returns the size in bytes of the frame at the start of the buffer; `None` until its length has arrived. The frame
/// itself may still be incomplete.
///
/// # Errors
/// [`DecodeError::TooLong`] if the frame is larger than `max`, [`DecodeError::Truncated`] if it is too short for a frame.
/// The connection cannot be read any further then.
#[inline]
pub fn frame_bytes(buffer: &[u8], max: usize) -> Result<Option<usize>> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    match length {
        _ if length > max => Err(DecodeError::TooLong { what: "frame", found: length, max }),
        _ if length < HEAD_BYTES => Err(DecodeError::Truncated { what: "frame", needed: HEAD_BYTES, left: length }),
        _ => Ok(Some(LENGTH_BYTES + length)),
    }
}

/// Removes the next frame from the start of a receive buffer, and passes it to `read`. Returns `None` if the frame is
/// not complete yet.
///
/// # Errors
/// Those of [`frame_bytes`].
pub fn next_frame<T>(buffer: &mut BytesMut, max: usize, read: impl FnOnce(Frame<'_>) -> T) -> Result<Option<T>> {
    let Some(total) = frame_bytes(buffer, max)?.filter(|total| *total <= buffer.len()) else {
        return Ok(None);
    };
    if total <= MAX_COPIED_BYTES {
        let decoded = read(Frame::borrowed(&buffer[..total]));
        // Unlike `advance`, `clear` leaves the whole allocation to the next read.
        if total == buffer.len() {
            buffer.clear();
        } else {
            buffer.advance(total);
        }
        return Ok(Some(decoded));
    }
    // A large frame keeps the buffer. The few bytes after the frame move to a new one.
    let behind = BytesMut::from(&buffer[total..]);
    let mut frame = std::mem::replace(buffer, behind);
    frame.truncate(total);
    Ok(Some(read(Frame::owned(&frame.freeze()))))
}

/// Reserves memory for the rest of an incomplete frame, so that the frame is not moved again and again while it
/// arrives. This allocates the whole frame. A caller with many connections must first decide which of them may do so.
///
/// # Errors
/// Those of [`frame_bytes`].
pub fn reserve_frame(buffer: &mut BytesMut, max: usize) -> Result<()> {
    let total = frame_bytes(buffer, max)?.unwrap_or(0);
    buffer.reserve(total.saturating_sub(buffer.len()));
    Ok(())
}

/// Appends one frame. `rest` encodes its kind and its body.
pub fn put_frame(out: &mut BytesMut, id: CorrelationId, rest: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_u32_le(0);
    out.put_u64_le(id.0);
    rest(out);
    let length = u32::try_from(out.len() - start - LENGTH_BYTES).expect("the caller has checked the size");
    out[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
}

/// Turns bits over in the kind of an encoded frame. Does nothing if `frame` is empty.
pub fn xor_kind(frame: &mut [u8], bits: u8) {
    if let Some(kind) = frame.get_mut(FRAME_HEADER_BYTES - 1) {
        *kind ^= bits;
    }
}

/// Bytes that a frame adds to its body.
pub const FRAME_HEADER_BYTES: usize = LENGTH_BYTES + HEAD_BYTES;
