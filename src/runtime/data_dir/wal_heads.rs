//! The `wal-heads` file, with a copy of the header of each WAL's newest segment. Nothing else refers to that segment,
//! so without the copy, its loss would look like the end of the log.
//!
//! Each shard has one block, which it overwrites after the first commit to a segment, before it acknowledges that. The
//! copy is only evidence: a block that is missing, old or torn has no effect.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use sloop_store::wal::segment::{BLOCK, SegmentHeader};
use sloop_wire::types::CoreId;

use super::envelope::read_optional;
use super::{DataDirError, io_error};

/// Returns the position of a shard's block, in bytes.
pub(crate) fn offset(core: CoreId) -> u64 {
    u64::from(core.0) * BLOCK as u64
}

/// Returns the valid headers in the file, if it exists.
pub(crate) fn read(path: &Path) -> Result<Vec<SegmentHeader>, DataDirError> {
    let bytes = read_optional(path)?.unwrap_or_default();
    Ok(bytes.chunks(BLOCK).filter_map(|block| SegmentHeader::read(block).ok()).collect())
}

/// Gives each of `cores` shards a block, so that its writes need no more space. The caller fsyncs the directory.
pub(crate) fn allocate(path: &Path, cores: u16) -> Result<(), DataDirError> {
    let extend = || {
        let file = File::options().create(true).truncate(false).write(true).open(path)?;
        let length = file.metadata()?.len();
        file.write_all_at(&vec![0; offset(CoreId(cores)).saturating_sub(length) as usize], length)?;
        file.sync_all()
    };
    extend().map_err(|cause| io_error("cannot write", path, cause))
}
