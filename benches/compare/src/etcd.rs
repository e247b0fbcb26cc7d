//! A minimal etcd client: gRPC over HTTP/2, with only Put, single-key Range and a Txn for compare-and-set.
//!
//! Each request is a call on its own stream, and several calls may be in flight. Reads are linearizable, which is the
//! default of etcd's clients (`serializable` is false), so a majority confirms each one.
//!
//! A successful call has exactly one response message and a failed call has none, so the result is known when the
//! stream ends. The reason for a failure is in the trailers, which are not decoded.

use std::collections::VecDeque;
use std::time::Instant;

use sloop_loadgen::codec::{Codec, Decoded, HandshakeState, KeyRequest, Message, Outcome, RequestError, Slot};
use sloop_loadgen::workload::KEY_BYTES;

use crate::http2::{
    self, Frame, HEADER_TABLE_BYTES, HeaderEncoder, HeaderField, INITIAL_WINDOW_BYTES, MAX_PAYLOAD_BYTES, PREFACE,
    flag, kind, setting,
};

/// Maximum size of a value in bytes. The whole request must fit into the initial flow-control window of a stream.
pub(crate) const MAX_VALUE_BYTES: usize = INITIAL_WINDOW_BYTES as usize - 64;

/// The flow-control window for responses, which is replenished when half of it has been used.
const RECEIVE_WINDOW_BYTES: u32 = 16 << 20;

/// Size of the gRPC message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// Number of bytes stored from the start of a response. That covers the prefix, the response header (at most four
/// fields of 11 bytes), and the tag that tells whether a key follows.
const HEAD_BYTES: usize = 64;

const METHOD_POST: HeaderField = HeaderField::Static(3);
const SCHEME_HTTP: HeaderField = HeaderField::Static(6);
const PATH_PUT: HeaderField = HeaderField::IndexedName(4, "/etcdserverpb.KV/Put");
const PATH_RANGE: HeaderField = HeaderField::IndexedName(4, "/etcdserverpb.KV/Range");
const PATH_TXN: HeaderField = HeaderField::IndexedName(4, "/etcdserverpb.KV/Txn");
const AUTHORITY: HeaderField = HeaderField::IndexedName(1, "localhost");
const CONTENT_TYPE: HeaderField = HeaderField::IndexedName(31, "application/grpc");
const TRAILERS: HeaderField = HeaderField::Literal("te", "trailers");

/// The protocol state of one connection to an etcd member.
#[derive(Clone, Debug)]
pub(crate) struct EtcdCodec {
    is_ready: bool,
    headers: HeaderEncoder,
    next_stream: u32,
    /// In-flight calls, ordered by stream id.
    calls: VecDeque<Call>,
    /// Bytes received since the last window update.
    received: u32,
    /// The remaining flow-control window of the connection, in bytes.
    send_window: usize,
    /// Messages that are waiting for the window to open, with their stream ids.
    unsent: VecDeque<(u32, Vec<u8>)>,
    /// The revision that the last compare-and-set created, unless it has failed.
    revision: Option<usize>,
}

/// An in-flight request.
#[derive(Clone, Debug)]
struct Call {
    stream: u32,
    slot: Slot,
    path: HeaderField,
    /// The first bytes of the response. `bytes` counts all of them.
    head: [u8; HEAD_BYTES],
    bytes: usize,
}

impl EtcdCodec {
    /// Creates a codec without TLS or authentication.
    pub(crate) fn new() -> EtcdCodec {
        EtcdCodec {
            is_ready: false,
            headers: HeaderEncoder::default(),
            next_stream: 1,
            calls: VecDeque::new(),
            received: 0,
            send_window: INITIAL_WINDOW_BYTES as usize,
            unsent: VecDeque::new(),
            revision: None,
        }
    }
}

