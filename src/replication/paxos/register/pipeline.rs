//! Applies a [pipeline](Group::pipeline), and stores its outcomes for a retry.
//!
//! The first request runs as it would alone. Any other that runs into a limit is undone and ends the pipeline, so that
//! it comes first when it is sent again. The size of the stored outcomes is such a limit, so a retry loses none.
//!
//! ```text
//! outcome = kind and flags u8, if STATE: revision, written_at and expires_at (0 for never) as varints,
//!           if SUM: varint, if VALUE: length varint, bytes
//!         | GROUP u8, an outcome for each of the group's requests
//!         | ERROR u8, error
//! ```
//! The value of a patch's outcome is its [counts](super::patch).

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::codec::{Reader, flag, put_varint};
use sloop_wire::error::{get_error, put_error};
use sloop_wire::limits::max_pipeline_bytes;
use sloop_wire::message::{
    EditResult, Group, Interpreter, Outcome, QuorumReport, Reply, Request, ServerError, Sibling, WriteResult,
    revision_context,
};
use sloop_wire::request::request_bytes;
use sloop_wire::response::outcome_bytes;
use sloop_wire::types::{Value, WallTime};

use super::patch::{decode_counts, encode_counts};
use super::{Batch, dot_of, read_result};
use crate::causality::OperationResult;

/// Maximum size of the stored outcomes of a pipeline, in bytes. That is enough for about 400 sums.
const MAX_STORED_BYTES: usize = 4_096;

/// A repeated value is stored once but sent each time, so the reply is limited too: to [`MAX_STORED_BYTES`], plus this
/// many times the size of the requests.
const MAX_REPLY_FACTOR: usize = 4;

/// A short patch or program may copy a large value, while its core does nothing else. Once the pipelines of a round
/// have written values of this many bytes, each ends after its current request.
const MAX_WRITTEN_BYTES: usize = 64 << 20;

const KIND: u8 = 7;
const READ: u8 = 0;
const WRITE: u8 = 1;
const APPLIED: u8 = 2;
const NOT_APPLIED: u8 = 3;
const GROUP: u8 = 4;
const ERROR: u8 = 5;
/// A patch that has left no field.
const EMPTIED: u8 = 6;

const SUM: u8 = 8;
const VALUE: u8 = 16;
/// The value is that of the last outcome that had one.
const REPEATED_VALUE: u8 = 32;
/// The value is that of the last request that had one.
const REQUEST_VALUE: u8 = 64;
/// The [`State`] differs from that of the last outcome, other than by the next revision for a write.
const STATE: u8 = 128;

impl Batch<'_> {
    /// Applies the requests up to the first that runs into a limit, but at least one, and returns their outcomes.
    pub(super) fn execute_pipeline(&mut self, requests: &[Request], result: &mut OperationResult) -> Outcome {
        let bytes: usize = requests.iter().map(request_bytes).sum();
        let max_reply_bytes = MAX_STORED_BYTES + MAX_REPLY_FACTOR * bytes.min(max_pipeline_bytes(bytes));
        let (mut stored, mut codec) = (BytesMut::new(), Codec::default());
        let (mut needed_bytes, mut reply_bytes) = (0, 0);
        let mut outcomes = Vec::with_capacity(requests.len());
        for request in requests {
            let is_first = outcomes.is_empty();
            if !is_first && !request.programs().all(|program| self.interpreter.is_some_and(|it| it.admit(program))) {
                break;
            }
            let before = (self.value.clone(), self.written_at, self.expires_at, self.is_changed, self.has_ttl_request);
            let revision = self.register.revision;
            let mut part = OperationResult::default();
            let outcome = self.execute(request, &mut part);
            reply_bytes += outcome_bytes(&outcome);
            let is_stored = codec.put(&mut stored, request, &outcome);
            let is_within_limits = is_stored && reply_bytes <= max_reply_bytes && !self.has_hit_limit(request);
            if !is_within_limits && !is_first {
                (self.value, self.written_at, self.expires_at, self.is_changed, self.has_ttl_request) = before;
                self.register.to_mut().revision = revision;
                self.clock_error = None;
                break;
            }
            if !is_stored {
                stored.clear();
                Codec::default().put(&mut stored, request, &abridged(&outcome));
            }
            if part.is_applied() {
                result.verdict = part.verdict;
                result.revision = part.revision;
                self.pipelined_bytes += self.value.as_ref().map_or(0, Value::len);
            }
            // A retry can leave out the requests after the last write, since they may as well run later.
            if part.is_applied() || is_first {
                needed_bytes = stored.len();
            }
            outcomes.push(outcome);
            if !is_within_limits || self.pipelined_bytes >= MAX_WRITTEN_BYTES {
                break;
            }
        }
        result.previous = Value::new(Bytes::copy_from_slice(&stored[..needed_bytes])).ok();
        Ok(Reply::Group(outcomes))
    }

    /// Returns whether the request that has just run was hindered by the clocks, the disk or the interpreter.
    fn has_hit_limit(&self, request: &Request) -> bool {
        self.clock_error.is_some()
            || (self.is_disk_full && !self.fits_reserve())
            || request.programs().next().and(self.interpreter).and_then(Interpreter::exceeded_limit).is_some()
    }
}

