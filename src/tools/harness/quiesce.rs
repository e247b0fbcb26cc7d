//! Quiesces a cluster: stops clients and faults, waits for the replicas to converge, and reads every key.

use std::time::Duration;

use serde::de::DeserializeOwned;
use sloop_admin_api::cluster::{ClusterStatus, Liveness, MemberState};
use tokio::time::sleep;

use crate::clients::{ClientGroup, Phase};
use crate::local::LocalNode;
use crate::{Error, POLL_INTERVAL, Result, TestRun, try_join_all};

/// Maximum time that a cluster without load or faults may take to converge.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

impl TestRun<'_> {
    /// Pauses clients and transient faults, waits for convergence, and reads all keys through every node.
    pub(crate) async fn quiesce(&self) -> Result<()> {
        self.pause_faults().await;
        let pauses: Vec<_> = self.client_groups.borrow().iter().map(ClientGroup::pause).collect();
        for pause in pauses {
            pause.await;
        }
        self.wait_until_ready().await?;
        self.wait_until_converged().await?;
        self.read_all().await
    }

    /// Reads all keys through every node. The cluster must be idle and have converged.
    pub async fn read_all(&self) -> Result<()> {
        let reads = self.recorder.borrow_mut().read_all(&self.addresses());
        reads.await.map_err(|error| Error::Failed(format!("the cluster is idle, but {error}")))?;
        self.quiescent_checks.update(|count| count + 1);
        self.log.event("read all keys from the idle cluster")?;
        self.check()
    }

    /// Resumes clients and transient faults.
    pub(crate) fn resume(&self) {
        self.are_faults_paused.set(false);
        for group in self.client_groups.borrow().iter() {
            group.set_phase(Phase::Run);
        }
    }

    /// Waits until every node sees all nodes as live members.
    pub async fn wait_until_ready(&self) -> Result<()> {
        let deadline = self.log.elapsed() + CONVERGENCE_TIMEOUT;
        loop {
            let reason = match self.check_ready().await {
                Err(Error::Retryable(reason)) => reason,
                result => return result,
            };
            if self.log.elapsed() > deadline {
                let message = format!("the nodes do not see each other after {CONVERGENCE_TIMEOUT:?}: {reason}");
                return Err(Error::Failed(message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns [`Error::Retryable`] unless every node sees all nodes as live members.
    async fn check_ready(&self) -> Result<()> {
        self.check()?;
        let available = self.nodes_where(LocalNode::is_available);
        for &index in &available {
            let name = self.name(index);
            let status: ClusterStatus = self.query(index, "status").await.map_err(|error| match error {
                Error::Retryable(reason) => Error::Retryable(format!("{name}: {reason}")),
                error => error,
            })?;
            for other in available.iter().map(|&other| self.name(other)) {
                let member = status.node(&other);
                if member.is_none_or(|member| member.state != MemberState::Member || member.liveness != Liveness::Up) {
                    return Err(Error::Retryable(format!("{name} does not see {other} up")));
                }
            }
        }
        Ok(())
    }

    /// Waits until every node reports that all replicas are in sync.
    pub async fn wait_until_converged(&self) -> Result<()> {
        let nodes = self.nodes_where(LocalNode::is_available);
        try_join_all(nodes.into_iter().map(|index| self.wait_for_convergence_on(index))).await
    }

    async fn wait_for_convergence_on(&self, index: usize) -> Result<()> {
        let timeout = format!("{}s", CONVERGENCE_TIMEOUT.as_secs());
        match self.run_cli(index, &["wait", "--for", "converged", "--timeout", &timeout]).await {
            Err(Error::Retryable(reason)) => {
                Err(Error::Failed(format!("the cluster is idle, but {} reports: {reason}", self.name(index))))
            }
            result => result.map(drop),
        }
    }

    /// Runs `sloop cluster status` or `sloop cluster plan` against a node, and parses the output.
    pub(crate) async fn query<T: DeserializeOwned>(&self, index: usize, subcommand: &str) -> Result<T> {
        let output = self.run_cli(index, &["cluster", subcommand, "--json"]).await?;
        serde_json::from_str(&output).map_err(|error| Error::Retryable(format!("{error}: {output}")))
    }
}
