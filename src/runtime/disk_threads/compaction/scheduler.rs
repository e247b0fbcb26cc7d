//! Decides which merge runs when, and on which pool.

use std::time::Duration;

use sloop_lsm::{Compaction, DueMerge, Levels, LsmError, Merge, Tree};
use sloop_store::TreeId;
use sloop_wire::types::Instant;

use super::CompactorConfig;
use super::reclaim::{DiskState, Reclaimer};
use crate::clock::Clock;
use crate::disk_threads::maintenance::MaintenanceCommand;

/// Interval at which the scheduler looks for work. It also does so whenever a merge has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval at which the scheduler measures the disk space.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a shutdown keeps starting merges of level 0, so that the next boot does not begin with that debt.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// Delays before retrying a merge that failed because the disk was full, or for another reason.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(10);
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

/// How full level 0 and the other levels must be for their merge to be urgent. Level 0 becomes urgent at 14 tables,
/// shortly before writes slow down.
const URGENT_LEVEL_0_PERCENT: u64 = 115;
const URGENT_LEVEL_PERCENT: u64 = 200;

/// A rewrite ranks like a level that is this full, so that constant writes do not starve it.
const REWRITE_PERCENT: u64 = 150;

/// A message to the scheduler.
pub(super) enum Event {
    /// A merge has ended. The result holds the bytes freed.
    Finished {
        task: Box<Task>,
        result: Result<u64, LsmError>,
        elapsed: Duration,
    },
    Stop,
}

/// A merge that the scheduler wants to run.
pub(super) struct Task {
    tree: Tree,
    merge: Merge,
    percent_full: u64,
    is_rewrite: bool,
    /// Whether it may use the urgent pool and, once it has started, whether it does.
    is_urgent: bool,
}

/// A message to a compaction thread.
pub(super) struct Job {
    task: Task,
    compaction: Compaction,
}

impl Job {
    pub(super) fn run(self, clock: Clock) -> Event {
        let started_at = clock.instant();
        let result = self.compaction.run();
        Event::Finished { task: Box::new(self.task), result, elapsed: clock.instant().since(started_at) }
    }
}

struct Pool {
    jobs: flume::Sender<Job>,
    idle_threads: usize,
}

#[derive(Clone)]
struct TreeSchedule {
    running: Vec<Merge>,
    /// The end of the backoff for merges of level 0, and for other merges. They are separate so that a corrupt block
    /// further down does not make level 0 grow.
    level_0_retry_at: Instant,
    deep_retry_at: Instant,
}

impl TreeSchedule {
    fn retry_at(&mut self, merge: Merge) -> &mut Instant {
        if merge.drains_level_0() { &mut self.level_0_retry_at } else { &mut self.deep_retry_at }
    }
}

pub(super) struct Scheduler {
    config: CompactorConfig,
    pool_size: usize,
    background: Pool,
    urgent: Pool,
    /// Indexed by [`TreeId`].
    trees: Vec<TreeSchedule>,
    reclaimer: Reclaimer,
    disk: DiskState,
    measure_at: Instant,
}

impl Scheduler {
    pub(super) fn new(
        config: CompactorConfig,
        pool_size: usize,
        background: flume::Sender<Job>,
        urgent: flume::Sender<Job>,
    ) -> Scheduler {
        let now = config.clock.instant();
        let tree = TreeSchedule { running: Vec::new(), level_0_retry_at: now, deep_retry_at: now };
        Scheduler {
            pool_size,
            background: Pool { jobs: background, idle_threads: pool_size },
            urgent: Pool { jobs: urgent, idle_threads: pool_size },
            trees: vec![tree; usize::from(config.lsm.tree_map().count)],
            reclaimer: Reclaimer::new(config.lsm.clone(), now),
            disk: DiskState::Ample,
            measure_at: now,
            config,
        }
    }

