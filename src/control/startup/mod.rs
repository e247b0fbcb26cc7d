//! Decides how a node starts, before it serves requests or modifies its data directory: it bootstraps a cluster, joins
//! one, or rejoins its own if the members allow that.

mod join;

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sloop_replication::codec::auth::Secret;
use sloop_replication::ids::ClusterVersion;
use sloop_replication::membership::{ClusterState, LastBoot, MemberRecord, MemberTable, NodeRejection, PersistedState};
use sloop_replication::ring::ReplicationConfig;
use sloop_runtime::data_dir::cluster_file;
use sloop_runtime::data_dir::{DataDir, DataDirError, NewIdentity, NodeIdentity};
use sloop_runtime::log_limit::LogLimit;
use sloop_runtime::node::config::new_cluster;
use sloop_tls::TlsConfig;
use sloop_wire::types::{ClusterId, NodeId};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::dns::{Lookup, Resolver};
use super::handshake::{ConnectionError, LocalIdentity};
use super::member_rpc;

/// How long a restarting node waits for a response from its cluster before it starts anyway. With TLS, a query
/// takes five round trips.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval between queries while the members still consider a previous process with this name to be up.
pub(super) const QUERY_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait for further members after the first has responded.
const EXTRA_RESPONSES_TIMEOUT: Duration = Duration::from_millis(200);

/// How long startup waits for DNS. Slower lookups continue in the background.
pub(super) const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// How many times startup repeats its query until the failure detector has marked a previous process with this name as
/// down. This takes 4 s within one site, and longer between regions, as does the detection.
pub(super) const FAILURE_DETECTION_QUERIES: u32 = 8;

/// Maximum number of members that are queried.
pub(super) const MAX_QUERIED_MEMBERS: usize = 16;

/// The settings that startup depends on.
#[derive(Clone, Debug)]
pub struct StartupConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// Seed nodes, as `HOST:PORT`.
    pub join: Vec<String>,
    /// Whether the node may bootstrap a cluster alone even though it is reachable from other machines.
    pub bootstrap: bool,
    /// The label of a new cluster to start from the existing data directories.
    pub force_new_cluster: Option<String>,
    /// The advertised address.
    pub address: SocketAddr,
    /// Whether the node listens on an ephemeral port, in which case no other node can know its address.
    pub has_ephemeral_port: bool,
    pub http: SocketAddr,
    pub cores: u16,
    /// The node's zone and weight in the first layout of a new cluster; `None` for the defaults.
    pub zone: Option<String>,
    pub weight: Option<u32>,
    /// Number of partitions, if this node takes part in bootstrapping the cluster.
    pub partitions: u16,
    /// Replication factor and quorums, if this node bootstraps the cluster.
    pub replication: ReplicationConfig,
    pub secret: watch::Receiver<Secret>,
    pub tls: watch::Receiver<TlsConfig>,
}

/// How a node starts.
#[derive(Debug)]
pub struct StartupPlan {
    /// The IDs with which to initialize the data directory if it is empty.
    pub data_dir_ids: NewIdentity,
    /// The node's membership state, as it is in the `cluster` file, but migrated if the node is its cluster's only one.
    pub state: PersistedState,
}

impl StartupPlan {
    /// Returns the plan for the node that `state` belongs to.
    fn new(state: PersistedState) -> StartupPlan {
        let member = state.members.get(state.me).expect("the persisted state includes the local node");
        let data_dir_id = member.data_dir_id;
        let salt = member.boot.shard_map.salt;
        let PersistedState { cluster, context_key, partitions, .. } = state;
        let data_dir_ids = NewIdentity { cluster, context_key, data_dir_id, partitions, salt };
        StartupPlan { data_dir_ids, state }
    }
}

