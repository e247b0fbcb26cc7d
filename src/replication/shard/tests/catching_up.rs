//! Bringing a replica up to date gives way to requests, and reads do not wait for that replica.

use super::*;
use crate::ids::PeerRequestId;
use crate::io::LoadSample;
use crate::limits::LOCAL_HINTS_IN_FLIGHT;
use crate::peer::Traffic;
use crate::ring::ReplicationConfig;

/// The time in which the throttle adjusts its rate once.
const ROUND_TRIP: Duration = Duration::from_millis(100);

const FAST: LoadSample = LoadSample {
    background_bytes: 0,
    cpu_time: Duration::ZERO,
    replies: 1_000,
    slow: 0,
    is_disk_behind: false,
    is_store_full: false,
    is_out_of_space: false,
    is_disk_full: false,
    pauses_transfers: false,
};
const SLOW: LoadSample = LoadSample { slow: 100, ..FAST };

/// One of three replicas, which has hints for `node-c`.
struct Source {
    shard: Shard,
    now: Instant,
    /// The versions of every key.
    versions: Arc<VersionSet>,
    /// The hints that have been sent and not acknowledged.
    in_flight: Vec<PeerRequestId>,
    /// The nodes that reads have asked, in order.
    asked: Vec<NodeId>,
}

impl Source {
    fn new(hints: usize) -> Source {
        let [view, _, behind] = View::three_nodes(ReplicationConfig { n: 3, r: 2, w: 2 });
        let hint = Hint { target: behind.me, counted: false };
        let hints = (0..hints).map(|i| (key(&format!("missed {i}")), hint)).collect();
        let config = ShardConfig { hints, ..ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(2), view) };
        let mut writer = Harness::new();
        writer.write(put("a", "1"));
        Source {
            shard: Shard::new(Instant(0), config),
            now: Instant(0),
            versions: Arc::clone(&writer.durable[&key("a")]),
            in_flight: Vec::new(),
            asked: Vec::new(),
        }
    }

    fn feed(&mut self, input: Input) {
        let mut effects = Effects::new();
        let now = Now { instant: self.now, wall: WallTime(0) };
        self.shard.handle(now, input, &mut Uncached::default(), &mut effects);
        for effect in effects {
            match effect {
                Effect::Load { load, .. } => {
                    self.feed(Input::Loaded { load, result: Ok(Some(Arc::clone(&self.versions))) });
                }
                Effect::PeerRequest { id, traffic: Traffic::Hint, .. } => self.in_flight.push(id),
                Effect::PeerRequest { to, id, request: PeerRequest::Fetch(_), .. } => {
                    self.asked.push(to);
                    self.feed(Input::PeerResponse { request: id, response: Ok(PeerResponse::DigestMatch) });
                }
                _ => {}
            }
        }
    }

    /// Delivers hints for as long as the throttle needs to cross its range, and returns how many are then in flight.
    fn settle(&mut self, sample: LoadSample, is_target_saturated: bool) -> usize {
        for _ in 0..40 {
            self.now = self.now + ROUND_TRIP;
            self.feed(Input::LoadSample(sample));
            for request in std::mem::take(&mut self.in_flight) {
                if is_target_saturated {
                    self.feed(Input::PeerSaturated(request));
                }
                self.feed(Input::PeerResponse { request, response: Ok(PeerResponse::Stored) });
            }
            self.feed(Input::Tick);
        }
        self.in_flight.len()
    }

    /// Reads keys of many partitions, and returns the nodes that a read asked first.
    fn read(&mut self) -> BTreeSet<NodeId> {
        let mut first = BTreeSet::new();
        for i in 0..30 {
            let request = Request::Get(Get::new(key(&i.to_string())));
            let arrival = Arrival::fresh(self.now, DEFAULT_TIMEOUT);
            self.feed(Input::Request { id: RequestId(i), tenant: Tenant::SOLE, request, arrival });
            first.insert(std::mem::take(&mut self.asked)[0]);
        }
        first
    }
}

#[test]
fn few_hints_are_in_flight_while_requests_are_slow() {
    let mut source = Source::new(10_000);
    let in_flight = [FAST, SLOW, FAST].map(|sample| source.settle(sample, false));
    assert_eq!(in_flight, [LOCAL_HINTS_IN_FLIGHT, LOCAL_HINTS_IN_FLIGHT / 4, LOCAL_HINTS_IN_FLIGHT]);
}

#[test]
fn few_hints_are_in_flight_while_their_target_is_saturated() {
    let mut source = Source::new(10_000);
    let in_flight = [true, false].map(|is_saturated| source.settle(FAST, is_saturated));
    assert_eq!(in_flight, [LOCAL_HINTS_IN_FLIGHT / 4, LOCAL_HINTS_IN_FLIGHT]);
}

#[test]
fn reads_avoid_a_replica_that_has_missed_writes() {
    let [current, behind] = ["node-b", "node-c"].map(NodeId::from_name);
    assert_eq!(Source::new(0).read(), [current, behind].into());
    assert_eq!(Source::new(1).read(), [current].into());
}

#[test]
fn read_repair_spares_a_store_that_rejects_writes() {
    for is_store_full in [false, true] {
        let Source { mut shard, now, versions, .. } = Source::new(0);
        shard.state.throttle.on_load_sample(now, LoadSample { is_store_full, ..FAST });
        shard.state.merge_in_background(key("a"), versions);
        assert_eq!(shard.state.busy_versions(&key("a")).is_some(), !is_store_full);
    }
}
