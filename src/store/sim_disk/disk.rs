//! A simulated disk for WAL segments. A crash preserves all fsynced data and a random subset of the rest.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Rng;
use crate::wal::segment::SpareSegment;
use crate::wal::{SegmentFile, SegmentId, WalWrite};

/// Sector size in bytes. A write can be torn between sectors, but never within one.
const SECTOR: usize = 512;

/// The segment files of one node.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    durable: BTreeMap<SegmentId, Vec<u8>>,
    /// Writes in flight, in order.
    pending: Vec<PendingWrite>,
    /// Files whose deletion is not durable yet.
    removed: Vec<SegmentId>,
}

#[derive(Clone, Debug)]
struct PendingWrite {
    segment: SegmentId,
    offset: usize,
    bytes: Vec<u8>,
}

impl SimDisk {
    /// Starts a write, which becomes durable at [`SimDisk::sync`]. If the disk crashes first, a random subset of its
    /// sectors survives.
    pub fn write(&mut self, write: &WalWrite) {
        let offset = usize::try_from(write.offset).expect("a segment fits in memory");
        self.start_write(write.segment, offset, write.bytes.clone());
    }

    /// Starts creating a zero-filled segment.
    pub fn create_segment(&mut self, spare: SpareSegment) {
        let bytes = usize::try_from(spare.bytes).expect("a segment fits in memory");
        self.start_write(spare.id, 0, vec![0; bytes]);
    }

    /// Starts deleting a segment. If the disk crashes before [`SimDisk::sync`], the file may still exist.
    pub fn remove_segment(&mut self, segment: SegmentId) {
        self.removed.push(segment);
    }

    /// Completes all writes and deletions in flight, like an fsync of every file and of their directory.
    pub fn sync(&mut self) {
        for segment in self.removed.drain(..) {
            self.durable.remove(&segment);
        }
        for pending in std::mem::take(&mut self.pending) {
            let file = self.durable.entry(pending.segment).or_default();
            write_at(file, pending.offset, &pending.bytes);
        }
    }

    /// Completes the writes in flight to one segment.
    pub fn sync_segment(&mut self, segment: SegmentId) {
        for pending in self.pending.extract_if(.., |pending| pending.segment == segment) {
            let file = self.durable.entry(pending.segment).or_default();
            write_at(file, pending.offset, &pending.bytes);
        }
    }

    /// Simulates a power failure. Any subset of the sectors of each write in flight may survive. A new file may be
    /// truncated or missing.
    pub fn crash(&mut self, rng: &mut Rng) {
        for pending in std::mem::take(&mut self.pending) {
            self.apply_torn_write(&pending, rng);
        }
        for segment in self.removed.drain(..) {
            if rng.percent(50) {
                self.durable.remove(&segment);
            }
        }
    }

    /// Fails the write in flight to a segment, tearing it as a crash would.
    pub fn fail(&mut self, segment: SegmentId, rng: &mut Rng) {
        let failed: Vec<_> = self.pending.extract_if(.., |pending| pending.segment == segment).collect();
        for pending in &failed {
            self.apply_torn_write(pending, rng);
        }
    }

    /// Flips one bit of a file.
    pub fn flip_bit(&mut self, segment: SegmentId, bit: usize) {
        let file = self.durable.get_mut(&segment).expect("the file exists");
        file[bit / 8] ^= 1 << (bit % 8);
    }

    /// Returns all files, as recovery would find them.
    pub fn files(&self) -> Vec<SegmentFile> {
        let file = |(id, bytes): (&SegmentId, &Vec<u8>)| SegmentFile { id: *id, bytes: Bytes::copy_from_slice(bytes) };
        self.durable.iter().map(file).collect()
    }

    fn apply_torn_write(&mut self, pending: &PendingWrite, rng: &mut Rng) {
        let percent_kept = [0, 100, 50, 90, 10][rng.below(5)];
        match self.durable.get_mut(&pending.segment) {
            Some(file) => {
                for (index, sector) in pending.bytes.chunks(SECTOR).enumerate() {
                    if rng.percent(percent_kept) {
                        write_at(file, pending.offset + index * SECTOR, sector);
                    }
                }
            }
            None if rng.percent(percent_kept) => {
                let length = rng.below(pending.bytes.len() / SECTOR + 1) * SECTOR;
                self.durable.insert(pending.segment, pending.bytes[..length].to_vec());
            }
            None => {}
        }
    }

    fn start_write(&mut self, segment: SegmentId, offset: usize, bytes: Vec<u8>) {
        self.pending.push(PendingWrite { segment, offset, bytes });
    }
}

fn write_at(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    file.resize(file.len().max(end), 0);
    file[offset..end].copy_from_slice(bytes);
}
