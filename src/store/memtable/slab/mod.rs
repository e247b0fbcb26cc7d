//! The memtable's slab allocator: pages of equally sized slots, each of which holds one [`Entry`].
//!
//! A 16-byte key with a 100-byte value fits into a 152-byte slot. A separate allocation would take 184 bytes, including
//! its reference counts and the pointer to it. An overwrite of the same size class allocates nothing.
//!
//! The I/O thread reads the slots of a frozen flush while the worker writes other slots in the same pages, so pages
//! consist of atomic words. Relaxed ordering is enough, because the channels between the two threads provide
//! synchronization. The memtable never overwrites or frees a frozen slot until its flush completes.
#![expect(clippy::disallowed_types, reason = "each lock belongs to one slot, and no thread ever waits for it")]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, RwLock};

pub use self::entry::StoredVersions;
pub(crate) use self::entry::{Age, Encoded, Entry};

mod entry;

/// Maximum number of slots per page. Every page has at least half as many.
const MAX_SLOTS: usize = u128::BITS as usize;

/// Size of the two reference counts in front of an [`Arc`]'s contents, in words.
const ARC_WORDS: usize = 2;

/// Number of pages per group in [`Pages`]. A flush allocates only the groups that it needs.
const GROUP_PAGES: usize = 256;

/// Identifies a slot by its page and its index within that page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot(u32);

/// The size class of a page's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SizeClass {
    words: u16,
    /// Whether each slot also has a pointer to versions that are too large to store inline.
    is_out_of_line: bool,
}

/// A page table: either all pages of a slab, or those that a flush shares with it.
#[derive(Default)]
pub(crate) struct Pages(Vec<Vec<Option<Page>>>);

#[derive(Clone)]
struct Page {
    class: SizeClass,
    words: Arc<[AtomicU64]>,
    /// These locks are never contended, because both threads only read a frozen slot.
    out_of_line: Option<Arc<[RwLock<StoredVersions>; MAX_SLOTS]>>,
}

/// The slot allocator.
#[derive(Debug, Default)]
pub(crate) struct Slab {
    pages: Pages,
    /// For each page, a bitmap of the slots in use.
    used_slots: Vec<u128>,
    /// Pages with a free slot. The lowest page number is filled first, so that other pages can become empty.
    open: BTreeSet<(SizeClass, usize)>,
    /// Page numbers that can be reused, because their memory was freed.
    free_page_numbers: Vec<usize>,
    /// The CLOCK hand: the slot at which [`Slab::next_in_use`] continues.
    clock_hand: usize,
}

impl Slot {
    fn new(page: usize, index: usize) -> Slot {
        Slot(u32::try_from(page * MAX_SLOTS + index).expect("a shard has fewer than 2 billion keys in memory"))
    }

    fn page(self) -> usize {
        self.0 as usize / MAX_SLOTS
    }

    fn index(self) -> usize {
        self.0 as usize % MAX_SLOTS
    }
}

impl SizeClass {
    /// Returns the smallest class that fits `bytes`. Classes are 8 bytes apart up to 256 bytes, with 16 per doubling
    /// after that.
    fn new(bytes: usize, is_out_of_line: bool) -> SizeClass {
        let words = bytes.div_ceil(size_of::<u64>());
        let words = words.next_multiple_of((words.next_power_of_two() / 32).max(1));
        SizeClass { words: u16::try_from(words).expect("an entry has a few KiB at most"), is_out_of_line }
    }

    /// Returns the number of slots per page, chosen to nearly fill a power of two, since allocators use such block
    /// sizes.
    fn slots_per_page(self) -> usize {
        let words = usize::from(self.words);
        ((words * MAX_SLOTS / 2 + 1).next_power_of_two() - ARC_WORDS) / words
    }

    /// Returns the bitmap of a full page.
    fn full_bitmap(self) -> u128 {
        u128::MAX >> (MAX_SLOTS - self.slots_per_page())
    }
}

