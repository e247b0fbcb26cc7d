//! Decides how a node starts, before it serves or changes anything. The node founds a cluster, joins one, or continues
//! in its own, if that allows it.

mod join;

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sloop_protocol::codec::auth::Secret;
use sloop_protocol::membership::{
    ClusterState, LastBoot, MemberRecord, MemberRequest, MemberTable, NodeRejection, PersistedState,
};
use sloop_protocol::ring::ReplicationConfig;
use sloop_runtime::node::recovery::new_cluster;
use sloop_runtime::storage::data_dir::cluster_file;
use sloop_runtime::storage::data_dir::{DataDir, DataDirError, NewIdentity, NodeIdentity};
use sloop_tls::TlsConfig;
use sloop_wire::handshake::VersionRange;
use sloop_wire::types::{ClusterId, NodeId};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::dns::{Lookup, Resolver};
use super::handshake::{HandshakeError, LocalIdentity};
use super::member_rpc::{self, ExchangeError};

/// How long a restarted node asks the members of its cluster before it starts without an answer.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a start waits for the other members after the first one has answered.
const EXTRA_RESPONSES_TIMEOUT: Duration = Duration::from_millis(200);

/// How long a start waits for name servers. Addresses that are found later are used later.
pub(super) const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// How often the log repeats what a start waits for.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a start waits until the members notice that the node no longer runs elsewhere, or that its name is free.
pub(super) const FAILURE_DETECTION_WAIT: Duration = Duration::from_secs(4);

/// Members that are asked at the same time.
pub(super) const MAX_QUERIED_MEMBERS: usize = 16;

/// The settings of a node that matter here.
#[derive(Clone, Debug)]
pub struct StartupConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// Addresses of the cluster's nodes.
    pub join: Vec<String>,
    /// Whether the node may found a cluster alone, although other machines can reach it.
    pub found: bool,
    /// Address at which other nodes reach it.
    pub address: SocketAddr,
    /// Whether the system has just chosen its port. Then no other node can know the address.
    pub has_new_port: bool,
    pub http: SocketAddr,
    pub cores: u16,
    /// The node's zone and weight in the first layout of a new cluster; `None` for the defaults.
    pub zone: Option<String>,
    pub weight: Option<u32>,
    /// Replication factor and quorums, if this node bootstraps the cluster.
    pub replication: ReplicationConfig,
    pub secret: watch::Receiver<Secret>,
    pub tls: watch::Receiver<TlsConfig>,
    pub versions: VersionRange,
}

/// How a node starts.
#[derive(Debug)]
pub struct StartupPlan {
    /// Identity of the data directory, if it is empty.
    pub data_dir_ids: NewIdentity,
    /// What the node knows of its cluster; `None` if it bootstraps one alone.
    pub state: Option<PersistedState>,
}

impl StartupPlan {
    /// The node joins a cluster, or continues an interrupted join.
    pub(super) fn joining(known: PersistedState) -> StartupPlan {
        let row = known.members.get(known.me).expect("`get_persisted_state` has checked this row");
        let (incarnation, salt) = (row.data_dir_id, row.boot.shard_map.salt);
        let PersistedState { cluster, context_key, partitions, .. } = known;
        let founding = NewIdentity { cluster, context_key, data_dir_id: incarnation, partitions, salt };
        StartupPlan { data_dir_ids: founding, state: Some(known) }
    }
}

/// Why a node does not start. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Rejected(#[from] NodeRejection),
    #[error(
        "{path} belongs to node \"{owner}\", not to \"{name}\": start the node with --name {owner}, or choose \
         another --data-dir"
    )]
    NameMismatch { path: PathBuf, owner: String, name: String },
    #[error(
        "{path} is empty, and join has no other node. If this node had data, mount its disk there. To start a \
         cluster of several nodes, give all of them the same list of addresses with --join. To start one with this \
         node alone, add --found"
    )]
    NoSeeds { path: PathBuf },
    #[error(
        "found is set, but this node's cluster has {nodes} nodes: replace found by join, with the addresses of all \
         nodes. With found, the node could found a second cluster if it lost its disk"
    )]
    NotStandalone { nodes: usize },
    #[error(
        "{path} is empty, but node \"{name}\" of cluster {cluster} has data: mount its disk there. If the disk is \
         lost, run `sloop cluster replace {name}` on another node, and start this node again"
    )]
    DiskMissing { path: PathBuf, name: String, cluster: ClusterId },
    /// Threads or ports are missing.
    #[error("cannot wait for other nodes: {0}")]
    Io(#[from] io::Error),
    #[error("{path}: the files \"node\" and \"cluster\" belong to different nodes: put back the original files")]
    MismatchedFiles { path: PathBuf },
    #[error(
        "{path} has data, but the file \"cluster\" is missing: put it back, or run `sloop cluster replace {name}` on \
         another node and start on an empty --data-dir"
    )]
    NoClusterFile { path: PathBuf, name: String },
    #[error(
        "{address} has another cluster secret: set the same cluster_secret on all nodes. While you change it, set \
         accepted_secret to the other one"
    )]
    SecretMismatch { address: SocketAddr },
}

