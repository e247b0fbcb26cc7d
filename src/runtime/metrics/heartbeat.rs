//! Liveness checks and the watchdog: detects workers that have stalled, and wakes them.
//!
//! An executor that hangs logs nothing, so only another thread can notice it. Each worker writes its heartbeat to an
//! atomic, which the control thread reads.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use sloop_replication::pause::{MIN_PAUSE, STUCK_AFTER};
use sloop_replication::shard::VotingStatus;
use sloop_wire::types::{CoreId, NodeId};
use tokio::sync::watch;

/// A worker without a heartbeat for this long fails the liveness check. This is twenty ticks of an idle worker.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk operation that has been in flight for this long means that the disk hangs.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between two calls of [`Heartbeats::wake_stalled`].
pub const WATCHDOG_INTERVAL: Duration = Duration::from_millis(100);

/// The heartbeats of all workers, and the health flags that they report with them.
#[derive(Debug)]
pub struct Heartbeats {
    started: Instant,
    heartbeats: Box<[Heartbeat]>,
    /// When the watchdog last ran, in milliseconds since `started`.
    watched_at_ms: AtomicU64,
    /// When the process last resumed after a pause, in milliseconds since `started`.
    resumed_at_ms: AtomicU64,
    directory_check: InFlight,
    directory_fault: watch::Sender<Option<DirectoryFault>>,
    /// Whether the fault is [`DirectoryFault::Missing`]. Workers read this before each commit, without a lock.
    is_directory_missing: AtomicBool,
}

/// The start of a disk operation in milliseconds since `started`, or 0 if none is in flight.
#[derive(Debug, Default)]
struct InFlight(AtomicU64);

impl InFlight {
    fn start(&self, now_ms: u64) {
        self.0.store(now_ms.max(1), Ordering::Relaxed);
    }

    fn finish(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    fn elapsed(&self, now_ms: u64) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            started_ms => Duration::from_millis(now_ms.saturating_sub(started_ms)),
        }
    }
}

/// What has happened to a part of the data directory while the node was running.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryFault {
    #[error("{0} has been deleted, emptied, moved or unmounted")]
    Missing(PathBuf),
    #[error("{0} is not writable: {1}")]
    Unwritable(PathBuf, String),
}

/// A worker writes this at every commit, so it shares no cache line, or prefetched pair of them, with another.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Heartbeat {
    /// Time of the last heartbeat, in milliseconds since `started`.
    last_beat_ms: AtomicU64,
    wal_failed: AtomicBool,
    disk_full: AtomicBool,
    voting: watch::Sender<VotingStatus>,
    commit: InFlight,
    /// Whether the worker has written to its WAL since [`Heartbeats::take_wal_activity`].
    has_appended: AtomicBool,
    /// The state of the links to each peer, sorted by node.
    links: watch::Sender<Vec<(NodeId, LinkState)>>,
    watchdog: OnceLock<Watchdog>,
}

/// Lets another thread wake a stalled worker.
#[derive(Debug)]
struct Watchdog {
    waker: Waker,
    /// When the worker was last woken, in milliseconds since `started`.
    woken_at_ms: AtomicU64,
}

/// The state of the links to one peer, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkState {
    /// All links are connected, and have passed their probes.
    Working,
    /// The first connection attempt or the first probe is still in progress.
    Connecting,
    /// A link was lost, or could not be established.
    Disconnected,
    /// The links are connected, but one has stalled, and its replacement has not passed its probes.
    Stalled,
}

/// A worker has failed the liveness check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("core {core} has been unresponsive for {elapsed_ms} ms")]
pub struct Unresponsive {
    core: CoreId,
    elapsed_ms: u64,
}

impl Heartbeats {
    /// Creates the heartbeats, as if every worker had just sent one.
    #[expect(clippy::disallowed_methods, reason = "liveness checks need their own clock")]
    pub fn new(cores: u16) -> Heartbeats {
        Heartbeats {
            started: Instant::now(),
            heartbeats: (0..cores).map(|_| Heartbeat::default()).collect(),
            watched_at_ms: AtomicU64::new(0),
            resumed_at_ms: AtomicU64::new(0),
            directory_check: InFlight::default(),
            directory_fault: watch::Sender::default(),
            is_directory_missing: AtomicBool::new(false),
        }
    }

    /// Records a heartbeat.
    pub fn record_heartbeat(&self, core: CoreId) {
        self.heartbeats[core.index()].last_beat_ms.store(self.uptime_ms(), Ordering::Relaxed);
    }

    /// Registers a worker with the watchdog. The waker may belong to any task of its executor.
    pub fn register_waker(&self, core: CoreId, waker: Waker) {
        let watchdog = Watchdog { waker, woken_at_ms: AtomicU64::new(0) };
        self.heartbeats[core.index()].watchdog.get_or_init(|| watchdog);
    }

    /// Wakes every stalled worker. glommio 0.9 can put an executor with runnable tasks to sleep, and then only another
    /// thread can wake it (docs/internals/architecture.md, threads).
    pub fn wake_stalled(&self) {
        self.wake_stalled_at(self.uptime_ms());
    }

