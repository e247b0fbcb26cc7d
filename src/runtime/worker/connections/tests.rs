//! Tests of client connections over loopback. Each test drives the event loop's iterations itself.

use std::io::Write;
use std::net::Shutdown;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use rustix::event::PollFlags;
use sloop_replication::io::tenant::Tenant;
use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{ClientRequest, ClientResponse, Get, ListKeys, Reply, Request, RequestOptions, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Key};

use super::intake::REQUESTS_PER_ITERATION;
use super::*;
use crate::disk_threads::io_thread::{IoCompletion, IoJob};
use crate::fixtures::{
    CORES, TestSocket, TestWorker, encode, grant, key_of, pings, pongs, put, redis_commands, ring, versions, wait_for,
};
use crate::net::auth::{Grant, TokenHash};
use crate::worker::admission::TenantQuotas;
use crate::worker::mailbox::WorkerMessage;

/// A value size so large that a few values fill all socket buffers.
const LARGE: usize = 512 * 1024;

/// Memory for two requests with [`LARGE`] values, including their keys and the room that they leave for smaller ones.
const REQUEST_MEMORY: usize = 2 * LARGE + LARGE / 4 + 1024;

impl TestWorker {
    fn client(&mut self) -> TestSocket {
        self.client_with_token("")
    }

    fn client_with_token(&mut self, token: &str) -> TestSocket {
        self.accept(Caller::Client(TokenHash::of(token.as_bytes())))
    }

    /// Runs the worker until the client has read `count` responses, and returns them.
    fn responses(&mut self, client: &mut TestSocket, count: usize) -> Vec<(u64, ClientResponse)> {
        let mut received = vec![];
        self.run_until("all responses arrive", |_| {
            received.extend(client.read_responses());
            received.len() >= count
        });
        received
    }

    /// Acts as the other worker, which rejects every request.
    fn reject_forwarded(&mut self) -> usize {
        let forwarded = self.other.len();
        for message in self.other.try_iter() {
            let WorkerMessage::Forward { id, .. } = message else { panic!("only requests are forwarded") };
            self.worker.on_message(WorkerMessage::Response { id, outcome: Err(ServerError::DiskFull) });
        }
        forwarded
    }

    /// Acts as an I/O thread that finds a large value for every key.
    fn complete_fetches(&mut self) {
        for job in self.jobs.try_iter() {
            let IoJob::Fetch(keys) = job else { panic!("unexpected job: {job:?}") };
            let fetched = keys.into_iter().map(|fetch| (fetch.key, Ok(Some(Arc::new(versions(1, LARGE)))))).collect();
            let completion = IoCompletion::Fetched { fetched, elapsed: Duration::ZERO };
            self.worker.on_message(WorkerMessage::IoCompleted(completion));
        }
        self.worker.flush();
    }
}

fn authenticator(grants: impl IntoIterator<Item = Grant>) -> Authenticator {
    Authenticator::new(grants, None, |_| metrics::Counter::noop())
}

fn get() -> ClientRequest {
    ClientRequest::Single(Request::Get(Get::new(key_of(CoreId(0)))))
}

/// Waits until every connection is readable.
fn wait_for_requests(node: &TestWorker) {
    for connection in node.connections.iter() {
        wait_for(&[(connection.socket(), PollFlags::IN)]);
    }
}

/// Fills the response memory with a client that never reads.
fn fill_response_memory(node: &mut TestWorker) -> TestSocket {
    let mut slow_reader = node.client();
    let mut id = 0;
    node.run_until("the response memory is full", |node| {
        id += 1;
        slow_reader.send([(id, get())]);
        node.complete_fetches();
        node.worker.is_response_memory_full(Tenant::SOLE)
    });
    slow_reader
}

#[test]
fn pipelined_requests_keep_order_across_iterations() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut client = node.client();
    client.send(pings(1..=1_000));
    assert_eq!(node.responses(&mut client, 1_000), pongs(1..=1_000));
    assert_eq!(node.run_once().served, 0, "no connection is still ready");
}

