//! Applies a batch of requests to a register. In CASPaxos terms, this is the change function of a round.
//!
//! A write is applied at most once, because the register that reflects it also stores its result. A writer has one
//! operation in flight and numbers its operations in ascending order, so one result per writer is enough (Ongaro,
//! "Consensus: Bridging Theory and Practice", 2014, §6.3). Such a result may be evicted at any time: the register
//! then rejects all operations of unknown writers up to that number. An opaque id has no number, so its result stays
//! for the deduplication window, and the register rejects new ones while it has no room.

mod patch;
mod pipeline;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::time::Duration;

use bytes::BytesMut;
use sloop_wire::codec::Reader;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::limits::MAX_OPERATION_LEAD;
use sloop_wire::message::collection::needs_version_6;
use sloop_wire::message::{
    Change, ContextError, Delete, Edit, EditError, EditResult, Group, Interpreter, OperationNumber, Outcome,
    Precondition, Program, Put, QuorumReport, ReadResult, Refusal, Reply, Request, RequestOptions, ServerError,
    SetCondition, Sibling, Watch, WriteMode, WriteResult, revision_context, write_digest,
};
use sloop_wire::response::{get_outcome, outcome_bytes, put_outcome};
use sloop_wire::types::{ActorId, Dot, Key, Value, WallTime};
use smallvec::SmallVec;

use self::patch::{condition_failed, decode_counts, evict_fields};
use self::pipeline::decode_outcomes;
use super::edit::{Edited, Stored, apply_edit};
use super::writers::is_node_id;
use crate::causality::digest::Digest;
use crate::causality::{Ballot, Floor, OperationResult, Register, Verdict, VersionSet};
use crate::ids::ClusterVersion;
use crate::limits::{DEDUP_WINDOW, MIN_LARGE_SET_BYTES};
use crate::ring::Uncertainty;

/// How many of the newest results a register keeps, and for how long. Every round sends and stores all of them, so only
/// a key with many concurrent writers should have many.
const RETENTION: [(usize, Duration); 3] =
    [(16, DEDUP_WINDOW), (256, Duration::from_secs(60)), (1_024, Duration::from_secs(5))];

/// Maximum size of a previous value that a result stores, or of the fields of a failed condition, in bytes. A retry
/// cannot return more.
const MAX_PREVIOUS_BYTES: usize = 1_024;

/// Maximum size of the results of opaque ids in one register. Each counts [`RESULT_BYTES`] and its previous value.
const MAX_PINNED_BYTES: usize = 4_096 * RESULT_BYTES;
const RESULT_BYTES: usize = 64;

/// A register while the requests of one round are applied to it. The replies are valid only if the round succeeds.
#[derive(Clone, Debug)]
pub(crate) struct Batch<'a> {
    /// Borrowed until something changes, so that reads copy no results.
    register: Cow<'a, Register>,
    value: Option<Value>,
    written_at: WallTime,
    expires_at: Option<WallTime>,
    now: WallTime,
    is_changed: bool,
    /// Whether the batch has started from a register, rather than from the floor.
    is_stored: bool,
    /// Whether a request has asked for a TTL.
    pub(super) has_ttl_request: bool,
    /// The revision, and the size of the value in bytes, that the batch started with.
    base: (u64, usize),
    /// Whether to refuse the writes after which the register would not [fit the reserve](Batch::fits_reserve).
    pub(super) is_disk_full: bool,
    /// How wrong `now` may be.
    pub(super) uncertainty: Uncertainty,
    /// The time since the cluster time last jumped forward. No result counts as older than that, so that such a jump
    /// evicts none early.
    pub(super) steady_for: Duration,
    pub(super) interpreter: Option<&'static dyn Interpreter>,
    /// Selects the formats that values may have.
    pub(super) version: ClusterVersion,
    /// Why the current request cannot be decided by the time that this node knows, if that has turned out.
    clock_error: Option<ServerError>,
    /// The total size of the values that pipelines have written.
    pipelined_bytes: usize,
}

