//! A hand-built model with one linearizable key, for unit tests of the invariants.

use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::{Ballot, OperationResult, Register};
use sloop_wire::message::{
    Get, OperationNumber, Put, Reply, Request, RequestOptions, WriteMode, WriteResult, revision_context,
};
use sloop_wire::types::{ActorId, Instant, Key, Value, WallTime};

use super::fixture::Fixture;
use crate::checker::model::{Model, Rank};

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
    let (value, operation) = (Value::new(value).unwrap(), Some(OperationNumber { writer: 1, number }.pack()));
    Request::Put(Put { key: key(), value, mode: WriteMode::Blind, operation, options: RequestOptions::default() })
}

pub(super) fn written(revision: u64) -> Reply {
    Reply::Write(WriteResult { context: revision_context(&key(), revision), ..WriteResult::default() })
}
