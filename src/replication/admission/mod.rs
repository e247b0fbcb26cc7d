//! Admission control: a shard starts only as many client requests as it can finish in time.
//!
//! Requests that wait for the same resources form a *flow*, and each flow has a window of requests in flight. By
//! Little's law, a window of throughput × [`TARGET_LATENCY`] keeps the latency at that target, wherever the bottleneck
//! is. The window is therefore the number of requests that the flow has finished within the last target latency, plus
//! a constant. This is the rule of FAST TCP (Wei et al., 2006): the window doubles with each round trip while replies
//! are fast, and flows that share a bottleneck converge to equal shares of it.
//!
//! Further requests wait in their flow's queue, where they cost no CPU time. They are rejected once they have used a
//! quarter of their time, so a request that starts has enough left to finish. A queue in which that happens holds more
//! than a burst. Until it is empty again, it takes only the requests that it will start in time, and rejects the others
//! at once.
//!
//! Requests from peers are not subject to a window, because their sender has admitted the request that they serve.

pub(crate) mod capacity;
pub(crate) mod write_stall;
pub mod queueing_delay;

use std::collections::VecDeque;
use std::time::Duration;

use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::types::{Instant, Key, NodeId};

use crate::collections::table::Table;
use crate::ids::RequestId;
use crate::io::arrival::Arrival;
use crate::io::tenant::Tenant;
use crate::limits::MIN_LARGE_SET_BYTES;
use crate::merkle::MerkleTrees;
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// The latency at which a window stops growing, not counting round trips to distant nodes. It is several times the
/// fsync of a hard disk, and well below the delays after which nodes fail over.
pub const TARGET_LATENCY: Duration = Duration::from_millis(50);

/// The window of a flow that has finished nothing recently, for each [`TARGET_LATENCY`] that its requests may take.
pub const MIN_WINDOW: u64 = 32;

/// A large value counts as this many requests towards the minimum window. Writing it may take as many times as long.
const LARGE_VALUE_FACTOR: u32 = 8;

/// A read that takes this many times its target shrinks the minimum window. Unlike writes, reads gain little from being
/// batched.
const SLOW_READ_FACTOR: u32 = 10;

/// Approximate memory of a request without its value, in bytes.
pub const REQUEST_BYTES: usize = 1_024;

/// Queued requests are counted by key in this many buckets.
const KEY_BUCKETS: usize = 256;

/// A key is hot if its bucket has this many queued requests more than twice the average.
const HOT_KEY_REQUESTS: usize = 32;

/// The fixed-point scale of [`Flow::finished`].
const SCALE: u64 = 1_024;

/// Returns the memory that a request is charged, in bytes. A large value keeps its reservation at its port instead.
#[inline]
pub fn request_charge(request: &Request) -> usize {
    let part_bytes = match request {
        Request::Group(group) if group.is_pipeline => size_of_val(&group.requests[..]),
        _ => 0,
    };
    REQUEST_BYTES + part_bytes + request.value_bytes().min(MIN_LARGE_SET_BYTES)
}

/// Returns the delay after which the sender of an ordinary write moves on to another node, or else the timeout.
#[inline]
fn max_start_delay(request: &Request) -> Duration {
    let is_ordinary_write = request.is_write() && request.key().is_some_and(|key| !key.is_linearizable());
    match request.options().send_time {
        Some(sent) if is_ordinary_write && sent.max_delay_ms > 0 => Duration::from_millis(sent.max_delay_ms.into()),
        _ => request.timeout(),
    }
}

/// Returns how long a request may wait in its flow's queue.
#[inline]
fn max_wait(now: Instant, request: &Request, arrival: &Arrival) -> Duration {
    (arrival.deadline.since(now) / 4).min(max_start_delay(request))
}

/// What the requests of a flow have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct FlowId {
    tenant: Tenant,
    /// The node that is expected to coordinate them.
    coordinator: NodeId,
    kind: Kind,
    quorum: u8,
    is_linearizable: bool,
    is_large: bool,
    has_hot_key: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Read,
    Write,
    /// A request that waits for its key or for a majority. Its latency says nothing about the load, so only memory
    /// limits these.
    Waiter,
}

