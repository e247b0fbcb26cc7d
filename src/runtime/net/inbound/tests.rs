//! Tests of a single connection over loopback.

use std::io::{Read, Write};
use std::net::Shutdown;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{QuorumReport, ReadResult, Reply, Sibling};
use sloop_wire::types::{ActorId, Dot, Value, WallTime};
use sloop_wire::{decode_response, encode_request, next_frame};

use super::*;
use crate::fixtures::accepted;
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;

const START: Instant = Instant(0);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

fn pair() -> (TcpStream, Rc<Connection>, Rc<ReadyQueue<Connection>>) {
    let (client, arrival) = accepted();
    let turns = Rc::new(ReadyQueue::new(Rc::default()));
    (client, Connection::new(1, START, arrival, Rc::clone(&turns)).unwrap(), turns)
}

fn pings(ids: std::ops::RangeInclusive<u64>) -> BytesMut {
    let mut out = BytesMut::new();
    ids.for_each(|id| encode_request(&mut out, CorrelationId(id), &ClientRequest::Ping).unwrap());
    out
}

fn wait_for(sockets: &[(&TcpStream, PollFlags)]) {
    let mut sockets: Vec<_> = sockets.iter().map(|(socket, flags)| PollFd::new(*socket, *flags)).collect();
    let limit = Timespec { tv_sec: 20, tv_nsec: 0 };
    assert_ne!(poll(&mut sockets, Some(&limit)).unwrap(), 0, "nothing comes");
}

/// Returns the ids of the requests that have arrived, and the reason if the connection has ended.
fn receive_requests(connection: &Connection, now: Instant) -> (Vec<u64>, Option<Disconnect>) {
    let (mut ids, mut scratch) = (vec![], [0; 4_096]);
    let end = loop {
        match connection.next_request(now) {
            Ok(Some((id, call))) => {
                assert_eq!(call, Ok(Box::new(ReceivedRequest::Client(ClientRequest::Ping))));
                ids.push(id.0);
            }
            Ok(None) => match connection.receive(now, &mut scratch) {
                Ok(0) => break None,
                Ok(_) => {}
                Err(end) => break Some(end),
            },
            Err(end) => break Some(end),
        }
    };
    (ids, end)
}

/// All responses that the client reads until the node closes the connection.
fn read_responses(client: &mut TcpStream) -> Vec<u64> {
    let (mut bytes, mut ids) = (vec![], vec![]);
    client.read_to_end(&mut bytes).unwrap();
    let mut bytes = BytesMut::from(&bytes[..]);
    while let Some((id, answer)) =
        next_frame(&mut bytes, MAX_RESPONSE_FRAME_BYTES, |frame| (frame.id.0, decode_response(frame))).unwrap()
    {
        assert_eq!(answer, Ok(ClientResponse::Pong));
        ids.push(id);
    }
    ids
}

#[test]
fn requests_and_eof_arrive_in_one_event() {
    let (mut client, connection, _turns) = pair();
    client.write_all(&pings(1..=3)).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);

    // One event reports both, and no other event follows.
    connection.on_readable(true);
    assert!(matches!(receive_requests(&connection, START), (ids, Some(Disconnect::Closed)) if ids == [1, 2, 3]));
}

#[test]
fn eof_after_requests_is_detected() {
    let (mut client, connection, _turns) = pair();
    client.write_all(&pings(1..=1)).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    assert!(matches!(receive_requests(&connection, START), (ids, None) if ids == [1]));
    assert!(matches!(receive_requests(&connection, START), (ids, None) if ids.is_empty()));

    client.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);
    connection.on_readable(true);
    assert!(matches!(receive_requests(&connection, START), (ids, Some(Disconnect::Closed)) if ids.is_empty()));
}

