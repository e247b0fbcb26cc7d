//! Tests of outbound links. The test takes the place of the shard, and the peer is the test or a second worker.

mod workers;
mod reconnect;
mod lanes;

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use bytes::{Bytes, BytesMut};
use sloop_replication::codec::auth::Secret;
use sloop_replication::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerEnvelope, decode_peer_request, encode_peer_error, encode_peer_response, is_probe,
};
use sloop_replication::io::tenant::Tenant;
use sloop_replication::io::{Effect, Input, SenderState};
use sloop_replication::peer::{Fetch, PeerRequest, PeerResponse, Traffic};
use sloop_wire::message::ServerError;
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::{CorrelationId, Frame};

use super::*;
use crate::fixtures::{TIMEOUT, TestSocket, TestWorker, accepted, key_of, versions, view};
use crate::net::MAX_PEER_REQUESTS;
use crate::net::dial::Dialed;
use crate::net::inbound::{Caller, PeerIdentity};
use crate::net::slots::ConnectionSlots;
use crate::worker::mailbox::{ControlRequest, Notice};

const ONE_CORE: ShardMap = ShardMap { count: 1, salt: 5 };
const LAYOUT: LayoutId = LayoutId { number: 3, hash: 4 };
const SENDER: SenderState = SenderState {
    layout: LAYOUT,
    reads_use_layout: true,
    is_restricted: false,
    is_second_hop: false,
    gc_round: 5,
    time_upper_bound: None,
};

/// The results of requests, by id.
type Completions = Vec<(u64, Result<PeerResponse, RpcError>)>;

/// The peer's ends of a link.
struct TestPeer {
    requests: TestSocket,
    bulk: TestSocket,
}

/// Returns an address that nobody listens on. The tests complete dial requests themselves.
fn unused_address() -> SocketAddr {
    ([127, 0, 0, 1], 9).into()
}

fn peer_caller(node: NodeId) -> Caller {
    Caller::Peer(PeerIdentity { node, boot_id: 0, secret: Secret::new(b"cluster").id() })
}

fn node_b() -> NodeId {
    NodeId::from_name("node-b")
}

fn fetch() -> PeerRequest {
    PeerRequest::Fetch(Fetch { key: key_of(CoreId(0)), known: None, before_write: None })
}

/// Builds a replica write with a value of `bytes` bytes.
fn merge(bytes: usize) -> PeerRequest {
    PeerRequest::merge(&key_of(CoreId(0)), &Arc::new(versions(1, bytes)), None)
}

/// Builds a read response with a value of `bytes` bytes.
fn found(bytes: usize) -> PeerResponse {
    PeerResponse::Versions(Some(Arc::new(versions(1, bytes))))
}

impl TestWorker {
    /// Diverts the peer-related inputs from the shard to the test, and enables ticks. Links do not stall,
    /// although the test answers no probes.
    fn intercepting(mut self) -> TestWorker {
        self.worker.intercepted_inputs = Some(vec![]);
        self.is_ticking = true;
        self.worker.links.stall_timeout = TIMEOUT;
        self
    }

    /// Creates a worker with a link to `node-b`, and returns the other end of the link too.
    fn linked() -> (TestWorker, TestPeer) {
        let mut node = TestWorker::new().intercepting();
        node.set_members(&[("node-b", unused_address(), ONE_CORE)]);
        let dial_request = node.dial_request();
        let peer = node.connect(&dial_request);
        assert!(matches!(node.take_inputs()[..], [Input::View(_), Input::Connected(peer)] if peer == node_b()));
        (node, peer)
    }

    fn set_members(&mut self, others: &[(&str, SocketAddr, ShardMap)]) {
        self.worker.refresh_clock();
        self.worker.on_control_request(ControlRequest::View(view(others)));
    }

    /// Waits for the worker's next dial request.
    fn dial_request(&mut self) -> DialRequest {
        self.run_until("the worker dials", |node| !node.dial_requests.is_empty());
        self.dial_requests.recv().unwrap()
    }

