//! The first start of a node, with an empty data directory. The node joins the cluster of the nodes in `join`, founds
//! one together with them, or founds one alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use sloop_protocol::membership::{
    BootInfo, Candidate, ClusterState, Decision, MemberRecord, NodeRejection, PersistedState, admit,
};
use sloop_runtime::node::recovery::new_cluster;
use sloop_runtime::storage::data_dir::cluster_file;
use sloop_runtime::storage::data_dir::{DataDir, NewIdentity};
use sloop_wire::ring::ShardMap;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{
    DNS_TIMEOUT, FAILURE_DETECTION_WAIT, LOG_INTERVAL, MAX_QUERIED_MEMBERS, QUERY_TIMEOUT, StartupConfig, StartupError,
    StartupPlan, local_identity, merge_other_responses,
};
use crate::bootstrap::BootstrapServer;
use crate::dns::{Lookup, Resolver};
use crate::handshake::{HandshakeError, LocalIdentity};
use crate::member_rpc;
use crate::member_rpc::ExchangeError;

/// Time that a node listens before it founds a cluster alone. Members contact a missing member every second.
const LISTEN_BEFORE_BOOTSTRAP: Duration = Duration::from_millis(1_500);

/// First and longest pause between two rounds of questions.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Joins or founds a cluster. Waits without limit for the nodes in `join`, and answers other nodes meanwhile.
pub(super) async fn first_start(
    wants: &StartupConfig,
    names: &mut Resolver,
    sockets: (&TcpListener, &UdpSocket),
) -> Result<StartupPlan, StartupError> {
    if wants.join.is_empty() && !wants.found && !wants.address.ip().is_loopback() {
        return Err(StartupError::NoSeeds { path: wants.data_dir.clone() });
    }
    let (publish, knowledge) = watch::channel(ClusterState::default());
    let (miss, missed_by) = watch::channel(None);
    let ports = BootstrapServer::new(sockets, (&wants.name, local_identity(wants, None)), knowledge, miss)?;
    let fresh = new_cluster();
    let start = BootInfo {
        count: 0,
        id: 0,
        address_version: 0,
        address: wants.address,
        http: wants.http,
        shard_map: ShardMap { count: wants.cores, salt: fresh.salt },
    };
    let mut row = MemberRecord::staged(wants.name.as_str().into(), 0, fresh.data_dir_id, start);
    if let Some(zone) = &wants.zone {
        row.zone.set(row.node, zone.as_str().into());
    }
    if let Some(weight) = wants.weight {
        row.weight.set(row.node, weight);
    }
    let newcomer = JoiningNode {
        config: wants,
        new_ids: fresh,
        candidate: Candidate::new(row),
        publish,
        contacted_by: missed_by,
        last_log: None,
    };
    tokio::select! {
        begun = newcomer.run(names) => begun,
        never = ports.serve() => match never {},
    }
}

/// A node that has no cluster yet.
struct JoiningNode<'a> {
    config: &'a StartupConfig,
    /// Identity of the data directory if the node founds a cluster.
    new_ids: NewIdentity,
    candidate: Candidate,
    /// What other nodes are told.
    publish: watch::Sender<ClusterState>,
    /// Address of a member that looks for this node.
    contacted_by: watch::Receiver<Option<SocketAddr>>,
    /// The last log message, and its time.
    last_log: Option<(String, Instant)>,
}

/// Answers of the other nodes.
enum Discovery {
    /// One node belongs to a cluster, and knows this about it.
    Cluster(Box<ClusterState>),
    /// No node has a cluster. For each address: the node there, or why it is unknown.
    Candidates(BTreeMap<SocketAddr, Result<Candidate, String>>),
}

