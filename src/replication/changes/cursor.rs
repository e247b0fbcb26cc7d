//! The cursor of a change feed, which only nodes decode.
//!
//! ```text
//! text     = partition in decimal, ".", base64url of: format u8 (1), cluster u64, hash of the prefix u64, replicas u8,
//!            skipped u8, flags u8 (1 listing), [flags u8 (1 after), [key]], count varint, members, checksum u32
//! member   = node u64, generation varint, flags u8 (1 lost), state u8 (0 unknown, 1 at, 2 finished), [position]
//! position = boot varint, segment varint, offset varint
//! ```
//! The partition is that of the listing, or else 0. The checksum covers it too.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::BufMut;
use sloop_wire::codec::{Reader, Result, put_key, put_option, put_varint, unknown_tag};
use sloop_wire::limits::MAX_NODES;
use sloop_wire::message::ServerError;
use sloop_wire::ring::Partition;
use sloop_wire::types::{ClusterId, Key, NodeId};

use super::log::LogPosition;

const FORMAT: u8 = 1;
const MIN_MEMBER_BYTES: usize = 11;

/// How far a consumer has followed the changes of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeCursor {
    /// While the existing keys are being listed: the partition, and the key after which it continues.
    pub listing: Option<(Partition, Option<Key>)>,
    /// The lowest number of replicas that the cluster has been seen to have since the last complete page.
    pub replicas: u8,
    /// Until the first complete page: the highest number of a partition's replicas that were [`ReadState::Unknown`].
    pub skipped: u8,
    /// An entry for each record of the member table, including those of removed nodes.
    pub members: BTreeMap<NodeId, MemberPosition>,
}

/// How far a consumer has read the log of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberPosition {
    /// The [generation](crate::membership::MemberRecord::generation) of the node's data directory.
    pub generation: u32,
    /// Where the next read starts.
    pub state: ReadState,
    /// Whether the consumer has missed a part of the node's log since the last complete page.
    pub is_lost: bool,
}

impl MemberPosition {
    /// Returns whether the consumer relies on the rest of this log.
    pub fn is_being_read(self) -> bool {
        matches!(self.state, ReadState::At(_))
    }
}

/// Where the next read of a log starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadState {
    /// The node has not responded since the cursor was created. The read starts at the end of the log.
    Unknown,
    /// The read starts at this position.
    At(LogPosition),
    /// The node has stopped being a replica for good, so its log is not read again.
    Finished,
}

impl ChangeCursor {
    /// Encodes the cursor as URL-safe text that is valid only for this cluster and prefix.
    pub fn encode(&self, cluster: ClusterId, prefix: &[u8]) -> String {
        let mut bytes = vec![FORMAT];
        bytes.put_u64_le(fold(cluster));
        bytes.put_u64_le(seahash::hash(prefix));
        bytes.extend([self.replicas, self.skipped]);
        put_option(&mut bytes, self.listing.as_ref(), |out, (_, after)| put_option(out, after.as_ref(), put_key));
        put_varint(&mut bytes, self.members.len() as u64);
        for (node, member) in &self.members {
            bytes.put_u64_le(node.0);
            put_varint(&mut bytes, member.generation.into());
            bytes.put_u8(member.is_lost.into());
            match member.state {
                ReadState::Unknown => bytes.put_u8(0),
                ReadState::At(position) => {
                    bytes.put_u8(1);
                    position.put(&mut bytes);
                }
                ReadState::Finished => bytes.put_u8(2),
            }
        }
        ChangeCursor::seal(self.listing.as_ref().map_or(0, |(partition, _)| partition.0), bytes)
    }

