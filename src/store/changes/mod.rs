//! A node's change log: the names of the keys that its shards have changed (docs/internals/changes.md).
//!
//! The log is a chain of segments, each of which names the end of the previous one. It is synced before each flush, and
//! until then the WAL has the same keys. After a crash, [`ChangeLog::recover`] appends those that the log has lost.
//!
//! Only reads fail. After any other error the log is *discarded* and starts again, and a read from an earlier position
//! says that it is lost. That also happens if the store has flushed records that the log lacks.

mod format;
mod commit;
mod files;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use sloop_replication::changes::{LogBlock, LogPage, LogPosition, LogQuery, SegmentName};
use sloop_wire::types::{Key, WallTime};

pub use self::commit::CommitKeys;
pub use self::files::{SegmentFiles, SimFiles};
use self::format::{Header, Keys, MAX_HEADER_BYTES, Marks, get_block, get_header, put_block, put_header, put_key};
use crate::positions::FlushedPositions;
use crate::wal::Replay;

/// A block ends once its keys have this size. Pages consist of whole blocks.
const BLOCK_BYTES: usize = 4 * 1024;

/// Size of one read from a file. It exceeds the largest block: [`BLOCK_BYTES`], one key of maximum length, and marks
/// for thousands of cores.
const READ_BYTES: usize = 64 * 1024;

/// A read of the log ends after this many bytes, even if no key has had its prefix.
const MAX_SCAN_BYTES: usize = 1024 * 1024;

/// The log is synced once it has grown by this much, which bounds the fsync that a flush waits for.
const SYNC_BYTES: u64 = 1024 * 1024;

/// Size at which a segment ends. Recovery reads the last one.
const MAX_SEGMENT_BYTES: u64 = 16 * 1024 * 1024;

/// The size that the log may have even on a full disk, so that a consumer that keeps up receives the deletes.
const MIN_LOG_BYTES: u64 = 1024 * 1024;

/// A segment ends once it covers this fraction of the retention, or of the space that the log may use.
const SEGMENTS_PER_LOG: u32 = 8;

/// Interval between two decisions on the size of the log, in which the space that it has freed gets measured.
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between the attempts to start a log that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the first segment after a discard continues. No read starts there.
const NOWHERE: LogPosition = LogPosition { segment: SegmentName { boot: 0, index: u64::MAX }, offset: 0 };

/// The change log of one node, for one boot.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog<F> {
    /// The files of the segments.
    pub files: F,
    /// The chain of segments, oldest first. It is empty while the log has failed.
    segments: VecDeque<Segment>,
    /// The segment that this boot has last created, or tried to.
    newest: SegmentName,
    /// How far the log has the keys of each WAL, counting those that are still in memory.
    marks: Marks,
    /// The marks, keys and time of the next block.
    block_marks: Marks,
    block_keys: Vec<u8>,
    block_time: WallTime,
    /// Whole blocks that have not been written yet.
    unwritten: Vec<u8>,
    unsynced_bytes: u64,
    /// The last reading of the wall clock, and the one at which the log was last started.
    now: WallTime,
    started_at: WallTime,
    /// The size that the log may have, or 0 until it is known, and when that was decided.
    max_bytes: u64,
    limited_at: WallTime,
    /// Why the log was last discarded, until [`ChangeLog::take_failure`] reports it.
    failure: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct Segment {
    header: Header,
    /// The position of the first block.
    start: LogPosition,
    /// The size of the valid part of the file.
    bytes: u64,
    /// Whether this boot has appended keys.
    has_keys: bool,
}

impl Segment {
    fn end(&self) -> LogPosition {
        LogPosition { offset: self.bytes, ..self.start }
    }
}

impl<F: SegmentFiles + Default> ChangeLog<F> {
    /// Returns the files, and leaves a log without any.
    pub fn take_files(&mut self) -> F {
        std::mem::take(self).files
    }
}

