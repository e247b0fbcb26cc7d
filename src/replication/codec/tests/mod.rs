//! Tests of the client and peer codecs: round trips, truncated, corrupt and oversized input, and golden bytes.

mod arbitrary;
mod golden;
mod peers;

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use proptest::sample::Index;
use sloop_wire::codec::{DecodeError, Reader, Result};
use sloop_wire::frame::{
    CorrelationId, Frame, MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES, frame_len, next_frame, put_frame,
    reserve_frame,
};
use sloop_wire::handshake::{
    Handshake, MAX_HANDSHAKE_BYTES, MAX_HANDSHAKE_REPLY_BYTES, decode_handshake_reply, encode_handshake_reply,
};
use sloop_wire::message::{
    ClientRequest, ClientResponse, Get, Outcome, Put, QuorumReport, ReadResult, Reply, Request, RequestOptions,
    ServerError, Sibling, WriteMode,
};
use sloop_wire::request::{decode_request, encode_request};
use sloop_wire::response::{Peek, decode_response, encode_response, peek};
use sloop_wire::types::{ActorId, Dot, Key, OperationId, Value, WallTime};

use self::arbitrary::{client_request, client_response, handshake, handshake_reply, server_error, versions};
use super::peer::{PeerEnvelope, encode_peer_request};
use crate::causality::encoding::{decode_versions, encode_versions, get_versions};
use crate::causality::{Operation, Supersedes, VersionSet, Write};

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