#[test]
fn connections_over_quota_are_served_next_iteration() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut clients: Vec<TestSocket> = (0..20).map(|_| node.client()).collect();
    node.run_once();
    for client in &mut clients {
        client.send(pings(1..=100));
    }

    let mut received = vec![vec![]; clients.len()];
    let max_served = node.run_until("all responses arrive", |_| {
        for (received, client) in received.iter_mut().zip(&mut clients) {
            received.extend(client.read_responses());
        }
        received.iter().all(|received| received.len() >= 100)
    });
    assert!(received.iter().all(|received| *received == pongs(1..=100)));
    assert!(max_served <= REQUESTS_PER_ITERATION.div_ceil(100), "{max_served} in one iteration");
}

#[test]
fn expected_responses_count_against_read_quota() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut client = node.client();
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
fn connection_is_served_once_per_tick_while_its_requests_are_shed() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut client = node.client();
    // No fetch completes, so the gets fill the memory for requests.
    client.send((1..=100).map(|id| (id, get())));
    wait_for_requests(&node);
    assert_eq!(node.run_once().requests, 100);

    for is_shedding in [true, true, false] {
        client.send(pings(101..=101));
        wait_for_requests(&node);
        let stats = node.run_once();
        assert_eq!([stats.requests, stats.connections_flushed], [usize::from(!is_shedding); 2]);
        for connection in node.connections.iter() {
            node.worker.tick_connection(connection);
        }
        let stats = node.run_once();
        assert_eq!([stats.requests, stats.connections_flushed], [usize::from(is_shedding); 2]);
        assert!(node.connections.iter().all(|connection| !connection.has_unsent_responses()));
    }
}

#[test]
fn tenants_alternate_regardless_of_connection_count() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let grants = ["greedy", "modest"].map(|name| grant(name, "read,write,admin", &[]));
    node.connections.authenticator = watch::channel(authenticator(grants)).1;
    let mut greedy: Vec<TestSocket> = (0..40).map(|_| node.client_with_token("greedy")).collect();
    let mut modest = node.client_with_token("modest");
    node.run_once();
    for client in &mut greedy {
        client.send(pings(1..=100));
    }
    modest.send(pings(1..=1));
    wait_for_requests(&node);

    // The clock is not refreshed, so the worker stays contended.
    let requests: usize = (0..2).map(|_| node.connections.run_iteration(&mut node.worker).requests).sum();

    assert_eq!(requests, 2 * CONTENDED_READ_QUOTA.requests);
    modest.socket.set_nonblocking(false).unwrap();
    assert_eq!(modest.socket.peek(&mut [0]).unwrap(), 1, "the response has been sent");
}

#[test]
fn deferred_requests_keep_their_order() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let _deaf = fill_response_memory(&mut node);
    let mut client = node.client();
    client.send(pings(1..=300));
    client.socket.shutdown(Shutdown::Write).unwrap();

    assert_eq!(node.responses(&mut client, 300), pongs(1..=300));
    assert!(node.worker.is_response_memory_full(Tenant::SOLE));
    node.run_until("the drained connection is closed", |node| node.connections.iter().count() == 1);
    node.run_until("the client sees the close", |_| client.is_closed());
}

#[test]
fn disconnect_releases_response_memory() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let slow_reader = fill_response_memory(&mut node);
    drop(slow_reader);
    node.run_until("the connection is removed", |node| node.connections.iter().count() == 0);
    assert!(!node.worker.is_response_memory_full(Tenant::SOLE));
}

