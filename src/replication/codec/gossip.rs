//! The format of gossip packets, which are encrypted with the cluster secret.
//!
//! ```text
//! packet = header  body (encrypted)  tag 16 bytes, over header and body
//! header = "SLGP"  cluster version u16  cluster u128  nonce 24 bytes
//! body   = sender u64  layout (number u64, hash u64)  table digest u64  watermark u32
//!          timestamps (sent at u64, echo u64, echo received at u64, cluster time u64 or 0)
//!          from cluster version 3: lags
//!          SWIM payload (up to the end)
//! lags   = for each resource: ms + 1 u16, or 0 if unknown
//!          cause u8 (0 not slow, 1 restart, 2 + resource)  core u16  ms u16  avoidable u8
//! ```
//! A packet whose payload leaves no room for the lags has the format of version 2. The limit on payloads cannot shrink
//! instead, because SWIM also applies it to those that it receives from older nodes.
//!
//! A node drops packets that have a newer cluster version, belong to another cluster, or fail authentication.

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::codec::{DecodeError, Reader, put_u64s, unknown_tag};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{ClusterId, CoreId, NodeId, WallTime};

use super::auth::{NONCE_BYTES, Secret, TAG_BYTES};
use crate::ids::ClusterVersion;
use crate::membership::{MAX_SWIM_PAYLOAD_BYTES, Packet, Timestamps};
use crate::ring::{LagReport, Lags, Resource, Slowness};

const MAGIC: &[u8; 4] = b"SLGP";

/// Size of the unencrypted header in bytes.
pub const HEADER_BYTES: usize = 4 + 2 + 16 + NONCE_BYTES;

/// Size of the encrypted fields before the payload.
const FIELDS_BYTES: usize = 8 + 16 + 8 + 4 + 32;

const LAG_REPORT_BYTES: usize = 2 * Resource::ALL.len() + 6;

/// Maximum size of a packet in bytes. With the IPv6 (40 bytes) and UDP (8 bytes) headers, it fills the minimum IPv6 MTU
/// of 1,280 bytes, so it is never fragmented.
pub const MAX_PACKET_BYTES: usize = 1_280 - 40 - 8;

const _: () = assert!(HEADER_BYTES + FIELDS_BYTES + MAX_SWIM_PAYLOAD_BYTES + TAG_BYTES <= MAX_PACKET_BYTES);

/// Why a packet is dropped. The node counts such packets, and does not respond to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The packet is corrupt, or is not a gossip packet.
    Malformed,
    /// The packet has a cluster version that this binary does not support.
    Format,
    /// The packet belongs to another cluster.
    WrongCluster,
    /// The packet was encrypted with another secret, or was tampered with.
    Unauthenticated,
}

/// Encodes and encrypts a packet. Each packet needs a new random `nonce`.
pub fn encode_packet(cluster: ClusterId, packet: &Packet, secret: &Secret, nonce: &[u8; NONCE_BYTES]) -> Bytes {
    let bytes = HEADER_BYTES + FIELDS_BYTES + LAG_REPORT_BYTES + packet.payload.len() + TAG_BYTES;
    let (version, lag_report) = match packet.lag_report {
        Some(report) if bytes <= MAX_PACKET_BYTES => (packet.version, Some(report)),
        _ => (packet.version.min(ClusterVersion::SECOND), None),
    };
    let mut out = BytesMut::with_capacity(bytes);
    out.put_slice(MAGIC);
    out.put_u16_le(version.0);
    out.put_u128_le(cluster.0);
    out.put_slice(nonce);
    put_u64s(&mut out, &[packet.sender.0, packet.layout.number, packet.layout.hash, packet.table_digest]);
    out.put_u32_le(packet.watermark);
    let Timestamps { sent_at, echo, echo_received_at, cluster_time } = packet.timestamps;
    put_u64s(&mut out, &[sent_at.0, echo.0, echo_received_at.0, cluster_time.map_or(0, |time| time.0)]);
    if let Some(report) = lag_report {
        put_lag_report(&mut out, report);
    }
    out.put_slice(&packet.payload);
    let (header, body) = out.split_at_mut(HEADER_BYTES);
    let tag = secret.encrypt(nonce, header, body);
    out.put_slice(&tag);
    out.freeze()
}

fn put_lag_report(out: &mut BytesMut, LagReport { lags, slowness }: LagReport) {
    for lag in lags {
        out.put_u16_le(lag.map_or(0, |ms| ms.saturating_add(1)));
    }
    let Some(Slowness { resource, core, lag_ms, is_avoidable }) = slowness else { return out.put_bytes(0, 6) };
    out.put_u8(resource.map_or(1, |resource| 2 + resource as u8));
    out.put_u16_le(core.0);
    out.put_u16_le(lag_ms);
    out.put_u8(is_avoidable.into());
}