impl<'a> Batch<'a> {
    /// Starts from a key's newest versions, or from the partition's `floor` if the key is not stored. `now` is the
    /// cluster time. With a head, every request must [ignore the value](ignores_value), and the result must not be
    /// proposed if it [keeps the value](Batch::keeps_value).
    ///
    /// If the value has expired, the batch starts with a delete. Merely hiding the value would let a proposer with a
    /// slower clock return it again. A value that garbage collection has dropped has expired, whatever `now` says.
    pub(crate) fn new(newest: Option<&'a VersionSet>, floor: Floor, now: WallTime) -> Batch<'a> {
        let absent = Register { revision: floor.revision, forgotten: floor.operation, ..Register::default() };
        let register = Cow::Owned(absent);
        let mut batch = Batch {
            register,
            value: None,
            written_at: now,
            expires_at: None,
            now,
            is_changed: false,
            is_stored: newest.is_some(),
            has_ttl_request: false,
            base: (floor.revision, 0),
            is_disk_full: false,
            uncertainty: Uncertainty::default(),
            steady_for: Duration::MAX,
            interpreter: None,
            version: ClusterVersion::LATEST,
            clock_error: None,
            pipelined_bytes: 0,
        };
        if let Some([version]) = newest.map(VersionSet::as_slice)
            && let Some(register) = version.register()
        {
            batch.register = Cow::Borrowed(register);
            let omitted_bytes = newest.map_or(0, VersionSet::omitted_bytes);
            batch.base = (register.revision, version.value.as_ref().map_or(0, Value::len) + omitted_bytes);
            batch.value = version.value.clone();
            batch.written_at = version.written_at;
            batch.expires_at = version.expires_at();
        }
        if let Some(expired_at) = batch.expires_at.filter(|expires_at| *expires_at <= now || batch.value.is_none()) {
            batch.write(None, None);
            // The grace period of the tombstone starts at the expiry.
            batch.written_at = expired_at;
        }
        batch
    }

    /// Returns whether the register differs from the one that the batch started with.
    pub(crate) fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Returns whether the register still has the value that the batch started with, because nothing was written.
    pub(super) fn keeps_value(&self) -> bool {
        self.value.is_some() && self.register.revision == self.base.0
    }

    /// Returns whether a full disk may store the register: it is unchanged or has no value, or its value is small and
    /// has shrunk or was not written. A large one never qualifies, because it is stored beside its old copy at first.
    pub(super) fn fits_reserve(&self) -> bool {
        let Some(value) = self.value.as_ref().filter(|_| self.is_changed) else { return true };
        let (revision, bytes) = self.base;
        value.len() < MIN_LARGE_SET_BYTES && (value.len() < bytes || self.register.revision == revision)
    }

    /// Returns when the current value expires, or `None` if it has no TTL or there is none.
    pub(crate) fn expires_at(&self) -> Option<WallTime> {
        self.expires_at
    }

    /// Returns whether `request` is a waiting put-if-absent whose outcome depends on the current value going away.
    pub(crate) fn must_wait(&self, request: &Request) -> bool {
        self.value.is_some()
            && (request.options().expiry.is_none() || self.lease_from_future().is_none())
            && matches!(request, Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. }))
            && operation_of(request).is_ok_and(|operation| self.look_up(operation, false) == Ok(None))
    }

    /// Applies a valid get, put, delete, edit or group, and returns its outcome without a quorum report. A write must
    /// have an operation id.
    pub(crate) fn apply(&mut self, request: &Request) -> Outcome {
        if !request.is_write() {
            return self.execute(request, &mut OperationResult::default());
        }
        let digest = digest_of(request);
        let operation @ OperationNumber { writer, number } = operation_of(request)?;
        let is_retry = request.options().retry;
        if let Some(result) = self.look_up(operation, is_retry)? {
            let is_same = result.digest == digest;
            return if is_same { reply(request, result, is_retry) } else { Err(ServerError::OperationReused) };
        }
        let mut result = OperationResult { writer, number, digest, ..OperationResult::default() };
        // A group or a program may run into a clock error halfway, and must then have no effect.
        let may_fail = self.uncertainty != Uncertainty::default() || self.lease_from_future().is_some();
        let before = (may_fail || self.is_disk_full).then(|| self.clone());
        let outcome = self.execute(request, &mut result);
        if let (Some(error), Some(before)) = (self.clock_error.take(), &before) {
            *self = before.clone();
            return Err(error);
        }
        // The first attempt of a rejected retry may still be on its way, and must be rejected too.
        if result.is_applied() || is_retry {
            match request {
                Request::Group(Group { is_pipeline: true, .. }) => {}
                Request::Group(_) => result.previous = encode_reply(&outcome),
                _ if result.previous.take_if(|previous| previous.len() > MAX_PREVIOUS_BYTES).is_some() => {
                    result.verdict = Verdict::Lost;
                }
                _ if !result.is_applied() => drop(result.fields.take_if(|fields| fields.len() > MAX_PREVIOUS_BYTES)),
                _ => {}
            }
            self.record(result);
        }
        if let Some(before) = before
            && self.is_disk_full
            && !self.fits_reserve()
        {
            *self = before;
            return Err(ServerError::DiskFull);
        }
        outcome
    }

    /// Applies a request that is not a repetition, and fills in the `result` from which a retry gets its reply.
    fn execute(&mut self, request: &Request, result: &mut OperationResult) -> Outcome {
        result.decided_at = self.now;
        match request {
            Request::Get(get) => return Ok(Reply::Read(self.read(&get.key))),
            Request::Group(Group { watch: Some(Watch::Start), .. }) => return Ok(self.start_watch()),
            Request::Group(Group { key, watch: Some(Watch::Check(revision)), .. })
                if *revision != self.register.revision =>
            {
                let context = revision_context(key, self.visible_revision());
                return Err(ServerError::PreconditionFailed { precondition: Precondition::Unchanged, context });
            }
            Request::Group(group) if group.is_pipeline => return self.execute_pipeline(&group.requests, result),
            Request::Group(group) => return self.execute_group(&group.requests, result),
            Request::Put(Put { key, value, mode, options, .. }) => {
                result.verdict = self.put(key, mode, Some(value), options)?;
            }
            Request::Delete(Delete { key, mode, options, .. }) => {
                result.verdict = self.put(key, mode, None, options)?;
            }
            Request::Edit(Edit { key, change: change @ Change::Patch(patch), options, .. }) => {
                (result.verdict, result.fields) = match self.check_write(key, &patch.mode, options)? {
                    Some(expiry) => self.patch(change, patch, expiry).unwrap_or_else(|it| (Verdict::Failed(it), None)),
                    None => (Verdict::Rejected, None),
                };
            }
            Request::Edit(edit) => self.edit(edit, result),
            _ => return Err(not_a_numbered_write()),
        }
        result.revision = if result.is_applied() { self.register.revision } else { self.visible_revision() };
        result.expires_at = self.expires_at;
        reply(request, result, false)
    }

    /// Applies all requests of a group, or none if a program or the reply exceeds a limit.
    fn execute_group(&mut self, requests: &[Request], result: &mut OperationResult) -> Outcome {
        let before = (self.clone(), result.clone());
        let mut reply_bytes = 0;
        let mut outcomes = Vec::with_capacity(requests.len());
        for request in requests {
            let mut part = OperationResult::default();
            let outcome = self.execute(request, &mut part);
            reply_bytes += outcome_bytes(&outcome);
            let exceeded_limit = if reply_bytes > MAX_RESPONSE_FRAME_BYTES {
                Some(format!("the operations on one key would read more than {MAX_RESPONSE_FRAME_BYTES} bytes"))
            } else {
                request.program().and(self.interpreter).and_then(Interpreter::exceeded_limit)
            };
            if let Some(reason) = exceeded_limit {
                (*self, *result) = before;
                return Err(ServerError::Malformed { reason });
            }
            outcomes.push(outcome);
            if part.is_applied() {
                result.verdict = part.verdict;
                result.revision = part.revision;
            }
        }
        Ok(Reply::Group(outcomes))
    }

    /// Returns the versions to propose. `counter` numbers the proposals of the ballot's proposer. If nothing has
    /// changed, they differ from the previous ones only in their rank.
    pub(crate) fn into_register(self, ballot: Ballot, counter: u64) -> VersionSet {
        let mut register = Register { ballot, ..self.register.into_owned() };
        if self.is_changed {
            evict_results(&mut register, self.now, self.steady_for);
            evict_fields(&mut register.results);
        }
        register.into_versions(counter, self.value, self.written_at, self.expires_at)
    }

    /// Returns the revision of the last write. The floor cannot stand in for it, because it differs between replicas
    /// and rises whenever another key is collected. Once the key has a revision of its own, every later write exceeds
    /// it, and so does the floor that replaces such a write.
    fn start_watch(&mut self) -> Reply {
        if !self.is_stored && !self.is_changed {
            self.write(None, None);
        }
        Reply::Edit(EditResult { revision: self.register.revision, ..EditResult::default() })
    }

    /// Returns the revision that clients see, which is 0 without a value.
    fn visible_revision(&self) -> u64 {
        if self.value.is_some() { self.register.revision } else { 0 }
    }

    /// Returns the result of a get, without a quorum report.
    pub(super) fn read(&self, key: &Key) -> ReadResult {
        let Batch { written_at, expires_at, .. } = *self;
        let revision = self.visible_revision();
        let sibling = self.value.clone().map(|value| Sibling {
            dot: dot_of(revision),
            field: None,
            value,
            written_at,
            expires_at,
        });
        read_result(key, sibling)
    }

    /// Returns the result of an operation, or `None` if the operation is new and may be applied.
    fn look_up(&self, operation: OperationNumber, is_retry: bool) -> Result<Option<&OperationResult>, ServerError> {
        let OperationNumber { writer, number } = operation;
        let results = &self.register.results;
        let highest = match results.binary_search_by_key(&writer, |result| result.writer) {
            Ok(index) if results[index].number == number => return Ok(Some(&results[index])),
            _ if operation.is_opaque() => return self.check_room_for_opaque_id().map(|()| None),
            Ok(index) => results[index].number,
            Err(_) => self.register.forgotten,
        };
        let now = micros(self.now);
        // If a faulty clock has left `forgotten` in the future, some numbers must still be acceptable.
        let lead = number.saturating_sub(now.max(self.register.forgotten));
        // A proposer with a faster clock may accept the first attempt, so a retry that is refused has an unknown
        // outcome. That must not happen merely because two nodes disagree about the time.
        let is_ahead = Duration::from_micros(lead) > MAX_OPERATION_LEAD && !(is_retry && is_node_id(operation));
        if number <= highest || (is_ahead && is_retry) {
            Err(ServerError::OperationTooOld { forgotten: highest, now, is_retry })
        } else if is_ahead {
            Err(ServerError::OperationAhead { number, now })
        } else {
            Ok(None)
        }
    }

    fn check_room_for_opaque_id(&self) -> Result<(), ServerError> {
        let pinned = self.register.results.iter().filter(|result| result.is_pinned(self.now, self.steady_for));
        let bytes: usize = pinned.map(|result| RESULT_BYTES + result.previous.as_ref().map_or(0, Value::len)).sum();
        if bytes < MAX_PINNED_BYTES { Ok(()) } else { Err(ServerError::overloaded(Refusal::OperationIds)) }
    }

    /// Applies a put, or a delete if there is no `value`, unless its condition does not hold.
    fn put(
        &mut self,
        key: &Key,
        mode: &WriteMode,
        value: Option<&Value>,
        options: &RequestOptions,
    ) -> Result<Verdict, ContextError> {
        Ok(match self.check_write(key, mode, options)? {
            Some(expires_at) => self.write(value.cloned(), expires_at),
            None => Verdict::Rejected,
        })
    }

    /// Returns the expiry that a put, delete or patch asks for. Returns `None` if that is invalid, or if the condition
    /// does not hold.
    #[inline(always)]
    fn check_write(
        &mut self,
        key: &Key,
        mode: &WriteMode,
        options: &RequestOptions,
    ) -> Result<Option<Option<WallTime>>, ContextError> {
        let expected = mode.expected_revision(key)?;
        let Ok(expires_at) = self.resolve_lease(options, false, expected == Some(0)) else { return Ok(None) };
        Ok(mode_holds(mode, expected, self.visible_revision()).then_some(expires_at))
    }

    /// Applies an edit. Unless it is a program, one that succeeds is a write even if it changes nothing.
    fn edit(&mut self, edit: &Edit, result: &mut OperationResult) {
        // If the expiry is invalid, `reply` finds that out again.
        let is_if_absent = matches!(edit.change, Change::Set { condition: SetCondition::IfAbsent, .. });
        let Ok(requested) = self.resolve_lease(&edit.options, true, is_if_absent) else { return };
        if let Change::Program(program) = &edit.change {
            return self.run(program, result);
        }
        let previous = if edit.returns_previous { self.value.clone() } else { None };
        (result.verdict, result.sum) = self.change(&edit.change, requested);
        if !matches!(result.verdict, Verdict::Failed(_)) {
            result.previous = previous;
        }
    }

    /// Applies a change other than a program. Returns the verdict, and the sum of an add.
    #[inline(always)]
    fn change(&mut self, change: &Change, requested: Option<WallTime>) -> (Verdict, i64) {
        let current = self.value.as_ref().map(|value| Stored { value, expires_at: self.expires_at });
        match apply_edit(change, requested, current, self.now) {
            Ok(Some(Edited { value, expires_at, sum })) => (self.write(value, expires_at), sum),
            Ok(None) => (Verdict::Rejected, 0),
            Err(error) => (Verdict::Failed(error), 0),
        }
    }

    /// Runs a program on a copy of the value, and writes that copy if the program has succeeded in changing it.
    fn run(&mut self, program: &Program, result: &mut OperationResult) {
        let Some(interpreter) = self.interpreter else { return };
        let mut copy = Batch::new(None, Floor::default(), self.now);
        copy.write(self.value.clone(), self.expires_at);
        copy.is_changed = false;
        copy.written_at = self.written_at;
        copy.uncertainty = self.uncertainty;
        copy.version = self.version;
        let output =
            interpreter.run(program, self.now, &mut |request| copy.execute(request, &mut OperationResult::default()));
        self.clock_error = self.clock_error.take().or(copy.clock_error);
        self.has_ttl_request |= copy.has_ttl_request;
        if output.is_ok() && copy.is_changed && (&copy.value, copy.expires_at) != (&self.value, self.expires_at) {
            result.verdict = self.write(copy.value, copy.expires_at);
        }
        result.previous = output.unwrap_or_else(Some);
    }

    /// Returns the expiry time that a write asks for, allowing for the uncertainty of the time. A write with a TTL that
    /// requires the key to be absent acquires a lock.
    fn resolve_lease(
        &mut self,
        options: &RequestOptions,
        may_be_past: bool,
        is_if_absent: bool,
    ) -> Result<Option<WallTime>, ServerError> {
        let Some(expires_at) = resolve_expiry(options, true, self.now)? else { return Ok(None) };
        self.has_ttl_request = true;
        let error = match (self.uncertainty.lease_end(expires_at, self.now), self.lease_from_future()) {
            (None, _) => ServerError::ClocksDisagree,
            (_, Some(error)) if is_if_absent => error,
            (lease_end, _) => return resolve_expiry(options, may_be_past, self.now).and(Ok(lease_end)),
        };
        self.clock_error = Some(error.clone());
        Err(error)
    }

    /// Returns the error for those who wait for the current value, if it has a TTL and was written far in the future.
    fn lease_from_future(&self) -> Option<ServerError> {
        let remaining_ms = self.expires_at?.0.saturating_sub(self.now.0);
        let latest = self.now.0.saturating_add(self.uncertainty.behind_ms);
        let ahead = Duration::from_millis(self.written_at.0.saturating_sub(latest));
        let error =
            ServerError::LeaseFromFuture { ahead_seconds: ahead.as_secs(), remaining_seconds: remaining_ms / 1_000 };
        (ahead > MAX_OPERATION_LEAD).then_some(error)
    }

    /// Creates the next revision. Revisions follow the clock if they can, so that they keep rising even after a cluster
    /// has been restored from a backup.
    fn write(&mut self, value: Option<Value>, expires_at: Option<WallTime>) -> Verdict {
        if self.version < ClusterVersion::SIXTH && value.as_ref().is_some_and(needs_version_6) && value != self.value {
            return Verdict::Failed(EditError::TooManyFields);
        }
        let register = self.register.to_mut();
        register.revision = register.revision.saturating_add(1).max(micros(self.now));
        self.value = value;
        self.written_at = self.now;
        self.expires_at = expires_at;
        self.is_changed = true;
        if self.value.is_some() { Verdict::Written } else { Verdict::Deleted }
    }

    /// Stores a result in place of the writer's previous one.
    fn record(&mut self, result: OperationResult) {
        let results = &mut self.register.to_mut().results;
        match results.binary_search_by_key(&result.writer, |other| other.writer) {
            Ok(index) => results[index] = result,
            Err(index) => results.insert(index, result),
        }
        if self.value.is_none() {
            // Garbage collection would remove the result along with an old tombstone.
            self.written_at = self.now;
        }
        self.is_changed = true;
    }
}

