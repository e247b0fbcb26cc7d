//! Length-prefixed framing, which all messages after the handshake use in both directions.
//!
//! ```text
//!   u32      u64   u8
//! +--------+------+------+-- - -
//! | length |  id  | kind | body      length counts id, kind and body
//! +--------+------+------+-- - -
//! ```
//! The sender of a request chooses the correlation id, and the response repeats it, so responses can arrive in any
//! order. Id 0 is reserved for the error with which a node closes the connection.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::codec::{DecodeError, MAX_COPIED_BYTES, Reader, Result};
use crate::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// Maximum size of a request frame in bytes: enough for the largest value with its key and context. A worker may buffer
/// one such frame per connection.
pub const MAX_REQUEST_FRAME_BYTES: usize = 16 * 1024 * 1024 + 64 * 1024;

/// Maximum size of a response frame in bytes: enough for six siblings of the largest size.
pub const MAX_RESPONSE_FRAME_BYTES: usize = 64 * 1024 * 1024;

const LENGTH_BYTES: usize = 4;
const ID_AND_KIND_BYTES: usize = 8 + 1;

const _: () = assert!(
    MAX_VALUE_BYTES + MAX_KEY_BYTES < MAX_REQUEST_FRAME_BYTES && MAX_REQUEST_FRAME_BYTES < MAX_RESPONSE_FRAME_BYTES
);

/// Matches a response to its request on a pipelined connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CorrelationId(pub u64);

impl CorrelationId {
    /// The id of an error that concerns the connection itself, which the node is about to close.
    pub const NONE: CorrelationId = CorrelationId(0);
}

/// One complete frame. Its body is not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The request that the frame belongs to.
    pub id: CorrelationId,
    /// The message type; see [`request`](crate::request) and [`response`](crate::response).
    pub kind: u8,
    /// The bytes after the header.
    pub body: Reader<'a>,
}

impl<'a> Frame<'a> {
    /// Parses a frame from borrowed memory. Decoded fields are copied out of it.
    ///
    /// # Panics
    /// If `bytes` are not exactly one frame, as measured by [`frame_len`].
    #[inline]
    pub fn borrowed(bytes: &'a [u8]) -> Frame<'a> {
        Frame::read(bytes.len(), Reader::new(bytes))
    }

    /// Parses a frame from a shared buffer. A value that makes up most of the frame shares the buffer instead of being
    /// copied.
    ///
    /// # Panics
    /// If `bytes` are not exactly one frame, as measured by [`frame_len`].
    pub fn owned(bytes: &'a Bytes) -> Frame<'a> {
        Frame::read(bytes.len(), Reader::shared(bytes))
    }

    /// Returns the size of the frame in bytes, including its header.
    pub fn bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.body.remaining()
    }

    #[inline]
    fn read(total: usize, mut from: Reader<'a>) -> Frame<'a> {
        let mut header = || Ok::<_, DecodeError>((from.u32("length")?, from.u64("id")?, from.u8("kind")?));
        let (length, id, kind) = header().expect("a frame is complete when it is read");
        assert_eq!(LENGTH_BYTES + length as usize, total, "the input must be exactly one frame");
        Frame { id: CorrelationId(id), kind, body: from }
    }
}

/// Returns the size in bytes of the frame at the start of the buffer; `None` until its length has arrived. The frame
/// itself may still be incomplete.
///
/// # Errors
/// [`DecodeError::TooLong`] if the frame is larger than `max`, and [`DecodeError::Truncated`] if it is shorter than its
/// header. Either way the framing is lost, and the connection must be closed.
#[inline]
pub fn frame_len(buffer: &[u8], max: usize) -> Result<Option<usize>> {
    let Some(length) = buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    match length {
        _ if length > max => Err(DecodeError::TooLong { what: "frame", found: length, max }),
        _ if length < ID_AND_KIND_BYTES => {
            Err(DecodeError::Truncated { what: "frame", needed: ID_AND_KIND_BYTES, left: length })
        }
        _ => Ok(Some(LENGTH_BYTES + length)),
    }
}

/// Removes the next frame from the start of a receive buffer, and passes it to `read`. Returns `None` if the frame is
/// not complete yet.
///
/// # Errors
/// Those of [`frame_len`].
pub fn next_frame<T>(buffer: &mut BytesMut, max: usize, read: impl FnOnce(Frame<'_>) -> T) -> Result<Option<T>> {
    let Some(total) = frame_len(buffer, max)?.filter(|total| *total <= buffer.len()) else {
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
    // A large frame takes over the buffer, and the few bytes after it move to a new one.
    let rest = BytesMut::from(&buffer[total..]);
    let mut frame = std::mem::replace(buffer, rest);
    frame.truncate(total);
    Ok(Some(read(Frame::owned(&frame.freeze()))))
}

/// Reserves memory for the rest of an incomplete frame, to avoid repeated reallocation while it arrives. This allocates
/// the whole frame, so a server must charge it to a memory limit first.
///
/// # Errors
/// Those of [`frame_len`].
pub fn reserve_frame(buffer: &mut BytesMut, max: usize) -> Result<()> {
    let total = frame_len(buffer, max)?.unwrap_or(0);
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

/// Size of the length, id and kind that precede the body of a frame.
pub const FRAME_HEADER_BYTES: usize = LENGTH_BYTES + ID_AND_KIND_BYTES;