impl JoiningNode<'_> {
    async fn run(mut self, names: &mut Resolver) -> Result<StartupPlan, StartupError> {
        if self.config.join.is_empty() && !self.is_contacted_by_cluster().await {
            return Ok(StartupPlan { data_dir_ids: self.new_ids, state: None });
        }
        // Checks the directory before the wait, which may be long.
        drop(DataDir::open(&self.config.data_dir, self.new_ids)?);
        names.wait_for_first_results(DNS_TIMEOUT).await;
        let known = self.find_cluster(names).await?;
        let durable = self.request_admission(known).await?;
        tracing::info!(cluster = %durable.cluster, nodes = durable.members.len() - 1, "joining");
        cluster_file::write(&self.config.data_dir, &durable)?;
        Ok(StartupPlan::joining(durable))
    }

    /// Whether a cluster looks for this node. Then its data directory was lost or is not mounted.
    async fn is_contacted_by_cluster(&mut self) -> bool {
        let missed = timeout(LISTEN_BEFORE_BOOTSTRAP, self.contacted_by.wait_for(Option::is_some));
        !self.config.has_new_port && matches!(missed.await, Ok(Ok(_)))
    }

    /// Returns what a member knows about the cluster, or a new cluster if this node has to bootstrap it.
    async fn find_cluster(&mut self, names: &Resolver) -> Result<ClusterState, StartupError> {
        let mut wait = MIN_BACKOFF;
        loop {
            self.publish.send_replace(self.candidate.cluster_state());
            let missed_by = self.contacted_by.borrow().map(Lookup::from);
            let seeds: Vec<Lookup> = names.results().chain(missed_by).collect();
            let candidates = match self.discover(&seeds).await? {
                Discovery::Cluster(known) => return Ok(*known),
                Discovery::Candidates(candidates) => candidates,
            };
            let silent: Vec<String> =
                seeds.iter().filter_map(|seed| self.describe_unreachable(seed, &candidates)).collect();
            // A node with several addresses has answered several times.
            let others = candidates.into_values().flatten().map(|other| (other.record.data_dir_id, other));
            let mut others: BTreeMap<u128, Candidate> = others.collect();
            others.remove(&self.candidate.record.data_dir_id);
            let answers: Vec<_> = others.into_values().map(Some).chain(silent.iter().map(|_| None)).collect();
            let decision = self.candidate.decide(&answers);
            self.log(&decision, &silent);
            if decision == Decision::Bootstrap {
                let others: Vec<Candidate> = answers.into_iter().flatten().collect();
                let NewIdentity { cluster, context_key, partitions, .. } = self.new_ids;
                return Ok(self.candidate.bootstrap(
                    &others,
                    cluster,
                    context_key,
                    partitions,
                    self.config.replication,
                ));
            }
            // When all nodes are up, the next answers decide, so the pause is short.
            wait = if decision == Decision::Retry { (2 * wait).min(MAX_BACKOFF) } else { MIN_BACKOFF };
            sleep(wait).await;
            names.refresh();
        }
    }

    /// Asks the nodes at all these addresses at the same time.
    async fn discover(&self, seeds: &[Lookup]) -> Result<Discovery, StartupError> {
        let addresses: BTreeSet<SocketAddr> = seeds.iter().flat_map(|seed| seed.addresses.iter().copied()).collect();
        let others = addresses.into_iter().filter(|address| !self.is_own(*address));
        let mut answers = member_rpc::query_nodes(&local_identity(self.config, None), others);
        let mut candidates = BTreeMap::new();
        while let Some(answered) = answers.join_next().await {
            let (address, answer) = answered.expect("a panic has ended the process already");
            let candidate = match answer {
                Ok(known) if known.cluster.is_some() => {
                    return Ok(Discovery::Cluster(Box::new(merge_other_responses(known, answers).await)));
                }
                Ok(known) => Candidate::from_state(&known).ok_or_else(|| "has no cluster yet".to_owned()),
                Err(ExchangeError::Handshake(HandshakeError::AuthenticationFailed)) => {
                    return Err(StartupError::SecretMismatch { address });
                }
                Err(error) => Err(error.to_string()),
            };
            let is_namesake = |other: &Candidate| {
                other.record.name == self.candidate.record.name
                    && other.record.data_dir_id != self.candidate.record.data_dir_id
            };
            if candidate.as_ref().is_ok_and(is_namesake) {
                let name = self.config.name.clone();
                return Err(NodeRejection::NameTaken { name, address, is_up: true, is_in_layout: false }.into());
            }
            candidates.insert(address, candidate);
        }
        Ok(Discovery::Candidates(candidates))
    }

    /// Whether an address is this node's. Debian gives the host name of a machine a loopback address.
    fn is_own(&self, address: SocketAddr) -> bool {
        let own = self.config.address;
        let is_alias = address.ip().is_loopback() && !own.ip().is_loopback() && address.port() == own.port();
        address == own || is_alias
    }

    /// Explains why the nodes of a name have not all answered; `None` if they have.
    fn describe_unreachable(
        &self,
        seed: &Lookup,
        candidates: &BTreeMap<SocketAddr, Result<Candidate, String>>,
    ) -> Option<String> {
        let has_answered =
            |address: &&SocketAddr| self.is_own(**address) || candidates.get(*address).is_some_and(Result::is_ok);
        // A node may have addresses of both families, and listen on only one.
        let (four, six): (Vec<_>, Vec<_>) = seed.addresses.iter().partition(|address| address.is_ipv4());
        if [four, six].iter().any(|family| !family.is_empty() && family.iter().all(|address| has_answered(&address))) {
            return None;
        }
        let mut errors = seed.addresses.iter().filter_map(|address| candidates.get(address)?.as_ref().err());
        let error = seed.error.as_ref().or(errors.next_back()).map_or("its address is not known yet", String::as_str);
        Some(format!("{} ({error})", seed.name))
    }

    /// Logs what the node is doing, if that is new or was logged more than a minute ago.
    fn log(&mut self, decision: &Decision, silent: &[String]) {
        let words = match decision {
            Decision::Bootstrap => "founding a cluster: all nodes in join are up, and none has a cluster".to_owned(),
            Decision::Retry => format!(
                "waiting for {}. The node joins when one of them has a cluster. A new cluster starts when all nodes \
                 in join are up",
                silent.join(", ")
            ),
            Decision::WaitFor(name) => format!("all nodes in join are up, and none has a cluster: {name} founds it"),
            Decision::ListsDiffer(name) => {
                format!("cannot found a cluster: {name} has another join list. Set the same list on all nodes")
            }
            Decision::Alone => "cannot found a cluster: join has only this node. List all nodes of the cluster, or \
                                use --found instead of --join for a single node"
                .to_owned(),
        };
        if self.last_log.as_ref().is_none_or(|(logged, at)| *logged != words || LOG_INTERVAL <= at.elapsed()) {
            tracing::info!("{words}");
            self.last_log = Some((words, Instant::now()));
        }
    }

    /// Returns what this node needs to join the cluster, if the cluster accepts it.
    async fn request_admission(&self, mut known: ClusterState) -> Result<PersistedState, StartupError> {
        let StartupConfig { name, data_dir, address, .. } = self.config;
        let begun = Instant::now();
        loop {
            match admit(name, self.candidate.record.data_dir_id, self.candidate.record.boot.clone(), known.clone()) {
                Ok(durable) => return Ok(durable),
                // Other members may know more, or will soon: that the node of this name is down, or will be replaced.
                Err(NodeRejection::NameTaken { .. }) if begun.elapsed() < FAILURE_DETECTION_WAIT => {
                    sleep(QUERY_TIMEOUT / 4).await;
                    let rows = known.members.iter().filter(|row| !row.is_removed() && row.boot.address != *address);
                    let members: Vec<SocketAddr> = rows.map(|row| row.boot.address).take(MAX_QUERIED_MEMBERS).collect();
                    known = merged_cluster_state(&local_identity(self.config, known.cluster), &members)
                        .await
                        .unwrap_or(known);
                }
                Err(NodeRejection::NameTaken { address: last, is_up: false, is_in_layout: true, .. })
                    if last == *address =>
                {
                    let cluster = known.cluster.expect("a member knows its cluster");
                    return Err(StartupError::DiskMissing { path: data_dir.clone(), name: name.clone(), cluster });
                }
                Err(refusal) => return Err(refusal.into()),
            }
        }
    }
}