impl<F: SegmentFiles> ChangeLog<F> {
    /// Opens the log for the boot with this number, which has not flushed anything beyond `flushed` yet. The caller
    /// passes the replayed records to [`ChangeLog::recover`], and calls [`ChangeLog::sync`] before it flushes them.
    pub fn open(files: F, boot: u64, flushed: &FlushedPositions, now: WallTime) -> ChangeLog<F> {
        let mut log = ChangeLog {
            files,
            segments: VecDeque::new(),
            newest: SegmentName { boot, index: 0 },
            marks: Marks::new(),
            block_marks: Marks::new(),
            block_keys: Vec::new(),
            block_time: now,
            unwritten: Vec::new(),
            unsynced_bytes: 0,
            now,
            started_at: now,
            max_bytes: 0,
            limited_at: now,
            failure: None,
        };
        let loaded = log.load().and_then(|()| log.check_marks(flushed));
        for (core, position) in &flushed.by_shard {
            let mark = log.marks.entry(*core).or_default();
            *mark = (*mark).max(*position);
        }
        if let Err(reason) = loaded {
            log.discard(reason);
        }
        let start = if boot == 1 { LogPosition::default() } else { NOWHERE };
        log.start_segment(log.segments.back().map_or(start, Segment::end));
        log
    }

    /// Finds the longest chain that ends in the newest segment, and deletes the other files.
    fn load(&mut self) -> Result<(), String> {
        let mut names = self.files.list()?;
        names.sort_unstable();
        self.newest = names.last().map_or(self.newest, |last| self.newest.max(*last));
        for &name in names.iter().rev() {
            let start = LogPosition { segment: name, offset: 0 };
            let end = self.segments.front().map(|next| next.header.previous);
            // A crash may leave the newest file without its header, and then nothing refers to it.
            match get_header(&self.files.read(name, 0, MAX_HEADER_BYTES)?, start) {
                Some((header, size)) if end.is_none_or(|end| end.segment == name) => {
                    let start = LogPosition { offset: size as u64, ..start };
                    let bytes = end.map_or(start.offset, |end| end.offset.max(start.offset));
                    self.segments.push_front(Segment { header, start, bytes, has_keys: false });
                }
                _ => self.files.remove(name)?,
            }
        }
        let Some(last) = self.segments.back_mut() else { return Ok(()) };
        let bytes = self.files.read(last.start.segment, 0, usize::MAX)?;
        while let Some((block, size)) = bytes.get(last.bytes as usize..).and_then(|rest| get_block(rest, last.end())) {
            self.marks.extend(block.marks);
            last.bytes += size as u64;
        }
        self.files.sync(last.start.segment)
    }

    /// Checks that the WAL still has the records that the log lacks.
    fn check_marks(&self, flushed: &FlushedPositions) -> Result<(), String> {
        let Some(last) = self.segments.back() else { return Ok(()) };
        let is_logged = |(core, &(boot, lsn))| {
            self.marks.get(core) >= Some(&(boot, lsn)) || (lsn.0 == 0 && boot == last.start.segment.boot)
        };
        if flushed.by_shard.iter().all(is_logged) { Ok(()) } else { Err("it lacks the latest writes".to_owned()) }
    }

    /// Appends the keys of the replayed records that the log does not have.
    pub fn recover(&mut self, replay: &Replay) {
        for (log, records) in &replay.logs {
            for record in records {
                if self.marks.get(&log.core) < Some(&(log.start, record.raw.lsn)) {
                    self.append(&CommitKeys::of_record(*log, record, self.now));
                }
            }
        }
        self.write();
    }

    /// Adds the keys of a commit, which must be readable by now. The commits of a core must come in order.
    pub fn append(&mut self, commit: &CommitKeys) {
        self.block_time = commit.time;
        for key in Keys::new(&commit.keys) {
            if self.block_keys.len() >= BLOCK_BYTES {
                self.finish_block();
            }
            put_key(&mut self.block_keys, key);
        }
        self.marks.insert(commit.log.core, (commit.log.start, commit.through));
        self.block_marks.insert(commit.log.core, (commit.log.start, commit.through));
    }

