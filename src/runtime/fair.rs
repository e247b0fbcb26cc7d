//! Divides shared resources fairly between tenants (docs/reference/limits.md).
//!
//! [`FairShare`] decides how much of a resource a tenant may hold, and [`FairQueue`] decides which tenant goes next.
//! Workers use them directly. [`Limiter`] wraps a `FairShare` for asynchronous tasks and for use across threads.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard, PoisonError};

use sloop_replication::io::tenant::Tenant;
use tokio::sync::oneshot;

/// A tenant leaves `1 / HEADROOM_DIVISOR` of the available capacity to the others.
const HEADROOM_DIVISOR: usize = 8;

/// An amount is *much smaller* than another if it is at most `1 / SIZE_RATIO` of it.
pub(crate) const SIZE_RATIO: usize = 4;

/// A queue that serves tenants in round-robin order, and the items of one tenant in FIFO order.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// One FIFO lane per tenant. Empty lanes are reused, so that a steady load allocates nothing.
    lanes: Vec<(Tenant, VecDeque<T>)>,
    next_lane: usize,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue { lanes: Vec::new(), next_lane: 0, len: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Returns the number of items of all tenants.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether no tenant has an item.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends an item to the lane of its tenant.
    pub fn push(&mut self, tenant: Tenant, item: T) {
        self.len += 1;
        if let Some((_, items)) = self.lanes.iter_mut().find(|(lane_tenant, _)| *lane_tenant == tenant) {
            items.push_back(item);
        } else if let Some((lane_tenant, items)) = self.lanes.iter_mut().find(|(_, items)| items.is_empty()) {
            *lane_tenant = tenant;
            items.push_back(item);
        } else {
            self.lanes.push((tenant, VecDeque::from([item])));
        }
    }

    /// Removes the oldest item of the next tenant.
    pub fn pop(&mut self) -> Option<T> {
        self.pop_if(|_, _| true).map(|(_, item)| item)
    }

    /// Removes the oldest item of the next tenant whose oldest item satisfies `is_eligible`.
    fn pop_if(&mut self, is_eligible: impl Fn(Tenant, &T) -> bool) -> Option<(Tenant, T)> {
        for _ in 0..self.lanes.len() {
            let index = self.next_lane;
            self.next_lane = if index + 1 < self.lanes.len() { index + 1 } else { 0 };
            let (tenant, items) = &mut self.lanes[index];
            if items.front().is_some_and(|item| is_eligible(*tenant, item)) {
                self.len -= 1;
                return items.pop_front().map(|item| (*tenant, item));
            }
        }
        None
    }

    fn iter(&self) -> impl Iterator<Item = (Tenant, &T)> {
        self.lanes.iter().flat_map(|(tenant, items)| items.iter().map(|item| (*tenant, item)))
    }

    fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.len = 0;
        for (_, items) in &mut self.lanes {
            items.retain(&mut keep);
            self.len += items.len();
        }
    }
}

/// Tracks each tenant's usage of one resource, in any unit, and queues waiters of type `W` for it.
///
/// A tenant may hold up to seven eighths of the capacity that other tenants are not using. A single busy tenant
/// therefore gets most of the capacity, some remains for the next few, and busy tenants converge to equal shares as
/// they release and reserve. This is the dynamic threshold of shared-memory switches with α = 7 (Choudhury and Hahne,
/// "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998).
///
/// A tenant that holds nothing may make one reservation of any size as long as some capacity is free, so that no
/// request is too large to ever run. The part that exceeds its share does not count against other tenants. Total usage
/// is therefore bounded by the capacity plus two such oversized reservations.
///
/// Large reservations do not keep out much smaller ones: each leaves room for one, which may overtake them in the
/// queue.
#[derive(Debug)]
pub struct FairShare<W = ()> {
    capacity: usize,
    /// The usage of each tenant that holds something. There are few of them, so a list is faster than a map.
    usage: Vec<(Tenant, usize)>,
    total: usize,
    waiters: FairQueue<Waiter<W>>,
    /// Number of waiters ever queued, which gives their order of arrival.
    arrivals: u64,
}

#[derive(Debug)]
struct Waiter<W> {
    amount: usize,
    arrival: u64,
    waiter: W,
}

impl<W> FairShare<W> {
    /// Creates a resource with this capacity, all of it free.
    pub fn new(capacity: usize) -> FairShare<W> {
        FairShare { capacity, usage: Vec::new(), total: 0, waiters: FairQueue::default(), arrivals: 0 }
    }

