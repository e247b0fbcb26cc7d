//! Tracks whether the replicas have every write that a fallback has helped to acknowledge.
//!
//! Such a write can be missing from any quorum of replicas, even from all of them, until the fallback has delivered its
//! hints. So each shard keeps asking the fallbacks of its partitions whether they have any. A cluster without fallbacks
//! sends no message.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{HINT_POLL_INTERVAL, HINT_REPORT_LIFETIME};
use sloop_wire::types::{Instant, NodeId};

use crate::peer::{PeerResponse, PeerResult};

/// What the fallbacks of a shard's partitions have reported.
#[derive(Debug, Default)]
pub(crate) struct SloppyWrites {
    fallbacks: BTreeMap<PeerCore, Fallback>,
    /// The period in which all of them count as having no hints.
    settled: Option<Period>,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    since: Instant,
    until: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Fallback {
    /// A partition by which requests reach the core.
    partition: Partition,
    asked_at: Option<Instant>,
    is_awaited: bool,
    settled: Option<Period>,
}

impl SloppyWrites {
    /// Replaces the fallbacks, each given with one of its partitions.
    pub(crate) fn set_fallbacks(&mut self, cores: BTreeMap<PeerCore, Partition>) {
        let previous = std::mem::take(&mut self.fallbacks);
        let fallback = |(core, partition)| {
            let unknown = Fallback { partition, asked_at: None, is_awaited: false, settled: None };
            (core, Fallback { partition, ..previous.get(&core).copied().unwrap_or(unknown) })
        };
        self.fallbacks = cores.into_iter().map(fallback).collect();
        self.update();
    }

    /// Lets the next call of [`SloppyWrites::take_due`] return the cores of a node that has just connected.
    pub(crate) fn on_connected(&mut self, node: NodeId) {
        for (_, fallback) in self.fallbacks.iter_mut().filter(|(core, fallback)| core.0 == node && !fallback.is_awaited)
        {
            fallback.asked_at = None;
        }
    }

    /// Returns the cores that the caller must ask now.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<(PeerCore, Partition)> {
        let mut due = Vec::new();
        for (core, fallback) in &mut self.fallbacks {
            if !fallback.is_awaited && fallback.asked_at.is_none_or(|at| now.since(at) >= HINT_POLL_INTERVAL) {
                fallback.asked_at = Some(now);
                fallback.is_awaited = true;
                due.push((*core, fallback.partition));
            }
        }
        due
    }

    /// Records the response of a core that is `network_time` away.
    pub(crate) fn on_response(&mut self, now: Instant, core: PeerCore, network_time: Duration, response: &PeerResult) {
        let Some(fallback) = self.fallbacks.get_mut(&core) else { return };
        let (true, Some(asked_at)) = (std::mem::take(&mut fallback.is_awaited), fallback.asked_at) else { return };
        match response {
            Ok(PeerResponse::Backlog(0)) => {
                let since = fallback.settled.filter(|period| now <= period.until).map_or(now, |period| period.since);
                fallback.settled = Some(Period { since, until: asked_at + HINT_REPORT_LIFETIME + 2 * network_time });
            }
            Ok(PeerResponse::Backlog(_)) => fallback.settled = None,
            // The last report runs out.
            _ => {}
        }
        self.update();
    }

    fn update(&mut self) {
        let always = Period { since: Instant(0), until: Instant(u64::MAX) };
        self.settled = self.fallbacks.values().try_fold(always, |all, fallback| {
            let Period { since, until } = fallback.settled?;
            Some(Period { since: all.since.max(since), until: all.until.min(until) })
        });
    }

    /// Returns since when the replicas have had every sloppy write that is older than [`HINT_REPORT_LIFETIME`], or
    /// `None` if they may lack one.
    #[inline]
    pub(crate) fn settled_since(&self, now: Instant) -> Option<Instant> {
        self.settled.filter(|period| now <= period.until).map(|period| period.since)
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::CoreId;

    use super::*;

    #[test]
    fn writes_are_settled_while_every_fallback_reports_no_hints() {
        let cores = [1, 2].map(|node| (NodeId(node), CoreId(0)));
        let mut writes = SloppyWrites::default();
        writes.set_fallbacks(cores.map(|core| (core, Partition(0))).into());
        let mut poll = |seconds: u64, hints: &[u64]| {
            let now = Instant(seconds * 1_000_000);
            writes.take_due(now);
            for (core, hints) in cores.iter().zip(hints) {
                writes.on_response(now, *core, Duration::ZERO, &Ok(PeerResponse::Backlog(*hints)));
            }
            writes.settled_since(now).map(|since| since.0 / 1_000_000)
        };
        assert_eq!([poll(1, &[0, 1]), poll(2, &[0, 0]), poll(3, &[0, 0])], [None, Some(2), Some(2)]);
        assert_eq!([poll(4, &[0]), poll(5, &[0]), poll(6, &[0, 0])], [Some(2), None, None]);
        assert_eq!(poll(7, &[0, 0]), Some(7));
    }
}
