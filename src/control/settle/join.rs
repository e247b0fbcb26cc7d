//! The first start of a node, with an empty data directory. The node joins the cluster of the nodes in `join`, founds
//! one together with them, or founds one alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use sloop_protocol::membership::{Candidate, Decision, Durable, Knowledge, Refusal, Row, RowStart, may_join};
use sloop_runtime::start::opening::founding;
use sloop_runtime::storage::data_dir::cluster_file;
use sloop_runtime::storage::data_dir::{Founding, Home};
use sloop_wire::ring::ShardMap;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{
    CHECK_MAX, NAMES_MAX, REPEAT, REQUESTS_MAX, RUNNING_MAX, SettleError, Settled, Wants, merge_other_answers, party,
};
use crate::bootstrap::Bootstrap;
use crate::handshake::{HandshakeError, Party};
use crate::members;
use crate::members::ExchangeError;
use crate::names::{LookUp, Names};

/// Time that a node listens before it founds a cluster alone. Members contact a missing member every second.
const MISSED_MAX: Duration = Duration::from_millis(1_500);

/// First and longest pause between two rounds of questions.
const WAIT_MIN: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Joins or founds a cluster. Waits without limit for the nodes in `join`, and answers other nodes meanwhile.
pub(super) async fn begin(
    wants: &Wants,
    names: &mut Names,
    sockets: (&TcpListener, &UdpSocket),
) -> Result<Settled, SettleError> {
    if wants.join.is_empty() && !wants.found && !wants.address.ip().is_loopback() {
        return Err(SettleError::Unfounded { path: wants.data_dir.clone() });
    }
    let (publish, knowledge) = watch::channel(Knowledge::default());
    let (miss, missed_by) = watch::channel(None);
    let ports = Bootstrap::new(sockets, (&wants.name, party(wants, None)), knowledge, miss)?;
    let fresh = founding();
    let start = RowStart {
        count: 0,
        stamp: 0,
        moves: 0,
        address: wants.address,
        http: wants.http,
        cores: ShardMap { count: wants.cores, salt: fresh.salt },
    };
    let mut row = Row::staged(wants.name.as_str().into(), 0, fresh.incarnation, start);
    if let Some(zone) = &wants.zone {
        row.zone.set(row.node, zone.as_str().into());
    }
    if let Some(weight) = wants.weight {
        row.weight.set(row.node, weight);
    }
    let newcomer = Newcomer { wants, fresh, me: Candidate::new(row), publish, missed_by, logged: None };
    tokio::select! {
        begun = newcomer.begin(names) => begun,
        never = ports.serve() => match never {},
    }
}

/// A node that has no cluster yet.
struct Newcomer<'a> {
    wants: &'a Wants,
    /// Identity of the data directory if the node founds a cluster.
    fresh: Founding,
    me: Candidate,
    /// What other nodes are told.
    publish: watch::Sender<Knowledge>,
    /// Address of a member that looks for this node.
    missed_by: watch::Receiver<Option<SocketAddr>>,
    /// The last log message, and its time.
    logged: Option<(String, Instant)>,
}

/// Answers of the other nodes.
enum Findings {
    /// One node belongs to a cluster, and knows this about it.
    Cluster(Box<Knowledge>),
    /// No node has a cluster. For each address: the node there, or why it is unknown.
    Candidates(BTreeMap<SocketAddr, Result<Candidate, String>>),
}

