//! The first start of a node, with an empty data directory. The node joins the cluster of its seeds (the `join`
//! setting), bootstraps a new cluster together with them, or bootstraps one alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, UdpSocket};

use sloop_replication::ids::ClusterVersion;
use sloop_replication::membership::{
    BootInfo, Candidate, ClusterState, Decision, MemberRecord, NodeRejection, PersistedState, admit,
};
use sloop_runtime::data_dir::{DataDir, NewIdentity, cluster_file};
use sloop_runtime::log_limit::LogLimit;
use sloop_runtime::node::config::new_cluster;
use sloop_wire::ring::ShardMap;
use sloop_wire::timeouts::{DIAL_BACKOFF, LISTEN_BEFORE_BOOTSTRAP};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{
    DNS_TIMEOUT, FAILURE_DETECTION_QUERIES, MAX_QUERIED_MEMBERS, QUERY_INTERVAL, QUERY_TIMEOUT, StartupConfig,
    StartupError, local_identity, merge_other_responses,
};
use crate::bootstrap::BootstrapServer;
use crate::dns::{Lookup, Resolver};
use crate::handshake::{ConnectionError, LocalIdentity};
use crate::member_rpc;

/// Maximum number of different decisions that are logged per minute.
const MAX_LOGGED_DECISIONS: usize = 128;

/// Joins or bootstraps a cluster, and writes the `cluster` file. Waits indefinitely for the seeds, and serves other
/// nodes in the meantime.
pub(super) async fn first_start(
    config: &StartupConfig,
    resolver: &mut Resolver,
    sockets: (&TcpListener, &UdpSocket),
) -> Result<PersistedState, StartupError> {
    if config.join.is_empty() && !config.bootstrap && !config.address.ip().is_loopback() {
        return Err(StartupError::NoSeeds { path: config.data_dir.clone() });
    }
    let (state_sender, cluster_state) = watch::channel(ClusterState::default());
    let (contact_sender, contacted_by) = watch::channel(None);
    let server =
        BootstrapServer::new(sockets, (&config.name, local_identity(config, None)), cluster_state, contact_sender)?;
    let new_ids = new_cluster(config.partitions);
    let boot = BootInfo {
        count: 0,
        id: 0,
        address_version: 0,
        address: config.address,
        http: config.http,
        shard_map: ShardMap { count: config.cores, salt: new_ids.salt },
        max_version: ClusterVersion::LATEST,
    };
    let mut record = MemberRecord::staged(config.name.as_str().into(), 0, new_ids.data_dir_id, boot);
    if let Some(zone) = &config.zone {
        record.zone.set(record.node, zone.as_str().into());
    }
    if let Some(weight) = config.weight {
        record.weight.set(record.node, weight);
    }
    let candidate = Candidate::new(record, config.partitions);
    let log_limit = LogLimit::per_minute(MAX_LOGGED_DECISIONS);
    let node = JoiningNode { config, new_ids, candidate, state_sender, contacted_by, log_limit };
    tokio::select! {
        result = node.run(resolver) => result,
        never = server.serve() => match never {},
    }
}

/// A node that has no cluster yet.
struct JoiningNode<'a> {
    config: &'a StartupConfig,
    /// The IDs for the data directory if this node bootstraps the cluster.
    new_ids: NewIdentity,
    candidate: Candidate,
    /// Publishes the state that is sent to other nodes.
    state_sender: watch::Sender<ClusterState>,
    /// The address of a member that has contacted this node as a fellow member of its cluster.
    contacted_by: watch::Receiver<Option<SocketAddr>>,
    log_limit: LogLimit<String>,
}

/// The outcome of querying the seeds.
enum Discovery {
    /// A seed already belongs to this cluster.
    Cluster(Box<ClusterState>),
    /// No seed has a cluster. Maps each address to its node, or to the error of the query.
    Candidates(BTreeMap<SocketAddr, Result<Candidate, String>>),
}

