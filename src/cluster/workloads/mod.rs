//! The work of clients, step by step.

pub(super) mod hot_keys;
pub(super) mod ycsb;
pub(super) mod script;
pub(super) mod cart;
pub(super) mod read_after_write;

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;

pub use self::cart::Carts;
pub use self::hot_keys::preloaded_key;
pub use self::read_after_write::ReadAfterWrite;
pub use self::script::{Script, Step, Verb};
pub use self::ycsb::{KeySpace, Ycsb};
use super::worker::{GroupState, NextRequest, Phase, Worker};

/// The work of a group of clients.
#[derive(Clone, Debug)]
pub enum ClientWorkload {
    /// Write, read and delete a few hot keys, with contexts and without.
    HotKeys,
    /// Read and write in the proportions of a YCSB workload.
    Ycsb(Arc<Ycsb>),
    Script(Arc<Script>),
    /// Add items to shopping carts, and remove them.
    Carts(Arc<Carts>),
    /// Write a key through one node, and read it a moment later through another one.
    ReadAfterWrite(Arc<ReadAfterWrite>),
}

/// The work of one client.
pub(super) enum Task {
    Mix(hot_keys::Client),
    Load(ycsb::Client),
    Script(script::Client),
    Carts(cart::Client),
    ReadAfter(Box<read_after_write::Client>),
}

impl Task {
    /// Does one step. Returns whether there is more to do.
    pub(super) async fn step(&mut self, worker: &mut Worker, state: &GroupState) -> bool {
        match self {
            Task::Mix(mix) => mix.step(worker, state).await,
            Task::Load(client) => client.step(worker).await,
            Task::Script(client) => client.step(worker).await,
            Task::Carts(client) => client.step(worker).await,
            Task::ReadAfter(client) => client.step(worker).await,
        }
    }
}

impl Worker {
    /// Runs the task until it is complete, or until the phase of the group ends it. `pace` sends the scheduled time of
    /// each step in an open loop.
    pub(super) async fn work(
        mut self,
        mut task: Task,
        mut group_state: watch::Receiver<GroupState>,
        paused: Arc<watch::Sender<usize>>,
        pace: Option<flume::Receiver<Instant>>,
    ) {
        self.group_state = Some(group_state.clone());
        loop {
            let state = group_state.borrow_and_update().clone();
            match state.phase {
                Phase::Run => {}
                // The end of `pace` ends an open loop.
                Phase::Finish if pace.is_some() => {}
                Phase::Finish | Phase::End => break,
                Phase::Pause => {
                    paused.send_modify(|count| *count += 1);
                    let woken = group_state.wait_for(|state| state.phase != Phase::Pause).await.is_ok();
                    paused.send_modify(|count| *count -= 1);
                    if !woken {
                        return;
                    }
                    continue;
                }
            }
            if *self.nodes != *state.nodes {
                (self.nodes, self.client) = (state.nodes.clone(), None);
            }
            let due = match &pace {
                None => None,
                Some(pace) => tokio::select! {
                    due = pace.recv_async() => match due {
                        Ok(due) => Some(due),
                        Err(flume::RecvError::Disconnected) => break,
                    },
                    changed = group_state.changed() => match changed {
                        Ok(()) => continue,
                        Err(_gone) => return,
                    },
                },
            };
            if due.is_some_and(|due| self.deadline() < due.elapsed()) {
                self.report_late(due);
                continue;
            }
            self.next = NextRequest { due, ..NextRequest::default() };
            if !task.step(&mut self, &state).await {
                break;
            }
        }
        // A client that has ended counts as paused.
        paused.send_modify(|count| *count += 1);
    }
}
