//! Counts open connections. The acceptor uses it to limit their number, and to find the core with the fewest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use sloop_wire::types::CoreId;

/// The slots for connections of one listener.
#[derive(Clone, Debug)]
pub struct Slots {
    open: Arc<[AtomicU32]>,
    max: u32,
}

/// One slot. Dropping it frees the slot.
#[derive(Debug)]
pub struct Slot {
    open: Arc<[AtomicU32]>,
    core: CoreId,
}

impl Slots {
    pub fn new(cores: u16, max: u32) -> Slots {
        let open = (0..cores).map(|_| AtomicU32::new(0)).collect();
        Slots { open, max }
    }

    /// Takes a slot on the wanted core if it exists, otherwise on the core with the fewest connections. If no slot is
    /// free, returns the number of open ones. Only one thread takes slots, so the count cannot exceed the limit.
    pub fn take(&self, wanted: Option<CoreId>) -> Result<Slot, u32> {
        let open = self.open();
        if open >= self.max {
            return Err(open);
        }
        let core = wanted.filter(|core| core.index() < self.open.len()).unwrap_or_else(|| self.emptiest());
        self.open[core.index()].fetch_add(1, Ordering::Relaxed);
        Ok(Slot { open: self.open.clone(), core })
    }

    pub fn open(&self) -> u32 {
        self.open.iter().map(|open| open.load(Ordering::Relaxed)).sum()
    }

    pub fn max(&self) -> u32 {
        self.max
    }

    fn emptiest(&self) -> CoreId {
        let cores = (0..).map(CoreId).zip(self.open.iter());
        cores.min_by_key(|(_, open)| open.load(Ordering::Relaxed)).expect("a node has at least one core").0
    }
}

impl Slot {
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
    fn a_slot_is_on_the_wanted_core_or_else_on_the_emptiest() {
        let slots = Slots::new(3, 10);
        let _wanted = slots.take(Some(CoreId(0))).unwrap();
        let unknown = slots.take(Some(CoreId(9))).unwrap();
        let any = slots.take(None).unwrap();
        assert_eq!([unknown.core(), any.core()], [CoreId(1), CoreId(2)]);
    }

    #[test]
    fn slots_are_bounded_and_come_back() {
        let slots = Slots::new(1, 2);
        let (one, _two) = (slots.take(None).unwrap(), slots.take(None).unwrap());
        assert_eq!(slots.take(None).unwrap_err(), 2);

        drop(one);
        assert!(slots.take(None).is_ok());
    }
}