/// Decodes all complete frames at the start of `bytes`.
fn decode_all<T>(mut bytes: BytesMut, max: usize, decode: impl Fn(Frame<'_>) -> Result<T>) -> Result<Vec<Result<T>>> {
    let mut frames = Vec::new();
    while let Some(frame) = next_frame(&mut bytes, max, &decode)? {
        frames.push(frame);
    }
    Ok(frames)
}

/// Decodes the only frame in `bytes`.
fn decode_one<T>(bytes: BytesMut, decode: impl Fn(Frame<'_>) -> Result<T>) -> Result<T> {
    let mut all = decode_all(bytes, MAX_RESPONSE_FRAME_BYTES, decode).unwrap();
    assert_eq!(all.len(), 1);
    all.remove(0)
}

/// Builds a frame with an arbitrary kind and body.
fn raw_frame(kind: u8, body: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    put_frame(&mut out, CorrelationId(1), |out| {
        out.put_u8(kind);
        out.put_slice(body);
    });
    out
}

/// Overwrites one byte.
fn corrupt(mut bytes: BytesMut, (index, byte): (Index, u8)) -> BytesMut {
    let index = index.index(bytes.len());
    bytes[index] = byte;
    bytes
}

fn request_frame(request: &ClientRequest) -> BytesMut {
    let mut out = BytesMut::new();
    encode_request(&mut out, CorrelationId(7), request).unwrap();
    out
}

fn response_frame(response: &ClientResponse) -> BytesMut {
    let mut out = BytesMut::new();
    encode_response(&mut out, CorrelationId(7), response);
    out
}

fn peer_request_frame(envelope: &PeerEnvelope) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_request(&mut out, CorrelationId(7), envelope.sender, envelope.timeout_ms, &envelope.request).unwrap();
    out
}

fn get(name: &str) -> Request {
    Request::Get(Get::new(key(name)))
}

fn put(name: &str, value: Vec<u8>) -> Request {
    Request::Put(Put {
        key: key(name),
        value: Value::new(value).unwrap(),
        mode: WriteMode::Blind,
        operation: None,
        options: RequestOptions::default(),
    })
}

/// Returns a read result with this many siblings, each with a value of `bytes` bytes.
fn read_outcome(siblings: u64, bytes: usize) -> Outcome {
    let sibling = |counter| Sibling {
        field: None,
        dot: Dot { actor: ActorId(1), counter },
        value: Value::new(vec![0; bytes]).unwrap(),
        written_at: WallTime(1),
        expires_at: None,
    };
    Ok(Reply::Read(ReadResult {
        siblings: (1..=siblings).map(sibling).collect(),
        context: Bytes::new(),
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    }))
}

/// This overhead is paid in the log record, and in the message to each replica.
#[test]
fn version_overhead_is_small() {
    let write = |counter, stored: &VersionSet, id: Option<&str>| {
        let id = id.map(|id| OperationId::new(id).unwrap());
        let write = Write {
            value: Some(Value::new("value").unwrap()),
            supersedes: Supersedes::All,
            operation: id.map(|id| Operation::new(id, 1)),
            is_retry: false,
            replicas_read: 0,
            written_at: WallTime(1),
            expires_at: None,
        };
        stored.create(Dot { actor: ActorId(1), counter }, write).unwrap().versions
    };
    let first = write(1, &VersionSet::default(), None);
    let bytes = |id| encode_versions(&write(2, &first, id)).len() - "value".len();
    assert_eq!([bytes(None), bytes(Some("0123456789abcdef-1"))], [14, 42]);
}

proptest! {
    #[test]
    fn handshake_round_trips(handshake in handshake(), trailing in any::<[u8; 3]>()) {
        let mut out = BytesMut::new();
        handshake.encode(&mut out);
        prop_assert!(out.len() <= MAX_HANDSHAKE_BYTES);
        let consumed = out.len();
        out.put_slice(&trailing);
        prop_assert_eq!(Handshake::decode(&out), Ok(Some((handshake, consumed))));
    }

    #[test]
    fn handshake_reply_round_trips(handshake_reply in handshake_reply()) {
        let mut out = BytesMut::new();
        encode_handshake_reply(&mut out, &handshake_reply);
        prop_assert!(out.len() <= MAX_HANDSHAKE_REPLY_BYTES);
        prop_assert_eq!(decode_handshake_reply(&out), Ok(Some((handshake_reply, out.len()))));
    }

    #[test]
    fn request_round_trips(request in client_request()) {
        prop_assert_eq!(decode_one(request_frame(&request), decode_request), Ok(request));
    }

    #[test]
    fn borrowed_and_owned_frames_decode_equally(request in client_request(), response in client_response()) {
        let request = request_frame(&request).freeze();
        let response = response_frame(&response).freeze();
        prop_assert_eq!(decode_request(Frame::borrowed(&request)), decode_request(Frame::owned(&request)));
        prop_assert_eq!(decode_response(Frame::borrowed(&response)), decode_response(Frame::owned(&response)));
    }

    #[test]
    fn response_round_trips(response in client_response()) {
        prop_assert_eq!(decode_one(response_frame(&response), decode_response), Ok(response));
    }

    #[test]
    fn peek_matches_the_decoded_response(response in client_response(), trailing in any::<[u8; 3]>()) {
        let mut bytes = response_frame(&response);
        let total = bytes.len();
        bytes.put_slice(&trailing);
        let (id, peeked, consumed) = peek(&bytes).unwrap().unwrap();
        prop_assert_eq!((id, consumed), (CorrelationId(7), total));
        match &response {
            ClientResponse::Single(Ok(Reply::Read(result))) => {
                let siblings = result.siblings.len() as u32;
                prop_assert_eq!(peeked, Peek::Read { siblings, context: &result.context[..] });
            }
            ClientResponse::Single(Ok(Reply::Write(_))) => prop_assert_eq!(peeked, Peek::Write),
            ClientResponse::Single(Err(error)) => prop_assert_eq!(peeked, Peek::Error(error.clone())),
            _ => prop_assert!(matches!(peeked, Peek::Other { .. }), "expected Peek::Other"),
        }
        prop_assert_eq!(peek(&bytes[..total - 1]), Ok(None));
    }

    #[test]
    fn versions_round_trip(versions in versions()) {
        let bytes = encode_versions(&versions);
        prop_assert_eq!(decode_versions(&bytes), Ok(versions));
    }

    #[test]
    fn framing_is_independent_of_chunk_boundaries(
        requests in prop::collection::vec(client_request(), 1..5),
        chunk_sizes in prop::collection::vec(1..40_000_usize, 1..9),
    ) {
        let mut encoded = BytesMut::new();
        for (n, request) in requests.iter().enumerate() {
            encode_request(&mut encoded, CorrelationId(n as u64), request).unwrap();
        }

        let mut buffer = BytesMut::new();
        let mut decoded = Vec::new();
        let mut chunk_sizes = chunk_sizes.into_iter().cycle();
        while !encoded.is_empty() {
            let chunk = encoded.split_to(chunk_sizes.next().unwrap().min(encoded.len()));
            buffer.put_slice(&chunk);
            let read = |frame: Frame<'_>| (frame.id, decode_request(frame).unwrap());
            while let Some((id, request)) = next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, read).unwrap() {
                prop_assert_eq!(id, CorrelationId(decoded.len() as u64));
                decoded.push(request);
            }
        }
        prop_assert!(buffer.is_empty());
        prop_assert_eq!(decoded, requests);
    }

    #[test]
    fn corrupt_message_does_not_panic(
        (request, response, versions) in (client_request(), client_response(), versions()),
        corruption in any::<(Index, u8)>(),
    ) {
        let _ = decode_all(corrupt(request_frame(&request), corruption), MAX_REQUEST_FRAME_BYTES, decode_request);
        let _ = decode_all(corrupt(response_frame(&response), corruption), MAX_RESPONSE_FRAME_BYTES, decode_response);
        let _ = get_versions(&mut Reader::new(&corrupt(encode_versions(&versions).into(), corruption)));
    }

    #[test]
    fn random_bytes_do_not_panic(kind in any::<u8>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_one(raw_frame(kind, &noise), decode_request);
        let _ = decode_one(raw_frame(kind, &noise), decode_response);
        let _ = Handshake::decode(&noise);
        let _ = decode_handshake_reply(&noise);
        let _ = get_versions(&mut Reader::new(&noise));
    }

    #[test]
    fn error_message_survives_a_round_trip(error in server_error()) {
        let message = error.to_string();
        match decode_one(response_frame(&ClientResponse::Single(Err(error))), decode_response) {
            Ok(ClientResponse::Single(Err(decoded))) => prop_assert_eq!(decoded.to_string(), message),
            other => prop_assert!(false, "{other:?}"),
        }
    }
}