impl Codec for EtcdCodec {
    fn open(&mut self, out: &mut Vec<u8>) -> HandshakeState {
        *self = EtcdCodec::new();
        out.extend_from_slice(PREFACE);
        let settings = http2::begin(out, kind::SETTINGS, 0, 0);
        for (name, value) in [(setting::ENABLE_PUSH, 0), (setting::INITIAL_WINDOW_SIZE, RECEIVE_WINDOW_BYTES)] {
            out.extend_from_slice(&name.to_be_bytes());
            out.extend_from_slice(&u32::to_be_bytes(value));
        }
        http2::end(out, settings);
        http2::write_window_update(out, 0, RECEIVE_WINDOW_BYTES - INITIAL_WINDOW_BYTES);
        HandshakeState::Pending
    }

    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, _now: Instant, out: &mut Vec<u8>) {
        let stream = self.next_stream;
        let path = match request {
            KeyRequest::Get { .. } => PATH_RANGE,
            KeyRequest::CompareAndSet { .. } => PATH_TXN,
            _ => PATH_PUT,
        };
        self.next_stream += 2;
        assert!(self.next_stream < 1 << 31, "a connection does not last for a billion calls");
        self.calls.push_back(Call { stream, slot, path, head: [0; HEAD_BYTES], bytes: 0 });

        let headers = http2::begin(out, kind::HEADERS, flag::END_HEADERS, stream);
        for field in [METHOD_POST, SCHEME_HTTP, path, AUTHORITY, CONTENT_TYPE, TRAILERS] {
            self.headers.write(field, out);
        }
        http2::end(out, headers);

        if let KeyRequest::CompareAndSet { key, value } = request {
            self.unsent.push_back((stream, txn_message(key, value, self.revision.take())));
            return self.send(out);
        }
        let bytes = PREFIX_BYTES + message_bytes(request);
        if self.unsent.is_empty() && bytes <= self.send_window && bytes <= MAX_PAYLOAD_BYTES {
            let data = http2::begin(out, kind::DATA, flag::END_STREAM, stream);
            write_message(request, out);
            http2::end(out, data);
            self.send_window -= bytes;
        } else {
            let mut message = vec![];
            write_message(request, &mut message);
            self.unsent.push_back((stream, message));
            self.send(out);
        }
    }

    fn decode<'a>(&mut self, from: &'a [u8], out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError> {
        let Some(frame) = Frame::read(from).map_err(RequestError::malformed)? else { return Ok(None) };
        let message = match frame.kind {
            kind::SETTINGS => self.on_settings(frame, out)?,
            kind::PING if !frame.has(flag::ACK) => {
                Frame { flags: flag::ACK, ..frame }.write(out);
                Message::Control
            }
            kind::WINDOW_UPDATE => self.on_window_update(frame, out)?,
            kind::DATA => self.on_data(frame, out)?,
            kind::HEADERS if frame.has(flag::END_STREAM) => self.on_end(frame)?,
            kind::RST_STREAM => self.on_reset(frame)?,
            kind::GOAWAY => return Err(RequestError::retryable("going away", "the server accepts no more calls")),
            _ => Message::Control,
        };
        Ok(Some(Decoded { bytes: frame.bytes(), message }))
    }
}

impl EtcdCodec {
    /// Sends as many waiting messages as the flow-control window allows.
    fn send(&mut self, out: &mut Vec<u8>) {
        while let Some((stream, message)) = self.unsent.front()
            && message.len() <= self.send_window
        {
            self.send_window -= message.len();
            let last = message.chunks(MAX_PAYLOAD_BYTES).len() - 1;
            for (i, payload) in message.chunks(MAX_PAYLOAD_BYTES).enumerate() {
                let flags = if i == last { flag::END_STREAM } else { 0 };
                Frame { kind: kind::DATA, flags, stream: *stream, payload }.write(out);
            }
            self.unsent.pop_front();
        }
    }

