//! The `cluster` file of a data directory, which holds the context key, the member table and the layouts.
//!
//! A new node writes this file before the `node` file, so an interrupted join resumes as the same node. If only the
//! `node` file exists, the `cluster` file was lost.
//!
//! Its header has the node's minimum cluster version, which keeps older binaries out of the whole directory.

use std::path::Path;

use bytes::Bytes;
use sloop_replication::codec::members::{get_persisted_state, put_persisted_state};
use sloop_replication::membership::PersistedState;

use super::envelope::{self, read_optional};
use super::{DataDirError, write_atomically};

const MAGIC: &[u8; 8] = b"SLOOPCLU";
const FILE: &str = "cluster";

/// Reads the persisted membership state. Returns `None` if the node has never written it.
///
/// # Errors
/// Fails if the file is unreadable, corrupt or in an unsupported format.
pub fn read(dir: &Path) -> Result<Option<PersistedState>, DataDirError> {
    let path = dir.join(FILE);
    read_optional(&path)?.map(|bytes| envelope::decode(MAGIC, &path, &bytes, get_persisted_state)).transpose()
}

/// Writes the membership state atomically and fsyncs it.
///
/// # Errors
/// Returns [`DataDirError::Io`] if the file cannot be written.
pub fn write(dir: &Path, state: &PersistedState) -> Result<(), DataDirError> {
    write_atomically(&dir.join(FILE), &encode(state))
}

fn encode(state: &PersistedState) -> Bytes {
    let own = state.members.get(state.me).expect("a node is in its own member table");
    envelope::encode(MAGIC, own.min_version, |out| put_persisted_state(out, state))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use sloop_replication::causality::ContextKey;
    use sloop_replication::ids::ClusterVersion;
    use sloop_replication::membership::{BootInfo, ClusterState, admit};
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::ClusterId;

    use super::*;

    fn state() -> PersistedState {
        let address = ([127, 0, 0, 1], 7_600).into();
        let boot = BootInfo {
            count: 0,
            id: 0,
            address_version: 0,
            address,
            http: address,
            shard_map: ShardMap { count: 1, salt: 2 },
            max_version: ClusterVersion::LATEST,
        };
        let context_key = Some(ContextKey::new(9));
        let cluster_state =
            ClusterState { cluster: Some(ClusterId(7)), context_key, partitions: 16, ..ClusterState::default() };
        admit("node-a", 3, boot, cluster_state).unwrap()
    }

    #[test]
    fn round_trips_and_rejects_corruption() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        write(dir.path(), &state()).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(state()));

        let path = dir.path().join(FILE);
        let good = fs::read(&path).unwrap();
        for offset in 0..good.len() {
            let mut flipped = good.clone();
            flipped[offset] ^= 4;
            fs::write(&path, &flipped).unwrap();
            assert!(read(dir.path()).is_err(), "byte {offset}");
        }
        for cut in 0..good.len() {
            fs::write(&path, &good[..cut]).unwrap();
            assert!(read(dir.path()).is_err(), "{cut} bytes");
        }
    }

    #[test]
    fn header_matches_golden_bytes() {
        assert_eq!(encode(&state())[8..10], ClusterVersion::PREVIOUS.0.to_le_bytes());
        let bytes = envelope::encode(MAGIC, ClusterVersion::SECOND, |out| put_persisted_state(out, &state()));
        let golden = "534c4f4f50434c550200000007000000000000000000000000000000090000000000000000000000000000001000";
        assert_eq!(hex::encode(&bytes[..46]), golden);
    }
}