#[test]
fn other_protocols_are_rejected_at_first_byte() {
    assert_eq!(Handshake::decode(b""), Ok(None));
    assert_eq!(Handshake::decode(b"SL"), Ok(None));
    let error = Handshake::decode(b"GET / HTTP/1.1\r\n").unwrap_err();
    assert_eq!(error, DecodeError::BadMagic { found: *b"GET " });
    assert_eq!(Handshake::decode(b"G"), Err(DecodeError::BadMagic { found: [b'G', 0, 0, 0] }));
}

#[test]
fn oversized_handshake_is_rejected_by_length_prefix() {
    let error = Handshake::decode(b"SLOP\xff\xff").unwrap_err();
    let expected = DecodeError::TooLong { what: "handshake", found: 65_541, max: MAX_HANDSHAKE_BYTES };
    assert_eq!(error, expected);
}

#[test]
fn handshake_ignores_unknown_trailing_fields() {
    let mut out = BytesMut::new();
    golden::plain_handshake().encode(&mut out);
    out.put_slice(b"more to come");
    let length = u16::try_from(out.len() - 6).unwrap();
    out[4..6].copy_from_slice(&length.to_le_bytes());

    assert_eq!(Handshake::decode(&out), Ok(Some((golden::plain_handshake(), out.len()))));
}

#[test]
fn negotiation_picks_highest_common_version() {
    use sloop_wire::handshake::VersionRange;
    let ours = VersionRange { min: 2, max: 5 };
    assert_eq!(ours.negotiate(VersionRange { min: 1, max: 3 }), Some(3));
    assert_eq!(ours.negotiate(VersionRange { min: 5, max: 9 }), Some(5));
    assert_eq!(ours.negotiate(VersionRange { min: 6, max: 9 }), None);
    assert_eq!(ours.negotiate(VersionRange { min: 0, max: 1 }), None);
}

#[test]
fn debug_output_redacts_the_token() {
    let handshake =
        Handshake { token: sloop_wire::handshake::Token::new("secret").unwrap(), ..golden::plain_handshake() };
    assert!(!format!("{handshake:?}").contains("secret"));
}

#[test]
fn oversized_frame_is_rejected_before_allocation() {
    let mut buffer = BytesMut::from(&[0xff, 0xff, 0xff, 0xff, 1, 2, 3][..]);
    let before = buffer.capacity();
    let error = next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, |_| ()).unwrap_err();
    let expected = DecodeError::TooLong { what: "frame", found: u32::MAX as usize, max: MAX_REQUEST_FRAME_BYTES };
    assert_eq!(error, expected);
    assert_eq!(buffer.capacity(), before);
}

#[test]
fn frame_shorter_than_its_header_is_rejected() {
    let mut buffer = BytesMut::from(&8_u32.to_le_bytes()[..]);
    assert!(matches!(next_frame(&mut buffer, 100, |_| ()), Err(DecodeError::Truncated { .. })));
}