    fn on_settings<'a>(&mut self, frame: Frame<'_>, out: &mut Vec<u8>) -> Result<Message<'a>, RequestError> {
        if frame.has(flag::ACK) {
            return Ok(Message::Control);
        }
        let is_below_default = |(name, value)| match name {
            setting::INITIAL_WINDOW_SIZE => value < INITIAL_WINDOW_BYTES,
            setting::HEADER_TABLE_SIZE => value < HEADER_TABLE_BYTES,
            _ => false,
        };
        if frame.settings().any(is_below_default) {
            return Err(RequestError::malformed("settings below the defaults"));
        }
        Frame { kind: kind::SETTINGS, flags: flag::ACK, stream: 0, payload: &[] }.write(out);
        let is_first = !self.is_ready;
        self.is_ready = true;
        Ok(if is_first { Message::Ready } else { Message::Control })
    }

    /// Handles a window update. Only the connection's window matters, because a stream's window is always large enough.
    fn on_window_update<'a>(&mut self, frame: Frame<'_>, out: &mut Vec<u8>) -> Result<Message<'a>, RequestError> {
        let increment =
            frame.number().ok_or_else(|| RequestError::malformed("a WINDOW_UPDATE without an increment"))?;
        if frame.stream == 0 {
            self.send_window = self.send_window.saturating_add(increment as usize);
            self.send(out);
        }
        Ok(Message::Control)
    }

    fn on_data<'a>(&mut self, frame: Frame<'_>, out: &mut Vec<u8>) -> Result<Message<'a>, RequestError> {
        self.received += frame.payload.len() as u32;
        if self.received >= RECEIVE_WINDOW_BYTES / 2 {
            http2::write_window_update(out, 0, self.received);
            self.received = 0;
        }
        let i = self.find_call(frame.stream).ok_or_else(|| unknown_stream(frame))?;
        let data = frame.data().ok_or_else(|| RequestError::malformed("the padding exceeds the frame"))?;
        self.calls[i].receive(data);
        if frame.has(flag::END_STREAM) {
            return Err(RequestError::malformed(format!("stream {} ends without a status", frame.stream)));
        }
        Ok(Message::Control)
    }

    fn on_end<'a>(&mut self, frame: Frame<'_>) -> Result<Message<'a>, RequestError> {
        let i = self.find_call(frame.stream).ok_or_else(|| unknown_stream(frame))?;
        let call = self.calls.remove(i).expect("the index is valid");
        let mut outcome = call.outcome().unwrap_or_else(Outcome::Failed);
        if call.path == PATH_TXN && outcome == Outcome::Written {
            self.revision = txn_revision(&call.head[PREFIX_BYTES..]);
            if self.revision.is_none() {
                outcome = Outcome::Failed(RequestError::permanent("precondition failed", "the comparison has failed"));
            }
        }
        Ok(Message::Response { slot: call.slot, outcome })
    }

    /// Handles a reset. A reset after the end of a stream is ignored.
    fn on_reset<'a>(&mut self, frame: Frame<'_>) -> Result<Message<'a>, RequestError> {
        let Some(i) = self.find_call(frame.stream) else { return Ok(Message::Control) };
        let call = self.calls.remove(i).expect("the index is valid");
        // The request may still be waiting to be sent, but the server no longer wants it.
        self.unsent.retain(|(stream, _)| *stream != frame.stream);
        let code = frame.number().ok_or_else(|| RequestError::malformed("a reset without a code"))?;
        let error = RequestError::retryable("reset", format!("the server reset the call, code {code}"));
        Ok(Message::Response { slot: call.slot, outcome: Outcome::Failed(error) })
    }

    fn find_call(&self, stream: u32) -> Option<usize> {
        self.calls.binary_search_by_key(&stream, |call| call.stream).ok()
    }
}

impl Call {
    /// Adds bytes to the response.
    fn receive(&mut self, data: &[u8]) {
        if let Some(space) = self.head.get_mut(self.bytes..) {
            let count = space.len().min(data.len());
            space[..count].copy_from_slice(&data[..count]);
        }
        self.bytes += data.len();
    }

