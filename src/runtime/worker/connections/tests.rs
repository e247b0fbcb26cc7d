//! Tests of client connections over loopback. Each test drives the event loop's iterations itself.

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

use super::intake::REQUESTS_PER_ITERATION;
use super::*;
use crate::disk::io_thread::{IoCompletion, IoJob};
use crate::fair::Tenant;
use crate::fixtures::{TestWorker, accepted, key_of, no_auth};
use crate::net::auth::{Grant, Permission, Permissions, TokenHash};
use crate::net::notifier::Notifier;
use crate::worker::mailbox::WorkerMessage;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A value size of which a few fill all socket buffers.
const LARGE: usize = 512 * 1024;

/// Memory for two requests with [`LARGE`] values, including their keys.
const REQUEST_MEMORY: usize = 1024 * 1024 + 1024;

struct Harness {
    world: TestWorker,
    connections: Connections,
}

struct Client {
    socket: TcpStream,
    read: BytesMut,
}

impl Harness {
    fn new() -> Harness {
        Harness {
            world: TestWorker::new(),
            connections: Connections::new(Poller::new(&Notifier::new().unwrap()).unwrap(), no_auth(), REQUEST_MEMORY),
        }
    }

    fn connect(&mut self) -> Client {
        self.connect_with("")
    }

    fn connect_with(&mut self, token: &str) -> Client {
        let (socket, arrival) = accepted();
        let arrival = Accepted { caller: Caller::Client(TokenHash::of(token.as_bytes())), ..arrival };
        socket.set_nonblocking(true).unwrap();
        self.connections.register(self.world.worker.instant(), arrival).unwrap();
        Client { socket, read: BytesMut::new() }
    }

    fn run_once(&mut self) -> IterationStats {
        self.world.worker.refresh_clock();
        self.connections.run_iteration(&mut self.world.worker)
    }

    /// Runs turns until the condition holds. Returns the largest number of connections that brought something in one
    /// turn.
    fn run_until(&mut self, what: &str, mut is_so: impl FnMut(&mut Harness) -> bool) -> usize {
        self.world.worker.refresh_clock();
        let (begun, mut most) = (self.world.worker.instant(), 0);
        while !is_so(self) {
            most = most.max(self.run_once().served);
            assert!(self.world.worker.instant().since(begun) < TIMEOUT, "{what}");
        }
        most
    }

    /// The next `count` responses that a client reads.
    fn receive(&mut self, client: &mut Client, count: usize) -> Vec<(u64, ClientResponse)> {
        let mut received = vec![];
        self.run_until("all are answered", |_| {
            received.extend(client.read_responses());
            count <= received.len()
        });
        received
    }

    /// The store thread returns a large value for every key.
    fn complete_fetches(&mut self) {
        for job in self.world.jobs.try_iter() {
            let IoJob::Fetch(keys) = job else { panic!("{job:?} was not asked for") };
            let fetched = keys.into_iter().map(|key| (key, Ok(Some(large())))).collect();
            self.world
                .worker
                .on_message(WorkerMessage::IoCompleted(IoCompletion::Fetched { fetched, took: Duration::ZERO }));
        }
        self.world.worker.flush();
    }
}

impl Client {
    fn send(&mut self, calls: impl IntoIterator<Item = (u64, ClientRequest)>) {
        let mut out = BytesMut::new();
        calls.into_iter().for_each(|(id, call)| encode_request(&mut out, CorrelationId(id), &call).unwrap());
        self.socket.write_all(&out).unwrap();
    }