/// Returns whether a request can do without the current value, which has `stored_bytes`. A new value of about that size
/// cannot, because it may be sent as a splice.
pub(super) fn ignores_value(request: &Request, stored_bytes: usize) -> bool {
    match request {
        Request::Get(get) => get.options.may_omit_values,
        Request::Delete(_) | Request::Edit(Edit { change: Change::Delete, returns_previous: false, .. }) => true,
        Request::Put(Put { value, .. })
        | Request::Edit(Edit { change: Change::Set { value, .. }, returns_previous: false, .. }) => {
            2 * value.len() < stored_bytes
        }
        _ => false,
    }
}

/// Returns whether a write's mode, which needs the `expected` revision, holds for a key with the `visible` one.
#[inline]
fn mode_holds(mode: &WriteMode, expected: Option<u64>, visible: u64) -> bool {
    match expected {
        Some(expected) => expected == visible,
        None => visible != 0 || !matches!(mode, WriteMode::Present),
    }
}

#[inline]
fn read_result(key: &Key, sibling: Option<Sibling>) -> ReadResult {
    ReadResult {
        context: revision_context(key, sibling.as_ref().map_or(0, |sibling| sibling.dot.counter)),
        siblings: sibling.into_iter().collect(),
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: Vec::new(),
    }
}

