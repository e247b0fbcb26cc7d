//! Tests of a worker that serves peer requests, from the test or from a second worker.

use sloop_protocol::codec::peer::{decode_peer_response, encode_peer_request};
use sloop_protocol::ids::TicketId;
use sloop_protocol::peer::{Rejection, Traffic};
use sloop_wire::message::{ClientRequest, ClientResponse, Get, Request, RequestOptions, ServerError};
use sloop_wire::{decode_response, encode_request};

use super::*;
use crate::fair::Tenant;
use crate::fixtures::{CORES, key_of, ring};
use crate::net::auth::TokenHash;
use crate::net::dial;
use crate::net::inbound::{Accepted, Caller};
use crate::worker::mailbox::WorkerMessage;

/// A worker that sends requests, and one that responds to them.
struct Pair {
    requester: Harness,
    responder: Harness,
}

fn fetch_of(core: CoreId) -> PeerRequest {
    PeerRequest::Fetch { key: key_of(core), known: Some(9) }
}

fn merge() -> PeerRequest {
    let PeerRequest::Merge(merge) = large(10) else { unreachable!() };
    PeerRequest::Merge(Merge { key: key_of(CoreId(0)), ..merge })
}

fn forward(request: Request) -> PeerRequest {
    PeerRequest::Forward(Box::new(request))
}

impl Harness {
    fn accept(&mut self, caller: Caller) -> TcpStream {
        let (socket, arrival) = accepted();
        self.connections.register(self.world.worker.instant(), Accepted { caller, ..arrival }).unwrap();
        socket
    }

    /// A connection of a peer that is the test.
    fn peer(&mut self) -> Peer {
        let socket = self.accept(Caller::Peer(node_b()));
        socket.set_nonblocking(true).unwrap();
        Peer { socket, read: BytesMut::new() }
    }

    /// Returns the peer requests that have arrived since the last call.
    fn take_requests(&mut self) -> Vec<(TicketId, SenderState, PeerRequest, Instant)> {
        let request = |input| match input {
            Input::PeerRequest { ticket, sender, request, deadline } => Some((ticket, sender, request, deadline)),
            _ => None,
        };
        self.take_inputs().into_iter().filter_map(request).collect()
    }

    fn respond(&mut self, ticket: TicketId, response: PeerResponse) {
        self.world.worker.refresh_clock();
        self.world.worker.perform_all([Effect::PeerResponse { ticket, response }]);
    }
}

impl Peer {
    fn request(&mut self, id: u64, request: &PeerRequest) {
        let mut out = BytesMut::new();
        encode_peer_request(&mut out, CorrelationId(id), SENDER, 1_500, request).unwrap();
        self.write(&out);
    }

    /// Runs the worker until this peer has read a response, and returns it.
    fn response(&mut self, here: &mut Harness) -> (u64, Result<PeerResponse, ServerError>) {
        let mut response = None;
        here.run_until("a response arrives", |_| {
            let mut bytes = vec![0; 64 * 1024];
            if let Ok(read) = self.socket.read(&mut bytes) {
                self.read.extend_from_slice(&bytes[..read]);
            }
            let read = |frame: Frame<'_>| (frame.id.0, decode_peer_response(frame).unwrap());
            response = next_frame(&mut self.read, MAX_PEER_FRAME_BYTES, read).unwrap();
            response.is_some()
        });
        response.unwrap()
    }
}

impl Pair {
    fn new() -> Pair {
        let (mut requester, mut responder) = (Harness::new(), Harness::new());
        requester.set_members(&[("node-b", unused_address(), CORES)]);
        for _ in 0..CORES.count {
            let dial_request = requester.dial_request();
            if dial_request.core != CoreId(0) {
                continue;
            }
            let socket = responder.accept(Caller::Peer(NodeId::from_name("node-a")));
            let line = dial::Dialed { socket, tls: None, leftover: Bytes::new(), max_in_flight: 4_096, version: 1 };
            requester.connections.on_dialed(
                &mut requester.world.worker,
                (dial_request.node, dial_request.core),
                dial_request.attempt,
                Some(line),
            );
        }
        requester.take_inputs();
        Pair { requester, responder }
    }

    fn run_until(&mut self, what: &str, mut is_so: impl FnMut(&mut Pair) -> bool) {
        let begun = self.requester.world.worker.instant();
        while !is_so(self) {
            self.requester.run_once();
            self.responder.run_once();
            assert!(self.requester.world.worker.instant().since(begun) < TIMEOUT, "{what}");
        }
    }
}

