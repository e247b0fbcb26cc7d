//! Looks after the LSM tree, on a thread of its own: compacts it, frees the disk space of deleted keys, and reads
//! everything again from time to time, to find damage while the other copies are good.
//!
//! Deleted data stays on the disk until compaction reaches it, and compaction works where much is written. If
//! partitions moved to other nodes, nothing is written there any more, and the data would stay for ever. So this thread
//! rewrites the tree, while store threads continue to read and flush.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::Builder;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Instant;
use tokio::sync::watch;

use super::priority::{COMPACTION, be_nice};
use super::scrub::{Found, Scrub, Scrubbed};
use crate::clock::Clock;
use crate::entropy;
use crate::storage::data_dir::corruption::{Corruption, remove_corrupt_tree};
use crate::storage::lsm::{Lsm, LsmError, MAX_MAJOR_COMPACTION_BYTES, VerifiedPartition};

/// Time between two checks of how much is deleted data. Each check reads the Merkle trees of all partitions, 2 MiB.
const RECLAIM_PERIOD: Duration = Duration::from_secs(60);

/// After a rewrite, the thread waits for this many times its duration before the next one. So a store whose space does
/// not come back costs a twentieth of the disk's time.
const RECLAIM_PAUSES: u32 = 20;

/// Time between two checks of the disk space and of the need for compaction. A flush also triggers one.
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// Delay before a compaction that found no room is tried again.
const NO_ROOM_BACKOFF: Duration = Duration::from_secs(10);

/// Time that a stop waits for a rewrite. fjall cannot cancel it; the end of the process does, and nothing is lost.
const STOP_MAX: Duration = Duration::from_secs(5);

/// What other threads tell the maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// An operator wants a scrub now.
    Scrub,
    /// Sets of this partition cannot be read.
    Unreadable(Partition),
    /// A flush has added a table to the tree.
    Flushed,
    /// The Merkle tree of this partition may not match its sets.
    CheckTree(Partition),
    /// The data of this partition was lost to damage, and is here again.
    Restored(Partition),
    Stop,
}

/// What is known of the LSM tree.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StoreHealth {
    /// Whether a part of the tree is damaged. A restart of the node repairs the tree.
    pub is_damaged: bool,
    /// Partitions of which some sets cannot be read, as far as this is known.
    pub unreadable: BTreeSet<Partition>,
    /// Partitions that a repair has left out, and that are not copied from other owners yet.
    pub missing: BTreeSet<Partition>,
    /// The scrub in progress, or the last one.
    pub scrub: Scrubbed,
    /// Bytes that all scrubs have read since the start.
    pub scrubbed_bytes: u64,
}

pub struct Parts {
    pub lsm: Lsm,
    pub ring: Ring,
    pub clock: Clock,
    pub folder: PathBuf,
    pub damage: Corruption,
    /// Time between two scrubs; `None` for never.
    pub scrub_interval: Option<Duration>,
    /// Whether clients do not wait for too long. Otherwise, work that can wait does.
    pub is_calm: Box<dyn Fn() -> bool + Send>,
    /// Tells the core of a partition about a fault in it.
    pub on_fault: Box<dyn Fn(Partition, PartitionFault) + Send>,
}

#[derive(Debug)]
pub enum PartitionFault {
    Unreadable,
    /// The Merkle tree is not that of the sets.
    WrongTree(Box<VerifiedPartition>),
}

pub struct Maintenance {
    pub orders: flume::Sender<Order>,
    pub health: watch::Receiver<StoreHealth>,
    ended: flume::Receiver<std::convert::Infallible>,
}