#[derive(Debug, Default)]
struct Flow {
    in_flight: u64,
    /// Number of finished requests, which decays exponentially with the time constant `target`.
    finished: u64,
    last_finished_at: Instant,
    /// The target latency and minimum window of the latest request.
    target: Duration,
    min_window: u64,
    /// By how much slow reads have shrunk the minimum window.
    penalty: u64,
    queue: VecDeque<Queued>,
    /// Whether a request has expired in the queue since it was last empty.
    is_overloaded: bool,
    /// Memory of the queued requests, or of the waiters in flight.
    bytes: usize,
}

#[derive(Debug)]
struct Queued {
    id: RequestId,
    request: Box<Request>,
    arrival: Arrival,
    queued_at: Instant,
    expires_at: Instant,
}

#[derive(Debug)]
struct Started {
    flow: FlowId,
    at: Instant,
    bytes: usize,
}

/// A request's flow and limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Class {
    flow: FlowId,
    target: Duration,
    min_window: u64,
    /// The memory to charge while the request is in flight.
    bytes: usize,
}

/// The windows and queues of one shard.
#[derive(Debug)]
pub(crate) struct Admission {
    flows: Table<FlowId, Flow>,
    in_flight: Table<RequestId, Started>,
    /// The flows that may be able to start a queued request.
    ready: Vec<FlowId>,
    totals: QueueTotals,
    max_bytes: usize,
    pub(crate) min_window: u64,
    last_tick: Instant,
}

/// The totals of all flows.
#[derive(Debug)]
struct QueueTotals {
    bytes: usize,
    queued: usize,
    queued_by_key: [usize; KEY_BUCKETS],
    /// The requests that have left their queue without starting.
    rejected: Vec<RequestId>,
}

impl Admission {
    /// Creates the state for a shard whose queues may hold `max_bytes` together.
    pub(crate) fn new(seed: u64, max_bytes: usize) -> Admission {
        Admission {
            flows: Table::new(seed),
            in_flight: Table::new(seed),
            ready: Vec::new(),
            totals: QueueTotals { bytes: 0, queued: 0, queued_by_key: [0; KEY_BUCKETS], rejected: Vec::new() },
            max_bytes,
            min_window: MIN_WINDOW,
            last_tick: Instant::default(),
        }
    }

    /// Returns the number of requests that are waiting to start.
    pub(crate) fn queued(&self) -> usize {
        self.totals.queued
    }

    /// Returns the number of requests that have a slot in a window.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Assigns a request for `key` to a flow.
    #[inline]
    pub(crate) fn classify(
        &self,
        state: &ShardState,
        trees: &MerkleTrees,
        tenant: Tenant,
        key: &Key,
        request: &Request,
    ) -> Class {
        let kind = match request {
            _ if !request.is_write() => Kind::Read,
            _ if request.may_wait() => Kind::Waiter,
            _ => Kind::Write,
        };
        let partition = state.ring.partition(key);
        let is_large = if kind == Kind::Read {
            // Only the partition's average size is known before the value has been read.
            let summary = trees.summary(partition);
            summary.bytes > summary.keys.saturating_mul(MIN_LARGE_SET_BYTES as u64)
        } else {
            request.value_bytes() >= MIN_LARGE_SET_BYTES
        };
        let is_linearizable = key.is_linearizable();
        let mut coordinator = state.view.me;
        if (is_linearizable && kind != Kind::Read) || !state.is_replica(partition) {
            let mut replicas = state.view.layout.replicas(partition);
            coordinator =
                replicas.find(|node| state.verdict(partition, *node) < Verdict::Silent).unwrap_or(coordinator);
        }
        let options = request.options();
        let mut target = TARGET_LATENCY;
        let mut min_window = self.min_window;
        if state.has_distant_members {
            target += 2 * if is_linearizable {
                state.network_time(coordinator) + state.write_network_time(coordinator, partition)
            } else {
                state.forward_network_time(coordinator, partition, request)
            };
            min_window = min_window * micros(target) / micros(TARGET_LATENCY);
        }
        if is_large {
            target += if kind == Kind::Read { Duration::ZERO } else { TARGET_LATENCY * LARGE_VALUE_FACTOR };
            min_window = min_window.div_ceil(LARGE_VALUE_FACTOR.into());
        }
        let has_hot_key =
            self.totals.queued_by_key[bucket_of(key)] >= HOT_KEY_REQUESTS + 2 * self.totals.queued / KEY_BUCKETS;
        Class {
            flow: FlowId { tenant, coordinator, kind, quorum: options.quorum, is_linearizable, is_large, has_hot_key },
            target: target.min(options.timeout() / 4),
            min_window,
            bytes: if kind == Kind::Waiter { request_charge(request) } else { 0 },
        }
    }