impl Pages {
    /// Returns the entry in a slot.
    ///
    /// # Panics
    /// Panics if the slot's page does not exist.
    #[inline]
    pub(crate) fn entry(&self, slot: Slot) -> Entry<'_> {
        let page = self.page(slot.page());
        let index = slot.index();
        let words = usize::from(page.class.words);
        Entry::new(&page.words[index * words..][..words], page.out_of_line.as_ref().map(|locks| &locks[index]))
    }

    /// Returns the size class of a slot.
    pub(crate) fn class(&self, slot: Slot) -> SizeClass {
        self.page(slot.page()).class
    }

    /// Adds the page of `all` that contains `slot` to this table. Both tables then share that page.
    pub(crate) fn share(&mut self, all: &Pages, slot: Slot) {
        let page = all.page(slot.page());
        let own = self.page_mut(slot.page());
        // The slab may have released an earlier page with this number.
        if !own.as_ref().is_some_and(|own| Arc::ptr_eq(&own.words, &page.words)) {
            *own = Some(page.clone());
        }
    }

    #[inline]
    fn page(&self, number: usize) -> &Page {
        self.0[number / GROUP_PAGES][number % GROUP_PAGES].as_ref().expect("a slot in use has a page")
    }

    fn page_mut(&mut self, number: usize) -> &mut Option<Page> {
        let group = number / GROUP_PAGES;
        let index = number % GROUP_PAGES;
        if self.0.len() <= group {
            self.0.resize_with(group + 1, Vec::new);
        }
        if self.0[group].len() <= index {
            self.0[group].resize(index + 1, None);
        }
        &mut self.0[group][index]
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({} pages)", self.0.iter().flatten().flatten().count())
    }
}

impl Page {
    fn new(class: SizeClass) -> Page {
        Page {
            class,
            words: (0..class.slots_per_page() * usize::from(class.words)).map(|_| AtomicU64::new(0)).collect(),
            out_of_line: class.is_out_of_line.then(|| Arc::new([const { RwLock::new(None) }; MAX_SLOTS])),
        }
    }
}

impl Slab {
    /// Returns the page table.
    pub(crate) fn pages(&self) -> &Pages {
        &self.pages
    }

    /// Allocates a slot of this class. The caller must write an entry into it.
    pub(crate) fn allocate(&mut self, class: SizeClass) -> Slot {
        let open = self.open_pages(class).next();
        let page = open.unwrap_or_else(|| self.add_page(class));
        let index = self.used_slots[page].trailing_ones() as usize;
        self.used_slots[page] |= 1 << index;
        if self.used_slots[page] == class.full_bitmap() {
            self.open.remove(&(class, page));
        }
        Slot::new(page, index)
    }

    /// Frees a slot. An empty page is deallocated, unless it is the only page of its class with free slots.
    ///
    /// # Panics
    /// Panics if the slot is already free.
    pub(crate) fn free(&mut self, slot: Slot) {
        let page = slot.page();
        let bit = 1 << slot.index();
        let class = self.pages.class(slot);
        assert!(self.used_slots[page] & bit != 0, "a slot is freed once");
        self.pages.entry(slot).drop_out_of_line();
        if self.used_slots[page] == class.full_bitmap() {
            self.open.insert((class, page));
        }
        self.used_slots[page] &= !bit;
        if self.used_slots[page] == 0 && self.open_pages(class).any(|other| other != page) {
            self.open.remove(&(class, page));
            *self.pages.page_mut(page) = None;
            self.free_page_numbers.push(page);
        }
    }

    /// Advances the hand to the next slot in use. Returns `None` at the end of each page, and wraps around after the
    /// last.
    pub(crate) fn next_in_use(&mut self) -> Option<Slot> {
        let slot;
        (slot, self.clock_hand) = self.next_in_page(self.clock_hand.checked_rem(self.positions())?);
        slot
    }

    /// Returns the number of positions, each of which may have a slot in use.
    pub(crate) fn positions(&self) -> usize {
        self.used_slots.len() * MAX_SLOTS
    }

    /// Returns the slot at a position, if it is in use.
    pub(crate) fn slot_at(&self, position: usize) -> Option<Slot> {
        self.next_in_page(position).0.filter(|slot| slot.0 as usize == position)
    }

