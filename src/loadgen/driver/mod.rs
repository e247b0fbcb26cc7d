//! The load generator: a few threads, each with an event loop over many connections. It sends requests and measures
//! latencies.
//!
//! The generator must use far less CPU time than the server that it measures. For each event, a connection needs one
//! read, one look at the clock and one write, even if the event brings many responses. No operation allocates memory.
//!
//! In a closed loop, the next request follows each response. In an open loop ([`Plan::rate`]), requests begin on
//! schedule, and latency counts from the scheduled time.

mod scheduler;
mod buffer;
mod socket;
mod connection;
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

use self::connection::Connection;
use self::scheduler::{LoopMode, Schedule, Scheduler};
use self::socket::Socket;
use self::worker::Worker;
use super::codec::{Codec, Decoded, HandshakeState, Message};
use super::now;
use super::recorder::Recorder;
use super::stats::RunStats;
use super::workload::OpGenerator;

/// How long a run waits for its connections before it starts without the missing ones.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The load of a run, and its limits.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// Addresses of the servers. The connections are distributed over them.
    pub addresses: Vec<SocketAddr>,
    /// The CA of the servers, if connections use TLS.
    pub tls: Option<ClientTls>,
    /// Connections of all threads together, at least one for each thread.
    pub connections: usize,
    /// Maximum number of requests in flight on each connection.
    pub pipeline: u16,
    /// Operations that begin within this time are not counted.
    pub warmup: Duration,
    /// When the run ends.
    pub limit: Limit,
    /// Operations a second of all threads together; `None` for a closed loop.
    pub rate: Option<f64>,
    /// An operation without a response after this time counts as an error. The time counts from when the operation is
    /// due. If an operation waits for a connection for half of this time, it is not sent.
    pub deadline: Option<Duration>,
    /// Number of operations that each thread keeps as [`Samples`](crate::samples::Samples).
    pub samples: usize,
}

/// When a run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// This long after the end of the warm-up.
    Time(Duration),
    /// After this number of operations, without those of the warm-up.
    Operations(u64),
    /// When the sources have no more operations.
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

/// The state that the threads of a run share with its owner.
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
    /// Operations that have ended, including the warm-up.
    pub operations: u64,
    /// Errors among them.
    pub errors: u64,
}

/// A run in progress. The run continues if this value is dropped.
#[derive(Debug)]
pub struct LoadHandle {
    threads: Vec<JoinHandle<io::Result<RunStats>>>,
    shared: Arc<Shared>,
}

/// Starts one thread for each source.
///
/// # Errors
/// There are no free threads or file descriptors.
pub fn start<D: Codec>(plan: &LoadConfig, sources: Vec<OpGenerator>, dialect: &D) -> io::Result<LoadHandle> {
    start_recorded(plan, sources, dialect, None)
}

/// Starts a run like [`start`]. A `recorder` gets all requests and responses. The sources must then write unique values
/// ([`Source::unique`]).
///
/// # Errors
/// Those of [`start`]. Also, a recorder needs a dialect with [`Codec::HAS_VERSION_IDS`].
pub fn start_recorded<D: Codec>(
    plan: &LoadConfig,
    sources: Vec<OpGenerator>,
    dialect: &D,
    recorder: Option<&Recorder>,
) -> io::Result<LoadHandle> {
    if recorder.is_some() && !D::HAS_VERSION_IDS {
        let why = "cannot record a history: responses of this protocol do not name versions";
        return Err(io::Error::new(io::ErrorKind::Unsupported, why));
    }
    let threads = sources.len();
    let progress = sources.iter().map(|_| ThreadProgress::default()).collect();
    let shared = Arc::new(Shared { stop: AtomicBool::new(false), progress });
    let barrier = Arc::new(Barrier::new(threads));
    let mut running = vec![];
    for (thread, source) in sources.into_iter().enumerate() {
        let (plan, shared, barrier) = (plan.clone(), shared.clone(), barrier.clone());
        let connection = |(at, number): (usize, usize)| {
            let to = (plan.addresses[number % plan.addresses.len()], plan.tls.clone());
            let recorder = recorder.map(|recorder| recorder.for_connection(number));
            Connection::new(to, mio::Token(at), dialect.clone(), plan.pipeline, now(), recorder)
        };
        let connections = (thread..plan.connections).step_by(threads).enumerate().map(connection).collect();
        let mut worker = Worker::new(connections, Scheduler::new(source, now()), shared, thread)?;
        let work = move || {
            let connected = worker.connect();
            barrier.wait();
            connected?;
            let now = now();
            let pace =
                plan.rate.map_or(LoopMode::Closed, |rate| LoopMode::Open(Schedule::new(now, rate, thread, threads)));
            let limit = plan.limit.per_thread(thread as u64, threads as u64);
            worker.scheduler.start(pace, now, &plan, limit);
            worker.run()
        };
        running.push(Builder::new().name(format!("lab-{thread}")).spawn(work)?);
    }
    Ok(LoadHandle { threads: running, shared })
}

impl LoadHandle {
    /// The progress so far.
    pub fn progress(&self) -> Progress {
        let sum = |of: fn(&ThreadProgress) -> &AtomicU64| {
            self.shared.progress.iter().map(|thread| of(thread).load(Ordering::Relaxed)).sum()
        };
        Progress { operations: sum(|thread| &thread.operations), errors: sum(|thread| &thread.errors) }
    }

    /// Ends the run early. No more operations begin, and those in flight have half a second to end.
    pub fn stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    /// Whether all threads have ended.
    pub fn is_finished(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// Waits for the end, and returns the results.
    ///
    /// # Errors
    /// An error of the kernel has ended a thread.
    pub fn join(self) -> io::Result<RunStats> {
        let mut total = RunStats::new();
        for thread in self.threads {
            let tally = thread.join().expect("a thread of the driver ends without a panic")?;
            total.merge(&tally);
        }
        Ok(total)
    }
}

/// Opens one connection, and waits until the server accepts requests.
///
/// # Errors
/// The reason why the server accepts no requests.
pub fn probe<D: Codec>(address: SocketAddr, trust: Option<&ClientTls>, dialect: &D) -> Result<(), String> {
    let failed = |error: io::Error| error.to_string();
    let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map_err(failed)?;
    socket.set_read_timeout(Some(CONNECT_TIMEOUT)).map_err(failed)?;
    let mut socket = Socket::new(socket, address, trust).map_err(failed)?;
    let (mut dialect, mut out, mut received) = (dialect.clone(), vec![], vec![]);
    if dialect.open(&mut out) == HandshakeState::Ready {
        return Ok(());
    }
    loop {
        socket.write_all(&out).map_err(failed)?;
        out.clear();
        match dialect.decode(&received, &mut out).map_err(|error| error.message)? {
            Some(Decoded { message: Message::Ready, .. }) => return Ok(()),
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
