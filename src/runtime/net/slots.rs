//! The connection limit. The acceptor also uses the counts to assign a connection to the least loaded worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use sloop_replication::io::tenant::Tenant;
use sloop_wire::types::CoreId;

use crate::fair::{Limiter, Permit};

/// The number of open connections of one listener, per worker.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    open: Arc<[AtomicU32]>,
    taken: Arc<AtomicU64>,
    limiter: Limiter,
}

/// The permit for one connection, which is released on drop.
#[derive(Debug)]
pub struct Slot {
    open: Arc<[AtomicU32]>,
    id: u64,
    core: CoreId,
    permit: Permit,
}

impl ConnectionSlots {
    pub fn new(cores: u16, max: u32) -> ConnectionSlots {
        let open = (0..cores).map(|_| AtomicU32::new(0)).collect();
        ConnectionSlots { open, taken: Arc::default(), limiter: Limiter::new(max as usize) }
    }

    /// Takes a slot on the `preferred` worker if it exists, otherwise on the one with the fewest connections. If the
    /// tenant has used up its share of the slots, fails with the number of open connections.
    pub fn take(&self, tenant: Tenant, preferred: Option<CoreId>) -> Result<Slot, u32> {
        let permit = self.limiter.try_acquire(tenant, 1).ok_or_else(|| self.count())?;
        let taken = self.taken.fetch_add(1, Ordering::Relaxed);
        let core = preferred.filter(|core| core.index() < self.open.len()).unwrap_or_else(|| self.least_loaded(taken));
        self.open[core.index()].fetch_add(1, Ordering::Relaxed);
        Ok(Slot { open: self.open.clone(), id: taken + 1, core, permit })
    }

    pub fn count(&self) -> u32 {
        self.open.iter().map(|open| open.load(Ordering::Relaxed)).sum()
    }

    /// Returns the number of open connections of one tenant.
    pub fn count_of(&self, tenant: Tenant) -> u32 {
        u32::try_from(self.limiter.usage(tenant)).unwrap_or(u32::MAX)
    }

    /// Returns the worker with the fewest connections. Ties go to the workers in turn, or one of them would serve all
    /// short connections.
    fn least_loaded(&self, turn: u64) -> CoreId {
        let first = (turn % self.open.len() as u64) as usize;
        let cores = (0..).map(CoreId).zip(self.open.iter()).cycle().skip(first).take(self.open.len());
        cores.min_by_key(|(_, open)| open.load(Ordering::Relaxed)).expect("a node has at least one core").0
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
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.open[self.core.index()].fetch_sub(1, Ordering::Relaxed);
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
    fn slots_are_bounded_and_released() {
        let slots = ConnectionSlots::new(1, 2);
        let (one, _two) = (slots.take(Tenant::SOLE, None).unwrap(), slots.take(Tenant::SOLE, None).unwrap());
        assert_eq!(slots.take(Tenant::SOLE, None).unwrap_err(), 2);

        drop(one);
        assert!(slots.take(Tenant::SOLE, None).is_ok());
    }
}
