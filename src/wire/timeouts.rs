//! The timeouts that decide how fast nodes and clients notice a failure and recover from it.
//!
//! They derive from the six base values below. **To fail over twice as fast, halve all six**, and the rest follows,
//! except for the round trips in [`DIAL_TIMEOUT`]. If you change only some, the assertions at the end show which others
//! must change too. The Python client has copies of some.
//!
//! | Failure | Noticed after | Base value |
//! |---|---|---|
//! | A replica or coordinator stops responding | Twice its p99, or at least the base value | [`DEFAULT_HEDGE_DELAY`] |
//! | A coordinator or gateway responds, but not to this request | [`BYPASS_DELAY`] | [`MAX_HEDGE_DELAY`] |
//! | The proposer of a linearizable key stops responding | [`PING_INTERVAL`] + [`PING_TIMEOUT`] | [`PING_INTERVAL`] |
//! | A disk hangs | [`HUNG_DISK_TIMEOUT`] | [`HUNG_DISK_TIMEOUT`] |
//! | A node stops gossiping | [`GOSSIP_DETECTION_TIME`] | [`PROBE_PERIOD`] |
//! | A link stops moving bytes | [`LINK_DETECTION_TIME`] | [`LINK_TIMEOUT`] |
//!
//! The values apply within one site. Round trips to distant nodes are added where they are used.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::limits::DEFAULT_TIMEOUT;

// The base values.

/// Hedge delay while the replicas' latencies are unknown: several times the round trip and fsync of a healthy node.
pub const DEFAULT_HEDGE_DELAY: Duration = Duration::from_millis(25);

/// Maximum hedge delay of a read, and the hedge delay for a page of a listing. It is longer than a group commit or the
/// reads of a page on a busy disk.
pub const MAX_HEDGE_DELAY: Duration = Duration::from_millis(250);

/// How long a node waits for a proposer or an acceptor before it pings it, and the interval at which nodes and clients
/// poll a node that they are waiting for. A healthy node answers a ping well within this time, even with a slow disk.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);

/// How long a proposer waits for an fsync or a read of its own disk before it leaves its requests to another replica.
pub const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(1);

/// SWIM's protocol period: the interval between two probes, which go to the members in round-robin order.
pub const PROBE_PERIOD: Duration = Duration::from_millis(250);

/// A link is closed once a probe has been unanswered and its lane silent for this long. A link that has lasted longer
/// resets the [`DIAL_BACKOFF`].
pub const LINK_TIMEOUT: Duration = Duration::from_secs(2);

// Ordinary keys.

/// Minimum delay before a client hedges a write, which costs the second node a read of the replicas first.
pub const WRITE_HEDGE_DELAY: Duration = DEFAULT_HEDGE_DELAY.saturating_mul(2);

/// How long a request that has enough responses waits for one more from a healthy replica: the first read of a key that
/// the local replica may have missed, or a gateway for the rest of its region.
pub const EXTRA_REPLICA_WAIT: Duration = DEFAULT_HEDGE_DELAY;

/// Delay after which a request bypasses its coordinator or gateway regardless of the hedge budget, because that node
/// may be cut off from the replicas. A client likewise avoids a connection that has received nothing for this long.
pub const BYPASS_DELAY: Duration = MAX_HEDGE_DELAY;

/// How long a write that has its quorum waits for a second zone, and after its reply for the remaining replicas before
/// it stores hints. It outlasts a slow fsync or a TCP retransmission. A peer that takes longer to respond is late,
/// whatever its usual latency.
pub const STRAGGLER_TIMEOUT: Duration = MAX_HEDGE_DELAY.saturating_mul(2);

/// How long a forwarded write waits for the replicas before it is sent to a fallback, which lacks their data.
pub const FALLBACK_DELAY: Duration = BYPASS_DELAY.saturating_mul(4);

/// The time that a peer has for an RPC, from its arrival. The time in transit is limited only by the link. A client's
/// large write gets half of its remaining time, if that is longer.
pub const PEER_REQUEST_TIMEOUT: Duration = HUNG_DISK_TIMEOUT.saturating_mul(2);

/// A store that has accepted no write for this long counts as hung, and its writes are rejected without waiting.
pub const MAX_WRITE_STALL: Duration = HUNG_DISK_TIMEOUT.saturating_mul(2);

/// Interval at which a replica asks the fallbacks whether they have hints.
pub const HINT_POLL_INTERVAL: Duration = PING_INTERVAL.saturating_mul(4);

/// How long a fallback's answer that it has none lets reads report a staleness bound. It outlasts a late answer.
pub const HINT_REPORT_LIFETIME: Duration = HINT_POLL_INTERVAL.saturating_mul(3);

