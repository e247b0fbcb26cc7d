//! Tests of the load generator against small servers, over real sockets.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use super::*;
use crate::codec::{Decoded, KeyRequest, Outcome, RequestError, Slot};
use crate::workload::{OpKind, Workload};

/// A codec with three-byte messages: two bytes for the slot, and one for the kind of request or response.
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
            KeyRequest::CompareAndSet { .. } | KeyRequest::Add { .. } => PUT,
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

/// Starts a server. `serve` maps complete requests to responses, which are sent in chunks of `chunk_bytes`.
fn server(chunk_bytes: usize, serve: impl Fn(&mut Vec<[u8; 3]>) -> Vec<u8> + Send + Clone + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let accept = move || {
        for socket in listener.incoming() {
            let mut socket = socket.unwrap();
            let serve = serve.clone();
            socket.set_nodelay(true).unwrap();
            let handle_connection = move || {
                let mut buffer = [0; 4_096];
                let mut unread = vec![];
                while let Ok(count @ 1..) = socket.read(&mut buffer) {
                    unread.extend_from_slice(&buffer[..count]);
                    let whole = unread.len() / MESSAGE_BYTES * MESSAGE_BYTES;
                    let mut requests = unread.as_chunks().0.to_vec();
                    unread.drain(..whole);
                    for chunk in serve(&mut requests).chunks(chunk_bytes) {
                        if socket.write_all(chunk).is_err() {
                            return;
                        }
                    }
                }
            };
            Builder::new().spawn(handle_connection).unwrap();
        }
    };
    Builder::new().spawn(accept).unwrap();
    address
}

fn respond(request: &[u8; 3]) -> [u8; 3] {
    let [low, high, kind] = *request;
    [low, high, if kind == GET { FOUND } else { DONE }]
}

/// Returns a configuration with one request in flight at a time.
fn config(address: SocketAddr, limit: Limit) -> LoadConfig {
    LoadConfig::new(vec![address], 1, limit)
}

fn run(address: SocketAddr, limit: Limit, generators: Vec<OpGenerator>) -> RunStats {
    run_with(&LoadConfig { connections: 5, pipeline: 7, ..config(address, limit) }, generators)
}

fn run_with(config: &LoadConfig, generators: Vec<OpGenerator>) -> RunStats {
    start(config, generators, &TestCodec, None).unwrap().join().unwrap()
}

fn error_counts(stats: &RunStats) -> Vec<(&str, u64)> {
    stats.errors.kinds().map(|(kind, errors)| (kind, errors.count)).collect()
}

/// Starts a server that takes `delay` for each batch of requests.
fn slow_server(delay: Duration) -> SocketAddr {
    server(1_000, move |requests| {
        #[expect(clippy::disallowed_methods, reason = "a slow server")]
        std::thread::sleep(delay);
        requests.iter().flat_map(respond).collect()
    })
}

fn workload(name: &str) -> Workload {
    Workload::named(name, 1_000, 10).unwrap()
}

#[test]
fn handles_reordered_and_fragmented_responses() {
    for chunk_bytes in [1, 2, 1_000] {
        let address = server(chunk_bytes, |requests| requests.iter().rev().flat_map(respond).collect());
        let stats = run(address, Limit::Operations(2_001), workload("f").generators(1, 2));
        assert_eq!((stats.operations(), stats.errors.count()), (2_001, 0), "{:?}", stats.errors);
        assert_eq!((stats.hits, stats.misses), (2_001, 0));
        let [gets, changes] = [OpKind::Get, OpKind::ReadModifyWrite].map(|kind| stats.latencies(kind).len());
        assert!(gets + changes == 2_001 && gets.abs_diff(changes) < 300, "{gets} {changes}");
    }
}

#[test]
fn preload_retries_until_every_key_is_written() {
    let count = Arc::new(AtomicUsize::new(0));
    let address = server(1_000, move |requests| {
        let busy_or_done = |request: &[u8; 3]| match count.fetch_add(1, Ordering::Relaxed) {
            // Reject some requests in the middle of the preload, and some at its end.
            100..200 | 1_080..1_140 => [request[0], request[1], BUSY],
            _ => respond(request),
        };
        requests.iter().flat_map(busy_or_done).collect()
    });
    let stats = run(address, Limit::Exhaustion, workload("put").preload(1, 1));
    assert_eq!((stats.operations(), stats.errors.count()), (1_000, 0));

    let address = server(1_000, |requests| requests.iter().flat_map(|&[low, high, _]| [low, high, BUSY]).collect());
    let stats = run(address, Limit::Operations(100), workload("put").generators(1, 1));
    assert_eq!((stats.operations(), error_counts(&stats)), (0, vec![("busy", 100)]), "a measurement does not retry");
}

