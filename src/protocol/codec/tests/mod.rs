//! Tests of the client and peer codecs: round trips, truncated, corrupt and oversized input, and golden bytes.

mod arbitrary;
mod golden;
mod peers;

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use sloop_wire::codec::{DecodeError, Reader, Result};
use sloop_wire::frame::{
    CorrelationId, Frame, MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES, frame_bytes, next_frame, put_frame,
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

use self::arbitrary::{answer, call, failure, handshake, handshake_reply, set};
use super::peer::{PeerEnvelope, encode_peer_request};
use super::versions::{decode_versions, encode_versions, get_versions, put_versions};
use crate::causality::{Operation, Supersedes, VersionSet, Write};

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

/// Decodes all complete frames at the start of `bytes`.
fn decoded<T>(mut bytes: BytesMut, max: usize, decode: impl Fn(Frame<'_>) -> Result<T>) -> Result<Vec<Result<T>>> {
    let mut decoded = Vec::new();
    while let Some(one) = next_frame(&mut bytes, max, &decode)? {
        decoded.push(one);
    }
    Ok(decoded)
}

/// Decodes the only frame in `bytes`.
fn only<T>(bytes: BytesMut, decode: impl Fn(Frame<'_>) -> Result<T>) -> Result<T> {
    let mut all = decoded(bytes, MAX_RESPONSE_FRAME_BYTES, decode).unwrap();
    assert_eq!(all.len(), 1);
    all.remove(0)
}

/// Builds a frame with an arbitrary kind and body.
fn frame_of(kind: u8, body: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    put_frame(&mut out, CorrelationId(1), |out| {
        out.put_u8(kind);
        out.put_slice(body);
    });
    out
}

fn call_frame(call: &ClientRequest) -> BytesMut {
    let mut out = BytesMut::new();
    encode_request(&mut out, CorrelationId(7), call).unwrap();
    out
}

fn answer_frame(answer: &ClientResponse) -> BytesMut {
    let mut out = BytesMut::new();
    encode_response(&mut out, CorrelationId(7), answer);
    out
}

fn request_frame(question: &PeerEnvelope) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_request(&mut out, CorrelationId(7), question.sender, question.timeout_ms, &question.request).unwrap();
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

fn found(bytes: usize) -> Outcome {
    let sibling = |counter| Sibling {
        dot: Dot { actor: ActorId(1), counter },
        value: Value::new(vec![0; bytes]).unwrap(),
        written_at: WallTime(1),
        expires_at: None,
    };
    Ok(Reply::Read(ReadResult {
        siblings: vec![sibling(1)],
        context: Bytes::new(),
        quorum: QuorumReport::default(),
        replica_names: vec![],
    }))
}

/// This overhead is paid in the log record, and in the message to each replica.
#[test]
fn a_write_with_an_operation_id_takes_few_bytes_beside_its_value() {
    let write = |counter, held: &VersionSet, id: Option<&str>| {
        let id = id.map(|id| OperationId::new(id).unwrap());
        let write = Write {
            value: Some(Value::new("value").unwrap()),
            supersedes: Supersedes::All,
            operation: id.map(|id| Operation::new(id, 1)),
            is_retry: false,
            written_at: WallTime(1),
            expires_at: None,
        };
        held.create(Dot { actor: ActorId(1), counter }, write).unwrap().versions
    };
    let first = write(1, &VersionSet::default(), None);
    let bytes = |id| encode_versions(&write(2, &first, id)).len() - "value".len();
    assert_eq!([bytes(None), bytes(Some("0123456789abcdef-1"))], [14, 42]);
}

proptest! {
    #[test]
    fn a_handshake_is_decoded_again(handshake in handshake(), behind in any::<[u8; 3]>()) {
        let mut out = BytesMut::new();
        handshake.encode(&mut out);
        prop_assert!(out.len() <= MAX_HANDSHAKE_BYTES);
        let taken = out.len();
        out.put_slice(&behind);
        prop_assert_eq!(Handshake::decode(&out), Ok(Some((handshake, taken))));
    }

    #[test]
    fn a_handshake_reply_is_decoded_again(handshake_reply in handshake_reply()) {
        let mut out = BytesMut::new();
        encode_handshake_reply(&mut out, &handshake_reply);
        prop_assert!(out.len() <= MAX_HANDSHAKE_REPLY_BYTES);
        prop_assert_eq!(decode_handshake_reply(&out), Ok(Some((handshake_reply, out.len()))));
    }

    #[test]
    fn a_call_is_read_back(call in call()) {
        prop_assert_eq!(only(call_frame(&call), decode_request), Ok(call));
    }

    #[test]
    fn a_frame_is_decoded_alike_from_borrowed_and_owned_memory(call in call(), answer in answer()) {
        let (call_bytes, answer_bytes) = (call_frame(&call).freeze(), answer_frame(&answer).freeze());
        prop_assert_eq!(decode_request(Frame::borrowed(&call_bytes)), decode_request(Frame::owned(&call_bytes)));
        prop_assert_eq!(decode_response(Frame::borrowed(&answer_bytes)), decode_response(Frame::owned(&answer_bytes)));
    }

    #[test]
    fn an_answer_is_read_back(answer in answer()) {
        prop_assert_eq!(only(answer_frame(&answer), decode_response), Ok(answer));
    }

    #[test]
    fn peek_returns_the_fields_of_an_answer(answer in answer(), behind in any::<[u8; 3]>()) {
        let mut bytes = answer_frame(&answer);
        let total = bytes.len();
        bytes.put_slice(&behind);
        let (id, seen, taken) = peek(&bytes).unwrap().unwrap();
        prop_assert_eq!((id, taken), (CorrelationId(7), total));
        match &answer {
            ClientResponse::Single(Ok(Reply::Read(found))) => {
                let siblings = found.siblings.len() as u32;
                prop_assert_eq!(seen, Peek::Read { siblings, context: &found.context[..] });
            }
            ClientResponse::Single(Ok(Reply::Write(_))) => prop_assert_eq!(seen, Peek::Write),
            ClientResponse::Single(Err(failure)) => prop_assert_eq!(seen, Peek::Error(failure.clone())),
            _ => prop_assert!(matches!(seen, Peek::Other { .. }), "another answer"),
        }
        prop_assert_eq!(peek(&bytes[..total - 1]), Ok(None));
    }

    #[test]
    fn a_set_is_read_back(set in set()) {
        let bytes = encode_versions(&set);
        prop_assert_eq!(decode_versions(&bytes), Ok(set));
    }

    #[test]
    fn frames_are_the_same_however_the_bytes_arrive(
        calls in prop::collection::vec(call(), 1..5),
        pieces in prop::collection::vec(1..40_000_usize, 1..9),
    ) {
        let mut whole = BytesMut::new();
        for (n, call) in calls.iter().enumerate() {
            encode_request(&mut whole, CorrelationId(n as u64), call).unwrap();
        }

        let mut buffer = BytesMut::new();
        let mut decoded = Vec::new();
        let mut pieces = pieces.into_iter().cycle();
        while !whole.is_empty() {
            let piece = whole.split_to(pieces.next().unwrap().min(whole.len()));
            buffer.put_slice(&piece);
            let read = |frame: Frame<'_>| (frame.id, decode_request(frame).unwrap());
            while let Some((id, call)) = next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, read).unwrap() {
                prop_assert_eq!(id, CorrelationId(decoded.len() as u64));
                decoded.push(call);
            }
        }
        prop_assert!(buffer.is_empty());
        prop_assert_eq!(decoded, calls);
    }

    #[test]
    fn a_changed_byte_is_never_a_panic(
        (call, answer, set) in (call(), answer(), set()),
        at in any::<prop::sample::Index>(),
        to in any::<u8>(),
    ) {
        let change = |mut bytes: BytesMut| {
            let at = at.index(bytes.len());
            bytes[at] = to;
            bytes
        };
        let _ = decoded(change(call_frame(&call)), MAX_REQUEST_FRAME_BYTES, decode_request);
        let _ = decoded(change(answer_frame(&answer)), MAX_RESPONSE_FRAME_BYTES, decode_response);
        let mut out = BytesMut::new();
        put_versions(&mut out, &set);
        let _ = get_versions(&mut Reader::new(&change(out)));
    }

    #[test]
    fn noise_is_never_a_panic(kind in any::<u8>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = only(frame_of(kind, &noise), decode_request);
        let _ = only(frame_of(kind, &noise), decode_response);
        let _ = Handshake::decode(&noise);
        let _ = decode_handshake_reply(&noise);
        let _ = get_versions(&mut Reader::new(&noise));
    }

    #[test]
    fn a_failure_says_the_same_sentence_on_the_other_side(failure in failure()) {
        let sentence = failure.to_string();
        match only(answer_frame(&ClientResponse::Single(Err(failure))), decode_response) {
            Ok(ClientResponse::Single(Err(decoded))) => prop_assert_eq!(decoded.to_string(), sentence),
            other => prop_assert!(false, "{other:?}"),
        }
    }
}

#[test]
fn another_protocol_is_refused_at_its_first_byte() {
    assert_eq!(Handshake::decode(b""), Ok(None));
    assert_eq!(Handshake::decode(b"SL"), Ok(None));
    let refused = Handshake::decode(b"GET / HTTP/1.1\r\n").unwrap_err();
    assert_eq!(refused, DecodeError::BadMagic { found: *b"GET " });
    assert_eq!(Handshake::decode(b"G"), Err(DecodeError::BadMagic { found: [b'G', 0, 0, 0] }));
}

#[test]
fn a_handshake_that_is_too_long_is_refused_by_its_length_alone() {
    let refused = Handshake::decode(b"SLOP\xff\xff").unwrap_err();
    let expected = DecodeError::TooLong { what: "handshake", found: 65_541, max: MAX_HANDSHAKE_BYTES };
    assert_eq!(refused, expected);
}

#[test]
fn a_later_version_may_add_fields_to_its_handshake() {
    let mut out = BytesMut::new();
    golden::plain_handshake().encode(&mut out);
    out.put_slice(b"more to come");
    let length = u16::try_from(out.len() - 6).unwrap();
    out[4..6].copy_from_slice(&length.to_le_bytes());

    assert_eq!(Handshake::decode(&out), Ok(Some((golden::plain_handshake(), out.len()))));
}

#[test]
fn the_highest_common_version_is_spoken() {
    use sloop_wire::handshake::VersionRange;
    let ours = VersionRange { min: 2, max: 5 };
    assert_eq!(ours.negotiate(VersionRange { min: 1, max: 3 }), Some(3));
    assert_eq!(ours.negotiate(VersionRange { min: 5, max: 9 }), Some(5));
    assert_eq!(ours.negotiate(VersionRange { min: 6, max: 9 }), None);
    assert_eq!(ours.negotiate(VersionRange { min: 0, max: 1 }), None);
}

#[test]
fn a_token_is_not_shown_by_debug() {
    let handshake =
        Handshake { token: sloop_wire::handshake::Token::new("secret").unwrap(), ..golden::plain_handshake() };
    assert!(!format!("{handshake:?}").contains("secret"));
}

#[test]
fn a_length_beyond_the_bound_is_refused_before_anything_is_allocated() {
    let mut buffer = BytesMut::from(&[0xff, 0xff, 0xff, 0xff, 1, 2, 3][..]);
    let before = buffer.capacity();
    let refused = next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, |_| ()).unwrap_err();
    let expected = DecodeError::TooLong { what: "frame", found: u32::MAX as usize, max: MAX_REQUEST_FRAME_BYTES };
    assert_eq!(refused, expected);
    assert_eq!(buffer.capacity(), before);
}

#[test]
fn a_frame_without_room_for_its_head_is_refused() {
    let mut buffer = BytesMut::from(&8_u32.to_le_bytes()[..]);
    assert!(matches!(next_frame(&mut buffer, 100, |_| ()), Err(DecodeError::Truncated { .. })));
}

/// A count is rejected if the remaining input is too short for that many items.
#[test]
fn a_count_is_checked_against_what_is_there() {
    for (kind, body) in [
        (0x06, 1_024_u32.to_le_bytes().to_vec()),
        (0x81, [&[0; 5][..], &[0; 4], &6_400_u32.to_le_bytes()].concat()),
        (0x84, [&[0; 4][..], &6_400_u32.to_le_bytes()].concat()),
        (0x85, [&[0][..], &1_000_u32.to_le_bytes()].concat()),
    ] {
        let frame = frame_of(kind, &body);
        let refused =
            if kind < 0x80 { only(frame, decode_request).map(drop) } else { only(frame, decode_response).map(drop) };
        assert!(matches!(refused, Err(DecodeError::Truncated { .. })), "{kind:#x}: {refused:?}");
    }
}

#[test]
fn a_key_value_or_id_out_of_bounds_is_named_in_the_refusal() {
    let empty_key = [&[0, 0][..], &[0; 6]].concat();
    let long_key = [&1_025_u16.to_le_bytes()[..], &[b'k'; 1_025], &[0; 6]].concat();
    let long_value =
        [&[1, 0, b'k'][..], &[0; 6], &[0], &[0, 0], &10_485_761_u32.to_le_bytes(), &vec![0; 10_485_761]].concat();
    for (kind, body, sentence) in [
        (0x01, empty_key, "key has 0 bytes, allowed are 1 to 1024"),
        (0x01, long_key, "key has 1025 bytes, allowed are 1 to 1024"),
        (0x02, long_value, "value has 10485761 bytes, allowed are 0 to 10485760"),
    ] {
        let failure = ServerError::from(only(frame_of(kind, &body), decode_request).unwrap_err());
        assert!(matches!(failure, ServerError::Length(_)));
        assert_eq!(failure.to_string(), sentence);
    }
}

#[test]
fn a_batch_has_only_reads_and_writes() {
    let refused =
        only(call_frame(&ClientRequest::Batch(vec![Request::Siblings(key("a long key")); 2])), decode_request);
    let expected = DecodeError::UnknownTag { what: "kind in a batch", tag: 4 };
    assert_eq!(refused, Err(expected));
}

#[test]
fn a_call_beyond_a_frame_is_refused_and_leaves_nothing_behind() {
    let mut out = BytesMut::from(&b"before"[..]);
    let call = ClientRequest::Batch(vec![put("a", vec![0; 9_000_000]); 2]);
    let refused = encode_request(&mut out, CorrelationId(1), &call).unwrap_err();
    assert_eq!(refused.bytes, 13 + 4 + 2 * (1 + 3 + 6 + 1 + 2 + 4 + 9_000_000));
    assert_eq!(&out[..], b"before");
}

#[test]
fn a_largest_value_fits_in_a_call_and_in_an_answer() {
    let call = ClientRequest::Single(put(&"k".repeat(1_024), vec![7; 10 * 1024 * 1024]));
    assert_eq!(only(call_frame(&call), decode_request), Ok(call));
    let answer = ClientResponse::Single(found(10 * 1024 * 1024));
    assert_eq!(only(answer_frame(&answer), decode_response), Ok(answer));
}

#[test]
fn a_reply_that_does_not_fit_becomes_a_failure_and_the_others_arrive() {
    let outcomes = [vec![found(10 * 1024 * 1024); 8], vec![found(10)]].concat();
    let Ok(ClientResponse::Batch(decoded)) = only(answer_frame(&ClientResponse::Batch(outcomes)), decode_response)
    else {
        panic!("a batch is answered by a batch");
    };
    let fits: Vec<bool> = decoded.iter().map(|outcome| outcome.is_ok()).collect();
    assert_eq!(fits, [true, true, true, true, true, true, false, false, true]);
    let refused = Err(ServerError::ReplyTooLarge {
        bytes: 9 + 4 + 4 + 36 + 10 * 1024 * 1024,
        max: MAX_RESPONSE_FRAME_BYTES as u64,
    });
    assert_eq!(decoded[6], refused);
}

fn value_of(call: Result<ClientRequest>) -> Value {
    match call {
        Ok(ClientRequest::Single(Request::Put(put))) => put.value,
        other => panic!("a put is a put: {other:?}"),
    }
}

#[test]
fn a_small_frame_does_not_keep_the_receive_buffer_alive() {
    let mut buffer = BytesMut::with_capacity(64 * 1024);
    buffer.put_slice(&call_frame(&ClientRequest::Single(put("a", vec![0; 100]))));
    let start = buffer.as_ptr();

    let value = value_of(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, decode_request).unwrap().unwrap());
    buffer.reserve(64 * 1024);
    assert_eq!(buffer.as_ptr(), start, "the buffer is free to be used again while the value lives");
    assert_eq!(value.len(), 100);
}