#[test]
fn workers_exchange_requests_and_responses() {
    let mut two = Pair::new();
    let partition = ring().partition(&key_of(CoreId(0)));
    two.requester.world.worker.refresh_clock();
    let deadline = two.requester.world.worker.instant() + Duration::from_secs(2);
    let sent: Vec<PeerRequest> = (0..1_000).map(|n| if n % 2 == 0 { merge() } else { fetch_of(CoreId(0)) }).collect();
    let effects = sent.iter().cloned().zip(1..).map(|(request, id)| Effect::PeerRequest {
        to: node_b(),
        partition,
        id: PeerRequestId(id),
        sender: SENDER,
        request,
        traffic: Traffic::Request,
        deadline,
    });
    two.requester.world.worker.perform_all(effects);

    let mut requests = vec![];
    two.run_until("all requests arrive", |two| {
        requests.extend(two.responder.take_requests());
        sent.len() <= requests.len()
    });
    assert!(
        requests
            .iter()
            .map(|(_, sender, request, _)| (sender, request))
            .eq(sent.iter().map(|request| (&SENDER, request)))
    );
    let latest = two.responder.world.worker.instant() + Duration::from_secs(2);
    assert!(requests.iter().all(|(.., deadline)| *deadline <= latest));

    for (at, (ticket, ..)) in requests.iter().enumerate().rev() {
        two.responder.respond(*ticket, if at % 2 == 0 { PeerResponse::Stored } else { PeerResponse::DigestMatch });
    }
    let mut ended = vec![];
    two.run_until("all have a response", |two| {
        ended.extend(two.requester.take_completions());
        sent.len() <= ended.len()
    });
    ended.sort_by_key(|(id, _)| *id);
    let expected = |id: u64| (id, Ok(if id % 2 == 1 { PeerResponse::Stored } else { PeerResponse::DigestMatch }));
    assert_eq!(ended, (1..=1_000).map(expected).collect::<Vec<_>>());
    assert!(!two.responder.world.worker.is_busy());
}

#[test]
fn response_to_disconnected_peer_is_discarded() {
    let mut here = Harness::new();
    let mut peer = here.peer();
    peer.request(1, &fetch_of(CoreId(0)));
    let mut requests = vec![];
    here.run_until("the request arrives", |here| {
        requests = here.take_requests();
        !requests.is_empty()
    });
    assert!(here.world.worker.is_busy());
    rustix::net::sockopt::set_socket_linger(&peer.socket, Some(Duration::ZERO)).unwrap();
    drop(peer);
    here.run_until("it is gone", |here| here.connections.iter().count() == 0);
    here.respond(requests[0].0, PeerResponse::DigestMatch);
    assert!(!here.world.worker.is_busy() && !here.world.worker.is_response_memory_full(Tenant::PEERS));
}

#[test]
fn client_and_peer_protocols_do_not_mix() {
    let mut here = Harness::new();
    let mut client = Peer { socket: here.accept(Caller::Client(TokenHash::default())), read: BytesMut::new() };
    client.socket.set_nonblocking(true).unwrap();
    client.request(1, &fetch_of(CoreId(0)));
    let mut bytes = vec![0; 1_024];
    let mut read = 0;
    here.run_until("it is answered", |_| {
        read = client.socket.read(&mut bytes).unwrap_or(0);
        0 < read
    });
    let answer = decode_response(Frame::borrowed(&bytes[..read]));
    assert!(matches!(answer, Ok(ClientResponse::Single(Err(ServerError::Malformed { .. })))), "{answer:?}");

    let mut peer = here.peer();
    let mut out = BytesMut::new();
    encode_request(&mut out, CorrelationId(1), &ClientRequest::Ping).unwrap();
    peer.write(&out);
    assert!(matches!(peer.response(&mut here), (1, Err(ServerError::Malformed { .. }))));
    peer.request(2, &fetch_of(CoreId(0)));
    here.run_until("its stream is sound", |here| !here.take_requests().is_empty());
}

#[test]
fn protocol_violation_closes_peer_connection() {
    let mut here = Harness::new();
    let mut peer = here.peer();
    peer.write(&[255; 64]);
    assert!(matches!(peer.response(&mut here), (0, Err(ServerError::Malformed { .. }))));
    here.run_until("it is closed", |here| here.connections.iter().count() == 0);
}

#[test]
fn request_for_another_core_is_rejected() {
    let mut here = Harness::new();
    let mut peer = here.peer();
    peer.request(1, &fetch_of(CoreId(1)));
    let (1, Err(ServerError::Malformed { reason })) = peer.response(&mut here) else { panic!("it was taken") };
    assert!(reason.contains("belongs to core 1"), "{reason}");
    assert!(here.take_requests().is_empty() && !here.world.worker.is_busy());
}