/// Decides how the node starts, and begins to look up the names in `join`. A node that should join a cluster waits for
/// a member without limit. It answers other nodes at its two sockets meanwhile.
pub async fn plan(
    wants: &StartupConfig,
    sockets: (&TcpListener, &UdpSocket),
) -> Result<(StartupPlan, Resolver), StartupError> {
    let identity = DataDir::read_identity(&wants.data_dir)?;
    let known = cluster_file::read(&wants.data_dir)?;
    if let Some(known) = &known {
        check_data_dir(wants, known, identity.as_ref())?;
    }
    let mut names = Resolver::start(&wants.join)?;
    let settled = match (identity, known) {
        (None, None) => join::first_start(wants, &mut names, sockets).await?,
        (None, Some(known)) => StartupPlan::joining(known),
        // Without the file, the node would take itself for the whole cluster.
        (Some(_), None) if !wants.join.is_empty() => {
            return Err(StartupError::NoClusterFile { path: wants.data_dir.clone(), name: wants.name.clone() });
        }
        (Some(identity), known) => {
            check_rejoin(wants, &identity, known.as_ref(), &mut names).await?;
            StartupPlan { data_dir_ids: new_cluster(), state: known }
        }
    };
    Ok((settled, names))
}

/// Returns the address at which other nodes reach this one, and its name. If the name is not resolved soon, the address
/// of the last start is used. The first start waits for the address.
pub async fn resolve_advertised_address(
    advertise: Option<&String>,
    listen: SocketAddr,
    data_dir: &Path,
) -> Result<(SocketAddr, Resolver), StartupError> {
    let mut names = Resolver::start(advertise.map(std::slice::from_ref).unwrap_or_default())?;
    if advertise.is_none() {
        return Ok((listen, names));
    }
    names.wait_for_first_results(DNS_TIMEOUT).await;
    let last = cluster_file::read(data_dir)?.and_then(|known| Some(known.members.get(known.me)?.boot.address));
    let mut logged = None;
    loop {
        if let Some(address) = names.closest_address(last.unwrap_or(listen)).or(last) {
            return Ok((address, names));
        }
        if logged.is_none_or(|logged: Instant| LOG_INTERVAL <= logged.elapsed()) {
            logged = Some(Instant::now());
            for Lookup { name, error, .. } in names.results() {
                let error = error.unwrap_or_else(|| "no name server has answered yet".to_owned());
                tracing::warn!("waiting for the address of this node: advertise is {name}: {error}");
            }
        }
        names.refresh();
        sleep(DNS_TIMEOUT).await;
    }
}

/// Returns the name of the node that owns a data directory; `None` if the directory has none.
pub fn stored_node_name(data_dir: &Path) -> Result<Option<String>, DataDirError> {
    let known = cluster_file::read(data_dir)?;
    Ok(known.and_then(|known| Some(known.members.get(known.me)?.name.to_string())))
}

/// Checks that the data directory belongs to this node, and that the node may found a cluster alone if it says so.
fn check_data_dir(
    wants: &StartupConfig,
    known: &PersistedState,
    identity: Option<&NodeIdentity>,
) -> Result<(), StartupError> {
    let path = || wants.data_dir.clone();
    let row = known.members.get(known.me).expect("`get_persisted_state` has checked this row");
    if known.me != NodeId::from_name(&wants.name) {
        let (owner, name) = (row.name.to_string(), wants.name.clone());
        return Err(StartupError::NameMismatch { path: path(), owner, name });
    }
    let nodes = known.members.iter().filter(|row| !row.is_removed()).count();
    if wants.found && 1 < nodes {
        return Err(StartupError::NotStandalone { nodes });
    }
    let is_torn = |identity: &NodeIdentity| {
        let ours = (identity.cluster, identity.data_dir_id, identity.partitions);
        ours != (known.cluster, row.data_dir_id, known.partitions)
    };
    if identity.is_some_and(is_torn) { Err(StartupError::MismatchedFiles { path: path() }) } else { Ok(()) }
}

