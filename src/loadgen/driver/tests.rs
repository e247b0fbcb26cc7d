//! The load generator against small test servers, over real sockets.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use super::*;
use crate::codec::{Decoded, KeyRequest, Outcome, RequestError, Slot};
use crate::workload::{OpKind, Workload};

/// Each message has three bytes: the slot, and the kind of the request or of the response.
#[derive(Clone, Debug)]
struct TestCodec;

const MESSAGE_BYTES: usize = 3;
const GET: u8 = 0;
const PUT: u8 = 1;
const PUT_WITH_CONTEXT: u8 = 2;
const DONE: u8 = 3;
const FOUND: u8 = 4;
const BUSY: u8 = 5;

impl Codec for TestCodec {
    fn open(&mut self, _out: &mut Vec<u8>) -> HandshakeState {
        HandshakeState::Ready
    }

    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, _now: Instant, out: &mut Vec<u8>) {
        out.extend_from_slice(&slot.0.to_le_bytes());
        out.push(match request {
            KeyRequest::Get { .. } => GET,
            KeyRequest::Put { context: None, .. } | KeyRequest::Delete { .. } => PUT,
            KeyRequest::Put { context: Some(context), .. } => {
                assert_eq!(context, b"seen");
                PUT_WITH_CONTEXT
            }
        });
    }

    fn decode<'a>(&mut self, from: &'a [u8], _out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError> {
        let Some(&[low, high, kind]) = from.first_chunk() else { return Ok(None) };
        let outcome = match kind {
            DONE => Outcome::Written,
            FOUND => Outcome::Found { context: b"seen" },
            _ => Outcome::Failed(RequestError::retryable("busy", "try again later")),
        };
        let slot = Slot(u16::from_le_bytes([low, high]));
        Ok(Some(Decoded { bytes: MESSAGE_BYTES, message: Message::Response { slot, outcome } }))
    }
}

/// Starts a server. `serve` turns the complete requests into responses, which are sent in pieces of `piece` bytes.
fn server(piece: usize, serve: impl Fn(&mut Vec<[u8; 3]>) -> Vec<u8> + Send + Clone + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let accept = move || {
        for socket in listener.incoming() {
            let (mut socket, serve) = (socket.unwrap(), serve.clone());
            socket.set_nodelay(true).unwrap();
            let answer = move || {
                let (mut room, mut unread) = ([0; 4_096], vec![]);
                while let Ok(count @ 1..) = socket.read(&mut room) {
                    unread.extend_from_slice(&room[..count]);
                    let whole = unread.len() / MESSAGE_BYTES * MESSAGE_BYTES;
                    let mut requests = unread.as_chunks().0.to_vec();
                    unread.drain(..whole);
                    for piece in serve(&mut requests).chunks(piece) {
                        if socket.write_all(piece).is_err() {
                            return;
                        }
                    }
                }
            };
            Builder::new().spawn(answer).unwrap();
        }
    };
    Builder::new().spawn(accept).unwrap();
    address
}

fn respond(request: &[u8; 3]) -> [u8; 3] {
    let [low, high, kind] = *request;
    [low, high, if kind == GET { FOUND } else { DONE }]
}

/// A plan with one request at a time, on one connection.
fn config(address: SocketAddr, limit: Limit) -> LoadConfig {
    LoadConfig {
        addresses: vec![address],
        tls: None,
        connections: 1,
        pipeline: 1,
        warmup: Duration::ZERO,
        limit,
        rate: None,
        deadline: None,
        samples: 0,
    }
}

fn run(address: SocketAddr, limit: Limit, sources: Vec<OpGenerator>) -> RunStats {
    let plan = LoadConfig { connections: 5, pipeline: 7, ..config(address, limit) };
    start(&plan, sources, &TestCodec).unwrap().join().unwrap()
}

fn workload(name: &str) -> Workload {
    Workload::named(name, 1_000, 10).unwrap()
}

#[test]
fn handles_reordered_and_fragmented_responses() {
    for piece in [1, 2, 1_000] {
        let address = server(piece, |requests| requests.iter().rev().flat_map(respond).collect());
        let tally = run(address, Limit::Operations(2_001), workload("f").generators(1, 2));
        assert_eq!((tally.operations(), tally.errors.count()), (2_001, 0), "{:?}", tally.errors);
        assert_eq!((tally.hits, tally.misses), (2_001, 0));
        let [gets, changes] = [OpKind::Get, OpKind::ReadModifyWrite].map(|kind| tally.latencies(kind).len());
        assert!(gets + changes == 2_001 && gets.abs_diff(changes) < 300, "{gets} {changes}");
    }
}

#[test]
fn preload_retries_until_every_key_is_written() {
    let count = Arc::new(AtomicUsize::new(0));
    let address = server(1_000, move |requests| {
        let busy_or_done = |request: &[u8; 3]| match count.fetch_add(1, Ordering::Relaxed) {
            // Some keys in the middle, and the last ones.
            100..200 | 1_080..1_140 => [request[0], request[1], BUSY],
            _ => respond(request),
        };
        requests.iter().flat_map(busy_or_done).collect()
    });
    let tally = run(address, Limit::Exhaustion, workload("put").preload(1, 1));
    assert_eq!((tally.operations(), tally.errors.count()), (1_000, 0));

    let address = server(1_000, |requests| requests.iter().flat_map(|&[low, high, _]| [low, high, BUSY]).collect());
    let tally = run(address, Limit::Operations(100), workload("put").generators(1, 1));
    let kinds: Vec<_> = tally.errors.kinds().map(|(kind, failures)| (kind, failures.count)).collect();
    assert_eq!((tally.operations(), kinds), (0, vec![("busy", 100)]), "a measurement does not retry");
}

