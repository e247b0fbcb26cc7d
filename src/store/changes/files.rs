//! The files that hold a change log, and a simulation of them.

use std::collections::BTreeMap;

use sloop_replication::changes::SegmentName;

/// A directory of append-only files. Every method may block, and fails with a message for the operator.
pub trait SegmentFiles {
    /// Returns the names of all files, in any order.
    fn list(&mut self) -> Result<Vec<SegmentName>, String>;

    /// Returns up to `max_bytes` from `offset`. It returns less only at the end of the file, and nothing if the file
    /// is missing.
    fn read(&mut self, name: SegmentName, offset: u64, max_bytes: usize) -> Result<Vec<u8>, String>;

    /// Creates a file with these bytes. It is durable afterwards, and so is its name.
    fn create(&mut self, name: SegmentName, bytes: &[u8]) -> Result<(), String>;

    /// Appends to the file that was created last.
    fn append(&mut self, name: SegmentName, bytes: &[u8]) -> Result<(), String>;

    /// Makes the contents of a file durable.
    fn sync(&mut self, name: SegmentName) -> Result<(), String>;

    /// Deletes a file.
    fn remove(&mut self, name: SegmentName) -> Result<(), String>;

    /// Makes the deletions durable.
    fn sync_removals(&mut self) -> Result<(), String>;
}

/// Files in memory, for tests and the simulator.
#[derive(Clone, Debug, Default)]
pub struct SimFiles {
    /// The contents of each file, and how many of its bytes are durable.
    pub files: BTreeMap<SegmentName, (Vec<u8>, usize)>,
    /// Whether all modifications fail.
    pub is_failing: bool,
    /// Whether all reads fail.
    pub is_unreadable: bool,
}

impl SimFiles {
    /// Simulates a power failure. Given the number of a file's unsynced bytes, `survivors` returns how many remain.
    pub fn crash(&mut self, mut survivors: impl FnMut(usize) -> usize) {
        for (bytes, synced) in self.files.values_mut() {
            *synced += survivors(bytes.len() - *synced);
            bytes.truncate(*synced);
        }
    }

    fn check_writable(&self) -> Result<(), String> {
        if self.is_failing { Err("the disk has failed".to_owned()) } else { Ok(()) }
    }

    fn file(&mut self, name: SegmentName) -> Result<&mut (Vec<u8>, usize), String> {
        self.files.get_mut(&name).ok_or_else(|| format!("{name:?} is missing"))
    }
}

impl SegmentFiles for SimFiles {
    fn list(&mut self) -> Result<Vec<SegmentName>, String> {
        Ok(self.files.keys().copied().collect())
    }

    fn read(&mut self, name: SegmentName, offset: u64, max_bytes: usize) -> Result<Vec<u8>, String> {
        if self.is_unreadable {
            return Err("the disk does not respond".to_owned());
        }
        let rest = self.files.get(&name).and_then(|(bytes, _)| bytes.get(offset as usize..)).unwrap_or_default();
        Ok(rest[..rest.len().min(max_bytes)].to_vec())
    }

    fn create(&mut self, name: SegmentName, bytes: &[u8]) -> Result<(), String> {
        self.check_writable()?;
        self.files.insert(name, (bytes.to_vec(), bytes.len()));
        Ok(())
    }

    fn append(&mut self, name: SegmentName, bytes: &[u8]) -> Result<(), String> {
        self.check_writable()?;
        self.file(name)?.0.extend_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self, name: SegmentName) -> Result<(), String> {
        self.check_writable()?;
        let (bytes, synced) = self.file(name)?;
        *synced = bytes.len();
        Ok(())
    }

    fn remove(&mut self, name: SegmentName) -> Result<(), String> {
        self.check_writable()?;
        self.files.remove(&name);
        Ok(())
    }

    fn sync_removals(&mut self) -> Result<(), String> {
        self.check_writable()
    }
}