/// Identity of the node in handshakes.
pub fn local_identity(wants: &StartupConfig, cluster: Option<ClusterId>) -> LocalIdentity {
    let StartupConfig { name, secret, tls, versions, found, .. } = wants;
    let (secret, tls) = (secret.clone(), tls.clone());
    LocalIdentity { node: NodeId::from_name(name), cluster, secret, tls, versions: *versions, is_standalone: *found }
}

/// Asks the members whether this directory may start again. Without an answer, it may.
async fn check_rejoin(
    wants: &StartupConfig,
    identity: &NodeIdentity,
    known: Option<&PersistedState>,
    names: &mut Resolver,
) -> Result<(), StartupError> {
    let me = NodeId::from_name(&wants.name);
    let own = known.and_then(|known| known.members.get(me));
    let past = LastBoot {
        node: me,
        data_dir_id: identity.data_dir_id,
        boot_count: identity.boot_count,
        boot_id: identity.boot_id,
        watermark: own.map_or(0, |row| row.watermark.current),
        address: wants.address,
    };
    let rows = known.into_iter().flat_map(|known| known.members.iter()).filter(|row| row.node != me);
    let members: Vec<SocketAddr> = rows.map(|row| row.boot.address).take(MAX_QUERIED_MEMBERS).collect();
    names.wait_for_first_results(DNS_TIMEOUT).await;
    let seeds: Vec<SocketAddr> = names.addresses().into_iter().filter(|seed| *seed != wants.address).collect();
    let party = local_identity(wants, Some(identity.cluster));
    let begun = Instant::now();
    loop {
        let addresses = members.iter().chain(seeds.iter().filter(|seed| !members.contains(seed)));
        let mut answers = member_rpc::query_nodes(&party, addresses.copied());
        let answer = timeout(QUERY_TIMEOUT, first_response(&mut answers, &seeds)).await;
        let Some(first) = answer.unwrap_or(Ok(None))? else { return Ok(()) };
        match past.check_restart(&merge_other_responses(first, answers).await) {
            // The node may have stopped a moment ago, and no member has noticed yet.
            Err(NodeRejection::AlreadyRunning { .. }) if begun.elapsed() < FAILURE_DETECTION_WAIT => {
                sleep(QUERY_TIMEOUT / 4).await
            }
            Err(refusal @ (NodeRejection::OldBoot { .. } | NodeRejection::OldImage { .. })) => {
                if let Some(own) = own {
                    report_old_image(&party, &members, own).await;
                }
                return Err(refusal.into());
            }
            outcome => return Ok(outcome?),
        }
    }
}

/// Sends the members this node's row from the old image, so that they log and count the rollback. This process is about
/// to exit, so nobody would see a metric of its own.
async fn report_old_image(party: &LocalIdentity, members: &[SocketAddr], own: &MemberRecord) {
    let knowledge = ClusterState { members: MemberTable::from_iter([own.clone()]), ..ClusterState::default() };
    let mut reports = JoinSet::new();
    for &address in members {
        let (party, request) = (party.clone(), MemberRequest::PushPull(Box::new(knowledge.clone())));
        reports.spawn(async move { member_rpc::exchange(&party, None, address, &request).await });
    }
    // A member that does not respond misses the report.
    reports.join_all().await;
}

/// Requests for what the nodes at some addresses know.
type Queries = JoinSet<(SocketAddr, Result<ClusterState, ExchangeError>)>;

/// Adds the answers that arrive soon after the first one, which may be stale if its sender is cut off from the others.
async fn merge_other_responses(mut known: ClusterState, mut answers: Queries) -> ClusterState {
    let merge = async {
        while let Some(answered) = answers.join_next().await {
            if let (_, Ok(other)) = answered.expect("a panic has ended the process already") {
                // A restart at a new address does not wait until every member has noticed that the node was down.
                known.merge(ClusterState { up: Vec::new(), ..other });
            }
        }
    };
    // Silent members are left out.
    let _all = timeout(EXTRA_RESPONSES_TIMEOUT, merge).await;
    known
}

/// Returns what the first member that answers knows; `None` if none answers.
async fn first_response(answers: &mut Queries, seeds: &[SocketAddr]) -> Result<Option<ClusterState>, StartupError> {
    while let Some(answered) = answers.join_next().await {
        match answered.expect("a panic has ended the process already") {
            (_, Ok(known)) if known.cluster.is_some() => return Ok(Some(known)),
            (address, Ok(_)) => tracing::info!(%address, "a node has no cluster yet"),
            (at, Err(ExchangeError::Handshake(HandshakeError::ClusterMismatch { ours, theirs })))
                if seeds.contains(&at) =>
            {
                return Err(NodeRejection::WrongCluster { ours, theirs }.into());
            }
            (address, Err(error)) => tracing::info!(%address, %error, "a member does not respond"),
        }
    }
    Ok(None)
}