/// Builds the reply to a write from its result, in the same way for the first attempt and for a retry.
fn reply(request: &Request, result: &OperationResult, is_repeated: bool) -> Outcome {
    if let Request::Group(group) = request {
        let decode =
            |stored| if group.is_pipeline { decode_outcomes(group, stored, is_repeated) } else { decode_reply(stored) };
        return result.previous.as_ref().and_then(decode).unwrap_or(Err(ServerError::ResultLost));
    }
    let OperationResult { decided_at, verdict, revision, expires_at, sum, .. } = *result;
    let options = request.options();
    let mode = request.mode();
    resolve_expiry(&options, mode.is_none(), decided_at)?;
    let applied = match verdict {
        Verdict::Written | Verdict::Deleted => true,
        Verdict::Rejected => false,
        Verdict::Failed(error) => return Err(error.into()),
        Verdict::Lost => return Err(ServerError::ResultLost),
    };
    let deduplicated = applied && is_repeated;
    let visible = if verdict == Verdict::Deleted { 0 } else { revision };
    let (Some(key), Some(mode)) = (request.key(), mode) else {
        return Ok(Reply::Edit(EditResult {
            applied,
            previous: result.previous.clone(),
            sum,
            expires_at,
            revision: visible,
            deduplicated,
            quorum: QuorumReport::default(),
        }));
    };
    let context = revision_context(key, visible);
    let (patch, fields) = (request.hash_patch(), result.fields.as_deref());
    if !applied {
        if patch.is_some_and(|patch| patch.condition.is_some())
            && mode_holds(mode, mode.expected_revision(key)?, visible)
        {
            return Err(condition_failed(context, fields));
        }
        let precondition = match mode {
            WriteMode::Present => Precondition::Present,
            _ if mode.is_blind() => Precondition::Absent,
            _ => Precondition::Unchanged,
        };
        return Err(ServerError::PreconditionFailed { precondition, context });
    }
    let dot = dot_of(revision);
    let written_at = decided_at;
    let counts = decode_counts(patch, fields);
    Ok(Reply::Write(WriteResult { dot, context, written_at, expires_at, deduplicated, counts, ..Default::default() }))
}