    /// Completes a dial request, and returns the peer's ends of the link.
    fn connect(&mut self, request: &DialRequest) -> TestPeer {
        let [(requests, first), (bulk, second)] = [accepted(), accepted()];
        requests.socket.set_nonblocking(true).unwrap();
        bulk.socket.set_nonblocking(true).unwrap();
        self.complete_dial(request, [first.socket, second.socket]);
        TestPeer { requests, bulk }
    }

    fn complete_dial(&mut self, request: &DialRequest, sockets: [TcpStream; 2]) {
        let lanes = sockets.map(|socket| {
            let slot = ConnectionSlots::new(1, 1).take(Tenant::SOLE, None).unwrap();
            Dialed { socket, tls: None, leftover: Bytes::new(), max_in_flight: u32::MAX, slot }
        });
        self.connections.on_dialed(&mut self.worker, (request.node, request.core), request.attempt, Some(lanes));
    }

    /// Returns the link to `node-b`.
    fn link(&self) -> Rc<Link> {
        Rc::clone(self.worker.links.peers[&node_b()].link().expect("the link is up"))
    }

    fn request_to(&mut self, to: NodeId, id: u64, request: PeerRequest, timeout: Duration) {
        self.worker.refresh_clock();
        let deadline = self.worker.instant() + timeout;
        let (partition, id) = (Partition(1), PeerRequestId(id));
        let (sender, traffic) = (SENDER, Traffic::Request);
        self.worker.perform_all([Effect::PeerRequest { to, partition, id, sender, request, traffic, deadline }]);
    }

    fn request_within(&mut self, id: u64, request: PeerRequest, timeout: Duration) {
        self.request_to(node_b(), id, request, timeout);
    }

    fn send_request(&mut self, id: u64, request: PeerRequest) {
        self.request_to(node_b(), id, request, TIMEOUT);
    }

    /// Sends requests until one is rejected. Returns the number sent, and the completions.
    fn fill(&mut self) -> (u64, Completions) {
        let mut sent = 0;
        let mut completed = vec![];
        self.run_until("the link is full", |node| {
            sent += 1;
            node.send_request(sent, merge(100_000));
            completed.extend(node.take_completions());
            !completed.is_empty()
        });
        (sent, completed)
    }

    fn take_inputs(&mut self) -> Vec<Input> {
        std::mem::take(self.worker.intercepted_inputs.as_mut().unwrap())
    }

    /// Returns the requests that have completed since the last call.
    fn take_completions(&mut self) -> Completions {
        let response = |input| match input {
            Input::PeerResponse { request, response } => Some((request.0, response)),
            _ => None,
        };
        self.take_inputs().into_iter().filter_map(response).collect()
    }

    /// Runs the worker until `count` requests have completed, and returns them.
    fn receive(&mut self, count: usize) -> Completions {
        let mut received = vec![];
        self.run_until("all requests complete", |node| {
            received.extend(node.take_completions());
            count <= received.len()
        });
        received
    }
}

impl TestSocket {
    fn respond(&mut self, id: CorrelationId, response: &PeerResponse) {
        let mut out = BytesMut::new();
        encode_peer_response(&mut out, id, response, false);
        self.write(&out);
    }

    /// Runs the worker until this peer has read `count` requests, and returns them. Skips probes.
    fn receive(&mut self, node: &mut TestWorker, count: usize) -> Vec<(CorrelationId, PeerEnvelope)> {
        let decode = |frame: Frame<'_>| {
            if is_probe(&frame) { None } else { Some((frame.id, decode_peer_request(frame).unwrap())) }
        };
        let mut received = vec![];
        node.run_until("all requests arrive", |_| {
            while let Some(request) = self.read_frame(MAX_PEER_FRAME_BYTES, decode) {
                received.extend(request);
            }
            received.len() >= count
        });
        received
    }

    fn reject(&mut self, id: CorrelationId, error: &ServerError) {
        let mut out = BytesMut::new();
        encode_peer_error(&mut out, id, error);
        self.write(&out);
    }
}