    fn read_responses(&mut self) -> Vec<(u64, ClientResponse)> {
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

    fn is_closed(&self) -> bool {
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
fn wait_for_requests(node: &Harness) {
    for connection in node.connections.iter() {
        let mut sockets = [PollFd::new(connection.socket(), PollFlags::IN)];
        assert_eq!(poll(&mut sockets, Some(&Timespec { tv_sec: 20, tv_nsec: 0 })).unwrap(), 1, "the requests arrive");
    }
}

/// Fills the response memory with a client that never reads.
fn fill_response_memory(node: &mut Harness) -> Client {
    let mut deaf = node.connect();
    let mut id = 0;
    node.run_until("the room is taken", |node| {
        id += 1;
        deaf.send([(id, get())]);
        node.complete_fetches();
        node.world.worker.is_response_memory_full(Tenant::SOLE)
    });
    deaf
}

#[test]
fn pipelined_requests_keep_order_across_iterations() {
    let mut node = Harness::new();
    let mut client = node.connect();
    client.send(pings(1..=1_000));
    assert_eq!(node.receive(&mut client, 1_000), pongs(1..=1_000));
    assert_eq!(node.run_once().served, 0, "nobody wants a turn any more");
}

#[test]
fn connections_over_quota_are_served_next_iteration() {
    let mut node = Harness::new();
    let mut clients: Vec<Client> = (0..20).map(|_| node.connect()).collect();
    node.run_once();
    clients.iter_mut().for_each(|client| client.send(pings(1..=100)));

    let mut received = vec![vec![]; clients.len()];
    let most = node.run_until("all are answered", |_| {
        received.iter_mut().zip(&mut clients).for_each(|(received, client)| received.extend(client.read_responses()));
        received.iter().all(|received| 100 <= received.len())
    });
    assert!(received.iter().all(|received| *received == pongs(1..=100)));
    assert!(most <= REQUESTS_PER_ITERATION.div_ceil(100), "{most} in one turn");
}

#[test]
fn expected_responses_count_against_read_quota() {
    let mut node = Harness::new();
    let mut client = node.connect();
    client.send([(1, get())]);
    node.run_until("the first response arrives", |node| {
        node.complete_fetches();
        !client.read_responses().is_empty()
    });

    client.send((2..100).map(|id| (id, get())));
    wait_for_requests(&node);

    assert_eq!(node.run_once().requests, READ_QUOTA.bytes / LARGE);
}

#[test]
fn tenants_alternate_regardless_of_connection_count() {
    let mut node = Harness::new();
    let grant = |name: &str| Grant {
        name: name.to_owned(),
        token: TokenHash::of(name.as_bytes()),
        permissions: Permissions::ALL,
        prefixes: vec![],
    };
    let (_reload, guard) =
        watch::channel(Authenticator::new(["greedy", "modest"].map(grant), None, |_| metrics::Counter::noop()));
    node.connections.authenticator = guard;
    let mut greedy: Vec<Client> = (0..40).map(|_| node.connect_with("greedy")).collect();
    let mut modest = node.connect_with("modest");
    node.run_once();
    for client in &mut greedy {
        client.send(pings(1..=100));
    }
    modest.send(pings(1..=1));
    wait_for_requests(&node);

    // The clock is not refreshed, so the worker stays contended.
    let requests: usize = (0..2).map(|_| node.connections.run_iteration(&mut node.world.worker).requests).sum();

    assert_eq!(requests, 2 * CONTENDED_READ_QUOTA.requests);
    modest.socket.set_nonblocking(false).unwrap();
    assert_eq!(modest.socket.peek(&mut [0]).unwrap(), 1, "the response has been sent");
}

#[test]
fn deferred_requests_keep_their_order() {
    let mut node = Harness::new();
    let _deaf = fill_response_memory(&mut node);
    let mut client = node.connect();
    client.send(pings(1..=300));
    client.socket.shutdown(Shutdown::Write).unwrap();

    assert_eq!(node.receive(&mut client, 300), pongs(1..=300));
    assert!(node.world.worker.is_response_memory_full(Tenant::SOLE));
    node.run_until("all is answered, so it is closed", |node| node.connections.iter().count() == 1);
    node.run_until("the client sees the close", |_| client.is_closed());
}

#[test]
fn disconnect_releases_response_memory() {
    let mut node = Harness::new();
    let deaf = fill_response_memory(&mut node);
    drop(deaf);
    node.run_until("it is gone", |node| node.connections.iter().count() == 0);
    assert!(!node.world.worker.is_response_memory_full(Tenant::SOLE));
}

#[test]
fn half_closed_connection_gets_pending_responses() {
    let mut node = Harness::new();
    let mut client = node.connect();
    client.send([(1, get())]);
    client.socket.shutdown(Shutdown::Write).unwrap();
    node.run_until("it is asked for", |node| !node.world.jobs.is_empty());
    node.run_once();
    assert_eq!(node.connections.iter().count(), 1, "an answer is under way");

    node.complete_fetches();
    let received = node.receive(&mut client, 1);
    assert!(
        matches!(&received[..], [(1, ClientResponse::Single(Ok(Reply::Read(found))))] if found.siblings.len() == 1)
    );
    node.run_until("it is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn reset_connection_leaks_no_requests() {
    let mut node = Harness::new();
    let mut client = node.connect();
    client.send(std::iter::once((1, get())).chain(pings(2..=50)));
    rustix::net::sockopt::set_socket_linger(&client.socket, Some(Duration::ZERO)).unwrap();
    node.run_until("it is asked for", |node| !node.world.jobs.is_empty());

    client.send(pings(51..=100));
    drop(client);
    node.run_until("it is gone", |node| node.connections.iter().count() == 0);
    node.complete_fetches();
    node.run_once();
    assert!(!node.world.worker.is_busy() && !node.world.worker.is_response_memory_full(Tenant::SOLE));
}

/// Encodes a put that needs a reservation, and splits it after the first 1,000 bytes.
fn large_put(id: u64) -> (BytesMut, BytesMut) {
    let mut out = BytesMut::new();
    let value = Value::new(vec![b'v'; LARGE]).unwrap();
    let (causality, terms) = (WriteMode::Blind, RequestOptions::default());
    let put = Put { key: key_of(CoreId(1)), value, mode: causality, operation: None, options: terms };
    encode_request(&mut out, CorrelationId(id), &ClientRequest::Single(Request::Put(put))).unwrap();
    let rest = out.split_off(1_000);
    (out, rest)
}

/// Sends all bytes while the worker reads them.
fn send(node: &mut Harness, client: &mut Client, mut bytes: BytesMut) {
    node.run_until("all is read", |_| {
        if let Ok(sent) = client.socket.write(&bytes) {
            bytes.advance(sent);
        }
        bytes.is_empty()
    });
}

#[test]
fn slow_uploads_queue_for_bounded_memory() {
    let mut node = Harness::new();
    let mut clients: Vec<Client> = (0..5).map(|_| node.connect()).collect();
    let mut rests: Vec<BytesMut> = vec![];
    for (client, id) in clients.iter_mut().zip(1..) {
        let (first, rest) = large_put(id);
        client.socket.write_all(&first).unwrap();
        rests.push(rest);
        let connection = node.connections.iter().nth(rests.len() - 1).unwrap();
        let mut sockets = [PollFd::new(connection.socket(), PollFlags::IN)];
        let limit = Timespec { tv_sec: 20, tv_nsec: 0 };
        assert_eq!(poll(&mut sockets, Some(&limit)).unwrap(), 1, "the first bytes arrive");
        node.run_until("it has begun", |node| node.run_once().served == 0);
    }
    let has_reservation = |node: &Harness| -> Vec<bool> {
        node.connections.iter().map(|connection| connection.has_reservation()).collect()
    };
    assert_eq!(has_reservation(&node), [true, true, false, false, false]);
    let mut other = node.connect();
    other.send(pings(1..=1));
    assert_eq!(node.receive(&mut other, 1), pongs(1..=1), "small calls need no room");

    send(&mut node, &mut clients[1], rests.remove(1));
    node.run_until("the next one has its room", |node| has_reservation(node)[..5] == [true, false, true, false, false]);
    assert!(!node.world.other.is_empty(), "it was whole");

    clients.truncate(3);
    drop(clients.remove(0));
    node.run_until("who waited and left is not waited for", |node| node.connections.iter().count() == 3);
    assert_eq!(has_reservation(&node), [false, true, false]);
}

#[test]
fn deferred_request_keeps_its_reservation() {
    for is_dropped in [false, true] {
        let mut node = Harness::new();
        let mut client = node.connect();
        let connection = Rc::clone(node.connections.iter().next().unwrap());
        rustix::net::sockopt::set_socket_send_buffer_size(connection.socket(), 64 * 1_024).unwrap();
        let (first, rest) = large_put(9);
        client.send((1..=4).map(|id| (id, get())));
        client.socket.write_all(&first).unwrap();
        node.run_until("the put has its reservation", |_| connection.has_reservation());
        node.complete_fetches();
        send(&mut node, &mut client, rest);
        node.run_until("the put is postponed", |_| connection.has_deferred());
        assert!(node.connections.intake.reservations.usage(Tenant::SOLE) > LARGE);

        if is_dropped {
            connection.close();
        }
        node.run_until("the reservation is released", |node| {
            client.read_responses();
            node.connections.intake.reservations.usage(Tenant::SOLE) == 0
        });
        assert_eq!(node.world.other.is_empty(), is_dropped);
    }
}

/// Admits one token, which allows reads of keys with this prefix.
fn guard(token: &str, prefix: &str) -> Authenticator {
    let grant = Grant {
        name: "shop".to_owned(),
        token: TokenHash::of(token.as_bytes()),
        permissions: Permissions::of(&[Permission::Read]),
        prefixes: vec![prefix.as_bytes().to_vec()],
    };
    Authenticator::new([grant], None, |_| metrics::Counter::noop())
}

#[test]
fn token_permissions_apply_until_revoked() {
    let mut node = Harness::new();
    let (reload, current) = watch::channel(guard("secret", "0"));
    node.connections.authenticator = current;
    let mut client = node.connect_with("secret");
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
    client.send([(1, batch), (2, list(b"")), (3, ClientRequest::Ping)]);
    node.run_until("it is asked for", |node| !node.world.jobs.is_empty());
    node.complete_fetches();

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
    node.run_until("it is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn protocol_error_follows_earlier_responses() {
    let mut node = Harness::new();
    let mut client = node.connect();
    client.send(pings(1..=2));
    client.socket.write_all(&[255; 64]).unwrap();
    let received = node.receive(&mut client, 3);
    assert_eq!(received[..2], pongs(1..=2));
    assert!(matches!(received[2], (0, ClientResponse::Single(Err(ServerError::Malformed { .. })))));
    node.run_until("it is closed", |node| node.connections.iter().count() == 0);
}
