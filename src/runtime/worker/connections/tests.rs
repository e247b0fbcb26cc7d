//! Connections of a core without an executor: the test runs each turn.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sloop_protocol::causality::{Supersedes, VersionSet, Write as Written};
use sloop_wire::frame::{CorrelationId, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::message::{
    ClientRequest, ClientResponse, Get, ListKeys, Put, Reply, Request, RequestOptions, ServerError, WriteMode,
};
use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, CoreId, Dot, Key, Value, WallTime};
use sloop_wire::{Frame, decode_response, encode_request, next_frame};

use super::intake::RECEIVED_MAX;
use super::*;
use crate::disk::io_thread::{Finished, Job};
use crate::fair::Tenant;
use crate::fixtures::{World, arrival, key_of, open_guard};
use crate::net::auth::{Grant, Right, Rights, TokenHash};
use crate::net::notifier::Notifier;
use crate::worker::mailbox::CoreMessage;

const LIMIT: Duration = Duration::from_secs(20);

/// A few of these fill everything that the network buffers.
const LARGE: usize = 512 * 1024;

/// Memory for two requests of half this size, with their keys.
const ROOM: usize = 1024 * 1024 + 1024;

struct Node {
    world: World,
    connections: Connections,
}

struct Client {
    socket: TcpStream,
    read: BytesMut,
}

impl Node {
    fn new() -> Node {
        Node {
            world: World::new(),
            connections: Connections::new(Poller::new(&Notifier::new().unwrap()).unwrap(), open_guard(), ROOM),
        }
    }

    fn join(&mut self) -> Client {
        self.join_with("")
    }

    fn join_with(&mut self, token: &str) -> Client {
        let (socket, arrival) = arrival();
        let arrival = Arrival { caller: Caller::Client(TokenHash::of(token.as_bytes())), ..arrival };
        socket.set_nonblocking(true).unwrap();
        self.connections.welcome(self.world.core.instant(), arrival).unwrap();
        Client { socket, read: BytesMut::new() }
    }

    fn turn(&mut self) -> Turned {
        self.world.core.begin_turn();
        self.connections.turn(&mut self.world.core)
    }

    /// Runs turns until the condition holds. Returns the largest number of connections that brought something in one
    /// turn.
    fn turn_until(&mut self, what: &str, mut is_so: impl FnMut(&mut Node) -> bool) -> usize {
        self.world.core.begin_turn();
        let (begun, mut most) = (self.world.core.instant(), 0);
        while !is_so(self) {
            most = most.max(self.turn().served);
            assert!(self.world.core.instant().since(begun) < LIMIT, "{what}");
        }
        most
    }

    /// The next `count` responses that a client reads.
    fn receive(&mut self, client: &mut Client, count: usize) -> Vec<(u64, ClientResponse)> {
        let mut received = vec![];
        self.turn_until("all are answered", |_| {
            received.extend(client.take());
            count <= received.len()
        });
        received
    }

    /// The store thread returns a large value for every key.
    fn fetch(&mut self) {
        for job in self.world.jobs.try_iter() {
            let Job::Fetch(keys) = job else { panic!("{job:?} was not asked for") };
            let fetched = keys.into_iter().map(|key| (key, Ok(Some(large())))).collect();
            self.world.core.on_core_message(CoreMessage::Finished(Finished::Fetched { fetched, took: Duration::ZERO }));
        }
        self.world.core.flush();
    }
}

impl Client {
    fn say(&mut self, calls: impl IntoIterator<Item = (u64, ClientRequest)>) {
        let mut out = BytesMut::new();
        calls.into_iter().for_each(|(id, call)| encode_request(&mut out, CorrelationId(id), &call).unwrap());
        self.socket.write_all(&out).unwrap();
    }

    fn take(&mut self) -> Vec<(u64, ClientResponse)> {
        let (mut bytes, mut received) = (vec![0; READ_BYTES], vec![]);
        while let Ok(read @ 1..) = self.socket.read(&mut bytes) {
            self.read.extend_from_slice(&bytes[..read]);
        }
        let answer = |frame: Frame<'_>| (frame.id.0, decode_response(frame).unwrap());
        while let Some(answer) = next_frame(&mut self.read, MAX_RESPONSE_FRAME_BYTES, answer).unwrap() {
            received.push(answer);
        }
        received
    }

    fn is_hung_up_on(&self) -> bool {
        matches!(self.socket.peek(&mut [0]), Ok(0))
    }
}

