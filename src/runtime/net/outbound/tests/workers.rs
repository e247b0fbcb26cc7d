//! Tests of a worker that serves peer requests, which are sent by the test or by a second worker.

use sloop_replication::codec::peer::{decode_peer_response, encode_peer_request};
use sloop_replication::ids::TicketId;
use sloop_replication::io::arrival::Arrival;
use sloop_replication::peer::{Compare, Rejection, TreeLevel};
use sloop_wire::message::{ClientRequest, ClientResponse, Get, Request, RequestOptions, SendTime};

use super::*;
use crate::fixtures::{encode, pings, put, ring};
use crate::net::auth::TokenHash;
use crate::net::inbound::Caller;
use crate::worker::mailbox::WorkerMessage;

/// A worker that sends requests, and one that responds to them.
pub(super) struct Pair {
    pub(super) requester: TestWorker,
    pub(super) responder: TestWorker,
}

fn fetch_of(core: CoreId) -> PeerRequest {
    PeerRequest::Fetch(Fetch { key: key_of(core), known: Some(9), before_write: None })
}

fn forward(request: Request) -> PeerRequest {
    PeerRequest::Forward(Box::new(request))
}

impl TestWorker {
    /// Accepts a connection from `node-b`, whose end the test controls.
    fn peer(&mut self) -> TestSocket {
        self.accept(peer_caller(node_b()))
    }

    /// Runs the worker until `count` peer requests have arrived, and returns their tickets.
    fn receive_requests(&mut self, count: usize) -> Vec<TicketId> {
        let mut tickets = vec![];
        self.run_until("all requests arrive", |node| {
            tickets.extend(node.take_requests().into_iter().map(|(ticket, ..)| ticket));
            tickets.len() >= count
        });
        tickets
    }

    /// Returns the peer requests that have arrived since the last call.
    pub(super) fn take_requests(&mut self) -> Vec<(TicketId, SenderState, PeerRequest, Instant)> {
        let request = |input| match input {
            Input::PeerRequest { ticket, sender, request, arrival } => {
                Some((ticket, sender, request, arrival.deadline))
            }
            _ => None,
        };
        self.take_inputs().into_iter().filter_map(request).collect()
    }

    pub(super) fn respond(&mut self, ticket: TicketId, response: PeerResponse) {
        self.worker.refresh_clock();
        self.worker.perform_all([Effect::PeerResponse { ticket, response, is_saturated: false }]);
    }
}

impl TestSocket {
    fn request(&mut self, id: u64, request: &PeerRequest) {
        let mut out = BytesMut::new();
        encode_peer_request(&mut out, CorrelationId(id), SENDER, 1_500, request).unwrap();
        self.write(&out);
    }

    /// Runs the worker until this peer has read a response, and returns it.
    fn response(&mut self, node: &mut TestWorker) -> (u64, Result<PeerResponse, ServerError>) {
        let mut response = None;
        node.run_until("a response arrives", |_| {
            response =
                self.read_frame(MAX_PEER_FRAME_BYTES, |frame| (frame.id.0, decode_peer_response(frame).unwrap()));
            response.is_some()
        });
        response.unwrap()
    }
}

impl Pair {
    pub(super) fn new() -> Pair {
        let mut requester = TestWorker::new().intercepting();
        let mut responder = TestWorker::new().intercepting();
        requester.set_members(&[("node-b", unused_address(), ONE_CORE)]);
        let dial_request = requester.dial_request();
        let sockets = Lane::ALL.map(|_| responder.accept(peer_caller(NodeId::from_name("node-a"))).socket);
        requester.complete_dial(&dial_request, sockets);
        requester.take_inputs();
        Pair { requester, responder }
    }

    pub(super) fn run_until(&mut self, expected: &str, mut condition: impl FnMut(&mut Pair) -> bool) {
        let started_at = self.requester.worker.instant();
        while !condition(self) {
            self.requester.run_once();
            self.responder.run_once();
            assert!(self.requester.worker.instant().since(started_at) < TIMEOUT, "{expected}");
        }
    }
}

