//! Tests that involve other replicas.

use sloop_wire::message::Expiry;

use super::*;
use crate::causality::{Ballot, Register};
use crate::ids::TicketId;
use crate::io::SenderState;
use crate::merkle::key_digest;
use crate::peer::{Compare, Fetch, GcRequest, GcStep, Merge, Traffic, TreeLevel};
use crate::ring;
use crate::ring::{ChangeStep, Layout, LayoutNode, ReplicationConfig};
use crate::state::continuations::RequestRpc;

const UNDECODABLE: PeerResponse = PeerResponse::Rejected(Rejection::Undecodable);

impl Harness {
    /// Delivers a request from a peer with the same layout.
    pub(super) fn receive_request(&mut self, request: PeerRequest) {
        self.receive_with_ticket(TicketId(1), request);
    }

    pub(super) fn receive_with_ticket(&mut self, ticket: TicketId, request: PeerRequest) {
        let sender = SenderState { layout: self.shard.state.view.newest_layout_id(), ..SenderState::default() };
        let arrival = Arrival::fresh(self.now, DEFAULT_TIMEOUT);
        self.feed(Input::PeerRequest { ticket, sender, request, arrival });
    }
}

#[test]
fn hints_carry_replaced_operations() {
    let retry = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let mut fallback = Harness::new();
    fallback.write(retry.clone());
    for value in ["2", "3"] {
        fallback.write(put("a", value));
    }
    let replaced = fallback.replaced.clone();
    assert_eq!(replaced.len(), 1, "only the first write has an operation id");

    let mut replica = Harness::new();
    let merge = Merge { replaced: replaced.into(), ..Merge::new(&key("a"), &fallback.durable[&key("a")], None) };
    replica.receive_request(PeerRequest::Merge(merge));
    replica.sync();
    assert!(replica.write(retry.clone()).deduplicated);
    replica.crash(replica.replaced.iter().map(|replaced| (key("a"), *replaced)).collect());
    assert!(replica.write(retry).deduplicated, "it is durable");
    assert_eq!(replica.values("a"), ["3"]);
}

#[test]
fn gateway_passes_on_the_coordinators_gc_round() {
    let mut coordinator = Harness::new();
    coordinator.write(put("a", "1"));
    let merge = Merge::new(&key("a"), &coordinator.durable[&key("a")], None);

    let mut gateway = Shard::new(Instant(0), config(2, vec![]));
    let partition = gateway.state.ring.partition(&key("a"));
    gateway.state.fences.on_drained(partition, 2);
    gateway.state.fences.fence(partition, 2);
    let (me, other) = (gateway.view().me, NodeId(7));
    let stale = SenderState {
        layout: gateway.view().newest_layout_id(),
        reads_use_layout: true,
        is_restricted: false,
        is_second_hop: false,
        gc_round: 1,
        time_upper_bound: None,
    };
    let mut handle = |input| {
        let mut effects = Effects::new();
        gateway.handle(Now::default(), input, &mut Uncached::default(), &mut effects);
        effects
    };

    let request = PeerRequest::Merge(Merge { pass_to: [other].into(), ..merge.clone() });
    let arrival = Arrival::fresh(Instant(0), DEFAULT_TIMEOUT);
    let effects = handle(Input::PeerRequest { ticket: TicketId(1), sender: stale, request, arrival });
    let [Effect::PeerRequest { to, id, sender, request, .. }] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!((*to, *sender, request), (other, stale, &PeerRequest::Merge(merge)));

    let rejection = PeerResponse::Rejected(Rejection::StaleRound(2));
    let effects = handle(Input::PeerResponse { request: *id, response: Ok(rejection.clone()) });
    let [Effect::PeerResponse { response, .. }] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(*response, PeerResponse::PerReplica(vec![(vec![me, other], rejection)]));
}

