//! A well-behaved client that runs while other clients misbehave. It writes and reads its own keys, one request after
//! the other, and measures the latencies.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sloop_client::{Client, ClientConfig, Error};
use tokio::runtime::Builder;

use crate::harness::TIMEOUT;
use crate::timing::Timing;

/// Longest time of a request. A core that does not respond for this long counts as hung (docs/HTTP.md).
const STALL_MAX: Duration = Duration::from_secs(2);

/// Limit for the p99 latency. The node is built without optimisation, and shares two cores with the misbehaving clients
/// and another test.
const P99_MAX: Duration = Duration::from_millis(500);

/// The client, which works on a separate thread.
pub(crate) struct Bystander {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Result<Vec<Duration>, Error>>,
}

impl Bystander {
    /// Connects, and starts to send requests.
    #[expect(clippy::disallowed_methods, reason = "its runtime must not wait for the misbehaving clients")]
    pub(crate) fn begin(to: SocketAddr) -> Bystander {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let mut options = ClientConfig::new(to.to_string());
        // With a single connection, the test can count those of the other clients.
        options.routing = false;
        options.deadline = TIMEOUT;
        options.connect_timeout = TIMEOUT;
        let client = runtime.block_on(options.connect()).unwrap();
        let is_over = Arc::new(AtomicBool::new(false));
        let until = Arc::clone(&is_over);
        let thread = std::thread::spawn(move || runtime.block_on(work(client, &until)));
        Bystander { is_over, thread }
    }

    /// Stops the client, and checks that all its requests succeeded. `others` describes the other clients.
    pub(crate) fn end(self, others: &str, timing: Timing) {
        self.is_over.store(true, Ordering::Relaxed);
        let mut took = self.thread.join().unwrap().unwrap_or_else(|error| panic!("with {others}: {error}"));
        took.sort_unstable();
        let (p99, slowest) = (took[took.len() * 99 / 100], *took.last().unwrap());
        println!("with {others}: {} calls, p99 {p99:.1?}, slowest {slowest:.1?}", took.len());
        timing.assert_below(&format!("p99 with {others}"), p99, P99_MAX);
        timing.assert_below(&format!("slowest request with {others}"), slowest, STALL_MAX);
    }
}

#[expect(clippy::disallowed_methods, reason = "the client measures latencies")]
async fn work(client: Client, is_over: &AtomicBool) -> Result<Vec<Duration>, Error> {
    let mut took = vec![];
    while took.is_empty() || !is_over.load(Ordering::Relaxed) {
        let (key, value) = (format!("bystander-{}", took.len() % 500), format!("{}", took.len()));
        let begun = Instant::now();
        client.put(&key, value.clone()).await?;
        took.push(begun.elapsed());
        let begun = Instant::now();
        let entry = client.get(&key).await?;
        took.push(begun.elapsed());
        let values: Vec<&[u8]> = entry.siblings().iter().map(|sibling| sibling.value.as_bytes()).collect();
        assert_eq!(values, [value.as_bytes()], "{key}");
    }
    Ok(took)
}
