//! Connects a [`Shard`] to its storage [`Engine`]: write admission, cache misses and the load samples
//! that throttle background work.
//!
//! The driver does no I/O. The runtime's worker and the simulator both run it, and differ only in how they perform the
//! effects that need a socket or a disk. Most methods queue inputs for the shard, so the caller then passes each
//! [`ShardDriver::next_input`] to [`ShardDriver::handle`] until none is left.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::VersionSet;
use sloop_replication::ids::{LoadId, RequestId, ScanId};
use sloop_replication::io::store::AdmissionError;
use sloop_replication::io::{Effects, Input, LoadMode, LoadSample, Scan, ScanPage, Unreadable};
use sloop_replication::merkle::MerkleTree;
use sloop_replication::pause::MIN_PAUSE;
use sloop_replication::shard::Shard;
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::{ActorId, Instant, Key, Now};

use super::changes::CommitKeys;
use super::engine::{Engine, Lookup};
use super::wal::WalWrite;
use crate::UnflushedKey;

/// Interval between two ticks while requests are in flight. Timeouts fire with this resolution.
pub const BUSY_TICK: Duration = Duration::from_millis(10);

/// Interval between two ticks of an idle shard.
pub const IDLE_TICK: Duration = Duration::from_millis(100);
const _: () = assert!(2 * IDLE_TICK.as_millis() <= MIN_PAUSE.as_millis(), "idling must not count as a pause");

/// Minimum interval between two reports of the same layout mismatch. Every request of a peer may trigger one.
const MISMATCH_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the timeout to send with a peer request, in milliseconds. It is at least 1, so that rounding cannot expire
/// the request.
#[inline]
pub fn peer_timeout_ms(now: Instant, deadline: Instant) -> u32 {
    u32::try_from(deadline.since(now).as_millis()).unwrap_or(u32::MAX).max(1)
}

/// Returns whether a request's latency counts in the load sample. Listings, debug reads and puts that wait for their
/// key are excluded, because their latency says little about the load.
#[inline]
pub fn is_load_sampled(request: &Request) -> bool {
    matches!(request, Request::Get(_) | Request::Put(_) | Request::Patch(_) | Request::Delete(_)) && !request.may_wait()
}

/// A read from the LSM tree after a cache miss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// The key to read.
    pub key: Key,
    /// Whether the head of a large key is enough.
    pub mode: LoadMode,
}

/// A shard together with its storage engine.
pub struct ShardDriver {
    /// The protocol state machine.
    pub shard: Shard,
    /// The WAL and the memtable.
    pub engine: Engine,
    inputs: VecDeque<Input>,
    /// Cache misses in flight: for each key that is being read from the LSM tree, the loads that are waiting for it.
    pending_loads: BTreeMap<Key, Vec<(LoadId, LoadMode)>>,
    /// Requests that have completed since the last tick.
    sample: LoadSample,
    /// Latency threshold of the throttle: if over 1% of requests exceed it, the background rate is halved.
    slow_threshold: Duration,
    is_saturated: bool,
    /// The layout of the last reported mismatch, and the time of the report.
    last_mismatch: (LayoutId, Instant),
}

impl ShardDriver {
    /// Creates a driver that throttles background work when requests come close to `latency_objective`.
    pub fn new(shard: Shard, engine: Engine, latency_objective: Duration) -> ShardDriver {
        ShardDriver {
            shard,
            engine,
            inputs: VecDeque::new(),
            pending_loads: BTreeMap::new(),
            sample: LoadSample::default(),
            slow_threshold: latency_objective * 3 / 4,
            is_saturated: false,
            last_mismatch: Default::default(),
        }
    }

    /// Passes an input to the shard, and appends its effects to `effects`.
    #[inline]
    pub fn handle(&mut self, now: Now, input: Input, effects: &mut Effects) {
        self.shard.handle(now, input, &mut self.engine, effects);
    }