impl Newcomer<'_> {
    async fn begin(mut self, names: &mut Names) -> Result<Settled, SettleError> {
        if self.wants.join.is_empty() && !self.is_missed().await {
            return Ok(Settled { founding: self.fresh, known: None });
        }
        // Checks the directory before the wait, which may be long.
        drop(Home::open(&self.wants.data_dir, self.fresh)?);
        names.first(NAMES_MAX).await;
        let known = self.find_cluster(names).await?;
        let durable = self.request_place(known).await?;
        tracing::info!(cluster = %durable.cluster, nodes = durable.rows.len() - 1, "joining");
        cluster_file::write(&self.wants.data_dir, &durable)?;
        Ok(Settled::joins(durable))
    }

    /// Whether a cluster looks for this node. Then its data directory was lost or is not mounted.
    async fn is_missed(&mut self) -> bool {
        let missed = timeout(MISSED_MAX, self.missed_by.wait_for(Option::is_some));
        !self.wants.has_new_port && matches!(missed.await, Ok(Ok(_)))
    }

    /// Returns what a member knows about the cluster, or a new cluster if this node has to bootstrap it.
    async fn find_cluster(&mut self, names: &Names) -> Result<Knowledge, SettleError> {
        let mut wait = WAIT_MIN;
        loop {
            self.publish.send_replace(self.me.knowledge());
            let missed_by = self.missed_by.borrow().map(LookUp::from);
            let seeds: Vec<LookUp> = names.known().chain(missed_by).collect();
            let candidates = match self.request_candidates(&seeds).await? {
                Findings::Cluster(known) => return Ok(*known),
                Findings::Candidates(candidates) => candidates,
            };
            let silent: Vec<String> = seeds.iter().filter_map(|seed| self.silence(seed, &candidates)).collect();
            // A node with several addresses has answered several times.
            let others = candidates.into_values().flatten().map(|other| (other.row.incarnation, other));
            let mut others: BTreeMap<u128, Candidate> = others.collect();
            others.remove(&self.me.row.incarnation);
            let answers: Vec<_> = others.into_values().map(Some).chain(silent.iter().map(|_| None)).collect();
            let decision = self.me.decide(&answers);
            self.log(&decision, &silent);
            if decision == Decision::Found {
                let others: Vec<Candidate> = answers.into_iter().flatten().collect();
                let Founding { cluster, context_key, partitions, .. } = self.fresh;
                return Ok(self.me.bootstrap(&others, cluster, context_key, partitions, self.wants.wanted));
            }
            // When all nodes are up, the next answers decide, so the pause is short.
            wait = if decision == Decision::Retry { (2 * wait).min(WAIT_MAX) } else { WAIT_MIN };
            sleep(wait).await;
            names.look_again();
        }
    }

    /// Asks the nodes at all these addresses at the same time.
    async fn request_candidates(&self, seeds: &[LookUp]) -> Result<Findings, SettleError> {
        let addresses: BTreeSet<SocketAddr> = seeds.iter().flat_map(|seed| seed.addresses.iter().copied()).collect();
        let others = addresses.into_iter().filter(|address| !self.is_own(*address));
        let mut answers = members::request_knowledge(&party(self.wants, None), others);
        let mut candidates = BTreeMap::new();
        while let Some(answered) = answers.join_next().await {
            let (address, answer) = answered.expect("a panic has ended the process already");
            let candidate = match answer {
                Ok(known) if known.cluster.is_some() => {
                    return Ok(Findings::Cluster(Box::new(merge_other_answers(known, answers).await)));
                }
                Ok(known) => Candidate::of(&known).ok_or_else(|| "has no cluster yet".to_owned()),
                Err(ExchangeError::Handshake(HandshakeError::Unproven)) => {
                    return Err(SettleError::Unproven { address });
                }
                Err(error) => Err(error.to_string()),
            };
            let is_namesake = |other: &Candidate| {
                other.row.name == self.me.row.name && other.row.incarnation != self.me.row.incarnation
            };
            if candidate.as_ref().is_ok_and(is_namesake) {
                let name = self.wants.name.clone();
                return Err(Refusal::NameTaken { name, address, is_up: true, has_place: false }.into());
            }
            candidates.insert(address, candidate);
        }
        Ok(Findings::Candidates(candidates))
    }

    /// Whether an address is this node's. Debian gives the host name of a machine a loopback address.
    fn is_own(&self, address: SocketAddr) -> bool {
        let own = self.wants.address;
        let is_alias = address.ip().is_loopback() && !own.ip().is_loopback() && address.port() == own.port();
        address == own || is_alias
    }

    /// Explains why the nodes of a name have not all answered; `None` if they have.
    fn silence(&self, seed: &LookUp, candidates: &BTreeMap<SocketAddr, Result<Candidate, String>>) -> Option<String> {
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
            Decision::Found => "founding a cluster: all nodes in join are up, and none has a cluster".to_owned(),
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
        if self.logged.as_ref().is_none_or(|(logged, at)| *logged != words || REPEAT <= at.elapsed()) {
            tracing::info!("{words}");
            self.logged = Some((words, Instant::now()));
        }
    }

    /// Returns what this node needs to join the cluster, if the cluster accepts it.
    async fn request_place(&self, mut known: Knowledge) -> Result<Durable, SettleError> {
        let Wants { name, data_dir, address, .. } = self.wants;
        let begun = Instant::now();
        loop {
            match may_join(name, self.me.row.incarnation, self.me.row.start.clone(), known.clone()) {
                Ok(durable) => return Ok(durable),
                // Other members may know more, or will soon: that the node of this name is down, or will be replaced.
                Err(Refusal::NameTaken { .. }) if begun.elapsed() < RUNNING_MAX => {
                    sleep(CHECK_MAX / 4).await;
                    let rows = known.rows.iter().filter(|row| !row.is_removed() && row.start.address != *address);
                    let members: Vec<SocketAddr> = rows.map(|row| row.start.address).take(REQUESTS_MAX).collect();
                    known = what_all_know(&party(self.wants, known.cluster), &members).await.unwrap_or(known);
                }
                Err(Refusal::NameTaken { address: last, is_up: false, has_place: true, .. }) if last == *address => {
                    let cluster = known.cluster.expect("a member knows its cluster");
                    return Err(SettleError::DiskMissing { path: data_dir.clone(), name: name.clone(), cluster });
                }
                Err(refusal) => return Err(refusal.into()),
            }
        }
    }
}