/// Merges what the members know, without those that answer late. Returns `None` if none answers.
async fn merged_cluster_state(party: &LocalIdentity, members: &[SocketAddr]) -> Option<ClusterState> {
    let mut answers = member_rpc::query_nodes(party, members.iter().copied());
    let mut all: Option<ClusterState> = None;
    let gather = async {
        while let Some(answered) = answers.join_next().await {
            let (_, answer) = answered.expect("a panic has ended the process already");
            match (answer, &mut all) {
                (Ok(known), Some(all)) => all.merge(known),
                (Ok(known), None) => all = Some(known),
                (Err(_), _) => {}
            }
        }
    };
    // Silent members are left out.
    let _all = timeout(QUERY_TIMEOUT, gather).await;
    all
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use sloop_protocol::codec::auth::Secret;
    use sloop_protocol::ring::ReplicationConfig;
    use sloop_tls::TlsConfig;
    use sloop_wire::handshake::SUPPORTED_VERSIONS;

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

    fn new_node(name: &str, folder: &Path) -> NewNode {
        let (listener, socket) = bind_both();
        let address = listener.local_addr().unwrap();
        let wants = StartupConfig {
            name: name.to_owned(),
            data_dir: folder.join(name),
            join: vec![],
            found: false,
            address,
            has_new_port: true,
            http: address,
            cores: 1,
            zone: None,
            weight: None,
            replication: ReplicationConfig::default(),
            secret: watch::channel(Secret::new(b"secret")).1,
            tls: watch::channel(TlsConfig::default()).1,
            versions: SUPPORTED_VERSIONS,
        };
        NewNode { config: wants, sockets: (listener, socket) }
    }

    impl NewNode {
        async fn plan(&self) -> Result<StartupPlan, StartupError> {
            Ok(plan(&self.config, (&self.sockets.0, &self.sockets.1)).await?.0)
        }
    }

    #[tokio::test]
    async fn the_first_of_the_nodes_in_join_founds_their_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let mut nodes = ["n2", "n1", "n3"].map(|name| new_node(name, folder.path()));
        let join = nodes.each_ref().map(|node| node.config.address.to_string()).to_vec();
        nodes.iter_mut().for_each(|node| node.config.join.clone_from(&join));
        nodes[0].config.zone = Some("east".to_owned());
        nodes[0].config.weight = Some(2);
        let [n2, n1, n3] = &nodes;

        let early = timeout(Duration::from_millis(300), async { tokio::join!(n1.plan(), n2.plan()) });
        assert!(early.await.is_err(), "nobody founds a cluster while one of them is missing");

        let settled = tokio::select! {
            settled = n1.plan() => settled.unwrap(),
            _ = n2.plan() => panic!("n2 waits for n1"),
            _ = n3.plan() => panic!("n3 waits for n1"),
        };
        assert_eq!(
            settled.state,
            cluster_file::read(&n1.config.data_dir).unwrap(),
            "a restart continues the bootstrap"
        );
        let layout = settled.state.unwrap().layout.unwrap();
        let mut rows: Vec<_> = layout.nodes().iter().map(|row| (&*row.zone, row.weight)).collect();
        rows.sort_unstable();
        assert_eq!(rows, [("", 1), ("", 1), ("east", 2)]);
    }

    #[tokio::test]
    async fn a_reachable_node_founds_a_cluster_alone_only_with_found() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = new_node("n1", folder.path());
        node.config.address = ([198, 18, 0, 1], 7_600).into();
        let refused = node.plan().await.unwrap_err();
        assert!(matches!(refused, StartupError::NoSeeds { .. }), "{refused}");
        assert!(!node.config.data_dir.exists(), "nothing was changed");

        node.config.found = true;
        assert!(node.plan().await.unwrap().state.is_none());
    }

    #[tokio::test]
    async fn a_member_of_several_does_not_start_with_found() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = new_node("n1", folder.path());
        let NewIdentity { cluster, context_key, partitions, .. } = new_cluster();
        let start = BootInfo {
            count: 0,
            id: 0,
            address_version: 0,
            address: node.config.address,
            http: node.config.http,
            shard_map: ShardMap { count: 1, salt: 0 },
        };
        let other = Candidate::new(MemberRecord::staged("n2".into(), 0, 2, start.clone())).cluster_state();
        let known = ClusterState { cluster: Some(cluster), context_key: Some(context_key), partitions, ..other };
        std::fs::create_dir(&node.config.data_dir).unwrap();
        cluster_file::write(&node.config.data_dir, &admit("n1", 1, start, known).unwrap()).unwrap();
        assert!(node.plan().await.unwrap().state.is_some());

        node.config.found = true;
        let refused = node.plan().await.unwrap_err().to_string();
        assert!(refused.contains("has 2 nodes: replace found by join"), "{refused}");
    }
}
