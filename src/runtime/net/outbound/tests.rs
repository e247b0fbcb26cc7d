//! Tests of outbound links. The test takes the place of the shard, and the peer is the test or a second worker.

mod workers;
mod reconnect;

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use bytes::{Bytes, BytesMut};
use sloop_protocol::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerEnvelope as WireQuestion, decode_peer_request, encode_peer_error, encode_peer_response,
    is_probe,
};
use sloop_protocol::io::{Effect, Input, SenderState};
use sloop_protocol::peer::{Merge, PeerRequest, Traffic};
use sloop_wire::ring::{LayoutId, ShardMap};
use sloop_wire::types::Key;
use sloop_wire::{CorrelationId, Frame, next_frame};

use super::*;
use crate::fixtures::{TestWorker, accepted, no_auth, view};
use crate::net::MAX_PEER_REQUESTS;
use crate::net::dial;
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;
use crate::worker::connections::Connections;
use crate::worker::mailbox::ControlRequest;

const TIMEOUT: Duration = Duration::from_secs(20);
const ONE_CORE: ShardMap = ShardMap { count: 1, salt: 5 };
const LAYOUT: LayoutId = LayoutId { number: 3, hash: 4 };
const SENDER: SenderState = SenderState { layout: LAYOUT, reads_use_layout: true, gc_round: 5 };

/// The results of requests, by id.
type Completions = Vec<(u64, Result<PeerResponse, RpcError>)>;

/// Returns an address that nobody listens on. The tests complete dial requests themselves.
fn unused_address() -> SocketAddr {
    ([127, 0, 0, 1], 9).into()
}

fn node_b() -> NodeId {
    NodeId::from_name("node-b")
}

fn fetch() -> PeerRequest {
    PeerRequest::Fetch { key: Key::new("a").unwrap(), known: None }
}

/// A request of this size.
fn large(bytes: usize) -> PeerRequest {
    use sloop_protocol::causality::{Version, VersionSet};
    use sloop_wire::types::{ActorId, Dot, Value, WallTime};
    let dot = Dot { actor: ActorId(1), counter: 1 };
    let value = Some(Value::new(vec![0; bytes]).unwrap());
    let version = Version { dot, value, written_at: WallTime(1), logical_time: 2, extras: None };
    let set = VersionSet::new([dot].into_iter().collect(), [version]).unwrap();
    PeerRequest::merge(&Key::new("a").unwrap(), &Arc::new(set), None)
}

/// A core whose shard is the test.
struct Harness {
    world: TestWorker,
    connections: Connections,
}

impl Harness {
    fn new() -> Harness {
        Harness::with_request_memory(64 * 1024 * 1024)
    }

    /// With this much memory for incoming requests.
    fn with_request_memory(bytes: usize) -> Harness {
        let mut world = TestWorker::new();
        world.worker.spy = Some(vec![]);
        Harness {
            world,
            connections: Connections::new(Poller::new(&Notifier::new().unwrap()).unwrap(), no_auth(), bytes),
        }
    }

    /// A core in a cluster with node-b, and the link to it.
    fn linked() -> (Harness, Peer) {
        let mut here = Harness::new();
        here.set_members(&[("node-b", unused_address(), ONE_CORE)]);
        let dial_request = here.dial_request();
        let peer = here.connect(&dial_request);
        assert!(matches!(here.take_inputs()[..], [Input::View(_), Input::Connected(node)] if node == node_b()));
        (here, peer)
    }

    fn set_members(&mut self, others: &[(&str, SocketAddr, ShardMap)]) {
        self.world.worker.refresh_clock();
        self.world.worker.on_control_request(ControlRequest::View(view(others)));
    }

    fn run_once(&mut self) {
        self.world.worker.refresh_clock();
        self.connections.run_iteration(&mut self.world.worker);
    }

    fn run_until(&mut self, what: &str, mut is_so: impl FnMut(&mut Harness) -> bool) {
        self.world.worker.refresh_clock();
        let begun = self.world.worker.instant();
        while !is_so(self) {
            self.run_once();
            self.world.worker.on_tick();
            assert!(self.world.worker.instant().since(begun) < TIMEOUT, "{what}");
        }
    }

