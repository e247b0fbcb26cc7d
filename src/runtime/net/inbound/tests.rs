//! A connection and the socket of its client, over loopback.

use std::io::{Read, Write};
use std::net::Shutdown;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{QuorumReport, ReadResult, Reply, Sibling};
use sloop_wire::types::{ActorId, Dot, Value, WallTime};
use sloop_wire::{decode_response, encode_request, next_frame};

use super::*;
use crate::fixtures::arrival;
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;

const BEGIN: Instant = Instant(0);
const IDLE_MAX: Duration = Duration::from_secs(600);

fn pair() -> (TcpStream, Rc<Connection>, Rc<Turns<Connection>>) {
    let (client, arrival) = arrival();
    let turns = Rc::new(Turns::new(Rc::default()));
    (client, Connection::new(1, BEGIN, arrival, Rc::clone(&turns)).unwrap(), turns)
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

/// The ids of the requests that have arrived, and why no more come.
fn receive_calls(connection: &Connection, now: Instant) -> (Vec<u64>, Option<End>) {
    let (mut ids, mut scratch) = (vec![], [0; 4_096]);
    let end = loop {
        match connection.next_call(now) {
            Ok(Some((id, call))) => {
                assert_eq!(call, Ok(Box::new(ReceivedRequest::Call(ClientRequest::Ping))));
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
fn answers(client: &mut TcpStream) -> Vec<u64> {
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
fn calls_and_the_end_that_came_with_them_are_both_received() {
    let (mut client, connection, _turns) = pair();
    client.write_all(&pings(1..=3)).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);

    // One event reports both, and no other event follows.
    connection.on_readable(true);
    assert!(matches!(receive_calls(&connection, BEGIN), (ids, Some(End::Closed)) if ids == [1, 2, 3]));
}

#[test]
fn an_end_that_comes_behind_the_calls_is_received_when_the_poller_reports_it() {
    let (mut client, connection, _turns) = pair();
    client.write_all(&pings(1..=1)).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    assert!(matches!(receive_calls(&connection, BEGIN), (ids, None) if ids == [1]));
    assert!(matches!(receive_calls(&connection, BEGIN), (ids, None) if ids.is_empty()));

    client.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);
    connection.on_readable(true);
    assert!(matches!(receive_calls(&connection, BEGIN), (ids, Some(End::Closed)) if ids.is_empty()));
}

#[test]
fn who_sends_nothing_more_is_answered_first_and_calls_that_were_put_off_too() {
    let (mut client, connection, turns) = pair();
    client.write_all(&pings(1..=3)).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    wait_for(&[(connection.socket(), PollFlags::RDHUP)]);
    connection.on_readable(true);
    let (ids, _end) = receive_calls(&connection, BEGIN);

    for &id in &ids[1..] {
        let request = Box::new(ReceivedRequest::Call(ClientRequest::Ping));
        connection.put_off(QueuedRequest { id: CorrelationId(id), request, reserved_bytes: 0 });
    }
    connection.finish();
    connection.answer(CorrelationId(1), &ClientResponse::Pong);
    connection.send(BEGIN);
    assert!(!connection.is_closed() && connection.has_put_off());
    assert_eq!(turns.len(), 1, "it looks for room");

    for QueuedRequest { id, request: call, .. } in connection.take_put_off() {
        assert_eq!(call, Box::new(ReceivedRequest::Call(ClientRequest::Ping)));
        connection.answer(id, &ClientResponse::Pong);
    }
    connection.send(BEGIN);
    assert!(connection.is_closed() && connection.is_answered());
    assert_eq!(answers(&mut client), [1, 2, 3]);
}

#[test]
fn an_answer_that_the_socket_does_not_take_at_once_goes_on_whenever_room_is_told() {
    let (mut client, connection, _turns) = pair();
    let mut poller = Poller::new(&Notifier::new().unwrap()).unwrap();
    poller.add(connection.socket(), 1).unwrap();
    client.write_all(&pings(1..=1)).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_calls(&connection, BEGIN);

    let dot = Dot { actor: ActorId(1), counter: 1 };
    let value = Value::new(vec![b'v'; 10 * 1024 * 1024]).unwrap();
    let siblings = vec![Sibling { dot, value, written_at: WallTime(1), expires_at: None }; 4];
    let found =
        ReadResult { siblings, context: bytes::Bytes::new(), quorum: QuorumReport::default(), replica_names: vec![] };
    let all = connection.answer(CorrelationId(1), &ClientResponse::Single(Ok(Reply::Read(found))));
    let (mut sent, mut taken, mut later_sends) = (connection.send(BEGIN), 0, 0);
    assert!(0 < sent && sent < all && connection.is_behind());

    let mut scratch = vec![0; 1024 * 1024];
    client.set_nonblocking(true).unwrap();
    while taken < all {
        let room = if sent < all { PollFlags::OUT } else { PollFlags::empty() };
        wait_for(&[(&client, PollFlags::IN), (connection.socket(), room)]);
        if poller.look().any(|ready| ready.writable) {
            sent += connection.send(BEGIN);
            later_sends += 1;
        }
        taken += client.read(&mut scratch).unwrap_or(0);
        assert!(taken <= sent);
    }
    assert!(connection.is_answered() && 1 < later_sends);
}

#[test]
fn nothing_is_read_of_a_stalled_connection_until_it_looks_for_room() {
    let (_client, connection, turns) = pair();
    connection.stall();
    connection.on_readable(false);
    assert!(turns.is_empty());

    connection.look_for_room();
    connection.look_for_room();
    assert_eq!(turns.len(), 1, "one turn is enough");

    turns.pop().unwrap().has_turn();
    connection.on_readable(false);
    assert_eq!(turns.len(), 1, "it stalls no more");
}

#[test]
fn a_frame_is_late_when_its_rest_stays_away_but_not_while_nothing_is_read() {
    let (mut client, connection, _turns) = pair();
    let frame = pings(1..=1);
    client.write_all(&frame[..5]).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_calls(&connection, BEGIN);
    let late = BEGIN + STALL_MAX + Duration::from_millis(1);
    assert!(!connection.is_overdue(BEGIN + STALL_MAX, IDLE_MAX, false));
    assert!(connection.is_overdue(late, IDLE_MAX, false));

    connection.stall();
    assert!(!connection.is_overdue(late, IDLE_MAX, false));

    receive_calls(&connection, late);
    assert!(!connection.is_overdue(late + STALL_MAX, IDLE_MAX, false), "it has its time again");
    assert!(connection.is_overdue(late + STALL_MAX + STALL_MAX, IDLE_MAX, false));
}

#[test]
fn a_client_that_is_gone_is_told_by_the_next_send_and_nothing_waits_for_it() {
    let (mut client, connection, turns) = pair();
    client.write_all(&pings(1..=2)).unwrap();
    wait_for(&[(connection.socket(), PollFlags::IN)]);
    receive_calls(&connection, BEGIN);
    rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
    drop(client);
    wait_for(&[(connection.socket(), PollFlags::HUP)]);

    let bytes = connection.answer(CorrelationId(1), &ClientResponse::Pong);
    assert_eq!(connection.send(BEGIN), bytes, "what was dropped waits no more");
    assert!(connection.is_closed());
    assert_eq!(turns.len(), 1, "its last turn");
    assert_eq!(connection.answer(CorrelationId(2), &ClientResponse::Pong), 0);
    assert!(connection.is_answered());
}
