//! The file `cluster` of a data directory. It holds the context key, the member table and both layouts.
//!
//! ```text
//! cluster:  "SLOOPCLU"  format u32  durable (`wire::members`)  crc32c u32 over all before it
//! ```
//! A node that joins writes this file before the file `node`. So an interrupted join continues as the same node.

use std::path::Path;
use std::{fs, io};

use bytes::{BufMut, Bytes, BytesMut};
use sloop_protocol::codec::members::{get_persisted_state, put_persisted_state};
use sloop_protocol::membership::PersistedState;
use sloop_wire::{DecodeError, Reader};

use super::{DataDirError, io_error, write_atomically};

const MAGIC: &[u8; 8] = b"SLOOPCLU";
const FORMAT: u32 = 4;
const FILE: &str = "cluster";

/// Reads the file; `None` if the node has never written it.
///
/// # Errors
/// [`DataDirError`].
pub fn read(folder: &Path) -> Result<Option<PersistedState>, DataDirError> {
    let path = folder.join(FILE);
    match fs::read(&path) {
        Ok(bytes) => decode(&path, &bytes).map(Some),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(io_error("cannot read", &path, cause)),
    }
}

/// Writes the file durably. After a crash it has its old or its new content.
///
/// # Errors
/// [`DataDirError`].
pub fn write(folder: &Path, durable: &PersistedState) -> Result<(), DataDirError> {
    write_atomically(&folder.join(FILE), &encode(durable))
}

fn encode(durable: &PersistedState) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(MAGIC);
    out.put_u32_le(FORMAT);
    put_persisted_state(&mut out, durable);
    out.put_u32_le(crc32c::crc32c(&out));
    out.freeze()
}

fn decode(path: &Path, bytes: &[u8]) -> Result<PersistedState, DataDirError> {
    let path = || path.to_owned();
    let damaged = |reason: String| DataDirError::Corrupt { path: path(), reason };
    if bytes.len() < 16 || !bytes.starts_with(MAGIC) {
        return Err(damaged("it was not written by sloop".to_owned()));
    }
    let found = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    if found != FORMAT {
        return Err(DataDirError::Format { path: path(), found, known: FORMAT });
    }
    let (body, crc) = bytes.split_last_chunk::<4>().expect("it has 16 bytes at least");
    if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
        return Err(damaged("its checksum does not match".to_owned()));
    }
    get(&body[12..]).map_err(|error| damaged(error.to_string()))
}

fn get(body: &[u8]) -> Result<PersistedState, DecodeError> {
    let mut from = Reader::new(body);
    let durable = get_persisted_state(&mut from)?;
    from.finish()?;
    Ok(durable)
}

#[cfg(test)]
mod tests {
    use sloop_protocol::causality::ContextKey;
    use sloop_protocol::membership::{BootInfo, ClusterState, admit};
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::ClusterId;

    use super::*;

    fn durable() -> PersistedState {
        let address = ([127, 0, 0, 1], 7_600).into();
        let start = BootInfo {
            count: 0,
            id: 0,
            address_version: 0,
            address,
            http: address,
            shard_map: ShardMap { count: 1, salt: 2 },
        };
        let context_key = Some(ContextKey::new(9));
        let known =
            ClusterState { cluster: Some(ClusterId(7)), context_key, partitions: 16, ..ClusterState::default() };
        admit("node-a", 3, start, known).unwrap()
    }

    #[test]
    fn what_is_written_is_read_and_what_is_damaged_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()).unwrap(), None);
        write(folder.path(), &durable()).unwrap();
        assert_eq!(read(folder.path()).unwrap(), Some(durable()));

        let path = folder.path().join(FILE);
        let good = fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 4;
            fs::write(&path, &flipped).unwrap();
            assert!(read(folder.path()).is_err(), "byte {at}");
        }
        for cut in 0..good.len() {
            fs::write(&path, &good[..cut]).unwrap();
            assert!(read(folder.path()).is_err(), "{cut} bytes");
        }
    }

    #[test]
    fn the_first_bytes_never_change() {
        let bytes = encode(&durable());
        let golden = "534c4f4f50434c550400000007000000000000000000000000000000090000000000000000000000000000001000";
        assert_eq!(hex::encode(&bytes[..46]), golden);
    }
}
