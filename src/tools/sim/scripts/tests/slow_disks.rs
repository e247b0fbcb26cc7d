//! One slow disk delays no write beyond the failover time, whatever the size of the values and the node that is asked.

use std::time::Duration;

use sloop_wire::types::{Instant, WallTime};

use super::repair::cluster;
use crate::scripts::interpreter::{CLIENTS, Script};
use crate::scripts::parser::request;

/// The failover time in docs/concepts/linearizable.md.
const FAILOVER_TIME: Duration = Duration::from_secs(4);

/// The simulated store is small, so a value of this size takes a group commit of its own, and 20 fill its queue.
const LONG_KIB: usize = 100;

const THINK_TIME: Duration = Duration::from_millis(400);

/// A client that keeps overwriting one key. Like a Redis connection, it repeats a failed write at the same node.
struct Writer {
    key: String,
    kib: usize,
    /// When its current write was first sent, or when the next one is due.
    due_at: Instant,
    has_sent: bool,
}

/// Runs writers of these prefixes and value sizes through all nodes. From the second second on, the fsyncs of the
/// first `slow` nodes take up to `delay`. Returns the longest time until a write succeeded.
fn slowest_write(script: &mut Script, kinds: &[(&str, usize)], slow: usize, delay: Duration) -> Duration {
    let (started_at, nodes) = (script.world.cluster.env.now, script.world.cluster.nodes.len());
    let mut writers = Vec::from_iter((0..CLIENTS).map(|client| {
        let (prefix, kib) = kinds[client / nodes % kinds.len()];
        let due_at = started_at + THINK_TIME * client as u32 / CLIENTS as u32;
        Writer { key: format!("{prefix}{client}"), kib, due_at, has_sent: false }
    }));
    let (world, mut slowest, mut writes) = (&mut script.world, Duration::ZERO, 0);
    while world.cluster.env.now.since(started_at) < Duration::from_secs(9) {
        let now = world.cluster.env.now;
        if now.since(started_at) >= Duration::from_secs(1) {
            for node in &mut world.cluster.nodes[..slow] {
                node.store.fsync_delay = delay;
            }
        }
        for (client, writer) in writers.iter_mut().enumerate() {
            slowest = slowest.max(now.since(writer.due_at));
            if now < writer.due_at || world.clients.is_waiting(client) {
                continue;
            }
            if std::mem::take(&mut writer.has_sent) {
                let start = format!(" c{client} reply: ");
                let reply = world.cluster.env.trace.lines().iter().rev().find_map(|line| line.split_once(&start));
                if reply.expect("the client has a reply").1.starts_with("written") {
                    writer.due_at = now + THINK_TIME;
                    continue;
                }
            }
            writes += 1;
            let command = format!("put {} {writes} kib={} ms=60000", writer.key, writer.kib);
            let command = command.replace(" kib=0", "");
            let put = request(&Vec::from_iter(command.split(' ')), None, WallTime::default(), world.cluster.env.ring());
            world.clients.send(client, client % nodes, put, &mut world.cluster.env);
            writer.has_sent = true;
        }
        assert!(world.run(Duration::from_millis(20)), "{:?}", world.cluster.env.checker.violation);
    }
    slowest
}

#[test]
fn one_slow_disk_delays_no_write_beyond_the_failover_time() {
    for (settings, kinds) in [
        ("nodes=3", &[("=k", LONG_KIB)][..]),
        ("nodes=3", &[("k", LONG_KIB), ("k", 0)]),
        ("nodes=3", &[("k", LONG_KIB), ("=k", 0)]),
        ("nodes=5", &[("=k", LONG_KIB), ("k", LONG_KIB), ("=k", 0)]),
    ] {
        let slowest = slowest_write(&mut cluster(settings), kinds, 1, Duration::from_millis(900));
        assert!(slowest < FAILOVER_TIME, "{settings}, {kinds:?}: {slowest:?}");
    }
}

#[test]
fn equally_slow_disks_keep_serving() {
    let slowest = slowest_write(&mut cluster("nodes=3"), &[("=k", 0), ("k", 0)], 3, Duration::from_millis(700));
    assert!(slowest < FAILOVER_TIME, "{slowest:?}");
}