#[test]
fn a_large_frame_is_not_copied() {
    let call = ClientRequest::Single(put("a", vec![0; 1_000_000]));
    let mut whole = call_frame(&call);
    let next = call_frame(&ClientRequest::Ping);
    let mut buffer = BytesMut::with_capacity(64 * 1024);
    buffer.put_slice(&whole.split_to(60_000));
    assert_eq!(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, |_| ()), Ok(None));
    reserve_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES).unwrap();
    assert!(1_000_000 < buffer.capacity(), "there is room for the rest at once");
    let start = buffer.as_ptr();
    buffer.put_slice(&whole);
    assert_eq!(buffer.as_ptr(), start, "it is not moved while it comes");
    buffer.put_slice(&next);
    let frame = buffer.as_ptr_range();

    let value = value_of(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, decode_request).unwrap().unwrap());
    assert!(frame.contains(&value.as_bytes().as_ptr()), "the value is not copied");
    assert!(buffer.capacity() < 1_000, "what stands behind it does not keep its memory");
    assert_eq!(next_frame(&mut buffer, MAX_REQUEST_FRAME_BYTES, decode_request), Ok(Some(Ok(ClientRequest::Ping))));
}

/// A decoded value is copied, unless it is large, makes up at least half of its frame, and the frame may be shared.
#[test]
fn a_kept_value_holds_no_more_than_twice_its_size() {
    let is_copied = |values: &[usize]| {
        let puts: Vec<Request> = values.iter().map(|&bytes| put("a", vec![0; bytes])).collect();
        let frame = call_frame(&ClientRequest::Batch(puts)).freeze();
        let Ok(ClientRequest::Batch(requests)) = decode_request(Frame::owned(&frame)) else {
            panic!("a batch is a batch")
        };
        let is_copied = |request: Request| {
            let value = value_of(Ok(ClientRequest::Single(request)));
            !frame.as_ptr_range().contains(&value.as_bytes().as_ptr())
        };
        requests.into_iter().map(is_copied).collect::<Vec<_>>()
    };
    assert_eq!(is_copied(&[16_384]), [true]);
    assert_eq!(is_copied(&[17_000]), [false]);
    assert_eq!(is_copied(&[100_000, 17_000]), [false, true]);
    assert_eq!(is_copied(&[30_000, 30_000, 30_000]), [true; 3]);
}

