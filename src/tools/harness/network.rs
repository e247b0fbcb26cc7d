//! The network between local nodes: its regions, and its partitions. Each direction of a link can be cut separately.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use sloop_loadgen::workload::Rng;
use sloop_wire::types::NodeId;
use tokio::sync::watch;

use crate::addrs::NodeAddrs;

/// How a link is cut. UDP packets are dropped in every case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// TCP connections stall, as if a cable were unplugged. Their data arrives once the link has healed.
    Stall,
    /// Existing TCP connections are closed in both directions, and new ones are closed at once, as a firewall would do.
    Reset,
    /// TCP keeps working, as for a container that does not publish its UDP port.
    UdpOnly,
}

/// The distribution of message delays. Later messages overtake delayed ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delays {
    /// Number of frames per thousand that are delayed.
    pub per_thousand: u64,
    /// The minimum delay.
    pub min: Duration,
    /// The maximum of a uniformly distributed additional delay.
    pub jitter: Duration,
}

impl Delays {
    /// No delays.
    pub const NONE: Delays = Delays { per_thousand: 0, min: Duration::ZERO, jitter: Duration::ZERO };
    /// Delays 5% of the frames by half a second.
    pub const OCCASIONAL: Delays = Delays { per_thousand: 50, min: Duration::from_millis(500), jitter: Duration::ZERO };

    /// Returns the delay of the next frame, or `None` if it is not delayed.
    pub(crate) fn sample(self, rng: &mut Rng) -> Option<Duration> {
        if rng.below(1_000) >= self.per_thousand {
            return None;
        }
        Some(self.min + Duration::from_micros(rng.below(self.jitter.as_micros() as u64 + 1)))
    }
}

/// The links between all nodes of a cluster. Proxies enforce its cuts and its latency.
#[derive(Debug, Default)]
pub struct Network(watch::Sender<NetworkState>);

#[derive(Clone, Debug, Default)]
struct NetworkState {
    /// Nodes by the source address of their gossip.
    nodes: BTreeMap<SocketAddr, NodeId>,
    /// The active cuts as (sender, receiver, kind). Overlapping faults can add the same entry more than once.
    cuts: Vec<(NodeId, NodeId, Cut)>,
    /// The region of each node that has one.
    regions: BTreeMap<NodeId, String>,
    /// The round-trip time between any two regions.
    region_rtt: Duration,
    /// The delays on all links of the nodes whose network is slow.
    delays: BTreeMap<NodeId, Delays>,
}

impl NetworkState {
    fn cuts(&self, from: NodeId, to: NodeId) -> impl Iterator<Item = Cut> {
        self.cuts.iter().filter(move |cut| (cut.0, cut.1) == (from, to)).map(|cut| cut.2)
    }

    fn region_latency(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        if self.regions.get(&from) == self.regions.get(&to) { None } else { Some(self.region_rtt / 2) }
    }
}

/// One proxy's view of the network.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    state: watch::Receiver<NetworkState>,
    /// The node behind the proxy.
    pub(crate) node: NodeId,
}

impl Network {
    /// Delays the requests and responses on all links of a node. `None` ends that.
    pub(crate) fn set_delays(&self, name: &str, delays: Option<Delays>) {
        let node = NodeId::from_name(name);
        self.0.send_modify(|state| match delays {
            Some(delays) => _ = state.delays.insert(node, delays),
            None => _ = state.delays.remove(&node),
        });
    }

    /// Adds a node, and returns the view for its proxy.
    pub(crate) fn register(&self, name: &str, addrs: NodeAddrs) -> Links {
        let node = NodeId::from_name(name);
        self.0.send_modify(|state| {
            state.nodes.insert(addrs.listen, node);
        });
        Links { state: self.0.subscribe(), node }
    }

    /// Creates a network in which a round trip between any two regions takes `region_rtt`.
    pub(crate) fn with_region_rtt(region_rtt: Duration) -> Network {
        Network(watch::Sender::new(NetworkState { region_rtt, ..NetworkState::default() }))
    }

    /// Puts a node in a region.
    pub(crate) fn set_region(&self, name: &str, region: &str) {
        self.0.send_modify(|state| {
            state.regions.insert(NodeId::from_name(name), region.to_owned());
        });
    }

    /// Cuts the link from one node to another. The link stays cut until each of its cuts is healed.
    pub fn cut(&self, from: &str, to: &str, cut: Cut) {
        self.0.send_modify(|state| state.cuts.push((NodeId::from_name(from), NodeId::from_name(to), cut)));
    }

    /// Undoes one call of [`Network::cut`] with the same arguments.
    pub fn heal(&self, from: &str, to: &str, cut: Cut) {
        let healed = (NodeId::from_name(from), NodeId::from_name(to), cut);
        self.0.send_modify(|state| {
            if let Some(index) = state.cuts.iter().position(|cut| *cut == healed) {
                state.cuts.swap_remove(index);
            }
        });
    }
}

impl Links {
    /// Returns the delays of a link if either end has a slow network.
    pub(crate) fn delays(&self, from: NodeId, to: NodeId) -> Option<Delays> {
        let state = self.state.borrow();
        state.delays.get(&from).or(state.delays.get(&to)).copied()
    }

    /// Returns how long a UDP packet from `source` takes to reach this node, or `None` if it is lost.
    pub(crate) fn udp_latency(&self, source: SocketAddr) -> Option<Duration> {
        let state = self.state.borrow();
        let Some(&from) = state.nodes.get(&source) else { return Some(Duration::ZERO) };
        if state.cuts(from, self.node).next().is_some() {
            return None;
        }
        Some(state.region_latency(from, self.node).unwrap_or_default())
    }

    /// Returns the one-way latency between the regions of two nodes, or `None` if they are in the same region.
    pub(crate) fn region_latency(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        self.state.borrow().region_latency(from, to)
    }

    /// Waits until TCP data can flow from one node to the other.
    pub(crate) async fn wait_until_open(&self, from: NodeId, to: NodeId) {
        // This fails only if the network has been dropped, and its cuts with it.
        let _ = self.state.clone().wait_for(|state| state.cuts(from, to).all(|cut| cut == Cut::UdpOnly)).await;
    }

    /// Waits until there is a [`Cut::Reset`] in either direction between this node and `peer`.
    pub(crate) async fn wait_for_reset(&self, peer: NodeId) {
        let is_reset = |state: &NetworkState| {
            state.cuts(peer, self.node).chain(state.cuts(self.node, peer)).any(|cut| cut == Cut::Reset)
        };
        if self.state.clone().wait_for(is_reset).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