/// Why a node cannot start. Its data has not been modified.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Rejected(#[from] NodeRejection),
    #[error(
        "{path} belongs to node \"{stored_name}\", not to \"{name}\": start the node with --name {stored_name}, \
         or choose another --data-dir"
    )]
    NameMismatch { path: PathBuf, stored_name: String, name: String },
    #[error(
        "{path} is empty, and join has no other node. If this node had data, mount its disk there. To start a \
         cluster of several nodes, give all of them the same list of addresses with --join. To start one with this \
         node alone, add --bootstrap"
    )]
    NoSeeds { path: PathBuf },
    #[error(
        "bootstrap is set, but this node's cluster has {nodes} nodes: replace bootstrap with join, with the \
         addresses of all nodes. Otherwise, the node could create a second cluster if it lost its disk"
    )]
    NotStandalone { nodes: usize },
    #[error(
        "{path} is empty, but node \"{name}\" of cluster {cluster} has data: mount its disk there. If the disk is \
         lost, run `sloop cluster replace {name}` on another node, and start this node again"
    )]
    DiskMissing { path: PathBuf, name: String, cluster: ClusterId },
    #[error(
        "force_new_cluster is set, but this node's cluster is running and accepts its data directory: start without \
         force_new_cluster, or stop all nodes first"
    )]
    ClusterIsRunning,
    #[error(
        "{path} is at cluster version {version}, but this release needs {} or later: stop all nodes, run `sloop \
         migrate --data-dir {path}` on each, and start them. To avoid downtime, go back, and upgrade and finalize one \
         release at a time (docs/operating/upgrade.md)",
        ClusterVersion::PREVIOUS
    )]
    NotMigrated { path: PathBuf, version: ClusterVersion },
    /// A thread or socket could not be created.
    #[error("cannot wait for other nodes: {0}")]
    Io(#[from] io::Error),
    #[error("{path}: the files \"node\" and \"cluster\" belong to different nodes: put back the original files")]
    MismatchedFiles { path: PathBuf },
    #[error(
        "{path} has data, but the file \"cluster\" is missing: put it back, or treat the disk as lost \
         (docs/operating/recover.md)"
    )]
    NoClusterFile { path: PathBuf },
    #[error(
        "{address} has another cluster secret: set the same cluster_secret on all nodes. While you change it, set \
         accepted_secret to the other one"
    )]
    SecretMismatch { address: SocketAddr },
}

/// Decides how the node starts, and returns the plan with a resolver for the seeds. A joining node waits indefinitely
/// for a member, and serves other nodes on the two sockets in the meantime.
pub async fn plan(
    config: &StartupConfig,
    sockets: (&TcpListener, &UdpSocket),
) -> Result<(StartupPlan, Resolver), StartupError> {
    let mut resolver = Resolver::start(&config.join)?;
    if let Some(label) = &config.force_new_cluster {
        force_new_cluster(config, label, &mut resolver).await?;
    }
    let identity = DataDir::read_identity(&config.data_dir)?;
    // An interrupted bootstrap of a single node starts over, because no other node knows of it.
    let state = cluster_file::read(&config.data_dir)?.filter(|state| identity.is_some() || state.layout.is_some());
    if let Some(state) = &state {
        check_data_dir(config, state, identity.as_ref())?;
    }
    let state = match (identity, state) {
        (None, None) => join::first_start(config, &mut resolver, sockets).await?,
        (None, Some(state)) => state,
        // Without the `cluster` file, the node knows neither the other members nor the formats of its data.
        (Some(_), None) => return Err(StartupError::NoClusterFile { path: config.data_dir.clone() }),
        (Some(identity), Some(state)) => {
            let outcome = check_rejoin(config, &identity, &state, &mut resolver).await;
            if let Err(StartupError::Rejected(NodeRejection::OldImage { .. })) = outcome
                && let Err(error) = mark_old_image(&config.data_dir, state.clone())
            {
                tracing::warn!("cannot record that the data directory is an old image: {error}");
            }
            outcome.map(|_| state)?
        }
    };
    Ok((StartupPlan::new(state.migrated()), resolver))
}

/// Records in a data directory that the members have rejected its `state`.
fn mark_old_image(path: &Path, mut state: PersistedState) -> Result<(), DataDirError> {
    let _lock = DataDir::open(path, new_cluster(state.partitions))?;
    // A previous process may have kept writing until just now, in which case the members were right to know more.
    if cluster_file::read(path)?.as_ref() != Some(&state) {
        return Ok(());
    }
    state.mark_rolled_back();
    cluster_file::write(path, &state)
}