    /// Returns whether a request may start now. If not, the caller passes it to [`Admission::enqueue`].
    #[inline]
    pub(crate) fn admits(&self, class: &Class) -> bool {
        if self.in_flight.is_empty() {
            return true;
        }
        self.flows.get(&class.flow).is_none_or(|flow| match class.flow.kind {
            Kind::Waiter => self.has_memory_for(flow),
            _ => flow.queue.is_empty() && flow.has_room(),
        })
    }

    /// A flow may hold as much memory as is still free, so there is always some left for the next one.
    fn has_memory_for(&self, flow: &Flow) -> bool {
        flow.bytes + self.totals.bytes < self.max_bytes
    }

    /// Counts a request that has started against its window, until [`Admission::on_reply`].
    pub(crate) fn on_started(&mut self, now: Instant, id: RequestId, class: &Class) {
        let flow = self.flows.get_or_default(class.flow);
        flow.target = class.target;
        flow.min_window = class.min_window;
        flow.in_flight += 1;
        flow.bytes += class.bytes;
        self.totals.bytes += class.bytes;
        self.in_flight.insert(id, Started { flow: class.flow, at: now, bytes: class.bytes });
    }

    /// Returns whether a request's flow has the memory to queue it, and would start it in time.
    #[inline]
    pub(crate) fn may_queue(&self, now: Instant, class: &Class, request: &Request, arrival: &Arrival) -> bool {
        let has_room = |flow: &Flow| self.has_memory_for(flow) && flow.has_time(max_wait(now, request, arrival));
        self.flows.get(&class.flow).is_some_and(has_room)
    }

    /// Queues a request, or rejects it unless it [may be queued](Admission::may_queue).
    pub(crate) fn enqueue(&mut self, now: Instant, id: RequestId, class: &Class, request: Request, arrival: Arrival) {
        if !self.may_queue(now, class, &request, &arrival) {
            return self.totals.rejected.push(id);
        }
        let flow = self.flows.get_or_default(class.flow);
        flow.target = class.target;
        flow.bytes += self.totals.add(&request);
        flow.is_overloaded &= !flow.queue.is_empty();
        let expires_at = now + max_wait(now, &request, &arrival);
        flow.queue.push_back(Queued { id, request: Box::new(request), arrival, queued_at: now, expires_at });
    }

    /// Frees the slot of a request that has been answered.
    #[inline]
    pub(crate) fn on_reply(&mut self, now: Instant, id: RequestId, outcome: &Outcome) {
        self.free_slot(now, id, outcome.as_ref().err().is_none_or(ServerError::is_unmet_condition));
    }

    /// Makes a request that waits for a majority a waiter, which frees its slot. It keeps the slot if the waiters would
    /// then hold more memory than stays free.
    pub(crate) fn park(&mut self, now: Instant, id: RequestId, value_bytes: usize) {
        let Some(started) = self.in_flight.get(&id).filter(|started| started.flow.kind != Kind::Waiter) else { return };
        let flow = FlowId { kind: Kind::Waiter, ..started.flow };
        let class =
            Class { flow, target: TARGET_LATENCY, min_window: self.min_window, bytes: REQUEST_BYTES + value_bytes };
        let held = self.flows.get(&flow).map_or(0, |flow| flow.bytes);
        if held + class.bytes <= self.max_bytes.saturating_sub(self.totals.bytes + class.bytes) {
            self.free_slot(now, id, false);
            self.on_started(now, id, &class);
        }
    }

    /// Frees the slot of a request, if it has one. It counts as throughput if it `has_succeeded`.
    #[inline]
    fn free_slot(&mut self, now: Instant, id: RequestId, has_succeeded: bool) {
        let Some(Started { flow: flow_id, at, bytes }) = self.in_flight.remove(&id) else { return };
        let flow = self.flows.get_or_default(flow_id);
        flow.in_flight -= 1;
        flow.bytes -= bytes;
        self.totals.bytes -= bytes;
        let latency = now.since(at);
        let is_slow_read = flow_id.kind == Kind::Read && latency > flow.target * SLOW_READ_FACTOR;
        flow.penalty =
            if is_slow_read { flow.min_window.min(flow.penalty + 1) } else { flow.penalty.saturating_sub(1) };
        if has_succeeded {
            flow.last_finished_at = now;
            // Group commit finishes requests in bursts, so only the part that was done within the target counts.
            flow.finished += if latency <= flow.target { SCALE } else { SCALE * micros(flow.target) / micros(latency) };
        }
        if !flow.queue.is_empty() {
            self.ready.push(flow_id);
        }
    }