#[test]
fn half_closed_connection_gets_pending_responses() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut client = node.client();
    client.send([(1, get())]);
    client.socket.shutdown(Shutdown::Write).unwrap();
    node.run_until("the fetch is submitted", |node| !node.jobs.is_empty());
    node.run_once();
    assert_eq!(node.connections.iter().count(), 1, "a request is in flight");

    node.complete_fetches();
    let received = node.responses(&mut client, 1);
    assert!(
        matches!(&received[..], [(1, ClientResponse::Single(Ok(Reply::Read(found))))] if found.siblings.len() == 1)
    );
    node.run_until("the connection is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn reset_connection_leaks_no_requests() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut client = node.client();
    client.send(std::iter::once((1, get())).chain(pings(2..=50)));
    rustix::net::sockopt::set_socket_linger(&client.socket, Some(Duration::ZERO)).unwrap();
    node.run_until("the fetch is submitted", |node| !node.jobs.is_empty());

    client.send(pings(51..=100));
    drop(client);
    node.run_until("the connection is removed", |node| node.connections.iter().count() == 0);
    node.complete_fetches();
    node.run_once();
    assert!(!node.worker.is_busy() && !node.worker.is_response_memory_full(Tenant::SOLE));
}

/// Encodes a put that needs a reservation, and splits it after the first 1,000 bytes.
fn large_put(id: u64) -> (BytesMut, BytesMut) {
    let mut out = encode([(id, ClientRequest::Single(Request::Put(put(key_of(CoreId(1)), vec![b'v'; LARGE]))))]);
    let rest = out.split_off(1_000);
    (out, rest)
}

/// Sends all bytes while the worker reads them.
fn send(node: &mut TestWorker, client: &mut TestSocket, mut bytes: BytesMut) {
    node.run_until("all bytes are sent", |_| {
        if let Ok(sent) = client.socket.write(&bytes) {
            bytes.advance(sent);
        }
        bytes.is_empty()
    });
}

#[test]
fn slow_uploads_queue_for_bounded_memory() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut clients: Vec<TestSocket> = (0..5).map(|_| node.client()).collect();
    let mut remainders: Vec<BytesMut> = vec![];
    for (client, id) in clients.iter_mut().zip(1..) {
        let (first, rest) = large_put(id);
        client.socket.write_all(&first).unwrap();
        remainders.push(rest);
        let connection = node.connections.iter().nth(remainders.len() - 1).unwrap();
        wait_for(&[(connection.socket(), PollFlags::IN)]);
        node.run_until("the first bytes are read", |node| node.run_once().served == 0);
    }
    let has_reservation = |node: &TestWorker| -> Vec<bool> {
        node.connections.iter().map(|connection| connection.has_reservation()).collect()
    };
    assert_eq!(has_reservation(&node), [true, true, false, false, false]);
    let mut other = node.client();
    other.send(pings(1..=1));
    assert_eq!(node.responses(&mut other, 1), pongs(1..=1), "small requests need no reservation");

    send(&mut node, &mut clients[1], remainders.remove(1));
    node.run_until("the complete put is forwarded", |node| !node.other.is_empty());
    assert_eq!(has_reservation(&node)[2..5], [false; 3], "it keeps its memory until it is answered");
    node.reject_forwarded();
    node.run_until("the next upload is admitted", |node| {
        has_reservation(node)[..5] == [true, false, true, false, false]
    });

    clients.truncate(3);
    drop(clients.remove(0));
    node.run_until("closed connections leave the queue", |node| node.connections.iter().count() == 3);
    assert_eq!(has_reservation(&node), [false, true, false]);
}

#[test]
fn deferred_request_keeps_its_reservation() {
    for is_dropped in [false, true] {
        let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
        let mut client = node.client();
        let connection = Rc::clone(node.connections.iter().next().unwrap());
        rustix::net::sockopt::set_socket_send_buffer_size(connection.socket(), 64 * 1_024).unwrap();
        let (first, rest) = large_put(9);
        client.send((1..=4).map(|id| (id, get())));
        client.socket.write_all(&first).unwrap();
        node.run_until("the put has its reservation", |_| connection.has_reservation());
        node.complete_fetches();
        send(&mut node, &mut client, rest);
        node.run_until("the put is deferred", |_| connection.has_deferred());
        assert!(node.connections.intake.reservations.usage(Tenant::SOLE) > LARGE);

        if is_dropped {
            connection.close();
        }
        let mut forwarded = 0;
        node.run_until("the reservation is released", |node| {
            client.read_responses();
            forwarded += node.reject_forwarded();
            node.connections.intake.reservations.usage(Tenant::SOLE) == 0
        });
        assert_eq!(forwarded, usize::from(!is_dropped));
    }
}