    /// Adds the checksum to the bytes of a cursor, and turns them into text.
    pub fn seal(partition: u16, mut bytes: Vec<u8>) -> String {
        bytes.extend(checksum(partition, &bytes));
        format!("{partition}.{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Decodes the result of [`ChangeCursor::encode`].
    ///
    /// # Errors
    /// [`ServerError::InvalidCursor`] if the text is malformed, or was encoded for another cluster or prefix.
    pub fn decode(text: &str, cluster: ClusterId, prefix: &[u8]) -> std::result::Result<ChangeCursor, ServerError> {
        let decoded = verify(text).and_then(|(partition, bytes)| get_cursor(partition, &mut Reader::new(&bytes)).ok());
        let reason = match decoded {
            None => "the cursor is malformed: pass the text that an earlier page returned, unchanged",
            Some((found, ..)) if found != fold(cluster) => {
                "the cursor belongs to another cluster: connect to that one, or start again without a cursor"
            }
            Some((_, found, _)) if found != seahash::hash(prefix) => {
                "the cursor belongs to another prefix: pass that prefix, or start again without a cursor"
            }
            Some((.., cursor)) => return Ok(cursor),
        };
        Err(ServerError::InvalidCursor { reason: reason.to_owned() })
    }
}

fn fold(cluster: ClusterId) -> u64 {
    (cluster.0 ^ (cluster.0 >> 64)) as u64
}

fn checksum(partition: u16, bytes: &[u8]) -> [u8; 4] {
    (seahash::hash(bytes) as u32 ^ u32::from(partition)).to_le_bytes()
}

/// Returns the partition and the bytes of a cursor whose checksum is correct.
fn verify(text: &str) -> Option<(Partition, Vec<u8>)> {
    let (partition, encoded) = text.split_once('.')?;
    let partition = partition.parse().ok()?;
    let decoded = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    let (bytes, found) = decoded.split_last_chunk()?;
    (*found == checksum(partition, bytes)).then(|| (Partition(partition), bytes.to_vec()))
}

/// Decodes a cursor, and returns it after its cluster and the hash of its prefix.
fn get_cursor(partition: Partition, from: &mut Reader) -> Result<(u64, u64, ChangeCursor)> {
    let format = from.u8("format")?;
    if format != FORMAT {
        return Err(unknown_tag("format", format));
    }
    let (cluster, prefix) = (from.u64("cluster")?, from.u64("prefix")?);
    let [replicas, skipped] = from.array("replicas")?;
    let listing = from.option("listing", |from| Ok((partition, from.option("after", Reader::key)?)))?;
    let count = from.varint_count("members", MAX_NODES, MIN_MEMBER_BYTES)?;
    let members = (0..count).map(|_| get_member(from)).collect::<Result<_>>()?;
    from.finish()?;
    Ok((cluster, prefix, ChangeCursor { listing, replicas, skipped, members }))
}

fn get_member(from: &mut Reader) -> Result<(NodeId, MemberPosition)> {
    let node = NodeId(from.u64("node")?);
    let generation = from.varint("generation")?;
    let generation = u32::try_from(generation).map_err(|_| unknown_tag("generation", generation))?;
    let is_lost = from.flag("flags")?;
    let state = match from.u8("state")? {
        0 => ReadState::Unknown,
        1 => ReadState::At(LogPosition::get(from)?),
        2 => ReadState::Finished,
        tag => return Err(unknown_tag("state", tag)),
    };
    Ok((node, MemberPosition { generation, state, is_lost }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::SegmentName;

    const CLUSTER: ClusterId = ClusterId(7);

    fn cursor() -> ChangeCursor {
        let position = LogPosition { segment: SegmentName { boot: 2, index: 3 }, offset: 500 };
        let states = [ReadState::Unknown, ReadState::At(position), ReadState::Finished];
        let member = |(node, state)| (NodeId(node), MemberPosition { generation: 1, state, is_lost: node == 1 });
        let listing = Some((Partition(12), Some(Key::new("cart:4").unwrap())));
        ChangeCursor { listing, replicas: 3, skipped: 1, members: (1..).zip(states).map(member).collect() }
    }

    #[test]
    fn saved_cursor_stays_readable() {
        let saved =
            "12.AQcAAAAAAAAA2UOYXnQBUtoDAQEBBgBjYXJ0OjQDAQAAAAAAAAABAQACAAAAAAAAAAEAAQID9AMDAAAAAAAAAAEAArrxoLA";
        assert_eq!(cursor().encode(CLUSTER, b"cart:"), saved);
        assert_eq!(ChangeCursor::decode(saved, CLUSTER, b"cart:"), Ok(cursor()));
    }

    #[test]
    fn error_says_why_a_cursor_is_invalid() {
        let text = cursor().encode(CLUSTER, b"cart:");
        let error = |text: &str, cluster, prefix| ChangeCursor::decode(text, cluster, prefix).unwrap_err().to_string();
        assert!(error(&text, ClusterId(8), b"cart:").contains("another cluster"));
        assert!(error(&text, CLUSTER, b"cart").contains("another prefix"));
        for i in 0..text.len() {
            let other = if &text[i..=i] == "3" { "4" } else { "3" };
            for changed in [text[..i].to_owned(), format!("{}{other}{}", &text[..i], &text[i + 1..])] {
                assert!(error(&changed, CLUSTER, b"cart:").contains("malformed"), "{changed}");
            }
        }
    }
}