fn large() -> Arc<VersionSet> {
    let value = Some(Value::new(vec![b'v'; LARGE]).unwrap());
    let write = Written {
        value,
        supersedes: Supersedes::All,
        operation: None,
        is_retry: false,
        written_at: WallTime(1),
        expires_at: None,
    };
    Arc::new(VersionSet::default().create(Dot { actor: ActorId(1), counter: 1 }, write).unwrap().versions)
}

fn get() -> ClientRequest {
    ClientRequest::Single(Request::Get(Get::new(key_of(CoreId(0)))))
}

fn pongs(ids: std::ops::RangeInclusive<u64>) -> Vec<(u64, ClientResponse)> {
    ids.map(|id| (id, ClientResponse::Pong)).collect()
}

fn pings(ids: std::ops::RangeInclusive<u64>) -> impl Iterator<Item = (u64, ClientRequest)> {
    ids.map(|id| (id, ClientRequest::Ping))
}

/// Waits until every connection is readable.
fn wait_for_requests(node: &Node) {
    for connection in node.connections.iter() {
        let mut sockets = [PollFd::new(connection.socket(), PollFlags::IN)];
        assert_eq!(poll(&mut sockets, Some(&Timespec { tv_sec: 20, tv_nsec: 0 })).unwrap(), 1, "the requests arrive");
    }
}

/// Fills the memory for responses, by reading none.
fn fill(node: &mut Node) -> Client {
    let mut deaf = node.join();
    let mut id = 0;
    node.turn_until("the room is taken", |node| {
        id += 1;
        deaf.say([(id, get())]);
        node.fetch();
        node.world.core.replies_are_full(Tenant::SOLE)
    });
    deaf
}

#[test]
fn more_calls_than_a_turn_takes_are_answered_over_several_in_their_order() {
    let mut node = Node::new();
    let mut client = node.join();
    client.say(pings(1..=1_000));
    assert_eq!(node.receive(&mut client, 1_000), pongs(1..=1_000));
    assert_eq!(node.turn().served, 0, "nobody wants a turn any more");
}

#[test]
fn a_turn_is_full_some_time_and_who_found_no_place_has_the_next() {
    let mut node = Node::new();
    let mut clients: Vec<Client> = (0..20).map(|_| node.join()).collect();
    node.turn();
    clients.iter_mut().for_each(|client| client.say(pings(1..=100)));

    let mut received = vec![vec![]; clients.len()];
    let most = node.turn_until("all are answered", |_| {
        received.iter_mut().zip(&mut clients).for_each(|(received, client)| received.extend(client.take()));
        received.iter().all(|received| 100 <= received.len())
    });
    assert!(received.iter().all(|received| *received == pongs(1..=100)));
    assert!(most <= RECEIVED_MAX.div_ceil(100), "{most} in one turn");
}

#[test]
fn expected_responses_count_against_the_quota_of_a_turn() {
    let mut node = Node::new();
    let mut client = node.join();
    client.say([(1, get())]);
    node.turn_until("the first response arrives", |node| {
        node.fetch();
        !client.take().is_empty()
    });

    client.say((2..100).map(|id| (id, get())));
    wait_for_requests(&node);

    assert_eq!(node.turn().requests, READ_QUOTA.bytes / LARGE);
}

#[test]
fn a_tenant_does_not_wait_for_all_ready_connections_of_another() {
    let mut node = Node::new();
    let grant = |name: &str| Grant {
        name: name.to_owned(),
        token: TokenHash::of(name.as_bytes()),
        rights: Rights::ALL,
        prefixes: vec![],
    };
    let (_reload, guard) =
        watch::channel(Guard::new(["greedy", "modest"].map(grant), None, |_| metrics::Counter::noop()));
    node.connections.guard = guard;
    let mut greedy: Vec<Client> = (0..40).map(|_| node.join_with("greedy")).collect();
    let mut modest = node.join_with("modest");
    node.turn();
    for client in &mut greedy {
        client.say(pings(1..=100));
    }
    modest.say(pings(1..=1));
    wait_for_requests(&node);

    // The clock stands still, so the core stays contended.
    let requests: usize = (0..2).map(|_| node.connections.turn(&mut node.world.core).requests).sum();

    assert_eq!(requests, 2 * CONTENDED_READ_QUOTA.requests);
    modest.socket.set_nonblocking(false).unwrap();
    assert_eq!(modest.socket.peek(&mut [0]).unwrap(), 1, "the response has been sent");
}

