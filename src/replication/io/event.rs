//! Events that a shard reports for the log. The runtime logs them, and the simulator adds them to its trace.

use std::fmt;

use sloop_wire::message::Refusal;
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use crate::peer::{PeerResponse, PeerResult, Rejection, RpcError};

/// Something that an operator may need to know about. `Display` gives the log message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A request of a client or a peer was refused as overloaded.
    Refused(Refusal),
    /// A majority of a partition's replicas has lost data, so its linearizable keys wait for the operator.
    MajorityDamaged(Partition),
    /// A repair session has failed. The partition is retried after a backoff.
    SessionFailed {
        /// The purpose of the session.
        kind: SessionKind,
        /// The partition that was being synchronized.
        partition: Partition,
        /// Why the session failed.
        reason: FailureReason,
    },
    /// A garbage collection round that this shard led has failed. A later round collects its tombstones.
    GcRoundFailed {
        /// The partition that was being collected.
        partition: Partition,
        /// The round number.
        round: u32,
        /// Why the round failed.
        reason: FailureReason,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Refused(cause) => write!(
                f,
                "requests are refused as overloaded ({cause}): see `sloop_refusals_total` and docs/reference/limits.md"
            ),
            Event::MajorityDamaged(partition) => write!(
                f,
                "a majority of the replicas of partition {partition} have lost data, so its linearizable keys are \
                 unavailable: run `sloop cluster scrub --accept-data-loss` to continue without the writes that may be \
                 lost (docs/operating/recover.md)"
            ),
            Event::SessionFailed { kind, partition, reason } => {
                let kind = match kind {
                    SessionKind::Transfer => "transfer",
                    SessionKind::Repair => "repair",
                    SessionKind::Cleanup => "cleanup",
                    SessionKind::Gather => "gathering",
                };
                write!(f, "{kind} of partition {partition} failed and will be retried: {reason}")
            }
            Event::GcRoundFailed { partition, round, reason } => {
                write!(
                    f,
                    "garbage collection round {round} of partition {partition} failed and will be retried: {reason}"
                )
            }
        }
    }
}

/// The purpose of a repair session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// Streams a partition that this node gains in a layout change from one of its old replicas.
    Transfer,
    /// Reconciles two replicas that have diverged, in both directions.
    Repair,
    /// Pushes a partition that this node does not replicate to all of its replicas, and then deletes it locally.
    Cleanup,
    /// Pulls what another replica or a fallback has of a partition, for a consumer that is catching up.
    Gather,
}

/// Why a repair session or a garbage collection round has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailureReason {
    /// A node rejected a request.
    #[error("node {0} rejected the request ({1:?})")]
    Rejected(NodeId, Rejection),
    /// A request to a node timed out or could not be delivered.
    #[error("node {0} did not respond ({1:?})")]
    NoResponse(NodeId, RpcError),
    /// A node's response does not match the request.
    #[error("node {0} sent an invalid response")]
    InvalidResponse(NodeId),
    /// The local store could not read the data.
    #[error("a local read failed: {message}")]
    Unreadable {
        /// The store's error message.
        message: String,
        /// Whether the data is corrupt.
        is_corrupt: bool,
    },
    /// The local WAL has failed.
    #[error("the local WAL has failed")]
    WalFailed,
    /// The GC round timed out while waiting for the given node, and possibly others.
    #[error("timed out waiting for node {0}")]
    Timeout(NodeId),
    /// The given node failed the fence step, because it received a write to the partition after it had drained.
    #[error("node {0} received a write for the partition during the round")]
    ConcurrentWrite(NodeId),
    /// A layout change interrupted the round.
    #[error("the layout has changed")]
    LayoutChanged,
}