    /// Records whether the worker rejects writes because its WAL has failed.
    pub fn set_wal_failed(&self, core: CoreId, has_failed: bool) {
        self.heartbeats[core.index()].wal_failed.store(has_failed, Ordering::Relaxed);
    }

    /// Records that the worker has started a group commit.
    pub(crate) fn start_commit(&self, core: CoreId) {
        self.heartbeats[core.index()].commit.start(self.uptime_ms());
    }

    /// Records that the worker's group commit has completed or failed.
    pub(crate) fn finish_commit(&self, core: CoreId) {
        self.heartbeats[core.index()].commit.finish();
    }

    /// Runs a check of the data directory, which may hang, and records its result.
    pub(crate) fn check_directory(&self, check: impl FnOnce() -> Result<(), DirectoryFault>) {
        self.directory_check.start(self.uptime_ms());
        let fault = check().err();
        self.directory_check.finish();
        self.is_directory_missing.store(matches!(fault, Some(DirectoryFault::Missing(_))), Ordering::Relaxed);
        self.directory_fault.send_replace(fault);
    }

    /// Returns what the last check of the data directory has found.
    pub fn directory_fault(&self) -> Option<DirectoryFault> {
        self.directory_fault.borrow().clone()
    }

    pub(crate) fn is_directory_missing(&self) -> bool {
        self.is_directory_missing.load(Ordering::Relaxed)
    }

    /// Returns for how long a group commit or a check of the data directory has been in flight, if the disk hangs.
    /// The time until the end of a pause of the process does not count.
    pub fn disk_stall(&self) -> Option<Duration> {
        self.disk_stall_at(self.uptime_ms())
    }

