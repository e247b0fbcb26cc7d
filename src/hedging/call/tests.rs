//! Tests of the decisions of a call that the simulator does not reach, or does not check.

use sloop_wire::message::ServerError;
use sloop_wire::timeouts::{CLIENT_PROBE_TIMEOUT, DEFAULT_HEDGE_DELAY, PING_INTERVAL, PING_TIMEOUT};

use super::*;
use crate::failure::Failure;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const TIMEOUT: Duration = Duration::from_secs(5);
const NO_MAJORITY: ServerError = ServerError::NoMajority { needed: 2, got: 1 };

/// A client with connections to the three replicas of its key, and its current call.
struct Client {
    now: Instant,
    route: Route,
    hedger: Hedger,
    call: Call,
}

fn profile(kind: Kind) -> Profile {
    Profile {
        kind,
        id: if kind.is_write() { Id::Fixed } else { Id::None },
        timeout: TIMEOUT,
        bytes: 0,
        is_batch: false,
        has_default_quorum: true,
        is_repeat: false,
        may_wait: false,
        is_patient: false,
    }
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl Client {
    fn new() -> Client {
        let live_replicas = Nodes::from_iter([A, B, C]);
        let route = Route { live_replicas, replication_factor: Some(3), may_seek_majority: true, ..Route::default() };
        let now = Instant(1_000_000);
        Client { now, route, hedger: Hedger::new(100), call: Call::new(profile(Kind::Get), now) }
    }

    fn handle(&mut self, input: Input) -> Effect {
        self.call.handle(input, &mut Context { now: self.now, route: &self.route, hedger: &mut self.hedger })
    }

    fn start(&mut self, profile: Profile) -> Effect {
        self.call = Call::new(profile, self.now);
        self.handle(Input::Start)
    }

    fn send(&mut self, node: NodeId) -> Attempt {
        match self.handle(Input::Connected(node)) {
            Effect::Send(attempt) => attempt,
            other => panic!("expected an attempt, got {other:?}"),
        }
    }

    fn reply(&mut self, node: NodeId) -> Effect {
        self.handle(Input::Replied { node, is_saturated: false })
    }

    fn fail(&mut self, node: NodeId, failure: Failure) -> Effect {
        self.handle(Input::Failed { node: Some(node), failure, jitter: 0 })
    }

    fn wake(&mut self) -> Effect {
        self.now = self.call.wake_at();
        self.handle(Input::Timer)
    }

    /// Makes a call that `node` answers after `latency`.
    fn complete(&mut self, kind: Kind, node: NodeId, latency: Duration) {
        self.start(profile(kind));
        self.send(node);
        self.now = self.now + latency;
        self.reply(node);
    }

    /// Starts a call at A, and returns after how long it would be hedged.
    fn hedge_delay(&mut self, profile: Profile) -> Duration {
        self.start(profile);
        self.send(A);
        self.call.wake_at().since(self.now)
    }

    /// Makes a call whose attempts all fail, and returns them with the last effect.
    fn fail_all(&mut self, profile: Profile, failure: impl Fn(usize) -> Failure) -> (Vec<(NodeId, Attempt)>, Effect) {
        let all = self.route.live_replicas.clone();
        let untried = |avoided: &Nodes| all.iter().copied().find(|node| !avoided.contains(node));
        let mut attempts = Vec::new();
        let mut effect = self.start(profile);
        loop {
            effect = match effect {
                Effect::Connect { node, avoided, .. } => {
                    let node = node.or(untried(&avoided)).unwrap_or(A);
                    attempts.push((node, self.send(node)));
                    self.fail(node, failure(attempts.len() - 1))
                }
                Effect::Standby { avoided } => {
                    self.handle(untried(&avoided).map_or(Input::NoStandby, Input::Connected))
                }
                Effect::Discover { .. } => {
                    self.handle(Input::Discovered { connected: all.clone(), replicas: all.clone() })
                }
                Effect::Ping { .. } => self.handle(Input::Pinged(true)),
                Effect::Wait => self.wake(),
                last => return (attempts, last),
            };
        }
    }
}

#[test]
fn write_is_strict_at_each_replica_before_it_is_sloppy() {
    let (attempts, effect) = Client::new().fail_all(profile(Kind::Write), |_| Failure::of(&NO_MAJORITY));
    let made = Vec::from_iter(attempts.iter().map(|(node, attempt)| (*node, attempt.is_strict)));
    assert_eq!(made, [(A, true), (B, true), (C, true), (A, false), (B, false), (C, false)]);
    assert_eq!(effect, Effect::Fail { error: 5, unknown: None });
}

#[test]
fn patient_call_waits_out_an_outage() {
    let mut client = Client::new();
    let started_at = client.now;
    let (_, effect) =
        client.fail_all(Profile { is_patient: true, ..profile(Kind::Get) }, |_| Failure::of(&NO_MAJORITY));
    assert!(matches!(effect, Effect::Fail { .. }) && client.now.since(started_at) > TIMEOUT * 3 / 4, "{effect:?}");
}

#[test]
fn strict_attempt_leaves_half_of_a_short_timeout() {
    let mut client = Client::new();
    client.start(Profile { timeout: millis(300), ..profile(Kind::Write) });
    assert_eq!(client.send(A).timeout, millis(150));
}

#[test]
fn attempt_without_a_hedge_leaves_time_for_another_node() {
    let waiter = Profile { may_wait: true, ..profile(Kind::Proposal) };
    let patch = Profile { has_default_quorum: false, ..profile(Kind::Patch) };
    for (profile, timeout) in [
        (profile(Kind::Proposal), TIMEOUT / 2),
        (profile(Kind::Query), TIMEOUT / 2),
        (profile(Kind::Get), TIMEOUT),
        (waiter, TIMEOUT),
        (patch, TIMEOUT),
    ] {
        let mut client = Client::new();
        client.start(profile);
        assert_eq!(client.send(A).timeout, timeout, "{profile:?}");
    }
}

#[test]
fn overloaded_node_is_avoided_for_one_round() {
    let overloaded = Failure::of(&ServerError::overloaded(None));
    let (attempts, _) = Client::new().fail_all(profile(Kind::Get), |_| overloaded);
    assert_eq!(Vec::from_iter(attempts[..3].iter().map(|(node, _)| *node)), [A, B, A]);
}

#[test]
fn lookup_settles_for_fallbacks_unless_a_majority_lacks_the_patch() {
    let lost_rpc = ServerError::QuorumNotMet { needed: 2, got: 0 };
    for (error, stays_strict) in [(lost_rpc, false), (ServerError::PatchNotFound { needed: 2 }, true)] {
        let failure = |index| if index == 0 { Failure::lost(true) } else { Failure::of(&error) };
        let (attempts, effect) = Client::new().fail_all(profile(Kind::Patch), failure);
        assert!(attempts[1..].iter().all(|(_, attempt)| attempt.is_retry));
        assert_eq!((attempts[3].0, attempts[3].1.is_strict), (A, stays_strict));
        assert_eq!(effect, Effect::Fail { error: 0, unknown: Some(0) });
    }
}

#[test]
fn rejection_of_a_hedge_does_not_deny_the_first_attempt() {
    let mut client = Client::new();
    client.complete(Kind::Get, B, millis(1));
    client.start(profile(Kind::Write));
    client.send(A);
    assert_eq!(client.wake(), Effect::Standby { avoided: Nodes::from_iter([A]) });
    assert!(client.send(B).is_retry);
    let expired = ServerError::AlreadyExpired { expires_at: Default::default(), now: Default::default() };
    assert_eq!(client.fail(B, Failure::of(&expired)), Effect::Wait);
    assert_eq!(client.reply(A), Effect::Succeed { is_hedged: true, is_incomplete: true });
}

#[test]
fn only_a_stopped_clock_drops_the_send_time_and_with_it_the_hedge() {
    for (waited_ms, is_plausible) in [(60, true), (60_000, false)] {
        let mut client = Client::new();
        client.start(profile(Kind::Write));
        client.send(A);
        client.now = client.now + millis(61);
        client.fail(A, Failure::of(&ServerError::TooLate { waited_ms }));
        assert_eq!(client.send(A).has_send_time, is_plausible);
        assert_eq!(client.call.wake_at() < client.call.deadline(), is_plausible);
    }
}

#[test]
fn paused_replica_leaves_time_for_the_search() {
    let mut client = Client::new();
    let replicas = client.route.live_replicas.clone();
    let discovered = Input::Discovered { connected: replicas.clone(), replicas };
    client.start(profile(Kind::Patch));
    client.send(A);
    client.fail(A, Failure::of(&NO_MAJORITY));
    let until = client.now + TIMEOUT / 4;
    assert_eq!(client.handle(discovered.clone()), Effect::Ping { node: B, until });
    client.now = until;
    client.handle(Input::Pinged(false));
    assert_eq!(client.handle(discovered), Effect::Ping { node: C, until: until + TIMEOUT / 4 });
    client.handle(Input::Pinged(true));
    assert!(client.send(C).is_strict);
}

#[test]
fn request_of_a_batch_inherits_its_unknown_outcome() {
    let mut client = Client::new();
    client.route.may_seek_majority = false;
    client.start(Profile { is_batch: true, ..profile(Kind::Write) });
    client.send(A);
    client.fail(A, Failure::lost(true));
    client.wake();
    client.send(B);
    client.reply(B);

    client.call = client.call.split(profile(Kind::Write), B, client.now);
    assert!(matches!(client.fail(B, Failure::of(&ServerError::overloaded(None))), Effect::Connect { .. }));
    assert!(client.send(B).is_retry);
    assert_eq!(client.fail(B, Failure::of(&ServerError::DiskFull)), Effect::Fail { error: 2, unknown: Some(0) });
}

#[test]
fn transfer_postpones_the_hedge_and_the_deadline() {
    let mut client = Client::new();
    let delay = client.hedge_delay(profile(Kind::Get));
    client.call.set_transfer_time(TIMEOUT);
    assert_eq!(
        (client.call.wake_at(), client.call.deadline()),
        (client.now + delay + TIMEOUT, client.now + 2 * TIMEOUT)
    );
}

#[test]
fn saturated_node_gets_no_hedge() {
    let mut client = Client::new();
    client.start(profile(Kind::Get));
    client.send(B);
    client.handle(Input::Replied { node: B, is_saturated: true });
    client.hedge_delay(profile(Kind::Get));
    client.wake();
    assert_eq!(client.handle(Input::Connected(B)), Effect::Wait);
    client.wake();
    client.send(C);
}

#[test]
fn read_is_hedged_by_half_its_deadline_and_after_its_round_trips() {
    let mut client = Client::new();
    assert_eq!(client.hedge_delay(Profile { timeout: millis(20), ..profile(Kind::Get) }), millis(10));
    assert_eq!(client.hedge_delay(profile(Kind::Get)), 2 * DEFAULT_HEDGE_DELAY);

    let mut client = Client::new();
    client.route.network_time = 2 * PING_TIMEOUT;
    assert_eq!(client.hedge_delay(profile(Kind::Get)), 2 * PING_TIMEOUT + 2 * DEFAULT_HEDGE_DELAY);
    client.now = client.now + 2 * PING_TIMEOUT;
    assert_eq!(client.start(profile(Kind::Get)), Effect::Connect { node: None, avoided: Nodes::new(), probe: None });
}

#[test]
fn write_is_hedged_only_if_it_is_slower_than_usual() {
    let mut client = Client::new();
    let write = profile(Kind::Write);
    assert_eq!(client.hedge_delay(write), millis(100), "nothing is known yet");
    client.complete(Kind::Write, A, millis(170));
    assert_eq!(client.hedge_delay(write), millis(680));
    assert_eq!(client.hedge_delay(Profile { timeout: millis(500), ..write }), millis(250));

    client.complete(Kind::Get, B, Duration::ZERO);
    client.complete(Kind::Write, NodeId(4), Duration::ZERO);
    assert_eq!(client.hedge_delay(write), millis(680), "neither reads nor other nodes count");
    client.complete(Kind::Write, B, Duration::ZERO);
    assert_eq!(client.hedge_delay(write), millis(50), "another replica is much faster");
    client.hedger.forget(B);
    assert_eq!(client.hedge_delay(write), millis(680));
}

#[test]
fn unresponsive_node_is_probed_until_it_recovers() {
    let mut client = Client::new();
    client.hedge_delay(profile(Kind::Get));
    let connect = |avoided: &[NodeId], probe| Effect::Connect { node: None, avoided: avoided.into(), probe };
    for (pause, expected) in [
        (Duration::ZERO, connect(&[], None)),
        (PING_TIMEOUT, connect(&[A], Some(A))),
        (PING_INTERVAL, connect(&[A], None)),
        (CLIENT_PROBE_TIMEOUT, connect(&[A], Some(A))),
    ] {
        client.now = client.now + pause;
        assert_eq!(client.start(profile(Kind::Get)), expected);
    }
    client.hedger.on_probe(A, Some(millis(1)), client.now);
    assert_eq!(client.start(profile(Kind::Get)), connect(&[], None));
}

#[test]
fn write_moves_on_from_a_disk_that_fails_under_it() {
    let disk = |may_have_written| move |_| Failure { cause: crate::failure::Cause::Disk, may_have_written };
    let (attempts, effect) = Client::new().fail_all(profile(Kind::Write), disk(true));
    assert_eq!(Vec::from_iter(attempts.iter().take(3).map(|(node, _)| *node)), [A, B, C]);
    assert!(matches!(effect, Effect::Fail { unknown: Some(_), .. }), "{effect:?}");
    assert_eq!(Client::new().fail_all(profile(Kind::Write), disk(false)).0.len(), 1, "the node has tried the others");
}