#[test]
fn unexpected_response_closes_the_connection() {
    let address = server(1_000, |_| vec![200, 200, DONE]);
    let stats = run(address, Limit::Operations(50), workload("put").generators(1, 1));
    let kinds = error_counts(&stats);
    let [("connection lost", lost), ("no response", unanswered)] = kinds[..] else { panic!("{kinds:?}") };
    assert_eq!((stats.operations(), unanswered), (0, 50));
    assert!((8..=50).contains(&lost), "each connection has at most seven requests in flight: {lost}");
    let first = &stats.errors.kinds().next().unwrap().1.first_message;
    assert_eq!(first, "response to no request, id 51400");
}

#[test]
fn open_loop_sustains_its_rate() {
    let address = slow_server(Duration::ZERO);
    let limit = Limit::Time(Duration::from_millis(500));
    let config = LoadConfig { connections: 4, rate: Some(1_000.0), samples: 300, ..config(address, limit) };
    let stats = run_with(&config, workload("put").generators(1, 2));
    assert_eq!((stats.operations(), stats.unstarted, stats.errors.count()), (500, 0, 0));
    assert!(stats.elapsed >= Duration::from_millis(500), "{:?}", stats.elapsed);
    let samples = stats.samples.into_vec();
    let last = samples.last().expect("the run has samples");
    assert_eq!((samples.len(), last.operation, last.weight), (500, "put", 1));
    assert!((490_000..500_000).contains(&last.start_us), "samples have the scheduled time: {last:?}");
}

#[test]
fn response_after_the_deadline_is_an_error() {
    let address = slow_server(Duration::from_millis(30));
    let limit = Limit::Time(Duration::from_millis(300));
    let deadline = Some(Duration::from_millis(15));
    let config = LoadConfig { rate: Some(100.0), deadline, samples: 100, ..config(address, limit) };
    let stats = run_with(&config, workload("put").generators(1, 1));
    assert_eq!((stats.operations(), error_counts(&stats)), (0, vec![("timeout", 30)]));
    assert_eq!(stats.samples.into_vec().len(), 30);
}

/// Simulates a server that handles one request in 20 ms, at four times its capacity.
#[test]
fn scheduler_sheds_requests_that_would_miss_their_deadline() {
    let limit = Limit::Time(Duration::from_millis(600));
    let deadline = Some(Duration::from_millis(100));
    let config = LoadConfig { deadline, ..config(([127, 0, 0, 1], 1).into(), limit) };
    let mut time = now();
    let mut scheduler = Scheduler::new(workload("put").generators(1, 1).remove(0), time);
    scheduler.start(LoopMode::Open(Schedule::new(time, 200.0, 1, 0, 1)), time, &config, limit);
    while let Some((operation, start)) = scheduler.next(time) {
        time += Duration::from_millis(20);
        scheduler.on_success(operation, start, time, false);
    }
    let stats = scheduler.finish(time);
    assert_eq!((stats.operations(), stats.errors.count()), (33, 87));
}

#[test]
#[ignore = "timing"]
fn overloaded_server_still_meets_some_deadlines() {
    let address = slow_server(Duration::from_millis(20));
    let limit = Limit::Time(Duration::from_millis(600));
    let deadline = Some(Duration::from_millis(100));
    let config = LoadConfig { rate: Some(200.0), deadline, ..config(address, limit) };
    let stats = run_with(&config, workload("put").generators(1, 1));
    assert!(stats.operations() >= 12, "only {} of about 30", stats.operations());
}

#[test]
fn run_stops_despite_an_unresponsive_server() {
    let address = server(1_000, |_| vec![]);
    let limit = Limit::Time(Duration::from_secs(600));
    let config = LoadConfig { connections: 2, pipeline: 3, ..config(address, limit) };
    let handle = start(&config, workload("put").generators(1, 1), &TestCodec, None).unwrap();
    assert_eq!((handle.progress(), handle.is_finished()), (Progress::default(), false));
    handle.stop();
    let stats = handle.join().unwrap();
    assert_eq!(stats.operations(), 0);
    assert!(stats.errors.count() <= 6 && stats.elapsed < Duration::from_secs(30), "{:?}", stats.elapsed);
}
