//! The inputs and effects of a [`Call`](super::Call).

use std::time::Duration;

use sloop_wire::message::{Request, SendTime};
use sloop_wire::types::{Instant, NodeId};

use super::profile::Kind;
use crate::failure::{Failure, mark_as_retry};
use crate::hedger::Nodes;

/// What has happened to a call.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Input {
    /// The caller has made the request.
    Start,
    /// A connection to this node can take the request.
    Connected(NodeId),
    /// There is no connection for [`Effect::Standby`].
    NoStandby,
    /// An attempt has succeeded. A saturated node asks not to be sent hedges.
    Replied { node: NodeId, is_saturated: bool },
    /// The attempt at `node` has failed, or else [`Effect::Connect`]. `jitter` is a random number below 1,000.
    Failed { node: Option<NodeId>, failure: Failure, jitter: u32 },
    /// The client is `connected` to these nodes, best first. The key's `replicas` include those that seem down.
    Discovered { connected: Nodes, replicas: Nodes },
    /// Whether the node has answered [`Effect::Ping`].
    Pinged(bool),
    /// The time of [`Call::wake_at`](super::Call::wake_at) has come.
    Timer,
}

/// What the client does next for a call. Each input has exactly one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Effect {
    /// Take a connection to `node`, or else the best one. The `avoided` nodes are a last resort. The answer is
    /// [`Input::Connected`], [`Input::Failed`] or [`Input::Timer`].
    ///
    /// If there is a `probe`, also read the key from that node in the background, for
    /// [`Hedger::on_probe`](crate::hedger::Hedger::on_probe).
    Connect { node: Option<NodeId>, avoided: Nodes, probe: Option<NodeId> },
    /// Find an open connection to a node that is not `avoided`, without waiting. The answer is [`Input::Connected`], or
    /// else [`Input::NoStandby`], in which case the client opens one for later.
    Standby { avoided: Nodes },
    /// Send the request over the connection of the last input, and then wait.
    Send(Attempt),
    /// Wait for [`Input::Replied`], [`Input::Failed`] or [`Input::Timer`].
    Wait,
    /// Unless a replica outside `tried` is connected, dial those replicas and the seed nodes, and wait for one `until`
    /// this time at most. The answer is [`Input::Discovered`].
    Discover { tried: Nodes, until: Instant },
    /// Ping a node, and wait for it `until` this time at most. The answer is [`Input::Pinged`].
    Ping { node: NodeId, until: Instant },
    /// Return the last reply. A write is incomplete if it may be applied twice.
    Succeed { is_hedged: bool, is_incomplete: bool },
    /// Fail with the `error`. If the write may have been applied, `unknown` is the failure that has left this open.
    /// Both count the call's [`Input::Failed`] from 0.
    Fail { error: usize, unknown: Option<usize> },
    /// Fail because the deadline has passed. A write may have been applied.
    TimeOut,
}

/// How one attempt differs from the caller's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// How long the node may take.
    pub timeout: Duration,
    /// The time since the first attempt.
    pub age: Duration,
    /// Whether the attempt includes its send time, which lets the node drop it if it was delayed for too long.
    pub has_send_time: bool,
    /// How long that is, if it is less than the timeout.
    pub max_delay: Option<Duration>,
    /// Whether fallbacks do not count towards W, although the caller would accept them.
    pub is_strict: bool,
    /// Whether another attempt may have been applied, so that a patch is only looked up.
    pub is_retry: bool,
    /// Whether the client gives the operation a new number, which later attempts keep.
    pub has_new_number: bool,
}

impl Attempt {
    /// Turns a copy of the caller's request into this attempt, apart from its number.
    pub fn apply(&self, request: &mut Request, now: Instant) {
        if self.is_retry {
            mark_as_retry(request);
        }
        let has_age = !self.age.is_zero() && Kind::of(request).is_ordinary_write();
        let Some(options) = request.options_mut() else { return };
        options.strict |= self.is_strict;
        // The rest is for the network.
        options.timeout_ms = (millis(self.timeout) * 9 / 10).max(1);
        options.age_ms = if has_age { millis(self.age) } else { 0 };
        let max_delay_ms = self.max_delay.map_or(0, |delay| u16::try_from(millis(delay)).unwrap_or(u16::MAX));
        options.send_time = self.has_send_time.then_some(SendTime { sent_at_ms: (now.0 / 1_000) as u32, max_delay_ms });
    }
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
