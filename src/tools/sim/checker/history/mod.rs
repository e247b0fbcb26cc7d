//! Records what the clients of a run see, for `sloop-checker`. All attempts with the same operation id are one
//! operation, which starts with the first attempt and ends with the first definite reply.

#[cfg(test)]
mod forgery;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sloop_checker::{self as checker, Action, OpId, Operation, Options, Replaces, Timeline, Timestamp};
use sloop_wire::message::{
    FieldChange, Get, ListKeys, Outcome, Page, Patch, PatchTtl, ReadResult, Reply, Request, RequestOptions,
    ServerError, WriteMode, WriteResult,
};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, Key, OperationId, Value};

use super::calls::{self, text, ttl_ms};
use super::counter;
use super::observation::{CheckResult, fail, fail_on_key};
use crate::coverage::{Coverage, CoveragePoint};
use crate::event::CallId;

/// The operations of all clients.
pub(crate) struct History {
    pub timeline: Timeline,
    /// Whether the requests that clients send now must succeed.
    pub must_succeed: bool,
    /// Whether the writes that clients make now can reach a coordinator with a majority, and look for it.
    pub reaches_majority: bool,
    /// The requests about to be sent that are a client library's further attempts, and not the caller's own repeats.
    pub automatic_attempts: BTreeSet<CallId>,
    /// Whether the median of the members' wall clocks has jumped backwards.
    pub was_median_clock_set_back: bool,
    /// Whether a monotonic clock has stood still, after which staleness bounds are not guaranteed.
    pub have_clocks_stopped: bool,
    ring: Ring,
    keys: BTreeMap<Key, KeyLog>,
    /// For each request in flight other than a listing, the index of its operation. Those of a pipeline are adjacent.
    in_flight: BTreeMap<CallId, usize>,
}

#[derive(Default)]
struct KeyLog {
    operations: Vec<(Operation, Attempts)>,
    /// The first operation that has returned each context.
    contexts: BTreeMap<Bytes, OpId>,
}

#[derive(Default)]
struct Attempts {
    id: Option<OperationId>,
    /// Number of attempts that may have run any number of times, or may still run.
    uncertain: u32,
    /// Number of attempts that have run exactly once.
    applied: u32,
    finished: u32,
    /// Number of times that the caller itself has sent the operation.
    calls: u32,
    /// Whether the reply to a pipeline has left the operation out, so that no attempt may take effect.
    is_left_out: bool,
    /// Whether a client library has told its caller that nothing was written, and the caller has not tried again.
    is_denied: bool,
    /// Whether the operation starts a pipeline that has been answered.
    starts_pipeline: bool,
}

/// A request whose client has received a reply, or has given up.
pub(super) struct Exchange<'a> {
    pub caller: CallId,
    pub request: &'a Request,
    /// The region of a local quorum.
    pub region: Option<&'a str>,
    pub started_at: Instant,
    pub outcome: Option<&'a Outcome>,
}

