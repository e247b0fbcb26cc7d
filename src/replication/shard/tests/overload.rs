//! Admission control, with a disk that makes a fixed number of records durable per tick.

use sloop_wire::message::{FieldChange, Patch};

use super::*;
use crate::admission::{MIN_WINDOW, TARGET_LATENCY};
use crate::causality::Supersedes;
use crate::ids::TicketId;

const TICK: Duration = Duration::from_millis(10);
const RECORDS_PER_TICK: usize = 10;

impl Harness {
    /// Offers puts of new keys for some ticks, and returns their outcomes so far.
    fn offer(&mut self, ticks: usize, puts_per_tick: usize) -> Vec<Outcome> {
        for _ in 0..ticks {
            for _ in 0..puts_per_tick {
                self.request(put(&self.requests.to_string(), "v"));
            }
            self.advance(TICK);
            let mut unsynced = self.wal.split_off(self.wal.len().min(RECORDS_PER_TICK));
            self.sync();
            unsynced.append(&mut self.wal);
            self.wal = unsynced;
            self.effects.clear();
        }
        std::mem::take(&mut self.replies).into_values().collect()
    }

    /// Sends a write, and returns whether it has reached the WAL.
    fn starts(&mut self, request: Request) -> bool {
        let records = self.wal.len();
        self.request(request);
        self.wal.len() > records
    }
}

#[test]
fn excess_load_is_rejected_before_it_is_written() {
    let mut harness = Harness::new();
    let outcomes = harness.offer(800, 5 * RECORDS_PER_TICK);
    assert_eq!(outcomes.iter().flatten().count(), 800 * RECORDS_PER_TICK, "the disk never idles");
    assert!(outcomes.iter().all(|outcome| outcome.is_ok() || *outcome == Err(ServerError::overloaded(Refusal::Queue))));
    assert!(TICK * (harness.wal.len() / RECORDS_PER_TICK) as u32 <= 2 * TARGET_LATENCY);

    harness.offer(200, 0);
    assert_eq!(harness.shard.table_entries(), 0);
}

#[test]
fn shard_says_in_advance_which_requests_its_queue_refuses() {
    let mut harness = Harness::new();
    harness.offer(800, 5 * RECORDS_PER_TICK);
    let mut refusals = 0;
    for _ in 0..5 * RECORDS_PER_TICK {
        let request = put(&harness.requests.to_string(), "v");
        let (now, trees) = (harness.now, MerkleTrees::default());
        let arrival = Arrival::new(now, &request, Duration::ZERO);
        let is_full = harness.shard.is_queue_full(now, &trees, harness.tenant, &request, &arrival);
        let id = harness.request(request);
        assert_eq!(harness.replies.remove(&id), is_full.then(|| Err(ServerError::overloaded(Refusal::Queue))));
        refusals += usize::from(is_full);
    }
    assert!((1..5 * RECORDS_PER_TICK).contains(&refusals), "{refusals}");
}

#[test]
fn lasting_overload_keeps_the_queue_short_but_a_later_burst_may_fill_it() {
    let mut harness = Harness::new();
    harness.offer(800, 5 * RECORDS_PER_TICK);
    let served_in_time = RECORDS_PER_TICK * (DEFAULT_TIMEOUT / 4).div_duration_f64(TICK) as usize;
    assert!((1..served_in_time).contains(&harness.shard.admission.queued()), "{}", harness.shard.admission.queued());

    harness.offer(200, 0);
    assert!(harness.offer(1, 2 * served_in_time).iter().all(Result::is_ok));
}

#[test]
fn window_grows_only_while_replies_are_fast() {
    let batches = |fsync_time| {
        let mut harness = Harness::new();
        for n in 0..2_000 {
            harness.request(put(&n.to_string(), "v"));
        }
        for _ in 0..4 {
            harness.advance(fsync_time);
            harness.sync();
        }
        harness.wal.len() as u64
    };
    assert_eq!(batches(Duration::ZERO), 16 * MIN_WINDOW);
    assert!(batches(4 * TARGET_LATENCY) < 2 * MIN_WINDOW);
}