#[test]
fn a_frame_is_measured_by_its_length_alone() {
    let frame = call_frame(&ClientRequest::Single(get("key")));
    assert_eq!(frame_bytes(&frame[..3], MAX_REQUEST_FRAME_BYTES), Ok(None));
    assert_eq!(frame_bytes(&frame[..4], MAX_REQUEST_FRAME_BYTES), Ok(Some(frame.len())));
    assert!(frame_bytes(&frame, frame.len() - 5).is_err(), "the bound is on the length, without its own four bytes");
}

#[test]
fn a_reply_is_written_into_the_room_that_was_made_for_it() {
    let answer = ClientResponse::Single(found(1_000));
    let mut out = BytesMut::with_capacity(2_000);
    let start = out.as_ptr();
    encode_response(&mut out, CorrelationId(1), &answer);
    assert_eq!(out.as_ptr(), start);
    assert_eq!(out.len(), 13 + 9 + 4 + 4 + 36 + 1_000);
}

#[test]
fn a_code_of_a_newer_node_keeps_its_hundreds_and_its_sentence() {
    let newer = ServerError::Other { code: 250, first: 1, second: 2, text: "the moon is full".to_owned() };
    let answer = ClientResponse::Single(Err(newer));
    assert_eq!(only(answer_frame(&answer), decode_response), Ok(answer));
}

