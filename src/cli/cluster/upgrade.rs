//! `sloop cluster finalize-upgrade`.

use std::time::Duration;

use argh::FromArgs;
use serde_json::json;
use sloop_admin_api::cluster::{ClusterStatus, MemberState};
use tokio::time::{Instant, sleep};

use crate::command::{CliError, CommandOutput, confirm};
use crate::http::{AdminClient, POLL_INTERVAL};

/// How long the command waits for all members to accept the new version.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Switch to the formats of the release that all nodes now run. Afterwards, nodes can no longer be downgraded.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "finalize-upgrade", help_triggers("-h", "--help"))]
pub(super) struct Finalize {
    /// do not ask for confirmation
    #[argh(switch)]
    yes: bool,
}

impl Finalize {
    pub(super) async fn run(self, api: &AdminClient) -> Result<CommandOutput, CliError> {
        let ClusterStatus { version, nodes, .. } = api.get("/admin/cluster").await?;
        let members = nodes.iter().filter(|node| node.state != MemberState::Removed);
        let target = members.filter_map(|node| node.max_cluster_version).fold(version, u16::max);
        if target == version {
            return Ok(format!("The cluster version is already {version}, and no node supports a newer one.\n").into());
        }
        confirm(
            &format!("The cluster version changes from {version} to {target}. Nodes cannot be downgraded afterwards."),
            self.yes,
        )?;
        api.post("/admin/cluster/finalize-upgrade", &json!({})).await?;
        let started = Instant::now();
        while api.get::<ClusterStatus>("/admin/cluster").await?.version < target {
            if started.elapsed() > TIMEOUT {
                return Err(CliError::failure(format!(
                    "not all members have accepted cluster version {target}: the upgrade finishes by itself once \
                     `sloop cluster status` shows all of them up and upgraded"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(format!("The cluster version is now {target}.\n").into())
    }
}
