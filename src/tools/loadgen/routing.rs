//! Token-aware routing: which core of which node each request is sent to.
//!
//! The routes are a table, so that routing a request costs only the hash of its key and a lookup.

use std::net::SocketAddr;
use std::sync::Arc;

use sloop_wire::ring::Ring;
use sloop_wire::types::{CoreId, Key};

use crate::workload::KEY_BYTES;

/// What a connection leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) address: SocketAddr,
    /// `None` lets the node choose.
    pub(crate) core: Option<CoreId>,
}

/// The routes of all keys at one point in time.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Routes {
    pub(crate) ring: Ring,
    /// The cores that some request may be sent to.
    pub(crate) destinations: Vec<Destination>,
    pub(crate) partitions: Vec<Replicas>,
}

/// The live replicas of a partition, as indexes into [`Routes::destinations`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Replicas {
    pub(crate) nearest_first: Vec<usize>,
    pub(crate) proposer_first: Vec<usize>,
}

impl Routes {
    /// Returns the indexes of the destinations of a request, best first.
    pub(crate) fn route(&self, key: &[u8; KEY_BYTES], is_write: bool) -> &[usize] {
        let key = Key::new(key).expect("the key length is valid");
        let replicas = &self.partitions[usize::from(self.ring.partition(&key).0)];
        if is_write && key.is_linearizable() { &replicas.proposer_first } else { &replicas.nearest_first }
    }
}

#[expect(clippy::disallowed_types, reason = "the lock is held only to copy or replace a pointer")]
type SharedRoutes = std::sync::Mutex<Arc<Routes>>;

/// A handle to the latest routes of a cluster.
#[derive(Clone, Debug)]
pub struct Router(Arc<SharedRoutes>);

impl Router {
    pub(crate) fn new(routes: Routes) -> Router {
        Router(Arc::new(SharedRoutes::new(Arc::new(routes))))
    }

    /// Returns whether there is another handle than this one.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub(crate) fn update(&self, routes: Routes) {
        if routes != *self.routes() {
            *self.0.lock().expect("no thread panics with the lock") = Arc::new(routes);
        }
    }

    /// Returns the current routes. The pointer changes only when they do.
    pub(crate) fn routes(&self) -> Arc<Routes> {
        self.0.lock().expect("no thread panics with the lock").clone()
    }
}
