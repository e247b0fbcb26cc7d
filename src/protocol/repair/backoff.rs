//! How long a sync waits after a failure. An overloaded peer core delays only the syncs with that core.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::types::Instant;

use crate::limits::{MAX_SESSION_BACKOFF, MIN_SESSION_BACKOFF};

/// The delay after this many failures in a row: [`MIN_SESSION_BACKOFF`] at first, doubled each time up to [`MAX_SESSION_BACKOFF`].
pub(super) fn backoff(failures: u32) -> Duration {
    MIN_SESSION_BACKOFF.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(MAX_SESSION_BACKOFF)
}

/// Peer cores that failed to serve a sync and have not sent a page since. The store thread of such a core may be busy
/// for minutes, while the core itself still responds to everything else.
#[derive(Debug, Default)]
pub(super) struct BusyPeers {
    peers: BTreeMap<PeerCore, Busy>,
}

#[derive(Clone, Copy, Debug)]
struct Busy {
    failures: u32,
    not_before: Instant,
}

impl BusyPeers {
    /// The peer core did not respond to a sync in time, or was overloaded.
    pub(super) fn on_failure(&mut self, peer: PeerCore, now: Instant) {
        let busy = self.peers.entry(peer).or_insert(Busy { failures: 0, not_before: now });
        // Syncs that started together fail together. They count as one failure.
        if busy.not_before <= now {
            busy.failures += 1;
            busy.not_before = now + backoff(busy.failures);
        }
    }

    /// The peer core has sent a page, so it is no longer busy.
    pub(super) fn on_page(&mut self, peer: PeerCore) {
        self.peers.remove(&peer);
    }

    /// When the next sync with a busy peer core may start; `None` if the core is not known to be busy. Only one sync at
    /// a time may try.
    pub(super) fn not_before(&self, peer: PeerCore) -> Option<Instant> {
        self.peers.get(&peer).map(|busy| busy.not_before)
    }
}
