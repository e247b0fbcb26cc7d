//! The format of gossip packets, which are encrypted with the cluster secret.
//!
//! ```text
//! packet = header  body (encrypted)  tag 16 bytes, over header and body
//! header = "SLGP"  format u16  cluster u128  nonce 24 bytes
//! body   = sender u64  layout (number u64, hash u64)  table digest u64  watermark u32
//!          timestamps (sent at u64, echo u64, echo received at u64)
//!          SWIM payload (up to the end)
//! ```
//! A node drops packets that have another format, belong to another cluster, or fail authentication.

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::codec::{DecodeError, Reader, put_u64s};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{ClusterId, NodeId, WallTime};

use super::auth::{NONCE_BYTES, Secret, TAG_BYTES};
use crate::membership::{MAX_SWIM_PAYLOAD_BYTES, Packet, Timestamps};

const MAGIC: &[u8; 4] = b"SLGP";
const FORMAT: u16 = 5;

/// Size of the unencrypted header in bytes.
pub const HEADER_BYTES: usize = 4 + 2 + 16 + NONCE_BYTES;

/// Size of the encrypted fields before the payload.
const FIELDS_BYTES: usize = 8 + 16 + 8 + 4 + 24;

/// Maximum size of a packet in bytes. With the IPv6 (40 bytes) and UDP (8 bytes) headers, it fills the minimum IPv6 MTU
/// of 1,280 bytes, so it is never fragmented.
pub const MAX_PACKET_BYTES: usize = 1_280 - 40 - 8;

const _: () = assert!(HEADER_BYTES + FIELDS_BYTES + MAX_SWIM_PAYLOAD_BYTES + TAG_BYTES <= MAX_PACKET_BYTES);

/// Why a packet is dropped. The node counts such packets, and does not respond to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The packet is corrupt, or is not a gossip packet.
    Malformed,
    /// The packet is from an incompatible version of sloop.
    Format,
    /// The packet belongs to another cluster.
    WrongCluster,
    /// The packet was encrypted with another secret, or was tampered with.
    Unauthenticated,
}

/// Encodes and encrypts a packet. Each packet needs a new random `nonce`.
pub fn encode_packet(cluster: ClusterId, packet: &Packet, secret: &Secret, nonce: &[u8; NONCE_BYTES]) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + FIELDS_BYTES + packet.payload.len() + TAG_BYTES);
    out.put_slice(MAGIC);
    out.put_u16_le(FORMAT);
    out.put_u128_le(cluster.0);
    out.put_slice(nonce);
    put_u64s(&mut out, &[packet.sender.0, packet.layout.number, packet.layout.hash, packet.table_digest]);
    out.put_u32_le(packet.watermark);
    let Timestamps { sent_at, echo, echo_received_at } = packet.timestamps;
    put_u64s(&mut out, &[sent_at.0, echo.0, echo_received_at.0]);
    out.put_slice(&packet.payload);
    let (header, text) = out.split_at_mut(HEADER_BYTES);
    let tag = secret.encrypt(nonce, header, text);
    out.put_slice(&tag);
    out.freeze()
}

/// Returns the cluster id in a packet's header, without authenticating it.
pub fn cluster_of(bytes: &[u8]) -> Option<ClusterId> {
    let cluster = bytes.get(6..22)?.try_into().ok()?;
    Some(ClusterId(u128::from_le_bytes(cluster)))
}

/// Decrypts and decodes a packet of this cluster.
///
/// # Errors
/// A [`DropReason`] if the packet is malformed, is not for this cluster and format, or fails authentication.
pub fn decode_packet(cluster: ClusterId, bytes: &[u8], secret: &Secret) -> Result<Packet, DropReason> {
    let format = bytes.strip_prefix(MAGIC).and_then(|rest| rest.first_chunk()).ok_or(DropReason::Malformed)?;
    if *format != FORMAT.to_le_bytes() {
        return Err(DropReason::Format);
    }
    let has_its_size = (HEADER_BYTES + FIELDS_BYTES + TAG_BYTES..=MAX_PACKET_BYTES).contains(&bytes.len());
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES).filter(|_| has_its_size).ok_or(DropReason::Malformed)?;
    let (text, tag) = rest.split_last_chunk().ok_or(DropReason::Malformed)?;
    let nonce = header.last_chunk().ok_or(DropReason::Malformed)?;
    if cluster_of(header) != Some(cluster) {
        return Err(DropReason::WrongCluster);
    }
    let mut text = text.to_vec();
    if !secret.decrypt(nonce, header, &mut text, tag) {
        return Err(DropReason::Unauthenticated);
    }
    read(&text).map_err(|_| DropReason::Malformed)
}

