//! Keeps an unencrypted token inside a tunnel.
//!
//! Nodes advertise the addresses that they have on their own network. If a client reaches them through a tunnel, these
//! addresses belong to other programs on the client's network or machine, and a handshake would give them the token.

use std::net::{Ipv4Addr, SocketAddr};

use sloop_wire::message::RingNode;

use super::config::ClientConfig;
use super::failover::{race, resolve};

/// The advertised addresses that a client may dial.
#[derive(Clone, Debug, Default)]
pub struct Reach {
    /// The addresses of the seed nodes, if they may be tunnels and there is a token to protect.
    local_seeds: Option<Vec<SocketAddr>>,
}

impl Reach {
    /// Returns the reach of a client that sends a token without TLS to these seed nodes. Any other client has the
    /// default, which is unlimited.
    pub fn of_unencrypted_token(seeds: Vec<SocketAddr>) -> Reach {
        Reach { local_seeds: seeds.iter().all(is_local).then_some(seeds) }
    }

    /// Returns the reach of a client whose first connection went to `first`. A name that cannot be resolved does not
    /// count as a remote seed node.
    pub(super) async fn of(config: &ClientConfig, first: SocketAddr) -> Reach {
        #[cfg(feature = "tls")]
        if config.tls.is_some() {
            return Reach::default();
        }
        if config.token.as_bytes().is_empty() || !is_local(&first) {
            return Reach::default();
        }
        // The first remote address settles it, so that one slow lookup does not delay the client.
        let lookups = config.nodes.iter().map(|node| {
            let lookup = resolve(node, config.lookup_timeout);
            async move {
                let addresses = lookup.await.unwrap_or_default();
                if addresses.iter().all(is_local) { Err(addresses) } else { Ok(()) }
            }
        });
        match race(Vec::from_iter(lookups)).await {
            Ok(()) => Reach::default(),
            Err(addresses) => Reach::of_unencrypted_token(addresses.concat()),
        }
    }

    /// Returns whether the client may dial one of the `nodes` of a ring at its address. With only local seed nodes, it
    /// dials local addresses at most, and those only if a node advertises a seed's, which shows that it is no tunnel.
    pub(super) fn allows(&self, node: &RingNode, nodes: &[RingNode]) -> bool {
        let Some(seeds) = &self.local_seeds else { return true };
        is_local(&node.address) && nodes.iter().any(|node| seeds.contains(&node.address))
    }

    /// Replaces the addresses that the client may not dial by [unroutable](crate::ring::is_unroutable) ones.
    pub fn restrict(&self, nodes: &mut [RingNode]) {
        let allowed = Vec::from_iter(nodes.iter().map(|node| self.allows(node, nodes)));
        for (node, is_allowed) in nodes.iter_mut().zip(allowed) {
            if !is_allowed {
                node.address = (Ipv4Addr::UNSPECIFIED, 0).into();
            }
        }
    }
}

/// Returns whether a connection to the address stays on this machine's loopback interface.
fn is_local(address: &SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    ip.is_loopback() || ip.is_unspecified()
}

#[cfg(test)]
mod tests {
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::NodeId;

    use super::*;
    use crate::ring::is_unroutable;

    /// Returns which of the advertised addresses the client may dial.
    async fn dialed(seeds: &str, token: &str, advertised: [&str; 2]) -> [bool; 2] {
        let mut config = ClientConfig::new(seeds);
        config.set_token(token).unwrap();
        let mut nodes = advertised.map(|address| RingNode {
            id: NodeId::from_name(address),
            name: address.into(),
            address: address.parse().unwrap(),
            shard_map: ShardMap { count: 1, salt: 0 },
            is_up: true,
        });
        Reach::of(&config, "127.0.0.1:1".parse().unwrap()).await.restrict(&mut nodes);
        nodes.map(|node| !is_unroutable(node.address))
    }

    #[tokio::test]
    async fn token_stays_in_a_tunnel() {
        let private = ["10.8.0.1:7600", "10.8.0.2:7600"];
        for seeds in ["127.0.0.1:7600", "localhost:9000", "[::1]:1,127.0.0.2:1", "0.0.0.0:1", "[::ffff:127.0.0.1]:1"] {
            assert_eq!(dialed(seeds, "secret", private).await, [false; 2], "{seeds}");
        }
        assert_eq!(dialed("127.0.0.1:9000", "secret", ["127.0.0.1:7600", "127.0.0.1:7610"]).await, [false; 2]);
        assert_eq!(dialed("127.0.0.1:7600", "secret", ["127.0.0.1:7600", private[1]]).await, [true, false]);
    }

    #[tokio::test]
    async fn remote_seed_counts_although_its_name_does_not_resolve_again() {
        // An address without a port fails before any name server is asked.
        let mut config = ClientConfig::new("127.0.0.1:1");
        config.nodes = vec!["db".to_owned()];
        config.set_token("secret").unwrap();
        assert_eq!(Reach::of(&config, "10.8.0.1:7600".parse().unwrap()).await.local_seeds, None);
    }

    #[tokio::test]
    async fn other_clients_dial_every_node() {
        let private = ["10.8.0.1:7600", "10.8.0.2:7600"];
        assert_eq!(dialed("127.0.0.1:9000", "", private).await, [true; 2]);
        assert_eq!(dialed("127.0.0.1:9000,10.8.0.1:7600", "secret", private).await, [true; 2]);
        assert_eq!(dialed("localhost:7600", "secret", ["127.0.0.1:7600", "127.0.0.1:7610"]).await, [true; 2]);
    }
}