    /// Changes the capacity for future reservations.
    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
    }

    /// Returns the amount that a tenant holds.
    pub fn usage(&self, tenant: Tenant) -> usize {
        self.usage.iter().find(|(holder, _)| *holder == tenant).map_or(0, |(_, amount)| *amount)
    }

    /// Returns whether the tenant can reserve another `amount` without exceeding its share.
    #[inline]
    pub fn admits(&self, tenant: Tenant, amount: usize) -> bool {
        self.total + amount <= self.capacity / 2 || is_within_share(self.capacity, &self.usage, tenant, amount)
    }

    /// Returns whether the tenant can use another `amount`, and leave room for a much smaller one. No amount needs more
    /// than half of the capacity to be free, so that a large one does not have to wait until nothing else is in use.
    #[inline]
    pub fn has_room_for(&self, tenant: Tenant, amount: usize) -> bool {
        self.admits(tenant, with_headroom(amount).min(self.capacity / 2))
    }

    /// Reserves `amount` if it is within the tenant's share, and the tenant has no waiters that must go first.
    #[inline]
    pub fn try_reserve(&mut self, tenant: Tenant, amount: usize) -> bool {
        let is_admitted = self.admits(tenant, with_headroom(amount))
            && (self.waiters.is_empty() || self.may_overtake(tenant, amount));
        if is_admitted {
            self.charge(tenant, amount);
        }
        is_admitted
    }

    /// Returns whether `amount` is much smaller than what the tenant's waiters want. It must also queue if the tenant
    /// holds little, or a trickle of small reservations would starve a waiter that needs the whole capacity.
    fn may_overtake(&self, tenant: Tenant, amount: usize) -> bool {
        let holds_much = self.usage(tenant) >= self.capacity / SIZE_RATIO;
        self.waiters.iter().all(|(other, ahead)| other != tenant || (holds_much && amount <= ahead.amount / SIZE_RATIO))
    }

    /// Records usage that has already happened, even if it exceeds the tenant's share.
    #[inline]
    pub fn charge(&mut self, tenant: Tenant, amount: usize) {
        self.total += amount;
        match self.usage.iter_mut().find(|(holder, _)| *holder == tenant) {
            Some((_, usage)) => *usage += amount,
            None if amount > 0 => self.usage.push((tenant, amount)),
            None => {}
        }
    }

    /// Releases an amount that the tenant holds. Call [`FairShare::admit_next`] afterwards if there may be waiters.
    #[inline]
    pub fn release(&mut self, tenant: Tenant, amount: usize) {
        let Some(index) = self.usage.iter().position(|(holder, _)| *holder == tenant) else { return };
        self.total -= amount;
        self.usage[index].1 -= amount;
        if self.usage[index].1 == 0 {
            self.usage.swap_remove(index);
        }
    }

    /// Queues a waiter for `amount`, after [`FairShare::try_reserve`] has failed.
    pub fn enqueue(&mut self, tenant: Tenant, amount: usize, waiter: W) {
        self.arrivals += 1;
        self.waiters.push(tenant, Waiter { amount, arrival: self.arrivals, waiter });
    }

    /// Dequeues the next waiter whose amount fits into its tenant's share, and reserves that amount. Returns the
    /// tenant, the amount and the waiter.
    pub fn admit_next(&mut self) -> Option<(Tenant, usize, W)> {
        let fits =
            |tenant, next: &Waiter<W>| is_within_share(self.capacity, &self.usage, tenant, with_headroom(next.amount));
        let (tenant, Waiter { amount, waiter, .. }) = self.waiters.pop_if(fits)?;
        self.charge(tenant, amount);
        Some((tenant, amount, waiter))
    }

    /// Removes the waiters for which `keep` returns false. This may unblock the waiters behind them.
    pub fn retain_waiters(&mut self, mut keep: impl FnMut(&W) -> bool) {
        self.waiters.retain(|queued| keep(&queued.waiter));
    }

    /// Returns the largest amount that a waiter may ask `holder` to give up, or 0. A tenant gets nothing from one that
    /// holds less.
    pub fn wanted_from(&self, holder: Tenant) -> usize {
        let held = self.usage(holder);
        let entitled = self.waiters.iter().filter(|(tenant, _)| self.usage(*tenant) <= held);
        entitled.map(|(_, queued)| queued.amount.min(self.capacity)).max().unwrap_or(0)
    }

    /// Moves each tenant's much smaller waiters to the front, and otherwise puts the newest first. When a slow holder
    /// is evicted, a queue of equally slow ones has often built up, and a new waiter should not have to wait behind
    /// them.
    pub fn prefer_newest_waiters(&mut self) {
        for (_, lane) in &mut self.waiters.lanes {
            let small = lane.iter().map(|queued| queued.amount).max().unwrap_or(0) / SIZE_RATIO;
            lane.make_contiguous().sort_unstable_by_key(|queued| (queued.amount > small, Reverse(queued.arrival)));
        }
    }
}

