//! Tests of a worker without an event loop: they call its handlers and read its channels.

use std::time::Duration;

use sloop_replication::causality::{ContextKey, VersionSet};
use sloop_replication::ids::RequestId;
use sloop_replication::io::arrival::Arrival;
use sloop_replication::quorum::Quorums;
use sloop_replication::ring::View;
use sloop_wire::message::{Expiry, Get, Outcome, Put, ReadResult, Reply, Request, RequestOptions, WriteMode};
use sloop_wire::types::Key;

use super::*;
use crate::fixtures::{CORES, TestWorker, key_of, put, ring};
use crate::frontend_thread::FrontendThread;
use crate::net::notifier::Notifier;

impl TestWorker {
    fn request(&mut self, tenant: Tenant, request: Request) -> oneshot::Receiver<Outcome> {
        let (reply, response) = oneshot::channel();
        let arrival = Arrival::new(self.worker.instant(), &request, Duration::ZERO);
        self.worker.on_control_request(ControlRequest::Request { tenant, client: None, request, arrival, reply });
        response
    }

    fn get_from_other_worker(&mut self, timeout_ms: u32) -> oneshot::Receiver<Outcome> {
        let options = RequestOptions { timeout_ms, ..RequestOptions::default() };
        self.request(Tenant::SOLE, Request::Get(Get { options, ..Get::new(key_of(CoreId(1))) }))
    }

    fn admits(&mut self, tenant: &str, request: &Request) -> bool {
        let outcome = self.request(Tenant::named(tenant), request.clone()).try_recv();
        !matches!(outcome, Ok(Err(ServerError::Overloaded { .. })))
    }

    fn forwarded_id(&self) -> RequestId {
        match self.other.try_recv() {
            Ok(WorkerMessage::Forward { id, .. }) => id,
            other => panic!("{other:?}"),
        }
    }
}

fn empty_read() -> Outcome {
    let quorum = Quorums::of(&View::standalone("a", ShardMap { count: 1, salt: 0 }, 1).layout).read_capped(0).report();
    let context = VersionSet::default().context().encode(ContextKey::new(7), &Key::new("a").unwrap());
    Ok(Reply::Read(ReadResult {
        siblings: vec![],
        context,
        quorum,
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    }))
}

#[test]
fn abandoned_waiter_is_withdrawn_from_other_worker_once() {
    let mut node = TestWorker::new();
    let mut keys = (0..).map(|i| Key::new(format!("={i}")).unwrap());
    let key = keys.find(|key| CORES.core_of(ring().partition(key)) == CoreId(1)).unwrap();
    let waiter = Put { mode: WriteMode::WaitUntilAbsent, ..put(key, "v") };
    let reply = node.request(Tenant::SOLE, Request::Put(waiter));
    let forwarded = node.forwarded_id();
    node.worker.on_tick();
    assert!(node.other.is_empty());

    drop(reply);
    node.worker.on_tick();
    node.worker.on_tick();
    assert!(matches!(node.other.try_recv(), Ok(WorkerMessage::Withdraw { id, .. }) if id == forwarded));
    assert!(node.other.is_empty());
}