/// Moves the data directory to the cluster that `label` stands for, unless it is empty or belongs to that one already.
async fn force_new_cluster(config: &StartupConfig, label: &str, resolver: &mut Resolver) -> Result<(), StartupError> {
    let path = &config.data_dir;
    let Some((identity, state)) = DataDir::read_identity(path)?.zip(cluster_file::read(path)?) else { return Ok(()) };
    let forked = state.fork(label);
    if identity.cluster == forked.cluster {
        return Ok(());
    }
    // Otherwise an earlier attempt was interrupted between the two files.
    if state.cluster != forked.cluster {
        check_data_dir(config, &state, Some(&identity))?;
        if let Ok(true) = check_rejoin(config, &identity, &state, resolver).await {
            return Err(StartupError::ClusterIsRunning);
        }
    }
    let mut data_dir = DataDir::open(path, new_cluster(identity.partitions))?;
    cluster_file::write(path, &forked)?;
    data_dir.set_cluster(forked.cluster)?;
    tracing::warn!(old = %identity.cluster, new = %forked.cluster, "moved the data directory to a new cluster, which \
        lacks the writes that came after its images. Start the other nodes with the same force_new_cluster");
    Ok(())
}

/// Resolves the advertised address, and returns it with its resolver. If DNS is slow, a restarting node uses its
/// previous address, while a new node keeps waiting.
pub async fn resolve_advertised_address(
    advertise: Option<&String>,
    listen: SocketAddr,
    data_dir: &Path,
) -> Result<(SocketAddr, Resolver), StartupError> {
    let mut resolver = Resolver::start(advertise.map(std::slice::from_ref).unwrap_or_default())?;
    if advertise.is_none() {
        return Ok((listen, resolver));
    }
    resolver.wait_for_first_results(DNS_TIMEOUT).await;
    let last = cluster_file::read(data_dir)?.and_then(|state| Some(state.members.get(state.me)?.boot.address));
    let mut log_limit = LogLimit::per_minute(1);
    loop {
        if let Some(address) = resolver.pick_address(last.unwrap_or(listen)).or(last) {
            return Ok((address, resolver));
        }
        if log_limit.admit(()).is_some() {
            for Lookup { name, error, .. } in resolver.results() {
                let error = error.unwrap_or_else(|| "no name server has responded yet".to_owned());
                tracing::warn!("waiting for the address of this node: advertise is {name}: {error}");
            }
        }
        resolver.refresh();
        sleep(DNS_TIMEOUT).await;
    }
}

/// Returns the name of the node that a data directory belongs to, if any.
pub fn stored_node_name(data_dir: &Path) -> Result<Option<String>, DataDirError> {
    let state = cluster_file::read(data_dir)?;
    Ok(state.and_then(|state| Some(state.members.get(state.me)?.name.to_string())))
}

/// Checks that the data directory belongs to this node. Only a single-node cluster may set `bootstrap`, or start
/// without a migration.
fn check_data_dir(
    config: &StartupConfig,
    state: &PersistedState,
    identity: Option<&NodeIdentity>,
) -> Result<(), StartupError> {
    let path = || config.data_dir.clone();
    let member = state.members.get(state.me).expect("the persisted state includes the local node");
    if state.me != NodeId::from_name(&config.name) {
        return Err(StartupError::NameMismatch {
            path: path(),
            stored_name: member.name.to_string(),
            name: config.name.clone(),
        });
    }
    let nodes = state.members.iter().filter(|member| !member.is_removed()).count();
    if config.bootstrap && nodes > 1 {
        return Err(StartupError::NotStandalone { nodes });
    }
    // The header of the file would not do, because it rises before all members have accepted an upgrade.
    let version = state.members.version();
    if version.is_too_old() && nodes > 1 {
        return Err(StartupError::NotMigrated { path: path(), version });
    }
    let is_mismatched = |identity: &NodeIdentity| {
        let ours = (identity.cluster, identity.data_dir_id, identity.partitions);
        ours != (state.cluster, member.data_dir_id, state.partitions)
    };
    if identity.is_some_and(is_mismatched) { Err(StartupError::MismatchedFiles { path: path() }) } else { Ok(()) }
}

/// Builds the identity that the node presents in handshakes.
pub fn local_identity(config: &StartupConfig, cluster: Option<ClusterId>) -> LocalIdentity {
    let StartupConfig { name, secret, tls, bootstrap, .. } = config;
    LocalIdentity {
        node: NodeId::from_name(name),
        boot_id: 0,
        cluster,
        secret: secret.clone(),
        tls: tls.clone(),
        is_standalone: *bootstrap,
    }
}

