//! Backpressure from peers on repair sessions. An overloaded peer core delays only the sessions with that core.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::types::Instant;

use crate::limits::SESSION_BACKOFF;
use crate::peer::background_work::BackgroundWork;
use crate::throttle::pipelining::MessageSize;

/// When this shard may next ask each peer core for data.
#[derive(Debug, Default)]
pub(crate) struct PeerPacing {
    /// Peer cores that failed to serve a session and have not sent a page since. The I/O thread of such a core may be
    /// busy for minutes while the core still answers all other requests.
    overloaded_peers: BTreeMap<PeerCore, Overloaded>,
    /// The end of the pause that a peer requested with its last page. Most sessions need only one page, so the pause
    /// applies to all sessions of that kind of work.
    paused_until: BTreeMap<(PeerCore, BackgroundWork), Instant>,
    /// How much a session has in flight: a pulled page, or its pushes.
    pub(crate) page_size: MessageSize,
}

#[derive(Debug, Default)]
struct Overloaded {
    failures: u32,
    backoff_until: Instant,
}

impl PeerPacing {
    /// Backs off from a peer core that timed out or rejected a request as overloaded.
    pub(crate) fn on_overloaded(&mut self, peer: PeerCore, now: Instant) {
        let overload = self.overloaded_peers.entry(peer).or_default();
        // Sessions that started together fail together, so they count as one failure.
        if now >= overload.backoff_until {
            overload.failures += 1;
            overload.backoff_until = now + SESSION_BACKOFF.delay(overload.failures);
        }
    }

    /// Resets the backoff of a peer core that has sent a page, and starts the pause that it requested.
    pub(crate) fn on_page(&mut self, peer: PeerCore, work: BackgroundWork, pause: Duration, now: Instant) {
        self.overloaded_peers.remove(&peer);
        self.paused_until.insert((peer, work), now + pause);
    }

    /// Returns when one session may probe an overloaded peer core, or `None` if it is not known to be overloaded.
    pub(crate) fn backoff_until(&self, peer: PeerCore) -> Option<Instant> {
        self.overloaded_peers.get(&peer).map(|overload| overload.backoff_until)
    }

    pub(crate) fn is_paused(&self, peer: PeerCore, work: BackgroundWork, now: Instant) -> bool {
        self.paused_until.get(&(peer, work)).is_some_and(|until| now < *until)
    }
}
