//! Cuts links between nodes. Each direction is a link of its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use sloop_wire::types::NodeId;
use tokio::sync::watch;

use super::addrs::NodeAddrs;

/// How a link is cut. Gossip is lost in both cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Connections stall, as after a cable is unplugged. Messages arrive when the link has healed.
    Stall,
    /// Connections break and new ones are refused, as by a firewall. The other direction of a connection breaks too.
    Reset,
}

/// The links between all nodes of a cluster.
#[derive(Debug, Default)]
pub struct Network(watch::Sender<NetworkState>);

#[derive(Clone, Debug, Default)]
struct NetworkState {
    /// Nodes by the address from which they send gossip.
    nodes: BTreeMap<SocketAddr, NodeId>,
    /// The cuts of each link, from the first node to the second one. Several faults can cut the same link.
    cuts: BTreeMap<(NodeId, NodeId), Vec<Cut>>,
}

/// The view of a proxy: the links to and from its node.
#[derive(Clone, Debug)]
pub(super) struct Links {
    state: watch::Receiver<NetworkState>,
    /// The node behind the proxy.
    pub(super) to: NodeId,
}

impl Network {
    /// Adds a node, which sends gossip from this place.
    pub(super) fn links(&self, name: &str, place: NodeAddrs) -> Links {
        let to = NodeId::from_name(name);
        self.0.send_modify(|state| {
            state.nodes.insert(place.node(), to);
        });
        Links { state: self.0.subscribe(), to }
    }

    /// Cuts the link from one node to another. Several cuts of a link add up.
    pub fn cut(&self, from: &str, to: &str, cut: Cut) {
        let link = (NodeId::from_name(from), NodeId::from_name(to));
        self.0.send_modify(|state| state.cuts.entry(link).or_default().push(cut));
    }

    /// Removes one such cut.
    pub fn heal(&self, from: &str, to: &str, cut: Cut) {
        let link = (NodeId::from_name(from), NodeId::from_name(to));
        self.0.send_modify(|state| {
            let Some(cuts) = state.cuts.get_mut(&link) else { return };
            if let Some(at) = cuts.iter().position(|one| *one == cut) {
                cuts.remove(at);
            }
            if cuts.is_empty() {
                state.cuts.remove(&link);
            }
        });
    }
}

impl Links {
    /// Whether gossip from this address arrives.
    pub(super) fn accepts_from(&self, from: SocketAddr) -> bool {
        let state = self.state.borrow();
        state.nodes.get(&from).is_none_or(|from| !state.cuts.contains_key(&(*from, self.to)))
    }

    /// Waits until the link between two nodes is not cut.
    pub(super) async fn wait_until_open(&self, from: NodeId, to: NodeId) {
        // An error means that the network was dropped: then no link is cut.
        let _ = self.state.clone().wait_for(|state| !state.cuts.contains_key(&(from, to))).await;
    }

    /// Waits until a [`Cut::Reset`] breaks connections with another node.
    pub(super) async fn wait_for_reset(&self, other: NodeId) {
        let links = [(other, self.to), (self.to, other)];
        let is_reset = |state: &NetworkState| {
            links.iter().filter_map(|link| state.cuts.get(link)).flatten().any(|cut| *cut == Cut::Reset)
        };
        if self.state.clone().wait_for(is_reset).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