/// Returns what a retry gets in place of an outcome that is too large to store.
fn abridged(outcome: &Outcome) -> Outcome {
    match outcome {
        Ok(Reply::Write(written)) => Ok(Reply::Write(WriteResult { counts: Box::default(), ..written.clone() })),
        Err(ServerError::ConditionFailed { context, .. }) => {
            Err(ServerError::ConditionFailed { context: context.clone(), fields: None })
        }
        _ => Err(ServerError::ResultLost),
    }
}

/// Decodes the reply to a retry of a pipeline.
pub(super) fn decode_outcomes(pipeline: &Group, stored: &Value, is_repeated: bool) -> Option<Outcome> {
    let (mut from, mut codec) = (Reader::new(stored.as_bytes()), Codec { is_repeated, ..Codec::default() });
    let mut outcomes = Vec::new();
    while from.remaining() > 0 {
        outcomes.push(codec.get(&mut from, pipeline.requests.get(outcomes.len())?)?);
    }
    Some(Ok(Reply::Group(outcomes)))
}

/// What an outcome says about the key, besides its value.
#[derive(Clone, Copy, Default, PartialEq)]
struct State {
    revision: u64,
    written_at: WallTime,
    expires_at: Option<WallTime>,
}

/// Encodes or decodes consecutive outcomes. It holds what the next one can refer to.
#[derive(Default)]
struct Codec {
    state: State,
    outcome_value: Option<Value>,
    request_value: Option<Value>,
    /// Whether decoded writes are marked as deduplicated.
    is_repeated: bool,
}

impl Codec {
    /// Appends the outcome of a request. Returns false if that takes `out` past [`MAX_STORED_BYTES`].
    fn put(&mut self, out: &mut BytesMut, request: &Request, outcome: &Outcome) -> bool {
        let counts;
        let (kind, state, sum, value) = match outcome {
            Ok(Reply::Read(read)) => match read.siblings.first() {
                Some(&Sibling { dot, written_at, expires_at, ref value, .. }) => {
                    (READ, State { revision: dot.counter, written_at, expires_at }, 0, Some(value))
                }
                None => (READ, self.state, 0, None),
            },
            Ok(Reply::Write(written @ WriteResult { dot, written_at, expires_at, .. })) => {
                let kind = if request.hash_patch().is_some() && written.revision() == 0 { EMPTIED } else { WRITE };
                counts =
                    encode_counts(written.counts.iter().map(|(_, count)| *count)).and_then(|it| Value::new(it).ok());
                let state = State { revision: dot.counter, written_at: *written_at, expires_at: *expires_at };
                (kind, state, 0, counts.as_ref())
            }
            &Ok(Reply::Edit(EditResult { applied, ref previous, sum, expires_at, revision, .. })) => {
                let kind = if applied { APPLIED } else { NOT_APPLIED };
                (kind, State { revision, expires_at, ..self.state }, sum, previous.as_ref())
            }
            Ok(Reply::Group(outcomes)) => {
                out.put_u8(GROUP);
                return request.parts().iter().zip(outcomes).all(|(part, outcome)| self.put(out, part, outcome));
            }
            Ok(_) => return false,
            Err(error) => {
                out.put_u8(ERROR);
                put_error(out, error);
                return out.len() <= MAX_STORED_BYTES;
            }
        };
        let source = match value {
            None => 0,
            _ if value == self.outcome_value.as_ref() => REPEATED_VALUE,
            _ if value == self.request_value.as_ref() => REQUEST_VALUE,
            Some(value) if value.len() > MAX_STORED_BYTES => return false,
            Some(_) => VALUE,
        };
        let is_expected = state == self.expected_state(kind);
        out.put_u8(kind | flag(!is_expected, STATE) | flag(sum != 0, SUM) | source);
        if !is_expected {
            for number in [state.revision, state.written_at.0, state.expires_at.map_or(0, |time| time.0)] {
                put_varint(out, number);
            }
        }
        if sum != 0 {
            put_varint(out, sum.cast_unsigned());
        }
        if let (VALUE, Some(value)) = (source, value) {
            put_varint(out, value.len() as u64);
            out.put_slice(value.as_bytes());
        }
        self.remember(request, state, value);
        out.len() <= MAX_STORED_BYTES
    }

