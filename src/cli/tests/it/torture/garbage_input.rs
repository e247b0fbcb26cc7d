//! Fuzzes a node with random and mutated messages on several connections. The node must respond to valid requests,
//! close connections that send invalid data and use bounded memory, without affecting a well-behaved client.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use sloop_client::{Client, WriteMode};
use sloop_loadgen::workload::Rng;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::decode_handshake_reply;
use sloop_wire::message::{ClientRequest, Delete, Get, ListKeys, Put, Request, RequestOptions};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, OperationId, Value};
use sloop_wire::{decode_response, next_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::canary::Canary;
use super::raw::{self, client_handshake};
use crate::harness::{NodeBuilder, TIMEOUT, TestNode};
use crate::machine::runtime;
use crate::settings::{seed, seeded_rng, setting};
use crate::timing::Timing;

pub(super) const CONNECTIONS: u64 = 8;
const MAX_BURST_FRAMES: u64 = 400;

/// Size of a frame's header: length, correlation ID and kind.
const HEADER_BYTES: usize = 4 + 8 + 1;

const MEMORY: &str = "192MiB";

/// Allowed memory growth during the second half of a test, due to the allocator and to cached keys that random requests
/// create.
pub(super) const MAX_MEMORY_GROWTH: u64 = 48 * 1_024 * 1_024;

#[test]
fn random_frames_are_harmless() {
    send_random_frames(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn random_frames_do_not_delay_clients() {
    send_random_frames(Timing::Checked);
}

fn send_random_frames(timing: Timing) {
    let frames = setting("SLOOP_TEST_FRAMES", 30_000);
    let node = NodeBuilder::new().start_with(&["--cores", "2", "--memory", MEMORY]);
    let valid = valid_frames(node.addr);
    let canary = Canary::start(node.addr);
    let mut rng = seeded_rng();

    let initial = node.rss();
    let first = fuzz_frames(node.addr, &valid, frames / 2, &mut rng);
    let halfway = node.rss();
    let second = fuzz_frames(node.addr, &valid, frames - frames / 2, &mut rng);
    let at_end = node.rss();

    canary.finish("noise on the binary port", timing);
    println!("{frames} frames, {} responses, seed {}", first + second, seed());
    assert_healthy(node, initial, halfway, at_end);
}

#[test]
fn random_http_requests_are_harmless() {
    send_random_http_requests(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn random_http_requests_do_not_delay_clients() {
    send_random_http_requests(Timing::Checked);
}

fn send_random_http_requests(timing: Timing) {
    let requests = setting("SLOOP_TEST_FRAMES", 30_000) / 15;
    let node = NodeBuilder::new().start_with(&["--cores", "2", "--memory", MEMORY]);
    node.put("k", "v");
    let canary = Canary::start(node.addr);
    let mut rng = seeded_rng();

    let initial = node.rss();
    let first = fuzz_http(node.http, requests / 2, &mut rng);
    let halfway = node.rss();
    let second = fuzz_http(node.http, requests - requests / 2, &mut rng);
    let at_end = node.rss();

    canary.finish("noise on the HTTP port", timing);
    println!("{requests} requests, {} replies, seed {}", first + second, seed());
    assert_eq!(node.values("k").len(), 1);
    assert_healthy(node, initial, halfway, at_end);
}

fn assert_healthy(mut node: TestNode, initial: u64, halfway: u64, at_end: u64) {
    let mib = |bytes| bytes / 1_024 / 1_024;
    println!("memory: {} MiB initially, {} MiB halfway, {} MiB at the end", mib(initial), mib(halfway), mib(at_end));
    assert!(node.is_running());
    let exit = node.kill();
    assert!(!exit.stderr.contains("panicked"), "{}", exit.stderr);
    assert!(at_end < halfway + MAX_MEMORY_GROWTH);
}

/// Returns a valid frame for every kind of request, some with a context that the node has issued.
fn valid_frames(address: SocketAddr) -> Vec<Vec<u8>> {
    let context = runtime().block_on(async {
        let client = Client::connect(address.to_string()).await.unwrap();
        client.put("a", "1").await.unwrap().context
    });
    let key = |name: &str| Key::new(name).unwrap();
    let options = RequestOptions { quorum: 1, timeout_ms: 1_000, ..RequestOptions::default() };
    let id = |name: &str| Some(OperationId::new(name).unwrap());
    let get = |name: &str| Request::Get(Get { key: key(name), options, after: None });
    let put = |name: &str, bytes, mode, operation| {
        let value = Value::new(vec![b'v'; bytes]).unwrap();
        Request::Put(Put { key: key(name), value, mode, operation, options })
    };
    let delete = |name: &str, mode, operation| Request::Delete(Delete { key: key(name), mode, operation, options });
    let with_context = || WriteMode::Context(context.clone());
    let keys = |after: Option<Key>| {
        Request::ListKeys(ListKeys { after, options, ..ListKeys::new(Partition(0), Bytes::from("a"), 10) })
    };
    let singles = [
        get("a"),
        get(&"k".repeat(1_024)),
        put("a", 10, WriteMode::Blind, None),
        put("a", 0, WriteMode::Sibling, None),
        put("a", 100, with_context(), id("an-operation")),
        put("b", 20_000, WriteMode::Blind, id("another")),
        delete("a", WriteMode::Blind, None),
        delete("a", with_context(), id("a-third")),
        Request::Siblings(key("a")),
        keys(None),
        keys(Some(key("aa"))),
    ];
    let batch = ClientRequest::Batch(vec![
        get("a"),
        put("c", 50, WriteMode::Blind, None),
        get("b"),
        put("a", 5, with_context(), id("x")),
    ]);
    let others = [batch, ClientRequest::Batch(vec![]), ClientRequest::Ping, ClientRequest::Info];
    let requests = singles.into_iter().map(ClientRequest::Single).chain(others);
    requests.map(|request| raw::frames(&request, 1).to_vec()).collect()
}

/// Sends this many frames, and returns the number of replies.
fn fuzz_frames(address: SocketAddr, valid: &[Vec<u8>], frames: u64, rng: &mut Rng) -> u64 {
    runtime().block_on(async {
        let mut tasks = JoinSet::new();
        for _ in 0..CONNECTIONS {
            tasks.spawn(fuzz_one_connection(address, valid.to_vec(), frames / CONNECTIONS, rng.split()));
        }
        tasks.join_all().await.into_iter().sum()
    })
}

async fn fuzz_one_connection(address: SocketAddr, valid: Vec<Vec<u8>>, frames: u64, mut rng: Rng) -> u64 {
    let mut sent = 0;
    let mut responses = 0;
    while sent < frames {
        let burst = (1 + rng.below(MAX_BURST_FRAMES)).min(frames - sent);
        sent += burst;
        let mut handshake = client_handshake("");
        if rng.below(10) == 0 {
            flip_bits(&mut handshake, &mut rng);
        }
        let mut bytes: Vec<u8> = (1..burst).flat_map(|_| mutate_frame(&valid, &mut rng)).collect();
        // Only the last frame may break the framing, because the node cannot read anything after that.
        bytes.extend(if rng.below(2) == 0 { mutate_frame(&valid, &mut rng) } else { break_framing(&valid, &mut rng) });
        let closed = timeout(TIMEOUT, exchange_frames(address, &handshake, &bytes));
        responses += closed.await.expect("the node responds and closes the connection");
    }
    responses
}

/// Sends a handshake and frames, and reads until the node closes the connection. Returns the number of responses, all
/// of which must be well-formed.
async fn exchange_frames(address: SocketAddr, handshake: &[u8], frames: &[u8]) -> u64 {
    let (mut reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
    let send = async {
        // The node may have closed the connection already.
        let _ = writer.write_all(handshake).await;
        let _ = writer.write_all(frames).await;
        let _ = writer.shutdown().await;
    };
    let mut received = BytesMut::new();
    let receive = async { while reader.read_buf(&mut received).await.is_ok_and(|bytes| bytes > 0) {} };
    tokio::join!(send, receive);

    let Some((handshake_reply, consumed)) = decode_handshake_reply(&received).expect("a valid reply") else { return 0 };
    if handshake_reply.is_err() {
        return 0;
    }
    let mut received = received.split_off(consumed);
    let mut responses = 0;
    while let Some(response) =
        next_frame(&mut received, MAX_RESPONSE_FRAME_BYTES, decode_response).expect("a valid frame")
    {
        response.expect("a valid reply");
        responses += 1;
    }
    responses
}

/// Returns a frame with a correct length and mutated contents.
fn mutate_frame(valid: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let mut frame = valid[rng.index(valid.len())].clone();
    match rng.below(7) {
        0 => {
            frame = vec![0; HEADER_BYTES + rng.index(200)];
            frame.fill_with(|| rng.next_u64() as u8);
        }
        1 => flip_bits(&mut frame[4..], rng),
        2 => frame.truncate(HEADER_BYTES + rng.index(frame.len() - HEADER_BYTES + 1)),
        3 => {
            // Splice the start of one frame with the end of another.
            let other = &valid[rng.index(valid.len())];
            frame.truncate(HEADER_BYTES + rng.index(frame.len() - HEADER_BYTES + 1));
            frame.extend(&other[rng.index(other.len())..]);
        }
        4 => {
            let from = rng.index(frame.len());
            let to = rng.index(frame.len());
            let part = frame[from.min(to)..from.max(to)].to_vec();
            let offset = HEADER_BYTES + rng.index(frame.len() - HEADER_BYTES + 1);
            frame.splice(offset..offset, part);
        }
        5 if frame.len() > HEADER_BYTES => {
            // Write a boundary value, in the hope of hitting a length field.
            let offset = HEADER_BYTES + rng.index(frame.len() - HEADER_BYTES);
            let end = frame.len().min(offset + 1 + rng.index(4));
            frame[offset..end].fill([0x00, 0x7f, 0x80, 0xff][rng.index(4)]);
        }
        _ => frame[12] = rng.next_u64() as u8,
    }
    let length = u32::try_from(frame.len() - 4).unwrap();
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame
}

/// Returns a frame with a wrong length, or random bytes, after which the node cannot find the next frame.
fn break_framing(valid: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let mut frame = mutate_frame(valid, rng);
    match rng.below(3) {
        0 => frame[..4].copy_from_slice(&(rng.next_u64() as u32).to_le_bytes()),
        1 => frame.truncate(rng.index(frame.len())),
        _ => frame.fill_with(|| rng.next_u64() as u8),
    }
    frame
}

fn flip_bits(bytes: &mut [u8], rng: &mut Rng) {
    for _ in 0..=rng.below(8) {
        bytes[rng.index(bytes.len())] ^= 1 << rng.below(8);
    }
}

pub(super) fn valid_http_requests() -> Vec<Vec<u8>> {
    let body = r#"{"valueBase64":"dmFsdWU=","nodeId":"n","opId":"op","context":"none"}"#;
    let with_body = |method: &str, path: &str, headers: &str, body: &str| {
        let length = body.len();
        format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
            .into_bytes()
    };
    let raw = "Content-Type: application/octet-stream\r\nX-Sloop-Op-Id: op\r\nX-Sloop-Context: none\r\n";
    let chunked = "PUT /kv/c HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
    vec![
        with_body("PUT", "/kv/a", "Content-Type: application/json\r\n", body),
        with_body("PUT", "/kv/a%20b?w=1&deadline_ms=1000&consistency=strict&retry=true", raw, "bytes"),
        with_body("DELETE", "/kv/a", "", r#"{"nodeId":"n","opId":"op"}"#),
        format!("{chunked}{:x}\r\n{body}\r\n0\r\n\r\n", body.len()).into_bytes(),
        b"GET /kv/a?r=1 HTTP/1.1\r\nHost: localhost\r\nX-Deadline-Ms: 1000\r\nAccept: application/octet-stream\r\n\r\n"
            .to_vec(),
        b"GET /debug/siblings/a HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(),
        b"GET /admin/anti-entropy/merkle-snapshot?startToken=-9&endToken=9&leafCount=16 HTTP/1.1\r\n\
          Host: localhost\r\n\r\n"
            .to_vec(),
        b"GET /admin/info HTTP/1.1\r\nHost: localhost\r\n\r\nGET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(),
        b"GET /health/ready HTTP/1.0\r\nHost: localhost\r\nConnection: keep-alive\r\n\r\n".to_vec(),
    ]
}

/// Sends this many requests, each on a new connection, and returns the number of replies.
fn fuzz_http(address: SocketAddr, requests: u64, rng: &mut Rng) -> u64 {
    let valid = valid_http_requests();
    runtime().block_on(async {
        let mut tasks = JoinSet::new();
        for _ in 0..CONNECTIONS {
            let valid = valid.clone();
            let mut rng = rng.split();
            tasks.spawn(async move {
                let mut replies = 0;
                for _ in 0..requests / CONNECTIONS {
                    let request = mutate_message(&valid, &mut rng);
                    let closed = timeout(TIMEOUT, exchange_http(address, &request));
                    replies += closed.await.expect("the node closes the connection");
                }
                replies
            });
        }
        tasks.join_all().await.into_iter().sum()
    })
}

pub(super) fn mutate_message(valid: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    let mut request = valid[rng.index(valid.len())].clone();
    match rng.below(5) {
        0 => flip_bits(&mut request, rng),
        1 => request.truncate(rng.index(request.len())),
        2 => {
            let other = &valid[rng.index(valid.len())];
            request.truncate(rng.index(request.len()));
            request.extend(&other[rng.index(other.len())..]);
        }
        3 => {
            let offset = rng.index(request.len());
            let part = vec![b"\r\n :%{}\0A9/"[rng.index(11)]; 1 + rng.index(2_000)];
            request.splice(offset..offset, part);
        }
        _ => {
            let offset = rng.index(request.len());
            let end = request.len().min(offset + 1 + rng.index(20));
            request[offset..end].fill_with(|| rng.next_u64() as u8);
        }
    }
    request
}

/// Sends a request, and returns the number of responses (0 or 1). Status 500 fails the test.
async fn exchange_http(address: SocketAddr, request: &[u8]) -> u64 {
    let (mut reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
    let _ = writer.write_all(request).await;
    let _ = writer.shutdown().await;
    let mut received = vec![];
    let _ = reader.read_to_end(&mut received).await;
    let text = String::from_utf8_lossy(&received);
    assert!(received.is_empty() || text.starts_with("HTTP/1."), "{text:.200}");
    assert!(!text.contains("HTTP/1.1 500"), "{text:.200} to {}", request.escape_ascii());
    u64::from(!received.is_empty())
}