impl Maintenance {
    pub fn start(parts: Parts) -> std::io::Result<Maintenance> {
        let (orders, ordered) = flume::unbounded();
        let (end, ended) = flume::bounded(1);
        let known = StoreHealth {
            is_damaged: parts.damage.needs_salvage,
            missing: parts.damage.missing.clone(),
            ..StoreHealth::default()
        };
        let (shown, health) = watch::channel(known.clone());
        let work = move || {
            be_nice(COMPACTION);
            let now = parts.clock.instant();
            let scrub = Scrub::new(now, parts.scrub_interval, entropy::word());
            let keeper = Keeper {
                parts,
                scrub,
                known,
                shown,
                reclaim_at: now + RECLAIM_PERIOD,
                poll_at: now,
                compact_at: now,
                relieve_at: now,
                may_have_garbage: true,
                is_full: false,
                damaged_file: None,
            };
            keeper.work(&ordered);
            drop(end);
        };
        Builder::new().name("maintenance".to_owned()).spawn(work)?;
        Ok(Maintenance { orders, health, ended })
    }

    /// Ends the thread, and what it does if that is soon over.
    pub fn stop(self) {
        // A thread that has ended needs no order.
        let _ = self.orders.send(Order::Stop);
        if self.ended.recv_timeout(STOP_MAX) == Err(flume::RecvTimeoutError::Timeout) {
            tracing::warn!("the store is still being read or rewritten: the process does not wait for that");
        }
    }
}

struct Keeper {
    parts: Parts,
    scrub: Scrub,
    known: StoreHealth,
    shown: watch::Sender<StoreHealth>,
    reclaim_at: Instant,
    /// When this thread next checks the disk space and the need for compaction.
    poll_at: Instant,
    /// The end of the backoff after a failed compaction.
    compact_at: Instant,
    /// The earliest time for the next rewrite of a tree that is short of space.
    relieve_at: Instant,
    /// Whether anything was flushed since the last such rewrite.
    may_have_garbage: bool,
    /// Whether the disk was full at the last check.
    is_full: bool,
    /// A damaged file of the LSM tree. The tree is rewritten without this file once `is_calm` allows it.
    damaged_file: Option<PathBuf>,
}

impl Keeper {
    fn work(mut self, orders: &flume::Receiver<Order>) {
        loop {
            let next = self.scrub.next_at.map_or(self.reclaim_at, |next| next.min(self.reclaim_at));
            let next = next.min(self.poll_at);
            match orders.recv_timeout(next.since(self.parts.clock.instant())) {
                Ok(Order::Stop) | Err(flume::RecvTimeoutError::Disconnected) => return,
                Ok(order) => {
                    self.on_order(order);
                    self.poll();
                }
                Err(flume::RecvTimeoutError::Timeout) => self.on_time(),
            }
            self.shown.send_if_modified(|shown| {
                let is_new = *shown != self.known;
                shown.clone_from(&self.known);
                is_new
            });
        }
    }

    fn on_order(&mut self, order: Order) {
        let Parts { lsm, ring, clock, .. } = &self.parts;
        match order {
            Order::Flushed => {
                self.may_have_garbage = true;
                self.poll_at = clock.instant();
            }
            Order::Scrub => {
                self.scrub.begin(clock.now(), lsm.files(), *ring, true);
                self.known.scrub = self.scrub.scrubbed.clone();
            }
            Order::CheckTree(partition) => {
                let found = self.scrub.check(partition, lsm, *ring);
                self.on_found(found);
            }
            Order::Unreadable(partition) => self.on_unreadable(partition),
            Order::Restored(partition) => self.on_restored(partition),
            Order::Stop => {}
        }
    }

    /// Checks the disk space and takes a step of compaction, if that is due.
    fn poll(&mut self) {
        if self.poll_at <= self.parts.clock.instant() {
            self.parts.lsm.clean_up();
            self.log_fullness();
            self.relieve();
            let pause = if self.compact() { Duration::ZERO } else { POLL_PERIOD };
            self.poll_at = self.parts.clock.instant() + pause;
        }
    }

    fn on_time(&mut self) {
        let now = self.parts.clock.instant();
        self.poll();
        if self.scrub.next_at.is_some_and(|next| next <= now) {
            self.scrub_some();
        }
        if self.reclaim_at <= now {
            self.rewrite();
            if !self.known.is_damaged
                && (self.parts.is_calm)()
                && let Err(error) = self.reclaim_if_worth_it()
            {
                tracing::error!(%error, "cannot free the disk space of deleted keys: retrying later");
            }
            let took = self.parts.clock.instant().since(now);
            self.reclaim_at = now + RECLAIM_PERIOD.max(took * RECLAIM_PAUSES);
        }
    }

