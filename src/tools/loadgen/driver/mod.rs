//! Sends requests and measures their latency, on a few threads that each run an event loop over many connections.
//!
//! The generator must use far less CPU time than the server under test. Each readiness event costs one read, one clock
//! read and one write, however many responses it carries, and no operation allocates.
//!
//! In a closed loop, each response triggers the next request. In an open loop ([`LoadConfig::rate`]), requests start on
//! a fixed schedule and latency is measured from the scheduled time, which avoids coordinated omission.

mod scheduler;
mod buffer;
mod socket;
mod connection;
mod client;
mod worker;
#[cfg(test)]
mod tests;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use sloop_tls::ClientTls;

use self::client::Client;
use self::scheduler::{LoopMode, Schedule, Scheduler};
use self::socket::Socket;
use self::worker::Worker;
use super::codec::{Codec, Decoded, HandshakeState, Message};
use super::now;
use super::recorder::Recorder;
use super::routing::Router;
use super::stats::RunStats;
use super::workload::OpGenerator;

/// How long a run waits for its connections before it starts without the remaining ones.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The offered load of a run, and its limits.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// The server addresses. Connections are assigned to them round-robin, unless there is a `router`.
    pub addresses: Vec<SocketAddr>,
    /// Sends each request to the core that serves its key. The `addresses` are then only a fallback.
    pub router: Option<Router>,
    /// The CA of the servers, if connections use TLS.
    pub tls: Option<ClientTls>,
    /// Total number of connections, at least one per thread. With a `router`, each thread rounds its share up to a
    /// multiple of the number of cores in the cluster, which does not add requests in flight.
    pub connections: usize,
    /// Maximum number of requests in flight per connection. With a `router`, this is an average.
    pub pipeline: u16,
    /// Operations that start during the warm-up are not counted.
    pub warmup: Duration,
    /// When the run ends.
    pub limit: Limit,
    /// Target throughput of all threads together, in operations per second, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// In an open loop, this many operations are due at once, and go to the same client. At least 1.
    pub burst: u16,
    /// The timeout of each operation, measured from when it was due. An operation that has spent half of this time
    /// waiting for a connection fails without being sent.
    pub deadline: Option<Duration>,
    /// Number of [`Samples`](crate::samples::Samples) that each thread retains.
    pub samples: usize,
}

impl LoadConfig {
    /// Creates the configuration of a closed loop without routing, TLS, pipelining, warm-up, deadline or samples.
    pub fn new(addresses: Vec<SocketAddr>, connections: usize, limit: Limit) -> LoadConfig {
        LoadConfig {
            addresses,
            router: None,
            tls: None,
            connections,
            pipeline: 1,
            warmup: Duration::ZERO,
            limit,
            rate: None,
            burst: 1,
            deadline: None,
            samples: 0,
        }
    }
}

/// When a run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// This long after the end of the warm-up.
    Time(Duration),
    /// After this many operations, not counting the warm-up.
    Operations(u64),
    /// When the generators run out of operations.
    Exhaustion,
}

impl Limit {
    fn per_thread(self, thread: u64, threads: u64) -> Limit {
        match self {
            Limit::Time(_) | Limit::Exhaustion => self,
            Limit::Operations(count) => Limit::Operations(count / threads + u64::from(thread < count % threads)),
        }
    }
}

/// State shared between the worker threads and the [`LoadHandle`].
#[derive(Debug)]
struct Shared {
    stop: AtomicBool,
    progress: Vec<ThreadProgress>,
}

#[derive(Debug, Default)]
struct ThreadProgress {
    operations: AtomicU64,
    errors: AtomicU64,
}

/// The progress of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Completed operations, including failures and the warm-up.
    pub operations: u64,
    /// The number of errors so far.
    pub errors: u64,
}

/// A handle to a run in progress. Dropping it does not stop the run.
#[derive(Debug)]
pub struct LoadHandle {
    threads: Vec<JoinHandle<io::Result<RunStats>>>,
    shared: Arc<Shared>,
}