#[inline]
fn with_headroom(amount: usize) -> usize {
    amount + amount / SIZE_RATIO
}

// Kept out of line so that the fast path of `FairShare::admits` can be inlined.
#[inline(never)]
fn is_within_share(capacity: usize, usage: &[(Tenant, usize)], tenant: Tenant, amount: usize) -> bool {
    // Rounded up, so that a tenant that holds a single-unit resource still excludes the others.
    let max_counted = capacity - capacity / HEADROOM_DIVISOR;
    let mut own = 0;
    let mut available = capacity;
    for &(holder, held) in usage {
        if holder == tenant {
            own = held;
        } else {
            available = available.saturating_sub(held.min(max_counted));
        }
    }
    if own == 0 {
        return available > 0;
    }
    let headroom = if tenant == Tenant::SOLE { 0 } else { available.div_ceil(HEADROOM_DIVISOR) };
    own + amount <= available - headroom
}

/// A [`FairShare`] that hands out permits, like a semaphore. Clones refer to the same resource.
#[derive(Clone, Debug)]
#[expect(clippy::disallowed_types, reason = "a worker takes this lock only to close a connection")]
pub struct Limiter(Arc<std::sync::Mutex<FairShare<oneshot::Sender<Permit>>>>);

/// A reservation, which is released when it is dropped.
#[derive(Debug)]
pub struct Permit {
    limiter: Limiter,
    tenant: Tenant,
    amount: usize,
}

impl Limiter {
    /// Creates a limiter with this capacity, all of it free.
    pub fn new(capacity: usize) -> Limiter {
        Limiter(Arc::new(FairShare::new(capacity).into()))
    }

    /// Reserves `amount`, or returns `None` if the tenant would have to wait.
    pub fn try_acquire(&self, tenant: Tenant, amount: usize) -> Option<Permit> {
        if !self.lock().try_reserve(tenant, amount) {
            return None;
        }
        Some(Permit { limiter: self.clone(), tenant, amount })
    }

    /// Returns whether another `amount` is within the tenant's share.
    pub fn admits(&self, tenant: Tenant, amount: usize) -> bool {
        self.lock().admits(tenant, amount)
    }

    /// Waits until `amount` is within the tenant's share, and reserves it. Dropping the future cancels the wait.
    pub async fn acquire(&self, tenant: Tenant, amount: usize) -> Permit {
        if let Some(permit) = self.try_acquire(tenant, amount) {
            return permit;
        }
        // Declared before the channel, so that the channel is already closed when this is dropped.
        let cancellation = Cancellation(self);
        let (sender, receiver) = oneshot::channel();
        self.lock().enqueue(tenant, amount, sender);
        // Another thread may have released something since the first attempt.
        self.wake_waiters();
        let permit = receiver.await.expect("only cancelled waiters are removed");
        std::mem::forget(cancellation);
        permit
    }

    /// Returns the amount that a tenant holds.
    pub fn usage(&self, tenant: Tenant) -> usize {
        self.lock().usage(tenant)
    }

    /// See [`FairShare::wanted_from`].
    pub fn wanted_from(&self, holder: Tenant) -> usize {
        self.lock().wanted_from(holder)
    }

    /// See [`FairShare::prefer_newest_waiters`].
    pub fn prefer_newest_waiters(&self) {
        self.lock().prefer_newest_waiters();
        self.wake_waiters();
    }

    fn wake_waiters(&self) {
        loop {
            let Some((tenant, amount, waiter)) = self.lock().admit_next() else { return };
            // If the waiter has just been cancelled, dropping the permit releases it again.
            let _ = waiter.send(Permit { limiter: self.clone(), tenant, amount });
        }
    }

    fn lock(&self) -> MutexGuard<'_, FairShare<oneshot::Sender<Permit>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Permit {
    /// Returns the tenant that holds the reservation.
    pub fn tenant(&self) -> Tenant {
        self.tenant
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limiter.lock().release(self.tenant, self.amount);
        self.limiter.wake_waiters();
    }
}

/// A guard that removes cancelled waiters from the queue on drop.
struct Cancellation<'a>(&'a Limiter);

