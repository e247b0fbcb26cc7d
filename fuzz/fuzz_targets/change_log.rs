//! Runs a change log through arbitrary appends, crashes and corruption. A reader must get every durable key, or be told
//! that it has lost some.
#![cfg_attr(fuzzing, no_main)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_fuzz::fuzz_target;
use sloop_replication::causality::VersionSet;
use sloop_replication::changes::{LogPosition, LogQuery};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Mutation};
use sloop_store::FlushedPositions;
use sloop_store::changes::{ChangeLog, CommitKeys, SimFiles};
use sloop_wire::types::{CoreId, Key, WallTime};

struct Node {
    log: ChangeLog<SimFiles>,
    boot: u64,
    lsn: u64,
    flushed: FlushedPositions,
    now: WallTime,
    position: LogPosition,
    /// The keys that the reader has not seen: those that are flushed, and the others.
    unread: [BTreeSet<Key>; 2],
}

impl Node {
    fn write(&mut self, padding: u8) {
        self.lsn += 1;
        let key = Key::new(format!("{}-{}{}", self.boot, self.lsn, "x".repeat(4 * usize::from(padding)))).unwrap();
        let versions = Arc::new(VersionSet::default());
        let mutation = Mutation::merge(&key, None, Arc::clone(&versions), versions);
        let append = Append { lsn: Lsn(self.lsn), key: key.clone(), mutation };
        let log = LogId { start: self.boot, core: CoreId(0) };
        self.log.append(&CommitKeys::of_appends(log, &[append], self.now));
        self.unread[1].insert(key);
    }

    fn flush(&mut self) {
        self.log.sync();
        self.flushed.by_shard.insert(CoreId(0), (self.boot, Lsn(self.lsn)));
        let [flushed, others] = &mut self.unread;
        flushed.append(others);
    }

    /// Cuts the power. The unflushed writes count as lost, because there is no WAL to replay.
    fn crash(&mut self, survivors: u8) {
        self.log.files.crash(|unsynced| unsynced * usize::from(survivors) / 255);
        self.boot += 1;
        self.lsn = 0;
        self.unread[1].clear();
        self.log = ChangeLog::open(self.log.take_files(), self.boot, &self.flushed, self.now);
    }

    fn corrupt(&mut self, file: u8, offset: u8) {
        let count = self.log.files.files.len().max(1);
        if let Some((bytes, _)) = self.log.files.files.values_mut().nth(usize::from(file) % count) {
            let index = (bytes.len() - 1) * usize::from(offset) / 255;
            bytes[index] = bytes[index].wrapping_add(1);
        }
    }

    fn read(&mut self, max_bytes: u8) {
        let query = LogQuery { prefix: Bytes::new(), from: Some(self.position), max_bytes: max_bytes.into() };
        let page = self.log.read(&query).expect("the files are in memory");
        self.position = page.blocks.last().map_or(page.start, |block| block.end);
        for unread in &mut self.unread {
            for key in page.blocks.iter().flat_map(|block| &block.keys) {
                unread.remove(key);
            }
            if page.is_lost {
                unread.clear();
            }
            assert!(page.has_more || unread.is_empty(), "the reader has missed {unread:?}");
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let flushed = FlushedPositions::default();
    let mut node = Node {
        log: ChangeLog::open(SimFiles::default(), 1, &flushed, WallTime(0)),
        boot: 1,
        lsn: 0,
        flushed,
        now: WallTime(0),
        position: LogPosition::default(),
        unread: Default::default(),
    };
    for &[step, argument] in data.as_chunks().0 {
        match step % 8 {
            0 => node.write(argument),
            1 => node.flush(),
            2 => node.crash(argument),
            3 => node.corrupt(step / 8, argument),
            4 => node.read(argument),
            5 => node.log.files.is_failing = argument == 0,
            6 => {
                node.now.0 += 100 * u64::from(argument);
                node.log.maintain(node.now, Duration::from_secs(60), u64::from(step) << 16);
            }
            _ => {
                let from = LogPosition { offset: argument.into(), ..node.position };
                let _ = node.log.read(&LogQuery { prefix: Bytes::new(), from: Some(from), max_bytes: u32::MAX });
            }
        }
    }
});