    /// Waits for the worker's next dial request.
    fn dial_request(&mut self) -> DialRequest {
        self.run_until("it wishes", |here| !here.world.dial_requests.is_empty());
        self.world.dial_requests.recv().unwrap()
    }

    /// Answers a dial request with a connection.
    fn connect(&mut self, dial_request: &DialRequest) -> Peer {
        let (socket, there) = accepted();
        socket.set_nonblocking(true).unwrap();
        let leftover = Bytes::new();
        let line = dial::Dialed { socket: there.socket, tls: None, leftover, max_in_flight: u32::MAX, version: 1 };
        let to = (dial_request.node, dial_request.core);
        self.connections.on_dialed(&mut self.world.worker, to, dial_request.attempt, Some(line));
        Peer { socket, read: BytesMut::new() }
    }

    fn request_to(&mut self, to: NodeId, id: u64, request: PeerRequest, left: Duration) {
        self.world.worker.refresh_clock();
        let deadline = self.world.worker.instant() + left;
        let (partition, id) = (Partition(1), PeerRequestId(id));
        let (sender, traffic) = (SENDER, Traffic::Request);
        self.world.worker.perform_all([Effect::PeerRequest { to, partition, id, sender, request, traffic, deadline }]);
    }

    fn request_within(&mut self, id: u64, request: PeerRequest, left: Duration) {
        self.request_to(node_b(), id, request, left);
    }

    fn request(&mut self, id: u64, request: PeerRequest) {
        self.request_to(node_b(), id, request, TIMEOUT);
    }

    /// Sends requests until one is rejected. Returns the number sent, and the completions.
    fn fill(&mut self) -> (u64, Completions) {
        let (mut sent, mut ended) = (0, vec![]);
        self.run_until("there is no room", |here| {
            sent += 1;
            here.request(sent, large(100_000));
            ended.extend(here.take_completions());
            !ended.is_empty()
        });
        (sent, ended)
    }

    fn take_inputs(&mut self) -> Vec<Input> {
        std::mem::take(self.world.worker.spy.as_mut().unwrap())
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
        self.run_until("all requests end", |here| {
            received.extend(here.take_completions());
            count <= received.len()
        });
        received
    }
}

/// The other end of a link.
struct Peer {
    socket: TcpStream,
    read: BytesMut,
}

impl Peer {
    fn write(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).unwrap();
    }

    fn respond(&mut self, id: CorrelationId, response: &PeerResponse) {
        let mut out = BytesMut::new();
        encode_peer_response(&mut out, id, response, false);
        self.write(&out);
    }

    /// Requests that have arrived, without probes.
    fn received(&mut self) -> Vec<(CorrelationId, WireQuestion)> {
        let mut bytes = vec![0; 64 * 1024];
        loop {
            match self.socket.read(&mut bytes) {
                Ok(0) => break,
                Ok(read) => self.read.extend_from_slice(&bytes[..read]),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
                    break;
                }
            }
        }
        let mut received = vec![];
        let read = |frame: Frame<'_>| (!is_probe(&frame)).then(|| (frame.id, decode_peer_request(frame).unwrap()));
        while let Some(request) = next_frame(&mut self.read, MAX_PEER_FRAME_BYTES, read).unwrap() {
            received.extend(request);
        }
        received
    }

    /// The next `count` requests.
    fn receive(&mut self, here: &mut Harness, count: usize) -> Vec<(CorrelationId, WireQuestion)> {
        let mut received = vec![];
        here.run_until("all requests arrive", |_| {
            received.extend(self.received());
            count <= received.len()
        });
        received
    }
}

