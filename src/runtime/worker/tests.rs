//! Tests of a worker without an event loop: they call its handlers and read its channels.

use sloop_protocol::causality::{ContextKey, VersionSet};
use sloop_protocol::ids::RequestId;
use sloop_protocol::quorum::Quorums;
use sloop_protocol::ring::{Layout, LayoutNode, ReplicationConfig, View};
use sloop_protocol::store::{AdmissionError, LocalStore};
use sloop_wire::message::{Expiry, Get, Outcome, Put, ReadResult, Reply, Request, RequestOptions, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{NodeId, Value};

use super::*;
use crate::fixtures::{TestWorker, key_of, ring, view};

impl TestWorker {
    /// Sends a request for a key of the other core.
    fn request_other(&mut self, deadline_ms: u32) -> oneshot::Receiver<Outcome> {
        let key = key_of(CoreId(1));
        let (answer, reply) = oneshot::channel();
        let request = Request::Get(Get {
            key,
            options: RequestOptions { timeout_ms: deadline_ms, ..RequestOptions::default() },
            after: None,
        });
        self.worker.on_control_request(ControlRequest::Request { tenant: Tenant::SOLE, request, answer });
        reply
    }

    fn ticket(&self) -> RequestId {
        match self.other.try_recv() {
            Ok(WorkerMessage::Forward { ticket, .. }) => ticket,
            other => panic!("{other:?}"),
        }
    }
}

fn found() -> Outcome {
    let level = Quorums::of(&View::standalone("a", ShardMap { count: 1, salt: 0 }, 1).layout).read_at_most(0).report();
    let context = VersionSet::default().context().encode(ContextKey::new(7), &Key::new("a").unwrap());
    Ok(Reply::Read(ReadResult { siblings: vec![], context, quorum: level, replica_names: vec![] }))
}

#[test]
fn forwarded_request_times_out_without_response() {
    let mut world = TestWorker::new();
    let mut reply = world.request_other(1);
    let ticket = world.ticket();
    let answer = loop {
        world.worker.refresh_clock();
        world.worker.on_tick();
        if let Ok(answer) = reply.try_recv() {
            break answer;
        }
    };
    assert_eq!(answer, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
    assert!(!world.worker.is_busy());

    world.worker.on_message(WorkerMessage::Response { ticket, outcome: found() });
    assert!(!world.worker.is_busy(), "a late answer answers nobody twice");
}

#[test]
fn forwarded_requests_are_scheduled_fairly() {
    let mut world = TestWorker::new();
    let (greedy, modest) = (Tenant::named("greedy"), Tenant::named("modest"));
    world.worker.record_tenant(greedy);
    world.worker.record_tenant(modest);
    let deadline = world.worker.instant() + Duration::from_secs(60);
    // A get with an expiry is invalid, so it fails without a disk read.
    let terms = RequestOptions { expiry: Some(Expiry::After(1_000)), ..RequestOptions::default() };
    let forward = |ticket, tenant| {
        let request = Request::Get(Get { key: key_of(CoreId(0)), options: terms, after: None });
        WorkerMessage::Forward { from: CoreId(1), ticket: RequestId(ticket), tenant, request, deadline }
    };
    let answered = |world: &TestWorker| -> Vec<u64> {
        let ticket = |message| match message {
            WorkerMessage::Response { ticket: RequestId(ticket), .. } => ticket,
            other => panic!("{other:?}"),
        };
        world.other.try_iter().map(ticket).collect()
    };

    world.worker.on_messages((1..=200).map(|ticket| forward(ticket, greedy)).chain([forward(0, modest)]).collect());

    let mut tickets = answered(&world);
    assert_eq!((tickets.len(), tickets.remove(1)), (admission::MAX_FORWARDED_CONTENDED, 0));
    while world.worker.has_queued_forwards() {
        world.worker.on_messages(vec![]);
        tickets.extend(answered(&world));
    }
    assert_eq!(tickets, (1..=200).collect::<Vec<_>>());
}

#[test]
fn forwarded_request_returns_the_other_workers_response() {
    let mut world = TestWorker::new();
    let mut reply = world.request_other(60_000);
    let ticket = world.ticket();
    world.worker.on_tick();
    assert!(world.worker.is_busy());

    world.worker.on_message(WorkerMessage::Response { ticket, outcome: found() });
    assert_eq!(reply.try_recv(), Ok(found()));
    assert!(!world.worker.is_busy() && world.worker.requests.next_expired(Instant(u64::MAX)).is_none());
}

#[test]
fn only_the_overloading_tenant_is_rejected() {
    let mut world = TestWorker::new();
    let is_admitted = |world: &mut TestWorker, name| {
        let (answer, mut reply) = oneshot::channel();
        let request = Request::Get(Get::new(key_of(CoreId(1))));
        world.worker.on_control_request(ControlRequest::Request { tenant: Tenant::named(name), request, answer });
        reply.try_recv() != Ok(Err(ServerError::overloaded()))
    };
    assert_eq!((0..100).filter(|_| is_admitted(&mut world, "greedy")).count(), 56);
    assert!(is_admitted(&mut world, "modest"));

    for _ in 0..2 {
        world.worker.on_message(WorkerMessage::Response { ticket: world.ticket(), outcome: found() });
    }
    assert!(is_admitted(&mut world, "greedy"));
}

#[test]
fn oversized_put_runs_alongside_small_requests() {
    let mut world = TestWorker::new();
    let (key, value) = (key_of(CoreId(1)), Value::new(vec![0; 100_000]).unwrap());
    let get = Request::Get(Get::new(key.clone()));
    let put =
        Request::Put(Put { key, value, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() });
    let admitted = [&get, &put, &get, &put].map(|request| {
        let (answer, mut reply) = oneshot::channel();
        let (tenant, request) = (Tenant::named("shop"), request.clone());
        world.worker.on_control_request(ControlRequest::Request { tenant, request, answer });
        reply.try_recv() != Ok(Err(ServerError::overloaded()))
    });
    assert_eq!(admitted, [true, true, true, false]);
}

#[test]
fn corrupt_partition_rejects_writes_if_replicated() {
    let damaged = Partition(3);
    for (owner, expected) in [("node-a", Ok(())), ("node-b", Err(AdmissionError::Corrupt(damaged)))] {
        let row = LayoutNode { id: NodeId::from_name(owner), data_dir_id: 1, zone: "a".into(), weight: 1 };
        let layout = Arc::new(Layout::bootstrap(ring().partitions(), ReplicationConfig { n: 3, r: 2, w: 2 }, row));
        let mut world = TestWorker::new();
        world.worker.on_view(Arc::new(View { layout, ..View::clone(&view(&[])) }));

        world.worker.on_message(WorkerMessage::PartitionFault(damaged, PartitionFault::Unreadable));
        assert_eq!(world.worker.parts.driver.engine.admit_to(|| damaged, || false), expected, "owned by {owner}");
    }
}