    /// Returns the first slot in use from a position to the end of its page, and the position at which to continue.
    pub(crate) fn next_in_page(&self, position: usize) -> (Option<Slot>, usize) {
        let (page, index) = (position / MAX_SLOTS, position % MAX_SLOTS);
        let ahead = self.used_slots[page] >> index;
        if ahead == 0 {
            return (None, (page + 1) * MAX_SLOTS);
        }
        let slot = Slot::new(page, index + ahead.trailing_zeros() as usize);
        (Some(slot), slot.0 as usize + 1)
    }

    /// Returns the number of slots in use and the number of pages.
    #[cfg(test)]
    pub(crate) fn count(&self) -> (usize, usize) {
        (
            self.used_slots.iter().map(|used| used.count_ones() as usize).sum(),
            self.used_slots.len() - self.free_page_numbers.len(),
        )
    }

    fn open_pages(&self, class: SizeClass) -> impl Iterator<Item = usize> {
        self.open.range((class, 0)..(class, usize::MAX)).map(|(_, page)| *page)
    }

    fn add_page(&mut self, class: SizeClass) -> usize {
        let number = self.free_page_numbers.pop().unwrap_or_else(|| {
            self.used_slots.push(0);
            self.used_slots.len() - 1
        });
        *self.pages.page_mut(number) = Some(Page::new(class));
        self.open.insert((class, number));
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_classes_waste_little_memory() {
        for bytes in 13..4_000 {
            let class = SizeClass::new(bytes, false);
            let slot_bytes = 8 * usize::from(class.words);
            assert!(bytes <= slot_bytes && slot_bytes - bytes <= (bytes / 16).max(7), "{bytes}: {class:?}");
            assert!((MAX_SLOTS / 2..=MAX_SLOTS).contains(&class.slots_per_page()), "{class:?}");
            let page_bytes = 8 * ARC_WORDS + class.slots_per_page() * slot_bytes;
            assert!(page_bytes.next_power_of_two() - page_bytes < slot_bytes, "{class:?}");
        }
    }

    #[test]
    fn slots_are_reused_and_empty_pages_released() {
        let mut slab = Slab::default();
        let small = SizeClass::new(152, false);
        let large = SizeClass::new(800, false);
        let slots: Vec<Slot> = (0..10 * small.slots_per_page()).map(|_| slab.allocate(small)).collect();
        slab.free(slots[200]);
        assert_eq!((slab.allocate(small), slab.count()), (slots[200], (slots.len(), 10)));

        for slot in &slots {
            slab.free(*slot);
        }
        assert_eq!(slab.count(), (0, 1), "one page stays for the next slot");
        for _ in 0..9 * large.slots_per_page() {
            slab.allocate(large);
        }
        assert_eq!(slab.used_slots.len(), 10, "the other class gets the numbers of the released pages");
    }

    #[test]
    fn flush_shares_only_pages_of_its_slots() {
        let mut slab = Slab::default();
        let class = SizeClass::new(152, false);
        let mut shared = Pages::default();
        let slots: Vec<Slot> = (0..10 * class.slots_per_page()).map(|_| slab.allocate(class)).collect();
        shared.share(slab.pages(), slots[500]);
        let holders = |slot: &Slot| Arc::strong_count(&slab.pages.page(slot.page()).words);
        assert_eq!(slots.iter().filter(|slot| holders(slot) == 2).count(), class.slots_per_page());

        for slot in &slots {
            slab.free(*slot);
        }
        let other = SizeClass::new(800, false);
        let again = std::iter::repeat_with(|| slab.allocate(other)).find(|slot| slot.page() == slots[500].page());
        shared.share(slab.pages(), again.unwrap());
        assert_eq!(shared.class(again.unwrap()), other, "the new page replaces the released one");
    }

    #[test]
    fn hand_visits_each_used_slot_once() {
        let mut slab = Slab::default();
        assert_eq!(slab.next_in_use(), None);
        let mut slots: Vec<Slot> = (0..1_000).map(|n| slab.allocate(SizeClass::new(16 + n % 3 * 68, false))).collect();
        for slot in slots.extract_if(.., |slot| slot.0 % 5 == 0 || slot.page() == 2) {
            slab.free(slot);
        }
        slots.sort_by_key(|slot| slot.0);
        let found = (0..2_000).filter_map(|_| slab.next_in_use());
        assert!(found.take(2 * slots.len()).eq(slots.repeat(2)));
    }
}
