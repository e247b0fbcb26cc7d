//! `sloop cluster ..`: shows the nodes of a cluster and who owns what, and changes the cluster. Changes are staged,
//! then committed together.

mod status;
mod ring;
mod changes;
mod transfers;
mod repairs;
mod scrub;
mod hotspots;

use argh::FromArgs;
use serde_json::json;

use self::changes::{Clear, Plan, ShowPlan, Weight, Zone, stage};
use self::hotspots::Hotspots;
use self::repairs::Repairs;
pub(super) use self::status::{Cluster, Node};
use self::transfers::Transfers;
use super::command::{CommandOutput, Failed, block_on};
use super::http::NodeApi;
use super::options::ToHttp;

/// Show and change a cluster.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "cluster")]
pub(crate) struct Command {
    #[argh(subcommand)]
    what: What,
}

#[derive(FromArgs, Debug)]
#[argh(subcommand)]
enum What {
    Status(status::Show),
    Ring(ring::RingOf),
    Plan(ShowPlan),
    Leave(changes::Leave),
    Remove(changes::Remove),
    Replace(changes::Replace),
    Weight(Weight),
    Zone(Zone),
    Commit(changes::Commit),
    Clear(Clear),
    Transfers(transfers::Show),
    Repairs(repairs::Show),
    Scrub(scrub::Scrub),
    Hotspots(hotspots::Show),
}

impl Command {
    pub(super) fn run(self, node: &ToHttp) -> Result<CommandOutput, Failed> {
        let api = &NodeApi::new(node)?;
        block_on(async {
            match self.what {
                What::Status(status) => status.run(api).await,
                What::Ring(ring) => ring.run(api).await,
                What::Plan(ShowPlan { json }) => api.show("/admin/cluster/plan", json, Plan::shown).await,
                What::Leave(leave) => leave.run(api).await,
                What::Remove(remove) => remove.run(api).await,
                What::Replace(replace) => replace.run(api).await,
                What::Weight(Weight { node, weight, json }) => {
                    stage(api, "weight", &json!({"node": node, "weight": weight}), json).await
                }
                What::Zone(Zone { node, zone, json }) => {
                    stage(api, "zone", &json!({"node": node, "zone": zone}), json).await
                }
                What::Commit(commit) => commit.run(api).await,
                What::Clear(Clear { json }) => stage(api, "clear", &json!({}), json).await,
                What::Transfers(transfers::Show { json }) => {
                    api.show("/admin/cluster/transfers", json, Transfers::shown).await
                }
                What::Repairs(repairs::Show { partitions, json }) => {
                    api.show("/admin/repairs", json, |repairs: &Repairs| repairs.shown(partitions)).await
                }
                What::Scrub(scrub) => scrub.run(api).await,
                What::Hotspots(hotspots::Show { json }) => api.show(hotspots::PATH, json, Hotspots::shown).await,
            }
        })
    }
}

/// Names the nodes that did not respond.
fn name_silent(output: &mut CommandOutput, silent: &[String]) {
    if !silent.is_empty() {
        output.line(&format!("no answer from {}: `sloop cluster status` shows who is down", silent.join(", ")));
    }
}