#[test]
fn workers_exchange_requests_and_responses() {
    let mut pair = Pair::new();
    let partition = ring().partition(&key_of(CoreId(0)));
    pair.requester.worker.refresh_clock();
    let deadline = pair.requester.worker.instant() + Duration::from_secs(2);
    let sent: Vec<PeerRequest> = (0..1_000).map(|n| if n % 2 == 0 { merge(10) } else { fetch_of(CoreId(0)) }).collect();
    let effects = sent.iter().cloned().zip(1..).map(|(request, id)| Effect::PeerRequest {
        to: node_b(),
        partition,
        id: PeerRequestId(id),
        sender: SENDER,
        request,
        traffic: Traffic::Request,
        deadline,
    });
    pair.requester.worker.perform_all(effects);

    let mut requests = vec![];
    pair.run_until("all requests arrive", |pair| {
        requests.extend(pair.responder.take_requests());
        sent.len() <= requests.len()
    });
    let received = requests.iter().map(|(_, sender, request, _)| (sender, request));
    assert!(received.eq(sent.iter().map(|request| (&SENDER, request))));
    let latest = pair.responder.worker.instant() + Duration::from_secs(2);
    assert!(requests.iter().all(|(.., deadline)| *deadline <= latest));

    for (i, (ticket, ..)) in requests.iter().enumerate().rev() {
        pair.responder.respond(*ticket, if i % 2 == 0 { PeerResponse::Stored } else { PeerResponse::DigestMatch });
    }
    let mut completed = vec![];
    pair.run_until("all requests complete", |pair| {
        completed.extend(pair.requester.take_completions());
        sent.len() <= completed.len()
    });
    completed.sort_by_key(|(id, _)| *id);
    let expected = |id: u64| (id, Ok(if id % 2 == 1 { PeerResponse::Stored } else { PeerResponse::DigestMatch }));
    assert_eq!(completed, (1..=1_000).map(expected).collect::<Vec<_>>());
    assert!(!pair.responder.worker.is_busy());
}

#[test]
fn response_to_disconnected_peer_is_discarded() {
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    peer.request(1, &fetch_of(CoreId(0)));
    let tickets = node.receive_requests(1);
    assert!(node.worker.is_busy());
    rustix::net::sockopt::set_socket_linger(&peer.socket, Some(Duration::ZERO)).unwrap();
    drop(peer);
    node.run_until("the connection is removed", |node| node.connections.iter().count() == 0);
    node.respond(tickets[0], PeerResponse::DigestMatch);
    assert!(!node.worker.is_busy() && !node.worker.is_response_memory_full(Tenant::PEERS));
}

#[test]
fn client_and_peer_protocols_do_not_mix() {
    let mut node = TestWorker::new().intercepting();
    let mut client = node.accept(Caller::Client(TokenHash::default()));
    client.request(1, &fetch_of(CoreId(0)));
    let mut response = None;
    node.run_until("a response arrives", |_| {
        response = client.read_response();
        response.is_some()
    });
    assert!(matches!(response, Some((_, ClientResponse::Single(Err(ServerError::Malformed { .. }))))), "{response:?}");

    let mut peer = node.peer();
    peer.send(pings(1..=1));
    assert!(matches!(peer.response(&mut node), (1, Err(ServerError::Malformed { .. }))));
    peer.request(2, &fetch_of(CoreId(0)));
    node.receive_requests(1);
}

