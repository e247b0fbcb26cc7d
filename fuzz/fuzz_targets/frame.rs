//! Fuzzes everything that arrives on a connection: handshakes, client requests and responses, and peer RPCs. No input
//! may cause a panic, and decoded messages must round-trip.

#![cfg_attr(fuzzing, no_main)]

use std::fmt::Debug;

use bytes::BytesMut;
use sloop_fuzz::fuzz_target;
use sloop_replication::codec::peer::{
    MAX_PEER_FRAME_BYTES, decode_peer_request, decode_peer_response, encode_peer_error, encode_peer_request,
    encode_peer_response,
};
use sloop_wire::codec::Result;
use sloop_wire::frame::{Frame, MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::decode_handshake_reply;
use sloop_wire::{
    Handshake, decode_request, decode_response, encode_request, encode_response, frame_len, next_frame, peek,
};

fuzz_target!(|bytes: &[u8]| {
    let Some((&selector, bytes)) = bytes.split_first() else { return };
    match selector % 6 {
        0 => {
            let _ = decode_handshake_reply(bytes);
        }
        1 => handshake(bytes),
        2 => frames(bytes, MAX_REQUEST_FRAME_BYTES, request),
        3 => {
            peek_all(bytes);
            frames(bytes, MAX_RESPONSE_FRAME_BYTES, response);
        }
        4 => frames(bytes, MAX_PEER_FRAME_BYTES, peer_request),
        _ => frames(bytes, MAX_PEER_FRAME_BYTES, peer_response),
    }
});

/// Checks that `peek` never consumes more than the input.
fn peek_all(bytes: &[u8]) {
    let mut rest = bytes;
    while let Ok(Some((_id, _peek, consumed))) = peek(rest) {
        rest = &rest[consumed..];
    }
}

fn handshake(bytes: &[u8]) {
    let Ok(Some((handshake, consumed))) = Handshake::decode(bytes) else { return };
    assert!(consumed <= bytes.len());
    let mut encoded = BytesMut::new();
    handshake.encode(&mut encoded);
    assert_eq!(Handshake::decode(&encoded), Ok(Some((handshake, encoded.len()))));
}

/// Delivers the input in two chunks, as a network might.
fn frames(bytes: &[u8], max: usize, mut check: impl FnMut(Frame<'_>)) {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    let mut buffer = BytesMut::new();
    for chunk in [first, second] {
        buffer.extend_from_slice(chunk);
        while let Ok(Some(())) = next_frame(&mut buffer, max, &mut check) {}
    }
}

/// Asserts that `encoded` is exactly one frame of at most `max` bytes, which decodes to `message`.
fn assert_decodes<T: PartialEq + Debug>(
    encoded: BytesMut,
    max: usize,
    decode: fn(Frame<'_>) -> Result<T>,
    message: &T,
) {
    let encoded = encoded.freeze();
    assert_eq!(frame_len(&encoded, max), Ok(Some(encoded.len())));
    assert_eq!(decode(Frame::borrowed(&encoded)).as_ref(), Ok(message));
    assert_eq!(decode(Frame::owned(&encoded)).as_ref(), Ok(message));
}

fn request(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(request) = decode_request(frame) else { return };
    let mut encoded = BytesMut::new();
    if encode_request(&mut encoded, id, &request).is_ok() {
        assert_decodes(encoded, MAX_REQUEST_FRAME_BYTES, decode_request, &request);
    }
}

fn response(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(response) = decode_response(frame) else { return };
    let mut encoded = BytesMut::new();
    encode_response(&mut encoded, id, &response);
    assert_decodes(encoded, MAX_RESPONSE_FRAME_BYTES, decode_response, &response);
}

fn peer_request(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(envelope) = decode_peer_request(frame) else { return };
    let mut encoded = BytesMut::new();
    if encode_peer_request(&mut encoded, id, envelope.sender, envelope.timeout_ms, &envelope.request).is_ok() {
        assert_decodes(encoded, MAX_PEER_FRAME_BYTES, decode_peer_request, &envelope);
    }
}

fn peer_response(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(response) = decode_peer_response(frame) else { return };
    let mut encoded = BytesMut::new();
    match &response {
        Ok(response) => encode_peer_response(&mut encoded, id, response, false),
        Err(error) => encode_peer_error(&mut encoded, id, error),
    }
    assert_decodes(encoded, MAX_PEER_FRAME_BYTES, decode_peer_response, &response);
}
