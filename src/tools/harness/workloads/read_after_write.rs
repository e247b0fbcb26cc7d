//! Writes a key through one node, and reads it through another one a given time after the acknowledgement.
//!
//! With R + W > N, the read must return the write. With smaller quorums, this measures the probability of a stale read
//! as a function of that time (t-visibility in Bailis et al., "Probabilistically Bounded Staleness").

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sloop_client::Key;
use tokio::time::sleep;

use crate::worker::{NextOp, Worker, WriteContext, numbered_value};

/// The configuration and the progress of a group of clients.
#[derive(Debug)]
pub struct ReadAfterWrite {
    /// The times between acknowledgement and read.
    pub delays: Vec<Duration>,
    /// Number of trials for each delay.
    pub trials: u32,
    /// The prefix of all keys.
    pub prefix: String,
    /// Number of trials that have started.
    pub started: AtomicU64,
}

pub(crate) struct Client {
    config: Arc<ReadAfterWrite>,
    /// A second client, which prefers a different node from the writer's.
    reader: Worker,
}

impl Client {
    pub(crate) fn new(config: &Arc<ReadAfterWrite>, reader: Worker) -> Client {
        Client { config: Arc::clone(config), reader }
    }

    pub(super) async fn step(&mut self, writer: &mut Worker) -> ControlFlow<()> {
        let ReadAfterWrite { delays, trials, prefix, started } = &*self.config;
        let trial = started.fetch_add(1, Ordering::Relaxed);
        if trial >= u64::from(*trials) * delays.len() as u64 {
            return ControlFlow::Break(());
        }
        // The delays are interleaved, so that a disturbance affects all of them equally.
        let delay = delays[trial as usize % delays.len()];
        let key = Key::new(format!("{prefix}{trial}")).expect("the key is short");
        let sequence = trial + 1;
        if writer.write(&key, Some(numbered_value(sequence, 0)), WriteContext::BLIND).await.is_ok() {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            self.reader.next =
                NextOp { due: None, latest: Some(sequence), delay_ms: delay.as_millis().try_into().ok() };
            let _ = self.reader.read(&key).await;
        }
        ControlFlow::Continue(())
    }
}
