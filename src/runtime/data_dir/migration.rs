//! Migrates the data directory of an older release. Every build reads all earlier formats, so only the cluster version
//! in the `cluster` file changes. That file is replaced atomically, and a crash leaves either version.

use std::path::Path;

use sloop_replication::ids::ClusterVersion;

use super::{DataDirError, cluster_file, lock};

/// Raises the cluster version of a stopped node to [`ClusterVersion::PREVIOUS`], unless it is at least that. Returns
/// the version that it had, or `None` if there is no `cluster` file.
///
/// # Errors
/// Fails if the node is running, or if the file cannot be read or written.
pub fn migrate(dir: &Path) -> Result<Option<ClusterVersion>, DataDirError> {
    let version = cluster_file::read(dir)?.map(|state| state.members.version());
    if version.is_some_and(ClusterVersion::is_too_old) {
        let _lock = lock(dir)?;
        // The node may have written the file again before it stopped.
        if let Some(state) = cluster_file::read(dir)? {
            cluster_file::write(dir, &state.migrated())?;
        }
    }
    Ok(version)
}