#[test]
fn request_carries_its_timeout_and_gets_a_response() {
    let (mut node, mut peer) = TestWorker::linked();
    node.request_within(1, fetch(), Duration::from_millis(1_500));
    node.request_within(2, merge(300_000), Duration::ZERO);

    let requests = [peer.requests.receive(&mut node, 1).remove(0), peer.bulk.receive(&mut node, 1).remove(0)];
    assert_eq!((requests[0].1.sender, &requests[0].1.request), (SENDER, &fetch()));
    assert!((1_000..=1_500).contains(&requests[0].1.timeout_ms));
    assert_eq!(
        (requests[1].1.timeout_ms, &requests[1].1.request),
        (1, &merge(300_000)),
        "the timeout is at least 1 ms"
    );

    peer.requests.respond(requests[1].0, &PeerResponse::Stored);
    assert_eq!(node.receive(1), [(2, Ok(PeerResponse::Stored))]);
    peer.requests.respond(requests[0].0, &PeerResponse::Versions(None));
    assert_eq!(node.receive(1), [(1, Ok(PeerResponse::Versions(None)))]);
}

/// A test case: something that happens to a link with two requests in flight, and the expected results of those
/// requests.
type Scenario = (
    &'static str,
    fn(&mut TestWorker, TestPeer, [CorrelationId; 2]) -> Option<TestPeer>,
    [Result<PeerResponse, RpcError>; 2],
);

fn truncated_response(id: CorrelationId) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, id, &PeerResponse::Versions(None), false);
    out.truncate(out.len() - 1);
    out
}

