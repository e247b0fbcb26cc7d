//! Tests of the peer RPC codec: round trips, corrupt input and size limits.

use std::sync::Arc;

use super::arbitrary::{question, response};
use super::*;
use crate::causality::{Version, VersionSet};
use crate::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerRequestTooLarge, decode_peer_request, decode_peer_response, encode_peer_error,
    encode_peer_response, is_saturated, peer_request_bytes,
};
use crate::io::SenderState;
use crate::peer::{Merge, PeerRequest, PeerResponse, Rejection};

fn response_frame(response: &PeerResponse) -> BytesMut {
    let mut out = BytesMut::new();
    encode_peer_response(&mut out, CorrelationId(7), response, false);
    out
}

/// Returns `count` siblings, each with a value of the maximum size.
fn set_of(versions: u64) -> Arc<VersionSet> {
    let dot = |counter| Dot { actor: ActorId(1), counter };
    let value = Value::new(vec![0; 10 * 1024 * 1024]).unwrap();
    let version = |counter| Version {
        dot: dot(counter),
        value: Some(value.clone()),
        written_at: WallTime(1),
        logical_time: 2,
        extras: None,
    };
    let history = [dot(versions)].into_iter().collect();
    Arc::new(VersionSet::new(history, (1..=versions).map(version).collect::<Vec<_>>()).unwrap())
}

proptest! {
    #[test]
    fn a_request_is_decoded_again_from_any_memory(question in question()) {
        let bytes = request_frame(&question).freeze();
        prop_assert_eq!(decode_peer_request(Frame::borrowed(&bytes)), Ok(question.clone()));
        prop_assert_eq!(decode_peer_request(Frame::owned(&bytes)), Ok(question));
    }

    #[test]
    fn a_response_is_decoded_again_from_any_memory(response in response()) {
        let bytes = response_frame(&response).freeze();
        prop_assert_eq!(decode_peer_response(Frame::borrowed(&bytes)), Ok(Ok(response.clone())));
        prop_assert_eq!(decode_peer_response(Frame::owned(&bytes)), Ok(Ok(response.clone())));
        prop_assert!(!is_saturated(&Frame::borrowed(&bytes)));

        let mut saturated = BytesMut::new();
        encode_peer_response(&mut saturated, CorrelationId(7), &response, true);
        prop_assert!(is_saturated(&Frame::borrowed(&saturated)));
        prop_assert_eq!(decode_peer_response(Frame::borrowed(&saturated)), Ok(Ok(response)));
    }

    #[test]
    fn a_changed_byte_between_nodes_is_never_a_panic(
        (question, response) in (question(), response()),
        at in any::<prop::sample::Index>(),
        to in any::<u8>(),
    ) {
        let change = |mut bytes: BytesMut| {
            let at = at.index(bytes.len());
            bytes[at] = to;
            bytes
        };
        let _ = decoded(change(request_frame(&question)), MAX_PEER_FRAME_BYTES, decode_peer_request);
        let _ = decoded(change(response_frame(&response)), MAX_PEER_FRAME_BYTES, decode_peer_response);
    }

    #[test]
    fn noise_between_nodes_is_never_a_panic(kind in any::<u8>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = only(frame_of(kind, &noise), decode_peer_request);
        let _ = only(frame_of(kind, &noise), decode_peer_response);
    }

    #[test]
    fn calls_and_requests_between_nodes_are_never_confused(question in question(), call in arbitrary::call()) {
        prop_assert!(only(request_frame(&question), decode_request).is_err());
        prop_assert!(only(call_frame(&call), decode_peer_request).is_err());
    }
}

#[test]
fn a_set_beyond_a_frame_is_refused_and_one_below_it_travels() {
    let merge = |set| PeerRequest::Merge(Merge::new(&key("a"), &set, None));
    let fits = PeerEnvelope { sender: SenderState::default(), timeout_ms: 1, request: merge(set_of(6)) };
    assert!(
        request_frame(&fits).len().abs_diff(peer_request_bytes(&fits.request)) < 1_000,
        "its size is known before it is encoded"
    );
    assert_eq!(only(request_frame(&fits), decode_peer_request), Ok(fits));

    let mut out = BytesMut::from(&b"before"[..]);
    let refused = encode_peer_request(&mut out, CorrelationId(1), SenderState::default(), 1, &merge(set_of(7)));
    assert!(matches!(refused, Err(PeerRequestTooLarge { bytes }) if MAX_PEER_FRAME_BYTES < bytes));
    assert_eq!(&out[..], b"before");

    let decoded = only(response_frame(&PeerResponse::Versions(Some(set_of(7)))), decode_peer_response);
    assert_eq!(decoded, Ok(Ok(PeerResponse::Rejected(Rejection::Unreadable))));
}

#[test]
fn an_outcome_beyond_a_frame_becomes_a_failure() {
    let sibling = |counter| Sibling {
        dot: Dot { actor: ActorId(1), counter },
        value: Value::new(vec![0; 10 * 1024 * 1024]).unwrap(),
        written_at: WallTime(1),
        expires_at: None,
    };
    let siblings = (1..=7).map(sibling).collect();
    let outcome: Outcome = Ok(Reply::Read(ReadResult {
        siblings,
        context: Bytes::new(),
        quorum: QuorumReport::default(),
        replica_names: vec![],
    }));
    let decoded = only(response_frame(&PeerResponse::Outcome(Box::new(outcome))), decode_peer_response);
    assert!(
        matches!(decoded, Ok(Ok(PeerResponse::Outcome(it))) if matches!(*it, Err(ServerError::ReplyTooLarge { .. })))
    );
}

#[test]
fn the_response_to_an_unknown_request_says_why() {
    let failure = ServerError::Malformed { reason: "kind of request: unknown tag 47".to_owned() };
    let mut out = BytesMut::new();
    encode_peer_error(&mut out, CorrelationId(7), &failure);
    assert_eq!(only(out, decode_peer_response), Ok(Err(failure)));
}