#[test]
fn relay_keeps_comparisons_apart_from_values_and_passes_saturation_on() {
    let mut writer = Harness::new();
    writer.write(put("a", "1"));
    let merge = PeerRequest::merge(&key("a"), &writer.durable[&key("a")], None);
    let compare = Compare { partitions: [Partition(0)].into(), level: TreeLevel::Root, digest: 0, cutoff: None };

    let [view, target, _] = View::three_nodes(ReplicationConfig::default());
    let sender = SenderState { layout: view.newest_layout_id(), ..SenderState::default() };
    let mut relay = Shard::new(Instant(0), ShardConfig { view: Arc::new(view), ..config(2, vec![]) });
    let mut handle = |input| {
        let mut effects = Effects::new();
        relay.handle(Now::default(), input, &mut Uncached::default(), &mut effects);
        effects
    };
    handle(Input::Connected(target.me));
    for (request, expected, is_busy) in
        [(PeerRequest::Compare(compare), Traffic::Check, false), (merge, Traffic::Repair, true)]
    {
        let request = PeerRequest::Relay(target.me, Box::new(request));
        let arrival = Arrival::fresh(Instant(0), DEFAULT_TIMEOUT);
        let effects = handle(Input::PeerRequest { ticket: TicketId(1), sender, request, arrival });
        let [Effect::PeerRequest { id, traffic, .. }] = &effects[..] else { panic!("{effects:?}") };
        if is_busy {
            handle(Input::PeerSaturated(*id));
        }
        let effects = handle(Input::PeerResponse { request: *id, response: Ok(PeerResponse::Ack) });
        let [Effect::PeerResponse { is_saturated, .. }] = &effects[..] else { panic!("{effects:?}") };
        assert_eq!((*traffic, *is_saturated), (expected, is_busy));
    }
}

/// A round keeps the register that its prepare has found, and could propose on top of it after a collection.
#[test]
fn drain_waits_for_a_paxos_round() {
    let mut config = config(1, vec![]);
    Arc::make_mut(&mut config.view).epoch = 1;
    let mut harness = Harness { shard: Shard::new(Instant(0), config), is_cached: true, ..Harness::new() };
    let partition = harness.shard.state.ring.partition(&key("=a"));
    let id = harness.request(put("=a", "1"));
    assert!(matches!(harness.shard.in_flight(partition).first(), Some(InFlight::Round(_))));
    // One fsync is for the promise, and one for the register.
    harness.sync();
    harness.sync();
    assert!(harness.outcome(id).is_ok() && harness.shard.in_flight(partition).is_empty());
}

#[test]
fn timeout_does_not_make_a_core_healthy() {
    let mut state = ShardState::new(Now::default(), config(1, vec![]));
    let stuck = NodeId(7);
    let purpose = RpcPurpose::Coordinator(Requester::Client(RequestId(1)), RequestRpc::Read { attempt: 0 });
    state.send(
        stuck,
        Partition(0),
        PeerRequest::Fetch(Fetch { key: key("a"), known: None, before_write: None }),
        purpose,
    );
    let Some(&Effect::PeerRequest { id, deadline, .. }) = state.effects.last() else { panic!("no request") };
    state.now.instant = deadline;
    state.complete_rpc(id, &Ok(PeerResponse::Rejected(Rejection::Timeout)));
    assert_eq!(state.peers.worst(stuck, deadline).0, Health::Unresponsive);
}

#[test]
fn coordinator_is_judged_by_pings() {
    let coordinator = NodeId(7);
    let mut config = config(1, vec![]);
    let members = &mut Arc::make_mut(&mut config.view).members;
    members.push(ring::Member { node: coordinator, ..members[0].clone() });
    members.sort_by_key(|member| member.node);
    let mut state = ShardState::new(Now::default(), config);
    let health = |state: &ShardState| state.peers.worst(coordinator, state.now.instant + Duration::from_secs(1)).0;

    let request = PeerRequest::Forward(Box::new(Request::Get(Get::new(key("a")))));
    let purpose = RpcPurpose::Coordinator(Requester::Client(RequestId(1)), RequestRpc::Forward { id: 1 });
    state.send(coordinator, Partition(0), request, purpose);
    assert_eq!(health(&state), Health::Healthy, "it may be waiting for another replica");
    state.ping(Partition(0), coordinator);
    assert_eq!(health(&state), Health::Unresponsive);
}

