//! The framing that the `node`, `cluster` and `damage` files share: a header and a checksum around the body.
//!
//! ```text
//! magic [u8; 8]   version u32   body   crc32c u32 over all preceding bytes
//! ```
//! Only a binary that supports that cluster version reads the body.

use std::path::Path;
use std::{fs, io};

use bytes::{BufMut, Bytes, BytesMut};
use sloop_replication::ids::ClusterVersion;
use sloop_wire::{DecodeError, Reader};

use super::{DataDirError, io_error};

/// Returns the contents of a file whose body is written by `put_body`.
pub(super) fn encode(magic: &[u8; 8], version: ClusterVersion, put_body: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(magic);
    out.put_u32_le(version.0.into());
    put_body(&mut out);
    out.put_u32_le(crc32c::crc32c(&out));
    out.freeze()
}

/// Verifies the header and the checksum of the file at `path`, and decodes its body with `get_body`.
pub(super) fn decode<T>(
    magic: &[u8; 8],
    path: &Path,
    bytes: &[u8],
    get_body: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DataDirError> {
    let corrupt = |reason: &str| DataDirError::Corrupt { path: path.to_owned(), reason: reason.to_owned() };
    let (version, rest) = split_header(magic, bytes).ok_or_else(|| corrupt("it has no valid header"))?;
    let (body, checksum) = rest.split_last_chunk::<4>().ok_or_else(|| corrupt("it is truncated"))?;
    if crc32c::crc32c(&bytes[..bytes.len() - checksum.len()]) != u32::from_le_bytes(*checksum) {
        return Err(corrupt("its checksum does not match"));
    }
    if !u16::try_from(version).is_ok_and(|version| ClusterVersion(version).is_supported()) {
        return Err(DataDirError::UnsupportedVersion { path: path.to_owned(), version });
    }
    let mut reader = Reader::new(body);
    let value = get_body(&mut reader).map_err(|error| corrupt(&error.to_string()))?;
    reader.finish().map_err(|error| corrupt(&error.to_string()))?;
    Ok(value)
}

/// Returns the version and the bytes after it, or `None` if the bytes do not start with `magic`.
pub(super) fn split_header<'a>(magic: &[u8; 8], bytes: &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (version, rest) = bytes.strip_prefix(magic)?.split_first_chunk()?;
    Some((u32::from_le_bytes(*version), rest))
}

/// Reads a whole file. Returns `None` if it does not exist.
pub(super) fn read_optional(path: &Path) -> Result<Option<Vec<u8>>, DataDirError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(io_error("cannot read", path, cause)),
    }
}
