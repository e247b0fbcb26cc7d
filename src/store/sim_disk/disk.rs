//! A simulated disk. A crash keeps everything that was synced, and random parts of the rest.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Rng;
use crate::wal::segment::SpareSegment;
use crate::wal::{SegmentFile, SegmentId, WalWrite};

/// Size of a sector in bytes. A write can be torn between sectors, never within one.
const SECTOR: usize = 512;

/// The segment files of one node.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    durable: BTreeMap<SegmentId, Vec<u8>>,
    /// Writes in flight, in order.
    pending: Vec<Pending>,
}

#[derive(Clone, Debug)]
struct Pending {
    segment: SegmentId,
    offset: usize,
    bytes: Vec<u8>,
}

impl SimDisk {
    /// Begins a write. It is durable after [`SimDisk::sync`]. A crash before that leaves random parts of it.
    pub fn write(&mut self, write: &WalWrite) {
        let offset = usize::try_from(write.offset).expect("a segment fits in memory");
        self.put(write.segment, offset, write.bytes.clone());
    }

    /// Begins to create a segment.
    pub fn create_segment(&mut self, spare: SpareSegment) {
        let bytes = usize::try_from(spare.bytes).expect("a segment fits in memory");
        self.put(spare.id, 0, vec![0; bytes]);
    }

    /// Ends all writes in flight.
    pub fn sync(&mut self) {
        for pending in std::mem::take(&mut self.pending) {
            let file = self.durable.entry(pending.segment).or_default();
            put_at(file, pending.offset, &pending.bytes);
        }
    }

    /// Ends the writes in flight to one segment.
    pub fn sync_segment(&mut self, segment: SegmentId) {
        for pending in self.pending.extract_if(.., |pending| pending.segment == segment) {
            let file = self.durable.entry(pending.segment).or_default();
            put_at(file, pending.offset, &pending.bytes);
        }
    }

    /// Simulates a power failure. Of each write in flight, any sectors may be on the disk. A new file may have any
    /// number of sectors, or be missing.
    pub fn crash(&mut self, rng: &mut Rng) {
        for pending in std::mem::take(&mut self.pending) {
            self.tear(&pending, rng);
        }
    }

    /// Fails the write in flight to this segment, which leaves the same as a crash.
    pub fn fail(&mut self, segment: SegmentId, rng: &mut Rng) {
        let pending = std::mem::take(&mut self.pending);
        let (failed, others) = pending.into_iter().partition(|pending| pending.segment == segment);
        self.pending = others;
        let failed: Vec<Pending> = failed;
        failed.iter().for_each(|pending| self.tear(pending, rng));
    }

    /// Flips one bit of a file.
    pub fn flip_bit(&mut self, segment: SegmentId, bit: usize) {
        let file = self.durable.get_mut(&segment).expect("the file exists");
        file[bit / 8] ^= 1 << (bit % 8);
    }

    /// Returns all files, as a start finds them.
    pub fn files(&self) -> Vec<SegmentFile> {
        let file = |(id, bytes): (&SegmentId, &Vec<u8>)| SegmentFile { id: *id, bytes: Bytes::copy_from_slice(bytes) };
        self.durable.iter().map(file).collect()
    }

    fn tear(&mut self, pending: &Pending, rng: &mut Rng) {
        let kept = [0, 100, 50, 90, 10][rng.below(5)];
        match self.durable.get_mut(&pending.segment) {
            Some(file) => {
                for (at, sector) in pending.bytes.chunks(SECTOR).enumerate() {
                    if rng.percent(kept) {
                        put_at(file, pending.offset + at * SECTOR, sector);
                    }
                }
            }
            None if rng.percent(kept) => {
                let length = rng.below(pending.bytes.len() / SECTOR + 1) * SECTOR;
                self.durable.insert(pending.segment, pending.bytes[..length].to_vec());
            }
            None => {}
        }
    }

    fn put(&mut self, segment: SegmentId, offset: usize, bytes: Vec<u8>) {
        self.pending.push(Pending { segment, offset, bytes });
    }
}

fn put_at(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    file.resize(file.len().max(end), 0);
    file[offset..end].copy_from_slice(bytes);
}
