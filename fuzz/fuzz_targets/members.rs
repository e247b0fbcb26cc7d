//! Fuzzes everything that members exchange, and the persisted membership state. No input may cause a panic, and decoded
//! messages must round-trip.

#![cfg_attr(fuzzing, no_main)]

use std::collections::BTreeSet;

use bytes::BytesMut;
use sloop_fuzz::fuzz_target;
use sloop_replication::codec::auth::Secret;
use sloop_replication::codec::gossip::{HEADER_BYTES, decode_packet, encode_packet};
use sloop_replication::codec::members::{
    decode_cluster_state, encode_cluster_state, get_persisted_state, put_persisted_state,
};
use sloop_replication::codec::peer_handshake::{AuthRequest, decode_auth_response, decode_challenge};
use sloop_wire::Reader;
use sloop_wire::ring_map::{get_ring_map, put_ring_map};
use sloop_wire::types::ClusterId;

/// Size of the length prefix of a push-pull message.
const LENGTH_BYTES: usize = 4;

fuzz_target!(|bytes: &[u8]| {
    let Some((&selector, bytes)) = bytes.split_first() else { return };
    match selector % 5 {
        0 => cluster_state(bytes),
        1 => persisted_state(bytes),
        2 => packet(bytes),
        3 => ring_map(bytes),
        _ => {
            let _ = decode_challenge(bytes);
            let _ = AuthRequest::decode(bytes);
            let _ = decode_auth_response(bytes);
        }
    }
});

fn cluster_state(bytes: &[u8]) {
    let Ok(state) = decode_cluster_state(bytes) else { return };
    let mut encoded = BytesMut::new();
    encode_cluster_state(&mut encoded, &state);
    assert_eq!(decode_cluster_state(&encoded[LENGTH_BYTES..]), Ok(state));
}

fn persisted_state(bytes: &[u8]) {
    let Ok(state) = get_persisted_state(&mut Reader::new(bytes)) else { return };
    if let Some(layout) = &state.layout {
        let nodes: BTreeSet<_> = layout.nodes().iter().map(|node| node.id).collect();
        assert_eq!(layout.partition_counts().len(), nodes.len());
        let _ = layout.validate(None);
    }
    let mut encoded = BytesMut::new();
    put_persisted_state(&mut encoded, &state);
    assert_eq!(get_persisted_state(&mut Reader::new(&encoded)), Ok(state));
}

/// Fuzzes the gossip packet decoder. The input after the header is encrypted first, because it would otherwise fail
/// authentication.
fn packet(bytes: &[u8]) {
    let cluster = ClusterId(7);
    let secret = Secret::new(b"secret");
    let Some((header, body)) = bytes.split_at_checked(HEADER_BYTES) else { return };
    let nonce = header.last_chunk().expect("a header ends with the nonce");
    let mut body = body.to_vec();
    let tag = secret.encrypt(nonce, header, &mut body);
    let packet = [header, &body, &tag].concat();
    let Ok(decoded) = decode_packet(cluster, &packet, &secret) else { return };
    assert_eq!(encode_packet(cluster, &decoded, &secret, nonce), packet);
}

fn ring_map(bytes: &[u8]) {
    let Ok(map) = get_ring_map(&mut Reader::new(bytes)) else { return };
    let mut encoded = BytesMut::new();
    put_ring_map(&mut encoded, &map);
    assert_eq!(get_ring_map(&mut Reader::new(&encoded)), Ok(map));
}