/// Merges what the members know, without those that answer late. Returns `None` if none answers.
async fn what_all_know(party: &Party, members: &[SocketAddr]) -> Option<Knowledge> {
    let mut answers = members::request_knowledge(party, members.iter().copied());
    let mut all: Option<Knowledge> = None;
    let gather = async {
        while let Some(answered) = answers.join_next().await {
            let (_, answer) = answered.expect("a panic has ended the process already");
            match (answer, &mut all) {
                (Ok(known), Some(all)) => all.join(known),
                (Ok(known), None) => all = Some(known),
                (Err(_), _) => {}
            }
        }
    };
    // Silent members are left out.
    let _all = timeout(CHECK_MAX, gather).await;
    all
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use sloop_protocol::codec::proof::Secret;
    use sloop_protocol::ring::ReplicationConfig;
    use sloop_tls::Tls;
    use sloop_wire::handshake::SUPPORTED_VERSIONS;

    use super::super::{Settled, settle};
    use super::*;

    /// A node that starts for the first time.
    struct First {
        wants: Wants,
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

    fn first(name: &str, folder: &Path) -> First {
        let (listener, socket) = bind_both();
        let address = listener.local_addr().unwrap();
        let wants = Wants {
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
            wanted: ReplicationConfig::default(),
            secret: watch::channel(Secret::new(b"secret")).1,
            tls: watch::channel(Tls::default()).1,
            versions: SUPPORTED_VERSIONS,
        };
        First { wants, sockets: (listener, socket) }
    }

    impl First {
        async fn settle(&self) -> Result<Settled, SettleError> {
            Ok(settle(&self.wants, (&self.sockets.0, &self.sockets.1)).await?.0)
        }
    }

    #[tokio::test]
    async fn the_first_of_the_nodes_in_join_founds_their_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let mut nodes = ["n2", "n1", "n3"].map(|name| first(name, folder.path()));
        let join = nodes.each_ref().map(|node| node.wants.address.to_string()).to_vec();
        nodes.iter_mut().for_each(|node| node.wants.join.clone_from(&join));
        nodes[0].wants.zone = Some("east".to_owned());
        nodes[0].wants.weight = Some(2);
        let [n2, n1, n3] = &nodes;

        let early = timeout(Duration::from_millis(300), async { tokio::join!(n1.settle(), n2.settle()) });
        assert!(early.await.is_err(), "nobody founds a cluster while one of them is missing");

        let settled = tokio::select! {
            settled = n1.settle() => settled.unwrap(),
            _ = n2.settle() => panic!("n2 waits for n1"),
            _ = n3.settle() => panic!("n3 waits for n1"),
        };
        assert_eq!(settled.known, cluster_file::read(&n1.wants.data_dir).unwrap(), "a restart continues the bootstrap");
        let layout = settled.known.unwrap().layout.unwrap();
        let mut rows: Vec<_> = layout.nodes().iter().map(|row| (&*row.zone, row.weight)).collect();
        rows.sort_unstable();
        assert_eq!(rows, [("", 1), ("", 1), ("east", 2)]);
    }

    #[tokio::test]
    async fn a_reachable_node_founds_a_cluster_alone_only_with_found() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = first("n1", folder.path());
        node.wants.address = ([198, 18, 0, 1], 7_600).into();
        let refused = node.settle().await.unwrap_err();
        assert!(matches!(refused, SettleError::Unfounded { .. }), "{refused}");
        assert!(!node.wants.data_dir.exists(), "nothing was changed");

        node.wants.found = true;
        assert!(node.settle().await.unwrap().known.is_none());
    }

    #[tokio::test]
    async fn a_member_of_several_does_not_start_with_found() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = first("n1", folder.path());
        let Founding { cluster, context_key, partitions, .. } = founding();
        let start = RowStart {
            count: 0,
            stamp: 0,
            moves: 0,
            address: node.wants.address,
            http: node.wants.http,
            cores: ShardMap { count: 1, salt: 0 },
        };
        let other = Candidate::new(Row::staged("n2".into(), 0, 2, start.clone())).knowledge();
        let known = Knowledge { cluster: Some(cluster), context_key: Some(context_key), partitions, ..other };
        std::fs::create_dir(&node.wants.data_dir).unwrap();
        cluster_file::write(&node.wants.data_dir, &may_join("n1", 1, start, known).unwrap()).unwrap();
        assert!(node.settle().await.unwrap().known.is_some());

        node.wants.found = true;
        let refused = node.settle().await.unwrap_err().to_string();
        assert!(refused.contains("has 2 nodes: replace found by join"), "{refused}");
    }
}
