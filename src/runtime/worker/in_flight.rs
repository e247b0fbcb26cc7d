//! The client requests in flight on one worker, and the timeouts of those that it has forwarded to another worker.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use sloop_replication::ids::RequestId;
use sloop_replication::io::arrival::SentAt;
use sloop_replication::io::tenant::Tenant;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::types::{CoreId, Instant, Key};
use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};
use tokio::sync::oneshot;

use super::mailbox::HttpClient;
use crate::metrics::worker::{DeadlineClass, OperationKind};
use crate::net::inbound::{Connection, RequestTag};

/// The source of a request, which is where its response goes.
#[derive(Debug)]
pub enum Origin {
    /// A client of the binary protocol.
    Binary(Rc<Connection>, RequestTag),
    /// A Redis session, with the request's position in its pipeline.
    Redis(Rc<Connection>, u64),
    /// An item of a batch, with its index.
    Batch(DefaultKey, usize),
    /// Another worker, with that worker's id for the request.
    Worker(CoreId, RequestId),
    /// A front-end thread, which serves HTTP.
    Control(oneshot::Sender<Outcome>, Option<Arc<HttpClient>>),
}

#[derive(Debug)]
pub struct InFlight {
    pub origin: Origin,
    pub kind: OperationKind,
    pub class: DeadlineClass,
    /// The key, unless the request is a listing.
    pub key: Option<Key>,
    pub started_at: Instant,
    /// When this attempt was sent, and when the first one was.
    pub sent: SentAt,
    pub first_sent: SentAt,
    /// Whether the client has asked to wait until the key is absent.
    pub may_wait: bool,
    /// Whether the request's latency counts in this worker's load sample.
    pub is_sampled: bool,
    /// The deadline of the request, if it was forwarded to another worker.
    pub forward_deadline: Option<Instant>,
    pub charge: Option<Charge>,
}

/// The resources that admission control has charged to a request's tenant.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    pub tenant: Tenant,
    pub bytes: usize,
    pub is_reading_page: bool,
}

/// A write of a linearizable key, which stops if its client gives up.
#[derive(Clone, Copy, Debug)]
pub struct Withdrawable {
    /// The worker that serves it.
    pub core: CoreId,
    pub tenant: Tenant,
}

/// All requests in flight on one worker.
#[derive(Debug, Default)]
pub struct InFlightRequests {
    all: SlotMap<DefaultKey, InFlight>,
    /// Forwarded requests, ordered by deadline.
    forwarded_by_deadline: BTreeSet<(Instant, RequestId)>,
    /// The writes that have not been withdrawn.
    withdrawable: BTreeMap<RequestId, Withdrawable>,
}

impl InFlightRequests {
    #[inline(always)]
    pub fn insert(&mut self, request: InFlight) -> RequestId {
        let forward_deadline = request.forward_deadline;
        let id = RequestId(self.all.insert(request).data().as_ffi());
        if let Some(deadline) = forward_deadline {
            self.forwarded_by_deadline.insert((deadline, id));
        }
        id
    }

    #[inline(always)]
    pub fn remove(&mut self, id: RequestId) -> InFlight {
        let request = self.all.remove(KeyData::from_ffi(id.0).into()).expect("a request completes once");
        self.withdrawable.remove(&id);
        if let Some(deadline) = request.forward_deadline {
            self.forwarded_by_deadline.remove(&(deadline, id));
        }
        request
    }

    /// Marks a request in flight as withdrawable, if it writes a linearizable key. `core` serves it.
    #[inline]
    pub fn mark_withdrawable(&mut self, id: RequestId, request: &Request, core: CoreId, tenant: Tenant) {
        if request.is_write() && request.key().is_some_and(Key::is_linearizable) {
            self.withdrawable.insert(id, Withdrawable { core, tenant });
        }
    }

    /// Unmarks and returns the withdrawable writes that match. They stay in flight.
    pub fn take_withdrawable(&mut self, predicate: impl Fn(&InFlight) -> bool) -> Vec<(RequestId, Withdrawable)> {
        let request = |id: &RequestId| &self.all[KeyData::from_ffi(id.0).into()];
        self.withdrawable.extract_if(.., |id, _| predicate(request(id))).collect()
    }

    /// Returns the charge of a request in flight.
    pub fn charge_mut(&mut self, id: RequestId) -> &mut Option<Charge> {
        &mut self.all[KeyData::from_ffi(id.0).into()].charge
    }

    pub fn contains(&self, id: RequestId) -> bool {
        self.all.contains_key(KeyData::from_ffi(id.0).into())
    }

    /// Returns the oldest forwarded request that has timed out.
    pub fn next_expired(&self, now: Instant) -> Option<RequestId> {
        self.forwarded_by_deadline.first().filter(|(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sloop_wire::message::Request;
    use sloop_wire::types::Key;

    use super::*;

    fn request(forward_deadline: Option<u64>) -> InFlight {
        InFlight {
            origin: Origin::Batch(DefaultKey::default(), 0),
            kind: OperationKind::of(&Request::Siblings(Key::new("a").unwrap())),
            class: DeadlineClass::of(Duration::ZERO),
            key: None,
            started_at: Instant(0),
            sent: SentAt::before(Instant(0), Duration::ZERO),
            first_sent: SentAt::before(Instant(0), Duration::ZERO),
            may_wait: false,
            is_sampled: false,
            forward_deadline: forward_deadline.map(Instant),
            charge: None,
        }
    }

    #[test]
    fn ids_are_not_reused() {
        let mut requests = InFlightRequests::default();
        let first = requests.insert(request(None));
        requests.remove(first);
        let second = requests.insert(request(None));
        assert!(first != second && requests.contains(second) && !requests.contains(first));
    }

    #[test]
    fn forwarded_requests_expire_in_deadline_order() {
        let mut requests = InFlightRequests::default();
        let late = requests.insert(request(Some(20)));
        let early = requests.insert(request(Some(10)));
        requests.insert(request(None));
        assert_eq!(requests.next_expired(Instant(9)), None);
        for id in [early, late] {
            assert_eq!(requests.next_expired(Instant(20)), Some(id));
            requests.remove(id);
        }
        assert_eq!((requests.next_expired(Instant(99)), requests.len()), (None, 1));
    }
}
