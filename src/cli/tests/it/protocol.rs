//! Sends requests that the bundled clients never would, and checks the responses against docs/reference/protocol.md.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::frame::{MAX_RESPONSE_FRAME_BYTES, next_frame};
use sloop_wire::handshake::decode_handshake_reply;
use sloop_wire::message::{
    ClientRequest, ClientResponse, ContextError, Delete, Expiry, Get, ListKeys, Outcome, Put, Reply, Request,
    RequestOptions, ServerError, WriteMode, WriteResult,
};
use sloop_wire::response::decode_response;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, OperationId, Value, WallTime};
use sloop_wire::{CorrelationId, encode_request};

use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};

/// The handshake from the example in docs/reference/protocol.md.
const HANDSHAKE: &str = "534c4f50110001000100000000000000000000ffff0000";

pub(crate) struct RawClient {
    socket: TcpStream,
    received: BytesMut,
}

impl RawClient {
    pub(crate) fn connect(node: &TestNode) -> RawClient {
        let mut client = RawClient { socket: TcpStream::connect(node.addr).unwrap(), received: BytesMut::new() };
        client.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.socket.write_all(&hex::decode(HANDSHAKE).unwrap()).unwrap();
        while decode_handshake_reply(&client.received).unwrap().is_none() {
            client.receive();
        }
        client.received.clear();
        client
    }

    fn receive(&mut self) {
        let mut buffer = [0; 4_096];
        let length = self.socket.read(&mut buffer).unwrap();
        assert!(length > 0, "the node closed the connection");
        self.received.extend_from_slice(&buffer[..length]);
    }

    fn send(&mut self, request: &ClientRequest) -> ClientResponse {
        let mut frame = BytesMut::new();
        encode_request(&mut frame, CorrelationId(1), request).unwrap();
        self.socket.write_all(&frame).unwrap();
        loop {
            match next_frame(&mut self.received, MAX_RESPONSE_FRAME_BYTES, decode_response).unwrap() {
                Some(response) => return response.unwrap(),
                None => self.receive(),
            }
        }
    }

    fn request(&mut self, request: Request) -> Outcome {
        match self.send(&ClientRequest::Single(request)) {
            ClientResponse::Single(outcome) => outcome,
            other => panic!("unexpected response: {other:?}"),
        }
    }

    pub(crate) fn write(&mut self, request: Request) -> WriteResult {
        match self.request(request) {
            Ok(Reply::Write(written)) => written,
            other => panic!("the write failed: {other:?}"),
        }
    }
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn get(name: &str, after: Option<Bytes>, options: RequestOptions) -> Request {
    Request::Get(Get { key: key(name), options, after })
}

pub(crate) fn put(name: &str, value: &'static str, mode: WriteMode, options: RequestOptions) -> Request {
    Request::Put(Put { key: key(name), value: Value::new(value).unwrap(), mode, operation: None, options })
}

fn plain_put(name: &str, value: &'static str) -> Request {
    put(name, value, WriteMode::Blind, RequestOptions::default())
}

fn delete(name: &str, mode: WriteMode, options: RequestOptions) -> Request {
    Request::Delete(Delete { key: key(name), mode, operation: None, options })
}

fn keys(limit: u16, options: RequestOptions) -> Request {
    Request::ListKeys(ListKeys { options, ..ListKeys::new(Partition(0), Bytes::new(), limit) })
}

fn expiring(expiry: Expiry) -> RequestOptions {
    RequestOptions { expiry: Some(expiry), ..RequestOptions::default() }
}

/// Forges a context from the header of an authentic one, a history of invented actors and a valid checksum.
fn forge(authentic: &[u8], actors: u32) -> Bytes {
    let mut token = authentic[..17].to_vec();
    token.put_u64_le(1);
    token.put_u32_le(actors);
    for actor in 0..actors {
        token.put_slice([actor.into(), 0, 1].map(u64::to_le_bytes).as_flattened());
    }
    token.put_slice(&[0; 8]);
    token.put_u32_le(crc32c::crc32c(&token));
    token.into()
}

#[test]
fn every_request_rejects_forged_context() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let mut client = RawClient::connect(&node);
    let forged = forge(&client.write(plain_put("k", "old")).context, 4_095);
    let rejected = Err(ServerError::Context(ContextError::Corrupt { bytes: forged.len() }));

    let options = RequestOptions::default();
    let mode = WriteMode::Context(forged.clone());
    let put = put("k", "new", mode.clone(), options);
    assert_eq!(client.request(put.clone()), rejected);
    assert_eq!(client.send(&ClientRequest::Batch(vec![put])), ClientResponse::Batch(vec![rejected.clone()]));
    assert_eq!(client.request(delete("k", mode, options)), rejected);
    assert_eq!(client.request(get("k", Some(forged), options)), rejected);

