//! Random data and corrupted messages, on several connections at the same time. The node answers valid requests, closes
//! connections with invalid data, and uses bounded memory. A well-behaved client notices nothing.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use sloop_client::{Client, WriteMode};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::{ConnectionKind, Features, SUPPORTED_VERSIONS, Token, decode_handshake_reply};
use sloop_wire::message::{ClientRequest, Delete, Get, ListKeys, Put, Request, RequestOptions};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, OperationId, Value};
use sloop_wire::{CorrelationId, Handshake, decode_response, encode_request, next_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::canary::Bystander;
use crate::harness::{NodeBuilder, TIMEOUT, TestNode};
use crate::settings::{Dice, seed, setting};
use crate::timing::Timing;

pub(super) const CONNECTIONS: u64 = 8;
const BURST_FRAMES_MAX: u64 = 400;

/// Bytes before the body of a frame: length, id and kind.
const HEAD: usize = 4 + 8 + 1;

const MEMORY: &str = "192MiB";

/// How much the memory may grow during the second half of the test: by memory that the allocator keeps, and by cached
/// keys that random requests have created.
pub(super) const GROWTH_MAX: u64 = 48 * 1_024 * 1_024;

#[test]
fn random_frames_do_not_harm_a_node() {
    send_random_frames(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn random_frames_delay_nobody() {
    send_random_frames(Timing::Checked);
}

fn send_random_frames(timing: Timing) {
    let frames = setting("SLOOP_TEST_FRAMES", 30_000);
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "2", "--memory", MEMORY]);
    let real = real_frames(node.addr);
    let bystander = Bystander::begin(node.addr);
    let mut dice = Dice(seed());

    let empty = node.rss();
    let first = make_noise(node.addr, &real, frames / 2, &mut dice);
    let half = node.rss();
    let second = make_noise(node.addr, &real, frames - frames / 2, &mut dice);
    let all = node.rss();

    bystander.end("noise on the binary port", timing);
    println!("{frames} frames, {} answers, seed {}", first + second, seed());
    assert_healthy(node, empty, half, all);
}

#[test]
fn random_http_requests_do_not_harm_a_node() {
    send_random_http_requests(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn random_http_requests_delay_nobody() {
    send_random_http_requests(Timing::Checked);
}

fn send_random_http_requests(timing: Timing) {
    let requests = setting("SLOOP_TEST_FRAMES", 30_000) / 15;
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "2", "--memory", MEMORY]);
    node.put("k", "v");
    let bystander = Bystander::begin(node.addr);
    let mut dice = Dice(seed());

    let empty = node.rss();
    let first = make_http_noise(node.http, requests / 2, &mut dice);
    let half = node.rss();
    let second = make_http_noise(node.http, requests - requests / 2, &mut dice);
    let all = node.rss();

    bystander.end("noise on the HTTP port", timing);
    println!("{requests} requests, {} replies, seed {}", first + second, seed());
    assert_eq!(node.values("k").len(), 1);
    assert_healthy(node, empty, half, all);
}

fn assert_healthy(mut node: TestNode, empty: u64, half: u64, all: u64) {
    let mib = |bytes| bytes / 1_024 / 1_024;
    println!("memory: {} MiB at first, {} MiB after a half, {} MiB after all", mib(empty), mib(half), mib(all));
    assert!(node.is_running());
    let ended = node.kill();
    assert!(!ended.stderr.contains("panicked"), "{}", ended.stderr);
    assert!(all < half + GROWTH_MAX, "{} MiB after a half, {} MiB after all", mib(half), mib(all));
}

/// A valid frame of every kind of request, some with a context of the node.
fn real_frames(to: SocketAddr) -> Vec<Vec<u8>> {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let context = runtime.block_on(async {
        let client = Client::connect(to.to_string()).await.unwrap();
        client.put("a", "1").await.unwrap().context
    });
    let key = |name: &str| Key::new(name).unwrap();
    let terms = RequestOptions { quorum: 1, timeout_ms: 1_000, ..RequestOptions::default() };
    let id = |name: &str| Some(OperationId::new(name).unwrap());
    let get = |name: &str| Request::Get(Get { key: key(name), options: terms, after: None });
    let put = |name: &str, bytes, causality, operation| {
        let value = Value::new(vec![b'v'; bytes]).unwrap();
        Request::Put(Put { key: key(name), value, mode: causality, operation, options: terms })
    };
    let delete = |name: &str, causality, operation| {
        Request::Delete(Delete { key: key(name), mode: causality, operation, options: terms })
    };
    let seen = || WriteMode::Context(context.clone());
    let keys = |after: Option<Key>| {
        Request::ListKeys(ListKeys {
            partition: Partition(0),
            prefix: Bytes::from("a"),
            after,
            limit: 10,
            options: terms,
        })
    };
    let one = [
        get("a"),
        get(&"k".repeat(1_024)),
        put("a", 10, WriteMode::Blind, None),
        put("a", 0, WriteMode::Sibling, None),
        put("a", 100, seen(), id("an-operation")),
        put("b", 20_000, WriteMode::Blind, id("another")),
        delete("a", WriteMode::Blind, None),
        delete("a", seen(), id("a-third")),
        Request::Siblings(key("a")),
        keys(None),
        keys(Some(key("aa"))),
    ];
    let many = ClientRequest::Batch(vec![
        get("a"),
        put("c", 50, WriteMode::Blind, None),
        get("b"),
        put("a", 5, seen(), id("x")),
    ]);
    let calls = one.into_iter().map(ClientRequest::Single).chain([
        many,
        ClientRequest::Batch(vec![]),
        ClientRequest::Ping,
        ClientRequest::Info,
    ]);
    let encode = |call: ClientRequest| {
        let mut out = BytesMut::new();
        encode_request(&mut out, CorrelationId(7), &call).unwrap();
        out.to_vec()
    };
    calls.map(encode).collect()
}

/// Sends this many frames, and returns the number of replies.
fn make_noise(to: SocketAddr, real: &[Vec<u8>], frames: u64, dice: &mut Dice) -> u64 {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut noise = JoinSet::new();
        for _ in 0..CONNECTIONS {
            noise.spawn(make_noise_alone(to, real.to_vec(), frames / CONNECTIONS, dice.split()));
        }
        noise.join_all().await.into_iter().sum()
    })
}

