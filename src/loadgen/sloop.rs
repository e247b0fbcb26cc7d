//! The [`Dialect`] of sloop's binary protocol (docs/PROTOCOL.md).
//!
//! To save CPU time, each kind of request is encoded once, as a template. A request is a copy of its template with a
//! new id, key, value and context.

use std::fmt::Display;
use std::io;

use bytes::{Bytes, BytesMut};
use sloop_checker::Shown;
use sloop_wire::handshake::{Features, Handshake, Kind, Token, VERSIONS, decode_handshake_reply};
use sloop_wire::message::{Answer, Call, Causality, Failure, Get, Put, Reply, Request, Sibling, Terms};
use sloop_wire::types::{Dot, Key, Value};
use sloop_wire::{CallId, Frame, Peek, decode_answer, encode_call, peek};

use super::dialect::{Decoded, Dialect, KeyRequest, Message, Opening, Outcome, RequestError, Slot};
use super::workload::KEY_BYTES;
use crate::driver::{self, Plan, Running};
use crate::recorder::Recorder;
use crate::workload::Source;

/// One connection to a node.
#[derive(Clone, Debug)]
pub struct Sloop {
    token: Token,
    welcomed: bool,
    get: Template,
    put: Template,
    put_with_context: Template,
}

/// Quorums and deadline of all requests. 0 stands for the setting of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quorums {
    /// R, the quorum of reads.
    pub read: u8,
    /// W, the quorum of writes.
    pub write: u8,
    /// Deadline of each request in milliseconds.
    pub deadline_ms: u32,
}

impl Sloop {
    /// A connection that authenticates with `token`, which may be empty.
    pub fn new(token: Token) -> Sloop {
        Sloop::with_quorums(token, Quorums::default())
    }

    /// Starts a run, like [`driver::start_recorded`]. This method is not generic, so the event loop is compiled with
    /// the optimisation level of this crate instead of the caller's.
    ///
    /// # Errors
    /// There are no free threads or file descriptors.
    pub fn start(&self, plan: &Plan, sources: Vec<Source>, recorder: Option<&Recorder>) -> io::Result<Running> {
        driver::start_recorded(plan, sources, self, recorder)
    }

    /// A connection that sends all requests with these quorums.
    pub fn with_quorums(token: Token, Quorums { read, write, deadline_ms }: Quorums) -> Sloop {
        let terms = |quorum| Terms { quorum, deadline_ms, ..Terms::default() };
        let get = Request::Get(Get { key: zero_key(), terms: terms(read), after: None });
        Sloop {
            token,
            welcomed: false,
            get: Template::encode(get, terms(read), 0, 0),
            put: Template::put(terms(write), None, 0),
            put_with_context: Template::put(terms(write), Some(0), 0),
        }
    }
}

impl Dialect for Sloop {
    const HAS_VERSION_IDS: bool = true;