    node.kill();
    let node = builder.start();
    assert_eq!(node.values("k"), ["old"]);
    node.put("k", "new");
    node.delete("/kv/k").ok();
}

#[test]
fn context_survives_crash_and_secret_rotation() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cluster-secret", "the-secret-before-the-rotation-1"]);
    let context = RawClient::connect(&node).write(plain_put("k", "old")).context;
    let replace = put("k", "new", WriteMode::Context(context), RequestOptions::default());
    node.kill();

    let secret = ["--cluster-secret", "the-secret-after-the-rotation-22"];
    let node = builder.start_with(&secret);
    RawClient::connect(&node).write(replace.clone());
    assert_eq!(node.values("k"), ["new"]);

    let other = NodeBuilder::new().start_with(&secret);
    assert_eq!(RawClient::connect(&other).request(replace), Err(ServerError::Context(ContextError::WrongCluster)));
}

#[test]
fn inapplicable_options_are_rejected() {
    let node = NodeBuilder::new().start();
    node.put("k", "old");
    let mut client = RawClient::connect(&node);
    let none = RequestOptions::default();
    let stale = RequestOptions { max_staleness_ms: Some(100), ..none };
    let names = RequestOptions { replica_names: true, ..none };
    let ttl = expiring(Expiry::After(60_000));
    let until = expiring(Expiry::At(WallTime(4_000_000_000_000)));

    let mut requests = vec![keys(0, none), keys(1_001, none)];
    requests.extend([ttl, until].map(|options| get("k", None, options)));
    requests.extend([stale, names].map(|options| put("k", "new", WriteMode::Blind, options)));
    requests.extend([stale, names, ttl, until].map(|options| delete("k", WriteMode::Blind, options)));
    requests.extend([stale, names, ttl, until].map(|options| keys(10, options)));
    requests.extend([delete("k", WriteMode::Sibling, none), delete("=k", WriteMode::Absent, none)]);
    for request in requests {
        let outcome = client.request(request.clone());
        assert!(matches!(outcome, Err(ServerError::Malformed { .. })), "{request:?}: {outcome:?}");
    }
    for header in [("X-Sloop-Ttl", "1m"), ("X-Sloop-Context", "none"), ("If-None-Match", "*")] {
        assert_eq!(node.request("DELETE", "/kv/k", &[header], b"").status, 400, "{header:?}");
    }
    assert_eq!(node.request("PUT", "/kv/k?stale_ms=100", &[], b"new").status, 400);
    assert_eq!(node.values("k"), ["old"]);
    assert!(client.request(keys(1, none)).is_ok() && client.request(keys(1_000, none)).is_ok());
}

#[test]
fn invalid_request_rejects_whole_batch() {
    let node = NodeBuilder::new().start();
    let mut client = RawClient::connect(&node);
    let expiries = [Expiry::After(0), Expiry::After(u64::MAX), Expiry::At(WallTime(1)), Expiry::At(WallTime(u64::MAX))];
    let puts = expiries.map(|expiry| put("b", "2", WriteMode::Blind, expiring(expiry)));
    for invalid in puts.into_iter().chain([get("b", None, expiring(Expiry::After(60_000)))]) {
        let response = client.send(&ClientRequest::Batch(vec![plain_put("a", "1"), invalid]));
        assert!(matches!(response, ClientResponse::Single(Err(_))), "{response:?}");
    }
    assert_eq!(node.get("/kv/a").status, 404);
}

#[test]
fn expired_put_is_rejected_unless_duplicate() {
    let node = NodeBuilder::new().start();
    let mut client = RawClient::connect(&node);
    let now = client.write(plain_put("k", "old")).written_at.0;
    let put_until = |time| put("k", "new", WriteMode::Blind, expiring(Expiry::At(WallTime(time))));

    let in_seconds = now / 1_000 + 3_600;
    for time in [in_seconds, now - 1, 0] {
        let outcome = client.request(put_until(time));
        assert!(matches!(outcome, Err(ServerError::AlreadyExpired { .. })), "{time}: {outcome:?}");
    }
    let in_microseconds = now * 1_000;
    assert!(matches!(client.request(put_until(in_microseconds)), Err(ServerError::Malformed { .. })));
    assert_eq!(node.values("k"), ["old"]);

    let mut request = put_until(client.write(plain_put("clock", "")).written_at.0 + 3_000);
    *request.operation_mut().unwrap() = Some(OperationId::new("once").unwrap());
    let first = client.write(request.clone());
    eventually("the value expires", || node.get("/kv/k").status == 404);
    let duplicate = client.write(request.clone());
    assert_eq!((duplicate.deduplicated, duplicate.dot), (true, first.dot));
    request.options_mut().unwrap().retry = true;
    let response = client.send(&ClientRequest::Batch(vec![request]));
    assert!(matches!(&response, ClientResponse::Batch(outcomes) if outcomes[0].is_ok()), "{response:?}");
}
