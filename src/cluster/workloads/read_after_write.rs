//! Writes a key through one node, and reads it through another one shortly after the acknowledgement. With R + W > N,
//! the read must show the write. With lower quorums, this measures how fast the write reaches the other copies.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sloop_checker::Replaces;
use sloop_client::{Key, WriteMode};
use tokio::time::sleep;

use crate::worker::{NextRequest, Worker, numbered};

/// The settings of a group.
#[derive(Debug)]
pub struct ReadAfterWrite {
    /// Times between acknowledgement and read.
    pub delays: Vec<Duration>,
    /// Number of writes for each delay.
    pub trials: u32,
    /// The prefix of all keys.
    pub prefix: String,
    /// Trials that have begun.
    pub started: AtomicU64,
}

/// One client, and a second one that reads.
pub(crate) struct Client {
    group: Arc<ReadAfterWrite>,
    reader: Worker,
}

impl Client {
    pub(crate) fn new(group: &Arc<ReadAfterWrite>, reader: Worker) -> Client {
        Client { group: Arc::clone(group), reader }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) -> bool {
        let trial = self.group.started.fetch_add(1, Ordering::Relaxed);
        let delays = &self.group.delays;
        // Delays take turns, so that a disturbance affects all of them equally.
        let delay = delays[usize::try_from(trial % delays.len() as u64).expect("below their number")];
        if u64::from(self.group.trials) * delays.len() as u64 <= trial {
            return false;
        }
        let key = Key::new(format!("{}{trial}", self.group.prefix)).expect("it is short");
        let number = trial + 1;
        let replaces = (Replaces::Current, WriteMode::Blind);
        if worker.write(key.clone(), Some(numbered(number, 0)), replaces).await.is_some() {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let delay_ms = u16::try_from(delay.as_millis()).ok();
            self.reader.next = NextRequest { due: None, newest: Some(number), delay_ms };
            self.reader.read(key).await;
        }
        true
    }
}