#[test]
fn replica_checks_expiry_against_its_own_clock() {
    let mut harness = Harness::new();
    let options = RequestOptions { expiry: Some(Expiry::After(1_000)), ..RequestOptions::default() };
    let Request::Put(put) = put("a", "1") else { unreachable!("it is a PUT") };
    harness.write(Request::Put(Put { options, ..put }));
    let (key, partition) = (key("a"), harness.shard.state.ring.partition(&key("a")));
    let keys = vec![(key.clone(), key_digest(&key, &harness.durable[&key]))];
    for (round, has_expired) in [(1, false), (2, true)] {
        let step = GcStep::Agree(keys.clone());
        harness.receive_request(PeerRequest::Gc(Box::new(GcRequest { partition, round, step })));
        let response = format!("{:?}", PeerResponse::Gc(vec![has_expired]));
        assert!(
            harness.effects.last().is_some_and(|effect| effect.contains(&response)),
            "{:?}",
            harness.effects.last()
        );
        harness.now = harness.now + Duration::from_secs(2);
    }
}

#[test]
fn replacement_takes_no_part_in_a_round() {
    let mut config = config(1, vec![]);
    let view = Arc::make_mut(&mut config.view);
    view.epoch = 1;
    view.members[0].data_dir_id += 1;
    let mut harness = Harness { shard: Shard::new(Instant(0), config), ..Harness::new() };
    let step = GcStep::Agree(Vec::new());
    harness.receive_request(PeerRequest::Gc(Box::new(GcRequest { partition: Partition(0), round: 1, step })));
    assert!(harness.effects.last().is_some_and(|effect| effect.contains("NoData")), "{:?}", harness.effects);
}

#[test]
fn local_write_waits_for_a_joining_replica() {
    let mut harness = Harness::new();
    let id = harness.request(put("a", "1"));

    let before = harness.shard.view().clone();
    let other = NodeId(before.me.0 ^ 1);
    let layout_node = |node| LayoutNode { id: node, data_dir_id: 1, zone: "".into(), weight: 1 };
    let mut nodes = [before.me, other];
    nodes.sort_unstable();
    let (number, replicas) = (before.newest_layout_id().number + 1, [0, 1].repeat(16).into_iter().collect());
    let pending =
        Arc::new(Layout::new(number, ReplicationConfig { n: 2, r: 1, w: 2 }, nodes.map(layout_node).into(), replicas));
    let change = ring::LayoutChange {
        current: Arc::clone(&before.layout),
        pending,
        step: ChangeStep::Write,
        has_transferred: false,
    };
    let view = View { epoch: before.epoch + 1, change: Some(Arc::new(change)), ..before };
    let now = Now { instant: harness.now, wall: WallTime(0) };
    let mut effects = Effects::new();
    harness.shard.handle(now, Input::View(Arc::new(view)), &mut Uncached::default(), &mut effects);
    harness.shard.handle(now, Input::Synced { through: harness.wal[0].lsn }, &mut Uncached::default(), &mut effects);

    let is_acknowledged =
        |effect: &Effect| matches!(effect, Effect::Reply { id: other_id, outcome: Ok(_) } if *other_id == id);
    assert!(!effects.iter().any(is_acknowledged), "the local write alone is no longer enough: {effects:?}");
    let is_for_other = |effect: &Effect| match effect {
        Effect::PeerRequest { to, request: PeerRequest::Merge(_), .. } => *to == other,
        Effect::Append(Append { mutation: Mutation::Hint(hint), .. }) => hint.target == other,
        _ => false,
    };
    assert!(effects.iter().any(is_for_other), "the new replica gets the write, or a hint: {effects:?}");
}

#[test]
fn rollback_is_reported_and_retires_the_actor() {
    let mut original = Harness::new();
    let lost = original.write(put("a", "1")).dot;

    let mut harness = Harness::new();
    harness.receive_request(PeerRequest::merge(&key("a"), &original.durable[&key("a")], None));
    assert!(harness.effects.contains(&format!("{:?}", Effect::RolledBack)), "{:?}", harness.effects);
    assert_eq!(harness.shard.stats().rollbacks, 1);
    assert_ne!(harness.write(put("b", "1")).dot.actor, lost.actor);
}

