//! Operation IDs for linearizable keys.
//!
//! An ID consists of a writer and a number. A key's register stores the result of each writer's last operation, so a
//! writer has at most one operation in flight per key, and its numbers ascend. Each write takes the lowest writer that
//! is idle on its key, so a register holds only as many of this client's results as it had concurrent writes.
//!
//! Numbers are close to the cluster time in microseconds. The local wall clock gives only the first estimate, which
//! the replies correct.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use sloop_wire::message::{OperationNumber, Outcome, Reply, ServerError};
use sloop_wire::timeouts::MAX_FAILOVER_DELAY;
use sloop_wire::types::{Key, OperationId};
use tokio::time::Instant;

/// How far the estimate may differ from the time in a reply before it is corrected, in microseconds.
const MAX_SKEW: u64 = 1_000_000;

/// The writers of one client.
#[derive(Clone, Debug)]
pub(super) struct Writers(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// The ID of the writer in slot 0. The other slots follow it.
    first: u64,
    /// The slots in use, by the hash of their key.
    busy: BTreeSet<(u64, u32)>,
    /// The last number of any writer.
    last: u64,
    /// The cluster time at `synced_at`, in microseconds.
    cluster_time: u64,
    synced_at: Instant,
}

/// The exclusive use of a writer on one key, until it is dropped.
///
/// The writer can be reused even if its last operation was cancelled or has an unknown outcome. The next operation has
/// a higher number, so the earlier one applies before it or not at all.
#[derive(Debug)]
pub(super) struct Writer {
    writers: Writers,
    key_hash: u64,
    slot: u32,
}

impl Writers {
    /// Creates writers whose IDs start at the random number `first`. `now` is the local wall clock.
    pub(super) fn new(first: u64, now: SystemTime) -> Writers {
        let cluster_time = micros(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let state = State { first, busy: BTreeSet::new(), last: 0, cluster_time, synced_at: Instant::now() };
        Writers(Arc::new(Mutex::new(state)))
    }

    /// Takes the lowest writer that is idle on `key`.
    pub(super) fn take(&self, key: &Key) -> Writer {
        let key_hash = key.ring_hash();
        let mut state = self.state();
        let busy = state.busy.range((key_hash, 0)..=(key_hash, u32::MAX));
        let slot = busy.zip(0..).take_while(|((_, slot), index)| slot == index).count() as u32;
        state.busy.insert((key_hash, slot));
        Writer { writers: self.clone(), key_hash, slot }
    }

    /// Corrects the estimate if a node has reported a very different cluster time, in microseconds.
    fn on_cluster_time(&self, cluster_time: u64) {
        let mut state = self.state();
        if state.now().abs_diff(cluster_time) <= MAX_SKEW {
            return;
        }
        if cluster_time < state.last {
            // A writer's numbers must not decrease, so new writers take over.
            state.first = state.first.wrapping_add(1 << u32::BITS);
            state.last = 0;
        }
        state.set_time(cluster_time);
    }

    /// Advances the estimate beyond the numbers that a key has forgotten, and those that a busy key will forget during
    /// the next `round_trip`.
    fn on_forgotten(&self, forgotten: u64, round_trip: Duration) {
        let mut state = self.state();
        let now = state.now().max(forgotten.saturating_add(micros(round_trip) + 1));
        state.set_time(now);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn now(&self) -> u64 {
        self.cluster_time.saturating_add(micros(self.synced_at.elapsed()))
    }

    fn set_time(&mut self, cluster_time: u64) {
        self.cluster_time = cluster_time;
        self.synced_at = Instant::now();
    }
}

impl Writer {
    /// Returns the ID for the writer's next operation.
    pub(super) fn next_id(&self) -> OperationId {
        let mut state = self.writers.state();
        state.last = state.last.saturating_add(1).max(state.now());
        OperationNumber { writer: state.first.wrapping_add(self.slot.into()), number: state.last }.pack()
    }

    /// Corrects the estimate of the cluster time from the outcome of an attempt, which has taken `round_trip`.
    pub(super) fn learn_time(&self, outcome: &Outcome, round_trip: Duration) {
        let time = match outcome {
            Err(ServerError::OperationTooOld { forgotten, now, is_retry: false }) => {
                return self.writers.on_forgotten(*forgotten.max(now), round_trip.min(MAX_FAILOVER_DELAY));
            }
            Err(ServerError::OperationAhead { now, .. }) => *now,
            Ok(Reply::Write(written)) if !written.deduplicated => written.written_at.0.saturating_mul(1_000),
            // A new revision is the cluster time, unless the key's previous revision was higher.
            Ok(Reply::Edit(edited)) if edited.applied && !edited.deduplicated && edited.revision > 0 => edited.revision,
            _ => return,
        };
        self.writers.on_cluster_time(time);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.writers.state().busy.remove(&(self.key_hash, self.slot));
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(writer: &Writer) -> OperationNumber {
        OperationNumber::from_id(&writer.next_id()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn each_key_uses_its_lowest_idle_writer() {
        let writers = Writers::new(100, SystemTime::UNIX_EPOCH);
        let [a, b] = ["=a", "=b"].map(|key| Key::new(key).unwrap());
        let [first, second, third, other] = [&a, &a, &a, &b].map(|key| writers.take(key));
        assert_eq!([&first, &second, &third, &other].map(|writer| next(writer).writer), [100, 101, 102, 100]);

        let abandoned = next(&second);
        drop(second);
        let reused = next(&writers.take(&a));
        assert!(reused.writer == abandoned.writer && reused.number > abandoned.number);
    }

    #[tokio::test(start_paused = true)]
    async fn setting_the_clock_back_changes_the_writer() {
        let writers = Writers::new(100, SystemTime::UNIX_EPOCH + Duration::from_secs(90));
        let writer = writers.take(&Key::new("=a").unwrap());
        writers.on_cluster_time(89_500_000);
        assert_eq!(next(&writer), OperationNumber { writer: 100, number: 90_000_000 });
        writers.on_cluster_time(95_000_000);
        assert_eq!(next(&writer), OperationNumber { writer: 100, number: 95_000_000 });
        writers.on_cluster_time(7);
        assert_eq!(next(&writer), OperationNumber { writer: 100 + (1 << 32), number: 7 });
    }
}
