//! Links without an executor: the test runs each turn, and the peer is the test or another core.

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
use crate::fixtures::{World, arrival, open_guard, view};
use crate::net::PEER_REQUESTS_MAX;
use crate::net::dial;
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;
use crate::worker::connections::Connections;
use crate::worker::mailbox::ControlRequest;

const LIMIT: Duration = Duration::from_secs(20);
const ONE_CORE: ShardMap = ShardMap { count: 1, salt: 5 };
const STAMP: LayoutId = LayoutId { number: 3, hash: 4 };
const STAND: SenderState = SenderState { layout: STAMP, reads_use_layout: true, gc_round: 5 };

/// How requests have ended, by id.
type Ends = Vec<(u64, Result<PeerResponse, RpcError>)>;

/// Nobody listens at this address: the test answers dial requests.
fn nowhere() -> SocketAddr {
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
struct Here {
    world: World,
    connections: Connections,
}

impl Here {
    fn new() -> Here {
        Here::with_room(64 * 1024 * 1024)
    }

    /// With this much memory for incoming requests.
    fn with_room(bytes: usize) -> Here {
        let mut world = World::new();
        world.core.spy = Some(vec![]);
        Here {
            world,
            connections: Connections::new(Poller::new(&Notifier::new().unwrap()).unwrap(), open_guard(), bytes),
        }
    }

    /// A core in a cluster with node-b, and the link to it.
    fn linked() -> (Here, Peer) {
        let mut here = Here::new();
        here.see(&[("node-b", nowhere(), ONE_CORE)]);
        let dial_request = here.dial_request();
        let peer = here.connect(&dial_request);
        assert!(matches!(here.spied()[..], [Input::View(_), Input::Connected(node)] if node == node_b()));
        (here, peer)
    }

    fn see(&mut self, others: &[(&str, SocketAddr, ShardMap)]) {
        self.world.core.begin_turn();
        self.world.core.on_control_request(ControlRequest::View(view(others)));
    }

    fn turn(&mut self) {
        self.world.core.begin_turn();
        self.connections.turn(&mut self.world.core);
    }

    fn turn_until(&mut self, what: &str, mut is_so: impl FnMut(&mut Here) -> bool) {
        self.world.core.begin_turn();
        let begun = self.world.core.instant();
        while !is_so(self) {
            self.turn();
            self.world.core.on_tick();
            assert!(self.world.core.instant().since(begun) < LIMIT, "{what}");
        }
    }

    /// The next dial request of the core, after its back-off.
    fn dial_request(&mut self) -> DialRequest {
        self.turn_until("it wishes", |here| !here.world.dial_requests.is_empty());
        self.world.dial_requests.recv().unwrap()
    }

    /// Answers a dial request with a connection.
    fn connect(&mut self, dial_request: &DialRequest) -> Peer {
        let (socket, there) = arrival();
        socket.set_nonblocking(true).unwrap();
        let leftover = Bytes::new();
        let line = dial::Line { socket: there.socket, tls: None, leftover, in_flight_max: u32::MAX, version: 1 };
        let to = (dial_request.node, dial_request.core);
        self.connections.on_dialed(&mut self.world.core, to, dial_request.attempt, Some(line));
        Peer { socket, read: BytesMut::new() }
    }

    fn request_of(&mut self, to: NodeId, id: u64, request: PeerRequest, left: Duration) {
        self.world.core.begin_turn();
        let deadline = self.world.core.instant() + left;
        let (partition, id) = (Partition(1), PeerRequestId(id));
        let (sender, traffic) = (STAND, Traffic::Request);
        self.world.core.act([Effect::PeerRequest { to, partition, id, sender, request, traffic, deadline }]);
    }

    fn request_within(&mut self, id: u64, request: PeerRequest, left: Duration) {
        self.request_of(node_b(), id, request, left);
    }

    fn request(&mut self, id: u64, request: PeerRequest) {
        self.request_of(node_b(), id, request, LIMIT);
    }

    /// Sends requests until there is no room, and returns their number.
    fn fill(&mut self) -> (u64, Ends) {
        let (mut sent, mut ended) = (0, vec![]);
        self.turn_until("there is no room", |here| {
            sent += 1;
            here.request(sent, large(100_000));
            ended.extend(here.take_ended());
            !ended.is_empty()
        });
        (sent, ended)
    }

    fn spied(&mut self) -> Vec<Input> {
        std::mem::take(self.world.core.spy.as_mut().unwrap())
    }

    /// Requests that have ended since the last call.
    fn take_ended(&mut self) -> Ends {
        let response = |input| match input {
            Input::PeerResponse { request, response } => Some((request.0, response)),
            _ => None,
        };
        self.spied().into_iter().filter_map(response).collect()
    }

    /// The next `count` ends of requests.
    fn receive(&mut self, count: usize) -> Ends {
        let mut received = vec![];
        self.turn_until("all requests end", |here| {
            received.extend(here.take_ended());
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
    fn say(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).unwrap();
    }

    fn respond(&mut self, id: CorrelationId, response: &PeerResponse) {
        let mut out = BytesMut::new();
        encode_peer_response(&mut out, id, response, false);
        self.say(&out);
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
    fn receive(&mut self, here: &mut Here, count: usize) -> Vec<(CorrelationId, WireQuestion)> {
        let mut received = vec![];
        here.turn_until("all requests arrive", |_| {
            received.extend(self.received());
            count <= received.len()
        });
        received
    }
}

#[test]
fn a_request_reaches_the_peer_with_its_remaining_time_and_the_response_comes_back() {
    let (mut here, mut peer) = Here::linked();
    here.request_within(1, fetch(), Duration::from_millis(1_500));
    here.request_within(2, large(300_000), Duration::ZERO);

    let requests = peer.receive(&mut here, 2);
    assert_eq!((requests[0].1.sender, &requests[0].1.request), (STAND, &fetch()));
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

/// What happens to a link with two requests in flight, and how those end.
type Fate =
    (&'static str, fn(&mut Here, Peer, [CorrelationId; 2]) -> Option<Peer>, [Result<PeerResponse, RpcError>; 2]);

/// A part of a response.
fn part(id: CorrelationId) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, id, &PeerResponse::Versions(None), false);
    out.truncate(out.len() - 1);
    out
}

const FATES: [Fate; 9] = [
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
            peer.say(&out);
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
            peer.say(&part(ids[1]));
            None
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "garbage comes behind an answer",
        |_, mut peer, ids| {
            peer.respond(ids[0], &PeerResponse::DigestMatch);
            peer.say(&[7; 200]);
            Some(peer)
        },
        [Ok(PeerResponse::DigestMatch), Err(RpcError::Lost)],
    ),
    (
        "a frame comes that is longer than any",
        |_, mut peer, _| {
            peer.say(&[255; 4]);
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
            peer.say(&out);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
    (
        "the member moves",
        |here, peer, _| {
            here.see(&[("node-b", ([127, 0, 0, 1], 10).into(), ONE_CORE)]);
            Some(peer)
        },
        [Err(RpcError::Lost), Err(RpcError::Lost)],
    ),
];

#[test]
fn a_request_ends_once_whatever_becomes_of_its_link() {
    for (fate, meets, ends) in FATES {
        let (mut here, mut peer) = Here::linked();
        here.request(1, fetch());
        here.request(2, fetch());
        let requests = peer.receive(&mut here, 2);
        let _peer = meets(&mut here, peer, [requests[0].0, requests[1].0]);

        let mut ended = here.receive(2);
        ended.sort_by_key(|(id, _)| *id);
        let [first, second] = ends.clone();
        assert_eq!(ended, [(1, first), (2, second)], "{fate}");
        (0..10).for_each(|_| here.turn());
        here.world.core.on_tick();
        assert_eq!(here.take_ended(), [], "{fate}");

        if ends.contains(&Err(RpcError::Lost)) {
            here.request(3, fetch());
            assert_eq!(here.receive(1), [(3, Err(RpcError::NotConnected))], "{fate}: there is no link now");
            let dial_request = here.dial_request();
            let mut peer = here.connect(&dial_request);
            assert!(here.spied().iter().any(|input| matches!(input, Input::Connected(_))), "{fate}: it is up again");
            here.request(4, fetch());
            let requests = peer.receive(&mut here, 1);
            peer.respond(requests[0].0, &PeerResponse::Stored);
            assert_eq!(here.receive(1), [(4, Ok(PeerResponse::Stored))], "{fate}");
        }
    }
}

#[test]
fn a_core_that_was_paused_reads_the_responses_of_peers_before_its_time_advances() {
    let (mut here, mut peer) = Here::linked();
    (1..=100).for_each(|id| here.request(id, fetch()));
    let requests = peer.receive(&mut here, 100);
    assert_eq!(here.take_ended(), []);
    let mut answers = BytesMut::new();
    requests.iter().for_each(|(id, _)| encode_peer_response(&mut answers, *id, &PeerResponse::DigestMatch, false));
    peer.say(&answers);
    let State::Up(link) = &here.world.core.links().peers[&node_b()].lines[0].state else { panic!("it is up") };
    let (link, begun) = (Rc::clone(link), here.world.core.instant());
    while link.socket().peek(&mut vec![0; answers.len()]).ok() != Some(answers.len()) {
        here.world.core.begin_turn();
        assert!(here.world.core.instant().since(begun) < LIMIT, "the answers arrive");
    }

    here.connections.tick(&mut here.world.core);
    let response = here.take_ended();
    assert!(
        response.iter().all(|(_, response)| *response == Ok(PeerResponse::DigestMatch)) && response.len() == 100,
        "{} were received",
        response.len()
    );
}

#[test]
fn a_peer_that_never_answers_loses_its_link_some_time_after_the_deadline() {
    let (mut here, mut peer) = Here::linked();
    here.request_within(1, fetch(), Duration::from_millis(1));
    let begun = here.world.core.instant();
    peer.receive(&mut here, 1);

    // The upper limit counts iterations, because a stall can take any amount of time.
    let mut ended = vec![];
    let mut overdue_iterations = 0;
    here.turn_until("the request ends", |here| {
        if here.world.core.instant().since(begun) >= Duration::from_secs(4) {
            overdue_iterations += 1;
        }
        ended.extend(here.take_ended());
        !ended.is_empty()
    });
    assert_eq!(ended, [(1, Err(RpcError::Lost))]);
    let after = here.world.core.instant().since(begun);
    assert!(after >= Duration::from_secs(1) && overdue_iterations < 10, "{after:?}, {overdue_iterations} iterations");
}

#[test]
fn an_answer_that_is_read_in_many_turns_is_received_whole() {
    let (mut here, mut peer) = Here::linked();
    here.request(1, fetch());
    let requests = peer.receive(&mut here, 1);
    let PeerRequest::Merge(Merge { versions: set, .. }) = large(3_000_000) else { unreachable!() };
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, requests[0].0, &PeerResponse::Versions(Some(Arc::clone(&set))), false);
    let mut sent = 0;
    here.turn_until("all is read", |_| {
        sent += peer.socket.write(&out[sent..]).unwrap_or(0);
        sent == out.len()
    });
    assert_eq!(here.receive(1), [(1, Ok(PeerResponse::Versions(Some(set))))]);
}

#[test]
fn a_peer_that_does_not_read_costs_bounded_memory_and_every_request_ends() {
    let (mut here, peer) = Here::linked();
    let (mut sent, mut ended) = here.fill();
    for _ in 0..500 {
        sent += 1;
        here.request(sent, large(100_000));
    }
    let queued = here.world.core.links().queued_bytes;
    assert!(queued <= 1024 * 1024 + 200_000, "{queued} bytes wait, where there is room for a megabyte");
    ended.extend(here.take_ended());
    assert!(ended.iter().all(|(_, response)| *response == Err(RpcError::NotAccepted)) && 400 < ended.len());

    drop(peer);
    here.turn_until("all requests end", |here| {
        ended.extend(here.take_ended());
        sent as usize <= ended.len()
    });
    ended.sort_by_key(|(id, _)| *id);
    assert!(ended.iter().map(|(id, _)| *id).eq(1..=sent), "each ended once");
    assert_eq!(here.world.core.links().queued_bytes, 0);
}

#[test]
fn a_peer_that_does_not_read_takes_no_room_of_another() {
    let mut here = Here::new();
    here.see(&[("node-b", nowhere(), ONE_CORE), ("node-c", nowhere(), ONE_CORE)]);
    let dial_requests = [here.dial_request(), here.dial_request()];
    let peers = dial_requests.map(|dial_request| (dial_request.node, here.connect(&dial_request)));
    here.fill();

    let (node, mut other) = peers.into_iter().find(|(node, _)| *node != node_b()).unwrap();
    for id in 10_001..=10_100 {
        here.request_of(node, id, large(100_000), LIMIT);
        let requests = other.receive(&mut here, 1);
        other.respond(requests[0].0, &PeerResponse::Stored);
        here.turn_until("the response arrives", |here| here.take_ended().contains(&(id, Ok(PeerResponse::Stored))));
    }
}

#[test]
fn requests_in_flight_on_one_link_are_bounded() {
    let (mut here, mut peer) = Here::linked();
    let max = PEER_REQUESTS_MAX as u64;
    (1..=max).for_each(|id| here.request(id, fetch()));
    assert_eq!(here.take_ended(), []);
    here.request(max + 1, fetch());
    assert_eq!(here.take_ended(), [(max + 1, Err(RpcError::NotAccepted))]);

    let requests = peer.receive(&mut here, usize::try_from(max).unwrap());
    peer.respond(requests[0].0, &PeerResponse::Stored);
    assert_eq!(here.receive(1), [(1, Ok(PeerResponse::Stored))]);
    here.request(max + 2, fetch());
    assert_eq!(here.take_ended(), [], "there is a place again");
}

#[test]
fn who_is_in_no_view_is_not_asked() {
    let mut here = Here::new();
    here.request(1, fetch());
    assert_eq!(here.take_ended(), [(1, Err(RpcError::NotConnected))]);
    here.see(&[("node-c", nowhere(), ONE_CORE)]);
    here.request(2, fetch());
    assert_eq!(here.take_ended(), [(2, Err(RpcError::NotConnected))]);
}

#[test]
fn a_line_that_comes_late_is_dropped() {
    let mut here = Here::new();
    here.see(&[("node-b", nowhere(), ONE_CORE)]);
    let late = here.dial_request();
    here.see(&[("node-b", ([127, 0, 0, 1], 10).into(), ONE_CORE)]);
    let mut peer = here.connect(&late);
    peer.socket.set_nonblocking(false).unwrap();
    assert_eq!(peer.socket.read(&mut [0]).unwrap_or(1), 0, "it is closed");
    here.request(1, fetch());
    assert_eq!(here.take_ended(), [(1, Err(RpcError::NotConnected))]);

    let dial_request = here.dial_request();
    assert_eq!(dial_request.address, ([127, 0, 0, 1], 10).into());
    let mut peer = here.connect(&dial_request);
    here.request(2, fetch());
    peer.receive(&mut here, 1);
}

#[test]
fn a_layout_that_is_to_be_compared_is_told_once_in_a_while() {
    use crate::worker::mailbox::Notice;
    let mut here = Here::new();
    let other = LayoutId { number: 9, hash: 9 };
    here.world.core.begin_turn();
    here.world.core.act([Effect::SyncLayout(STAMP), Effect::SyncLayout(STAMP), Effect::SyncLayout(other)]);
    let notices: Vec<Notice> = here.world.notices.try_iter().collect();
    assert_eq!(notices, [Notice::Compare(STAMP), Notice::Compare(other)]);
    here.turn_until("the notice is repeated", |here| {
        here.world.core.act([Effect::SyncLayout(other)]);
        here.world.notices.try_recv() == Ok(Notice::Compare(other))
    });
}