#[test]
fn draining_connection_answers_deferred_requests() {
    let (mut client, connection, turns) = pair();
    client.write_all(&pings(1..=3)).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);
    connection.on_readable(true);
    let (ids, _end) = receive_requests(&connection, START);

    for &id in &ids[1..] {
        let request = Box::new(ReceivedRequest::Client(ClientRequest::Ping));
        connection.defer(QueuedRequest { id: CorrelationId(id), request, reserved_bytes: 0 });
    }
    connection.drain();
    connection.respond_to_client(CorrelationId(1), &ClientResponse::Pong);
    connection.send(START);
    assert!(!connection.is_closed() && connection.has_deferred());
    assert_eq!(turns.len(), 1, "it looks for room");

    for QueuedRequest { id, request: call, .. } in connection.take_deferred() {
        assert_eq!(call, Box::new(ReceivedRequest::Client(ClientRequest::Ping)));
        connection.respond_to_client(id, &ClientResponse::Pong);
    }
    connection.send(START);
    assert!(connection.is_closed() && connection.is_idle());
    assert_eq!(read_responses(&mut client), [1, 2, 3]);
}

#[test]
fn partial_write_resumes_when_writable() {
    let (mut client, connection, _turns) = pair();
    let mut poller = Poller::new(&Notifier::new().unwrap()).unwrap();
    poller.add(connection.socket(), 1).unwrap();
    client.write_all(&pings(1..=1)).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_requests(&connection, START);

    let dot = Dot { actor: ActorId(1), counter: 1 };
    let value = Value::new(vec![b'v'; 10 * 1024 * 1024]).unwrap();
    let siblings = vec![Sibling { dot, value, written_at: WallTime(1), expires_at: None }; 4];
    let found =
        ReadResult { siblings, context: bytes::Bytes::new(), quorum: QuorumReport::default(), replica_names: vec![] };
    let all = connection.respond_to_client(CorrelationId(1), &ClientResponse::Single(Ok(Reply::Read(found))));
    let (mut sent, mut taken, mut later_sends) = (connection.send(START), 0, 0);
    assert!(0 < sent && sent < all && connection.is_behind());

    let mut scratch = vec![0; 1024 * 1024];
    client.set_nonblocking(true).unwrap();
    while taken < all {
        let room = if sent < all { PollFlags::OUT } else { PollFlags::empty() };
        wait_for(&[(&client, PollFlags::IN), (connection.socket(), room)]);
        if poller.poll().any(|ready| ready.writable) {
            sent += connection.send(START);
            later_sends += 1;
        }
        taken += client.read(&mut scratch).unwrap_or(0);
        assert!(taken <= sent);
    }
    assert!(connection.is_idle() && 1 < later_sends);
}

#[test]
fn stalled_connection_is_not_read_until_resumed() {
    let (_client, connection, turns) = pair();
    connection.stall();
    connection.on_readable(false);
    assert!(turns.is_empty());

    connection.resume();
    connection.resume();
    assert_eq!(turns.len(), 1, "one turn is enough");

    turns.pop().unwrap().on_scheduled();
    connection.on_readable(false);
    assert_eq!(turns.len(), 1, "it stalls no more");
}

#[test]
fn partial_frame_times_out_unless_stalled() {
    let (mut client, connection, _turns) = pair();
    let frame = pings(1..=1);
    client.write_all(&frame[..5]).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_requests(&connection, START);
    let late = START + CLIENT_STALL_TIMEOUT + Duration::from_millis(1);
    assert!(!connection.has_timed_out(START + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false));
    assert!(connection.has_timed_out(late, IDLE_TIMEOUT, false));

    connection.stall();
    assert!(!connection.has_timed_out(late, IDLE_TIMEOUT, false));

    receive_requests(&connection, late);
    assert!(!connection.has_timed_out(late + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false), "it has its time again");
    assert!(connection.has_timed_out(late + CLIENT_STALL_TIMEOUT + CLIENT_STALL_TIMEOUT, IDLE_TIMEOUT, false));
}

#[test]
fn send_detects_reset_and_discards_responses() {
    let (mut client, connection, turns) = pair();
    client.write_all(&pings(1..=2)).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_requests(&connection, START);
    rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
    drop(client);
    wait_for(&[(connection.socket(), PollFlags::HUP)]);

    let bytes = connection.respond_to_client(CorrelationId(1), &ClientResponse::Pong);
    assert_eq!(connection.send(START), bytes, "what was dropped waits no more");
    assert!(connection.is_closed());
    assert_eq!(turns.len(), 1, "its last turn");
    assert_eq!(connection.respond_to_client(CorrelationId(2), &ClientResponse::Pong), 0);
    assert!(connection.is_idle());
}