const SCENARIOS: [Scenario; 10] = [
    (
        "the request lane closes after a response on the bulk lane",
        |_, mut peer, ids| {
            peer.bulk.respond(ids[0], &PeerResponse::DigestMatch);
            peer.requests.socket.shutdown(Shutdown::Both).unwrap();
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "the peer responds",
        |_, mut peer, ids| {
            peer.requests.respond(ids[1], &PeerResponse::DigestMatch);
            peer.requests.respond(ids[0], &PeerResponse::DigestMatch);
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Ok(PeerResponse::DigestMatch)],
    ),
    (
        "the peer rejects a request as malformed",
        |_, mut peer, ids| {
            peer.requests.reject(ids[0], &ServerError::Malformed { reason: String::new() });
            peer.requests.respond(ids[1], &PeerResponse::Stored);
            Some(peer)
        },
        [Err(RpcError::NotAccepted), Ok(PeerResponse::Stored)],
    ),
    ("the link is closed", |_, _, _| None, [Err(RpcError::Lost), Err(RpcError::Lost)]),
    (
        "the link closes in the middle of the second response",
        |_, mut peer, ids| {
            peer.requests.respond(ids[0], &PeerResponse::DigestMatch);
            peer.requests.write(&truncated_response(ids[1]));
            None
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "garbage follows a response",
        |_, mut peer, ids| {
            peer.requests.respond(ids[0], &PeerResponse::DigestMatch);
            peer.requests.write(&[7; 200]);
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "a frame exceeds the size limit",
        |_, mut peer, _| {
            peer.requests.write(&[255; 4]);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
    (
        "a response is duplicated",
        |_, mut peer, ids| {
            peer.requests.respond(ids[0], &PeerResponse::DigestMatch);
            peer.requests.respond(ids[0], &PeerResponse::DigestMatch);
            peer.requests.respond(ids[1], &PeerResponse::DigestMatch);
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "the peer rejects the link",
        |_, mut peer, _| {
            peer.requests.reject(CorrelationId::NONE, &ServerError::Unauthorized);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
    (
        "the member changes its address",
        |node, peer, _| {
            node.set_members(&[("node-b", ([127, 0, 0, 1], 10).into(), ONE_CORE)]);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
];

#[test]
fn every_request_completes_exactly_once() {
    for (scenario, play, expected) in SCENARIOS {
        let (mut node, mut peer) = TestWorker::linked();
        node.send_request(1, fetch());
        node.send_request(2, fetch());
        let requests = peer.requests.receive(&mut node, 2);
        let _peer = play(&mut node, peer, [requests[0].0, requests[1].0]);

        let mut completed = node.receive(2);
        completed.sort_by_key(|(id, _)| *id);
        let [first, second] = expected.clone();
        assert_eq!(completed, [(1, first), (2, second)], "{scenario}");
        for _ in 0..10 {
            node.run_once();
        }
        node.worker.on_tick();
        assert_eq!(node.take_completions(), [], "{scenario}");

        if expected.contains(&Err(RpcError::Lost)) {
            node.send_request(3, fetch());
            assert_eq!(node.receive(1), [(3, Err(RpcError::NotConnected))], "{scenario}: the link is down");
            let dial_request = node.dial_request();
            let mut peer = node.connect(&dial_request);
            let is_up = node.take_inputs().iter().any(|input| matches!(input, Input::Connected(_)));
            assert!(is_up, "{scenario}: the link is up again");
            node.send_request(4, fetch());
            let requests = peer.requests.receive(&mut node, 1);
            peer.requests.respond(requests[0].0, &PeerResponse::Stored);
            assert_eq!(node.receive(1), [(4, Ok(PeerResponse::Stored))], "{scenario}");
        }
    }
}

#[test]
fn paused_worker_reads_responses_before_timeouts_fire() {
    let (mut node, mut peer) = TestWorker::linked();
    for id in 1..=100 {
        node.send_request(id, fetch());
    }
    let requests = peer.requests.receive(&mut node, 100);
    assert_eq!(node.take_completions(), []);
    let mut responses = BytesMut::new();
    for (id, _) in requests {
        encode_peer_response(&mut responses, id, &PeerResponse::DigestMatch, false);
    }
    peer.requests.write(&responses);
    let (link, started_at) = (node.link(), node.worker.instant());
    while link.stream(Lane::Requests).socket().peek(&mut vec![0; responses.len()]).ok() != Some(responses.len()) {
        node.worker.refresh_clock();
        assert!(node.worker.instant().since(started_at) < TIMEOUT, "the responses arrive");
    }

    node.connections.tick(&mut node.worker);
    let expected: Completions = (1..=100).map(|id| (id, Ok(PeerResponse::DigestMatch))).collect();
    assert_eq!(node.take_completions(), expected);
}

#[test]
fn large_response_is_reassembled_across_iterations() {
    let (mut node, mut peer) = TestWorker::linked();
    node.send_request(1, fetch());
    let requests = peer.requests.receive(&mut node, 1);
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, requests[0].0, &found(3_000_000), false);
    let mut sent = 0;
    node.run_until("all bytes are sent", |_| {
        sent += peer.requests.socket.write(&out[sent..]).unwrap_or(0);
        sent == out.len()
    });
    assert_eq!(node.receive(1), [(1, Ok(found(3_000_000)))]);
}

#[test]
fn blocked_peer_uses_bounded_memory() {
    let (mut node, peer) = TestWorker::linked();
    let (mut sent, mut completed) = node.fill();
    for _ in 0..500 {
        sent += 1;
        node.send_request(sent, merge(100_000));
    }
    let queued = node.worker.links.queued_bytes;
    assert!(queued <= 1024 * 1024 + 200_000, "{queued} bytes are buffered, but the limit is 1 MiB");
    completed.extend(node.take_completions());
    assert!(completed.iter().all(|(_, response)| *response == Err(RpcError::NotAccepted)) && completed.len() > 400);

    drop(peer);
    node.run_until("all requests complete", |node| {
        completed.extend(node.take_completions());
        sent as usize <= completed.len()
    });
    completed.sort_by_key(|(id, _)| *id);
    assert!(completed.iter().map(|(id, _)| *id).eq(1..=sent), "each request completes once");
    assert_eq!(node.worker.links.queued_bytes, 0);
}

#[test]
fn blocked_peer_does_not_starve_others() {
    let mut node = TestWorker::new().intercepting();
    node.set_members(&[("node-b", unused_address(), ONE_CORE), ("node-c", unused_address(), ONE_CORE)]);
    let dial_requests = [node.dial_request(), node.dial_request()];
    let peers = dial_requests.map(|dial_request| (dial_request.node, node.connect(&dial_request)));
    node.fill();

    let (peer_id, mut other) = peers.into_iter().find(|(peer_id, _)| *peer_id != node_b()).unwrap();
    for id in 10_001..=10_100 {
        node.request_to(peer_id, id, merge(100_000), TIMEOUT);
        let requests = other.bulk.receive(&mut node, 1);
        other.bulk.respond(requests[0].0, &PeerResponse::Stored);
        node.run_until("the response arrives", |node| {
            node.take_completions().contains(&(id, Ok(PeerResponse::Stored)))
        });
    }
}

#[test]
fn requests_in_flight_per_link_are_bounded() {
    let (mut node, mut peer) = TestWorker::linked();
    let max = MAX_PEER_REQUESTS as u64;
    for id in 1..=max {
        node.send_request(id, fetch());
    }
    assert_eq!(node.take_completions(), []);
    node.send_request(max + 1, fetch());
    assert_eq!(node.take_completions(), [(max + 1, Err(RpcError::NotAccepted))]);

    let requests = peer.requests.receive(&mut node, usize::try_from(max).unwrap());
    peer.requests.respond(requests[0].0, &PeerResponse::Stored);
    assert_eq!(node.receive(1), [(1, Ok(PeerResponse::Stored))]);
    node.send_request(max + 2, fetch());
    assert_eq!(node.take_completions(), [], "the link has capacity again");
}

#[test]
fn request_to_unknown_node_is_not_sent() {
    let mut node = TestWorker::new().intercepting();
    node.send_request(1, fetch());
    assert_eq!(node.take_completions(), [(1, Err(RpcError::NotConnected))]);
    node.set_members(&[("node-c", unused_address(), ONE_CORE)]);
    node.send_request(2, fetch());
    assert_eq!(node.take_completions(), [(2, Err(RpcError::NotConnected))]);
}

#[test]
fn stale_dial_result_is_dropped() {
    let mut node = TestWorker::new().intercepting();
    node.set_members(&[("node-b", unused_address(), ONE_CORE)]);
    let late = node.dial_request();
    node.set_members(&[("node-b", ([127, 0, 0, 1], 10).into(), ONE_CORE)]);
    let mut peer = node.connect(&late);
    peer.requests.socket.set_nonblocking(false).unwrap();
    assert_eq!(peer.requests.socket.read(&mut [0]).unwrap_or(1), 0, "the connection is closed");
    node.send_request(1, fetch());
    assert_eq!(node.take_completions(), [(1, Err(RpcError::NotConnected))]);

    let dial_request = node.dial_request();
    assert_eq!(dial_request.address, ([127, 0, 0, 1], 10).into());
    let mut peer = node.connect(&dial_request);
    node.send_request(2, fetch());
    peer.requests.receive(&mut node, 1);
}

#[test]
fn layout_mismatch_notices_are_rate_limited() {
    let mut node = TestWorker::new().intercepting();
    let other = LayoutId { number: 9, hash: 9 };
    node.worker.refresh_clock();
    node.worker.perform_all([Effect::SyncLayout(LAYOUT), Effect::SyncLayout(LAYOUT), Effect::SyncLayout(other)]);
    let notices: Vec<Notice> = node.notices.try_iter().collect();
    assert_eq!(notices, [Notice::LayoutMismatch(LAYOUT), Notice::LayoutMismatch(other)]);
    node.run_until("the notice is repeated", |node| {
        node.worker.perform_all([Effect::SyncLayout(other)]);
        node.notices.try_recv() == Ok(Notice::LayoutMismatch(other))
    });
}
