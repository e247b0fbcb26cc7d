//! Fuzzes everything that members exchange, and the stored member table. No bytes may cause a panic. A decoded message
//! must be the same after it is encoded and decoded again.

#![no_main]

use std::collections::BTreeSet;

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use sloop_protocol::codec::gossip::{HEADER_BYTES, decode_packet, encode_packet};
use sloop_protocol::codec::members::{ decode_cluster_state, encode_cluster_state, get_persisted_state, put_persisted_state,
};
use sloop_protocol::codec::peer_handshake::{Demand, decode_auth_response, decode_challenge};
use sloop_protocol::codec::proof::Secret;
use sloop_protocol::ring::Layout;
use sloop_wire::Reader;
use sloop_wire::ring_map::{get_ring_map, put_ring_map};
use sloop_wire::types::ClusterId;

/// Bytes of the length before a message.
const LENGTH_BYTES: usize = 4;

fuzz_target!(|bytes: &[u8]| {
    let Some((&way, bytes)) = bytes.split_first() else { return };
    match way % 7 {
        0 => request(bytes),
        1 => answer(bytes),
        2 => durable(bytes),
        3 => packet(bytes),
        4 => map(bytes),
        5 => {
            let _ = Demand::decode(bytes);
        }
        _ => {
            let _ = decode_challenge(bytes);
            let _ = decode_auth_response(bytes);
        }
    }
});

fn request(bytes: &[u8]) {
    let Ok(request) = decode_cluster_state(bytes) else { return };
    let mut again = BytesMut::new();
    encode_cluster_state(&mut again, &request);
    assert_eq!(decode_cluster_state(&again[LENGTH_BYTES..]).expect("we wrote it"), request);
}

fn answer(bytes: &[u8]) {
    let Ok(answer) = decode_cluster_state(bytes) else { return };
    let mut again = BytesMut::new();
    encode_cluster_state(&mut again, &answer);
    assert_eq!(decode_cluster_state(&again[LENGTH_BYTES..]).expect("we wrote it"), answer);
}

fn durable(bytes: &[u8]) {
    let Ok(durable) = get_persisted_state(&mut Reader::new(bytes)) else { return };
    let mut again = BytesMut::new();
    put_persisted_state(&mut again, &durable);
    assert_eq!(get_persisted_state(&mut Reader::new(&again)).expect("we wrote it"), durable);
    durable.layout.iter().for_each(|layout| owners(layout));
}

/// Every decoded layout can return the owners of its partitions.
fn owners(layout: &Layout) {
    let nodes: BTreeSet<_> = layout.nodes().iter().map(|node| node.id).collect();
    assert_eq!(layout.partition_counts().len(), nodes.len());
    let _ = layout.validate(None);
}

/// Encrypts the bytes after the header. Otherwise, the decoder stops early.
fn packet(bytes: &[u8]) {
    let (cluster, secret) = (ClusterId(7), Secret::new(b"secret"));
    let Some((header, text)) = bytes.split_at_checked(HEADER_BYTES) else { return };
    let nonce = header.last_chunk().expect("a header ends with the nonce");
    let mut text = text.to_vec();
    let tag = secret.encrypt(nonce, header, &mut text);
    let packet = [header, &text, &tag].concat();
    let Ok(decoded) = decode_packet(cluster, &packet, &secret) else { return };
    assert_eq!(encode_packet(cluster, &decoded, &secret, nonce), packet);
}

fn map(bytes: &[u8]) {
    let Ok(map) = get_ring_map(&mut Reader::new(bytes)) else { return };
    let mut again = BytesMut::new();
    put_ring_map(&mut again, &map);
    assert_eq!(get_ring_map(&mut Reader::new(&again)).expect("we wrote it"), map);
}