#[test]
fn request_carries_its_timeout_and_gets_a_response() {
    let (mut here, mut peer) = Harness::linked();
    here.request_within(1, fetch(), Duration::from_millis(1_500));
    here.request_within(2, large(300_000), Duration::ZERO);

    let requests = peer.receive(&mut here, 2);
    assert_eq!((requests[0].1.sender, &requests[0].1.request), (SENDER, &fetch()));
    assert!((1_000..=1_500).contains(&requests[0].1.timeout_ms));
    assert_eq!(
        (requests[1].1.timeout_ms, &requests[1].1.request),
        (1, &large(300_000)),
        "there is always some time left"
    );

    peer.respond(requests[1].0, &PeerResponse::Stored);
    assert_eq!(here.receive(1), [(2, Ok(PeerResponse::Stored))]);
    peer.respond(requests[0].0, &PeerResponse::Versions(None));
    assert_eq!(here.receive(1), [(1, Ok(PeerResponse::Versions(None)))]);
}

/// An event on a link with two requests in flight, and the expected results of those requests.
type Scenario =
    (&'static str, fn(&mut Harness, Peer, [CorrelationId; 2]) -> Option<Peer>, [Result<PeerResponse, RpcError>; 2]);

fn truncated_response(id: CorrelationId) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, id, &PeerResponse::Versions(None), false);
    out.truncate(out.len() - 1);
    out
}