fn get_lag_report(from: &mut Reader) -> Result<LagReport, DecodeError> {
    let mut lags = Lags::default();
    for lag in &mut lags {
        *lag = from.u16("lag")?.checked_sub(1);
    }
    let cause = from.u8("cause")?;
    let resource = match cause {
        0 | 1 => None,
        _ => Some(*Resource::ALL.get(usize::from(cause - 2)).ok_or_else(|| unknown_tag("cause", cause))?),
    };
    let core = CoreId(from.u16("core")?);
    let slowness = Slowness { resource, core, lag_ms: from.u16("lag")?, is_avoidable: from.flag("avoidable")? };
    Ok(LagReport { lags, slowness: (cause > 0).then_some(slowness) })
}

/// Returns the cluster id in a packet's header, without authenticating it.
pub fn cluster_of(bytes: &[u8]) -> Option<ClusterId> {
    let cluster = bytes.get(6..22)?.try_into().ok()?;
    Some(ClusterId(u128::from_le_bytes(cluster)))
}

/// Decrypts and decodes a packet of this cluster.
///
/// # Errors
/// A [`DropReason`] if the packet is malformed, is too new or for another cluster, or fails authentication.
pub fn decode_packet(cluster: ClusterId, bytes: &[u8], secret: &Secret) -> Result<Packet, DropReason> {
    let version = bytes.strip_prefix(MAGIC).and_then(|rest| rest.first_chunk()).ok_or(DropReason::Malformed)?;
    let version = ClusterVersion(u16::from_le_bytes(*version));
    if !version.is_supported() {
        return Err(DropReason::Format);
    }
    if !(HEADER_BYTES + FIELDS_BYTES + TAG_BYTES..=MAX_PACKET_BYTES).contains(&bytes.len()) {
        return Err(DropReason::Malformed);
    }
    let (header, rest) = bytes.split_at(HEADER_BYTES);
    let (body, tag) = rest.split_last_chunk().ok_or(DropReason::Malformed)?;
    let nonce = header.last_chunk().ok_or(DropReason::Malformed)?;
    if cluster_of(header) != Some(cluster) {
        return Err(DropReason::WrongCluster);
    }
    let mut body = body.to_vec();
    if !secret.decrypt(nonce, header, &mut body, tag) {
        return Err(DropReason::Unauthenticated);
    }
    decode_body(version, &body).map_err(|_| DropReason::Malformed)
}