/// Asks the members whether this data directory may rejoin the cluster. Returns whether any has responded.
async fn check_rejoin(
    config: &StartupConfig,
    identity: &NodeIdentity,
    state: &PersistedState,
    resolver: &mut Resolver,
) -> Result<bool, StartupError> {
    let me = state.me;
    let own_record = state.members.get(me).expect("the persisted state includes the local node");
    if own_record.is_rolled_back() {
        return Err(NodeRejection::OldImage { name: own_record.name.to_string() }.into());
    }
    let last_boot = LastBoot {
        node: me,
        data_dir_id: identity.data_dir_id,
        boot_count: identity.boot_count,
        boot_id: identity.boot_id,
        watermark: own_record.watermark.current,
        address: config.address,
    };
    let records = state.members.iter().filter(|member| member.node != me);
    let members: Vec<SocketAddr> = records.map(|member| member.boot.address).take(MAX_QUERIED_MEMBERS).collect();
    resolver.wait_for_first_results(DNS_TIMEOUT).await;
    let seeds: Vec<SocketAddr> = resolver.addresses().into_iter().filter(|seed| *seed != config.address).collect();
    let local = local_identity(config, Some(identity.cluster));
    let mut retries = 0;
    loop {
        let addresses = members.iter().chain(seeds.iter().filter(|seed| !members.contains(seed)));
        let mut queries = member_rpc::query_nodes(&local, addresses.copied());
        let response = timeout(QUERY_TIMEOUT, first_response(&mut queries, &seeds)).await;
        let Some(first) = response.unwrap_or(Ok(None))? else { return Ok(false) };
        match last_boot.check_restart(&merge_other_responses(first, queries).await) {
            // The previous process may have just exited, before any member noticed.
            Err(NodeRejection::AlreadyRunning { .. }) if retries < FAILURE_DETECTION_QUERIES => {
                retries += 1;
                sleep(QUERY_INTERVAL).await;
            }
            Err(rejection @ NodeRejection::OldImage { .. }) => {
                report_rollback(&local, &members, own_record).await;
                return Err(rejection.into());
            }
            outcome => return Ok(outcome.map(|()| true)?),
        }
    }
}

/// Sends the members the record of this node that was found in the restored, outdated disk image, so that they log and
/// count the rollback. This process is about to exit, so its own metrics would never be scraped.
async fn report_rollback(identity: &LocalIdentity, members: &[SocketAddr], own_record: &MemberRecord) {
    let state = ClusterState { members: MemberTable::from_iter([own_record.clone()]), ..ClusterState::default() };
    let mut reports = JoinSet::new();
    for &address in members {
        let identity = identity.clone();
        let request = Box::new(state.clone());
        reports.spawn(async move { member_rpc::exchange(&identity, None, address, &request).await });
    }
    // A member that does not respond misses the report.
    reports.join_all().await;
}

/// Concurrent requests for the cluster state.
type Queries = JoinSet<(SocketAddr, Result<ClusterState, ConnectionError>)>;

/// Merges in the responses that arrive shortly after the first, because the first may be stale if its sender is
/// partitioned.
async fn merge_other_responses(mut state: ClusterState, mut queries: Queries) -> ClusterState {
    let merge = async {
        while let Some(result) = queries.join_next().await {
            if let (_, Ok(other)) = result.expect("a panic aborts the process") {
                // Ignore which nodes they see as up, so that a node that restarts at a new address need not wait for
                // every member's failure detector.
                state.merge(ClusterState { up: Vec::new(), ..other });
            }
        }
    };
    // Unresponsive members are skipped.
    let _timed_out = timeout(EXTRA_RESPONSES_TIMEOUT, merge).await;
    state
}

/// Returns the cluster state of the first member that responds, if any does.
async fn first_response(queries: &mut Queries, seeds: &[SocketAddr]) -> Result<Option<ClusterState>, StartupError> {
    while let Some(result) = queries.join_next().await {
        match result.expect("a panic aborts the process") {
            (_, Ok(state)) if state.cluster.is_some() => return Ok(Some(state)),
            (address, Ok(_)) => tracing::info!(%address, "a node has no cluster yet"),
            (address, Err(ConnectionError::ClusterMismatch { ours, theirs })) if seeds.contains(&address) => {
                return Err(NodeRejection::WrongCluster { ours, theirs }.into());
            }
            (address, Err(error)) => tracing::info!(%address, %error, "a member does not respond"),
        }
    }
    Ok(None)
}