const SCENARIOS: [Scenario; 9] = [
    (
        "it is answered",
        |_, mut peer, ids| {
            ids.iter().rev().for_each(|id| peer.respond(*id, &PeerResponse::DigestMatch));
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Ok(PeerResponse::DigestMatch)],
    ),
    (
        "it is not understood",
        |_, mut peer, ids| {
            use sloop_wire::message::ServerError;
            let mut out = BytesMut::new();
            let failure = ServerError::Malformed { reason: String::new() };
            encode_peer_error(&mut out, ids[0], &failure);
            peer.write(&out);
            peer.respond(ids[1], &PeerResponse::Stored);
            Some(peer)
        },
        [Err(RpcError::NotAccepted), Ok(PeerResponse::Stored)],
    ),
    (
        "the link is closed",
        |_, peer, _| {
            drop(peer);
            None
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
    (
        "the link is closed behind an answer, in the middle of the next",
        |_, mut peer, ids| {
            peer.respond(ids[0], &PeerResponse::DigestMatch);
            peer.write(&truncated_response(ids[1]));
            None
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "garbage comes behind an answer",
        |_, mut peer, ids| {
            peer.respond(ids[0], &PeerResponse::DigestMatch);
            peer.write(&[7; 200]);
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "a frame comes that is longer than any",
        |_, mut peer, _| {
            peer.write(&[255; 4]);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
    (
        "an answer comes twice",
        |_, mut peer, ids| {
            peer.respond(ids[0], &PeerResponse::DigestMatch);
            peer.respond(ids[0], &PeerResponse::DigestMatch);
            peer.respond(ids[1], &PeerResponse::DigestMatch);
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "the peer refuses the link",
        |_, mut peer, _| {
            use sloop_wire::message::ServerError;
            let mut out = BytesMut::new();
            encode_peer_error(&mut out, CorrelationId::NONE, &ServerError::ShuttingDown);
            peer.write(&out);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
    (
        "the member moves",
        |here, peer, _| {
            here.set_members(&[("node-b", ([127, 0, 0, 1], 10).into(), ONE_CORE)]);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
];

#[test]
fn every_request_completes_exactly_once() {
    for (fate, meets, ends) in SCENARIOS {
        let (mut here, mut peer) = Harness::linked();
        here.request(1, fetch());
        here.request(2, fetch());
        let requests = peer.receive(&mut here, 2);
        let _peer = meets(&mut here, peer, [requests[0].0, requests[1].0]);

        let mut ended = here.receive(2);
        ended.sort_by_key(|(id, _)| *id);
        let [first, second] = ends.clone();
        assert_eq!(ended, [(1, first), (2, second)], "{fate}");
        (0..10).for_each(|_| here.run_once());
        here.world.worker.on_tick();
        assert_eq!(here.take_completions(), [], "{fate}");

        if ends.contains(&Err(RpcError::Lost)) {
            here.request(3, fetch());
            assert_eq!(here.receive(1), [(3, Err(RpcError::NotConnected))], "{fate}: there is no link now");
            let dial_request = here.dial_request();
            let mut peer = here.connect(&dial_request);
            assert!(
                here.take_inputs().iter().any(|input| matches!(input, Input::Connected(_))),
                "{fate}: it is up again"
            );
            here.request(4, fetch());
            let requests = peer.receive(&mut here, 1);
            peer.respond(requests[0].0, &PeerResponse::Stored);
            assert_eq!(here.receive(1), [(4, Ok(PeerResponse::Stored))], "{fate}");
        }
    }
}

#[test]
fn paused_worker_reads_responses_before_timeouts_fire() {
    let (mut here, mut peer) = Harness::linked();
    (1..=100).for_each(|id| here.request(id, fetch()));
    let requests = peer.receive(&mut here, 100);
    assert_eq!(here.take_completions(), []);
    let mut answers = BytesMut::new();
    requests.iter().for_each(|(id, _)| encode_peer_response(&mut answers, *id, &PeerResponse::DigestMatch, false));
    peer.write(&answers);
    let SlotState::Up(link) = &here.world.worker.links().peers[&node_b()].slots[0].state else { panic!("it is up") };
    let (link, begun) = (Rc::clone(link), here.world.worker.instant());
    while link.socket().peek(&mut vec![0; answers.len()]).ok() != Some(answers.len()) {
        here.world.worker.refresh_clock();
        assert!(here.world.worker.instant().since(begun) < TIMEOUT, "the answers arrive");
    }

    here.connections.tick(&mut here.world.worker);
    let response = here.take_completions();
    assert!(
        response.iter().all(|(_, response)| *response == Ok(PeerResponse::DigestMatch)) && response.len() == 100,
        "{} were received",
        response.len()
    );
}

#[test]
fn link_to_unresponsive_peer_times_out() {
    let (mut here, mut peer) = Harness::linked();
    here.request_within(1, fetch(), Duration::from_millis(1));
    let begun = here.world.worker.instant();
    peer.receive(&mut here, 1);

    // The upper limit counts iterations, because a stall can take any amount of time.
    let mut ended = vec![];
    let mut overdue_iterations = 0;
    here.run_until("the request ends", |here| {
        if here.world.worker.instant().since(begun) >= Duration::from_secs(4) {
            overdue_iterations += 1;
        }
        ended.extend(here.take_completions());
        !ended.is_empty()
    });
    assert_eq!(ended, [(1, Err(RpcError::Lost))]);
    let after = here.world.worker.instant().since(begun);
    assert!(after >= Duration::from_secs(1) && overdue_iterations < 10, "{after:?}, {overdue_iterations} iterations");
}

#[test]
fn large_response_is_reassembled_across_iterations() {
    let (mut here, mut peer) = Harness::linked();
    here.request(1, fetch());
    let requests = peer.receive(&mut here, 1);
    let PeerRequest::Merge(Merge { versions: set, .. }) = large(3_000_000) else { unreachable!() };
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, requests[0].0, &PeerResponse::Versions(Some(Arc::clone(&set))), false);
    let mut sent = 0;
    here.run_until("all is read", |_| {
        sent += peer.socket.write(&out[sent..]).unwrap_or(0);
        sent == out.len()
    });
    assert_eq!(here.receive(1), [(1, Ok(PeerResponse::Versions(Some(set))))]);
}

#[test]
fn blocked_peer_uses_bounded_memory() {
    let (mut here, peer) = Harness::linked();
    let (mut sent, mut ended) = here.fill();
    for _ in 0..500 {
        sent += 1;
        here.request(sent, large(100_000));
    }
    let queued = here.world.worker.links().queued_bytes;
    assert!(queued <= 1024 * 1024 + 200_000, "{queued} bytes wait, where there is room for a megabyte");
    ended.extend(here.take_completions());
    assert!(ended.iter().all(|(_, response)| *response == Err(RpcError::NotAccepted)) && 400 < ended.len());

    drop(peer);
    here.run_until("all requests end", |here| {
        ended.extend(here.take_completions());
        sent as usize <= ended.len()
    });
    ended.sort_by_key(|(id, _)| *id);
    assert!(ended.iter().map(|(id, _)| *id).eq(1..=sent), "each ended once");
    assert_eq!(here.world.worker.links().queued_bytes, 0);
}

#[test]
fn blocked_peer_does_not_starve_others() {
    let mut here = Harness::new();
    here.set_members(&[("node-b", unused_address(), ONE_CORE), ("node-c", unused_address(), ONE_CORE)]);
    let dial_requests = [here.dial_request(), here.dial_request()];
    let peers = dial_requests.map(|dial_request| (dial_request.node, here.connect(&dial_request)));
    here.fill();

    let (node, mut other) = peers.into_iter().find(|(node, _)| *node != node_b()).unwrap();
    for id in 10_001..=10_100 {
        here.request_to(node, id, large(100_000), TIMEOUT);
        let requests = other.receive(&mut here, 1);
        other.respond(requests[0].0, &PeerResponse::Stored);
        here.run_until("the response arrives", |here| {
            here.take_completions().contains(&(id, Ok(PeerResponse::Stored)))
        });
    }
}

#[test]
fn requests_in_flight_per_link_are_bounded() {
    let (mut here, mut peer) = Harness::linked();
    let max = MAX_PEER_REQUESTS as u64;
    (1..=max).for_each(|id| here.request(id, fetch()));
    assert_eq!(here.take_completions(), []);
    here.request(max + 1, fetch());
    assert_eq!(here.take_completions(), [(max + 1, Err(RpcError::NotAccepted))]);

    let requests = peer.receive(&mut here, usize::try_from(max).unwrap());
    peer.respond(requests[0].0, &PeerResponse::Stored);
    assert_eq!(here.receive(1), [(1, Ok(PeerResponse::Stored))]);
    here.request(max + 2, fetch());
    assert_eq!(here.take_completions(), [], "there is a place again");
}

#[test]
fn request_to_unknown_node_is_not_sent() {
    let mut here = Harness::new();
    here.request(1, fetch());
    assert_eq!(here.take_completions(), [(1, Err(RpcError::NotConnected))]);
    here.set_members(&[("node-c", unused_address(), ONE_CORE)]);
    here.request(2, fetch());
    assert_eq!(here.take_completions(), [(2, Err(RpcError::NotConnected))]);
}

#[test]
fn stale_dial_result_is_dropped() {
    let mut here = Harness::new();
    here.set_members(&[("node-b", unused_address(), ONE_CORE)]);
    let late = here.dial_request();
    here.set_members(&[("node-b", ([127, 0, 0, 1], 10).into(), ONE_CORE)]);
    let mut peer = here.connect(&late);
    peer.socket.set_nonblocking(false).unwrap();
    assert_eq!(peer.socket.read(&mut [0]).unwrap_or(1), 0, "it is closed");
    here.request(1, fetch());
    assert_eq!(here.take_completions(), [(1, Err(RpcError::NotConnected))]);

    let dial_request = here.dial_request();
    assert_eq!(dial_request.address, ([127, 0, 0, 1], 10).into());
    let mut peer = here.connect(&dial_request);
    here.request(2, fetch());
    peer.receive(&mut here, 1);
}

#[test]
fn layout_mismatch_notices_are_rate_limited() {
    use crate::worker::mailbox::Notice;
    let mut here = Harness::new();
    let other = LayoutId { number: 9, hash: 9 };
    here.world.worker.refresh_clock();
    here.world.worker.perform_all([Effect::SyncLayout(LAYOUT), Effect::SyncLayout(LAYOUT), Effect::SyncLayout(other)]);
    let notices: Vec<Notice> = here.world.notices.try_iter().collect();
    assert_eq!(notices, [Notice::LayoutMismatch(LAYOUT), Notice::LayoutMismatch(other)]);
    here.run_until("the notice is repeated", |here| {
        here.world.worker.perform_all([Effect::SyncLayout(other)]);
        here.world.notices.try_recv() == Ok(Notice::LayoutMismatch(other))
    });
}