    /// Decodes the complete response.
    fn outcome(&self) -> Result<Outcome<'static>, RequestError> {
        if self.bytes == 0 {
            return Err(RequestError::retryable("failed call", "the server ended a call without a message"));
        }
        let invalid = |reason: &str| RequestError::malformed(format!("{reason}: \"{}\"", self.head.escape_ascii()));
        let [compressed, length @ ..] =
            self.head.first_chunk::<PREFIX_BYTES>().expect("the buffer is longer than the prefix");
        let length = u32::from_be_bytes(*length) as usize;
        if *compressed != 0 || PREFIX_BYTES + length != self.bytes {
            return Err(invalid("not a single uncompressed message"));
        }
        let message = &self.head[PREFIX_BYTES..self.bytes.min(HEAD_BYTES)];
        match (
            self.path != PATH_RANGE,
            has_key_values(message, length).ok_or_else(|| invalid("not a Put or Range response"))?,
        ) {
            (true, _) => Ok(Outcome::Written),
            (false, true) => Ok(Outcome::Found { context: &[] }),
            (false, false) => Ok(Outcome::Absent),
        }
    }
}

/// Returns whether a response has protobuf field 2, judging by its first bytes. In a RangeResponse, that field holds
/// the key-value pairs. In a PutResponse, it holds the previous pair, which this client never requests. Returns `None`
/// if the message does not start with a response header.
fn has_key_values(head: &[u8], length: usize) -> Option<bool> {
    const HEADER: u8 = 0x0a;
    const PAIR: u8 = 0x12;
    let [HEADER, header_bytes @ ..0x80, rest @ ..] = head else { return None };
    match rest.get(usize::from(*header_bytes)..)?.first() {
        Some(&tag) => Some(tag == PAIR),
        None if head.len() == length => Some(false),
        None => None,
    }
}

const _: () = assert!(KEY_BYTES == 16, "the length of a message depends on it");

/// Size of the key field, including its tag and length.
const KEY_FIELD_BYTES: usize = 2 + KEY_BYTES;

fn message_bytes(request: KeyRequest<'_>) -> usize {
    match request {
        KeyRequest::Get { .. } => KEY_FIELD_BYTES,
        KeyRequest::Put { value, .. } => KEY_FIELD_BYTES + 1 + varint_bytes(value.len()) + value.len(),
        _ => unreachable!("this is not a get or a put"),
    }
}

/// Encodes a RangeRequest or a PutRequest with its gRPC prefix.
fn write_message(request: KeyRequest<'_>, out: &mut Vec<u8>) {
    out.push(0);
    out.extend_from_slice(&(message_bytes(request) as u32).to_be_bytes());
    out.extend_from_slice(&[0x0a, KEY_BYTES as u8]);
    out.extend_from_slice(request.key());
    if let KeyRequest::Put { value, .. } = request {
        assert!(value.len() <= MAX_VALUE_BYTES, "the caller has checked the length");
        out.push(0x12);
        write_varint(value.len(), out);
        out.extend_from_slice(value);
    }
}

/// Encodes a TxnRequest that puts the value if the key was last modified at `revision`, or in any case for `None`.
fn txn_message(key: &[u8], value: &[u8], revision: Option<usize>) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| {
        let mut field = vec![number << 3 | 2];
        write_varint(bytes.len(), &mut field);
        field.extend_from_slice(bytes);
        field
    };
    let mut txn = vec![];
    if let Some(revision) = revision {
        // The fields of a Compare: target = MOD, key, mod_revision.
        let mut compare = [&[2 << 3, 2], &field(3, key)[..], &[6 << 3]].concat();
        write_varint(revision, &mut compare);
        txn = field(1, &compare);
    }
    txn.extend(field(2, &field(2, &[field(1, key), field(2, value)].concat())));
    [&[0], &(txn.len() as u32).to_be_bytes()[..], &txn].concat()
}

