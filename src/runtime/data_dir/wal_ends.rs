//! The `wal-ends` file, with a lower bound on the durable end of each WAL. Without it, the loss of a log's last commits
//! would look like a torn tail.
//!
//! ```text
//! body: boot id u64, and for each shard an LSN u64
//! ```
//! A thread overwrites the file shortly after each commit, and never fsyncs it. It names only records that were durable
//! before, so every version of it is true. One that is missing, torn or from another boot has no effect.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, Builder};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use sloop_replication::ids::{ClusterVersion, Lsn};
use sloop_wire::types::CoreId;
use sloop_wire::{DecodeError, Reader};

use super::envelope::{self, read_optional};
use super::{DataDir, DataDirError};

const MAGIC: &[u8; 8] = b"SLOOPEND";
pub(super) const FILE: &str = "wal-ends";

/// Pause after each write. It limits the cost under load, and is how far the file may lag when the process is killed.
const WRITE_PAUSE: Duration = Duration::from_millis(10);

/// Returns the LSN that each shard is known to have reached in the directory's last boot, or an empty list.
pub(crate) fn read(data_dir: &DataDir) -> Result<Vec<Lsn>, DataDirError> {
    let path = data_dir.path().join(FILE);
    let bytes = read_optional(&path)?.unwrap_or_default();
    Ok(decode(&path, &bytes, data_dir.identity.boot_id))
}

fn encode(boot_id: u64, ends: &[AtomicU64]) -> Bytes {
    envelope::encode(MAGIC, ClusterVersion::FIRST, |out| {
        out.put_u64_le(boot_id);
        for end in ends {
            out.put_u64_le(end.load(Ordering::Acquire));
        }
    })
}

fn decode(path: &Path, bytes: &[u8], boot_id: u64) -> Vec<Lsn> {
    match envelope::decode(MAGIC, path, bytes, get_body) {
        Ok((written_by, ends)) if written_by == boot_id => ends,
        _ => Vec::new(),
    }
}

fn get_body(from: &mut Reader) -> Result<(u64, Vec<Lsn>), DecodeError> {
    let boot_id = from.u64("boot id")?;
    let mut ends = Vec::new();
    while from.remaining() > 0 {
        ends.push(Lsn(from.u64("end")?));
    }
    Ok((boot_id, ends))
}

/// A handle to the thread that writes the file, which exits when the last handle is dropped. Workers do not write it
/// themselves, because even a buffered write blocks while the disk hangs.
#[derive(Clone, Debug)]
pub struct WalEnds {
    ends: Arc<[AtomicU64]>,
    changed: flume::Sender<()>,
}

impl WalEnds {
    /// Starts the thread for the boot that `data_dir` has just recorded. Fails only if the thread cannot be started.
    pub(crate) fn start(data_dir: &DataDir, cores: u16) -> io::Result<WalEnds> {
        let (changed, changes) = flume::bounded(1);
        let handle = WalEnds { ends: (0..cores).map(|_| AtomicU64::new(0)).collect(), changed };
        let path = data_dir.path().join(FILE);
        match File::create(&path) {
            Ok(file) => {
                let (boot_id, ends) = (data_dir.identity.boot_id, Arc::clone(&handle.ends));
                Builder::new().name(FILE.to_owned()).spawn(move || write_changes(&file, boot_id, &ends, &changes))?;
            }
            // A node must be able to start without a free inode.
            Err(error) => tracing::warn!(path = %path.display(), %error, "cannot record where the WALs end"),
        }
        Ok(handle)
    }

    /// Records that a shard's WAL is durable up to `lsn`. Never waits for the disk.
    pub(crate) fn advance(&self, core: CoreId, lsn: Lsn) {
        self.ends[core.index()].store(lsn.0, Ordering::Release);
        // If the channel is full, the write that is due includes this LSN.
        let _ = self.changed.try_send(());
    }
}

fn write_changes(file: &File, boot_id: u64, ends: &[AtomicU64], changes: &flume::Receiver<()>) {
    let mut has_warned = false;
    while changes.recv().is_ok() {
        if let Err(error) = file.write_all_at(&encode(boot_id, ends), 0)
            && !has_warned
        {
            tracing::warn!(%error, "cannot record where the WALs end: retrying after each commit");
            has_warned = true;
        }
        #[expect(clippy::disallowed_methods, reason = "the pause limits a rate, and waits for nothing")]
        thread::sleep(WRITE_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_file_of_the_same_boot_counts() {
        let path = Path::new(FILE);
        let bytes = encode(7, &[3, 258].map(AtomicU64::new));
        let golden = "534c4f4f50454e44 01000000 0700000000000000 0300000000000000 0201000000000000";
        assert_eq!(hex::encode(&bytes[..36]), golden.replace(' ', ""));
        assert_eq!(decode(path, &bytes, 7), [Lsn(3), Lsn(258)]);
        assert!(decode(path, &bytes, 8).is_empty());
        for offset in 0..bytes.len() {
            let mut torn = bytes.to_vec();
            torn[offset] ^= 1;
            assert!(decode(path, &torn, 7).is_empty(), "byte {offset}");
            assert!(decode(path, &bytes[..offset], 7).is_empty(), "{offset} bytes");
        }
    }
}