    fn finish_block(&mut self) {
        if let Some(last) = self.segments.back_mut() {
            let start = LogPosition { offset: last.bytes + self.unwritten.len() as u64, ..last.start };
            put_block(&mut self.unwritten, start, self.block_time, &self.block_marks, &self.block_keys);
            last.has_keys |= !self.block_keys.is_empty();
        }
        self.block_marks.clear();
        self.block_keys.clear();
    }

    /// Writes the appended keys to the file.
    fn write(&mut self) {
        if !self.block_keys.is_empty() {
            self.finish_block();
        }
        let Some(last) = self.segments.back_mut().filter(|_| !self.unwritten.is_empty()) else { return };
        let bytes = std::mem::take(&mut self.unwritten);
        last.bytes += bytes.len() as u64;
        self.unsynced_bytes += bytes.len() as u64;
        if let Err(reason) = self.files.append(last.start.segment, &bytes) {
            self.discard(reason);
        }
    }

    /// Makes everything durable that has been appended.
    pub fn sync(&mut self) {
        if !self.block_marks.is_empty() {
            self.finish_block();
        }
        self.write();
        if let Some(last) = self.segments.back()
            && std::mem::take(&mut self.unsynced_bytes) > 0
            && let Err(reason) = self.files.sync(last.start.segment)
        {
            self.discard(reason);
        }
    }

    /// Deletes the log, because it lacks keys or cannot be written. [`ChangeLog::maintain`] starts a new one.
    pub fn discard(&mut self, reason: String) {
        self.segments.clear();
        self.unwritten.clear();
        self.failure = Some(reason);
        for name in self.files.list().unwrap_or_default() {
            // A file that stays is not part of the next chain.
            let _ = self.files.remove(name);
        }
    }

    /// Like [`ChangeLog::discard`], and returns whether the log is certain to stay away after a crash.
    pub fn discard_durably(&mut self, reason: String) -> bool {
        self.discard(reason);
        self.files.list().is_ok_and(|names| names.is_empty()) && self.files.sync_removals().is_ok()
    }

    /// Returns why the log was discarded, if that has happened since the last call.
    pub fn take_failure(&mut self) -> Option<String> {
        self.failure.take()
    }

    /// Creates the next segment. Everything before it must be durable.
    fn start_segment(&mut self, previous: LogPosition) {
        self.newest.index = self.newest.index.saturating_add(1);
        self.started_at = self.now;
        self.block_marks.clear();
        self.block_keys.clear();
        let header = Header { created_at: self.now, previous };
        let mut bytes = Vec::new();
        put_header(&mut bytes, LogPosition { segment: self.newest, offset: 0 }, header);
        let start = LogPosition { segment: self.newest, offset: bytes.len() as u64 };
        put_block(&mut bytes, start, self.block_time, &self.marks, &[]);
        match self.files.create(self.newest, &bytes) {
            Ok(()) => self.segments.push_back(Segment { header, start, bytes: bytes.len() as u64, has_keys: false }),
            Err(reason) => self.discard(reason),
        }
    }

    /// Writes the appended keys, starts a new segment if one is due, and deletes those that are older than `retention`.
    /// It also deletes segments while the log is larger than `free_bytes`, the space that is left for puts.
    pub fn maintain(&mut self, now: WallTime, retention: Duration, free_bytes: u64) {
        self.now = now;
        self.write();
        let age = |time: WallTime| Duration::from_millis(now.0.abs_diff(time.0));
        if self.max_bytes == 0 || age(self.limited_at) >= LIMIT_INTERVAL {
            self.max_bytes = (self.bytes().saturating_add(free_bytes) / 2).max(MIN_LOG_BYTES);
            self.limited_at = now;
        }
        let max_bytes = self.max_bytes;
        let Some(last) = self.segments.back() else {
            if age(self.started_at) >= RETRY_DELAY {
                self.start_segment(NOWHERE);
            }
            return;
        };
        let is_full = last.bytes >= MAX_SEGMENT_BYTES.min(max_bytes / u64::from(SEGMENTS_PER_LOG))
            || (last.has_keys && age(last.header.created_at) >= retention / SEGMENTS_PER_LOG);
        if is_full || self.unsynced_bytes >= SYNC_BYTES {
            self.sync();
        }
        if is_full && let Some(last) = self.segments.back() {
            self.start_segment(last.end());
        }
        while let Some(next) = self.segments.get(1)
            && (Duration::from_millis(now.0.saturating_sub(next.header.created_at.0)) > retention
                || self.bytes() > max_bytes)
        {
            let name = self.segments[0].start.segment;
            self.segments.pop_front();
            if let Err(reason) = self.files.remove(name) {
                self.discard(reason);
            }
        }
    }

