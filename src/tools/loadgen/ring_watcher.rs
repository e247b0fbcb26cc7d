//! Keeps the routes of a [`Router`] up to date, on a background thread. Replicas are chosen as in the Rust client.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::thread::Builder;
use std::time::Duration;

use bytes::BytesMut;
use sloop_client::reach::Reach;
use sloop_client::ring::{Target, Topology, is_unroutable};
use sloop_tls::ClientTls;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{ClientRequest, ClientResponse, RingNode};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::NodeId;
use sloop_wire::{CorrelationId, Frame, decode_response, encode_request, frame_len};

use crate::driver;
use crate::routing::{Destination, Replicas, Router, Routes};
use crate::sloop_codec::SloopCodec;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Number of pings whose fastest is taken as the round-trip time to a node.
const PINGS: usize = 5;

/// Fetches the ring from `seeds`, which must not be empty, and refreshes it every second until the last clone of the
/// router is dropped.
///
/// # Errors
/// Fails if no seed reports the ring, or if the thread cannot be created.
pub fn start(seeds: &[SocketAddr], tls: Option<&ClientTls>, codec: &SloopCodec) -> io::Result<Router> {
    let is_token_exposed = codec.has_token() && tls.is_none();
    let mut watcher = RingWatcher {
        reach: if is_token_exposed { Reach::of_unencrypted_token(seeds.to_vec()) } else { Reach::default() },
        dialer: Dialer { tls: tls.cloned(), codec: codec.clone() },
        seeds: seeds.to_vec(),
        region: None,
        topology: None,
        answered_at: BTreeMap::new(),
        contacts: BTreeMap::new(),
    };
    let mut routes = watcher.refresh(seeds[0]);
    for &seed in &seeds[1..] {
        routes = watcher.refresh(seed).or(routes);
    }
    let router = Router::new(routes?);
    let handle = router.clone();
    Builder::new().name("loadgen-ring".to_owned()).spawn(move || {
        for round in 0.. {
            #[expect(clippy::disallowed_methods, reason = "nodes do not announce changes of the ring")]
            std::thread::sleep(REFRESH_INTERVAL);
            if !router.is_shared() {
                return;
            }
            if let Ok(routes) = watcher.refresh(watcher.source(round)) {
                router.update(routes);
            }
        }
    })?;
    Ok(handle)
}

/// How a node can be reached.
#[derive(Clone, Copy, Debug)]
struct Contact {
    /// The node's address in the ring.
    advertised: SocketAddr,
    /// The address that works from here.
    address: SocketAddr,
    rtt: Duration,
}

/// Follows the ring of a cluster.
struct RingWatcher {
    reach: Reach,
    dialer: Dialer,
    seeds: Vec<SocketAddr>,
    /// The region of the first node that reported the ring, in which requests with a local quorum stay.
    region: Option<String>,
    topology: Option<Topology>,
    /// Where nodes have reported the ring. Behind NAT, this may be the only way to reach them.
    answered_at: BTreeMap<NodeId, SocketAddr>,
    /// The live nodes that have been reached.
    contacts: BTreeMap<NodeId, Contact>,
}

impl RingWatcher {
    /// Returns the address to ask for the ring. The nodes take turns, because any of them may fail or be cut off.
    fn source(&self, round: usize) -> SocketAddr {
        let known = self.contacts.values().map(|contact| contact.address);
        let sources: BTreeSet<SocketAddr> = known.chain(self.seeds.iter().copied()).collect();
        *sources.iter().nth(round % sources.len()).expect("the index is in range")
    }

    /// Fetches the ring from `address`, and computes the routes.
    fn refresh(&mut self, address: SocketAddr) -> io::Result<Routes> {
        let (mut socket, source) = self.dialer.connect(address)?;
        let known = self.topology.as_ref().map_or(LayoutId::default(), |topology| topology.layout_id);
        let topology = match call(&mut socket, &ClientRequest::Ring { known, wants_regions: true })? {
            ClientResponse::Ring(mut report) => {
                self.reach.restrict(&mut report.nodes);
                Topology::from_report(report, source, self.topology.as_ref())
            }
            _ => None,
        };
        let topology = topology.ok_or_else(|| io::Error::other(format!("{address} does not report the ring")))?;
        self.answered_at.insert(source, address);
        if self.region.is_none() {
            self.region = topology.region(source).map(str::to_owned);
        }
        self.update_contacts(&topology);
        let routes = self.routes(&topology);
        self.topology = Some(topology);
        Ok(routes)
    }