    fn open(&mut self, out: &mut Vec<u8>) -> Opening {
        self.welcomed = false;
        let handshake = Handshake {
            versions: VERSIONS,
            features: Features::default(),
            kind: Kind::Client,
            core: None,
            token: self.token.clone(),
        };
        let mut encoded = BytesMut::new();
        handshake.encode(&mut encoded);
        out.extend_from_slice(&encoded);
        Opening::HandshakeReply
    }

    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, out: &mut Vec<u8>) {
        match request {
            KeyRequest::Get { key } => self.get.write(slot, key, &[], &[], out),
            KeyRequest::Put { key, value, context } => {
                let template = if context.is_some() { &mut self.put_with_context } else { &mut self.put };
                let template = template.with_lengths(context.map(<[u8]>::len), value.len());
                template.write(slot, key, context.unwrap_or_default(), value, out);
            }
        }
    }

    fn decode<'a>(&mut self, from: &'a [u8], _out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError> {
        if !self.welcomed {
            return match decode_handshake_reply(from).map_err(malformed)? {
                None => Ok(None),
                Some((Ok(_welcome), bytes)) => {
                    self.welcomed = true;
                    Ok(Some(Decoded { bytes, message: Message::Ready }))
                }
                Some((Err(failure), _)) => Err(request_error(&failure)),
            };
        }
        let Some((id, peek, bytes)) = peek(from).map_err(malformed)? else { return Ok(None) };
        let outcome = match peek {
            Peek::Found { siblings: 0, .. } => Outcome::Absent,
            Peek::Found { context, .. } => Outcome::Found { context },
            Peek::Written => Outcome::Written,
            Peek::Failed(failure) if id == CallId::NONE => return Err(request_error(&failure)),
            Peek::Failed(failure) => Outcome::Failed(request_error(&failure)),
            Peek::Other { kind } => return Err(malformed(format!("unexpected: a response of kind {kind:#04x}"))),
        };
        let unexpected = |_| malformed(format!("unexpected: a response with id {}", id.0));
        let slot = Slot(u16::try_from(id.0.wrapping_sub(1)).map_err(unexpected)?);
        Ok(Some(Decoded { bytes, message: Message::Response { slot, outcome } }))
    }

    fn recorded_outcome(&self, response: &[u8]) -> sloop_checker::Outcome {
        match decode_answer(Frame::borrowed(response)) {
            Ok(Answer::One(Ok(Reply::Found(found)))) => {
                let shown = |one: Sibling| Shown { dot: one.dot, value: Some(one.value) };
                let versions = found.siblings.into_iter().map(shown).collect();
                sloop_checker::Outcome::Shown { versions, tombstones: false, level: found.level.into() }
            }
            // Another write has replaced the version already, so the checker must find the write by its value.
            Ok(Answer::One(Ok(Reply::Written(written)))) if written.dot == Dot::NONE => sloop_checker::Outcome::Unknown,
            Ok(Answer::One(Ok(Reply::Written(written)))) => sloop_checker::Outcome::Written {
                dot: written.dot,
                superseded: written.superseded.to_vec(),
                level: written.level.into(),
                retried: written.remembered || written.incomplete,
            },
            Ok(Answer::One(Err(failure))) if !failure.may_have_written() => sloop_checker::Outcome::Refused,
            Ok(_) | Err(_) => sloop_checker::Outcome::Unknown,
        }
    }
}

/// An encoded request with zeros in place of its id, key, value and context.
#[derive(Clone, Debug)]
struct Template {
    frame: Vec<u8>,
    terms: Terms,
    context_bytes: usize,
    value_bytes: usize,
}

/// Offset of the id: after the length of the frame.
const ID_AT: usize = 4;

/// Offset of the key: after the id, the kind and the length of the key.
const KEY_AT: usize = ID_AT + 8 + 1 + 2;

/// Offset of the context in a put: after the key, the terms, the tag of the causality and the length of the context.
const CONTEXT_AT: usize = KEY_AT + KEY_BYTES + 6 + 1 + 4;

impl Template {
    fn put(terms: Terms, context_bytes: Option<usize>, value_bytes: usize) -> Template {
        let causality = match context_bytes {
            None => Causality::Blind,
            Some(length) => Causality::Context(Bytes::from(vec![0; length])),
        };
        let value = Value::new(vec![0; value_bytes]).expect("the caller has checked the length");
        let put = Put { key: zero_key(), value, causality, operation: None, terms };
        Template::encode(Request::Put(put), terms, context_bytes.unwrap_or(0), value_bytes)
    }

    fn encode(request: Request, terms: Terms, context_bytes: usize, value_bytes: usize) -> Template {
        let mut frame = BytesMut::new();
        let encoded = encode_call(&mut frame, CallId::NONE, &Call::One(request));
        encoded.expect("a key, a value and a context that a node gave out fit in a frame");
        Template { frame: frame.to_vec(), terms, context_bytes, value_bytes }
    }

    /// The template for these lengths. It is encoded again if they have changed.
    fn with_lengths(&mut self, context_bytes: Option<usize>, value_bytes: usize) -> &Template {
        if (self.context_bytes, self.value_bytes) != (context_bytes.unwrap_or(0), value_bytes) {
            *self = Template::put(self.terms, context_bytes, value_bytes);
        }
        self
    }

