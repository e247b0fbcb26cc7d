//! One core without an executor: the test sends messages and mail, and reads the core's channels.

use sloop_protocol::causality::{ContextKey, VersionSet};
use sloop_protocol::ids::RequestId;
use sloop_protocol::quorum::Quorums;
use sloop_protocol::ring::{Layout, LayoutNode, ReplicationConfig, View};
use sloop_protocol::store::{AdmissionError, LocalStore};
use sloop_wire::message::{Expiry, Get, Outcome, Put, ReadResult, Reply, Request, RequestOptions, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{NodeId, Value};

use super::*;
use crate::fixtures::{World, key_of, ring, view};

impl World {
    /// Sends a request for a key of the other core.
    fn request_other(&mut self, deadline_ms: u32) -> oneshot::Receiver<Outcome> {
        let key = key_of(CoreId(1));
        let (answer, reply) = oneshot::channel();
        let request = Request::Get(Get {
            key,
            options: RequestOptions { timeout_ms: deadline_ms, ..RequestOptions::default() },
            after: None,
        });
        self.core.on_control_request(ControlRequest::Request { tenant: Tenant::SOLE, request, answer });
        reply
    }

    fn ticket(&self) -> RequestId {
        match self.other.try_recv() {
            Ok(CoreMessage::Forward { ticket, .. }) => ticket,
            other => panic!("{other:?}"),
        }
    }
}

fn found() -> Outcome {
    let level = Quorums::of(&View::standalone("a", ShardMap { count: 1, salt: 0 }, 1).layout).read(0).unwrap().report();
    let context = VersionSet::default().context().encode(ContextKey::new(7), &Key::new("a").unwrap());
    Ok(Reply::Read(ReadResult { siblings: vec![], context, quorum: level, replica_names: vec![] }))
}

#[test]
fn a_forwarded_request_ends_by_its_deadline_when_the_other_core_says_nothing() {
    let mut world = World::new();
    let mut reply = world.request_other(1);
    let ticket = world.ticket();
    let answer = loop {
        world.core.begin_turn();
        world.core.on_tick();
        if let Ok(answer) = reply.try_recv() {
            break answer;
        }
    };
    assert_eq!(answer, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
    assert!(!world.core.is_busy());

    world.core.on_core_message(CoreMessage::Answered { ticket, outcome: found() });
    assert!(!world.core.is_busy(), "a late answer answers nobody twice");
}

#[test]
fn a_forwarded_request_does_not_wait_for_all_those_of_another_tenant() {
    let mut world = World::new();
    let (greedy, modest) = (Tenant::named("greedy"), Tenant::named("modest"));
    world.core.note_tenant(greedy);
    world.core.note_tenant(modest);
    let deadline = world.core.instant() + Duration::from_secs(60);
    // A get with an expiry is invalid, so it is answered without a read from the store.
    let terms = RequestOptions { expiry: Some(Expiry::After(1_000)), ..RequestOptions::default() };
    let forward = |ticket, tenant| {
        let request = Request::Get(Get { key: key_of(CoreId(0)), options: terms, after: None });
        CoreMessage::Forward { from: CoreId(1), ticket: RequestId(ticket), tenant, request, deadline }
    };
    let answered = |world: &World| -> Vec<u64> {
        let ticket = |message| match message {
            CoreMessage::Answered { ticket: RequestId(ticket), .. } => ticket,
            other => panic!("{other:?}"),
        };
        world.other.try_iter().map(ticket).collect()
    };

    world.core.on_core_messages((1..=200).map(|ticket| forward(ticket, greedy)).chain([forward(0, modest)]).collect());

    let mut tickets = answered(&world);
    assert_eq!((tickets.len(), tickets.remove(1)), (admission::CONTENDED_FORWARDED_MAX, 0));
    while world.core.has_queued_forwards() {
        world.core.on_core_messages(vec![]);
        tickets.extend(answered(&world));
    }
    assert_eq!(tickets, (1..=200).collect::<Vec<_>>());
}

#[test]
fn a_forwarded_request_is_answered_by_the_other_core() {
    let mut world = World::new();
    let mut reply = world.request_other(60_000);
    let ticket = world.ticket();
    world.core.on_tick();
    assert!(world.core.is_busy());

    world.core.on_core_message(CoreMessage::Answered { ticket, outcome: found() });
    assert_eq!(reply.try_recv(), Ok(found()));
    assert!(!world.core.is_busy() && world.core.pending.overdue(Instant(u64::MAX)).is_none());
}

#[test]
fn a_tenant_with_too_many_requests_in_flight_is_rejected_and_others_are_not() {
    let mut world = World::new();
    let is_admitted = |world: &mut World, name| {
        let (answer, mut reply) = oneshot::channel();
        let request = Request::Get(Get::new(key_of(CoreId(1))));
        world.core.on_control_request(ControlRequest::Request { tenant: Tenant::named(name), request, answer });
        reply.try_recv() != Ok(Err(ServerError::overloaded()))
    };
    assert_eq!((0..100).filter(|_| is_admitted(&mut world, "greedy")).count(), 56);
    assert!(is_admitted(&mut world, "modest"));

    for _ in 0..2 {
        world.core.on_core_message(CoreMessage::Answered { ticket: world.ticket(), outcome: found() });
    }
    assert!(is_admitted(&mut world, "greedy"));
}

#[test]
fn a_put_larger_than_the_share_runs_alongside_small_requests_of_its_tenant() {
    let mut world = World::new();
    let (key, value) = (key_of(CoreId(1)), Value::new(vec![0; 100_000]).unwrap());
    let get = Request::Get(Get::new(key.clone()));
    let put =
        Request::Put(Put { key, value, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() });
    let admitted = [&get, &put, &get, &put].map(|request| {
        let (answer, mut reply) = oneshot::channel();
        let (tenant, request) = (Tenant::named("shop"), request.clone());
        world.core.on_control_request(ControlRequest::Request { tenant, request, answer });
        reply.try_recv() != Ok(Err(ServerError::overloaded()))
    });
    assert_eq!(admitted, [true, true, true, false]);
}

#[test]
fn a_damaged_partition_takes_no_writes_if_another_node_owns_it() {
    let damaged = Partition(3);
    for (owner, expected) in [("node-a", Ok(())), ("node-b", Err(AdmissionError::Corrupt(damaged)))] {
        let row = LayoutNode { id: NodeId::from_name(owner), data_dir_id: 1, zone: "a".into(), weight: 1 };
        let layout = Arc::new(Layout::bootstrap(ring().partitions(), ReplicationConfig { n: 3, r: 2, w: 2 }, row));
        let mut world = World::new();
        world.core.on_view(Arc::new(View { layout, ..View::clone(&view(&[])) }));

        world.core.on_core_message(CoreMessage::Faulty(damaged, PartitionFault::Unreadable));
        assert_eq!(world.core.parts.driver.engine.admit_to(|| damaged, || false), expected, "owned by {owner}");
    }
}
