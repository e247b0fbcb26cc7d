//! Fuzzes everything that arrives on a connection: handshakes, calls, answers, and messages between nodes. No bytes may
//! cause a panic. A decoded message must be the same after it is encoded and decoded again.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use sloop_protocol::codec::peer::{
    MAX_PEER_FRAME_BYTES, decode_peer_request, decode_peer_response, encode_peer_error, encode_peer_request,
    encode_peer_response,
};
use sloop_wire::frame::{MAX_RESPONSE_FRAME_BYTES, MAX_REQUEST_FRAME_BYTES, Frame};
use sloop_wire::handshake::decode_handshake_reply;
use sloop_wire::{Handshake, decode_response, decode_request, encode_response, encode_request, frame_bytes, next_frame, peek};

fuzz_target!(|bytes: &[u8]| {
    let Some((&way, bytes)) = bytes.split_first() else { return };
    match way % 6 {
        0 => {
            let _ = decode_handshake_reply(bytes);
        }
        1 => handshake(bytes),
        2 => frames(bytes, MAX_REQUEST_FRAME_BYTES, call),
        3 => {
            peek_all(bytes);
            frames(bytes, MAX_RESPONSE_FRAME_BYTES, answer);
        }
        4 => frames(bytes, MAX_PEER_FRAME_BYTES, request),
        _ => frames(bytes, MAX_PEER_FRAME_BYTES, response),
    }
});

/// `peek` must end where the frame ends.
fn peek_all(bytes: &[u8]) {
    let mut rest = bytes;
    while let Ok(Some((_id, _peek, taken))) = peek(rest) {
        rest = &rest[taken..];
    }
}

fn handshake(bytes: &[u8]) {
    let Ok(Some((handshake, taken))) = Handshake::decode(bytes) else { return };
    assert!(taken <= bytes.len());
    let mut again = BytesMut::new();
    handshake.encode(&mut again);
    let (read, all) = Handshake::decode(&again).expect("we wrote it").expect("all of it is there");
    assert_eq!((read, all), (handshake, again.len()));
}

/// Passes the bytes in two pieces, as a network may deliver them.
fn frames(bytes: &[u8], max: usize, mut read: impl FnMut(Frame<'_>)) {
    let (early, late) = bytes.split_at(bytes.len() / 2);
    let mut buffer = BytesMut::from(early);
    for late in [late, &[]] {
        while let Ok(Some(())) = next_frame(&mut buffer, max, &mut read) {}
        buffer.extend_from_slice(late);
    }
}

fn call(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(call) = decode_request(frame) else { return };
    let mut again = BytesMut::new();
    if encode_request(&mut again, id, &call).is_ok() {
        let again = again.freeze();
        assert_eq!(frame_bytes(&again, MAX_REQUEST_FRAME_BYTES).expect("we wrote it"), Some(again.len()));
        assert_eq!(decode_request(Frame::borrowed(&again)).expect("we wrote it"), call);
        assert_eq!(decode_request(Frame::owned(&again)).expect("we wrote it"), call);
    }
}

fn answer(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(answer) = decode_response(frame) else { return };
    let mut again = BytesMut::new();
    encode_response(&mut again, id, &answer);
    let again = again.freeze();
    assert_eq!(frame_bytes(&again, MAX_RESPONSE_FRAME_BYTES).expect("we wrote it"), Some(again.len()));
    assert_eq!(decode_response(Frame::borrowed(&again)).expect("we wrote it"), answer);
    assert_eq!(decode_response(Frame::owned(&again)).expect("we wrote it"), answer);
}

fn request(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(question) = decode_peer_request(frame) else { return };
    let mut again = BytesMut::new();
    if encode_peer_request(&mut again, id, question.sender, question.deadline_ms, &question.request).is_ok() {
        let again = again.freeze();
        assert_eq!(decode_peer_request(Frame::borrowed(&again)).expect("we wrote it"), question);
        assert_eq!(decode_peer_request(Frame::owned(&again)).expect("we wrote it"), question);
    }
}

fn response(frame: Frame<'_>) {
    let id = frame.id;
    let Ok(response) = decode_peer_response(frame) else { return };
    let mut again = BytesMut::new();
    match &response {
        Ok(response) => encode_peer_response(&mut again, id, response, false),
        Err(failure) => encode_peer_error(&mut again, id, failure),
    }
    let again = again.freeze();
    assert_eq!(decode_peer_response(Frame::borrowed(&again)).expect("we wrote it"), response);
    assert_eq!(decode_peer_response(Frame::owned(&again)).expect("we wrote it"), response);
}