#[test]
fn flood_of_writes_delays_neither_reads_nor_other_tenants() {
    let mut harness = Harness::new();
    harness.offer(10, 100);
    assert!(!harness.starts(put("a", "v")));
    harness.get("a");
    harness.tenant = Tenant::named("other");
    assert!(harness.starts(put("b", "v")));
}

#[test]
fn hot_key_does_not_hold_up_other_keys() {
    let mut harness = Harness::new();
    for _ in 0..2_000 {
        harness.request(put("hot", "v"));
    }
    let other = harness.request(put("cold", "v"));
    harness.sync();
    harness.sync();
    assert!(harness.outcome(other).is_ok() && harness.shard.stats().requests_queued > 1_000);
}

#[test]
fn withdrawn_write_leaves_the_queue() {
    let mut harness = Harness::new();
    harness.offer(1, 100);
    let id = harness.request(put("a", "v"));
    harness.feed(Input::Withdraw(id));
    assert_eq!(harness.outcome(id), Err(ServerError::overloaded(Refusal::Queue)));
}

#[test]
fn write_waits_for_a_full_store_but_not_for_a_hung_one() {
    let mut harness = Harness::new();
    harness.is_store_full = true;
    let waiting = harness.request(put("a", "v"));
    harness.is_store_full = false;
    harness.advance(TICK);
    harness.sync();
    assert!(harness.outcome(waiting).is_ok());

    harness.is_store_full = true;
    let rejected = harness.request(put("b", "v"));
    harness.advance(DEFAULT_TIMEOUT / 2);
    assert_eq!(harness.outcome(rejected), Err(ServerError::overloaded(Refusal::DiskBacklog)));
    assert_eq!(harness.call(put("c", "v")), Err(ServerError::overloaded(Refusal::DiskBacklog)));
}

#[test]
fn patches_of_a_large_key_wait_for_the_store_as_puts_do() {
    let mut harness = Harness::new();
    let patch = |name: &str, bytes| {
        let change = FieldChange::Set(Value::new(vec![0; bytes]).unwrap());
        Request::Patch(Patch::new(Key::new("k").unwrap(), vec![(name.into(), change)]))
    };
    harness.write(patch("large", 600_000));
    harness.stalled_loads = Some(Vec::new());
    let waiting = ["a", "b", "c", "d", "e"].map(|name| harness.request(patch(name, 1)));
    harness.is_store_full = true;
    harness.finish_loads();
    assert!(harness.wal.is_empty());

    harness.is_store_full = false;
    harness.feed(Input::Timers);
    assert!((1..waiting.len()).contains(&harness.wal.len()), "the store must get a chance to push back");
    for _ in waiting {
        harness.sync();
    }
    assert!(waiting.into_iter().all(|id| harness.outcome(id).is_ok()));
}

#[test]
fn merges_that_have_waited_for_their_key_are_not_all_logged_at_once() {
    let mut harness = Harness::new();
    harness.stalled_loads = Some(Vec::new());
    let mut versions = VersionSet::default();
    for counter in 1..=5 {
        let write = crate::causality::Write::for_test(Value::new(vec![0; 600_000]).ok(), Supersedes::All);
        versions = versions.create(Dot { actor: ActorId(9), counter }, write).unwrap().versions;
        harness
            .receive_with_ticket(TicketId(counter), PeerRequest::merge(&key("k"), &Arc::new(versions.clone()), None));
    }
    harness.is_store_full = true;
    harness.finish_loads();
    assert!(harness.wal.is_empty());

    harness.is_store_full = false;
    harness.feed(Input::Timers);
    assert!((1..5).contains(&harness.wal.len()), "the store must get a chance to push back");
    for _ in 0..5 {
        harness.sync();
    }
    assert_eq!(*harness.durable[&key("k")], versions);
}