async fn make_noise_alone(to: SocketAddr, real: Vec<Vec<u8>>, frames: u64, mut dice: Dice) -> u64 {
    let (mut sent, mut answers) = (0, 0);
    while sent < frames {
        let burst = (1 + dice.below(BURST_FRAMES_MAX)).min(frames - sent);
        sent += burst;
        let mut handshake = BytesMut::new();
        our_handshake().encode(&mut handshake);
        if dice.below(10) == 0 {
            flip_bits(&mut handshake, &mut dice);
        }
        let mut bytes: Vec<u8> = (1..burst).flat_map(|_| mutated(&real, &mut dice)).collect();
        // Only the last frame may make the rest of the stream unreadable.
        bytes.extend(if dice.below(2) == 0 { mutated(&real, &mut dice) } else { broken(&real, &mut dice) });
        let ends = timeout(TIMEOUT, converse(to, &handshake, &bytes));
        answers += ends.await.expect("the node answers, and closes the connection");
    }
    answers
}

pub(super) fn our_handshake() -> Handshake {
    Handshake {
        versions: SUPPORTED_VERSIONS,
        features: Features::default(),
        kind: ConnectionKind::Client,
        core: None,
        token: Token::default(),
    }
}

/// Sends a handshake and frames, and reads until the node closes the connection. All replies must be well-formed.
/// Returns their number.
async fn converse(to: SocketAddr, handshake: &[u8], frames: &[u8]) -> u64 {
    let (mut from_node, mut to_node) = TcpStream::connect(to).await.unwrap().into_split();
    let send = async {
        // The node may have closed the connection already.
        let _ = to_node.write_all(handshake).await;
        let _ = to_node.write_all(frames).await;
        let _ = to_node.shutdown().await;
    };
    let mut received = BytesMut::new();
    let receive = async { while from_node.read_buf(&mut received).await.is_ok_and(|bytes| bytes > 0) {} };
    tokio::join!(send, receive);

    let Some((handshake_reply, taken)) = decode_handshake_reply(&received).expect("a valid reply") else { return 0 };
    if handshake_reply.is_err() {
        return 0;
    }
    let mut received = received.split_off(taken);
    let mut answers = 0;
    while let Some(answer) =
        next_frame(&mut received, MAX_RESPONSE_FRAME_BYTES, decode_response).expect("a valid frame")
    {
        answer.expect("a valid reply");
        answers += 1;
    }
    answers
}

/// A frame with a correct length and corrupted contents.
fn mutated(real: &[Vec<u8>], dice: &mut Dice) -> Vec<u8> {
    let mut frame = real[dice.index(real.len())].clone();
    match dice.below(7) {
        0 => {
            frame = vec![0; HEAD + dice.index(200)];
            frame.iter_mut().for_each(|byte| *byte = dice.next() as u8);
        }
        1 => flip_bits(&mut frame[4..], dice),
        2 => frame.truncate(HEAD + dice.index(frame.len() - HEAD + 1)),
        3 => {
            // The beginning of one frame, and the end of another.
            let other = &real[dice.index(real.len())];
            frame.truncate(HEAD + dice.index(frame.len() - HEAD + 1));
            frame.extend(&other[dice.index(other.len())..]);
        }
        4 => {
            let (from, to) = (dice.index(frame.len()), dice.index(frame.len()));
            let part = frame[from.min(to)..from.max(to)].to_vec();
            let at = HEAD + dice.index(frame.len() - HEAD + 1);
            frame.splice(at..at, part);
        }
        5 if frame.len() > HEAD => {
            // A very wrong value where a length may be.
            let at = HEAD + dice.index(frame.len() - HEAD);
            let end = frame.len().min(at + 1 + dice.index(4));
            frame[at..end].fill([0x00, 0x7f, 0x80, 0xff][dice.index(4)]);
        }
        _ => frame[12] = dice.next() as u8,
    }
    let length = u32::try_from(frame.len() - 4).unwrap();
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame
}

