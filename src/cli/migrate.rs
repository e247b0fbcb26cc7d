//! `sloop migrate`: prepares a data directory for this release, if its cluster has skipped one.

use std::path::Path;

use argh::FromArgs;
use sloop_replication::ids::ClusterVersion;
use sloop_runtime::data_dir::migrate;

use super::command::{CliError, CommandOutput};

/// Prepare a stopped node's data for an upgrade that skips a release. Stop all nodes, run this on each, and start them.
/// Older releases cannot open the directory afterwards.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "migrate", help_triggers("-h", "--help"))]
pub(super) struct Migrate {
    /// the node's data directory
    #[argh(option, from_str_fn(crate::options::parse_path))]
    data_dir: String,
}

impl Migrate {
    /// Migrates the directory, and reports its cluster version.
    pub(super) fn run(self) -> Result<CommandOutput, CliError> {
        let dir = self.data_dir;
        match migrate(Path::new(&dir))? {
            None => Err(CliError::failure(format!(
                "{dir} has no file \"cluster\": set --data-dir to the data directory of one node"
            ))),
            Some(version) if version.is_too_old() => Ok(CommandOutput::from(format!(
                "migrated {dir} from cluster version {version} to {}. Start the nodes once all are migrated, then run \
                 `sloop cluster finalize-upgrade`\n",
                ClusterVersion::PREVIOUS
            ))),
            Some(version) => Ok(format!("{dir} is at cluster version {version}, and needs no migration\n").into()),
        }
    }
}