/// A count is rejected if the remaining input is too short for that many items.
#[test]
fn counts_are_checked_against_remaining_input() {
    for (kind, body) in [
        (0x06, 1_024_u32.to_le_bytes().to_vec()),
        (0x81, [&[0; 5][..], &[0; 4], &6_400_u32.to_le_bytes()].concat()),
        (0x84, [&[0; 4][..], &6_400_u32.to_le_bytes()].concat()),
        (0x85, [&[0][..], &1_000_u32.to_le_bytes()].concat()),
    ] {
        let frame = raw_frame(kind, &body);
        let result = if kind < 0x80 {
            decode_one(frame, decode_request).map(drop)
        } else {
            decode_one(frame, decode_response).map(drop)
        };
        assert!(matches!(result, Err(DecodeError::Truncated { .. })), "{kind:#x}: {result:?}");
    }
}

#[test]
fn length_error_names_the_field() {
    let empty_key = [&[0, 0][..], &[0; 6]].concat();
    let long_key = [&1_041_u16.to_le_bytes()[..], &[b'k'; 1_041], &[0; 6]].concat();
    let long_value =
        [&[1, 0, b'k'][..], &[0; 6], &[0], &[0, 0], &10_485_761_u32.to_le_bytes(), &vec![0; 10_485_761]].concat();
    for (kind, body, message) in [
        (0x01, empty_key, "key has 0 bytes, but must have 1 to 1040"),
        (0x01, long_key, "key has 1041 bytes, but must have 1 to 1040"),
        (0x02, long_value, "value has 10485761 bytes, but must have 0 to 10485760"),
    ] {
        let error = ServerError::from(decode_one(raw_frame(kind, &body), decode_request).unwrap_err());
        assert!(matches!(error, ServerError::Length(_)));
        assert_eq!(error.to_string(), message);
    }
}

#[test]
fn batch_allows_only_reads_and_writes() {
    let result =
        decode_one(request_frame(&ClientRequest::Batch(vec![Request::Siblings(key("a long key")); 2])), decode_request);
    let expected = DecodeError::UnknownTag { what: "kind in a batch", tag: 4 };
    assert_eq!(result, Err(expected));
}

#[test]
fn oversized_request_leaves_the_buffer_unchanged() {
    let mut out = BytesMut::from(&b"before"[..]);
    let request = ClientRequest::Batch(vec![put("a", vec![0; 9_000_000]); 2]);
    let error = encode_request(&mut out, CorrelationId(1), &request).unwrap_err();
    assert_eq!(error.bytes, 13 + 4 + 2 * (1 + 3 + 6 + 1 + 2 + 4 + 9_000_000));
    assert_eq!(&out[..], b"before");
}

#[test]
fn largest_value_fits_in_request_and_response() {
    let request = ClientRequest::Single(put(&"k".repeat(1_024), vec![7; 10 * 1024 * 1024]));
    assert_eq!(decode_one(request_frame(&request), decode_request), Ok(request));
    let response = ClientResponse::Single(read_outcome(1, 10 * 1024 * 1024));
    assert_eq!(decode_one(response_frame(&response), decode_response), Ok(response));
}

#[test]
fn oversized_reply_in_batch_fails_alone() {
    let outcomes = [vec![read_outcome(1, 10 * 1024 * 1024); 8], vec![read_outcome(1, 10)]].concat();
    let Ok(ClientResponse::Batch(decoded)) =
        decode_one(response_frame(&ClientResponse::Batch(outcomes)), decode_response)
    else {
        panic!("expected a batch response");
    };
    let fits: Vec<bool> = decoded.iter().map(|outcome| outcome.is_ok()).collect();
    assert_eq!(fits, [true, true, true, true, true, true, false, false, true]);
    let error = Err(ServerError::ReplyTooLarge {
        bytes: 9 + 4 + 4 + 36 + 10 * 1024 * 1024,
        max: MAX_RESPONSE_FRAME_BYTES as u64,
    });
    assert_eq!(decoded[6], error);
}

fn value_of(request: Result<ClientRequest>) -> Value {
    match request {
        Ok(ClientRequest::Single(Request::Put(put))) => put.value,
        other => panic!("expected a put: {other:?}"),
    }
}

#[test]
fn small_frame_does_not_pin_receive_buffer() {
    let mut buffer = BytesMut::with_capacity(64 * 1024);
    buffer.put_slice(&request_frame(&ClientRequest::Single(put("a", vec![0; 100]))));
    let start = buffer.as_ptr();

    let value = value_of(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, decode_request).unwrap().unwrap());
    buffer.reserve(64 * 1024);
    assert_eq!(buffer.as_ptr(), start, "the buffer is reused while the value is alive");
    assert_eq!(value.len(), 100);
}

