//! Requests in flight on one core: where each came from, and when a forwarded request is given up.

use std::collections::BTreeSet;
use std::rc::Rc;

use sloop_protocol::ids::RequestId;
use sloop_wire::frame::CorrelationId;
use sloop_wire::message::Outcome;
use sloop_wire::types::{CoreId, Instant};
use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};
use tokio::sync::oneshot;

use crate::fair::Tenant;
use crate::metrics::worker::{DeadlineClass, OperationKind};
use crate::net::inbound::Connection;

/// Where a request came from.
#[derive(Debug)]
pub enum Origin {
    /// A client, with the id of the request.
    Connection(Rc<Connection>, CorrelationId),
    /// Part of a batch, with its index.
    Gather(DefaultKey, usize),
    /// Another core, with the id that it uses.
    Core(CoreId, RequestId),
    Door(oneshot::Sender<Outcome>),
}

#[derive(Debug)]
pub struct Pending {
    pub origin: Origin,
    pub kind: OperationKind,
    /// How much time the client gives the request.
    pub class: DeadlineClass,
    pub begun: Instant,
    /// When this core gives up waiting for the core that the request was forwarded to.
    pub given_up: Option<Instant>,
    pub charge: Option<Charge>,
}

/// What a request holds of its tenant's shares.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    pub tenant: Tenant,
    pub bytes: usize,
    pub is_reading_page: bool,
}

/// All requests in flight on one core.
#[derive(Debug, Default)]
pub struct Requests {
    pending: SlotMap<DefaultKey, Pending>,
    /// Forwarded requests, by the time at which they are given up.
    forwarded: BTreeSet<(Instant, RequestId)>,
}

impl Requests {
    #[inline(always)]
    pub fn begin(&mut self, request: Pending) -> RequestId {
        let given_up = request.given_up;
        let id = RequestId(self.pending.insert(request).data().as_ffi());
        self.forwarded.extend(given_up.map(|until| (until, id)));
        id
    }

    #[inline(always)]
    pub fn end(&mut self, id: RequestId) -> Pending {
        let request = self.pending.remove(KeyData::from_ffi(id.0).into()).expect("a request ends once");
        if let Some(until) = request.given_up {
            self.forwarded.remove(&(until, id));
        }
        request
    }

    /// Returns the charge of a request in flight.
    pub fn charge_mut(&mut self, id: RequestId) -> &mut Option<Charge> {
        &mut self.pending[KeyData::from_ffi(id.0).into()].charge
    }

    pub fn contains(&self, id: RequestId) -> bool {
        self.pending.contains_key(KeyData::from_ffi(id.0).into())
    }

    /// A forwarded request whose time is over.
    pub fn overdue(&self, now: Instant) -> Option<RequestId> {
        self.forwarded.first().filter(|(until, _)| *until <= now).map(|(_, id)| *id)
    }

    pub fn len(&self) -> usize {
        self.pending.len()
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sloop_wire::message::Request;
    use sloop_wire::types::Key;

    use super::*;

    fn request(given_up: Option<u64>) -> Pending {
        let given_up = given_up.map(Instant);
        let kind = OperationKind::of(&Request::Siblings(Key::new("a").unwrap()));
        let class = DeadlineClass::of(Duration::ZERO);
        Pending {
            origin: Origin::Gather(DefaultKey::default(), 0),
            kind,
            class,
            begun: Instant(0),
            given_up,
            charge: None,
        }
    }

    #[test]
    fn a_number_that_has_ended_is_none_that_begins() {
        let mut requests = Requests::default();
        let first = requests.begin(request(None));
        requests.end(first);
        let second = requests.begin(request(None));
        assert!(first != second && requests.contains(second) && !requests.contains(first));
    }

    #[test]
    fn forwarded_requests_are_overdue_in_the_order_of_their_ends() {
        let mut requests = Requests::default();
        let late = requests.begin(request(Some(20)));
        let early = requests.begin(request(Some(10)));
        requests.begin(request(None));
        assert_eq!(requests.overdue(Instant(9)), None);
        for id in [early, late] {
            assert_eq!(requests.overdue(Instant(20)), Some(id));
            requests.end(id);
        }
        assert_eq!((requests.overdue(Instant(99)), requests.len()), (None, 1));
    }
}