    /// Contacts the live nodes that are new or have moved. This is done in parallel, because some may time out.
    fn update_contacts(&mut self, topology: &Topology) {
        self.contacts.retain(|id, contact| {
            topology.node(*id).is_some_and(|node| node.is_up && node.address == contact.advertised)
        });
        let watcher = &*self;
        let found: Vec<(NodeId, Contact)> = std::thread::scope(|scope| {
            let new = topology.nodes.iter().filter(|node| node.is_up && !watcher.contacts.contains_key(&node.id));
            let threads: Vec<_> = new
                .flat_map(|node| Builder::new().spawn_scoped(scope, move || Some((node.id, watcher.contact(node)?))))
                .collect();
            threads.into_iter().filter_map(|thread| thread.join().expect("contacting a node does not panic")).collect()
        });
        self.contacts.extend(found);
    }

    fn contact(&self, node: &RingNode) -> Option<Contact> {
        let addresses = [node.address].into_iter().chain(self.answered_at.get(&node.id).copied());
        addresses.filter(|address| !is_unroutable(*address)).find_map(|address| {
            let rtt = self.dialer.rtt(node.id, address)?;
            Some(Contact { advertised: node.address, address, rtt })
        })
    }

    fn routes(&self, topology: &Topology) -> Routes {
        let is_local = self.dialer.codec.has_local_quorum(topology);
        let rtt = |replica: Target| self.contacts.get(&replica.node).map(|contact| contact.rtt);
        let mut destinations = vec![];
        let mut indexes = BTreeMap::new();
        let mut index_of = |replica: Target| {
            let address = self.contacts.get(&replica.node)?.address;
            Some(*indexes.entry(replica).or_insert_with(|| {
                destinations.push(Destination { address, core: Some(replica.core) });
                destinations.len() - 1
            }))
        };
        let mut partitions = vec![];
        for partition in (0..topology.ring.partitions()).map(Partition) {
            let mut nearest = topology.nearest_replicas(partition, rtt);
            nearest.retain(|replica| !is_local || topology.region(replica.node) == self.region.as_deref());
            partitions.push(Replicas {
                nearest_first: nearest.into_iter().filter_map(&mut index_of).collect(),
                proposer_first: topology.replicas(partition).filter_map(&mut index_of).collect(),
            });
        }
        Routes { ring: topology.ring, destinations, partitions }
    }
}

/// Opens blocking connections.
struct Dialer {
    tls: Option<ClientTls>,
    codec: SloopCodec,
}

impl Dialer {
    /// Connects to `address`, and returns the node that is there.
    fn connect(&self, address: SocketAddr) -> io::Result<(impl Read + Write + use<>, NodeId)> {
        let mut codec = self.codec.clone();
        let socket = driver::connect(address, self.tls.as_ref(), &mut codec);
        let socket = socket.map_err(|reason| io::Error::other(format!("{address}: {reason}")))?;
        Ok((socket, codec.node().expect("the handshake is complete")))
    }

    /// Measures the round-trip time to `node`, or returns `None` if it does not respond at `address`.
    fn rtt(&self, node: NodeId, address: SocketAddr) -> Option<Duration> {
        let (mut socket, _) = self.connect(address).ok().filter(|(_, found)| *found == node)?;
        let mut fastest = Duration::MAX;
        for _ in 0..PINGS {
            let start = crate::now();
            call(&mut socket, &ClientRequest::Ping).ok()?;
            fastest = fastest.min(start.elapsed());
        }
        Some(fastest)
    }
}

/// Sends a request on a blocking connection, and waits for the response.
fn call(socket: &mut (impl Read + Write), request: &ClientRequest) -> io::Result<ClientResponse> {
    const LENGTH_BYTES: usize = size_of::<u32>();
    let mut bytes = BytesMut::new();
    encode_request(&mut bytes, CorrelationId(1), request).map_err(io::Error::other)?;
    socket.write_all(&bytes)?;
    let mut frame = vec![0; LENGTH_BYTES];
    socket.read_exact(&mut frame)?;
    frame.resize(frame_len(&frame, MAX_RESPONSE_FRAME_BYTES).map_err(io::Error::other)?.unwrap_or(LENGTH_BYTES), 0);
    socket.read_exact(&mut frame[LENGTH_BYTES..])?;
    decode_response(Frame::borrowed(&frame)).map_err(io::Error::other)
}