#[test]
fn while_another_takes_all_room_calls_that_are_put_off_keep_their_order() {
    let mut node = Node::new();
    let _deaf = fill(&mut node);
    let mut client = node.join();
    client.say(pings(1..=300));
    client.socket.shutdown(Shutdown::Write).unwrap();

    assert_eq!(node.receive(&mut client, 300), pongs(1..=300));
    assert!(node.world.core.replies_are_full(Tenant::SOLE));
    node.turn_until("all is answered, so it is closed", |node| node.connections.iter().count() == 1);
    node.turn_until("the client sees the close", |_| client.is_hung_up_on());
}

#[test]
fn who_leaves_with_the_room_for_answers_gives_it_back() {
    let mut node = Node::new();
    let deaf = fill(&mut node);
    drop(deaf);
    node.turn_until("it is gone", |node| node.connections.iter().count() == 0);
    assert!(!node.world.core.replies_are_full(Tenant::SOLE));
}

#[test]
fn who_sends_nothing_more_is_answered_from_the_disk_before_the_end() {
    let mut node = Node::new();
    let mut client = node.join();
    client.say([(1, get())]);
    client.socket.shutdown(Shutdown::Write).unwrap();
    node.turn_until("it is asked for", |node| !node.world.jobs.is_empty());
    node.turn();
    assert_eq!(node.connections.iter().count(), 1, "an answer is under way");

    node.fetch();
    let received = node.receive(&mut client, 1);
    assert!(
        matches!(&received[..], [(1, ClientResponse::Single(Ok(Reply::Read(found))))] if found.siblings.len() == 1)
    );
    node.turn_until("it is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn who_is_gone_while_calls_are_under_way_or_waiting_leaves_nothing() {
    let mut node = Node::new();
    let mut client = node.join();
    client.say(std::iter::once((1, get())).chain(pings(2..=50)));
    rustix::net::sockopt::set_socket_linger(&client.socket, Some(Duration::ZERO)).unwrap();
    node.turn_until("it is asked for", |node| !node.world.jobs.is_empty());

    client.say(pings(51..=100));
    drop(client);
    node.turn_until("it is gone", |node| node.connections.iter().count() == 0);
    node.fetch();
    node.turn();
    assert!(!node.world.core.is_busy() && !node.world.core.replies_are_full(Tenant::SOLE));
}

/// The first bytes of a put of 500 KiB, which waits for memory, and the rest.
fn large_put(id: u64) -> (BytesMut, BytesMut) {
    let mut out = BytesMut::new();
    let value = Value::new(vec![b'v'; LARGE]).unwrap();
    let (causality, terms) = (WriteMode::Blind, RequestOptions::default());
    let put = Put { key: key_of(CoreId(1)), value, mode: causality, operation: None, options: terms };
    encode_request(&mut out, CorrelationId(id), &ClientRequest::Single(Request::Put(put))).unwrap();
    let rest = out.split_off(1_000);
    (out, rest)
}

/// Sends all bytes while the node reads.
fn send(node: &mut Node, client: &mut Client, mut bytes: BytesMut) {
    node.turn_until("all is read", |_| {
        if let Ok(sent) = client.socket.write(&bytes) {
            bytes.advance(sent);
        }
        bytes.is_empty()
    });
}

#[test]
fn large_calls_that_come_in_slowly_take_bounded_room_and_wait_in_their_order() {
    let mut node = Node::new();
    let mut clients: Vec<Client> = (0..5).map(|_| node.join()).collect();
    let mut rests: Vec<BytesMut> = vec![];
    for (client, id) in clients.iter_mut().zip(1..) {
        let (first, rest) = large_put(id);
        client.socket.write_all(&first).unwrap();
        rests.push(rest);
        let connection = node.connections.iter().nth(rests.len() - 1).unwrap();
        let mut sockets = [PollFd::new(connection.socket(), PollFlags::IN)];
        let limit = Timespec { tv_sec: 20, tv_nsec: 0 };
        assert_eq!(poll(&mut sockets, Some(&limit)).unwrap(), 1, "the first bytes arrive");
        node.turn_until("it has begun", |node| node.turn().served == 0);
    }
    let has_reservation =
        |node: &Node| -> Vec<bool> { node.connections.iter().map(|connection| connection.has_reservation()).collect() };
    assert_eq!(has_reservation(&node), [true, true, false, false, false]);
    let mut other = node.join();
    other.say(pings(1..=1));
    assert_eq!(node.receive(&mut other, 1), pongs(1..=1), "small calls need no room");

    send(&mut node, &mut clients[1], rests.remove(1));
    node.turn_until("the next one has its room", |node| {
        has_reservation(node)[..5] == [true, false, true, false, false]
    });
    assert!(!node.world.other.is_empty(), "it was whole");

    clients.truncate(3);
    drop(clients.remove(0));
    node.turn_until("who waited and left is not waited for", |node| node.connections.iter().count() == 3);
    assert_eq!(has_reservation(&node), [false, true, false]);
}

#[test]
fn a_postponed_request_keeps_its_reservation_until_it_is_dispatched_or_dropped() {
    for is_dropped in [false, true] {
        let mut node = Node::new();
        let mut client = node.join();
        let connection = Rc::clone(node.connections.iter().next().unwrap());
        rustix::net::sockopt::set_socket_send_buffer_size(connection.socket(), 64 * 1_024).unwrap();
        let (first, rest) = large_put(9);
        client.say((1..=4).map(|id| (id, get())));
        client.socket.write_all(&first).unwrap();
        node.turn_until("the put has its reservation", |_| connection.has_reservation());
        node.fetch();
        send(&mut node, &mut client, rest);
        node.turn_until("the put is postponed", |_| connection.has_put_off());
        assert!(node.connections.intake.reservations.held(Tenant::SOLE) > LARGE);

        if is_dropped {
            connection.close();
        }
        node.turn_until("the reservation is released", |node| {
            client.take();
            node.connections.intake.reservations.held(Tenant::SOLE) == 0
        });
        assert_eq!(node.world.other.is_empty(), is_dropped);
    }
}

/// Admits one token, which allows reads of keys with this prefix.
fn guard(token: &str, prefix: &str) -> Guard {
    let grant = Grant {
        name: "shop".to_owned(),
        token: TokenHash::of(token.as_bytes()),
        rights: Rights::of(&[Right::Read]),
        prefixes: vec![prefix.as_bytes().to_vec()],
    };
    Guard::new([grant], None, |_| metrics::Counter::noop())
}

#[test]
fn a_client_can_do_what_its_token_allows_until_the_token_is_revoked() {
    let mut node = Node::new();
    let (reload, current) = watch::channel(guard("secret", "0"));
    node.connections.guard = current;
    let mut client = node.join_with("secret");
    let list = |prefix| {
        let (partition, terms) = (Partition(0), RequestOptions::default());
        let prefix = Bytes::from_static(prefix);
        ClientRequest::Single(Request::ListKeys(ListKeys { partition, prefix, after: None, limit: 9, options: terms }))
    };
    let ClientRequest::Single(own) = get() else { unreachable!("a get is one request") };
    let prefix = String::from_utf8(own.key().unwrap().as_bytes().to_vec()).unwrap();
    reload.send_replace(guard("secret", &prefix));
    let other = Get::new(Key::new("x").unwrap());
    let batch = ClientRequest::Batch(vec![own, Request::Get(other)]);
    client.say([(1, batch), (2, list(b"")), (3, ClientRequest::Ping)]);
    node.turn_until("it is asked for", |node| !node.world.jobs.is_empty());
    node.fetch();

    let mut received = node.receive(&mut client, 3);
    received.sort_by_key(|(id, _)| *id);
    let (ClientResponse::Batch(outcomes), ClientResponse::Single(listed)) = (&received[0].1, &received[1].1) else {
        panic!("{received:?}")
    };
    assert!(matches!(&outcomes[..], [Ok(Reply::Read(_)), Err(ServerError::Forbidden { .. })]), "{outcomes:?}");
    assert!(matches!(listed, Err(ServerError::Forbidden { .. })), "{listed:?}");

    reload.send_replace(guard("new", ""));
    let received = node.receive(&mut client, 1);
    assert_eq!(received, [(0, ClientResponse::Single(Err(ServerError::Unauthorized)))]);
    node.turn_until("it is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn who_breaks_the_protocol_is_told_behind_the_answers_to_what_was_sound() {
    let mut node = Node::new();
    let mut client = node.join();
    client.say(pings(1..=2));
    client.socket.write_all(&[255; 64]).unwrap();
    let received = node.receive(&mut client, 3);
    assert_eq!(received[..2], pongs(1..=2));
    assert!(matches!(received[2], (0, ClientResponse::Single(Err(ServerError::Malformed { .. })))));
    node.turn_until("it is closed", |node| node.connections.iter().count() == 0);
}