/// How long others are preferred to a peer that has timed out or been bypassed, before it gets another chance.
pub const PEER_COOLDOWN: Duration = PEER_REQUEST_TIMEOUT.saturating_mul(5);

/// How long a client gives a silent node to answer a ping while it holds a patch, which cannot go to another node.
pub const PATCH_PING_TIMEOUT: Duration = PEER_REQUEST_TIMEOUT;

/// Timeout of a client's own requests: for the ring, and to find out whether a node that it avoids has recovered.
pub const CLIENT_PROBE_TIMEOUT: Duration = STRAGGLER_TIMEOUT.saturating_mul(2);

// Linearizable keys.

/// A node that has answered nothing for this long, not even a ping, is silent. Paxos and clients then pass it over.
pub const PING_TIMEOUT: Duration = PING_INTERVAL.saturating_mul(2);

/// Delay before a request tries the replicas again, after none could propose it.
pub const ROUTE_RETRY_DELAY: Duration = PING_INTERVAL.checked_div(5).unwrap();

/// Maximum delay between a client's attempts. The key's next proposer is ready within a few round trips.
pub const MAX_FAILOVER_DELAY: Duration = ROUTE_RETRY_DELAY.saturating_mul(2);

/// Maximum of the random delay between two ballots of one proposer, which lets a rival finish its prepare and accept.
pub const MAX_BALLOT_DELAY: Duration = DEFAULT_HEDGE_DELAY.saturating_mul(2);

/// How long a proposer passes its requests on after an earlier replica has outbid it. That is how long two nodes may
/// disagree about a link.
pub const YIELD_TIME: Duration = LINK_TIMEOUT;

// The change feed.

/// Interval at which a consumer that has caught up asks for changes. The reports of a write's replicas that arrive
/// within one interval cost a single get.
pub const CHANGE_POLL_INTERVAL: Duration = DEFAULT_HEDGE_DELAY.saturating_mul(2);

/// How long a request for changes waits for a member, once half of them have responded. It is below
/// [`BYPASS_DELAY`], after which the client asks another node.
pub const CHANGE_READ_TIMEOUT: Duration = PING_TIMEOUT;

// Gossip.

/// The timeout of a direct SWIM probe, after which other members are asked to probe indirectly.
pub const PROBE_RTT: Duration = PING_INTERVAL;

/// How long a suspect has to refute the suspicion. The failure detector extends this while its own node is unhealthy.
pub const SUSPICION_TIMEOUT: Duration = PROBE_PERIOD.saturating_mul(3);

/// Time until gossip declares one of three nodes down: two periods until it is probed, one until the probe fails, and
/// the suspicion. With more nodes it takes less.
pub const GOSSIP_DETECTION_TIME: Duration = sum(&[PROBE_PERIOD.saturating_mul(3), SUSPICION_TIMEOUT]);

/// Interval between two attempts to contact the members that are down.
pub const REJOIN_INTERVAL: Duration = PROBE_PERIOD.saturating_mul(4);

// Restarts.

/// Time in which gossip finds the running members after a start. A restarted node that has recovered from a majority
/// waits this long for a replica that seems down, and [`PEER_REQUEST_TIMEOUT`] for one that is up.
pub const DISCOVERY_TIME: Duration = PROBE_PERIOD.saturating_mul(2);

/// How long a node waits to be contacted before it bootstraps a cluster alone.
pub const LISTEN_BEFORE_BOOTSTRAP: Duration = sum(&[REJOIN_INTERVAL, DISCOVERY_TIME]);

/// Minimum age of a hint that counts as backlog. A recovering node rejects accepts, so new hints keep arriving between
/// the counts that it requests every [`PING_INTERVAL`].
pub const MIN_BACKLOG_AGE: Duration = PING_INTERVAL.saturating_mul(2);

/// Maximum time for which a restarted node waits for its hints, rather than scanning for the writes that it missed. It
/// stops earlier if their number has not fallen for [`PEER_REQUEST_TIMEOUT`].
pub const MAX_HINT_WAIT: Duration = PEER_REQUEST_TIMEOUT.saturating_mul(10);

/// How long a layout change waits for the reports of nodes that are up. A node that has just joined sends none until it
/// serves, and one that has just failed counts as up until gossip notices.
pub const REPORT_TIMEOUT: Duration = PEER_REQUEST_TIMEOUT.saturating_mul(2);

// Links.

/// The longest supported round trip. A longer sample is due to a stall, and is discarded.
pub const MAX_RTT: Duration = Duration::from_secs(1);