#[test]
fn protocol_violation_closes_peer_connection() {
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    peer.write(&[255; 64]);
    assert!(matches!(peer.response(&mut node), (0, Err(ServerError::Malformed { .. }))));
    node.run_until("the connection is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn request_for_another_core_is_relayed() {
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    peer.request(1, &fetch_of(CoreId(1)));
    node.run_until("the request is relayed", |node| !node.other.is_empty());
    let WorkerMessage::Relay { from, ticket, sender, request, .. } = node.other.recv().unwrap() else { panic!() };
    assert_eq!((from, sender, request), (CoreId(0), SENDER, fetch_of(CoreId(1))));

    node.worker.on_message(WorkerMessage::RelayResponse { ticket, response: found(10), is_saturated: false });
    assert_eq!(peer.response(&mut node), (1, Ok(found(10))));
    assert!(node.take_requests().is_empty() && !node.worker.is_busy());
}

/// A request for another core expires, whereas a large value may take any time to reach another node.
#[test]
fn request_for_another_node_stays_on_its_core() {
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    let partitions = [ring().partition(&key_of(CoreId(1)))].into();
    let compare = PeerRequest::Compare(Compare { partitions, level: TreeLevel::Root, digest: 0, cutoff: None });
    peer.request(1, &PeerRequest::Relay(NodeId(7), Box::new(compare)));
    node.run_until("the request arrives", |node| !node.other.is_empty() || !node.take_requests().is_empty());
    assert!(node.other.is_empty());
}

#[test]
fn relayed_request_is_answered_through_its_relay() {
    let mut node = TestWorker::new().intercepting();
    let (from, arrival) = (CoreId(1), Arrival::fresh(node.worker.instant(), TIMEOUT));
    node.worker.on_message(WorkerMessage::Relay {
        from,
        ticket: TicketId(7),
        sender: SENDER,
        request: fetch(),
        arrival,
    });
    let tickets = node.receive_requests(1);
    node.respond(tickets[0], found(10));
    let message = node.other.try_recv().unwrap();
    assert!(
        matches!(message, WorkerMessage::RelayResponse { ticket: TicketId(7), response, .. } if response == found(10))
    );
}

#[test]
fn abandoned_forward_is_not_started_after_its_relay() {
    let mut node = TestWorker::new().intercepting();
    let send_time = Some(SendTime { sent_at_ms: 0, max_delay_ms: 250 });
    let options = RequestOptions { timeout_ms: 30_000, send_time, ..RequestOptions::default() };
    let request = PeerRequest::Forward(Box::new(Request::Get(Get { options, ..Get::new(key_of(CoreId(0))) })));
    // The request has waited for 10 of its 30 s.
    let arrival = Arrival::of_peer_request(node.worker.instant(), &request, 0, |_| Duration::from_secs(10));
    let ticket = TicketId(7);
    node.worker.on_message(WorkerMessage::Relay { from: CoreId(1), ticket, sender: SENDER, request, arrival });
    let WorkerMessage::RelayResponse { response, .. } = node.other.try_recv().unwrap() else { panic!() };
    assert_eq!(response, PeerResponse::Rejected(Rejection::Timeout));
}

#[test]
fn request_for_stuck_core_times_out_once() {
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    let mut out = BytesMut::new();
    encode_peer_request(&mut out, CorrelationId(1), SENDER, 1, &fetch_of(CoreId(1))).unwrap();
    peer.write(&out);
    node.run_until("the request times out", |node| {
        node.connections.tick(&mut node.worker);
        !node.other.is_empty() && node.connections.iter().all(|connection| connection.is_idle())
    });
    assert_eq!(peer.response(&mut node), (1, Ok(PeerResponse::Rejected(Rejection::Timeout))));

    let WorkerMessage::Relay { ticket, .. } = node.other.recv().unwrap() else { panic!() };
    node.worker.on_message(WorkerMessage::RelayResponse { ticket, response: found(10), is_saturated: false });
    assert!(!node.worker.has_pending_output() && !node.worker.is_busy());
}

#[test]
fn failed_or_stopping_worker_rejects_peer_requests() {
    let get = || Request::Get(Get::new(key_of(CoreId(0))));
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    let intercepted_inputs = node.worker.intercepted_inputs.take();
    node.worker.on_write_failed(5);
    peer.request(1, &merge(10));
    assert_eq!(peer.response(&mut node), (1, Ok(PeerResponse::Rejected(Rejection::WalFailed))));
    node.worker.intercepted_inputs = intercepted_inputs;
    peer.request(2, &fetch_of(CoreId(0)));
    peer.request(3, &forward(get()));
    let tickets = node.receive_requests(2);

    node.worker.on_message(WorkerMessage::Drain);
    for (id, request) in [(4, fetch_of(CoreId(0))), (5, merge(10)), (6, forward(get()))] {
        peer.request(id, &request);
        assert_eq!(peer.response(&mut node), (id, Ok(PeerResponse::Rejected(Rejection::ShuttingDown))));
    }
    assert!(node.take_requests().is_empty());
    node.respond(tickets[0], PeerResponse::DigestMatch);
    assert_eq!(peer.response(&mut node), (2, Ok(PeerResponse::DigestMatch)), "a request in flight still completes");
}

#[test]
fn full_response_memory_rejects_large_peer_reads() {
    let mut node = TestWorker::new().intercepting();
    let mut slow_reader = node.peer();
    let mut peer = node.peer();
    for id in 1..=60 {
        slow_reader.request(id, &fetch_of(CoreId(0)));
    }
    for ticket in node.receive_requests(60) {
        node.respond(ticket, found(1_000_000));
    }
    assert!(node.worker.is_response_memory_full(Tenant::PEERS));

    peer.request(1, &fetch_of(CoreId(0)));
    peer.request(2, &fetch_of(CoreId(0)));
    let tickets = node.receive_requests(2);
    node.respond(tickets[0], found(1_000_000));
    node.respond(tickets[1], found(100));
    assert_eq!(peer.response(&mut node), (1, Ok(PeerResponse::Rejected(Rejection::Overloaded))));
    assert_eq!(peer.response(&mut node), (2, Ok(found(100))));
}

#[test]
fn slow_clients_do_not_block_peer_requests() {
    let mut node = TestWorker::with_request_memory(100_000).intercepting();
    let mut client = node.accept(Caller::Client(TokenHash::default()));
    let put = ClientRequest::Single(Request::Put(put(key_of(CoreId(0)), vec![0; 90_000])));
    client.write(&encode([(1, put)])[..1_000]);
    node.run_until("the client holds all request memory", |node| {
        node.connections.iter().any(|client| client.has_reservation())
    });

    let mut peer = node.peer();
    peer.request(1, &merge(90_000));
    node.receive_requests(1);
}

#[test]
fn peer_times_out_only_within_a_frame() {
    let mut node = TestWorker::new().intercepting();
    let mut peer = node.peer();
    let mut out = BytesMut::new();
    encode_peer_request(&mut out, CorrelationId(1), SENDER, 1_500, &merge(10)).unwrap();
    node.run_once();
    let times_out = |node: &TestWorker, after| {
        let now = node.worker.instant() + Duration::from_secs(after);
        node.connections.iter().any(|peer| peer.has_timed_out(now, Duration::from_secs(1), false))
    };
    assert!(!times_out(&node, 100_000), "peers have no idle timeout");

    peer.write(&out[..20]);
    node.run_until("the partial frame is read", |node| times_out(node, 6));
    assert!(!times_out(&node, 4));
    peer.write(&out[20..]);
    node.receive_requests(1);
    assert!(!times_out(&node, 100_000));
}