    fn log_fullness(&mut self) {
        let (directory, is_full) = (self.parts.folder.display(), self.parts.lsm.space().headroom() == 0);
        match (std::mem::replace(&mut self.is_full, is_full), is_full) {
            (false, true) => {
                self.relieve_at = self.parts.clock.instant();
                tracing::error!(%directory, "the disk is full except for the reserve: the node rejects puts until you \
                                             delete keys or free some space");
            }
            (true, false) => tracing::info!(%directory, "the disk has room again: the node accepts puts"),
            _ => {}
        }
    }

    /// Rewrites the tree if space is short. Once the disk is almost full, this takes priority over request latency.
    fn relieve(&mut self) {
        let Parts { lsm, clock, is_calm, .. } = &self.parts;
        let begun = clock.instant();
        if !self.may_have_garbage || begun < self.relieve_at || !lsm.is_short_of_space() {
            return;
        }
        // Garbage also enlarges the reserve, so waiting for a calm moment any longer would soon stop puts.
        let is_urgent = lsm.space().headroom() <= lsm.size().bytes_on_disk / 16;
        let is_cheap = (is_urgent || is_calm())
            && !lsm.should_stall_flushes()
            && lsm.size().bytes_on_disk <= MAX_MAJOR_COMPACTION_BYTES;
        if !self.is_full && (self.known.is_damaged || !is_cheap) {
            return;
        }
        let result = self.reclaim();
        let ended = clock.instant();
        self.may_have_garbage = result.is_err();
        let pause = match result {
            Ok(()) if self.is_full => ended.since(begun),
            Ok(()) => ended.since(begun) * RECLAIM_PAUSES,
            Err(error) => self.on_compaction_failed(&error),
        };
        self.relieve_at = ended + pause;
    }

    /// Takes a step of compaction if one is due, and returns whether it did. In a damaged tree, only the steps that
    /// read a damaged block fail.
    fn compact(&mut self) -> bool {
        if self.parts.clock.instant() < self.compact_at {
            return false;
        }
        self.parts.lsm.compact().unwrap_or_else(|error| {
            self.compact_at = self.parts.clock.instant() + self.on_compaction_failed(&error);
            false
        })
    }

    /// Reports the error, and returns how long to back off.
    fn on_compaction_failed(&mut self, error: &LsmError) -> Duration {
        if error.is_corruption() {
            if !self.known.is_damaged {
                self.on_damage();
                // The scrub finds the partitions that are affected.
                self.on_order(Order::Scrub);
            }
            return RECLAIM_PERIOD;
        }
        let backoff = if error.is_disk_full() { NO_ROOM_BACKOFF } else { RECLAIM_PERIOD };
        tracing::error!(%error, ?backoff, "compaction fails, so deletes free no space and reads get slower: retrying");
        backoff
    }

    fn reclaim_if_worth_it(&self) -> Result<(), LsmError> {
        let lsm = &self.parts.lsm;
        // Flushes wait for compaction then, and compaction waits for this.
        if lsm.should_stall_flushes()
            || MAX_MAJOR_COMPACTION_BYTES < lsm.size().bytes_on_disk
            || !lsm.needs_major_compaction()?
        {
            return Ok(());
        }
        self.reclaim()
    }

    fn reclaim(&self) -> Result<(), LsmError> {
        let lsm = &self.parts.lsm;
        let before = lsm.size().bytes_on_disk;
        lsm.major_compact()?;
        let after = lsm.size().bytes_on_disk;
        if after < before - before / 100 {
            tracing::info!(before, after, "freed the disk space of deleted keys");
        }
        Ok(())
    }

    /// Reads the next file or partition of the scrub.
    fn scrub_some(&mut self) {
        let Parts { lsm, ring, clock, is_calm, .. } = &self.parts;
        let found = self.scrub.step(clock.now(), lsm, *ring);
        self.scrub.rest(clock.now(), is_calm());
        self.on_found(found);
    }

