//! Tests of the peer RPC codec: round trips, corrupt input and size limits.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use super::arbitrary::{envelope, peer_response};
use super::*;
use crate::causality::{Version, VersionSet};
use crate::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerRequestTooLarge, decode_peer_request, decode_peer_response, encode_peer_error,
    encode_peer_response, is_saturated,
};
use crate::io::SenderState;
use crate::peer::{Merge, PeerRequest, PeerResponse, peer_request_bytes};

fn peer_response_frame(response: &PeerResponse) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, CorrelationId(7), response, false);
    out
}

/// Returns `count` siblings, each with a value of the maximum size.
fn large_versions(count: u64) -> Arc<VersionSet> {
    let dot = |counter| Dot { actor: ActorId(1), counter };
    let value = Value::new(vec![0; 10 * 1024 * 1024]).unwrap();
    let version = |counter| Version {
        dot: dot(counter),
        value: Some(value.clone()),
        written_at: WallTime(1),
        logical_time: 2,
        extras: None,
    };
    let history = [dot(count)].into_iter().collect();
    Arc::new(VersionSet::new(history, (1..=count).map(version).collect::<Vec<_>>()).unwrap())
}

proptest! {
    #[test]
    fn peer_request_round_trips(envelope in envelope()) {
        let bytes = peer_request_frame(&envelope).freeze();
        prop_assert_eq!(decode_peer_request(Frame::borrowed(&bytes)), Ok(envelope.clone()));
        prop_assert_eq!(decode_peer_request(Frame::owned(&bytes)), Ok(envelope));
    }

    #[test]
    fn peer_response_round_trips(response in peer_response()) {
        let bytes = peer_response_frame(&response).freeze();
        prop_assert_eq!(decode_peer_response(Frame::borrowed(&bytes)), Ok(Ok(response.clone())));
        prop_assert_eq!(decode_peer_response(Frame::owned(&bytes)), Ok(Ok(response.clone())));
        prop_assert!(!is_saturated(&Frame::borrowed(&bytes)));

        let mut saturated = BytesMut::new();
        encode_peer_response(&mut saturated, CorrelationId(7), &response, true);
        prop_assert!(is_saturated(&Frame::borrowed(&saturated)));
        prop_assert_eq!(decode_peer_response(Frame::borrowed(&saturated)), Ok(Ok(response)));
    }

    #[test]
    fn corrupt_peer_message_does_not_panic(
        (envelope, response) in (envelope(), peer_response()),
        corruption in any::<(Index, u8)>(),
    ) {
        let request = corrupt(peer_request_frame(&envelope), corruption);
        let response = corrupt(peer_response_frame(&response), corruption);
        let _ = decode_all(request, MAX_PEER_FRAME_BYTES, decode_peer_request);
        let _ = decode_all(response, MAX_PEER_FRAME_BYTES, decode_peer_response);
    }

    #[test]
    fn random_peer_frame_does_not_panic(kind in any::<u8>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_one(raw_frame(kind, &noise), decode_peer_request);
        let _ = decode_one(raw_frame(kind, &noise), decode_peer_response);
    }

    #[test]
    fn client_and_peer_requests_are_never_confused(envelope in envelope(), request in client_request()) {
        prop_assert!(decode_one(peer_request_frame(&envelope), decode_request).is_err());
        prop_assert!(decode_one(request_frame(&request), decode_peer_request).is_err());
    }
}

#[test]
fn versions_larger_than_a_frame_are_rejected() {
    let merge = |versions| PeerRequest::Merge(Merge::new(&key("a"), &versions, None));
    let fits = PeerEnvelope { sender: SenderState::default(), timeout_ms: 1, request: merge(large_versions(6)) };
    assert!(peer_request_frame(&fits).len().abs_diff(peer_request_bytes(&fits.request)) < 1_000, "the estimate is off");
    assert_eq!(decode_one(peer_request_frame(&fits), decode_peer_request), Ok(fits));

    let mut out = BytesMut::from(&b"before"[..]);
    let result = encode_peer_request(&mut out, CorrelationId(1), SenderState::default(), 1, &merge(large_versions(7)));
    assert!(matches!(result, Err(PeerRequestTooLarge { bytes }) if bytes > MAX_PEER_FRAME_BYTES));
    assert_eq!(&out[..], b"before");

    let decoded =
        decode_one(peer_response_frame(&PeerResponse::Versions(Some(large_versions(7)))), decode_peer_response);
    let Ok(Ok(PeerResponse::Outcome(outcome))) = decoded else { panic!("{decoded:?}") };
    assert!(matches!(*outcome, Err(ServerError::ReplyTooLarge { .. })), "{outcome:?}");
}

#[test]
fn oversized_outcome_becomes_an_error() {
    let response = PeerResponse::Outcome(Box::new(read_outcome(7, 10 * 1024 * 1024)));
    let decoded = decode_one(peer_response_frame(&response), decode_peer_response);
    let Ok(Ok(PeerResponse::Outcome(outcome))) = decoded else { panic!("expected an outcome") };
    assert!(matches!(*outcome, Err(ServerError::ReplyTooLarge { .. })));
}

#[test]
fn unassigned_request_kinds_are_rejected() {
    for kind in [0x23_u8, 0x2b, 0x7f] {
        let error = DecodeError::UnknownTag { what: "request kind", tag: kind.into() };
        assert_eq!(decode_one(raw_frame(kind, &[0; 64]), decode_peer_request), Err(error));
    }
}

#[test]
fn relays_are_not_nested() {
    let relayed = |request| PeerRequest::Relay(NodeId(7), Box::new(request));
    let request = relayed(relayed(PeerRequest::merge(&key("a"), &Arc::default(), None)));
    let frame = peer_request_frame(&PeerEnvelope { sender: SenderState::default(), timeout_ms: 1, request });
    let error = DecodeError::UnknownTag { what: "relayed request kind", tag: 0x3b };
    assert_eq!(decode_one(frame, decode_peer_request), Err(error));
}

#[test]
fn peer_error_round_trips() {
    let error = ServerError::Malformed { reason: "request kind: unknown tag 47".to_owned() };
    let mut out = BytesMut::new();
    encode_peer_error(&mut out, CorrelationId(7), &error);
    assert_eq!(decode_one(out, decode_peer_response), Ok(Err(error)));
}