/// Interval at which both ends check a link: the sender for a stall, and the receiver to report progress.
pub const LINK_CHECK_INTERVAL: Duration = LINK_TIMEOUT.checked_div(8).unwrap();

/// Minimum interval between the small probes of a link, whose echoes show whether the sender's clock has stood still.
pub const CLOCK_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A lane is probed once it has been silent for this long while a request of at least this age is in flight. A client
/// gives a ping this long before it closes the connection.
pub const MAX_SILENCE: Duration = LINK_CHECK_INTERVAL.saturating_mul(2);

/// Time until a link that has stopped moving bytes is closed, and its requests fail.
pub const LINK_DETECTION_TIME: Duration = sum(&[MAX_SILENCE, LINK_CHECK_INTERVAL, LINK_TIMEOUT, LINK_CHECK_INTERVAL]);

/// Timeout of an attempt to open a link. It takes four round trips with TLS, whose length may not be known yet.
pub const DIAL_TIMEOUT: Duration = sum(&[MAX_RTT.saturating_mul(4), MAX_SILENCE]);

/// Backoff between attempts to connect to a peer or to the seeds. For a link, it counts from the start of the attempt.
pub const DIAL_BACKOFF: Backoff = Backoff { min: PING_INTERVAL, max: LINK_TIMEOUT };

/// Nodes that have been able to reach each other for this long, plus 20 round trips, must serve requests together.
/// `docs/concepts/guarantees.md` guarantees it.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

// When the network heals, an attempt may be stuck, a new link may be about to be reset, or an old one may be dead
// without its worker knowing. In each case the next attempt starts in time, and gossip has recovered too.
const _: () =
    assert!(is_ascending(&[DIAL_BACKOFF.max, sum(&[DIAL_TIMEOUT, PING_INTERVAL, LINK_CHECK_INTERVAL]), RECOVERY_TIME]));
const _: () = assert!(is_ascending(&[sum(&[LINK_TIMEOUT, DIAL_BACKOFF.max, LINK_CHECK_INTERVAL]), RECOVERY_TIME]));
const _: () =
    assert!(is_ascending(&[sum(&[LINK_DETECTION_TIME, DIAL_BACKOFF.min, LINK_CHECK_INTERVAL]), RECOVERY_TIME]));
const _: () = assert!(is_ascending(&[sum(&[GOSSIP_DETECTION_TIME, REJOIN_INTERVAL]), RECOVERY_TIME]));

// Cheaper steps come first: a hedge, a bypass, a hint, a fallback. All leave the client time for another attempt.
const _: () = assert!(is_ascending(&[WRITE_HEDGE_DELAY, BYPASS_DELAY, STRAGGLER_TIMEOUT, FALLBACK_DELAY]));
const _: () = assert!(is_ascending(&[FALLBACK_DELAY, PEER_REQUEST_TIMEOUT, LINK_DETECTION_TIME, DEFAULT_TIMEOUT]));
// A duel of proposers or a slow fsync causes no failover, and a failover waits for neither gossip nor the link.
const _: () = assert!(is_ascending(&[MAX_BALLOT_DELAY, PING_INTERVAL]));
const _: () = assert!(is_ascending(&[STRAGGLER_TIMEOUT, HUNG_DISK_TIMEOUT]));
const _: () = assert!(is_ascending(&[sum(&[PING_INTERVAL, PING_TIMEOUT]), GOSSIP_DETECTION_TIME, YIELD_TIME]));
// A client fails over before it closes the connection.
const _: () = assert!(is_ascending(&[PING_TIMEOUT, MAX_SILENCE]));
// A protocol period has room for a direct and an indirect probe.
const _: () = assert!(is_ascending(&[PROBE_RTT.saturating_mul(2), PROBE_PERIOD]));
// A restarted node sees a backlog fall before it gives up, and a layout change sees a failed node go down.
const _: () = assert!(is_ascending(&[MIN_BACKLOG_AGE, DISCOVERY_TIME, PEER_REQUEST_TIMEOUT]));
const _: () = assert!(is_ascending(&[GOSSIP_DETECTION_TIME, REPORT_TIMEOUT]));

/// Returns the sum of the durations.
const fn sum(durations: &[Duration]) -> Duration {
    match durations {
        [] => Duration::ZERO,
        [first, rest @ ..] => first.saturating_add(sum(rest)),
    }
}

/// Returns whether each duration is shorter than the next.
pub const fn is_ascending(durations: &[Duration]) -> bool {
    match durations {
        [first, rest @ ..] if !rest.is_empty() => first.as_nanos() < rest[0].as_nanos() && is_ascending(rest),
        _ => true,
    }
}
