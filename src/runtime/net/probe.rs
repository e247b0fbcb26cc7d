//! Probes the links to a peer. Gossip cannot show that they work, because its packets are small and usually travel over
//! UDP.
//!
//! For each peer, a worker probes one link at a time by sending a large frame, which the other end echoes. This exposes
//! an MTU black hole, one-way packet loss or a stalled worker, even while there is no client traffic.

use std::time::Duration;

use sloop_wire::types::Instant;

use crate::metrics::heartbeat::LinkState;

/// Minimum time between two probes of one peer.
const MIN_INTERVAL: Duration = Duration::from_secs(3);

/// In a large cluster, the interval grows by this much per peer, which limits a worker's probes to 40 kB per second.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(500);

/// A link has stalled if nothing at all has arrived on it for this long while a probe is in flight. Other responses
/// count too, because a probe may wait behind many requests.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The next step in probing a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    Send,
    /// The probe has timed out. Reconnecting is faster than waiting for TCP, whose retransmissions back off.
    Reconnect,
}

/// The probe state of one peer.
#[derive(Debug)]
pub(super) struct Prober {
    /// Index of the link to probe. It only advances after a success, so a bad link is not hidden by good ones.
    pub(super) link: usize,
    /// When the probe in flight was sent.
    sent_at: Option<Instant>,
    /// When the last probe was answered, or `None` if a link has been lost since.
    returned_at: Option<Instant>,
    has_timed_out: bool,
}

impl Prober {
    /// Creates a prober that starts with the link at index `link`.
    pub(super) fn new(link: usize) -> Prober {
        Prober { link, sent_at: None, returned_at: None, has_timed_out: false }
    }

    /// Returns what to do now. `read_at` is when bytes last arrived on the probed link, and `peers` is the number of
    /// peers.
    pub(super) fn poll(&mut self, now: Instant, read_at: Instant, peers: usize) -> Action {
        let interval = INTERVAL_PER_PEER.saturating_mul(u32::try_from(peers).unwrap_or(u32::MAX)).max(MIN_INTERVAL);
        match self.sent_at {
            Some(sent_at) if now.since(sent_at.max(read_at)) > TIMEOUT => {
                self.has_timed_out = true;
                Action::Reconnect
            }
            None if self.returned_at.is_none_or(|returned_at| now.since(returned_at) >= interval) => {
                self.sent_at = Some(now);
                Action::Send
            }
            _ => Action::Wait,
        }
    }

    /// Records that the probe was answered, and moves on to the peer's next link.
    pub(super) fn on_returned(&mut self, now: Instant, link_count: usize) {
        *self = Prober { returned_at: Some(now), ..Prober::new((self.link + 1) % link_count) };
    }

    /// Records that a link was lost. Its replacement may have the same problem, so it has to pass a probe before it
    /// counts as working.
    pub(super) fn on_lost(&mut self, link: usize) {
        self.returned_at = None;
        if link == self.link {
            self.sent_at = None;
        }
    }

    /// Returns the state of the peer's links, provided that all of them are connected.
    pub(super) fn state(&self) -> LinkState {
        match self.returned_at {
            _ if self.has_timed_out => LinkState::Stalled,
            Some(_) => LinkState::Working,
            None => LinkState::Connecting,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000)
    }

    #[test]
    fn stall_requires_silence_and_survives_reconnect() {
        let mut prober = Prober::new(0);
        assert_eq!(prober.poll(at(0), at(0), 2), Action::Send);
        assert_eq!(prober.state(), LinkState::Connecting);
        prober.on_returned(at(0), 2);
        assert_eq!([prober.poll(at(2), at(0), 2), prober.poll(at(3), at(0), 100)], [Action::Wait; 2]);
        assert_eq!(prober.poll(at(3), at(0), 2), Action::Send);

        assert_eq!(prober.poll(at(10), at(9), 2), Action::Wait);
        assert_eq!(prober.state(), LinkState::Working, "other responses still arrive");
        assert_eq!(prober.poll(at(12), at(9), 2), Action::Reconnect);
        assert_eq!(prober.state(), LinkState::Stalled);

        prober.on_lost(1);
        assert_eq!(prober.poll(at(13), at(13), 2), Action::Send);
        assert_eq!((prober.link, prober.state()), (1, LinkState::Stalled));
        prober.on_returned(at(13), 2);
        assert_eq!((prober.link, prober.state()), (0, LinkState::Working));
    }
}