#[test]
fn forwarded_request_times_out_without_response() {
    let mut node = TestWorker::new();
    let mut reply = node.get_from_other_worker(1);
    let id = node.forwarded_id();
    let outcome = loop {
        node.worker.refresh_clock();
        node.worker.on_tick();
        if let Ok(outcome) = reply.try_recv() {
            break outcome;
        }
    };
    assert_eq!(outcome, Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
    assert!(!node.worker.is_busy());

    node.worker.on_message(WorkerMessage::Response { id, outcome: empty_read() });
    assert!(!node.worker.is_busy(), "a late response is ignored");
}

#[test]
fn forwarded_requests_are_scheduled_fairly() {
    let mut node = TestWorker::new();
    let (greedy, modest) = (Tenant::named("greedy"), Tenant::named("modest"));
    node.worker.record_tenant(greedy);
    node.worker.record_tenant(modest);
    let arrival = Arrival::fresh(node.worker.instant(), Duration::from_secs(60));
    // A get with an expiry is invalid, so it fails without a disk read.
    let options = RequestOptions { expiry: Some(Expiry::After(1_000)), ..RequestOptions::default() };
    let forward = |id, tenant| {
        let request = Request::Get(Get { key: key_of(CoreId(0)), options, after: None });
        WorkerMessage::Forward {
            from: CoreId(1),
            id: RequestId(id),
            tenant,
            request,
            sent_at: Instant::default(),
            arrival,
        }
    };
    let completed = |node: &TestWorker| -> Vec<u64> {
        let id = |message| match message {
            WorkerMessage::Response { id: RequestId(id), .. } => id,
            other => panic!("{other:?}"),
        };
        node.other.try_iter().map(id).collect()
    };

    node.worker.on_messages((1..=200).map(|id| forward(id, greedy)).chain([forward(0, modest)]).collect());

    let mut ids = completed(&node);
    assert_eq!((ids.len(), ids.remove(1)), (admission::MAX_FORWARDED_CONTENDED, 0));
    while node.worker.has_queued_forwards() {
        node.worker.on_messages(vec![]);
        ids.extend(completed(&node));
    }
    assert_eq!(ids, (1..=200).collect::<Vec<_>>());
}

#[test]
fn forwarded_request_returns_the_other_workers_response() {
    let mut node = TestWorker::new();
    let mut reply = node.get_from_other_worker(60_000);
    let id = node.forwarded_id();
    node.worker.on_tick();
    assert!(node.worker.is_busy());

    node.worker.on_message(WorkerMessage::Response { id, outcome: empty_read() });
    assert_eq!(reply.try_recv(), Ok(empty_read()));
    assert!(!node.worker.is_busy() && node.worker.requests.next_expired(Instant(u64::MAX)).is_none());
}

#[test]
fn only_the_overloading_tenant_is_rejected() {
    let mut node = TestWorker::new();
    let get = Request::Get(Get::new(key_of(CoreId(1))));
    assert_eq!((0..100).filter(|_| node.admits("greedy", &get)).count(), 56);
    assert!(node.admits("modest", &get));

    for _ in 0..2 {
        node.worker.on_message(WorkerMessage::Response { id: node.forwarded_id(), outcome: empty_read() });
    }
    assert!(node.admits("greedy", &get));
}

#[test]
fn oversized_put_runs_alongside_small_requests() {
    let mut node = TestWorker::new();
    let get = Request::Get(Get::new(key_of(CoreId(1))));
    let put = Request::Put(put(key_of(CoreId(1)), vec![0; 100_000]));
    assert_eq!([&get, &put, &get, &put].map(|request| node.admits("shop", request)), [true, true, true, false]);
}

#[tokio::test]
async fn deferred_wake_up_follows_the_ready_tasks() {
    let notifier = Arc::new(Notifier::new().expect("a descriptor is free"));
    assert!(notifier.begin_sleep());
    let sender = Arc::clone(&notifier);
    let first = tokio::spawn(async move { sender.notify_soon() });
    let observer = Arc::clone(&notifier);
    let second =
        tokio::spawn(async move { observer.has_messages() && rustix::io::read(&*observer, &mut [0; 8]).is_err() });

    first.await.unwrap();
    assert!(second.await.unwrap());
    tokio::task::yield_now().await;
    assert_eq!(rustix::io::read(&*notifier, &mut [0; 8]), Ok(8));
}

#[test]
fn each_runtime_delivers_its_own_outcomes() {
    let runtimes = [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
    let outcome = |waited_ms| Err(ServerError::TooLate { waited_ms });
    let mut replies = HttpReplies::default();
    let [first, mut other, second, _] = [0, 1, 2, 3].map(|index: u32| {
        let (sender, receiver) = oneshot::channel();
        let _context = runtimes[index as usize % 2].enter();
        replies.push(&FrontendThread::current(), sender, outcome(index));
        receiver
    });

    replies.flush();

    assert!(replies.is_empty());
    assert_eq!(runtimes[0].block_on(async { (first.await, second.await) }), (Ok(outcome(0)), Ok(outcome(2))));
    assert!(other.try_recv().is_err(), "its runtime has not run yet");
    assert_eq!(runtimes[1].block_on(other), Ok(outcome(1)));
}
