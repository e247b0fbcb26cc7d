//! Decides which slow clients lose their memory to requests that wait for it (docs/reference/limits.md).
//!
//! A large request or response holds its memory for as long as the client takes to send or read it. That harms nobody
//! until another request needs the memory, so only then is a transfer evicted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sloop_replication::io::tenant::Tenant;

use crate::fair::SIZE_RATIO;

/// Minimum interval between two calls of [`SlowTransfers::check`].
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Number of checks over which the rate of a transfer is measured. That outlasts a TCP retransmission, and lets a
/// waiting request succeed within a second. Checks are counted rather than time, so that a stall of the node does not
/// make clients look slow.
const MEASURED_CHECKS: usize = 4;

/// A transfer is slow if, at its rate, it needs more checks than this to finish.
const MAX_REMAINING_CHECKS: usize = 20;

/// A request that is being received, or a response that is being sent.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    /// Identifies the transfer from one check to the next.
    pub id: u64,
    /// The tenant that is charged for the memory.
    pub tenant: Tenant,
    /// The memory that evicting the transfer would free.
    pub held_bytes: usize,
    /// A counter of the bytes that have been transferred, from any starting value.
    pub moved_bytes: usize,
    /// The bytes that have not been transferred yet.
    pub remaining_bytes: usize,
}

/// The recent progress of the transfers that share one pool of memory.
#[derive(Debug, Default)]
pub struct SlowTransfers {
    /// The `moved_bytes` of each transfer at the latest checks, oldest first.
    history: BTreeMap<u64, VecDeque<usize>>,
}

impl SlowTransfers {
    /// Records the progress of all current transfers, and returns the ids of the slow ones to evict, so that each
    /// tenant frees the bytes that are `wanted_from` it.
    ///
    /// Those with the most bytes left go first. The one closest to completion stays, so that clients on a slow link
    /// finish one after the other instead of evicting each other forever. A tenant's only transfer gives way if it has
    /// stalled, or to a much smaller request, which cannot be evicted for it in turn.
    pub fn check(
        &mut self,
        transfers: impl Iterator<Item = Transfer>,
        wanted_from: impl Fn(Tenant) -> usize,
    ) -> Vec<u64> {
        let mut previous = std::mem::take(&mut self.history);
        let mut by_tenant = BTreeMap::<Tenant, Vec<(Transfer, Option<usize>)>>::new();
        for transfer in transfers {
            let mut history = previous.remove(&transfer.id).unwrap_or_default();
            history.push_back(transfer.moved_bytes);
            let earlier = if history.len() > MEASURED_CHECKS { history.pop_front() } else { None };
            let moved = earlier.map(|earlier| transfer.moved_bytes.wrapping_sub(earlier));
            self.history.insert(transfer.id, history);
            by_tenant.entry(transfer.tenant).or_default().push((transfer, moved));
        }

        let mut evicted = Vec::new();
        for (tenant, mut transfers) in by_tenant {
            let mut wanted = wanted_from(tenant);
            transfers.sort_unstable_by_key(|(transfer, _)| Reverse(transfer.remaining_bytes));
            if !matches!(transfers[..], [(only, moved)] if moved == Some(0) || wanted <= only.held_bytes / SIZE_RATIO) {
                transfers.pop();
            }
            for (transfer, moved) in transfers {
                let is_slow = moved.is_some_and(|moved| {
                    moved.saturating_mul(MAX_REMAINING_CHECKS / MEASURED_CHECKS) <= transfer.remaining_bytes
                });
                if is_slow && wanted > 0 {
                    wanted = wanted.saturating_sub(transfer.held_bytes);
                    evicted.push(transfer.id);
                }
            }
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 1_000;

    /// Runs transfers that move these bytes per check, and returns the indexes of the first ones to be evicted.
    fn first_evicted(rates: &[usize], wanted: usize) -> Vec<u64> {
        let mut slow_transfers = SlowTransfers::default();
        let mut evicted = vec![];
        for check in 0..=MEASURED_CHECKS {
            assert!(evicted.is_empty(), "no rate is known yet");
            let transfers = rates.iter().zip(0..).map(|(rate, id)| Transfer {
                id,
                tenant: Tenant::SOLE,
                held_bytes: SIZE,
                moved_bytes: rate * check,
                remaining_bytes: SIZE - rate * check,
            });
            evicted = slow_transfers.check(transfers, |_| wanted);
        }
        evicted
    }

    #[test]
    fn slow_transfers_are_evicted_only_as_needed() {
        assert!(first_evicted(&[3, 1, 2], 0).is_empty());
        assert_eq!(first_evicted(&[3, 1, 2], 1), [1]);
        assert_eq!(first_evicted(&[3, 1, 2], SIZE + 1), [1, 2]);
    }

    #[test]
    fn fast_transfers_are_never_evicted() {
        assert_eq!(first_evicted(&[100, 0, 50], usize::MAX), [1]);
    }

    #[test]
    fn one_of_several_slow_transfers_finishes() {
        assert_eq!(first_evicted(&[3, 1, 2], usize::MAX), [1, 2]);
        assert_eq!(first_evicted(&[3], 1), [0], "it may hold all of the memory");
        assert!(first_evicted(&[3], SIZE).is_empty(), "its retry would evict the request that it gave way to");
        assert_eq!(first_evicted(&[0], SIZE), [0]);
    }
}