    /// Returns the size of all segments, in bytes.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the time since which the log has all changes, or `None` while it has failed.
    pub fn complete_since(&self) -> Option<WallTime> {
        Some(self.segments.front()?.header.created_at)
    }

    /// Returns the keys that follow a position, including all that have been appended.
    ///
    /// # Errors
    /// Fails if a file cannot be read. That may pass, so the keys do not count as lost.
    pub fn read(&mut self, query: &LogQuery) -> Result<LogPage, String> {
        self.write();
        let Some(end) = self.segments.back().map(Segment::end) else {
            // The next segment does not continue this position.
            let start = LogPosition { segment: self.newest, offset: u64::MAX };
            return Ok(LogPage { is_lost: true, start, ..LogPage::default() });
        };
        let from = query.from.unwrap_or(end);
        let mut index = self.segments.partition_point(|segment| segment.start.segment < from.segment);
        let mut page = LogPage { start: from, ..LogPage::default() };
        match self.segments.get(index) {
            // A crash may have cut off the segment before this position. The next one has those keys again.
            Some(segment) if segment.start.segment == from.segment => {
                page.start.offset = from.offset.clamp(segment.start.offset, segment.bytes);
            }
            Some(segment) => {
                let previous = segment.header.previous;
                page.is_lost = previous.segment != from.segment || from.offset < previous.offset;
                page.start = segment.start;
            }
            None => return Ok(LogPage { is_lost: true, start: end, ..page }),
        }
        let mut position = page.start;
        let mut key_bytes = 0;
        let mut scanned_bytes = 0;
        let mut last_time = None;
        while position < end && scanned_bytes < MAX_SCAN_BYTES && key_bytes <= query.max_bytes as usize {
            let segment = self.segments[index];
            if position == segment.end() {
                index += 1;
                position = self.segments[index].start;
                continue;
            }
            let max_bytes = READ_BYTES.min((segment.bytes - position.offset) as usize);
            let bytes = self.files.read(position.segment, position.offset, max_bytes)?;
            let mut rest = &bytes[..];
            let chunk_start = position;
            while key_bytes <= query.max_bytes as usize
                && let Some((block, size)) = get_block(rest, position)
            {
                rest = &rest[size..];
                position.offset += size as u64;
                let matching = block.keys.filter(|key| key.starts_with(&query.prefix));
                let keys: Vec<Key> = matching.filter_map(|key| Key::new(key).ok()).collect();
                key_bytes += keys.iter().map(|key| 2 + key.as_bytes().len()).sum::<usize>();
                last_time = Some(block.time);
                if !keys.is_empty() {
                    page.blocks.push(LogBlock { time: block.time, end: position, keys });
                }
            }
            if position == chunk_start {
                page.is_lost = true;
                position = segment.end();
            }
            scanned_bytes += max_bytes;
        }
        if page.blocks.last().map_or(page.start, |last| last.end) != position {
            page.blocks.push(LogBlock { time: last_time.unwrap_or_default(), end: position, keys: Vec::new() });
        }
        let has_more = position < end;
        Ok(LogPage { has_more, end: has_more.then_some(end), ..page })
    }
}
