//! `sloop cluster`: inspects a cluster and changes its topology. Changes are staged first, then committed together.

pub(crate) mod status;
mod ring;
mod topology;
mod upgrade;
mod transfers;
mod repairs;
mod scrub;
mod hotspots;
mod connections;

use argh::FromArgs;
use serde_json::json;
use sloop_admin_api::quorum::DefaultQuorum;

use self::topology::{Clear, Replicas, ShowPlan, Weight, Zone, render_plan, stage};
use super::command::{CliError, CommandOutput, block_on};
use super::http::AdminClient;
use super::options::AdminArgs;

/// Inspect a cluster and change its topology.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "cluster", help_triggers("-h", "--help"))]
pub(crate) struct Command {
    #[argh(subcommand)]
    subcommand: Subcommand,
}

#[derive(FromArgs, Debug)]
#[argh(subcommand)]
enum Subcommand {
    Status(status::Show),
    Ring(ring::Show),
    Plan(ShowPlan),
    Leave(topology::Leave),
    Remove(topology::Remove),
    Replace(topology::Replace),
    Weight(Weight),
    Zone(Zone),
    Replicas(Replicas),
    Commit(topology::Commit),
    Clear(Clear),
    Cancel(topology::Cancel),
    FinalizeUpgrade(upgrade::Finalize),
    Transfers(transfers::Show),
    Repairs(repairs::Show),
    Scrub(scrub::Scrub),
    Hotspots(hotspots::Show),
    Connections(connections::Show),
}

impl Command {
    pub(super) fn run(self, node: &AdminArgs) -> Result<CommandOutput, CliError> {
        let api = &AdminClient::new(node)?;
        block_on(async {
            match self.subcommand {
                Subcommand::Status(status) => status.run(api).await,
                Subcommand::Ring(ring) => ring.run(api).await,
                Subcommand::Plan(ShowPlan { json }) => api.show("/admin/cluster/plan", json, render_plan).await,
                Subcommand::Leave(leave) => leave.run(api).await,
                Subcommand::Remove(remove) => remove.run(api).await,
                Subcommand::Replace(replace) => replace.run(api).await,
                Subcommand::Weight(Weight { node, weight, json }) => {
                    stage(api, "weight", &json!({"node": node, "weight": weight}), json).await
                }
                Subcommand::Zone(Zone { node, zone, json }) => {
                    stage(api, "zone", &json!({"node": node, "zone": zone}), json).await
                }
                Subcommand::Replicas(Replicas { replicas, read_quorum, write_quorum, json }) => {
                    let [r, w] = [read_quorum, write_quorum].map(|quorum| quorum.map(DefaultQuorum));
                    let body = json!({"replicas": replicas, "readQuorum": r, "writeQuorum": w});
                    stage(api, "replicas", &body, json).await
                }
                Subcommand::Commit(commit) => commit.run(api).await,
                Subcommand::Clear(Clear { json }) => stage(api, "clear", &json!({}), json).await,
                Subcommand::Cancel(cancel) => cancel.run(api).await,
                Subcommand::FinalizeUpgrade(finalize) => finalize.run(api).await,
                Subcommand::Transfers(transfers::Show { json }) => {
                    api.show("/admin/cluster/transfers", json, transfers::render).await
                }
                Subcommand::Repairs(repairs::Show { partitions, json }) => {
                    api.show("/admin/repairs", json, |report| repairs::render(report, partitions)).await
                }
                Subcommand::Scrub(scrub) => scrub.run(api).await,
                Subcommand::Hotspots(hotspots::Show { json }) => api.show(hotspots::PATH, json, hotspots::render).await,
                Subcommand::Connections(connections::Show { json }) => {
                    api.show("/admin/node/connections", json, |node| connections::render(node, api)).await
                }
            }
        })
    }
}

/// Appends a line that names the nodes that did not respond, if there are any.
fn list_unresponsive(output: &mut CommandOutput, names: &[String]) {
    if !names.is_empty() {
        output
            .line(&format!("no response from {}: `sloop cluster status` shows which nodes are down", names.join(", ")));
    }
}