#[test]
fn failed_or_stopping_worker_rejects_peer_requests() {
    let get = || Request::Get(Get::new(key_of(CoreId(0))));
    let mut here = Harness::new();
    let mut peer = here.peer();
    let spy = here.world.worker.spy.take();
    here.world.worker.on_write_failed(5);
    peer.request(1, &merge());
    assert_eq!(peer.response(&mut here), (1, Ok(PeerResponse::Rejected(Rejection::WalFailed))));
    here.world.worker.spy = spy;
    peer.request(2, &fetch_of(CoreId(0)));
    peer.request(3, &forward(get()));
    let mut requests = vec![];
    here.run_until("reads go on", |here| {
        requests.extend(here.take_requests());
        2 <= requests.len()
    });

    here.world.worker.on_message(WorkerMessage::Drain);
    for (id, request) in [(4, fetch_of(CoreId(0))), (5, merge()), (6, forward(get()))] {
        peer.request(id, &request);
        assert_eq!(peer.response(&mut here), (id, Ok(PeerResponse::Rejected(Rejection::ShuttingDown))));
    }
    assert!(here.take_requests().is_empty());
    here.respond(requests[0].0, PeerResponse::DigestMatch);
    assert_eq!(
        peer.response(&mut here),
        (2, Ok(PeerResponse::DigestMatch)),
        "a request in flight still gets its response"
    );
}

#[test]
fn full_response_memory_rejects_large_peer_reads() {
    let mut here = Harness::new();
    let set = |bytes| match large(bytes) {
        PeerRequest::Merge(merge) => PeerResponse::Versions(Some(merge.versions)),
        _ => unreachable!(),
    };
    let mut deaf = here.peer();
    let mut peer = here.peer();
    let mut tickets = vec![];
    for id in 1..=60 {
        deaf.request(id, &fetch_of(CoreId(0)));
    }
    here.run_until("all requests arrive", |here| {
        tickets.extend(here.take_requests().into_iter().map(|(ticket, ..)| ticket));
        60 <= tickets.len()
    });
    for ticket in tickets {
        here.respond(ticket, set(1_000_000));
    }
    assert!(here.world.worker.is_response_memory_full(Tenant::PEERS));

    peer.request(1, &fetch_of(CoreId(0)));
    peer.request(2, &fetch_of(CoreId(0)));
    let mut requests = vec![];
    here.run_until("requests of another peer arrive all the same", |here| {
        requests.extend(here.take_requests());
        2 <= requests.len()
    });
    here.respond(requests[0].0, set(1_000_000));
    here.respond(requests[1].0, set(100));
    assert_eq!(peer.response(&mut here), (1, Ok(PeerResponse::Rejected(Rejection::Overloaded))));
    assert_eq!(peer.response(&mut here), (2, Ok(set(100))));
}

#[test]
fn slow_clients_do_not_block_peer_requests() {
    use sloop_wire::message::{Put, WriteMode};
    use sloop_wire::types::Value;
    let mut here = Harness::with_request_memory(100_000);
    let mut client = here.accept(Caller::Client(TokenHash::default()));
    let value = Value::new(vec![0; 90_000]).unwrap();
    let (causality, terms) = (WriteMode::Blind, RequestOptions::default());
    let put = Request::Put(Put { key: key_of(CoreId(0)), value, mode: causality, operation: None, options: terms });
    let mut out = BytesMut::new();
    encode_request(&mut out, CorrelationId(1), &ClientRequest::Single(put)).unwrap();
    client.write_all(&out[..1_000]).unwrap();
    here.run_until("it has all room of clients", |here| here.connections.iter().any(|client| client.has_reservation()));

    let mut peer = here.peer();
    let PeerRequest::Merge(merge) = large(90_000) else { unreachable!() };
    peer.request(1, &PeerRequest::Merge(Merge { key: key_of(CoreId(0)), ..merge }));
    here.run_until("the request arrives", |here| !here.take_requests().is_empty());
}

#[test]
fn peer_times_out_only_within_a_frame() {
    let mut here = Harness::new();
    let mut peer = here.peer();
    let mut out = BytesMut::new();
    encode_peer_request(&mut out, CorrelationId(1), SENDER, 1_500, &merge()).unwrap();
    here.run_once();
    let late = |here: &Harness, after| {
        let now = here.world.worker.instant() + Duration::from_secs(after);
        here.connections.iter().any(|peer| peer.has_timed_out(now, Duration::from_secs(1), false))
    };
    assert!(!late(&here, 100_000), "requests may be far between");

    peer.write(&out[..20]);
    here.run_until("it has begun", |here| late(here, 6));
    assert!(!late(&here, 4));
    peer.write(&out[20..]);
    here.run_until("the request arrives", |here| !here.take_requests().is_empty());
    assert!(!late(&here, 100_000));
}
