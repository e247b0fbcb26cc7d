//! Tests of a single connection over loopback.

use std::io::Read;
use std::net::Shutdown;

use rustix::event::PollFlags;
use sloop_wire::message::{ClientRequest, QuorumReport, ReadResult, Reply, Sibling};
use sloop_wire::types::{ActorId, Dot, Value, WallTime};

use super::*;
use crate::fixtures::{TestSocket, accepted, encode, pings, pongs, wait_for};
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;

const START: Instant = Instant(0);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

fn pair() -> (TestSocket, Rc<Connection>, Rc<ReadyQueue<Connection>>) {
    let (client, accepted) = accepted();
    let ready = Rc::new(ReadyQueue::default());
    (client, Connection::new(1, START, accepted, Rc::clone(&ready)).unwrap(), ready)
}

fn tag_of_ping(request: &ReceivedRequest) -> RequestTag {
    let ReceivedRequest::Binary(tag, ClientRequest::Ping) = request else { panic!("{request:?}") };
    *tag
}

/// Returns the ids of the requests that have arrived, and the reason if the connection has ended.
fn receive_requests(connection: &Connection, now: Instant) -> (Vec<u64>, Option<Disconnect>) {
    let Protocol::Binary(binary) = &connection.protocol else { panic!("{connection:?}") };
    let (mut ids, mut scratch) = (vec![], [0; 4_096]);
    let disconnect = loop {
        match binary.poll(connection, now) {
            Ok(Polled::Request(request)) => ids.push(tag_of_ping(&request).id.0),
            Ok(Polled::NeedsInput) => match connection.receive(now, &mut scratch) {
                Ok(0) => break None,
                Ok(_) => {}
                Err(disconnect) => break Some(disconnect),
            },
            Ok(other) => panic!("{other:?}"),
            Err(disconnect) => break Some(disconnect),
        }
    };
    (ids, disconnect)
}

#[test]
fn requests_and_eof_arrive_in_one_event() {
    let (mut client, connection, _ready) = pair();
    client.send(pings(1..=3));
    client.socket.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);

    // A single event reports both the data and the hangup, and no further event follows.
    connection.on_readable(true);
    assert!(matches!(receive_requests(&connection, START), (ids, Some(Disconnect::Closed)) if ids == [1, 2, 3]));
}

#[test]
fn eof_after_requests_is_detected() {
    let (mut client, connection, _ready) = pair();
    client.send(pings(1..=1));
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    assert!(matches!(receive_requests(&connection, START), (ids, None) if ids == [1]));
    assert!(matches!(receive_requests(&connection, START), (ids, None) if ids.is_empty()));

    client.socket.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);
    connection.on_readable(true);
    assert!(matches!(receive_requests(&connection, START), (ids, Some(Disconnect::Closed)) if ids.is_empty()));
}

#[test]
fn draining_connection_answers_deferred_requests() {
    let (mut client, connection, ready) = pair();
    client.send(pings(1..=3));
    client.socket.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);
    connection.on_readable(true);
    let (ids, _disconnect) = receive_requests(&connection, START);

    for &id in &ids[1..] {
        connection.defer(Box::new(ReceivedRequest::Binary(CorrelationId(id).into(), ClientRequest::Ping)));
    }
    connection.drain();
    connection.respond_to_client(CorrelationId(1).into(), &ClientResponse::Pong);
    connection.send(START);
    assert!(!connection.is_closed() && connection.has_deferred());
    assert_eq!(ready.len(), 1, "the connection is resumed");

    for request in connection.take_deferred() {
        connection.respond_to_client(tag_of_ping(&request), &ClientResponse::Pong);
    }
    connection.send(START);
    assert!(connection.is_closed() && connection.is_idle());
    assert_eq!(client.read_responses(), pongs(1..=3));
    assert!(client.is_closed());
}

