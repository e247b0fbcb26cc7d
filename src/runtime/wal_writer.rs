//! Performs the file I/O for a [`Wal`](sloop_store::wal::Wal). This is where a client's write becomes durable.
//!
//! Segments are opened with `O_DSYNC`, so a write is durable when it completes and needs no separate fsync. A segment
//! is filled with zeros before its first use, so that later writes change no file metadata.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use sloop_lsm::Shortage;
use sloop_store::DiskError;
use sloop_store::wal::log::WalWrite;
use sloop_store::wal::segment::{BLOCK, SegmentId, SpareSegment};
use sloop_wire::types::CoreId;

use crate::data_dir::wal_heads;
use crate::io::{Backend, OpenMode};

/// The buffer from which new segments are zero-filled. A group commit can wait behind one such write for every log on
/// the same disk, so a larger buffer adds latency. A smaller one makes the fill much slower.
static ZEROS: [u8; 256 * 1024] = [0; 256 * 1024];

/// Maximum size of one write, for which the backend makes an aligned copy. Only very large values exceed it.
const MAX_WRITE_BYTES: usize = 3 * 1024 * 1024;

/// An I/O error on a WAL segment.
#[derive(Debug, thiserror::Error)]
pub enum WalIoError {
    /// The disk or the user's quota is full, so a new segment was not created. Existing segments are still writable.
    #[error("the disk {shortage}: cannot write {}: {cause}", .path.display())]
    DiskFull {
        /// What the disk lacks.
        shortage: Shortage,
        /// The file.
        path: PathBuf,
        /// The OS error.
        cause: io::Error,
    },
    /// The file system does not support direct I/O, which the io_uring backend needs.
    #[error(
        "the file system of {} does not support direct I/O ({cause}): use a data directory on ext4 or xfs",
        .directory.display()
    )]
    NoDirectIo {
        /// The directory.
        directory: PathBuf,
        /// The OS error.
        cause: io::Error,
    },
    /// The segments may still be open, but the next boot would not find what is written to them.
    #[error("the data directory has been deleted, moved or unmounted")]
    DirectoryMissing,
    /// Any other error. The write may have reached the disk in part or in full.
    #[error("{operation} {}: {cause}", .path.display())]
    Failed {
        /// The operation, such as "writing".
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The OS error.
        cause: io::Error,
    },
}

impl WalIoError {
    /// Classifies the error for the engine.
    pub fn kind(&self) -> DiskError {
        if matches!(self, WalIoError::DiskFull { .. }) { DiskError::Full } else { DiskError::Io }
    }

    fn new(operation: &'static str, path: &Path, cause: io::Error) -> WalIoError {
        let path = path.to_owned();
        match Errno::from_io_error(&cause).and_then(|errno| Shortage::of(&path, errno)) {
            Some(shortage) => WalIoError::DiskFull { shortage, path, cause },
            None => WalIoError::Failed { operation, path, cause },
        }
    }
}

type Result<T> = std::result::Result<T, WalIoError>;

/// The open segment files of one shard.
pub(crate) struct WalWriter<B: Backend> {
    backend: B,
    directory: PathBuf,
    open: BTreeMap<SegmentId, B::File>,
    heads: Option<B::File>,
}

impl<B: Backend> WalWriter<B> {
    /// Creates a writer for segments in this directory.
    pub(crate) fn new(backend: B, directory: &Path) -> WalWriter<B> {
        WalWriter { backend, directory: directory.to_owned(), open: BTreeMap::new(), heads: None }
    }

    /// Writes a group commit durably (`O_DSYNC`). Each segment is opened on first use and stays open.
    ///
    /// # Errors
    /// After any error, the contents of the segment are unknown and the WAL must not be written again.
    pub(crate) async fn write(&mut self, write: &WalWrite) -> Result<()> {
        let path = self.directory.join(write.segment.to_string());
        let file = match self.open.entry(write.segment) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(open(&self.backend, &path).await?),
        };
        write_all(&self.backend, file, &path, &write.bytes, write.offset).await
    }

    /// Copies the header of the segment that `write` has started to the shard's block of the [`wal_heads`] file.
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub(crate) async fn record_head(&mut self, path: &Path, core: CoreId, write: &WalWrite) -> Result<()> {
        let file = match self.heads.take() {
            Some(file) => file,
            None => open(&self.backend, path).await?,
        };
        write_all(&self.backend, self.heads.insert(file), path, &write.bytes[..BLOCK], wal_heads::offset(core)).await
    }

    /// Deletes a spare segment, after closing it so that its disk space is freed.
    ///
    /// # Errors
    /// Fails if the file cannot be removed, in which case the next boot reuses or removes it.
    pub(crate) async fn remove(&mut self, segment: SegmentId) -> Result<()> {
        if let Some(file) = self.open.remove(&segment) {
            self.backend.close(file).await;
        }
        let path = self.directory.join(segment.to_string());
        self.backend.remove(&path).await.map_err(|cause| WalIoError::new("removing", &path, cause))
    }
}