    /// Queues an input that arises while the effects of another one are being performed.
    pub fn queue(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    /// Removes and returns the oldest queued input.
    #[inline]
    pub fn next_input(&mut self) -> Option<Input> {
        self.inputs.pop_front()
    }

    /// Sets whether the remaining disk space is kept for puts. The shard learns of it with the next tick.
    pub fn pause_transfers(&mut self, is_paused: bool) {
        self.sample.pauses_transfers = is_paused;
    }

    /// Sets [`LoadSample::background_bytes`] for the next tick.
    pub fn set_background_bytes(&mut self, bytes: u64) {
        self.sample.background_bytes = bytes;
    }

    /// Queues the load sample for the period since the last tick, followed by a new tick.
    /// `cpu_time` is what the shard's thread has used so far.
    pub fn on_tick(&mut self, cpu_time: Duration) {
        let sample = LoadSample {
            is_disk_behind: !self.engine.write_delay().is_zero(),
            is_store_full: self.engine.admit().is_err(),
            is_out_of_space: self.engine.is_out_of_space(),
            is_disk_full: self.engine.admit() == Err(AdmissionError::DiskFull),
            cpu_time,
            ..std::mem::take(&mut self.sample)
        };
        self.pause_transfers(sample.pauses_transfers);
        self.queue(Input::LoadSample(sample));
        self.queue(Input::Tick);
    }

    /// Adds a completed client request to the load sample. [`is_load_sampled`] must be true for the request. Round
    /// trips to distant members do not count, because background work does not cause them.
    #[inline]
    pub fn record_reply(&mut self, id: RequestId, outcome: &Outcome, latency: Duration) {
        let has_expired = matches!(outcome, Err(ServerError::TooLate { .. }));
        self.sample.replies += 1;
        let is_slow = latency > self.slow_threshold && latency > self.slow_threshold + self.shard.network_wait(id);
        self.sample.slow += u32::from(has_expired || is_slow);
    }

    /// Returns whether the CPU core is receiving more work than it can handle.
    pub fn is_saturated(&self) -> bool {
        self.is_saturated
    }

    /// Records whether the CPU core is saturated, and queues an input if that has changed.
    pub fn set_saturated(&mut self, is_saturated: bool) {
        if self.is_saturated != is_saturated {
            self.is_saturated = is_saturated;
            self.queue(Input::Saturated(is_saturated));
        }
    }

    /// Returns whether to report that a peer uses a different layout. Reports to the membership protocol are
    /// rate-limited.
    pub fn should_report_mismatch(&mut self, now: Instant, layout: LayoutId) -> bool {
        let (last, reported_at) = self.last_mismatch;
        let is_due = last != layout || now.since(reported_at) >= MISMATCH_REPORT_INTERVAL;
        if is_due {
            self.last_mismatch = (layout, now);
        }
        is_due
    }

    /// Starts loading a key's versions. On a cache miss, returns a read that the caller must perform, and
    /// complete with [`ShardDriver::on_fetched`]. Concurrent loads of a key share one read.
    #[must_use]
    pub fn load(&mut self, load: LoadId, key: Key, mode: LoadMode) -> Option<Fetch> {
        match self.engine.lookup(&key) {
            Lookup::Found(versions) => self.queue(Input::Loaded { load, result: Ok(Some(versions)) }),
            Lookup::Absent => self.queue(Input::Loaded { load, result: Ok(None) }),
            Lookup::Fetching => self.pending_loads.entry(key).or_default().push((load, mode)),
            Lookup::Fetch => {
                self.pending_loads.entry(key.clone()).or_default().push((load, mode));
                return Some(Fetch { key, mode });
            }
        }
        None
    }

    /// Completes the loads that are waiting for a read from the LSM tree. Returns another read if a load needs
    /// more than the head, or if a concurrent write made the result stale and has since been evicted from memory.
    #[must_use]
    pub fn on_fetched(&mut self, key: Key, found: Result<Option<Arc<VersionSet>>, Unreadable>) -> Option<Fetch> {
        let found = match found {
            Ok(found) => match self.engine.on_fetched(key.clone(), found) {
                Lookup::Found(versions) => Ok(Some(versions)),
                Lookup::Absent => Ok(None),
                Lookup::Fetch | Lookup::Fetching => {
                    let modes = self.pending_loads.get(&key).into_iter().flatten().map(|(_, mode)| *mode);
                    return Some(Fetch { mode: modes.max().unwrap_or(LoadMode::Head), key });
                }
            },
            Err(error) => {
                self.engine.on_fetch_failed(&key);
                Err(error)
            }
        };
        let is_head = matches!(&found, Ok(Some(versions)) if versions.is_head());
        let mut next = None;
        for (load, mode) in self.pending_loads.remove(&key).unwrap_or_default() {
            if let Ok(Some(versions)) = &found {
                self.engine.count_miss(versions, mode);
            }
            if is_head && mode == LoadMode::Complete {
                next = self.load(load, key.clone(), mode).or(next);
            } else {
                self.queue(Input::Loaded { load, result: found.clone() });
            }
        }
        next
    }

    /// Starts a scan. Returns the unflushed entries that the caller must merge with those of the LSM tree, or `None`
    /// if the scan needs no disk read.
    #[must_use]
    pub fn scan(&mut self, id: ScanId, scan: &Scan) -> Option<Vec<UnflushedKey>> {
        if self.engine.is_empty_scan(scan) {
            self.queue(Input::Scanned { scan: id, page: Ok(ScanPage::default()) });
            return None;
        }
        Some(self.engine.scan_unflushed(scan))
    }

    /// Returns the keys that the group commit in flight changes. The caller passes them to the change log after
    /// [`ShardDriver::on_written`], and before the next input.
    pub fn changed_keys(&self) -> CommitKeys {
        let (log, appends) = self.engine.writing();
        CommitKeys::of_appends(log, appends, self.shard.cluster_time())
    }

    /// Completes a group commit. Its records become visible to readers before the shard acknowledges them.
    pub fn on_written(&mut self, write: WalWrite) {
        let through = self.engine.on_written(write);
        self.queue(Input::Synced { through });
    }

    /// Takes a partition out of service, so that its corrupt tree can be replaced. The caller then polls
    /// [`Engine::settle`] after each tick, and must not drop any keys until that returns the partition.
    pub fn suspend(&mut self, partition: Partition) {
        self.engine.suspend(partition);
        self.queue(Input::Suspended(partition));
    }

    /// Puts a settled partition back into service, with the Merkle tree of its remaining keys. If `is_missing`, the
    /// shard first restores it from the other replicas.
    pub fn resume(&mut self, partition: Partition, merkle_tree: MerkleTree, is_missing: bool) {
        self.engine.resume(partition, merkle_tree);
        self.queue(Input::Resumed { partition, is_missing });
    }

    /// Fails a group commit. The shard accepts no more writes, and switches to the actor id `actor`.
    pub fn on_write_failed(&mut self, actor: ActorId) {
        self.engine.on_write_failed();
        self.queue(Input::WalFailed { actor });
    }
}