#[test]
fn partial_write_resumes_when_writable() {
    let (mut client, connection, _ready) = pair();
    let mut poller = Poller::new(&Notifier::new().unwrap()).unwrap();
    poller.add(connection.socket(), 1).unwrap();
    client.send(pings(1..=1));
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_requests(&connection, START);

    let dot = Dot { actor: ActorId(1), counter: 1 };
    let value = Value::new(vec![b'v'; 10 * 1024 * 1024]).unwrap();
    let siblings = vec![Sibling { field: None, dot, value, written_at: WallTime(1), expires_at: None }; 4];
    let read = ReadResult {
        siblings,
        context: bytes::Bytes::new(),
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    };
    let total = connection.respond_to_client(CorrelationId(1).into(), &ClientResponse::Single(Ok(Reply::Read(read))));
    let mut sent = connection.send(START);
    let mut received = 0;
    let mut later_sends = 0;
    assert!(sent > 0 && sent < total && connection.has_response_backlog());

    let mut scratch = vec![0; 1024 * 1024];
    client.socket.set_nonblocking(true).unwrap();
    while received < total {
        let writable = if sent < total { PollFlags::OUT } else { PollFlags::empty() };
        wait_for(&[(&client.socket, PollFlags::IN), (connection.socket(), writable)]);
        if poller.poll().any(|ready| ready.writable) {
            sent += connection.send(START);
            later_sends += 1;
        }
        received += client.socket.read(&mut scratch).unwrap_or(0);
        assert!(received <= sent);
    }
    assert!(connection.is_idle() && later_sends > 1);
}

#[test]
fn paused_connection_is_not_read_until_resumed() {
    let (_client, connection, ready) = pair();
    connection.pause();
    connection.on_readable(false);
    assert!(ready.is_empty());

    connection.resume();
    connection.resume();
    assert_eq!(ready.len(), 1, "the connection is scheduled once");

    ready.pop().unwrap().on_dequeued();
    connection.on_readable(false);
    assert_eq!(ready.len(), 1, "the connection is no longer paused");
}

#[test]
fn partial_frame_times_out_unless_paused() {
    let (mut client, connection, _ready) = pair();
    client.write(&encode(pings(1..=1))[..5]);
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_requests(&connection, START);
    let late = START + CLIENT_STALL_TIMEOUT + Duration::from_millis(1);
    assert!(!connection.has_timed_out(START + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false));
    assert!(connection.has_timed_out(late, IDLE_TIMEOUT, false));

    connection.pause();
    assert!(!connection.has_timed_out(late, IDLE_TIMEOUT, false));

    receive_requests(&connection, late);
    assert!(!connection.has_timed_out(late + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false), "the timeout has restarted");
    assert!(connection.has_timed_out(late + CLIENT_STALL_TIMEOUT + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false));
}

#[test]
fn each_mebibyte_restarts_a_frames_timeout() {
    let (mut client, connection, _ready) = pair();
    let mut deliver = |bytes: &[u8], now| {
        for piece in bytes.chunks(4_096) {
            let expected = connection.buffered_bytes() + piece.len();
            client.write(piece);
            while connection.buffered_bytes() < expected {
                wait_for(&[(connection.socket(), PollFlags::IN)]);
                connection.on_readable(false);
                receive_requests(&connection, now);
            }
        }
    };
    deliver(&u32::try_from(4 * MIN_UPLOAD_BYTES).unwrap().to_le_bytes(), START);
    let almost_late = START + CLIENT_STALL_TIMEOUT;
    let late = almost_late + Duration::from_millis(1);
    deliver(&vec![0; MIN_UPLOAD_BYTES - 1], almost_late);
    assert!(connection.has_timed_out(late, IDLE_TIMEOUT, false));
    deliver(&[0], almost_late);
    assert!(!connection.has_timed_out(late, IDLE_TIMEOUT, false));
    assert!(connection.has_timed_out(late + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false));
}

#[test]
fn send_detects_reset_and_discards_responses() {
    let (mut client, connection, ready) = pair();
    client.send(pings(1..=2));
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_requests(&connection, START);
    rustix::net::sockopt::set_socket_linger(&client.socket, Some(Duration::ZERO)).unwrap();
    drop(client);
    wait_for(&[(connection.socket(), PollFlags::HUP)]);

    let bytes = connection.respond_to_client(CorrelationId(1).into(), &ClientResponse::Pong);
    assert_eq!(connection.send(START), bytes, "discarded bytes count as freed");
    assert!(connection.is_closed());
    assert_eq!(ready.len(), 1, "the connection is scheduled for removal");
    assert_eq!(connection.respond_to_client(CorrelationId(2).into(), &ClientResponse::Pong), 0);
    assert!(connection.is_idle());
}