impl Drop for Cancellation<'_> {
    fn drop(&mut self) {
        self.0.lock().retain_waiters(|waiter| !waiter.is_closed());
        self.0.wake_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};
    use sloop_wire::types::NodeId;

    use super::*;

    const A: Tenant = Tenant::of_node(NodeId(10));
    const B: Tenant = Tenant::of_node(NodeId(11));
    const C: Tenant = Tenant::of_node(NodeId(12));

    /// Reserves one unit at a time, and returns how many the tenant got.
    fn fill(share: &mut FairShare, tenant: Tenant) -> usize {
        (0..).take_while(|_| share.try_reserve(tenant, 1)).count()
    }

    #[test]
    fn tenant_gets_seven_eighths_of_the_remainder() {
        let mut share = FairShare::new(512);
        assert_eq!([A, B, C].map(|tenant| fill(&mut share, tenant)), [448, 56, 7]);
        let mut small = FairShare::new(32);
        assert_eq!([A, B, C].map(|tenant| fill(&mut small, tenant)), [28, 3, 1]);
        assert_eq!(fill(&mut FairShare::new(512), Tenant::SOLE), 512);
    }

    #[test]
    fn busy_tenants_converge_to_equal_shares() {
        let mut share = FairShare::new(1_500);
        let mut usage = [fill(&mut share, A), fill(&mut share, B)];
        for _ in 0..2_000 {
            for (tenant, usage) in [A, B].into_iter().zip(&mut usage) {
                share.release(tenant, 1);
                *usage = *usage - 1 + fill(&mut share, tenant);
            }
        }
        assert!(usage.iter().all(|usage| (690..=710).contains(usage)), "{usage:?}");
    }

    #[test]
    fn oversized_reservation_blocks_only_its_tenant() {
        let mut share = FairShare::<()>::new(100);
        assert!(share.try_reserve(A, 500) && !share.try_reserve(A, 1));
        assert!(share.try_reserve(B, 500));
        assert!(!share.try_reserve(C, 1), "usage stays bounded");
        share.release(A, 500);
        assert!(share.try_reserve(C, 1));
    }

    #[test]
    fn waiters_are_round_robin_and_fifo_per_tenant() {
        let mut share = FairShare::new(1);
        assert!(share.try_reserve(A, 1));
        for (tenant, name) in [(A, "a1"), (A, "a2"), (A, "a3"), (B, "b1"), (B, "b2")] {
            share.enqueue(tenant, 1, name);
        }
        assert!(share.admit_next().is_none());
        share.release(A, 1);
        assert!(!share.try_reserve(A, 1), "it would overtake");

        let mut order = vec![];
        while let Some((tenant, amount, name)) = share.admit_next() {
            order.push(name);
            share.release(tenant, amount);
        }
        assert_eq!(order, ["a1", "b1", "a2", "b2", "a3"]);
    }

    #[test]
    fn large_reservations_leave_room_for_small_ones() {
        let mut share = FairShare::new(400);
        assert_eq!([100; 4].map(|amount| share.try_reserve(Tenant::SOLE, amount)), [true, true, true, false]);
        share.enqueue(Tenant::SOLE, 100, ());
        assert!(share.try_reserve(Tenant::SOLE, 25) && !share.try_reserve(Tenant::SOLE, 26));
    }

    #[test]
    fn small_reservations_do_not_starve_an_oversized_one() {
        let mut share = FairShare::new(400);
        assert!(share.try_reserve(A, 10));
        share.enqueue(A, 500, ());
        assert!(!share.try_reserve(A, 10));
    }

    #[test]
    fn small_and_new_waiters_can_be_preferred() {
        let mut share = FairShare::new(1_000);
        for (amount, name) in [(100, "old"), (10, "small"), (100, "new")] {
            share.enqueue(A, amount, name);
        }
        share.prefer_newest_waiters();
        assert_eq!([(); 3].map(|()| share.admit_next().unwrap().2), ["small", "new", "old"]);
    }

    #[test]
    fn waiter_takes_nothing_from_a_smaller_tenant() {
        let mut share = FairShare::new(100);
        for (tenant, amount) in [(A, 60), (B, 30), (C, 10)] {
            share.charge(tenant, amount);
        }
        share.enqueue(B, 20, ());
        assert_eq!([A, B, C].map(|holder| share.wanted_from(holder)), [20, 20, 0]);
    }

    #[test]
    fn cancelled_waiter_neither_blocks_nor_leaks() {
        let limiter = Limiter::new(100);
        let first = limiter.try_acquire(A, 60).unwrap();
        let (mut large, mut small) = (Box::pin(limiter.acquire(A, 60)), Box::pin(limiter.acquire(A, 20)));
        assert!(block_on(poll_once(&mut large)).is_none() && block_on(poll_once(&mut small)).is_none());

        drop(large);
        assert!(limiter.lock().waiters.is_empty(), "the small one was admitted");

        drop((small, first));
        assert_eq!(limiter.lock().total, 0);
    }
}