#[test]
fn fork_stops_its_proposer_but_not_a_replacement() {
    for is_replacement in [false, true] {
        let mut harness = Harness::new();
        let (me, epoch) = (harness.shard.state.view.me, harness.shard.state.epoch() - u64::from(is_replacement));
        let ballot = Ballot { epoch, count: 1, proposer: ActorId::new(me, 99) };
        for counter in [2, 3] {
            let side = Register { ballot, ..Register::default() }.into_versions(counter, None, WallTime(1), None);
            let side = Arc::new(side.with_parent(1)).with_voter(me);
            harness.receive_request(PeerRequest::merge(&key("=a"), &side, None));
            harness.sync();
        }
        assert_eq!(harness.shard.stats().rollbacks, u64::from(!is_replacement));
    }
}

impl Harness {
    /// Fails all stalled loads, and any that they trigger, as undecodable.
    fn fail_loads_as_undecodable(&mut self) {
        while let Some((load, _)) = self.stalled_loads.as_mut().and_then(Vec::pop) {
            let unreadable =
                Unreadable { reason: "invalid versions".to_owned(), is_corrupt: false, is_undecodable: true };
            self.feed(Input::Loaded { load, result: Err(unreadable) });
        }
    }
}

#[test]
fn undecodable_key_fails_reads_until_deleted() {
    let mut harness = Harness::new();
    let lost = harness.write(put("a", "1")).dot;
    harness.stalled_loads = Some(vec![]);
    let read = harness.request(Request::Get(Get::new(key("a"))));
    let deleted = harness.request(delete("a"));
    harness.fail_loads_as_undecodable();
    harness.finish_loads();
    harness.sync();

    assert!(matches!(harness.outcome(read), Err(ServerError::Unreadable { .. })));
    let Ok(Reply::Write(result)) = harness.outcome(deleted) else { panic!("the delete failed") };
    assert_ne!(result.dot.actor, lost.actor, "an actor must not claim dots that it has lost");
    assert!(harness.values("a").is_empty());
}

#[test]
fn delete_succeeds_when_all_replicas_are_undecodable() {
    let request = delete("a");
    let views = View::three_nodes(ReplicationConfig { n: 3, r: 2, w: 2 });
    let first = views[0].layout.replicas(request.partition(Ring::new(16))).next().unwrap();
    let view = views.into_iter().find(|view| view.me == first).unwrap();
    let mut shard = Shard::new(Instant(0), ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view));

    let arrival = Arrival::fresh(Instant(0), DEFAULT_TIMEOUT);
    let request = Input::Request { id: RequestId(1), tenant: Tenant::SOLE, request, arrival };
    let mut inputs = std::collections::VecDeque::from([request]);
    let mut reply = None;
    while let Some(input) = inputs.pop_front() {
        let mut effects = Effects::new();
        shard.handle(Now { instant: Instant(0), wall: WallTime(0) }, input, &mut Uncached::default(), &mut effects);
        for effect in effects {
            match effect {
                Effect::Load { load, .. } => {
                    let unreadable = Unreadable { reason: String::new(), is_corrupt: false, is_undecodable: true };
                    inputs.push_back(Input::Loaded { load, result: Err(unreadable) });
                }
                Effect::PeerRequest { id, request, .. } => {
                    let response = match request {
                        PeerRequest::Fetch(_) => UNDECODABLE,
                        _ => PeerResponse::Stored,
                    };
                    inputs.push_back(Input::PeerResponse { request: id, response: Ok(response) });
                }
                Effect::Append(append) => inputs.push_back(Input::Synced { through: append.lsn }),
                Effect::Reply { outcome, .. } => reply = Some(outcome),
                _ => {}
            }
        }
    }
    assert!(matches!(&reply, Some(Ok(Reply::Write(result))) if result.quorum.n == 3), "{reply:?}");
}