    /// Records whether the worker rejects writes because the disk is full.
    pub fn set_disk_full(&self, core: CoreId, is_full: bool) {
        self.heartbeats[core.index()].disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Records where and why the worker's shard does not vote on linearizable keys.
    pub fn set_voting(&self, core: CoreId, status: VotingStatus) {
        let voting = &self.heartbeats[core.index()].voting;
        if *voting.borrow() != status {
            voting.send_replace(status);
        }
    }

    /// Records the state of the worker's links to each peer, sorted by node.
    pub fn set_links(&self, core: CoreId, states: impl Iterator<Item = (NodeId, LinkState)> + Clone) {
        let links = &self.heartbeats[core.index()].links;
        let has_changed = !states.clone().eq(links.borrow().iter().copied());
        if has_changed {
            links.send_replace(states.collect());
        }
    }

    /// Returns the worst state of any worker's links to this peer.
    pub fn link_state(&self, node: NodeId) -> LinkState {
        let state = |heartbeat: &Heartbeat| {
            let links = heartbeat.links.borrow();
            links.binary_search_by_key(&node, |(node, _)| *node).map_or(LinkState::Connecting, |i| links[i].1)
        };
        self.heartbeats.iter().map(state).max().unwrap_or(LinkState::Connecting)
    }

    /// Records that the worker has completed a WAL write.
    pub fn record_append(&self, core: CoreId) {
        self.heartbeats[core.index()].has_appended.store(true, Ordering::Relaxed);
    }

    /// Returns whether any worker has written to its WAL since the last call.
    pub fn take_wal_activity(&self) -> bool {
        let mut has_appended = false;
        for heartbeat in &self.heartbeats {
            has_appended |= heartbeat.has_appended.swap(false, Ordering::Relaxed);
        }
        has_appended
    }

    /// Returns the milliseconds since the node started.
    pub fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).expect("584 million years fit")
    }

    /// Fails if a worker has sent no heartbeat for [`LIVENESS_TIMEOUT`]. The error names the worker whose last
    /// heartbeat is the oldest.
    pub fn check_liveness(&self) -> Result<(), Unresponsive> {
        self.check_liveness_at(self.uptime_ms())
    }

    /// Returns the first worker whose WAL has failed.
    pub fn first_failed_wal(&self) -> Option<CoreId> {
        self.by_core().find(|(_, heartbeat)| heartbeat.wal_failed.load(Ordering::Relaxed)).map(|(core, _)| core)
    }

    /// Returns whether any worker rejects writes because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.heartbeats.iter().any(|heartbeat| heartbeat.disk_full.load(Ordering::Relaxed))
    }

    /// Returns where and why any shard does not vote on linearizable keys.
    pub fn voting(&self) -> VotingStatus {
        let mut all = VotingStatus::default();
        for heartbeat in &self.heartbeats {
            let shard = heartbeat.voting.borrow();
            all.recovering.extend(&shard.recovering);
            all.is_rejoining |= shard.is_rejoining;
            all.has_lost_majority |= shard.has_lost_majority;
        }
        all
    }

    fn disk_stall_at(&self, now_ms: u64) -> Option<Duration> {
        if self.was_paused(now_ms) {
            return None;
        }
        let running = Duration::from_millis(now_ms.saturating_sub(self.resumed_at_ms.load(Ordering::Relaxed)));
        let operations = self.heartbeats.iter().map(|heartbeat| &heartbeat.commit).chain([&self.directory_check]);
        let elapsed = operations.map(|operation| operation.elapsed(now_ms)).max()?.min(running);
        (elapsed >= DISK_STALL_TIMEOUT).then_some(elapsed)
    }

    /// Returns whether the process has just resumed from a stall, and the watchdog has not run since.
    fn was_paused(&self, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(self.watched_at_ms.load(Ordering::Acquire))) >= STUCK_AFTER
    }

    fn check_liveness_at(&self, now_ms: u64) -> Result<(), Unresponsive> {
        let beats = self.by_core().map(|(core, heartbeat)| (heartbeat.last_beat_ms.load(Ordering::Relaxed), core));
        let Some((oldest_ms, core)) = beats.min() else { return Ok(()) };
        let elapsed_ms = now_ms.saturating_sub(oldest_ms);
        if Duration::from_millis(elapsed_ms) > LIVENESS_TIMEOUT {
            return Err(Unresponsive { core, elapsed_ms });
        }
        Ok(())
    }

    fn wake_stalled_at(&self, now_ms: u64) {
        if self.was_paused(now_ms) {
            self.resumed_at_ms.store(now_ms, Ordering::Relaxed);
        }
        self.watched_at_ms.store(now_ms, Ordering::Release);
        for heartbeat in &self.heartbeats {
            let Some(watchdog) = heartbeat.watchdog.get() else { continue };
            let last_beat_ms = heartbeat.last_beat_ms.load(Ordering::Relaxed);
            let stalled_ms = now_ms.saturating_sub(last_beat_ms);
            let stalled_ms_at_last_wake = watchdog.woken_at_ms.load(Ordering::Relaxed).saturating_sub(last_beat_ms);
            // Back off exponentially: glommio counts wake-ups until the worker handles them, and panics at 32,767.
            if Duration::from_millis(stalled_ms) <= MIN_PAUSE || stalled_ms < 2 * stalled_ms_at_last_wake {
                continue;
            }
            watchdog.woken_at_ms.store(now_ms, Ordering::Relaxed);
            watchdog.waker.wake_by_ref();
        }
    }

    fn by_core(&self) -> impl Iterator<Item = (CoreId, &Heartbeat)> {
        (0..).map(CoreId).zip(&self.heartbeats)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Wake;

    use super::*;

    /// A waker that counts its wake-ups.
    #[derive(Default)]
    struct CountingWaker(AtomicU64);

    impl Wake for CountingWaker {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn stalled_worker_is_woken_with_backoff() {
        let heartbeats = Heartbeats::new(2);
        let waker = Arc::<CountingWaker>::default();
        let wake_ups = || waker.0.load(Ordering::Relaxed);

        heartbeats.heartbeats[1].last_beat_ms.store(1_000, Ordering::Relaxed);
        heartbeats.register_waker(CoreId(1), Arc::clone(&waker).into());
        heartbeats.wake_stalled_at(1_200);
        assert_eq!(wake_ups(), 0);
        for now_ms in 1_201..2_000 {
            heartbeats.wake_stalled_at(now_ms);
        }
        assert_eq!(wake_ups(), 3, "after 201, 402 and 804 ms");
        let an_hour = 3_600_000;
        for now_ms in (2_000..an_hour).step_by(100) {
            heartbeats.wake_stalled_at(now_ms);
        }
        assert!(wake_ups() < 20, "{}", wake_ups());
    }

    #[test]
    fn commit_in_flight_for_ten_seconds_is_a_disk_stall() {
        let heartbeats = Heartbeats::new(2);
        heartbeats.heartbeats[1].commit.start(5_000);
        for now_ms in (0..15_000).step_by(100) {
            heartbeats.wake_stalled_at(now_ms);
        }
        assert_eq!(heartbeats.disk_stall_at(14_999), None);
        assert_eq!(heartbeats.disk_stall_at(15_000), Some(DISK_STALL_TIMEOUT));
        heartbeats.finish_commit(CoreId(1));
        assert_eq!(heartbeats.disk_stall_at(15_000), None);
    }

    #[test]
    fn pause_of_the_process_is_not_a_disk_stall() {
        let heartbeats = Heartbeats::new(1);
        heartbeats.heartbeats[0].commit.start(1_000);
        heartbeats.wake_stalled_at(1_000);
        for now_ms in (21_000..31_000).step_by(100) {
            assert_eq!(heartbeats.disk_stall_at(now_ms), None);
            heartbeats.wake_stalled_at(now_ms);
        }
        assert_eq!(heartbeats.disk_stall_at(31_000), Some(DISK_STALL_TIMEOUT));
    }

    #[test]
    fn liveness_check_names_the_unresponsive_core() {
        let heartbeats = Heartbeats::new(2);
        heartbeats.heartbeats[0].last_beat_ms.store(10_000, Ordering::Relaxed);
        heartbeats.heartbeats[1].last_beat_ms.store(7_500, Ordering::Relaxed);

        assert_eq!(heartbeats.check_liveness_at(9_000), Ok(()));
        assert_eq!(heartbeats.check_liveness_at(10_000), Err(Unresponsive { core: CoreId(1), elapsed_ms: 2_500 }));
    }
}