#[test]
fn token_permissions_apply_until_revoked() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let (reload, current) = watch::channel(authenticator([grant("secret", "read", &["0"])]));
    node.connections.authenticator = current;
    let mut client = node.client_with_token("secret");
    let options = RequestOptions::default();
    let list = ListKeys { options, ..ListKeys::new(Partition(0), Bytes::new(), 9) };
    let ClientRequest::Single(own) = get() else { unreachable!("a get is one request") };
    let prefix = String::from_utf8(own.key().unwrap().as_bytes().to_vec()).unwrap();
    reload.send_replace(authenticator([grant("secret", "read", &[&prefix])]));
    let other = Get::new(Key::new("x").unwrap());
    let batch = ClientRequest::Batch(vec![own, Request::Get(other)]);
    client.send([(1, batch), (2, ClientRequest::Single(Request::ListKeys(list))), (3, ClientRequest::Ping)]);
    node.run_until("the fetch is submitted", |node| !node.jobs.is_empty());
    node.complete_fetches();

    let mut received = node.responses(&mut client, 3);
    received.sort_by_key(|(id, _)| *id);
    let (ClientResponse::Batch(outcomes), ClientResponse::Single(listed)) = (&received[0].1, &received[1].1) else {
        panic!("{received:?}")
    };
    assert!(matches!(&outcomes[..], [Ok(Reply::Read(_)), Err(ServerError::Forbidden { .. })]), "{outcomes:?}");
    assert!(matches!(listed, Err(ServerError::Forbidden { .. })), "{listed:?}");

    reload.send_replace(authenticator([grant("new", "read", &[""])]));
    let received = node.responses(&mut client, 1);
    assert_eq!(received, [(0, ClientResponse::Single(Err(ServerError::Unauthorized)))]);
    node.run_until("the connection is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn protocol_error_follows_earlier_responses() {
    let mut node = TestWorker::with_request_memory(REQUEST_MEMORY);
    let mut client = node.client();
    client.send(pings(1..=2));
    client.socket.write_all(&[255; 64]).unwrap();
    let received = node.responses(&mut client, 3);
    assert_eq!(received[..2], pongs(1..=2));
    assert!(matches!(received[2], (0, ClientResponse::Single(Err(ServerError::Malformed { .. })))));
    node.run_until("the connection is closed", |node| node.connections.iter().count() == 0);
}

#[test]
fn large_redis_writes_run_concurrently() {
    let mut node = TestWorker::new();
    node.worker.parts.max_request_bytes = REQUEST_MEMORY;
    node.worker.admission = TenantQuotas::new(REQUEST_MEMORY);
    let mut client = node.accept(Caller::Redis(TokenHash::default()));
    let is_forwarded = |name: &u32| CORES.core_of(ring().partition(&Key::new(format!("=db0/{name}")).unwrap())).0 == 1;
    for (i, name) in (0..).filter(is_forwarded).take(2).enumerate() {
        // The worker sees the header alone, so it reserves memory.
        let command = redis_commands(&[&format!("SET {name} {}", "v".repeat(70_000))]);
        client.write(&command[..100]);
        node.run_until("memory is reserved", |node| node.connections.iter().any(|open| open.has_reservation()));
        client.write(&command[100..]);
        node.run_until("the write starts", |node| node.other.len() == i + 1);
    }
    let Ok(WorkerMessage::Forward { request, .. }) = node.other.try_recv() else { panic!("no write was forwarded") };
    assert_eq!(request.timeout(), MAX_TIMEOUT, "the value may have to cross a slow link");
}