#[test]
fn large_frame_is_not_copied() {
    let request = ClientRequest::Single(put("a", vec![0; 1_000_000]));
    let mut encoded = request_frame(&request);
    let next = request_frame(&ClientRequest::Ping);
    let mut buffer = BytesMut::with_capacity(64 * 1024);
    buffer.put_slice(&encoded.split_to(60_000));
    assert_eq!(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, |_| ()), Ok(None));
    reserve_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES).unwrap();
    assert!(buffer.capacity() > 1_000_000, "the whole frame is reserved at once");
    let start = buffer.as_ptr();
    buffer.put_slice(&encoded);
    assert_eq!(buffer.as_ptr(), start, "the buffer is not reallocated");
    buffer.put_slice(&next);
    let frame = buffer.as_ptr_range();

    let value = value_of(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, decode_request).unwrap().unwrap());
    assert!(frame.contains(&value.as_bytes().as_ptr()), "the value is not copied");
    assert!(buffer.capacity() < 1_000, "the next frame does not pin the large allocation");
    assert_eq!(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, decode_request), Ok(Some(Ok(ClientRequest::Ping))));
}

/// A decoded value is copied, unless it is large, makes up at least half of its frame, and the frame may be shared.
#[test]
fn value_pins_at_most_twice_its_size() {
    let is_copied = |values: &[usize]| {
        let puts: Vec<Request> = values.iter().map(|&bytes| put("a", vec![0; bytes])).collect();
        let frame = request_frame(&ClientRequest::Batch(puts)).freeze();
        let Ok(ClientRequest::Batch(requests)) = decode_request(Frame::owned(&frame)) else {
            panic!("expected a batch")
        };
        let values = requests.into_iter().map(|request| value_of(Ok(ClientRequest::Single(request))));
        values.map(|value| !frame.as_ptr_range().contains(&value.as_bytes().as_ptr())).collect::<Vec<_>>()
    };
    assert_eq!(is_copied(&[16_384]), [true]);
    assert_eq!(is_copied(&[17_000]), [false]);
    assert_eq!(is_copied(&[100_000, 17_000]), [false, true]);
    assert_eq!(is_copied(&[30_000, 30_000, 30_000]), [true; 3]);
}

#[test]
fn frame_size_follows_from_length_prefix() {
    let frame = request_frame(&ClientRequest::Single(get("key")));
    assert_eq!(frame_len(&frame[..3], MAX_REQUEST_FRAME_BYTES), Ok(None));
    assert_eq!(frame_len(&frame[..4], MAX_REQUEST_FRAME_BYTES), Ok(Some(frame.len())));
    assert!(frame_len(&frame, frame.len() - 5).is_err(), "the limit excludes only the four-byte prefix");
}

#[test]
fn response_is_encoded_without_reallocation() {
    let response = ClientResponse::Single(read_outcome(1, 1_000));
    let mut out = BytesMut::with_capacity(2_000);
    let start = out.as_ptr();
    encode_response(&mut out, CorrelationId(1), &response);
    assert_eq!(out.as_ptr(), start);
    assert_eq!(out.len(), 13 + 9 + 4 + 4 + 36 + 1_000);
}

#[test]
fn unknown_error_code_round_trips() {
    let newer = ServerError::Other { code: 250, first: 1, second: 2, text: "the moon is full".to_owned() };
    let response = ClientResponse::Single(Err(newer));
    assert_eq!(decode_one(response_frame(&response), decode_response), Ok(response));
}

#[test]
fn long_message_is_truncated_at_character_boundary() {
    let error = ServerError::Malformed { reason: "ü".repeat(400) };
    let response = ClientResponse::Single(Err(error));
    let expected = ServerError::Malformed { reason: "ü".repeat(256) };
    assert_eq!(decode_one(response_frame(&response), decode_response), Ok(ClientResponse::Single(Err(expected))));
}

#[test]
fn peek_rejects_truncated_and_oversized_responses() {
    let encoded = response_frame(&ClientResponse::Single(read_outcome(1, 10)));
    let body_of = |bytes: &[u8]| raw_frame(0x81, bytes);
    for length in 0..17 {
        assert!(matches!(peek(&body_of(&encoded[13..13 + length])), Err(DecodeError::Truncated { .. })), "{length}");
    }
    let long = peek(&body_of(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255])).map(|_| ());
    assert!(matches!(long, Err(DecodeError::TooLong { what: "context", .. })), "{long:?}");
    assert!(matches!(peek(&[255; 4]), Err(DecodeError::TooLong { what: "frame", .. })));
}

#[test]
fn get_has_21_bytes_of_overhead() {
    assert_eq!(request_frame(&ClientRequest::Single(get("key"))).len(), 13 + 2 + 3 + 6);
}
