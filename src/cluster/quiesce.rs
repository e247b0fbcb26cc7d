//! Waits until the cluster is idle and all copies are in sync, and then reads all keys through every node.

use std::io;
use std::time::Duration;

use serde_json::Value as Json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{ClientGroup, Phase};
use super::local::{LocalNode, command_result};
use super::{Error, POLL_INTERVAL, Result, TestRun};

/// Time after which an idle cluster must be in sync.
pub(super) const CONVERGE_MAX: Duration = Duration::from_secs(120);

impl TestRun<'_> {
    /// Pauses clients and transient faults, waits until all copies are in sync, and reads all keys through every node.
    pub(super) async fn wait_until_idle(&self) -> Result<()> {
        self.pause_faults().await;
        let paused: Vec<_> = self.client_groups.borrow().iter().map(ClientGroup::pause).collect();
        for paused in paused {
            paused.await;
        }
        self.wait_until_ready().await?;
        self.wait_until_converged().await?;
        self.read_all().await
    }

    /// Reads all keys through every node. The cluster must be idle and in sync.
    pub async fn read_all(&self) -> Result<()> {
        let reading = self.recorder.borrow_mut().read_all(&self.addresses());
        reading.await.map_err(|unread| Error::Failed(format!("the cluster is idle, and {unread}")))?;
        self.rests.set(self.rests.get() + 1);
        self.log.line("the cluster was idle, and all keys were read")?;
        self.check()
    }

    /// Resumes clients and transient faults.
    pub(super) fn resume(&self) {
        self.are_faults_paused.set(false);
        self.client_groups.borrow().iter().for_each(|clients| clients.set_phase(Phase::Run));
    }

    /// Waits until every node is a member, and sees all others up.
    pub async fn wait_until_ready(&self) -> Result<()> {
        let begun = self.log.time();
        loop {
            let reason = match self.check_ready().await {
                Err(Error::Retryable(reason)) => reason,
                end => return end,
            };
            if CONVERGE_MAX < self.log.time() - begun {
                return Err(Error::Failed(format!("the nodes do not see each other after {CONVERGE_MAX:?}: {reason}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns [`Error::Retryable`] if a node does not see all others as members that are up.
    async fn check_ready(&self) -> Result<()> {
        self.check()?;
        let present = self.nodes_where(LocalNode::is_available);
        for &at in &present {
            let name = self.name(at);
            let cluster = self.cluster(at, "status").await.map_err(|error| match error {
                Error::Retryable(why) => Error::Retryable(format!("{name}: {why}")),
                error => error,
            })?;
            for other in present.iter().map(|other| self.name(*other)) {
                let node = node(&cluster, &other);
                if node.is_none_or(|node| node["state"] != "member" || node["liveness"] != "up") {
                    return Err(Error::Retryable(format!("{name} does not see {other} up")));
                }
            }
        }
        Ok(())
    }

    /// Waits until every node reports that all copies are in sync.
    pub async fn wait_until_converged(&self) -> Result<()> {
        let timeout = format!("{}s", CONVERGE_MAX.as_secs());
        let mut outputs = JoinSet::new();
        for at in self.nodes_where(LocalNode::is_available) {
            let mut wait = self.fleet.borrow().command(at, &["wait", "--for", "converged", "--timeout", &timeout]);
            outputs.spawn(async move { (at, wait.output().await) });
        }
        while let Some(output) = outputs.join_next().await {
            let (at, output) = output.map_err(io::Error::other)?;
            let broken = |why| format!("the cluster is idle, but {} reports: {why}", self.name(at));
            command_result(&output?).map_err(|why| Error::Failed(broken(why)))?;
        }
        Ok(())
    }

    /// The output of `sloop cluster status` or `sloop cluster plan` on this node.
    pub(super) async fn cluster(&self, at: usize, command: &str) -> Result<Json> {
        let text = self.run_command(at, &["cluster", command, "--json"]).await?;
        serde_json::from_str(&text).map_err(|error| Error::Retryable(format!("{error}: {text}")))
    }
}

/// The entry of a node in the output of `sloop cluster status`.
pub(super) fn node<'a>(cluster: &'a Json, name: &str) -> Option<&'a Json> {
    rows(cluster, "nodes").find(|node| node["name"] == name)
}

/// The elements of a list in the output of a command.
pub(super) fn rows<'a>(cluster: &'a Json, list: &str) -> impl Iterator<Item = &'a Json> + use<'a> {
    cluster[list].as_array().into_iter().flatten()
}