fn decode_body(version: ClusterVersion, body: &[u8]) -> Result<Packet, DecodeError> {
    let mut from = Reader::new(body);
    let sender = NodeId(from.u64("sender")?);
    let layout = LayoutId { number: from.u64("layout")?, hash: from.u64("layout")? };
    let table_digest = from.u64("table digest")?;
    let watermark = from.u32("watermark")?;
    let mut time = || from.u64("timestamps").map(WallTime);
    let timestamps = Timestamps {
        sent_at: time()?,
        echo: time()?,
        echo_received_at: time()?,
        cluster_time: Some(time()?).filter(|time| time.0 > 0),
    };
    let lag_report = if version >= ClusterVersion::THIRD { Some(get_lag_report(&mut from)?) } else { None };
    let payload = Bytes::copy_from_slice(from.take("payload", from.remaining())?);
    Ok(Packet { version, sender, layout, table_digest, watermark, payload, timestamps, lag_report })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn packet(payload: Vec<u8>) -> Packet {
        let layout = LayoutId { number: 2, hash: 3 };
        let timestamps = Timestamps {
            sent_at: WallTime(8),
            echo: WallTime(9),
            echo_received_at: WallTime(10),
            cluster_time: Some(WallTime(13)),
        };
        Packet {
            version: ClusterVersion::FIRST,
            sender: NodeId(1),
            layout,
            table_digest: 4,
            watermark: 12,
            payload: payload.into(),
            timestamps,
            lag_report: None,
        }
    }

    fn secret() -> Secret {
        Secret::new(b"cluster")
    }

    fn encoded(payload: Vec<u8>) -> Bytes {
        encode_packet(CLUSTER, &packet(payload), &secret(), &[11; NONCE_BYTES])
    }

    #[test]
    fn invalid_packets_are_dropped_with_their_reason() {
        let bytes = encoded(vec![5, 6]);
        let decode = |cluster, bytes: &[u8], secret: &[u8]| decode_packet(cluster, bytes, &Secret::new(secret));
        assert_eq!(decode(CLUSTER, &bytes, b"cluster"), Ok(packet(vec![5, 6])));
        assert_eq!(decode(CLUSTER, &bytes, b"other"), Err(DropReason::Unauthenticated));
        assert_eq!(decode(ClusterId(8), &bytes, b"cluster"), Err(DropReason::WrongCluster));
        assert_eq!(decode(CLUSTER, &bytes[..40], b"cluster"), Err(DropReason::Malformed));
        let newer = [&bytes[..4], &u16::MAX.to_le_bytes(), &[0; MAX_PACKET_BYTES]].concat();
        assert_eq!(decode(CLUSTER, &newer, b"cluster"), Err(DropReason::Format));
        for index in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[index] ^= 1;
            assert!(decode(CLUSTER, &flipped, b"cluster").is_err(), "byte {index}");
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        assert_eq!(hex::encode(encoded(vec![5, 6])), GOLDEN);
    }

    #[test]
    fn lags_are_sent_if_they_fit() {
        let slowness = Slowness { resource: Some(Resource::Network), core: CoreId(3), lag_ms: 40, is_avoidable: true };
        let report = LagReport { lags: [Some(0), Some(2), None, Some(41)], slowness: Some(slowness) };
        let mut golden = BytesMut::new();
        put_lag_report(&mut golden, report);
        assert_eq!(hex::encode(golden), "0100030000002a00050300280001");
        let room = MAX_SWIM_PAYLOAD_BYTES - LAG_REPORT_BYTES;
        for (length, expected) in [(room, Some(report)), (room + 1, None)] {
            let sent = Packet { version: ClusterVersion::THIRD, lag_report: Some(report), ..packet(vec![7; length]) };
            let bytes = encode_packet(CLUSTER, &sent, &secret(), &[11; NONCE_BYTES]);
            let received = decode_packet(CLUSTER, &bytes, &secret()).unwrap();
            assert_eq!((received.lag_report, received.payload), (expected, sent.payload));
        }
    }

    #[test]
    fn encryption_hides_the_body() {
        let payload = b"10.20.30.40:7600 is down".repeat(8);
        let one = encoded(payload.clone());
        let other = encoded(vec![0; payload.len()]);
        let contains = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
        assert!(payload.chunks(4).all(|part| !contains(&one, part)));
        assert!(!contains(&one, &packet(vec![]).sender.0.to_le_bytes()));
        assert_eq!(one[..HEADER_BYTES], other[..HEADER_BYTES], "the header is independent of the body");
        let next = encode_packet(CLUSTER, &packet(payload), &secret(), &[12; NONCE_BYTES]);
        let same = one[HEADER_BYTES..].iter().zip(&next[HEADER_BYTES..]).filter(|(one, next)| one == next).count();
        assert!(same < one.len() / 16, "{same} bytes of ciphertext repeat under another nonce");
    }

    #[test]
    fn secondary_secret_decrypts_but_does_not_encrypt() {
        let bytes = encoded(vec![5, 6]);
        let rotating = Secret::new(b"new").with_secondary(b"cluster");
        assert_eq!(decode_packet(CLUSTER, &bytes, &rotating), Ok(packet(vec![5, 6])));
        let reply = encode_packet(CLUSTER, &packet(vec![7]), &rotating, &[12; NONCE_BYTES]);
        assert_eq!(decode_packet(CLUSTER, &reply, &secret()), Err(DropReason::Unauthenticated));
    }

    const GOLDEN: &str = concat!(
        "534c47500100070000000000000000000000000000000b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b4a6ebd12",
        "00bb764636be0498f07b7dc7dee1eb827210325f1bb87695da26785d7d17d42bbf3b83ffa9d636a8a2dd8d6424bcf593eb69",
        "228f65b3aea6e5c93a644ba0994cc584a0eb2d49425a3088f0c2dc5e886630fe",
    );

    proptest! {
        #[test]
        fn packet_round_trips(payload in prop::collection::vec(any::<u8>(), 0..=MAX_SWIM_PAYLOAD_BYTES)) {
            let bytes = encoded(payload.clone());
            prop_assert!(bytes.len() <= MAX_PACKET_BYTES);
            prop_assert_eq!(decode_packet(CLUSTER, &bytes, &secret()), Ok(packet(payload)));
        }

        #[test]
        fn random_bytes_are_dropped(noise in prop::collection::vec(any::<u8>(), 0..1_400)) {
            prop_assert!(decode_packet(CLUSTER, &noise, &secret()).is_err());
        }
    }
}
