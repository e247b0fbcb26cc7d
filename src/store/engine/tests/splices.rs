use super::*;
use crate::fixtures::{patched, register, spliced};

/// The writes of one key, each of which but the first is a splice.
struct Writer {
    engine: Engine,
    shard: TestShard,
    counter: u64,
}

impl Writer {
    fn new() -> Writer {
        let (mut engine, mut shard) = setup();
        let first = register(1, "value");
        write(&mut engine, shard.append("=k", merge("=k", None, first.clone(), first)));
        Writer { engine, shard, counter: 1 }
    }

    /// Starts the next write. Also returns whether it logs a splice.
    fn start(&mut self) -> (WalWrite, bool) {
        self.counter += 1;
        let mutation = spliced("=k", &register(self.counter - 1, "value"), &register(self.counter, "value"));
        self.engine.append(self.shard.append("=k", mutation));
        let write = self.engine.next_write(|| SegmentSalt(7)).unwrap();
        (write, self.engine.writing().1[0].splice().is_some())
    }

    fn logs_splice(&mut self) -> bool {
        let (write, is_spliced) = self.start();
        self.engine.on_written(write);
        is_spliced
    }
}

#[test]
fn first_write_after_a_flush_is_logged_whole() {
    let mut writer = Writer::new();
    assert!(writer.logs_splice());
    flush_all(&mut writer.engine);
    assert_eq!([writer.logs_splice(), writer.logs_splice()], [false, true]);
}

#[test]
fn flush_waits_for_a_splice_in_flight_but_not_for_the_next() {
    let mut writer = Writer::new();
    let (write, is_spliced) = writer.start();
    writer.engine.checkpoint();
    assert!(is_spliced && writer.engine.next_flush(NOW).is_none());
    writer.engine.on_written(write);

    let (_write, is_spliced) = writer.start();
    assert!(!is_spliced && writer.engine.next_flush(NOW).is_some());
}

#[test]
fn splice_counts_a_fraction_of_its_value_towards_a_flush() {
    let (mut engine, mut shard) = setup();
    let text: &str = "v".repeat(8 * 1024).leak();
    let first = register(1, text);
    write(&mut engine, shard.append("=k", merge("=k", None, first.clone(), first)));
    let before = engine.stats().log_bytes;
    write(&mut engine, shard.append("=k", spliced("=k", &register(1, text), &register(2, text))));
    assert_eq!(engine.stats().log_bytes - before, engine.stats().batch_bytes as u64 + 256);
}

#[test]
fn patch_after_a_delta_is_logged_whole() {
    for is_same_write in [false, true] {
        let (mut engine, mut shard) = setup();
        let first = patched(&VersionSet::default(), 1, "large", 1_000);
        let concurrent = patched(&VersionSet::default(), 2, "other", 1);
        let joined = Arc::new(first.join(&concurrent));
        let second = patched(&joined, 1, "small", 1);
        let third = patched(&second, 1, "small", 2);
        write(&mut engine, shard.append("k", merge("k", None, first.clone(), first.clone())));
        let delta = shard.append("k", merge("k", Some(&first), concurrent, joined.clone()));
        if is_same_write {
            engine.append(delta);
        } else {
            write(&mut engine, delta);
        }
        for (base, next, is_spliced) in [(&joined, &second, false), (&second, &third, true)] {
            engine.append(shard.append("k", spliced("k", base, next)));
            let write = engine.next_write(|| SegmentSalt(7)).unwrap();
            assert_eq!(engine.writing().1.last().unwrap().splice().is_some(), is_spliced);
            engine.on_written(write);
        }
    }
}