    fn get(&mut self, from: &mut Reader, request: &Request) -> Option<Outcome> {
        let flags = from.u8("outcome").ok()?;
        if flags == ERROR {
            return get_error(from).ok().map(Err);
        }
        if flags == GROUP {
            let outcomes: Option<_> = request.parts().iter().map(|part| self.get(from, part)).collect();
            return Some(Ok(Reply::Group(outcomes?)));
        }
        let mut state = self.expected_state(flags & KIND);
        if flags & STATE != 0 {
            state.revision = from.varint("revision").ok()?;
            state.written_at = WallTime(from.varint("written at").ok()?);
            state.expires_at = Some(WallTime(from.varint("expires at").ok()?)).filter(|time| time.0 > 0);
        }
        let sum = if flags & SUM == 0 { 0 } else { from.varint("sum").ok()?.cast_signed() };
        let value = match flags & !(KIND | STATE | SUM) {
            0 => None,
            VALUE => {
                let length = from.varint_count("value", MAX_STORED_BYTES, 1).ok()?;
                Value::new(Bytes::copy_from_slice(from.take("value", length).ok()?)).ok()
            }
            REPEATED_VALUE => self.outcome_value.clone(),
            REQUEST_VALUE => self.request_value.clone(),
            _ => return None,
        };
        self.remember(request, state, value.as_ref());
        let State { revision, written_at, expires_at } = state;
        let (key, dot) = (request.key()?, dot_of(revision));
        let deduplicated = self.is_repeated && matches!(flags & KIND, WRITE | EMPTIED | APPLIED);
        Some(Ok(match flags & KIND {
            READ => Reply::Read(read_result(
                key,
                value.map(|value| Sibling { dot, field: None, value, written_at, expires_at }),
            )),
            kind @ (WRITE | EMPTIED) => {
                let context = revision_context(key, if kind == EMPTIED || request.is_delete() { 0 } else { revision });
                Reply::Write(WriteResult {
                    dot,
                    context,
                    written_at,
                    expires_at,
                    deduplicated,
                    counts: decode_counts(request.hash_patch(), value.as_ref().map(Value::as_bytes)),
                    ..WriteResult::default()
                })
            }
            kind @ (APPLIED | NOT_APPLIED) => {
                let applied = kind == APPLIED;
                let (previous, quorum) = (value, QuorumReport::default());
                Reply::Edit(EditResult { applied, previous, sum, expires_at, revision, deduplicated, quorum })
            }
            _ => return None,
        }))
    }

    fn expected_state(&self, kind: u8) -> State {
        State { revision: self.state.revision.wrapping_add(matches!(kind, WRITE | APPLIED).into()), ..self.state }
    }

    fn remember(&mut self, request: &Request, state: State, outcome_value: Option<&Value>) {
        self.state = state;
        if let Some(value) = outcome_value {
            self.outcome_value = Some(value.clone());
        }
        if let Some(value) = request.value() {
            self.request_value = Some(value.clone());
        }
    }
}
