//! The parties between which a node divides its resources.

use sloop_wire::types::NodeId;

/// A party that competes for resources: usually all clients whose access tokens have the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenant(pub u64);

impl Tenant {
    /// The tenant of all clients if at most one access token name is configured. It has no competitors, so it need not
    /// leave headroom.
    pub const SOLE: Tenant = Tenant(0);

    /// The other nodes of the cluster.
    pub const PEERS: Tenant = Tenant(1);

    /// Clients that have not presented a valid access token.
    pub const UNAUTHENTICATED: Tenant = Tenant(2);

    /// Returns the tenant for an access token name. The result does not change when the tokens are reloaded.
    pub fn named(name: &str) -> Tenant {
        Tenant(seahash::hash(name.as_bytes()) | 1 << 63)
    }

    /// Returns the tenant of one other node, for a resource that the nodes compete for.
    pub const fn of_node(node: NodeId) -> Tenant {
        Tenant(node.0 | 1 << 63)
    }
}