/// Encodes the reply to a group, unless it is too large to store.
fn encode_reply(outcome: &Outcome) -> Option<Value> {
    if outcome_bytes(outcome) >= MAX_PREVIOUS_BYTES {
        return None;
    }
    let mut encoded = BytesMut::new();
    put_outcome(&mut encoded, outcome);
    Value::new(encoded.freeze()).ok()
}

fn decode_reply(encoded: &Value) -> Option<Outcome> {
    let (kind, body) = encoded.as_bytes().split_first()?;
    get_outcome(&mut Reader::new(body), *kind).ok()
}

/// Hashes what a request does, to tell a retry from another write with the same id.
fn digest_of(request: &Request) -> u64 {
    match request {
        Request::Put(put) => write_digest(Some(&put.value), &put.mode, put.options.expiry),
        Request::Delete(delete) => write_digest(None, &delete.mode, None),
        Request::Patch(patch) => patch.digest(),
        Request::Edit(edit) => edit.digest(),
        Request::Group(group) => {
            group.requests.iter().fold(Digest::new(), |all, part| all.add([digest_of(part)])).finish()
        }
        Request::Get(_) | Request::Siblings(_) | Request::ListKeys(_) | Request::Changes(_) => 0,
    }
}

/// Evicts the results that are neither pinned nor covered by [`RETENTION`].
fn evict_results(register: &mut Register, now: WallTime, steady_for: Duration) {
    register.results.retain(|result| result.number > 0 || result.is_pinned(now, steady_for));
    // A number that is ahead of the clock stays for longer, since evicting it would lock out other writers.
    let recency = |result: &OperationResult| (micros(result.decided_at).max(result.number), result.writer);
    let numbered = register.results.iter().filter(|result| result.number > 0);
    let mut newest_first: SmallVec<_, 16> = numbered.map(recency).collect();
    newest_first.sort_unstable_by_key(|recency| Reverse(*recency));
    let first_evicted = newest_first.into_iter().enumerate().find(|(index, (time, _))| {
        let age = Duration::from_micros(micros(now).saturating_sub(*time)).min(steady_for);
        !RETENTION.iter().any(|(count, max_age)| index < count && age < *max_age)
    });
    if let Some((_, cutoff)) = first_evicted {
        for evicted in register.results.extract_if(.., |result| result.number > 0 && recency(result) <= cutoff) {
            register.forgotten = register.forgotten.max(evicted.number);
        }
    }
}

fn resolve_expiry(options: &RequestOptions, may_be_past: bool, now: WallTime) -> Result<Option<WallTime>, ServerError> {
    options
        .expiry
        .map(|expiry| if may_be_past { expiry.resolve_even_if_past(now) } else { expiry.resolve(now) })
        .transpose()
}

fn operation_of(request: &Request) -> Result<OperationNumber, ServerError> {
    request.operation().map(OperationNumber::of).ok_or_else(not_a_numbered_write)
}

fn not_a_numbered_write() -> ServerError {
    ServerError::Malformed { reason: "a proposer accepts only gets, and writes with an operation id".to_owned() }
}

/// Returns the dot that clients see. The stored one changes whenever a new ballot rewrites the register.
fn dot_of(revision: u64) -> Dot {
    Dot { actor: ActorId(0), counter: revision }
}

fn micros(time: WallTime) -> u64 {
    time.0.saturating_mul(1_000)
}

#[cfg(test)]
mod tests;