    fn on_found(&mut self, found: Found) {
        self.known.scrubbed_bytes += found.bytes();
        match found {
            Found::DamagedFile { path, .. } => {
                tracing::error!(path = %path.display(), "a file of the store is damaged");
                self.damaged_file = Some(path);
                self.rewrite();
            }
            Found::Unreadable(partition) => self.on_unreadable(partition),
            Found::WrongTree(partition, checked) => {
                (self.parts.on_fault)(partition, PartitionFault::WrongTree(checked));
            }
            Found::Sound(_) => {}
        }
        self.known.scrub = self.scrub.scrubbed.clone();
    }

    /// If only the index of a damaged file is damaged, the tree can be rewritten without a loss. Compaction waits for
    /// the rewrite, and flushes wait for compaction once level 0 is deep. So the rewrite starts only if
    /// `is_calm` allows it.
    fn rewrite(&mut self) {
        let Parts { lsm, is_calm, .. } = &self.parts;
        if self.known.is_damaged || !is_calm() || lsm.should_stall_flushes() {
            return;
        }
        let Some(path) = self.damaged_file.take() else { return };
        if MAX_MAJOR_COMPACTION_BYTES < lsm.size().bytes_on_disk {
            return self.on_damage();
        }
        match lsm.major_compact() {
            Ok(()) if !path.exists() => tracing::info!("rewrote the store without the damaged file: no data is lost"),
            Ok(()) => self.on_damage(),
            Err(error) if error.is_disk_full() => {
                tracing::error!(%error, "cannot rewrite the store without the damaged file: retrying later");
                self.damaged_file = Some(path);
            }
            Err(error) => {
                tracing::debug!(%error, "the store cannot be rewritten");
                self.on_damage();
            }
        }
    }

    fn on_unreadable(&mut self, partition: Partition) {
        if self.known.unreadable.insert(partition) {
            tracing::error!(%partition, "some keys of a partition cannot be read: other owners serve them, and take \
                                         all writes of the partition");
            (self.parts.on_fault)(partition, PartitionFault::Unreadable);
            self.on_damage();
        }
    }

    fn on_damage(&mut self) {
        if std::mem::replace(&mut self.known.is_damaged, true) {
            return;
        }
        tracing::error!(
            "the store is damaged: restart the node. It then leaves out what is damaged, and copies that from the \
             other owners"
        );
        self.write_damage();
    }

    fn on_restored(&mut self, partition: Partition) {
        if !self.known.missing.remove(&partition) {
            return;
        }
        self.write_damage();
        if self.known.missing.is_empty() {
            tracing::info!("all partitions that were damaged are copied from the other owners");
            if let Err(error) = remove_corrupt_tree(&self.parts.folder) {
                tracing::warn!(%error, "the damaged store takes disk space: remove it by hand");
            }
        }
    }

    fn write_damage(&self) {
        let StoreHealth { is_damaged, missing, .. } = &self.known;
        let damage = Corruption { needs_salvage: *is_damaged, missing: missing.clone() };
        if let Err(error) = damage.write(&self.parts.folder) {
            tracing::error!(%error, "cannot note the damage: the next start does not know of it");
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_store::memtable::flush::Flush;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn a_flush_that_waits_for_compaction_gets_it() {
        let folder = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(folder.path(), 1024 * 1024).unwrap();
        while !lsm.should_stall_flushes() {
            let mut flush = Flush::default();
            flush.close_logs_before(1);
            lsm.write_flush(&flush, || {}).unwrap();
        }
        let clock = Clock::start();
        let parts = Parts {
            lsm: lsm.clone(),
            ring: Ring::new(16),
            clock,
            folder: folder.path().to_owned(),
            damage: Corruption::default(),
            scrub_interval: None,
            is_calm: Box::new(|| true),
            on_fault: Box::new(|_, _| {}),
        };
        let maintenance = Maintenance::start(parts).unwrap();
        let end = clock.instant() + LIMIT;
        while lsm.should_stall_flushes() {
            assert!(clock.instant() < end, "nobody compacts");
            std::thread::yield_now();
        }
        maintenance.stop();
    }
}