    pub(super) fn run(mut self, events: &flume::Receiver<Event>) {
        loop {
            self.poll(self.config.clock.instant());
            match events.recv_timeout(POLL_INTERVAL) {
                Ok(Event::Finished { task, result, elapsed }) => self.on_finished(&task, result, elapsed),
                Ok(Event::Stop) | Err(flume::RecvTimeoutError::Disconnected) => return self.drain(events),
                Err(flume::RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Continues with the merges of level 0 until none is left or the time is up.
    fn drain(mut self, events: &flume::Receiver<Event>) {
        let deadline = self.config.clock.instant() + DRAIN_TIME;
        while self.trees.iter().flat_map(|tree| &tree.running).any(|merge| merge.drains_level_0()) {
            let timeout = deadline.since(self.config.clock.instant());
            let Ok(Event::Finished { task, result, elapsed }) = events.recv_timeout(timeout) else { return };
            self.on_finished(&task, result, elapsed);
            let now = self.config.clock.instant();
            if deadline <= now {
                return;
            }
            let mut tasks = self.survey(now);
            tasks.retain(|task| task.merge.drains_level_0() && !task.is_rewrite);
            self.dispatch(tasks, now);
        }
    }

    fn poll(&mut self, now: Instant) {
        if self.measure_at <= now {
            self.measure_at = now + SPACE_INTERVAL;
            self.check_disk();
        }
        if let Err(failure) = self.reclaimer.poll(now, self.disk) {
            let (tree, error) = *failure;
            self.on_failed(&tree, &error);
        }
        self.dispatch(self.survey(now), now);
    }

    /// Starts as many tasks as possible, the fullest level first.
    fn dispatch(&mut self, mut tasks: Vec<Task>, now: Instant) {
        tasks.sort_by_key(|task| task.percent_full);
        let mut started: Vec<TreeId> = Vec::new();
        while let Some(task) = tasks.pop() {
            // Starting a merge changes the tree's levels, so its other tasks wait for the next poll.
            let id = task.tree.id();
            if !started.contains(&id) && self.start(task, now) {
                started.push(id);
            }
        }
    }

    /// Updates the write pressure, and returns the merges that are due.
    fn survey(&self, now: Instant) -> Vec<Task> {
        let mut tasks = Vec::new();
        let mut pressure = 0;
        let trees = self.config.lsm.trees().zip(&self.trees);
        let all: Vec<_> = trees.map(|(tree, schedule)| (tree.levels(), &schedule.running[..])).collect();
        let early = Levels::staggering_merge(&all);
        for (tree, schedule) in self.config.lsm.trees().zip(&self.trees) {
            let (levels, _) = all[tree.id().index()];
            // Slower writes would not help a compaction that fails.
            if schedule.level_0_retry_at <= now {
                pressure = pressure.max(levels.write_pressure());
            }
            let mut due = levels.due_merges(&schedule.running);
            due.extend(early.filter(|(index, _)| *index == tree.id().index()).map(|(_, merge)| merge));
            if self.reclaimer.is_quiet(now) {
                due.extend(levels.idle_merge(&schedule.running));
            }
            for DueMerge { merge, percent_full } in due {
                let urgent_at = if merge.drains_level_0() { URGENT_LEVEL_0_PERCENT } else { URGENT_LEVEL_PERCENT };
                let is_urgent = percent_full >= urgent_at;
                tasks.push(Task { tree: tree.clone(), merge, percent_full, is_rewrite: false, is_urgent });
            }
            if let Some(merge) = self.reclaimer.next_merge(tree.id(), &levels, &schedule.running) {
                let is_urgent = self.disk != DiskState::Ample;
                tasks.push(Task { tree, merge, percent_full: REWRITE_PERCENT, is_rewrite: true, is_urgent });
            }
        }
        self.config.lsm.activity().set_write_pressure(pressure);
        tasks
    }

    /// Starts a task if a thread and enough disk space are free, and returns whether it did.
    fn start(&mut self, mut task: Task, now: Instant) -> bool {
        let index = task.tree.id().index();
        task.is_urgent &= self.urgent.idle_threads > 0;
        // Merges below level 0 can take minutes, so they leave half of the threads for level 0.
        let deep_merges = self.trees.iter().flat_map(|tree| &tree.running).filter(|merge| !merge.drains_level_0());
        let may_start = task.merge.drains_level_0() || deep_merges.count() < self.pool_size;
        if !may_start || self.pool(&task).idle_threads == 0 || now < *self.trees[index].retry_at(task.merge) {
            return false;
        }
        let compaction = match task.tree.start_compaction(task.merge) {
            Ok(Some(compaction)) => compaction,
            Ok(None) => return false,
            Err(error) => {
                self.on_merge_failed(&task, &error);
                return false;
            }
        };
        task.merge = compaction.merge();
        self.trees[index].running.push(task.merge);
        if task.is_rewrite {
            self.reclaimer.on_started();
        }
        let pool = self.pool(&task);
        pool.idle_threads -= 1;
        // The threads exit only after the scheduler.
        let _ = pool.jobs.send(Job { task, compaction });
        true
    }

    fn on_finished(&mut self, task: &Task, result: Result<u64, LsmError>, elapsed: Duration) {
        let now = self.config.clock.instant();
        self.pool(task).idle_threads += 1;
        self.trees[task.tree.id().index()].running.retain(|merge| *merge != task.merge);
        match result {
            Ok(freed_bytes) if task.is_rewrite => {
                let may_hurry = self.disk != DiskState::Ample || (self.config.has_spare_capacity)();
                self.reclaimer.on_merged(now, task.merge, freed_bytes, elapsed, may_hurry);
            }
            Ok(_) => {}
            Err(error) => self.on_merge_failed(task, &error),
        }
    }

    fn on_merge_failed(&mut self, task: &Task, error: &LsmError) {
        let retry_at = self.on_failed(&task.tree, error);
        *self.trees[task.tree.id().index()].retry_at(task.merge) = retry_at;
        if task.is_rewrite {
            self.reclaimer.cancel();
        }
    }

    /// Reports an error, postpones the tree's next rewrite, and returns when to retry.
    fn on_failed(&mut self, tree: &Tree, error: &LsmError) -> Instant {
        let now = self.config.clock.instant();
        if tree.is_replaced() {
            return now;
        }
        let backoff = if error.is_disk_full() { DISK_FULL_BACKOFF } else { FAILURE_BACKOFF };
        tracing::error!(tree = %tree.id(), %error, ?backoff,
            "compaction failed, so deletes free no space and reads slow down: retrying");
        if let Some(failure) = error.read_failure() {
            // The maintenance thread exits only when the node does.
            let _ = self.config.maintenance.send(MaintenanceCommand::Unreadable(None, failure));
        }
        self.reclaimer.postpone(tree.id(), now + backoff);
        now + backoff
    }

    fn pool(&mut self, task: &Task) -> &mut Pool {
        if task.is_urgent { &mut self.urgent } else { &mut self.background }
    }

    fn check_disk(&mut self) {
        let lsm = &self.config.lsm;
        lsm.clean_up();
        let disk = if lsm.space().headroom() == 0 {
            DiskState::Full
        } else if lsm.is_short_of_space() {
            DiskState::Short
        } else {
            DiskState::Ample
        };
        let directory = self.config.data_dir.display();
        if disk == DiskState::Full && self.disk != DiskState::Full {
            tracing::error!(%directory, "the disk is full except for the reserve: the node rejects puts until you \
                delete keys or free some space");
        } else if disk != DiskState::Full && self.disk == DiskState::Full {
            tracing::info!(%directory, "the disk has free space again: the node accepts puts");
        }
        self.disk = disk;
    }
}
