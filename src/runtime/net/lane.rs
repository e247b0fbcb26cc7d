//! The two TCP connections of a link. TCP delivers in order, so a small request would wait for seconds behind a large
//! value on a slow network. Bulk data therefore has a connection of its own.

use sloop_replication::peer::{PeerResponse, Traffic};
use sloop_wire::response::{self, outcome_bytes};

/// Maximum payload of a message on [`Lane::Requests`], in bytes. It takes 3 ms at 100 Mbit/s, and the receiver reads
/// it without waiting for a memory reservation.
const MAX_SMALL_BYTES: usize = 32 * 1024;

/// One of the two connections of a link. Messages on different lanes overtake each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Small messages on behalf of clients, comparisons and garbage collection.
    Requests,
    /// Hints, repairs, transfers and all large messages.
    Bulk,
}

impl Lane {
    /// The lanes in the order of their indexes.
    pub const ALL: [Lane; 2] = [Lane::Requests, Lane::Bulk];

    /// Returns the lane for a request of this kind and size.
    pub fn of_request(traffic: Traffic, bytes: usize) -> Lane {
        match traffic {
            Traffic::Request | Traffic::Check => Lane::of_size(bytes),
            Traffic::Hint | Traffic::Repair | Traffic::Transfer => Lane::Bulk,
        }
    }

    /// Returns the lane for a message with a payload of this size.
    pub fn of_size(bytes: usize) -> Lane {
        if bytes > MAX_SMALL_BYTES { Lane::Bulk } else { Lane::Requests }
    }

    /// Returns the lane that a response needs. A small one returns on the lane of its request.
    pub fn of_response(response: &PeerResponse) -> Lane {
        let other_bytes = match response {
            PeerResponse::Digests(digests) => size_of_val(&digests[..]),
            PeerResponse::Acceptors(states) => size_of_val(&states[..]),
            PeerResponse::Rewound { digests, .. } => size_of_val(&digests[..]),
            PeerResponse::Page(page) => page.entries.iter().map(|(key, _)| key.as_bytes().len()).sum(),
            PeerResponse::Outcome(outcome) => return Lane::of_size(outcome_bytes(outcome)),
            _ => 0,
        };
        Lane::of_size(value_bytes(response) + other_bytes)
    }

    pub fn index(self) -> usize {
        self as usize
    }

    #[must_use]
    pub fn other(self) -> Lane {
        match self {
            Lane::Requests => Lane::Bulk,
            Lane::Bulk => Lane::Requests,
        }
    }
}

/// Returns the total size of the values in a response, in bytes.
pub fn value_bytes(response: &PeerResponse) -> usize {
    match response {
        PeerResponse::Stored | PeerResponse::Ack | PeerResponse::DigestMatch => 0,
        PeerResponse::Outbid(_) | PeerResponse::Rejected(_) | PeerResponse::Backlog(_) => 0,
        PeerResponse::Digests(_) | PeerResponse::Rewound { .. } | PeerResponse::Gc(_) | PeerResponse::Wanted(_) => 0,
        PeerResponse::Page(page) => page.entries.iter().map(|(_, versions)| versions.bytes()).sum(),
        PeerResponse::Acceptors(_) | PeerResponse::PerReplica(_) | PeerResponse::Gathered(_) => 0,
        PeerResponse::Pulled(page) => page.entries.bytes(),
        PeerResponse::Changes { page, .. } => {
            let blocks = page.iter().flat_map(|page| &page.blocks);
            blocks.flat_map(|block| &block.keys).map(|key| key.as_bytes().len()).sum()
        }
        PeerResponse::Versions(versions) | PeerResponse::Promise { register: versions, .. } => {
            versions.as_ref().map_or(0, |versions| versions.bytes())
        }
        PeerResponse::Replaced { versions: set, .. } => set.bytes(),
        PeerResponse::Outcome(outcome) => response::value_bytes(outcome),
    }
}