    fn write(&self, slot: Slot, key: &[u8; KEY_BYTES], context: &[u8], value: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.frame[..self.frame.len() - value.len()]);
        out.extend_from_slice(value);
        let frame = &mut out[start..];
        frame[ID_AT..ID_AT + 8].copy_from_slice(&(u64::from(slot.0) + 1).to_le_bytes());
        frame[KEY_AT..KEY_AT + KEY_BYTES].copy_from_slice(key);
        if !context.is_empty() {
            frame[CONTEXT_AT..CONTEXT_AT + context.len()].copy_from_slice(context);
        }
    }
}

fn zero_key() -> Key {
    Key::new(vec![0; KEY_BYTES]).expect("a length within its bounds")
}

fn malformed(error: impl Display) -> RequestError {
    RequestError::permanent("malformed response", error.to_string())
}

fn request_error(failure: &Failure) -> RequestError {
    let kind = match failure {
        Failure::Malformed { .. } => "malformed request",
        Failure::Length(_) => "length",
        Failure::ReservedKey => "reserved key",
        Failure::AlreadyExpired { .. } => "already expired",
        Failure::Context(_) => "context",
        Failure::SetLimit(_) => "set limit",
        Failure::OperationReused => "operation reused",
        Failure::QuorumImpossible { .. } => "quorum impossible",
        Failure::GuardRefused { .. } => "guard refused",
        Failure::GuardUnchecked { .. } => "guard unchecked",
        Failure::QuorumNotMet { .. } => "quorum not met",
        Failure::Overloaded { .. } => "overloaded",
        Failure::DiskFull => "disk full",
        Failure::WritesStopped { .. } => "writes stopped",
        Failure::Unreadable { .. } => "unreadable",
        Failure::ReplyTooLarge { .. } => "reply too large",
        Failure::Stopping => "stopping",
        Failure::Unauthorized => "unauthorized",
        Failure::Forbidden { .. } => "forbidden",
        Failure::Version { .. } => "version",
        Failure::Connections { .. } => "too many connections",
        Failure::TooLate { .. } => "too late",
        Failure::TooStale { .. } => "too stale",
        Failure::BehindContext { .. } => "behind context",
        Failure::Other { .. } => "other",
    };
    RequestError {
        kind,
        message: failure.to_string(),
        is_temporary: matches!(failure, Failure::Overloaded { .. } | Failure::TooLate { .. }),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sloop_wire::handshake::{Limits, Welcome, encode_handshake_reply};
    use sloop_wire::message::{Found, Level, Written};
    use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, WallTime};
    use sloop_wire::{Frame, decode_call, encode_answer, next_frame};
    use smallvec::SmallVec;

    use super::*;

    const DOT: Dot = Dot { actor: ActorId(1), counter: 2 };

    fn welcomed() -> Sloop {
        let mut sloop = Sloop::new(Token::default());
        let handshake_reply = Ok(Welcome {
            version: 1,
            features: Features::default(),
            cluster: ClusterId(1),
            core: CoreId(0),
            cores: 1,
            salt: 0,
            partitions: 1_024,
            limits: Limits { request_bytes: 1, answer_bytes: 1, in_flight: 1 },
            node: "node".to_owned(),
        });
        let mut encoded = BytesMut::new();
        encode_handshake_reply(&mut encoded, &handshake_reply);
        assert_eq!(sloop.open(&mut vec![]), Opening::HandshakeReply);
        assert_eq!(sloop.decode(&encoded[..encoded.len() - 1], &mut vec![]), Ok(None));
        assert_eq!(
            sloop.decode(&encoded, &mut vec![]),
            Ok(Some(Decoded { bytes: encoded.len(), message: Message::Ready }))
        );
        sloop
    }

    fn answer(id: u64, answer: Answer) -> BytesMut {
        let mut encoded = BytesMut::new();
        encode_answer(&mut encoded, CallId(id), &answer);
        encoded
    }

    fn found(siblings: usize) -> Answer {
        let sibling = Sibling { dot: DOT, value: Value::default(), written_at: WallTime(1), expires_at: None };
        let context = Bytes::from_static(b"seen");
        Answer::One(Ok(Reply::Found(Found {
            siblings: vec![sibling; siblings],
            context,
            level: Level::default(),
            owners: vec![],
        })))
    }

    /// Decodes the requests in `out` as a node does.
    fn read(out: &[u8]) -> Vec<(CallId, Call)> {
        let mut bytes = BytesMut::from(out);
        let mut calls = vec![];
        let read = |frame: Frame<'_>| (frame.id, decode_call(frame).unwrap());
        while let Some(call) = next_frame(&mut bytes, usize::MAX, read).unwrap() {
            calls.push(call);
        }
        assert!(bytes.is_empty());
        calls
    }

    proptest! {
        #[test]
        fn a_node_decodes_the_requests(
            requests in prop::collection::vec(
                (0..9u16, any::<[u8; KEY_BYTES]>(), prop::option::of(prop::collection::vec(any::<u8>(), 0..40)),
                prop::option::of(prop::collection::vec(any::<u8>(), 0..9))), 1..9),
        ) {
            let (mut sloop, mut out, mut expected) = (welcomed(), vec![], vec![]);
            for (slot, key, value, context) in &requests {
                let request = match value {
                    None => KeyRequest::Get { key },
                    Some(value) => KeyRequest::Put { key, value, context: context.as_deref() },
                };
                sloop.encode(Slot(*slot), request, &mut out);
                let key = Key::new(key).unwrap();
                let request = match value {
                    None => Request::Get(Get::new(key)),
                    Some(value) => Request::Put(Put {
                        key,
                        value: Value::new(value.clone()).unwrap(),
                        causality: match context {
                            None => Causality::Blind,
                            Some(context) => Causality::Context(context.clone().into()),
                        },
                        operation: None,
                        terms: Terms::default(),
                    }),
                };
                expected.push((CallId(u64::from(*slot) + 1), Call::One(request)));
            }
            prop_assert_eq!(read(&out), expected);
        }
    }

    #[test]
    fn answers_are_decoded_in_any_order() {
        let mut sloop = welcomed();
        let written = Written {
            dot: DOT,
            context: Bytes::new(),
            superseded: SmallVec::new(),
            written_at: WallTime(1),
            expires_at: None,
            remembered: false,
            incomplete: false,
            level: Level::default(),
        };
        let busy = Failure::Overloaded { retry_after_ms: 5 };
        let error = RequestError::temporary("overloaded", busy.to_string());
        let answers = [
            (8, found(2), Outcome::Found { context: b"seen" }),
            (1, Answer::One(Ok(Reply::Written(written))), Outcome::Written),
            (5, found(0), Outcome::Absent),
            (2, Answer::One(Err(busy)), Outcome::Failed(error)),
        ];
        for (id, reply, outcome) in answers {
            let encoded = answer(id, reply);
            let slot = Slot(id as u16 - 1);
            let decoded = Decoded { bytes: encoded.len(), message: Message::Response { slot, outcome } };
            assert_eq!(sloop.decode(&encoded, &mut vec![]), Ok(Some(decoded)));
        }
    }

    #[test]
    fn connection_errors_have_a_reason() {
        let refused =
            sloop_after(|out| encode_handshake_reply(out, &Err(Failure::Unauthorized)), Sloop::new(Token::default()));
        assert_eq!(refused.kind, "unauthorized");
        let stranger = sloop_after(|out| out.extend_from_slice(b"HTTP/1.1 400"), Sloop::new(Token::default()));
        assert!(stranger.message.contains("not a sloop handshake"), "{stranger:?}");
        let closing = answer(0, Answer::One(Err(Failure::Stopping)));
        let closing = sloop_after(|out| out.extend_from_slice(&closing), welcomed());
        assert_eq!(closing.kind, "stopping");
        for unexpected in [answer(1, Answer::Pong), answer(0, found(1)), answer(1 << 20, found(1))] {
            let unexpected = sloop_after(|out| out.extend_from_slice(&unexpected), welcomed());
            assert_eq!(unexpected.kind, "malformed response");
        }
    }

    fn sloop_after(encode: impl FnOnce(&mut BytesMut), mut sloop: Sloop) -> RequestError {
        let mut encoded = BytesMut::new();
        encode(&mut encoded);
        sloop.decode(&encoded, &mut vec![]).unwrap_err()
    }
}