#[test]
fn a_long_sentence_is_cut_between_two_characters() {
    let failure = ServerError::Malformed { reason: "ü".repeat(400) };
    let answer = ClientResponse::Single(Err(failure));
    let expected = ServerError::Malformed { reason: "ü".repeat(256) };
    assert_eq!(only(answer_frame(&answer), decode_response), Ok(ClientResponse::Single(Err(expected))));
}

#[test]
fn peek_refuses_cut_and_too_long_answers() {
    let whole = answer_frame(&ClientResponse::Single(found(10)));
    let body_of = |bytes: &[u8]| frame_of(0x81, bytes);
    for cut in 0..17 {
        assert!(matches!(peek(&body_of(&whole[13..13 + cut])), Err(DecodeError::Truncated { .. })), "{cut}");
    }
    let long = peek(&body_of(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 255, 255])).map(|_| ());
    assert!(matches!(long, Err(DecodeError::TooLong { what: "context", .. })), "{long:?}");
    assert!(matches!(peek(&[255; 4]), Err(DecodeError::TooLong { what: "frame", .. })));
}

#[test]
fn a_get_is_21_bytes_around_its_key() {
    assert_eq!(call_frame(&ClientRequest::Single(get("key"))).len(), 13 + 2 + 3 + 6);
}