/// Starts a run, with one thread per generator.
///
/// If there is a `recorder`, it receives every request and response, and the generators must produce
/// [unique](OpGenerator::unique) values.
///
/// # Errors
/// Fails if a thread or file descriptor cannot be created, or if there is a recorder but the codec lacks
/// [`Codec::HAS_QUORUM_REPORTS`].
pub fn start<C: Codec>(
    config: &LoadConfig,
    generators: Vec<OpGenerator>,
    codec: &C,
    recorder: Option<&Recorder>,
) -> io::Result<LoadHandle> {
    if recorder.is_some() && !C::HAS_QUORUM_REPORTS {
        let message = "cannot record a history: the responses of this protocol have no quorum reports";
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    let threads = generators.len();
    let progress = generators.iter().map(|_| ThreadProgress::default()).collect();
    let shared = Arc::new(Shared { stop: AtomicBool::new(false), progress });
    let barrier = Arc::new(Barrier::new(threads));
    let mut handles = vec![];
    for (thread, generator) in generators.into_iter().enumerate() {
        let clients = create_clients(config, (thread, threads), &generator, codec, recorder);
        let scheduler = Scheduler::new(generator, now());
        let mut worker = Worker::new(clients, config.router.clone(), scheduler, shared.clone(), thread)?;
        let config = config.clone();
        let barrier = barrier.clone();
        handles.push(Builder::new().name(format!("loadgen-{thread}")).spawn(move || {
            let connected = worker.connect();
            barrier.wait();
            connected?;
            let now = now();
            let mode = match config.rate {
                Some(rate) => LoopMode::Open(Schedule::new(now, rate, config.burst, thread, threads)),
                None => LoopMode::Closed,
            };
            worker.scheduler.start(mode, now, &config, config.limit.per_thread(thread as u64, threads as u64));
            worker.run()
        })?);
    }
    Ok(LoadHandle { threads: handles, shared })
}

/// Divides a thread's share of the connections among its clients.
fn create_clients<C: Codec>(
    config: &LoadConfig,
    (thread, threads): (usize, usize),
    generator: &OpGenerator,
    codec: &C,
    recorder: Option<&Recorder>,
) -> Vec<Client<C>> {
    let connections = (thread..config.connections).step_by(threads).len();
    let destinations = match &config.router {
        Some(router) if generator.key_of_client(0).is_none() => router.routes().destinations.len(),
        _ => 1,
    };
    // All requests of a client may go to one connection, whose slots have 16 bits.
    let count = connections.div_ceil(destinations.clamp(1, usize::from(u16::MAX / config.pipeline)));
    let create = |position| {
        let index = thread + position * threads;
        let capacity = (position..connections).step_by(count).len() as u16 * config.pipeline;
        let recorder = recorder.map(|recorder| recorder.for_client(index));
        Client::new(config, (index, position), capacity, codec.clone(), generator, recorder)
    };
    (0..count).map(create).collect()
}

impl LoadHandle {
    /// Returns the progress so far.
    pub fn progress(&self) -> Progress {
        let threads = &self.shared.progress;
        Progress {
            operations: threads.iter().map(|thread| thread.operations.load(Ordering::Relaxed)).sum(),
            errors: threads.iter().map(|thread| thread.errors.load(Ordering::Relaxed)).sum(),
        }
    }

    /// Stops the run early. In-flight operations get half a second to complete.
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    /// Returns whether all threads have finished.
    pub fn is_finished(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// Waits for the run to finish, and returns the merged statistics of its threads.
    ///
    /// # Errors
    /// Fails if a thread could not poll its sockets.
    pub fn join(self) -> io::Result<RunStats> {
        let mut total = RunStats::default();
        for thread in self.threads {
            total.merge(&thread.join().expect("load generator threads do not panic")?);
        }
        Ok(total)
    }
}

/// Checks that the server at `address` accepts a connection and completes the handshake.
///
/// # Errors
/// Returns a description of what went wrong.
pub fn probe<C: Codec>(address: SocketAddr, tls: Option<&ClientTls>, codec: &C) -> Result<(), String> {
    connect(address, tls, &mut codec.clone()).map(drop)
}

/// Opens a blocking connection, and completes the handshake.
pub(crate) fn connect<C: Codec>(
    address: SocketAddr,
    tls: Option<&ClientTls>,
    codec: &mut C,
) -> Result<impl Read + Write + use<C>, String> {
    let failed = |error: io::Error| error.to_string();
    let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map_err(failed)?;
    socket.set_read_timeout(Some(CONNECT_TIMEOUT)).map_err(failed)?;
    let mut socket = Socket::new(socket, address, tls).map_err(failed)?;
    let mut out = vec![];
    let mut received = vec![];
    if codec.open(&mut out) == HandshakeState::Ready {
        return Ok(socket);
    }
    loop {
        socket.write_all(&out).map_err(failed)?;
        out.clear();
        match codec.decode(&received, &mut out).map_err(|error| error.message)? {
            Some(Decoded { message: Message::Ready, .. }) => return Ok(socket),
            Some(Decoded { message: Message::Control, bytes }) => drop(received.drain(..bytes)),
            Some(_) => return Err("the server responded before the handshake".to_owned()),
            None => {
                let mut more = [0; 1_024];
                match socket.read(&mut more).map_err(failed)? {
                    0 => return Err("the server closed the connection".to_owned()),
                    count => received.extend_from_slice(&more[..count]),
                }
            }
        }
    }
}