/// Returns the revision in the header of a TxnResponse, or `None` if its comparison has failed.
fn txn_revision(head: &[u8]) -> Option<usize> {
    const REVISION: u8 = 3 << 3;
    const SUCCEEDED: [u8; 2] = [2 << 3, 1];
    let (mut header, rest) = head.get(2..)?.split_at_checked(head[1].into())?;
    // All fields of the header are varints.
    while let [tag, digits @ ..] = header {
        let (digits, next) = digits.split_at(digits.iter().position(|digit| *digit < 0x80)? + 1);
        if *tag == REVISION && rest.starts_with(&SUCCEEDED) {
            return Some(digits.iter().rev().fold(0, |number, digit| number << 7 | usize::from(digit & 0x7f)));
        }
        header = next;
    }
    None
}

/// Encodes a protobuf varint.
fn write_varint(number: usize, out: &mut Vec<u8>) {
    let mut rest = number;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn varint_bytes(number: usize) -> usize {
    (number.max(1).ilog2() / 7 + 1) as usize
}

fn unknown_stream(frame: Frame<'_>) -> RequestError {
    RequestError::malformed(format!("a frame of kind {} for stream {}, which has no call", frame.kind, frame.stream))
}

#[cfg(test)]
mod tests {
    use sloop_loadgen::now;

    use super::*;

    const KEY: &[u8; 16] = b"user000000000007";

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = vec![];
        Frame { kind, flags, stream, payload }.write(&mut bytes);
        bytes
    }

    fn settings() -> Vec<u8> {
        frame(kind::SETTINGS, 0, 0, b"\x00\x05\x00\x00\x40\x00")
    }

    fn ready() -> EtcdCodec {
        let mut etcd = EtcdCodec::new();
        assert_eq!(etcd.open(&mut vec![]), HandshakeState::Pending);
        let ack = frame(kind::SETTINGS, flag::ACK, 0, &[]);
        assert_eq!(decode_all(&mut etcd, &settings()), Ok((vec![Message::Ready], ack)));
        etcd
    }

    /// Decodes all messages, and returns those that are not control messages, along with the bytes sent in reply.
    fn decode_all<'a>(etcd: &mut EtcdCodec, mut from: &'a [u8]) -> Result<(Vec<Message<'a>>, Vec<u8>), RequestError> {
        let mut messages = vec![];
        let mut out = vec![];
        while let Some(decoded) = etcd.decode(from, &mut out)? {
            from = &from[decoded.bytes..];
            if decoded.message != Message::Control {
                messages.push(decoded.message);
            }
        }
        assert!(from.is_empty());
        Ok((messages, out))
    }

    fn message(body: &[u8]) -> Vec<u8> {
        [&[0][..], &(body.len() as u32).to_be_bytes(), body].concat()
    }

    /// Returns the frames of a successful response. The header fields are arbitrary, since they are not decoded.
    fn reply(stream: u32, body: &[u8]) -> Vec<u8> {
        let head = frame(kind::HEADERS, flag::END_HEADERS, stream, b"\x88\x5f\x8b");
        let data = frame(kind::DATA, 0, stream, &message(body));
        let trailers = frame(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, stream, b"\x40\x88");
        [head, data, trailers].concat()
    }

    fn put(etcd: &mut EtcdCodec, slot: u16, value: &[u8]) -> Vec<u8> {
        let mut out = vec![];
        etcd.encode(Slot(slot), KeyRequest::Put { key: KEY, value, context: None }, now(), &mut out);
        out
    }

    fn get(etcd: &mut EtcdCodec, slot: u16) -> Vec<u8> {
        let mut out = vec![];
        etcd.encode(Slot(slot), KeyRequest::Get { key: KEY }, now(), &mut out);
        out
    }

    fn response(slot: u16, outcome: Outcome<'static>) -> Message<'static> {
        Message::Response { slot: Slot(slot), outcome }
    }

    const FOUND: Outcome<'static> = Outcome::Found { context: &[] };

    #[test]
    fn connection_opens_with_wide_windows() {
        let mut out = vec![];
        EtcdCodec::new().open(&mut out);
        let settings = b"\x00\x00\x0c\x04\x00\x00\x00\x00\x00\x00\x02\x00\x00\x00\x00\x00\x04\x01\x00\x00\x00";
        let widened = b"\x00\x00\x04\x08\x00\x00\x00\x00\x00\x00\xff\x00\x01";
        assert_eq!(out, [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..], &widened[..]].concat());
    }

    #[test]
    fn requests_match_golden_bytes() {
        let mut etcd = ready();
        let fields =
            b"\x83\x86\x44\x14/etcdserverpb.KV/Put\x41\x09localhost\x5f\x10application/grpc\x40\x02te\x08trailers";
        let body = b"\x00\x00\x00\x00\x20\x0a\x10user000000000007\x12\x0ctwelve bytes";
        let first =
            [&b"\x00\x00\x42\x01\x04\x00\x00\x00\x01"[..], fields, b"\x00\x00\x25\x00\x01\x00\x00\x00\x01", body];
        assert_eq!(put(&mut etcd, 0, b"twelve bytes"), first.concat());

        let second = [
            &b"\x00\x00\x06\x01\x04\x00\x00\x00\x03\x83\x86\xc1\xc0\xbf\xbe"[..],
            b"\x00\x00\x25\x00\x01\x00\x00\x00\x03",
            body,
        ];
        assert_eq!(put(&mut etcd, 1, b"twelve bytes"), second.concat(), "repeated headers are indexed");

        let third = [
            &b"\x00\x00\x1d\x01\x04\x00\x00\x00\x05\x83\x86\x44\x16/etcdserverpb.KV/Range\xc1\xc0\xbf"[..],
            b"\x00\x00\x17\x00\x01\x00\x00\x00\x05",
            b"\x00\x00\x00\x00\x12\x0a\x10user000000000007",
        ];
        assert_eq!(get(&mut etcd, 2), third.concat());
    }

    #[test]
    fn responses_are_matched_by_stream() {
        let mut etcd = ready();
        put(&mut etcd, 3, b"value");
        for slot in [1, 2, 0] {
            get(&mut etcd, slot);
        }
        let found = [&b"\x0a\x02\x18\x07\x12\x70"[..], &[b'v'; 0x70], b"\x20\x01"].concat();
        let failed = frame(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, 7, b"\x88");
        let reset = frame(kind::RST_STREAM, 0, 7, &[0, 0, 0, 8]);
        let frames = [reply(5, b"\x0a\x02\x18\x07"), reply(3, &found), failed, reset, reply(1, b"\x0a\x02\x18\x07")];
        let frames = frames.concat();
        let (all, out) = decode_all(&mut etcd, &frames).unwrap();
        let [absent, present, Message::Response { slot: Slot(0), outcome: Outcome::Failed(error) }, written] = &all[..]
        else {
            panic!("{all:?}");
        };
        assert_eq!([absent, present], [&response(2, Outcome::Absent), &response(1, FOUND)]);
        assert_eq!(*written, response(3, Outcome::Written));
        assert_eq!((error.kind, error.is_retryable), ("failed call", true));
        assert!(out.is_empty() && etcd.calls.is_empty());
    }

    #[test]
    fn compare_and_set_uses_the_last_revision() {
        let mut etcd = ready();
        let mut swap = |stream, body: &[u8]| {
            let mut out = vec![];
            etcd.encode(Slot(0), KeyRequest::CompareAndSet { key: KEY, value: b"v" }, now(), &mut out);
            (out, decode_all(&mut etcd, &reply(stream, body)).unwrap().0 == [response(0, Outcome::Written)])
        };
        let header = b"\x0a\x06\x08\x81\x01\x18\xac\x02";
        assert!(swap(1, &[&header[..], b"\x10\x01"].concat()).1);
        let (request, has_succeeded) = swap(3, header);
        let compare = b"\x0a\x17\x10\x02\x1a\x10user000000000007\x30\xac\x02";
        let put = b"\x12\x17\x12\x15\x0a\x10user000000000007\x12\x01v";
        assert!(request.ends_with(&[&compare[..], put].concat()) && !has_succeeded, "{}", request.escape_ascii());
    }

    #[test]
    fn response_may_have_many_frames() {
        let mut etcd = ready();
        let whole = message(&[&b"\x0a\x02\x18\x07\x12\x70"[..], &[b'v'; 0x70]].concat());
        let pieces = whole.chunks(3).map(|piece| frame(kind::DATA, 0, 1, piece));
        let end = frame(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, 1, b"");
        let bytes = [pieces.collect::<Vec<_>>().concat(), end].concat();
        get(&mut etcd, 0);
        assert_eq!(decode_all(&mut etcd, &bytes), Ok((vec![response(0, FOUND)], vec![])));

        let bytes = reply(3, b"\x0a\x02\x18\x07\x12\x01v");
        get(&mut etcd, 0);
        let mut from = 0;
        let mut messages = vec![];
        for until in 0..=bytes.len() {
            while let Some(decoded) = etcd.decode(&bytes[from..until], &mut vec![]).unwrap() {
                from += decoded.bytes;
                if decoded.message != Message::Control {
                    messages.push(decoded.message);
                }
            }
        }
        assert_eq!(messages, [response(0, FOUND)]);
    }

    #[test]
    fn malformed_messages_are_errors() {
        let invalid: [&[u8]; 8] = [
            b"\x00",
            b"\x01\x00\x00\x00\x04\x0a\x02\x18\x07",
            b"\x00\x00\x00\x00\x05\x0a\x02\x18\x07",
            b"\x00\x00\x00\x00\x03\x0a\x02\x18\x07",
            b"\x00\x00\x00\x00\x00",
            b"\x00\x00\x00\x00\x04\x12\x02\x18\x07",
            b"\x00\x00\x00\x00\x04\x0a\x03\x18\x07",
            b"\x00\x00\x00\x00\x04\x0a\x80\x18\x07",
        ];
        for data in invalid {
            let mut etcd = ready();
            get(&mut etcd, 0);
            let end = frame(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, 1, b"");
            let frames = [frame(kind::DATA, 0, 1, data), end].concat();
            let (all, _) = decode_all(&mut etcd, &frames).unwrap();
            let [Message::Response { outcome: Outcome::Failed(error), .. }] = &all[..] else { panic!("{all:?}") };
            assert_eq!(error.kind, "malformed response");
        }
    }

    #[test]
    fn pings_and_settings_are_acknowledged() {
        let mut etcd = ready();
        let ping = frame(kind::PING, 0, 0, b"12345678");
        let both = [ping, settings()].concat();
        let acks = [frame(kind::PING, flag::ACK, 0, b"12345678"), frame(kind::SETTINGS, flag::ACK, 0, b"")];
        assert_eq!(decode_all(&mut etcd, &both), Ok((vec![], acks.concat())));
        assert_eq!(decode_all(&mut etcd, &acks.concat()), Ok((vec![], vec![])));
    }

    #[test]
    fn receive_window_is_replenished_in_time() {
        let mut etcd = ready();
        let mut granted = 0;
        let mut sent = 0_usize;
        get(&mut etcd, 0);
        let data = frame(kind::DATA, 0, 1, &[0; MAX_PAYLOAD_BYTES]);
        while sent < 4 * RECEIVE_WINDOW_BYTES as usize {
            let (_, out) = decode_all(&mut etcd, &data).unwrap();
            sent += MAX_PAYLOAD_BYTES;
            if let Some(frame) = Frame::read(&out).unwrap() {
                assert_eq!((frame.kind, frame.stream), (kind::WINDOW_UPDATE, 0));
                granted += frame.number().unwrap() as usize;
            }
            assert!(sent - granted < RECEIVE_WINDOW_BYTES as usize);
        }
    }

    #[test]
    fn messages_respect_the_send_window() {
        let mut etcd = ready();
        let value = vec![b'v'; 40_000];
        let sent = data_sent(&put(&mut etcd, 0, &value));
        let body = PREFIX_BYTES + KEY_FIELD_BYTES + 1 + 3 + value.len();
        assert_eq!(sent, [(1, 16_384, false), (1, 16_384, false), (1, body - 2 * 16_384, true)]);
        assert_eq!(data_sent(&put(&mut etcd, 1, &value)), [], "65,535 bytes are not enough for two");
        assert_eq!(data_sent(&get(&mut etcd, 2)), [], "nor does a small one overtake it");

        let mut update = vec![];
        http2::write_window_update(&mut update, 3, 65_535);
        assert_eq!(decode_all(&mut etcd, &update), Ok((vec![], vec![])), "a stream is not the connection");
        update.clear();
        http2::write_window_update(&mut update, 0, 65_535);
        let (_, out) = decode_all(&mut etcd, &update).unwrap();
        let sent = data_sent(&out);
        assert_eq!(sent[2..], [(3, body - 2 * 16_384, true), (5, PREFIX_BYTES + KEY_FIELD_BYTES, true)]);
        assert_eq!(etcd.send_window, 2 * 65_535 - 2 * body - PREFIX_BYTES - KEY_FIELD_BYTES);
    }

    fn data_sent(mut out: &[u8]) -> Vec<(u32, usize, bool)> {
        let mut sent = vec![];
        while let Some(frame) = Frame::read(out).unwrap() {
            out = &out[frame.bytes()..];
            if frame.kind == kind::DATA {
                sent.push((frame.stream, frame.payload.len(), frame.has(flag::END_STREAM)));
            }
        }
        sent
    }

    #[test]
    fn protocol_violations_end_the_connection() {
        let invalid = [
            frame(kind::GOAWAY, 0, 0, &[0; 8]),
            frame(kind::DATA, 0, 3, b""),
            frame(kind::HEADERS, flag::END_STREAM, 3, b""),
            frame(kind::DATA, flag::END_STREAM, 1, &message(b"\x0a\x00")),
            frame(kind::WINDOW_UPDATE, 0, 0, b"\x00"),
            frame(kind::SETTINGS, 0, 0, b"\x00\x04\x00\x00\x00\x00"),
            frame(kind::SETTINGS, 0, 0, b"\x00\x01\x00\x00\x00\x00"),
            b"\x7f\xff\xff\x00\x00\x00\x00\x00\x00".to_vec(),
        ];
        for bytes in invalid {
            let mut etcd = ready();
            get(&mut etcd, 0);
            assert!(decode_all(&mut etcd, &bytes).is_err(), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn no_corrupt_byte_causes_a_panic() {
        let bytes = [settings(), reply(1, b"\x0a\x02\x18\x07\x12\x01v"), frame(kind::PING, 0, 0, b"12345678")].concat();
        for i in 0..bytes.len() {
            for byte in 0..=255 {
                let mut bytes = bytes.clone();
                bytes[i] = byte;
                let mut etcd = EtcdCodec::new();
                let mut from = 0;
                etcd.open(&mut vec![]);
                get(&mut etcd, 0);
                while let Ok(Some(decoded)) = etcd.decode(&bytes[from..], &mut vec![]) {
                    from += decoded.bytes;
                }
            }
        }
    }

    #[test]
    fn varint_length_matches_encoding() {
        for number in [0, 1, 127, 128, 16_383, 16_384, 2_097_151, 2_097_152] {
            let mut out = vec![];
            write_varint(number, &mut out);
            assert_eq!(out.len(), varint_bytes(number), "{number}");
        }
    }
}
