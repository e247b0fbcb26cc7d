//! A hand-built model with one linearizable key, for unit tests of the invariants.

use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::causality::{Ballot, OperationResult, Register};
use sloop_wire::message::{
    Get, OperationNumber, Outcome, Put, QuorumReport, ReadResult, Reply, Request, RequestOptions, Sibling, WriteMode,
    WriteResult, revision_context,
};
use sloop_wire::types::{ActorId, Instant, Key, Value, WallTime};

use super::fixture::Fixture;
use crate::checker::model::{Call, Model, Rank};
use crate::event::CallId;

/// Three replicas that have been healthy for a long time. The first one receives all requests, and proposes.
pub(super) struct RegisterFixture {
    pub(super) model: Model,
    pub(super) now: Instant,
}

impl RegisterFixture {
    pub(super) fn new() -> RegisterFixture {
        RegisterFixture { model: Fixture::new(3).model, now: Instant(60_000_000) }
    }

    /// Advances the time, and returns it.
    pub(super) fn tick(&mut self) -> Instant {
        self.now = self.now + Duration::from_millis(1);
        self.now
    }

    /// Records a request and its reply.
    pub(super) fn exchange(&mut self, request: Request, outcome: &Outcome) -> Call {
        let (sent_at, received_at) = (self.tick(), self.tick());
        let caller = CallId { client: 0, number: sent_at.0 };
        let operations = &mut self.model.key(&key()).register.operations;
        operations.on_invoked(sent_at, caller, &request);
        operations.on_received(received_at, caller, outcome);
        self.model.start_call(sent_at, 0, &request)
    }

    /// Proposes a register whose ballot and revision are `count`, with a result for each of `writers`.
    pub(super) fn propose(&mut self, count: u64, value: &'static str, writers: &[u64]) -> Rank {
        let result = |writer: &u64| OperationResult { writer: *writer, number: 1, ..OperationResult::default() };
        let results = writers.iter().map(result).collect();
        let register = Register { ballot: ballot(count), revision: count, results, forgotten: 0, voter: None };
        let versions = Arc::new(register.into_versions(count, Some(Value::new(value).unwrap()), WallTime(0), None));
        let (now, view) = (self.tick(), self.model.nodes[0].view.clone().unwrap());
        self.model.on_register_appended(now, (0, &view), &key(), &versions);
        versions.rank().unwrap()
    }
}

pub(super) fn key() -> Key {
    Key::new("=key").unwrap()
}

pub(super) fn ballot(count: u64) -> Ballot {
    Ballot { epoch: 2, count, proposer: ActorId(1) }
}

pub(super) fn get() -> Request {
    Request::Get(Get::new(key()))
}

pub(super) fn put(value: &'static str, number: u64) -> Request {
    let (value, operation) = (Value::new(value).unwrap(), Some(OperationNumber { writer: 1, number }.into()));
    Request::Put(Put { key: key(), value, mode: WriteMode::Blind, operation, options: RequestOptions::default() })
}

pub(super) fn written(revision: u64) -> Reply {
    Reply::Write(WriteResult { context: revision_context(&key(), revision), ..WriteResult::default() })
}

pub(super) fn found(value: &'static str, revision: u64) -> Reply {
    let siblings = vec![Sibling { value: Value::new(value).unwrap(), ..Sibling::default() }];
    let context = revision_context(&key(), revision);
    Reply::Read(ReadResult { siblings, context, quorum: QuorumReport::default(), replica_names: vec![] })
}
