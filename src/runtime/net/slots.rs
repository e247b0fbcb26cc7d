//! The connection limit. The acceptor also uses the counts to assign a connection to the least loaded worker.
//!
//! A *routing connection* is one for which a client has requested a core. It only saves a hop, because any connection
//! can serve any request, so it gives way to the others.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use sloop_replication::io::tenant::Tenant;
use sloop_wire::types::CoreId;

use crate::fair::{Limiter, Permit};

/// Routing connections leave `1 / ROUTING_HEADROOM_DIVISOR` of the slots free. Otherwise each short connection would
/// evict one, which its client would then open again.
const ROUTING_HEADROOM_DIVISOR: usize = 8;

/// The number of open connections of one listener, per worker.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    workers: Arc<[Counts]>,
    taken: Arc<AtomicU64>,
    limiter: Limiter,
    max: u32,
}

/// The numbers of all connections of one worker, and of the routing connections among them.
#[derive(Debug, Default)]
struct Counts {
    open: AtomicU32,
    routing: AtomicU32,
}

/// The permit for one connection, which is released on drop.
#[derive(Debug)]
pub struct Slot {
    workers: Arc<[Counts]>,
    id: u64,
    core: CoreId,
    is_routing: bool,
    permit: Permit,
}

impl ConnectionSlots {
    pub fn new(cores: u16, max: u32) -> ConnectionSlots {
        let workers = (0..cores).map(|_| Counts::default()).collect();
        ConnectionSlots { workers, taken: Arc::default(), limiter: Limiter::new(max as usize), max }
    }

    /// Takes a slot on the `preferred` worker if it exists, otherwise on the one with the fewest connections. If the
    /// tenant has used up its share of the slots, fails with the number of open connections.
    pub fn take(&self, tenant: Tenant, preferred: Option<CoreId>) -> Result<Slot, u32> {
        let permit = self.limiter.try_acquire(tenant, 1).ok_or_else(|| self.count())?;
        let taken = self.taken.fetch_add(1, Ordering::Relaxed);
        let core =
            preferred.filter(|core| core.index() < self.workers.len()).unwrap_or_else(|| self.least_loaded(taken));
        self.workers[core.index()].open.fetch_add(1, Ordering::Relaxed);
        Ok(Slot { workers: self.workers.clone(), id: taken + 1, core, is_routing: false, permit })
    }

    /// Takes a slot for a routing connection like [`ConnectionSlots::take`], but only if that leaves some to spare.
    pub fn take_for_routing(&self, tenant: Tenant, core: CoreId) -> Result<Slot, u32> {
        if !self.limiter.admits(tenant, 1 + self.max as usize / ROUTING_HEADROOM_DIVISOR) {
            return Err(self.count());
        }
        let mut slot = self.take(tenant, Some(core))?;
        slot.is_routing = true;
        self.workers[slot.core.index()].routing.fetch_add(1, Ordering::Relaxed);
        Ok(slot)
    }

    /// Returns the workers that have routing connections, those with the most first.
    pub fn workers_with_routing(&self) -> Vec<CoreId> {
        let counts = self.workers.iter().map(|counts| counts.routing.load(Ordering::Relaxed));
        let mut workers: Vec<_> = counts.zip((0..).map(CoreId)).filter(|(count, _)| *count > 0).collect();
        workers.sort_by_key(|(count, _)| Reverse(*count));
        workers.into_iter().map(|(_, core)| core).collect()
    }

    /// Returns the number of slots.
    pub fn max(&self) -> u32 {
        self.max
    }

    pub fn count(&self) -> u32 {
        self.workers.iter().map(|counts| counts.open.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of open connections of one tenant.
    pub fn count_of(&self, tenant: Tenant) -> u32 {
        u32::try_from(self.limiter.usage(tenant)).unwrap_or(u32::MAX)
    }

    /// Returns the worker with the fewest connections. Ties go to the workers in turn, or one of them would serve all
    /// short connections.
    fn least_loaded(&self, turn: u64) -> CoreId {
        let first = (turn % self.workers.len() as u64) as usize;
        let cores = (0..).map(CoreId).zip(self.workers.iter()).cycle().skip(first).take(self.workers.len());
        cores.min_by_key(|(_, counts)| counts.open.load(Ordering::Relaxed)).expect("a node has at least one core").0
    }
}

impl Slot {
    /// Returns the tenant that holds the slot.
    pub fn tenant(&self) -> Tenant {
        self.permit.tenant()
    }

    /// Returns a number that no other connection has had since the node started.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn core(&self) -> CoreId {
        self.core
    }

    /// Returns whether the slot is that of a routing connection.
    pub fn is_routing(&self) -> bool {
        self.is_routing
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let counts = &self.workers[self.core.index()];
        counts.open.fetch_sub(1, Ordering::Relaxed);
        counts.routing.fetch_sub(u32::from(self.is_routing), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_prefers_requested_then_least_loaded_core() {
        let slots = ConnectionSlots::new(3, 10);
        let _preferred = slots.take(Tenant::SOLE, Some(CoreId(0))).unwrap();
        let unknown = slots.take(Tenant::SOLE, Some(CoreId(9))).unwrap();
        let any = slots.take(Tenant::SOLE, None).unwrap();
        assert_eq!([unknown.core(), any.core()], [CoreId(1), CoreId(2)]);
    }

    #[test]
    fn short_connections_take_turns_on_the_cores() {
        let slots = ConnectionSlots::new(3, 10);
        let cores = [(); 4].map(|()| slots.take(Tenant::SOLE, None).unwrap().core());
        assert_eq!(cores, [0, 1, 2, 0].map(CoreId));
    }

    #[test]
    fn routing_connections_leave_part_of_a_share_free() {
        for (tenant, expected) in [(Tenant::SOLE, 56), (Tenant::named("shop"), 48)] {
            let slots = ConnectionSlots::new(3, 64);
            let cores = [2, 2, 1].map(CoreId).into_iter().cycle();
            let routing: Vec<Slot> = cores.map_while(|core| slots.take_for_routing(tenant, core).ok()).collect();
            let others: Vec<Slot> = std::iter::from_fn(|| slots.take(tenant, None).ok()).collect();
            assert_eq!((routing.len(), others.len()), (expected, 8));
            assert_eq!(slots.workers_with_routing(), [CoreId(2), CoreId(1)]);

            drop(routing);
            assert_eq!(slots.workers_with_routing(), []);
        }
    }

    #[test]
    fn slots_are_bounded_and_released() {
        let slots = ConnectionSlots::new(1, 2);
        let (one, _two) = (slots.take(Tenant::SOLE, None).unwrap(), slots.take(Tenant::SOLE, None).unwrap());
        assert_eq!(slots.take(Tenant::SOLE, None).unwrap_err(), 2);

        drop(one);
        assert!(slots.take(Tenant::SOLE, None).is_ok());
    }
}