impl JoiningNode<'_> {
    async fn run(mut self, resolver: &mut Resolver) -> Result<PersistedState, StartupError> {
        // Validate and lock the directory now, because the wait may be long.
        let data_dir = DataDir::open(&self.config.data_dir, self.new_ids)?;
        let persisted = if self.config.join.is_empty() && !self.is_contacted_by_cluster().await {
            // A single node creates its layout when it boots. Until then, `plan` ignores this state.
            self.request_admission(ClusterState { layout: None, ..self.bootstrap(&[]) }).await?
        } else {
            resolver.wait_for_first_results(DNS_TIMEOUT).await;
            let state = self.find_cluster(resolver).await?;
            let persisted = self.request_admission(state).await?;
            tracing::info!(cluster = %persisted.cluster, nodes = persisted.members.len() - 1, "joining");
            persisted
        };
        cluster_file::write(data_dir.path(), &persisted)?;
        Ok(persisted)
    }

    /// Returns the state of a new cluster of this node and `others`.
    fn bootstrap(&self, others: &[Candidate]) -> ClusterState {
        let NewIdentity { cluster, context_key, .. } = self.new_ids;
        self.candidate.bootstrap(others, cluster, context_key, self.config.replication)
    }

    /// Returns whether an existing cluster treats this node as a member, which means that its data directory was lost
    /// or is not mounted.
    async fn is_contacted_by_cluster(&mut self) -> bool {
        let contacted = timeout(LISTEN_BEFORE_BOOTSTRAP, self.contacted_by.wait_for(Option::is_some));
        !self.config.has_ephemeral_port && matches!(contacted.await, Ok(Ok(_)))
    }

    /// Returns the state of the existing cluster, or of a new one if this node is chosen to bootstrap it.
    async fn find_cluster(&mut self, resolver: &Resolver) -> Result<ClusterState, StartupError> {
        let mut retries = 0;
        loop {
            self.state_sender.send_replace(self.candidate.cluster_state());
            let contacted_by = self.contacted_by.borrow().map(Lookup::from);
            let seeds: Vec<Lookup> = resolver.results().chain(contacted_by).collect();
            let candidates = match self.discover(&seeds).await? {
                Discovery::Cluster(state) => return Ok(*state),
                Discovery::Candidates(candidates) => candidates,
            };
            let unreachable: Vec<String> =
                seeds.iter().filter_map(|seed| self.describe_unreachable(seed, &seeds, &candidates)).collect();
            // A name for several nodes gains their addresses one by one, and does not say how many there will be.
            let is_open_ended = seeds.iter().any(|seed| self.count_nodes(seed, &candidates) > 1);
            self.candidate.min_nodes = if is_open_ended { self.config.replication.n.into() } else { 0 };
            // Deduplicate nodes that have several addresses.
            let others = candidates.into_values().flatten().map(|other| (other.record.data_dir_id, other));
            let mut others: BTreeMap<u128, Candidate> = others.collect();
            others.remove(&self.candidate.record.data_dir_id);
            let responses: Vec<_> = others.into_values().map(Some).chain(unreachable.iter().map(|_| None)).collect();
            let decision = self.candidate.decide(&responses);
            self.log(&decision, &unreachable);
            if decision == Decision::Bootstrap {
                let others: Vec<Candidate> = responses.into_iter().flatten().collect();
                return Ok(self.bootstrap(&others));
            }
            // Once all seeds are up, the next round decides, so there is no need to back off.
            retries = if decision == Decision::Retry { retries + 1 } else { 0 };
            sleep(DIAL_BACKOFF.delay(retries + 1)).await;
            resolver.refresh();
        }
    }

    /// Queries all seeds concurrently.
    async fn discover(&self, seeds: &[Lookup]) -> Result<Discovery, StartupError> {
        let addresses: BTreeSet<SocketAddr> = seeds.iter().flat_map(|seed| seed.addresses.iter().copied()).collect();
        let others = addresses.into_iter().filter(|address| !self.is_own(*address));
        let mut queries = member_rpc::query_nodes(&local_identity(self.config, None), others);
        let mut candidates = BTreeMap::new();
        while let Some(result) = queries.join_next().await {
            let (address, response) = result.expect("a panic aborts the process");
            let candidate = match response {
                Ok(state) if state.cluster.is_some() => {
                    return Ok(Discovery::Cluster(Box::new(merge_other_responses(state, queries).await)));
                }
                Ok(state) => Candidate::from_state(&state).ok_or_else(|| "has no cluster yet".to_owned()),
                Err(ConnectionError::AuthenticationFailed) => {
                    return Err(StartupError::SecretMismatch { address });
                }
                Err(error) => Err(error.to_string()),
            };
            if let Ok(version) = candidate.as_ref().map(|other| other.record.boot.max_version)
                && version.is_too_old()
            {
                return Err(NodeRejection::ClusterTooOld { version }.into());
            }
            let has_same_name = |other: &Candidate| {
                other.record.name == self.candidate.record.name
                    && other.record.data_dir_id != self.candidate.record.data_dir_id
            };
            if candidate.as_ref().is_ok_and(has_same_name) {
                let name = self.config.name.clone();
                return Err(NodeRejection::NameTaken { name, address, is_up: true, is_in_layout: false }.into());
            }
            candidates.insert(address, candidate);
        }
        Ok(Discovery::Candidates(candidates))
    }

    /// Returns whether an address is this node's own. Debian maps the host name to a loopback address.
    fn is_own(&self, address: SocketAddr) -> bool {
        let own = self.config.address;
        let is_alias = address.ip().is_loopback() && !own.ip().is_loopback() && address.port() == own.port();
        address == own || is_alias
    }

    /// Returns how many different nodes have been found at the addresses of a seed, including this one.
    fn count_nodes(&self, seed: &Lookup, candidates: &BTreeMap<SocketAddr, Result<Candidate, String>>) -> usize {
        let found = seed.addresses.iter().filter_map(|address| {
            if self.is_own(*address) { Some(&self.candidate) } else { candidates.get(address)?.as_ref().ok() }
        });
        found.map(|candidate| candidate.record.node).collect::<BTreeSet<_>>().len()
    }

    /// Explains why some of a seed's addresses have not responded, or returns `None` if all have.
    fn describe_unreachable(
        &self,
        seed: &Lookup,
        seeds: &[Lookup],
        candidates: &BTreeMap<SocketAddr, Result<Candidate, String>>,
    ) -> Option<String> {
        // A response from a stale address does not show that the seed has no data.
        if let Some(reason) = seed.describe_staleness(seeds) {
            return Some(format!("{} ({reason})", seed.name));
        }
        let has_responded =
            |address: &&SocketAddr| self.is_own(**address) || candidates.get(*address).is_some_and(Result::is_ok);
        // A node may have addresses of both families, and listen on only one.
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = seed.addresses.iter().partition(|address| address.is_ipv4());
        if [ipv4, ipv6].iter().any(|family| !family.is_empty() && family.iter().all(|address| has_responded(&address)))
        {
            return None;
        }
        let mut errors = seed.addresses.iter().filter_map(|address| candidates.get(address)?.as_ref().err());
        let error = errors.next_back().map_or("its address is not known yet", String::as_str);
        Some(format!("{} ({error})", seed.name))
    }

    /// Logs the decision unless it has been logged recently.
    fn log(&mut self, decision: &Decision, unreachable: &[String]) {
        let message = match decision {
            Decision::Bootstrap => {
                "bootstrapping a cluster: all nodes in join are up, and none has a cluster".to_owned()
            }
            Decision::Retry => format!(
                "waiting for {}. The node joins when one of them has a cluster. A new cluster starts when all nodes \
                 in join are up",
                unreachable.join(", ")
            ),
            Decision::WaitFor(name) => {
                format!("all nodes in join are up, and none has a cluster: {name} will bootstrap it")
            }
            Decision::ListsDiffer(name) => {
                format!("cannot bootstrap a cluster: {name} has a different join list. Use the same list on all nodes")
            }
            Decision::PartitionsDiffer(name, theirs) => format!(
                "cannot bootstrap a cluster: {name} has partitions = {theirs}, but this node has {}. Use the same \
                 number on all nodes",
                self.config.partitions
            ),
            Decision::TooFew(found) => format!(
                "waiting for more nodes: join leads to {found} so far, and replicas is {}. For a smaller cluster, \
                 list each node in join",
                self.config.replication.n
            ),
            Decision::Alone => "cannot bootstrap a cluster: join has only this node. List all nodes, or \
                                use --bootstrap instead of --join for a single node"
                .to_owned(),
        };
        if self.log_limit.admit(message.clone()).is_some() {
            if matches!(decision, Decision::Bootstrap | Decision::Retry | Decision::WaitFor(_)) {
                tracing::info!("{message}");
            } else {
                tracing::warn!("{message}");
            }
        }
    }

    /// Checks that the cluster admits this node, and returns the state to persist.
    async fn request_admission(&self, mut state: ClusterState) -> Result<PersistedState, StartupError> {
        let StartupConfig { name, data_dir, address, .. } = self.config;
        let mut retries = 0;
        loop {
            match admit(name, self.candidate.record.data_dir_id, self.candidate.record.boot.clone(), state.clone()) {
                Ok(persisted) => return Ok(persisted),
                // The members may soon learn that the node with this name is down or is being replaced.
                Err(NodeRejection::NameTaken { .. }) if retries < FAILURE_DETECTION_QUERIES => {
                    retries += 1;
                    sleep(QUERY_INTERVAL).await;
                    let records =
                        state.members.iter().filter(|record| !record.is_removed() && record.boot.address != *address);
                    let members: Vec<SocketAddr> =
                        records.map(|record| record.boot.address).take(MAX_QUERIED_MEMBERS).collect();
                    state = merged_cluster_state(&local_identity(self.config, state.cluster), &members)
                        .await
                        .unwrap_or(state);
                }
                Err(NodeRejection::NameTaken { address: last, is_up: false, is_in_layout: true, .. })
                    if last == *address =>
                {
                    let cluster = state.cluster.expect("a member knows its cluster");
                    return Err(StartupError::DiskMissing { path: data_dir.clone(), name: name.clone(), cluster });
                }
                Err(rejection) => return Err(rejection.into()),
            }
        }
    }
}