#[test]
fn unexpected_response_closes_the_connection() {
    let address = server(1_000, |_| vec![200, 200, DONE]);
    let tally = run(address, Limit::Operations(50), workload("put").generators(1, 1));
    let kinds: Vec<_> = tally.errors.kinds().map(|(kind, failures)| (kind, failures.count)).collect();
    let [("connection lost", lost), ("no response", unanswered)] = kinds[..] else { panic!("{kinds:?}") };
    assert_eq!((tally.operations(), unanswered), (0, 50));
    assert!((8..=50).contains(&lost), "seven at once on each: {lost}");
    let first = &tally.errors.kinds().next().unwrap().1.first_message;
    assert_eq!(first, "response to no request, id 51400");
}

#[test]
fn an_open_loop_keeps_its_rate() {
    let address = server(1_000, |requests| requests.iter().flat_map(respond).collect());
    let limit = Limit::Time(Duration::from_millis(500));
    let plan = LoadConfig { connections: 4, rate: Some(1_000.0), samples: 300, ..config(address, limit) };
    let tally = start(&plan, workload("put").generators(1, 2), &TestCodec).unwrap().join().unwrap();
    assert_eq!((tally.operations(), tally.unstarted, tally.errors.count()), (500, 0, 0));
    assert!(Duration::from_millis(500) <= tally.elapsed, "{:?}", tally.elapsed);
    let samples = tally.samples.into_vec();
    let last = samples.last().expect("there are some");
    assert_eq!((samples.len(), last.operation, last.weight), (500, "put", 1));
    assert!((490_000..500_000).contains(&last.start_us), "samples have the scheduled time: {last:?}");
}

#[test]
fn response_after_the_deadline_is_an_error() {
    let address = server(1_000, |requests| {
        #[expect(clippy::disallowed_methods, reason = "a slow server")]
        std::thread::sleep(Duration::from_millis(30));
        requests.iter().flat_map(respond).collect()
    });
    let limit = Limit::Time(Duration::from_millis(300));
    let deadline = Some(Duration::from_millis(15));
    let plan = LoadConfig { rate: Some(100.0), deadline, samples: 100, ..config(address, limit) };
    let tally = start(&plan, workload("put").generators(1, 1), &TestCodec).unwrap().join().unwrap();
    let kinds: Vec<_> = tally.errors.kinds().map(|(kind, failures)| (kind, failures.count)).collect();
    assert_eq!((tally.operations(), kinds), (0, vec![("late", 30)]));
    assert_eq!(tally.samples.into_vec().len(), 30);
}

/// Simulates a server that handles one request in 20 ms, at four times its capacity.
#[test]
fn scheduler_sheds_requests_that_would_miss_their_deadline() {
    let limit = Limit::Time(Duration::from_millis(600));
    let deadline = Some(Duration::from_millis(100));
    let plan = LoadConfig { deadline, ..config(([127, 0, 0, 1], 1).into(), limit) };
    let mut time = now();
    let mut scheduler = Scheduler::new(workload("put").generators(1, 1).remove(0), time);
    scheduler.start(LoopMode::Open(Schedule::new(time, 200.0, 0, 1)), time, &plan, limit);
    while let Some((operation, began)) = scheduler.next(time) {
        time += Duration::from_millis(20);
        scheduler.on_success(operation, began, time, false);
    }
    let tally = scheduler.finish(time);
    assert_eq!((tally.operations(), tally.errors.count()), (33, 87));
}

#[test]
#[ignore = "timing"]
fn an_overloaded_server_still_completes_requests_in_time() {
    let address = server(1_000, |requests| {
        #[expect(clippy::disallowed_methods, reason = "a slow server")]
        std::thread::sleep(Duration::from_millis(20));
        requests.iter().flat_map(respond).collect()
    });
    let limit = Limit::Time(Duration::from_millis(600));
    let deadline = Some(Duration::from_millis(100));
    let plan = LoadConfig { rate: Some(200.0), deadline, ..config(address, limit) };
    let tally = start(&plan, workload("put").generators(1, 1), &TestCodec).unwrap().join().unwrap();
    assert!(12 <= tally.operations(), "only {} of about 30", tally.operations());
}

#[test]
fn run_stops_despite_an_unresponsive_server() {
    let address = server(1_000, |_| vec![]);
    let limit = Limit::Time(Duration::from_secs(600));
    let plan = LoadConfig { connections: 2, pipeline: 3, ..config(address, limit) };
    let running = start(&plan, workload("put").generators(1, 1), &TestCodec).unwrap();
    assert_eq!((running.progress(), running.is_finished()), (Progress::default(), false));
    running.stop();
    let tally = running.join().unwrap();
    assert_eq!(tally.operations(), 0);
    assert!(tally.errors.count() <= 6 && tally.elapsed < Duration::from_secs(30), "{:?}", tally.elapsed);
}
