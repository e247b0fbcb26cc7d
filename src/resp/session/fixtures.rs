//! A node for the tests of sessions, and sample outcomes.

use bytes::Bytes;
use sloop_wire::message::{Outcome, QuorumReport, ReadResult, Reply, Request, ServerError, Sibling};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, Value, WallTime};

use super::host::{Context, Event, Host};
use crate::client::{Credentials, ServerStats};
use crate::scripts::ScriptCache;

pub(super) const START: Instant = Instant(0);

/// Accepts the password `app`, and allows the keys that start with `app:`.
pub(super) struct TestHost;

impl Host for TestHost {
    fn requires_password(&self) -> bool {
        true
    }

    fn authenticate(&self, credentials: Credentials) -> bool {
        credentials.password == b"app"
    }

    fn authorize(&self, requests: &mut dyn Iterator<Item = Request>) -> Result<(), ServerError> {
        for request in requests {
            if !request.key().is_some_and(|key| key.as_bytes().starts_with(b"=db0/app:")) {
                return Err(ServerError::Forbidden { reason: "another prefix".to_owned() });
            }
        }
        Ok(())
    }

    fn authorize_scripts(&self) -> Result<(), ServerError> {
        Ok(())
    }

    fn tenant(&self) -> u64 {
        0
    }

    fn with_scripts(&self, access: &mut dyn FnMut(&mut ScriptCache)) {
        access(&mut ScriptCache::default());
    }

    fn stats(&self) -> ServerStats {
        ServerStats::default()
    }

    fn record(&self, _: Event) {}
}

pub(super) fn context() -> Context<'static> {
    let ring = Ring::new(16);
    Context {
        now: START,
        cluster_time: WallTime(1),
        ring,
        is_throttled: false,
        is_congested: false,
        has_lists: true,
        host: &TestHost,
    }
}

/// Builds the outcome of a read that finds these values.
pub(super) fn read(siblings: Vec<Sibling>) -> Outcome {
    Ok(Reply::Read(ReadResult {
        siblings,
        context: Bytes::new(),
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: Vec::new(),
    }))
}

/// Builds the outcome of a read that finds one value of `bytes` bytes.
pub(super) fn found(bytes: usize) -> Outcome {
    read(vec![Sibling { value: Value::new(vec![0; bytes]).unwrap(), ..Sibling::default() }])
}