impl History {
    pub(super) fn new(ring: Ring, clock_error: Duration) -> History {
        let timeline = Timeline { clock_error, ..Timeline::default() };
        History {
            timeline,
            must_succeed: false,
            reaches_majority: false,
            automatic_attempts: BTreeSet::new(),
            was_median_clock_set_back: false,
            have_clocks_stopped: false,
            ring,
            keys: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }

    /// Returns when the first attempt of a write was sent, if there has been one.
    pub(crate) fn first_sent_at(&self, request: &Request) -> Option<Instant> {
        let log = self.keys.get(request.key()?)?;
        Some(Instant(log.operations[log.find(request)?].0.start.0))
    }

    pub(super) fn on_invoked(&mut self, now: Instant, caller: CallId, request: &Request) {
        let Some(key) = request.key() else { return };
        let log = self.keys.entry(key.clone()).or_default();
        let requests = calls::operations(request);
        let index = log.find(request).unwrap_or_else(|| {
            let mut id = request.operation().cloned();
            for request in requests {
                let attempts = Attempts { id: id.take(), ..Attempts::default() };
                log.operations.push((begin(caller, now, log.action(request)), attempts));
            }
            log.operations.len() - requests.len()
        });
        let is_automatic = self.automatic_attempts.remove(&caller);
        for (_, attempts) in &mut log.operations[index..][..requests.len()] {
            attempts.uncertain += 1;
            attempts.is_denied = false;
            attempts.calls += u32::from(!is_automatic);
        }
        self.in_flight.insert(caller, index);
    }

    /// Records that a client library has reported that none of its attempts of a write has had an effect.
    pub(crate) fn on_denied(&mut self, request: &Request) {
        if let Some(log) = request.key().and_then(|key| self.keys.get_mut(key))
            && let Some(index) = log.find(request)
        {
            for (_, attempts) in &mut log.operations[index..][..calls::operations(request).len()] {
                attempts.is_denied = attempts.calls == 1;
            }
        }
    }

    /// Records a reply. Fails if it contradicts the request, or an earlier reply to the same operation.
    pub(super) fn on_received(&mut self, now: Instant, exchange: &Exchange<'_>) -> CheckResult {
        let &Exchange { caller, request, region, started_at, outcome } = exchange;
        // The guarantees let a resent write fail after the cluster time has gone back. The reply proves that only
        // if the proposer has already learned the new time.
        let has_time_gone_back = match outcome {
            Some(Err(ServerError::OperationTooOld { forgotten, now, is_retry: true })) => {
                forgotten > now || self.was_median_clock_set_back
            }
            _ => false,
        };
        let options = Options {
            quorum: request.options().quorum,
            strict: request.options().strict,
            region: region.map(str::to_owned),
            // A patch that a cut-off node may have stored has an unknown outcome.
            must_succeed: (self.must_succeed && !has_time_gone_back)
                || (self.reaches_majority && !matches!(request, Request::Patch(_))),
            reaches_majority: self.reaches_majority,
            at_most_once: false,
        };
        if let Request::ListKeys(list) = request {
            let listing = Operation { options, end: Timestamp(now.0), ..begin(caller, started_at, Action::List) };
            let page = if let Some(Ok(Reply::Keys(page))) = outcome { Some(page) } else { None };
            for (key, read) in page.iter().flat_map(|page| &page.reads) {
                // The value on a page has to be one that a get could have returned.
                let quorum = if key.is_linearizable() { 0 } else { list.options.quorum };
                let options = RequestOptions { quorum, ..RequestOptions::default() };
                let get = Request::Get(Get { options, ..Get::new(key.clone()) });
                self.on_invoked(started_at, caller, &get);
                let outcome = Ok(Reply::Read(read.clone()));
                self.on_received(now, &Exchange { request: &get, outcome: Some(&outcome), ..*exchange })?;
            }
            return self.on_listed(list, page, &listing);
        }
        let log = request.key().and_then(|key| self.keys.get_mut(key)).expect("every reply has a request");
        let index = self.in_flight.remove(&caller).expect("every reply has a request");
        if let Some(Ok(Reply::Read(ReadResult { context, .. }) | Reply::Write(WriteResult { context, .. }))) = outcome {
            log.contexts.entry(context.clone()).or_insert(log.operations[index].0.id);
        }
        let outcomes = outcome.map(|outcome| calls::plain_outcomes(request, outcome));
        log.operations[index].1.starts_pipeline |= request.is_pipeline() && matches!(outcome, Some(Ok(_)));
        let mut last_revision = 0;
        let operations = &mut log.operations[index..][..calls::operations(request).len()];
        for (position, (operation, attempts)) in operations.iter_mut().enumerate() {
            let outcome = outcomes.as_ref().and_then(|outcomes| outcomes.get(position));
            attempts.is_left_out |= outcomes.is_some() && outcome.is_none();
            let mut result = outcome.and_then(|outcome| attempts.on_reply(&operation.action, outcome));
            if self.have_clocks_stopped
                && let Some(checker::Outcome::Read { level, .. } | checker::Outcome::Fields { level, .. }) = &mut result
            {
                level.stale_ms = None;
            }
            // The checker takes the operations of a pipeline for concurrent, and orders them by their revisions.
            if let Some(checker::Outcome::Reply(reply)) = &result
                && let Some(revision) = calls::revision(reply)
                && revision < std::mem::replace(&mut last_revision, revision)
            {
                return fail_on_key(request.key(), format!("{} overtakes an earlier request", operation.action));
            }
            attempts.finished += 1;
            match (&operation.outcome, result) {
                (checker::Outcome::Unknown, Some(result)) if attempts.is_left_out => {
                    return fail_on_key(request.key(), format!("{} was left out, but got {result}", operation.action));
                }
                (checker::Outcome::Unknown, result) => {
                    let mut options = options.clone();
                    // Attempts in different regions are not a local quorum of either.
                    if attempts.finished > 1 && operation.options.region != options.region {
                        options.region = None;
                    }
                    operation.options = options;
                    operation.end = Timestamp(now.0);
                    operation.outcome = result.unwrap_or(checker::Outcome::Unknown);
                }
                (first @ checker::Outcome::Reply(_), Some(second)) if *first != second => {
                    let message = format!("{} got {first}, and its retry {second}", operation.action);
                    return fail_on_key(request.key(), message);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Records a page as one operation for each key in its range that has no value on it.
    fn on_listed(&mut self, list: &ListKeys, page: Option<&Page>, listing: &Operation) -> CheckResult {
        let mut listed = vec![];
        for (key, log) in &mut self.keys {
            if !calls::is_on_page(self.ring, list, page.and_then(|page| page.next.as_ref()), key) {
                continue;
            }
            let mut outcome = checker::Outcome::Rejected;
            if let Some(page) = page {
                let present = page.keys.contains(key);
                listed.extend(present.then(|| key.clone()));
                if page.reads.iter().any(|(read, _)| read == key) {
                    continue;
                }
                outcome = checker::Outcome::Listed { present, level: page.quorum.into() };
            }
            log.operations.push((Operation { outcome, ..listing.clone() }, Attempts::default()));
        }
        if list.range.is_reverse() {
            listed.reverse();
        }
        match page {
            Some(page) if page.keys != listed => fail(format!("{page:?} is not a sorted part of {list:?}")),
            Some(page) if page.clone().into_entries().filter(|(_, read)| read.is_some()).count() < page.reads.len() => {
                fail(format!("{page:?} has values out of order, or of a key that it does not list"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the violation that clients could have noticed first.
    pub(super) fn check(&self) -> Option<checker::Violation> {
        let violations = self.keys().flat_map(|(key, operations)| checker::check_key(key, &operations, &self.timeline));
        violations.min_by_key(|violation| violation.operations.last().map(|last| last.start))
    }

    /// Returns the operations on each key, as far as their outcomes are known.
    fn keys(&self) -> impl Iterator<Item = (&Key, Vec<Operation>)> {
        self.keys.iter().map(|(key, log)| {
            let mut operations = vec![];
            for (operation, attempts) in &log.operations {
                let mut operation = operation.clone();
                let is_single_patch = matches!(operation.action, Action::Patch(_)) && attempts.calls == 1;
                operation.options.at_most_once = is_single_patch;
                match &mut operation.outcome {
                    checker::Outcome::Written { retried, .. } => {
                        *retried = !is_single_patch && (attempts.uncertain > 0 || attempts.applied > 1);
                    }
                    outcome @ checker::Outcome::Unknown
                        if attempts.uncertain == 0 || attempts.is_left_out || attempts.is_denied =>
                    {
                        *outcome = checker::Outcome::Rejected;
                    }
                    _ => {}
                }
                operations.push(operation);
            }
            counter::drop_unseen_adds(key, &mut operations);
            (key, operations)
        })
    }

    pub(super) fn record_coverage(&self, coverage: &mut Coverage) {
        for (operation, attempts) in self.keys.values().flat_map(|log| &log.operations) {
            let is_unknown = operation.outcome == checker::Outcome::Unknown && attempts.uncertain > 0;
            coverage.hit(if is_unknown { CoveragePoint::UnknownOperation } else { CoveragePoint::CheckedOperation });
            coverage.add_hits(CoveragePoint::CheckedPipeline, attempts.starts_pipeline.into());
            coverage.add_hits(CoveragePoint::CutPipeline, attempts.is_left_out.into());
            coverage.add_hits(CoveragePoint::RepeatedOperation, (attempts.finished > 1).into());
            coverage.add_hits(CoveragePoint::CheckedLiveness, operation.options.must_succeed.into());
        }
    }
}

impl KeyLog {
    /// Finds the operation that a request repeats.
    fn find(&self, request: &Request) -> Option<usize> {
        let id = request.operation()?;
        self.operations.iter().rposition(|(operation, attempts)| {
            attempts.id.as_ref() == Some(id) && operation.action == self.action(&calls::operations(request)[0])
        })
    }

    fn action(&self, request: &Request) -> Action {
        let (value, mode) = match request {
            _ if request.key().is_some_and(Key::is_linearizable) => return Action::Call(calls::request(request)),
            Request::Put(put) => (Some(fingerprint(&put.value)), &put.mode),
            Request::Patch(patch) => return Action::Patch(describe_patch(patch, ttl_ms(request))),
            Request::Delete(delete) => (None, &delete.mode),
            _ => return Action::Read,
        };
        let replaces = match mode.context().and_then(|context| self.contexts.get(context)) {
            Some(source) => Replaces::Context(*source),
            None if *mode == WriteMode::Blind => Replaces::Current,
            None => Replaces::Nothing,
        };
        Action::Write { value, replaces, ttl_ms: ttl_ms(request) }
    }
}

impl Attempts {
    /// Counts the reply to one attempt, and returns it if it tells what the operation did.
    fn on_reply(&mut self, action: &Action, outcome: &Outcome) -> Option<checker::Outcome> {
        match outcome {
            Ok(Reply::Write(written)) if !written.incomplete => {
                self.uncertain -= 1;
                self.applied += u32::from(!written.deduplicated);
            }
            Err(error) if !error.may_have_written() => self.uncertain -= 1,
            _ => {}
        }
        match (action, outcome) {
            (Action::Call(request), _) => calls::reply(request, outcome).map(checker::Outcome::Reply),
            (_, Ok(Reply::Write(written))) => {
                Some(checker::Outcome::Written { level: written.quorum.into(), retried: false })
            }
            (_, Ok(Reply::Read(found))) => Some(checker::Outcome::of_reply(found, fingerprint)),
            _ => None,
        }
    }
}

fn begin(caller: CallId, now: Instant, action: Action) -> Operation {
    Operation {
        id: OpId { client: caller.client as u32, number: caller.number as u32 },
        action,
        options: Options::default(),
        start: Timestamp(now.0),
        end: Timestamp::NEVER,
        outcome: checker::Outcome::Unknown,
    }
}

fn describe_patch(patch: &Patch, ttl_ms: Option<u64>) -> checker::Patch {
    let mut described = checker::Patch::default();
    match patch.ttl {
        PatchTtl::Key => described.key_ttl_ms = ttl_ms,
        PatchTtl::Clear => described.clear_ttl = true,
    }
    for (name, change) in &patch.changes {
        let name = name.to_string();
        match change {
            FieldChange::Set(value) => _ = described.set.insert(name, text(&fingerprint(value))),
            FieldChange::Remove => _ = described.remove.insert(name),
            FieldChange::Add(amount) => _ = described.add.insert(name, *amount),
        }
    }
    described
}

/// Replaces the padding of a value with its length.
fn fingerprint(value: &Value) -> Value {
    Value::new(format!("{}/{}", text(value), value.len())).expect("a short value")
}
