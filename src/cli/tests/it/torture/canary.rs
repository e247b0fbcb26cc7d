//! A well-behaved client that runs while others misbehave. It writes and reads its own keys in a closed loop.

use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::time::Duration;

use sloop_client::{Key, Value};
use sloop_harness::clients::{ClientGroup, Workload};
use sloop_harness::worker::{Worker, WriteContext};

use crate::harness::TIMEOUT;
use crate::recorder::{Recorder, values};
use crate::timing::Timing;

/// Maximum latency. A worker thread that does not respond for this long counts as hung.
const MAX_LATENCY: Duration = Duration::from_secs(2);

/// Maximum p99 latency. The node is a debug build, and shares two cores with the other clients and another test.
const MAX_P99: Duration = Duration::from_millis(500);

pub(crate) struct Canary {
    recorder: Recorder,
    client: ClientGroup,
}

impl Canary {
    /// Starts the client, and waits for its first response.
    pub(crate) fn start(node: SocketAddr) -> Canary {
        let mut recorder = Recorder::new();
        let mut worker = recorder.worker(&[node]);
        // Without routing the client has a single connection, so tests can count those of the other clients.
        worker.config.routing = false;
        worker.config.deadline = TIMEOUT;
        worker.config.connect_timeout = TIMEOUT;
        let client = ClientGroup::spawn(&[node], vec![(worker, PutThenGet { steps: 0 })], None).unwrap();
        recorder.wait_until(&client, "the canary has connected", |counts| counts.total() > 0);
        Canary { recorder, client }
    }

    /// Stops the client, and asserts that all its requests succeeded. `others` describes the other clients.
    pub(crate) fn finish(mut self, others: &str, timing: Timing) {
        self.recorder.stop(self.client);
        let latencies = self.recorder.latencies(|_, _| true);
        println!("with {others}: {latencies}");
        self.recorder.assert_no_failures();
        timing.assert_below(&format!("p99 with {others}"), latencies.p99, MAX_P99);
        timing.assert_below(&format!("maximum latency with {others}"), latencies.max, MAX_LATENCY);
    }
}

struct PutThenGet {
    steps: u64,
}

impl Workload for PutThenGet {
    async fn step(&mut self, worker: &mut Worker) -> ControlFlow<()> {
        self.steps += 1;
        let key = Key::new(format!("canary-{}", self.steps % 500)).unwrap();
        let value = self.steps.to_string();
        if worker.write(&key, Some(Value::new(value.clone()).unwrap()), WriteContext::BLIND).await.is_ok()
            && let Ok((entry, _)) = worker.read(&key).await
        {
            assert_eq!(values(&entry), [value], "{key}");
        }
        ControlFlow::Continue(())
    }
}