    /// Takes a queued request for which there is room now, and counts it against its window.
    #[inline]
    pub(crate) fn next_admitted(&mut self, now: Instant) -> Option<(RequestId, Box<Request>, Arrival)> {
        while let Some(&flow_id) = self.ready.last() {
            let flow = self.flows.get_or_default(flow_id);
            let has_room = flow.has_room();
            let Some(Queued { id, request, arrival, expires_at, .. }) = flow.queue.pop_front_if(|_| has_room) else {
                self.ready.pop();
                continue;
            };
            flow.bytes -= self.totals.remove(&request);
            if now < expires_at {
                flow.in_flight += 1;
                self.in_flight.insert(id, Started { flow: flow_id, at: now, bytes: 0 });
                return Some((id, request, arrival));
            }
            flow.is_overloaded = true;
            self.totals.rejected.push(id);
        }
        None
    }

    /// Takes a request that has to be answered as overloaded.
    #[inline]
    pub(crate) fn next_rejected(&mut self) -> Option<RequestId> {
        self.totals.rejected.pop()
    }

    /// Rejects a request if it is still queued.
    pub(crate) fn withdraw(&mut self, id: RequestId) {
        if self.in_flight.get(&id).is_some() {
            return;
        }
        self.flows.retain(|flow| {
            flow.reject_where(&mut self.totals, |queued| queued.id == id);
            true
        });
    }

    /// Ages the windows, rejects the requests that have waited too long, and forgets idle flows.
    pub(crate) fn on_tick(&mut self, now: Instant) {
        let elapsed = micros(now.since(std::mem::replace(&mut self.last_tick, now)));
        self.flows.retain(|flow| {
            flow.finished = flow.finished.saturating_mul(micros(flow.target)) / (micros(flow.target) + elapsed).max(1);
            // A long timeout is no reason to wait for a flow in which nothing succeeds.
            let is_stuck = now.since(flow.last_finished_at) >= DEFAULT_TIMEOUT;
            flow.is_overloaded |= flow.queue.front().is_some_and(|queued| now >= queued.expires_at);
            flow.reject_where(&mut self.totals, |queued| {
                now >= queued.expires_at || (is_stuck && now.since(queued.queued_at) >= DEFAULT_TIMEOUT)
            });
            flow.in_flight > 0 || flow.finished >= SCALE || !flow.queue.is_empty()
        });
    }
}

impl Flow {
    fn has_room(&self) -> bool {
        self.in_flight < self.window()
    }

    fn window(&self) -> u64 {
        self.min_window.saturating_sub(self.penalty).max(1) + self.finished / SCALE
    }

    /// Returns whether a request that may wait this long is worth queueing. An overloaded flow starts about one window
    /// in each target latency, and the request must still start if that rate halves.
    fn has_time(&self, max_wait: Duration) -> bool {
        !self.is_overloaded || 2 * self.queue.len() as u64 * micros(self.target) <= self.window() * micros(max_wait)
    }

    fn reject_where(&mut self, totals: &mut QueueTotals, is_rejected: impl Fn(&Queued) -> bool) {
        self.queue.retain(|queued| {
            let is_rejected = is_rejected(queued);
            if is_rejected {
                self.bytes -= totals.remove(&queued.request);
                totals.rejected.push(queued.id);
            }
            !is_rejected
        });
    }
}

impl QueueTotals {
    /// Counts a queued request, and returns its charge.
    fn add(&mut self, request: &Request) -> usize {
        let bytes = request_charge(request);
        self.bytes += bytes;
        self.queued += 1;
        self.queued_by_key[request.key().map_or(0, bucket_of)] += 1;
        bytes
    }

    /// Undoes [`QueueTotals::add`].
    fn remove(&mut self, request: &Request) -> usize {
        let bytes = request_charge(request);
        self.bytes -= bytes;
        self.queued -= 1;
        self.queued_by_key[request.key().map_or(0, bucket_of)] -= 1;
        bytes
    }
}

fn bucket_of(key: &Key) -> usize {
    key.ring_hash() as usize % KEY_BUCKETS
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