/// A frame with a wrong length, or random bytes. The node cannot find the next frame after it.
fn broken(real: &[Vec<u8>], dice: &mut Dice) -> Vec<u8> {
    let mut frame = mutated(real, dice);
    match dice.below(3) {
        0 => frame[..4].copy_from_slice(&(dice.next() as u32).to_le_bytes()),
        1 => frame.truncate(dice.index(frame.len())),
        _ => frame.iter_mut().for_each(|byte| *byte = dice.next() as u8),
    }
    frame
}

fn flip_bits(bytes: &mut [u8], dice: &mut Dice) {
    for _ in 0..=dice.below(8) {
        bytes[dice.index(bytes.len())] ^= 1 << dice.below(8);
    }
}

pub(super) fn real_requests() -> Vec<Vec<u8>> {
    let body = r#"{"valueBase64":"dmFsdWU=","nodeId":"n","opId":"op","context":"none"}"#;
    let with_body = |method: &str, path: &str, headers: &str, body: &str| {
        let length = body.len();
        format!("{method} {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n{headers}\r\n{body}").into_bytes()
    };
    let raw = "Content-Type: application/octet-stream\r\nX-Sloop-Op-Id: op\r\nX-Sloop-Context: none\r\n";
    let chunked = "PUT /kv/c HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    vec![
        with_body("PUT", "/kv/a", "Content-Type: application/json\r\n", body),
        with_body("PUT", "/kv/a%20b?w=1&deadline_ms=1000&consistency=strict&retry=true", raw, "bytes"),
        with_body("DELETE", "/kv/a", "", r#"{"nodeId":"n","opId":"op"}"#),
        format!("{chunked}{:x}\r\n{body}\r\n0\r\n\r\n", body.len()).into_bytes(),
        b"GET /kv/a?r=1 HTTP/1.1\r\nHost: a\r\nX-Deadline-Ms: 1000\r\nAccept: application/octet-stream\r\n\r\n"
            .to_vec(),
        b"GET /debug/siblings/a HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(),
        b"GET /admin/anti-entropy/merkle-snapshot?startToken=-9&endToken=9&leafCount=16 HTTP/1.1\r\nHost: a\r\n\r\n"
            .to_vec(),
        b"GET /admin/info HTTP/1.1\r\nHost: a\r\n\r\nGET /metrics HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(),
        b"GET /health/ready HTTP/1.0\r\nHost: a\r\nConnection: keep-alive\r\n\r\n".to_vec(),
    ]
}

/// Sends this many requests, each on a new connection, and returns the number of replies.
fn make_http_noise(to: SocketAddr, requests: u64, dice: &mut Dice) -> u64 {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let real = real_requests();
    runtime.block_on(async {
        let mut noise = JoinSet::new();
        for _ in 0..CONNECTIONS {
            let (real, mut dice) = (real.clone(), dice.split());
            noise.spawn(async move {
                let mut replies = 0;
                for _ in 0..requests / CONNECTIONS {
                    let request = mutated_request(&real, &mut dice);
                    let ends = timeout(TIMEOUT, converse_http(to, &request));
                    replies += ends.await.expect("the node closes the connection");
                }
                replies
            });
        }
        noise.join_all().await.into_iter().sum()
    })
}

pub(super) fn mutated_request(real: &[Vec<u8>], dice: &mut Dice) -> Vec<u8> {
    let mut request = real[dice.index(real.len())].clone();
    match dice.below(5) {
        0 => flip_bits(&mut request, dice),
        1 => request.truncate(dice.index(request.len())),
        2 => {
            let other = &real[dice.index(real.len())];
            request.truncate(dice.index(request.len()));
            request.extend(&other[dice.index(other.len())..]);
        }
        3 => {
            let at = dice.index(request.len());
            let part = vec![b"\r\n :%{}\0A9/"[dice.index(11)]; 1 + dice.index(2_000)];
            request.splice(at..at, part);
        }
        _ => {
            let at = dice.index(request.len());
            let end = request.len().min(at + 1 + dice.index(20));
            request[at..end].iter_mut().for_each(|byte| *byte = dice.next() as u8);
        }
    }
    request
}

/// Returns 1 if there was a reply, and 0 otherwise. No reply may have status 500.
async fn converse_http(to: SocketAddr, request: &[u8]) -> u64 {
    let (mut from_node, mut to_node) = TcpStream::connect(to).await.unwrap().into_split();
    let _ = to_node.write_all(request).await;
    let _ = to_node.shutdown().await;
    let mut received = vec![];
    let _ = from_node.read_to_end(&mut received).await;
    let text = String::from_utf8_lossy(&received);
    assert!(received.is_empty() || text.starts_with("HTTP/1."), "{text:.200}");
    assert!(!text.contains("HTTP/1.1 500"), "{text:.200} to {}", request.escape_ascii());
    u64::from(!received.is_empty())
}