/// Creates a zero-filled segment of `bytes`, and fsyncs both the file and its directory.
///
/// # Errors
/// Fails if the file exists, the disk is full, or a write fails. A partially written file is removed.
pub(crate) async fn create_segment(
    backend: &impl Backend,
    directory: &Path,
    id: SegmentId,
    bytes: u64,
) -> Result<SpareSegment> {
    let path = directory.join(id.to_string());
    let file = backend.open(&path, OpenMode::CreateNew).await;
    let file = file.map_err(|cause| WalIoError::new("creating", &path, cause))?;
    let mut result = fill_with_zeros(backend, &file, &path, bytes).await;
    if result.is_ok() {
        result = backend.sync_directory(directory).await.map_err(|cause| WalIoError::new("syncing", directory, cause));
    }
    backend.close(file).await;
    if result.is_err() {
        // Free the space for the next attempt. If the removal fails, the next boot reuses the file as a spare.
        let _ = backend.remove(&path).await;
    }
    result.map(|()| SpareSegment { id, bytes })
}

/// Tests durable direct I/O by writing one block to a temporary file and reading it back.
///
/// # Errors
/// Returns [`WalIoError::NoDirectIo`] if direct I/O is unsupported, and another variant for other I/O errors.
pub(crate) async fn probe_direct_io(backend: &impl Backend, directory: &Path, core: CoreId) -> Result<()> {
    let path = directory.join(format!("probe-{core}"));
    let block = [0x5a; BLOCK];
    fs::File::create(&path).map_err(|cause| WalIoError::new("writing", &path, cause))?;
    let result = write_and_read_back(backend, &path, &block).await;
    fs::remove_file(&path).map_err(|cause| WalIoError::new("removing", &path, cause))?;
    result.map_err(|error| match error {
        WalIoError::Failed { cause, .. }
            if matches!(cause.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) =>
        {
            WalIoError::NoDirectIo { directory: directory.to_owned(), cause }
        }
        other => other,
    })
}

async fn write_and_read_back(backend: &impl Backend, path: &Path, block: &[u8]) -> Result<()> {
    let file = open(backend, path).await?;
    let written = write_all(backend, &file, path, block, 0).await;
    backend.close(file).await;
    written?;
    let read = fs::read(path).map_err(|cause| WalIoError::new("reading", path, cause))?;
    if read[..] == *block {
        Ok(())
    } else {
        let other = io::Error::other("the block that was read differs from the one that was written");
        Err(WalIoError::new("reading", path, other))
    }
}

async fn open<B: Backend>(backend: &B, path: &Path) -> Result<B::File> {
    backend.open(path, OpenMode::Durable).await.map_err(|cause| WalIoError::new("opening", path, cause))
}

async fn fill_with_zeros<B: Backend>(backend: &B, file: &B::File, path: &Path, bytes: u64) -> Result<()> {
    let mut offset = 0;
    while offset < bytes {
        let remaining = usize::try_from(bytes - offset).unwrap_or(usize::MAX);
        let zeros = &ZEROS[..remaining.min(ZEROS.len())];
        write_all(backend, file, path, zeros, offset).await?;
        offset += zeros.len() as u64;
    }
    backend.sync_data(file).await.map_err(|cause| WalIoError::new("syncing", path, cause))
}

