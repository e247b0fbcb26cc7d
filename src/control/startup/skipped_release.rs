//! The first start on a data directory whose cluster version is older than any at which this build runs.
//!
//! The node has to raise that version, which would split the cluster if any member still ran an old release. Silence
//! does not show that a member has stopped, so the nodes wait for each other.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use sloop_replication::membership::{ClusterState, MemberRecord, NodeRejection, PersistedState};
use sloop_runtime::log_limit::LogLimit;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{QUERY_INTERVAL, StartupConfig, StartupError, local_identity};
use crate::bootstrap::BootstrapServer;
use crate::dns::Resolver;
use crate::member_rpc;

/// Waits until all other members are waiting too, or one of them has raised the cluster version.
///
/// # Errors
/// [`NodeRejection::SkippedRelease`] if a member is running at the old version.
pub(super) async fn wait_for_members(
    config: &StartupConfig,
    state: &PersistedState,
    resolver: &Resolver,
    sockets: (&TcpListener, &UdpSocket),
) -> Result<(), StartupError> {
    // The response has no member record, so that a node with an empty disk does not bootstrap a cluster with this one.
    let (_, response) = watch::channel(ClusterState { up: vec![state.me], ..ClusterState::default() });
    let identity = (config.name.as_str(), local_identity(config, None));
    let server = BootstrapServer::new(sockets, identity, response, watch::channel(None).0)?;
    tokio::select! {
        result = poll_members(config, state, resolver) => result,
        never = server.serve() => match never {},
    }
}

async fn poll_members(config: &StartupConfig, state: &PersistedState, resolver: &Resolver) -> Result<(), StartupError> {
    let identity = local_identity(config, Some(state.cluster));
    let mut warning_limit = LogLimit::per_minute(state.members.len());
    // A node that is not running fails with another error than one that rejects the query.
    let mut error_limit = LogLimit::per_minute(2 * state.members.len());
    loop {
        let mut missing: Vec<&MemberRecord> =
            state.members.iter().filter(|member| member.node != state.me && !member.is_removed()).collect();
        let known = missing.iter().map(|member| member.boot.address);
        let addresses: BTreeSet<SocketAddr> = known.chain(resolver.addresses()).collect();
        for (address, response) in member_rpc::query_nodes(&identity, addresses).join_all().await {
            let other = match response {
                Ok(other) => other,
                Err(error) => {
                    if error_limit.admit((address, discriminant(&error))).is_some() {
                        tracing::info!(%address, %error, "a member does not respond");
                    }
                    continue;
                }
            };
            if other.cluster.is_some() {
                let version = other.members.version();
                if version.skips_a_release() {
                    return Err(NodeRejection::SkippedRelease { version }.into());
                }
                return Ok(());
            }
            if other.members.is_empty() {
                missing.retain(|member| !other.up.contains(&member.node));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let names = missing.iter().map(|member| &*member.name).collect::<Vec<_>>().join(", ");
        if warning_limit.admit(names.clone()).is_some() {
            tracing::warn!(
                "waiting for {names}: the data is at cluster version {}, so this upgrade skips a release, and all \
                 nodes must start with the new one. If one has a new address, add it to join. If one is lost, stop \
                 all nodes, go back to the old release, and replace that node first (docs/operating/upgrade.md)",
                state.members.version()
            );
        }
        resolver.refresh();
        sleep(QUERY_INTERVAL).await;
    }
}