impl FailureReason {
    /// Classifies a response from `node` that is not the expected one.
    pub(crate) fn unexpected(node: NodeId, response: &PeerResult) -> FailureReason {
        match response {
            Ok(PeerResponse::Rejected(rejection)) => FailureReason::Rejected(node, *rejection),
            Ok(_) => FailureReason::InvalidResponse(node),
            Err(error) => FailureReason::NoResponse(node, *error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::Duration;

    use sloop_wire::types::{ActorId, CoreId, Instant, Key, Now, WallTime};

    use super::*;
    use crate::causality::ContextKey;
    use crate::causality::deletion::{QueuePage, QueuePosition};
    use crate::ids::ClusterVersion;
    use crate::io::store::Uncached;
    use crate::io::{Effect, Input, ScanPage};
    use crate::peer::{GcStep, PeerRequest};
    use crate::ring::{ClusterClock, ReplicationConfig, View};
    use crate::shard::{Shard, ShardConfig};

    /// Runs one shard of a three-node cluster whose peers answer with `respond`, and returns its first event. Every
    /// garbage collection queue has a key that is due.
    fn first_event(respond: impl Fn(PeerRequest) -> PeerResult) -> Event {
        let [view, ..] = View::three_nodes(ReplicationConfig { n: 2, r: 1, w: 1 });
        let clock = ClusterClock { offset_ms: Some(0), ..ClusterClock::default() };
        let view = View { clock, version: ClusterVersion::LATEST, ..view };
        let config = ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view);
        let mut shard = Shard::new(Instant(0), ShardConfig { tombstone_grace: Duration::from_secs(4), ..config });

        for millis in (0..60_000).step_by(100) {
            let now = Now { instant: Instant(millis * 1_000), wall: WallTime(millis) };
            let mut inputs = VecDeque::from([Input::Tick]);
            while let Some(input) = inputs.pop_front() {
                let mut effects = Vec::new();
                shard.handle(now, input, &mut Uncached::default(), &mut effects);
                for effect in effects {
                    inputs.push_back(match effect {
                        Effect::Event(event) => return event,
                        Effect::PeerRequest { id, request, .. } => {
                            Input::PeerResponse { request: id, response: respond(request) }
                        }
                        Effect::Load { load, .. } => Input::Loaded { load, result: Ok(None) },
                        Effect::Scan { id, .. } => Input::Scanned { scan: id, page: Ok(ScanPage::default()) },
                        Effect::ReadQueue(range) => {
                            let position = QueuePosition { time: WallTime(1), key: Key::new("k").unwrap() };
                            let page = QueuePage { entries: vec![(position, 1)], next: None };
                            Input::QueueRead { partition: range.partition, page: Ok(page) }
                        }
                        _ => continue,
                    });
                }
            }
        }
        panic!("no event was reported");
    }

    #[test]
    fn failed_repair_reports_its_reason() {
        let event = first_event(|request| match request {
            PeerRequest::Compare(compare) => {
                Ok(PeerResponse::Digests(vec![1; compare.partitions.len() * compare.level.digests()]))
            }
            PeerRequest::Pull(_) => Ok(PeerResponse::Rejected(Rejection::Overloaded)),
            _ => Ok(PeerResponse::Gc(vec![false])),
        });
        let Event::SessionFailed { kind: SessionKind::Repair, partition, reason } = &event else { panic!("{event}") };
        let FailureReason::Rejected(node, Rejection::Overloaded) = reason else { panic!("{event}") };
        let expected = format!("repair of partition {partition} failed and will be retried: node {node} rejected");
        assert_eq!(event.to_string(), expected + " the request (Overloaded)");
    }

    #[test]
    fn failed_gc_round_reports_its_reason() {
        let event = first_event(|request| match request {
            PeerRequest::Gc(request) if matches!(request.step, GcStep::Agree(_)) => Err(RpcError::NotAccepted),
            _ => Ok(PeerResponse::DigestMatch),
        });
        let Event::GcRoundFailed { reason, .. } = &event else { panic!("{event}") };
        assert!(matches!(reason, FailureReason::NoResponse(_, RpcError::NotAccepted)), "{event}");
    }
}
