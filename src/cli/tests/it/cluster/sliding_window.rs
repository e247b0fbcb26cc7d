//! A rate limiter on a sorted set keeps its limit while nodes are killed, paused and cut off.

#![expect(clippy::disallowed_types, reason = "the clients share their record of the calls")]

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sloop_loadgen::now;

use super::test_cluster::TestCluster;
use crate::harness::{TIMEOUT, eventually};

const NODES: usize = 3;
const CLIENTS: usize = 8;
const FAULTS: usize = 20;
const LIMIT: usize = 10;

/// The window of each key in milliseconds. Short ones admit requests during each fault, and long ones outlast it.
const WINDOWS: [u64; 8] = [100, 200, 300, 500, 1_000, 2_000, 4_000, 8_000];

/// Allowance for the rounding of the server's clock, and for its drift against the test's.
const CLOCK_ERROR: Duration = Duration::from_millis(10);

const SCRIPT: &str = "
    local limit, window, time = tonumber(ARGV[1]), tonumber(ARGV[2]), redis.call('TIME')
    local now = time[1] * 1000 + math.floor(time[2] / 1000)
    redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now - window)
    if redis.call('ZCARD', KEYS[1]) >= limit then return 0 end
    redis.call('ZADD', KEYS[1], now, ARGV[3])
    redis.call('PEXPIRE', KEYS[1], window)
    return 1";

/// A call that the limiter has answered.
struct Call {
    window: u64,
    sent: Instant,
    received: Instant,
    is_admitted: bool,
}

#[derive(Default)]
struct Workload {
    /// The Redis address of each running node. That of a killed node may pass to another test.
    addresses: Mutex<[Option<SocketAddr>; NODES]>,
    calls: Mutex<Vec<Call>>,
}

impl Workload {
    /// Calls the limiter through one node, and reconnects after a kill, until the sender of `stop` is dropped.
    fn run(&self, client: usize, stop: &Receiver<()>) {
        let mut connection = None;
        let mut number = client;
        while stop.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
            let Some(mut stream) = connection.take().or_else(|| self.connect(client % NODES)) else { continue };
            number += 1;
            let window = WINDOWS[number % WINDOWS.len()];
            let sent = now();
            let Ok(reply) = call_limiter(&mut stream, window, &format!("{client}-{number}")) else { continue };
            connection = Some(stream);
            if !reply.starts_with("-TRYAGAIN ") && !reply.starts_with("-UNCERTAIN ") {
                assert!(reply == ":0" || reply == ":1", "the limiter returned {reply}");
                let call = Call { window, sent, received: now(), is_admitted: reply == ":1" };
                self.calls.lock().unwrap().push(call);
            }
        }
    }

    fn connect(&self, node: usize) -> Option<BufReader<TcpStream>> {
        let addresses = self.addresses.lock().unwrap();
        let socket = TcpStream::connect(addresses[node]?).ok()?;
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(BufReader::new(socket))
    }

    fn set_address(&self, node: usize, address: Option<SocketAddr>) {
        self.addresses.lock().unwrap()[node] = address;
    }

    /// Waits until new calls have been answered on every key, and more of them admitted than one window holds.
    fn wait_for_progress(&self) {
        let start = now();
        eventually("the limiter admits requests", || {
            let calls = self.calls.lock().unwrap();
            let new = || calls.iter().filter(|call| call.sent > start);
            WINDOWS.iter().all(|&window| new().any(|call| call.window == window))
                && new().filter(|call| call.is_admitted).count() > LIMIT
        });
    }
}

fn call_limiter(stream: &mut BufReader<TcpStream>, window: u64, member: &str) -> io::Result<String> {
    let args = ["EVAL", SCRIPT, "1", &format!("window{window}"), &LIMIT.to_string(), &window.to_string(), member];
    let mut request = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        write!(request, "${}\r\n{arg}\r\n", arg.len())?;
    }
    stream.get_mut().write_all(&request)?;
    stream.lines().next().unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))
}

fn inject_fault(cluster: &mut TestCluster, workload: &Workload, number: usize) {
    // Nine faults cover each kind on each node.
    let node = (number + number / 3) % NODES;
    match number % 3 {
        0 => {
            workload.set_address(node, None);
            cluster.kill(node);
            workload.wait_for_progress();
            cluster.start(node);
            workload.set_address(node, Some(cluster.node(node).redis()));
        }
        1 => {
            cluster.node(node).signal(Signal::STOP);
            workload.wait_for_progress();
            cluster.node(node).signal(Signal::CONT);
        }
        _ => {
            // Every other cut leaves the node one of its links.
            let peers = &[(node + 1) % NODES, (node + 2) % NODES][number % 2..];
            for &peer in peers {
                cluster.cut(node, peer);
            }
            workload.wait_for_progress();
            for &peer in peers {
                cluster.heal(node, peer);
            }
        }
    }
    cluster.wait_for_liveness();
    workload.wait_for_progress();
}

/// Returns the maximum number of admitted calls that lie entirely within one window.
fn peak(calls: &[Call], window: u64) -> usize {
    let admitted: Vec<&Call> = calls.iter().filter(|call| call.window == window && call.is_admitted).collect();
    let counts = admitted.iter().map(|first| {
        let end = first.sent + Duration::from_millis(window) - CLOCK_ERROR;
        admitted.iter().filter(|call| call.sent >= first.sent && call.received < end).count()
    });
    counts.max().unwrap_or(0)
}

#[test]
#[ignore = "slow"]
fn sliding_window_never_exceeds_its_limit() {
    let mut cluster = TestCluster::with_proxies(NODES, &["--redis", "127.0.0.1:0"]);
    let workload = &Workload::default();
    for node in 0..NODES {
        workload.set_address(node, Some(cluster.node(node).redis()));
    }
    thread::scope(|scope| {
        // Dropping the senders stops the threads, even after a panic.
        let mut senders = vec![];
        for client in 0..CLIENTS {
            let (sender, stop) = mpsc::channel();
            senders.push(sender);
            scope.spawn(move || workload.run(client, &stop));
        }
        workload.wait_for_progress();
        for number in 0..FAULTS {
            inject_fault(&mut cluster, workload, number);
        }
    });
    let calls = workload.calls.lock().unwrap();
    let peaks = WINDOWS.map(|window| peak(&calls, window));
    let admitted = calls.iter().filter(|call| call.is_admitted).count();
    println!("{admitted} of {} calls were admitted, with these peaks per window: {peaks:?}", calls.len());
    assert_eq!(peaks.iter().max(), Some(&LIMIT), "the windows {WINDOWS:?} admitted up to {peaks:?} calls");
}