/// Queries the members and merges the states that arrive in time. Returns `None` if none responds.
async fn merged_cluster_state(identity: &LocalIdentity, members: &[SocketAddr]) -> Option<ClusterState> {
    let mut queries = member_rpc::query_nodes(identity, members.iter().copied());
    let mut merged: Option<ClusterState> = None;
    let gather = async {
        while let Some(result) = queries.join_next().await {
            let (_, response) = result.expect("a panic aborts the process");
            match (response, &mut merged) {
                (Ok(state), Some(merged)) => merged.merge(state),
                (Ok(state), None) => merged = Some(state),
                (Err(_), _) => {}
            }
        }
    };
    // Unresponsive members are skipped.
    let _timed_out = timeout(QUERY_TIMEOUT, gather).await;
    merged
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use sloop_replication::codec::auth::Secret;
    use sloop_replication::ring::ReplicationConfig;
    use sloop_tls::TlsConfig;

    use super::super::{StartupPlan, plan};
    use super::*;

    /// A node that starts for the first time.
    struct NewNode {
        config: StartupConfig,
        sockets: (TcpListener, UdpSocket),
    }

    /// Binds a port that is free for both TCP and UDP.
    fn bind_both() -> (TcpListener, UdpSocket) {
        loop {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            match UdpSocket::bind(listener.local_addr().unwrap()) {
                Ok(socket) => return (listener, socket),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse, "{error}"),
            }
        }
    }

    fn new_node(name: &str, dir: &Path) -> NewNode {
        let (listener, socket) = bind_both();
        let address = listener.local_addr().unwrap();
        let config = StartupConfig {
            name: name.to_owned(),
            data_dir: dir.join(name),
            join: vec![],
            bootstrap: false,
            force_new_cluster: None,
            address,
            has_ephemeral_port: true,
            http: address,
            cores: 1,
            zone: None,
            weight: None,
            partitions: 16,
            replication: ReplicationConfig::default(),
            secret: watch::channel(Secret::new(b"secret")).1,
            tls: watch::channel(TlsConfig::default()).1,
        };
        NewNode { config, sockets: (listener, socket) }
    }

    impl NewNode {
        async fn plan(&self) -> Result<StartupPlan, StartupError> {
            Ok(plan(&self.config, (&self.sockets.0, &self.sockets.1)).await?.0)
        }
    }

    #[tokio::test]
    async fn bootstrap_with_a_node_that_is_too_old_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let [mut node, old] = ["n1", "n2"].map(|name| new_node(name, dir.path()));
        let address = old.config.address;
        node.config.join = vec![address.to_string()];
        let shard_map = ShardMap { count: 1, salt: 0 };
        let max_version = ClusterVersion::FIRST;
        let boot = BootInfo { count: 0, id: 0, address_version: 0, address, http: address, shard_map, max_version };
        let state = Candidate::new(MemberRecord::staged("n2".into(), 0, 2, boot), 16).cluster_state();
        let identity = ("n2", local_identity(&old.config, None));
        let sockets = (&old.sockets.0, &old.sockets.1);
        let server = BootstrapServer::new(sockets, identity, watch::channel(state).1, watch::channel(None).0).unwrap();
        let error = tokio::select! {
            plan = timeout(Duration::from_secs(60), node.plan()) => plan.unwrap().unwrap_err(),
            never = server.serve() => match never {},
        };
        assert!(matches!(error, StartupError::Rejected(NodeRejection::ClusterTooOld { .. })), "{error}");
    }

    #[tokio::test]
    async fn first_seed_by_name_bootstraps_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = ["n2", "n1", "n3"].map(|name| new_node(name, dir.path()));
        let join = nodes.each_ref().map(|node| node.config.address.to_string()).to_vec();
        for node in &mut nodes {
            node.config.join.clone_from(&join);
        }
        nodes[0].config.zone = Some("east".to_owned());
        nodes[0].config.weight = Some(2);
        let [n2, n1, n3] = &nodes;

        let early = timeout(Duration::from_millis(300), async { tokio::join!(n1.plan(), n2.plan()) });
        assert!(early.await.is_err(), "no bootstrap while a seed is missing");

        let plan = tokio::select! {
            plan = n1.plan() => plan.unwrap(),
            _ = n2.plan() => panic!("n2 waits for n1"),
            _ = n3.plan() => panic!("n3 waits for n1"),
        };
        let stored = cluster_file::read(&n1.config.data_dir).unwrap().unwrap();
        assert_eq!(plan.state, stored, "a restart continues the bootstrap");
        let layout = plan.state.layout.unwrap();
        let mut records: Vec<_> = layout.nodes().iter().map(|record| (&*record.zone, record.weight)).collect();
        records.sort_unstable();
        assert_eq!(records, [("", 1), ("", 1), ("east", 2)]);
    }

    #[tokio::test]
    async fn reachable_node_bootstraps_alone_only_if_configured_to() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = new_node("n1", dir.path());
        node.config.address = ([198, 18, 0, 1], 7_600).into();
        let error = node.plan().await.unwrap_err();
        assert!(matches!(error, StartupError::NoSeeds { .. }), "{error}");
        assert!(!node.config.data_dir.exists(), "nothing was changed");

        node.config.bootstrap = true;
        let state = node.plan().await.unwrap().state;
        assert_eq!(cluster_file::read(&node.config.data_dir).unwrap().as_ref(), Some(&state));
        assert_ne!(node.plan().await.unwrap().state.cluster, state.cluster, "an interrupted bootstrap starts over");
    }

    #[tokio::test]
    async fn found_is_rejected_in_multi_node_clusters() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = new_node("n1", dir.path());
        let NewIdentity { cluster, context_key, partitions, .. } = new_cluster(16);
        let boot = BootInfo {
            count: 0,
            id: 0,
            address_version: 0,
            address: node.config.address,
            http: node.config.http,
            shard_map: ShardMap { count: 1, salt: 0 },
            max_version: ClusterVersion::LATEST,
        };
        let other = Candidate::new(MemberRecord::staged("n2".into(), 0, 2, boot.clone()), partitions);
        let state = other.bootstrap(&[], cluster, context_key, node.config.replication);
        std::fs::create_dir(&node.config.data_dir).unwrap();
        cluster_file::write(&node.config.data_dir, &admit("n1", 1, boot, state).unwrap()).unwrap();
        assert_eq!(node.plan().await.unwrap().state.cluster, cluster);

        node.config.bootstrap = true;
        let error = node.plan().await.unwrap_err().to_string();
        assert!(error.contains("has 2 nodes: replace bootstrap with join"), "{error}");
    }
}
