//! The subset of HTTP/2 (RFC 9113) and HPACK (RFC 7541) that a gRPC client needs. The server's header fields are not
//! decoded, because the frames alone show whether a call succeeded.

/// The client connection preface.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size of a frame header: length, type, flags and stream id.
pub(crate) const FRAME_HEADER_BYTES: usize = 9;

/// Maximum payload size in bytes. This client never negotiates a larger one.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 16_384;

/// The initial flow-control window of a connection and of each stream.
pub(crate) const INITIAL_WINDOW_BYTES: u32 = 65_535;

/// The default size of the HPACK dynamic table.
pub(crate) const HEADER_TABLE_BYTES: u32 = 4_096;

/// Frame types.
pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
}

/// Frame flags.
pub(crate) mod flag {
    /// Flag of ping and settings frames.
    pub(crate) const ACK: u8 = 0x1;
    /// Flag of data and header frames.
    pub(crate) const END_STREAM: u8 = 0x1;
    pub(crate) const END_HEADERS: u8 = 0x4;
    pub(crate) const PADDED: u8 = 0x8;
}

/// Identifiers of settings.
pub(crate) mod setting {
    pub(crate) const HEADER_TABLE_SIZE: u16 = 1;
    pub(crate) const ENABLE_PUSH: u16 = 2;
    pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;
}

/// An HTTP/2 frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    /// One of the types in [`kind`], or an unknown one.
    pub kind: u8,
    /// A combination of the flags in [`flag`].
    pub flags: u8,
    /// The stream id, or 0 for the connection itself.
    pub stream: u32,
    pub payload: &'a [u8],
}

impl Frame<'_> {
    /// Parses the frame at the start of `from`. Returns `None` if it is incomplete, and an error if it is too long.
    pub(crate) fn read(from: &[u8]) -> Result<Option<Frame<'_>>, String> {
        let Some((&[high, middle, low, kind, flags, a, b, c, d], rest)) = from.split_first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > MAX_PAYLOAD_BYTES {
            return Err(format!("a frame of {length} bytes"));
        }
        let stream = u32::from_be_bytes([a, b, c, d]) & 0x7fff_ffff;
        Ok(rest.get(..length).map(|payload| Frame { kind, flags, stream, payload }))
    }

    /// Returns the encoded size of the frame in bytes.
    pub(crate) fn bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.payload.len()
    }

    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Parses the payload as a 32-bit number.
    pub(crate) fn number(&self) -> Option<u32> {
        self.payload.first_chunk().map(|&bytes| u32::from_be_bytes(bytes))
    }

    /// Parses the payload as a list of settings.
    pub(crate) fn settings(&self) -> impl Iterator<Item = (u16, u32)> {
        let (settings, _) = self.payload.as_chunks();
        settings.iter().map(|&[a, b, c, d, e, f]| (u16::from_be_bytes([a, b]), u32::from_be_bytes([c, d, e, f])))
    }

    /// Returns the payload of a data frame without its padding, or `None` if the padding exceeds the payload.
    pub(crate) fn data(&self) -> Option<&[u8]> {
        if !self.has(flag::PADDED) {
            return Some(self.payload);
        }
        let (&padding, data) = self.payload.split_first()?;
        data.get(..data.len().checked_sub(padding.into())?)
    }

    /// Encodes the frame.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let offset = begin(out, self.kind, self.flags, self.stream);
        out.extend_from_slice(self.payload);
        end(out, offset);
    }
}