fn read(text: &[u8]) -> Result<Packet, DecodeError> {
    let mut from = Reader::new(text);
    let sender = NodeId(from.u64("sender")?);
    let layout = LayoutId { number: from.u64("layout")?, hash: from.u64("layout")? };
    let rows = from.u64("rows")?;
    let watermark = from.u32("watermark")?;
    let mut time = || from.u64("times").map(WallTime);
    let times = Timestamps { sent_at: time()?, echo: time()?, echo_received_at: time()? };
    let payload = Bytes::copy_from_slice(from.take("payload", from.remaining())?);
    Ok(Packet { sender, layout, table_digest: rows, watermark, payload, timestamps: times })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn packet(payload: Vec<u8>) -> Packet {
        let layout = LayoutId { number: 2, hash: 3 };
        let times = Timestamps { sent_at: WallTime(8), echo: WallTime(9), echo_received_at: WallTime(10) };
        Packet { sender: NodeId(1), layout, table_digest: 4, watermark: 12, payload: payload.into(), timestamps: times }
    }

    fn secret() -> Secret {
        Secret::new(b"cluster")
    }

    fn encoded(payload: Vec<u8>) -> Bytes {
        encode_packet(CLUSTER, &packet(payload), &secret(), &[11; NONCE_BYTES])
    }

    #[test]
    fn a_packet_that_is_not_ours_is_dropped_for_its_reason() {
        let bytes = encoded(vec![5, 6]);
        let read = |cluster, bytes: &[u8], secret: &[u8]| decode_packet(cluster, bytes, &Secret::new(secret));
        assert_eq!(read(CLUSTER, &bytes, b"cluster"), Ok(packet(vec![5, 6])));
        assert_eq!(read(CLUSTER, &bytes, b"other"), Err(DropReason::Unauthenticated));
        assert_eq!(read(ClusterId(8), &bytes, b"cluster"), Err(DropReason::WrongCluster));
        assert_eq!(read(CLUSTER, &bytes[..40], b"cluster"), Err(DropReason::Malformed));
        let older = [&bytes[..4], &2_u16.to_le_bytes(), &[0; MAX_PACKET_BYTES]].concat();
        assert_eq!(read(CLUSTER, &older, b"cluster"), Err(DropReason::Format));
        for at in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 1;
            assert!(read(CLUSTER, &flipped, b"cluster").is_err(), "byte {at}");
        }
    }

    #[test]
    fn the_bytes_never_change() {
        assert_eq!([hex::encode(encoded(vec![5, 6]))], GOLDEN);
    }

    #[test]
    fn a_packet_shows_nothing_of_its_text() {
        let payload = b"10.20.30.40:7600 is down".repeat(8);
        let (one, other) = (encoded(payload.clone()), encoded(vec![0; payload.len()]));
        let has = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        assert!(payload.chunks(4).all(|part| !has(&one, part)));
        assert!(!has(&one, &packet(vec![]).sender.0.to_le_bytes()));
        assert_eq!(one[..HEADER_BYTES], other[..HEADER_BYTES], "the header says nothing of the text");
        let next = encode_packet(CLUSTER, &packet(payload), &secret(), &[12; NONCE_BYTES]);
        let same = one[HEADER_BYTES..].iter().zip(&next[HEADER_BYTES..]).filter(|(one, next)| one == next).count();
        assert!(same < one.len() / 16, "{same} bytes of a repeated text are the same");
    }

    #[test]
    fn a_packet_under_the_second_secret_is_accepted() {
        let bytes = encoded(vec![5, 6]);
        let changing = Secret::new(b"new").with_secondary(b"cluster");
        assert_eq!(decode_packet(CLUSTER, &bytes, &changing), Ok(packet(vec![5, 6])));
        let answer = encode_packet(CLUSTER, &packet(vec![7]), &changing, &[12; NONCE_BYTES]);
        assert_eq!(
            decode_packet(CLUSTER, &answer, &secret()),
            Err(DropReason::Unauthenticated),
            "the first secret encrypts"
        );
    }

    const GOLDEN: [&str; 1] = [concat!(
        "534c47500500070000000000000000000000000000000b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b4a6ebd12",
        "00bb764636be0498f07b7dc7dee1eb827210325f1bb87695da26785d7d17d42bbf3b83ffa9d636a8a2dd8d6424bcf593eb69",
        "228f65b3aea6edcf41e9b4db0c45dff2b9cdbd909b37bf51",
    )];

    proptest! {
        #[test]
        fn a_packet_is_read_back(payload in prop::collection::vec(any::<u8>(), 0..=MAX_SWIM_PAYLOAD_BYTES)) {
            let bytes = encoded(payload.clone());
            prop_assert!(bytes.len() <= MAX_PACKET_BYTES);
            prop_assert_eq!(decode_packet(CLUSTER, &bytes, &secret()), Ok(packet(payload)));
        }

        #[test]
        fn any_bytes_are_dropped(noise in prop::collection::vec(any::<u8>(), 0..1_400)) {
            prop_assert!(decode_packet(CLUSTER, &noise, &secret()).is_err());
        }
    }
}