/// Writes whole blocks at a block-aligned offset. After a short write, for example due to a signal, resumes after the
/// last complete block.
async fn write_all<B: Backend>(backend: &B, file: &B::File, path: &Path, bytes: &[u8], offset: u64) -> Result<()> {
    assert!(bytes.len().is_multiple_of(BLOCK) && offset.is_multiple_of(BLOCK as u64));
    let mut done = 0;
    while done < bytes.len() {
        let end = bytes.len().min(done + MAX_WRITE_BYTES);
        let written = backend.write_at(file, &bytes[done..end], offset + done as u64).await;
        let written = written.map_err(|cause| WalIoError::new("writing", path, cause))?;
        let whole = written - written % BLOCK;
        if whole == 0 {
            return Err(WalIoError::new("writing", path, io::ErrorKind::WriteZero.into()));
        }
        done += whole;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_replication::ids::Lsn;
    use sloop_store::FlushedPositions;
    use sloop_store::fixtures::{TestShard, log_id, wal_config};
    use sloop_store::wal::log::Wal;
    use sloop_store::wal::{SegmentFile, SegmentSalt, replay};

    use super::*;
    use crate::io::{Blocking, Uring};

    #[test]
    fn blocking_backend_writes_segments() {
        check_backend::<Blocking>();
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn io_uring_backend_writes_segments() {
        check_backend::<Uring>();
    }

    fn check_backend<B: Backend>() {
        run::<B>(written_records_are_replayed);
        run::<B>(missing_file_error_has_its_path);
        run::<B>(removed_segment_is_closed);
        run::<B>(new_segment_never_overwrites_another);
    }

    fn run<B: Backend>(check: impl AsyncFnOnce(B, &Path)) {
        let directory = tempfile::tempdir().unwrap();
        let main = async |backend: B| {
            probe_direct_io(&backend, directory.path(), CoreId(0)).await.unwrap();
            check(backend, directory.path()).await;
        };
        B::run(CoreId(0), main).unwrap();
    }

    fn files(directory: &Path) -> Vec<SegmentFile> {
        let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
        entries
            .map(|entry| SegmentFile {
                id: SegmentId::from_file_name(entry.file_name().to_str().unwrap()).unwrap(),
                bytes: fs::read(entry.path()).unwrap().into(),
            })
            .collect()
    }

    async fn written_records_are_replayed(backend: impl Backend, directory: &Path) {
        let mut log = Wal::new(wal_config(16, 512..=1_024), vec![]);
        let mut writer = WalWriter::new(backend.clone(), directory);
        let mut shard = TestShard::new();
        for round in 0..300 {
            let value = vec![7; 20_000];
            for _ in 0..round % 4 + 1 {
                log.append(shard.insert("k", &value));
            }
            if let Some(request) = log.next_segment(Default::default()) {
                let id = SegmentId(round);
                log.on_segment_ready(create_segment(&backend, directory, id, request.bytes).await.unwrap());
            }
            if let Some(write) = log.next_write(|| SegmentSalt(round.into())) {
                writer.write(&write).await.unwrap();
                log.on_written(write);
            }
        }

        let files = files(directory);
        assert!(files.len() > 2 && files.iter().any(|file| file.bytes.len() == 4 * 1024 * 1024));
        let replayed = replay(&files, &FlushedPositions::default()).unwrap();
        let records = replayed.logs[&log_id(1)].len() as u64;
        assert_eq!((Lsn(records), replayed.torn_tails), (log.durable_lsn(), vec![]));
        assert!(records > 500);
    }

    async fn missing_file_error_has_its_path(backend: impl Backend, directory: &Path) {
        let write =
            WalWrite { segment: SegmentId(3), offset: 0, bytes: vec![0; BLOCK], starts_segment: true, records: 1 };
        let error = WalWriter::new(backend.clone(), directory).write(&write).await.unwrap_err();
        let path = directory.join("00000003.seg");
        assert_eq!(error.to_string(), format!("opening {}: No such file or directory (os error 2)", path.display()));
    }

    async fn removed_segment_is_closed(backend: impl Backend, directory: &Path) {
        let is_open = || {
            let descriptors = fs::read_dir("/proc/self/fd").unwrap();
            descriptors.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok()).any(|path| path.starts_with(directory))
        };
        let segment = create_segment(&backend, directory, SegmentId(1), 8_192).await.unwrap().id;
        let mut writer = WalWriter::new(backend, directory);
        let write = WalWrite { segment, offset: 0, bytes: vec![0; BLOCK], starts_segment: true, records: 1 };
        writer.write(&write).await.unwrap();
        assert!(is_open());

        writer.remove(segment).await.unwrap();
        assert!(files(directory).is_empty() && !is_open());
    }

    async fn new_segment_never_overwrites_another(backend: impl Backend, directory: &Path) {
        create_segment(&backend, directory, SegmentId(1), 8_192).await.unwrap();
        let error = create_segment(&backend, directory, SegmentId(1), 8_192).await.unwrap_err();
        assert!(error.to_string().contains("File exists"), "{error}");
    }

    #[test]
    fn full_disk_is_distinguished_from_other_errors() {
        let error = |code| WalIoError::new("writing", Path::new("x"), io::Error::from_raw_os_error(code));
        let full = error(Errno::NOSPC.raw_os_error());
        assert_eq!(full.to_string(), "the disk is full: cannot write x: No space left on device (os error 28)");
        assert_eq!(full.kind(), DiskError::Full);
        let over_quota = error(Errno::DQUOT.raw_os_error());
        assert!(over_quota.to_string().starts_with("the disk has reached its quota"), "{over_quota}");
        assert_eq!(over_quota.kind(), DiskError::Full);
        assert_eq!(error(Errno::IO.raw_os_error()).kind(), DiskError::Io);
    }
}