/// Writes a frame header and returns its offset. Append the payload, and then pass the offset to [`end`].
pub(crate) fn begin(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32) -> usize {
    let offset = out.len();
    out.extend_from_slice(&[0, 0, 0, kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    offset
}

/// Fills in the length of the frame that starts at `offset`.
pub(crate) fn end(out: &mut [u8], offset: usize) {
    let length = out.len() - offset - FRAME_HEADER_BYTES;
    assert!(length <= MAX_PAYLOAD_BYTES, "a frame of {length} bytes");
    out[offset..offset + 3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
}

/// Encodes a WINDOW_UPDATE that lets the server send `increment` more bytes. Stream 0 is the connection.
pub(crate) fn write_window_update(out: &mut Vec<u8>, stream: u32, increment: u32) {
    Frame { kind: kind::WINDOW_UPDATE, flags: 0, stream, payload: &increment.to_be_bytes() }.write(out);
}

/// A header field in one of its HPACK representations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderField {
    /// Name and value are in the static table, at this index.
    Static(u8),
    /// Only the name is in the static table.
    IndexedName(u8, &'static str),
    /// Neither is in the static table.
    Literal(&'static str, &'static str),
}

/// An HPACK encoder. A field that was sent before on the connection takes a single byte.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeaderEncoder {
    dynamic_table: Vec<HeaderField>,
}

/// Number of entries in the static table.
const STATIC_TABLE_LEN: usize = 61;

/// Indexes and lengths below this limit are encoded in one byte.
const ONE_BYTE_LIMIT: usize = 127;

impl HeaderEncoder {
    /// Encodes a field. All distinct fields together must fit into [`HEADER_TABLE_BYTES`].
    pub(crate) fn write(&mut self, field: HeaderField, out: &mut Vec<u8>) {
        const INDEXED: u8 = 0x80;
        const INCREMENTAL_INDEXING: u8 = 0x40;
        if let Some(i) = self.dynamic_table.iter().position(|known| *known == field) {
            // The newest field has the lowest index.
            return out.push(INDEXED | (STATIC_TABLE_LEN + self.dynamic_table.len() - i) as u8);
        }
        let value = match field {
            HeaderField::Static(index) => return out.push(INDEXED | index),
            HeaderField::IndexedName(index, value) => {
                out.push(INCREMENTAL_INDEXING | index);
                value
            }
            HeaderField::Literal(name, value) => {
                out.push(INCREMENTAL_INDEXING);
                write_string(name, out);
                value
            }
        };
        write_string(value, out);
        self.dynamic_table.push(field);
        assert!(STATIC_TABLE_LEN + self.dynamic_table.len() < ONE_BYTE_LIMIT, "there are few kinds of requests");
    }
}

fn write_string(text: &str, out: &mut Vec<u8>) {
    assert!(text.len() < ONE_BYTE_LIMIT, "{text}");
    out.push(text.len() as u8);
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_may_be_incomplete() {
        let frame = Frame { kind: kind::PING, flags: flag::ACK, stream: 7, payload: b"12345678" };
        let mut out = vec![];
        frame.write(&mut out);
        assert_eq!(out, b"\x00\x00\x08\x06\x01\x00\x00\x00\x0712345678");
        assert_eq!(frame.bytes(), out.len());
        for cut in 0..out.len() {
            assert_eq!(Frame::read(&out[..cut]), Ok(None));
        }
        out.push(1);
        assert_eq!(Frame::read(&out), Ok(Some(frame)));
        assert!(Frame::read(b"\x00\x40\x01\x00\x00\x00\x00\x00\x01").is_err(), "longer than allowed");
    }

    #[test]
    fn padding_is_stripped() {
        let padded = |payload| Frame { kind: kind::DATA, flags: flag::PADDED, stream: 1, payload };
        assert_eq!(padded(b"\x02ab..").data(), Some(&b"ab"[..]));
        assert_eq!(padded(b"\x02..").data(), Some(&b""[..]));
        assert_eq!(padded(b"\x03..").data(), None);
        assert_eq!(padded(b"").data(), None);
    }

    #[test]
    fn repeated_headers_use_the_dynamic_table() {
        let mut encoder = HeaderEncoder::default();
        let mut encode = |fields: &[HeaderField]| {
            let mut out = vec![];
            for field in fields {
                encoder.write(*field, &mut out);
            }
            out
        };
        let all = [HeaderField::Static(3), HeaderField::IndexedName(4, "/a"), HeaderField::Literal("te", "trailers")];
        assert_eq!(encode(&all), b"\x83\x44\x02/a\x40\x02te\x08trailers");
        assert_eq!(encode(&all), b"\x83\xbf\xbe");
        encode(&[HeaderField::IndexedName(4, "/b")]);
        assert_eq!(encode(&all), b"\x83\xc0\xbf", "a new field shifts the indexes");
    }
}
