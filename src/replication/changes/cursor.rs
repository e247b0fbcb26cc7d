//! The cursor of a change feed, which only nodes decode.
//!
//! ```text
//! text     = partition in decimal, ".", base64url of: format u8 (1), cluster u64, hash of the prefix u64, replicas u8,
//!            skipped u8, flags u8 (1 listing, 2 barrier, 4 layout), [flags u8 (1 after), [key]], [barrier],
//!            [layout varint], count varint, members, checksum u32
//! barrier  = id u64, polls u8, flags u8 (1 stale, 2 proof, 4 no gap, 8 total, 16 layout), [layout varint]
//! member   = node u64, generation varint, flags u8 (1 lost, 2 skipped, 4 witness, 8 target),
//!            state u8 (0 unknown, 1 at, 2 finished), [position], [position of the target]
//! position = boot varint, segment varint, offset varint
//! ```
//! The partition is that of the listing, or else 0. The checksum covers it too. A layout and a target need cluster
//! version 6.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::BufMut;
use sloop_wire::codec::{Reader, Result, flag, put_key, put_option, put_varint, unknown_tag};
use sloop_wire::limits::MAX_NODES;
use sloop_wire::message::ServerError;
use sloop_wire::ring::Partition;
use sloop_wire::types::{ClusterId, Key, NodeId};

use super::log::LogPosition;
use crate::ring::View;

const FORMAT: u8 = 1;
const MIN_MEMBER_BYTES: usize = 11;

const HAS_LISTING: u8 = 1;
const HAS_BARRIER: u8 = 2;
const HAS_LAYOUT: u8 = 4;

const IS_STALE: u8 = 1;
const HAS_PROOF: u8 = 2;
const HAS_NO_GAP: u8 = 4;
const IS_TOTAL: u8 = 8;
const HAS_PROOF_LAYOUT: u8 = 16;

const IS_LOST: u8 = 1;
const IS_SKIPPED: u8 = 2;
const IS_WITNESS: u8 = 4;
const HAS_TARGET: u8 = 8;

/// How far a consumer has followed the changes of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeCursor {
    /// While the existing keys are being listed: the partition, and the key after which it continues.
    pub listing: Option<(Partition, Option<Key>)>,
    /// The lowest number of replicas that the cluster has had since the consumer last had all of every log.
    pub replicas: u8,
    /// The number of the oldest layout that was in use at that time.
    pub layout: Option<u64>,
    /// Until the first complete page: the highest number of a partition's replicas that were [`ReadState::Unknown`].
    pub skipped: u8,
    /// An entry for each record of the member table, including those of removed nodes. A cursor that only waits for a
    /// barrier has none.
    pub members: BTreeMap<NodeId, MemberPosition>,
    /// The barrier that the consumer is waiting for.
    pub barrier: Option<Barrier>,
}

/// A point in time, before which the replicas gather all writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Barrier {
    /// A unique number.
    pub id: u64,
    /// How often the shards have been asked.
    pub polls: u8,
    /// Whether a log was lost after the first poll, so that the barrier cannot make up for it.
    pub is_stale: bool,
    /// What holds once the logs of the [witnesses](MemberPosition::is_witness) have been read far enough.
    pub proof: Option<Proof>,
}

/// What the replicas have gathered for a barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// Enough for every acknowledged write to be reported.
    pub has_no_gap: bool,
    /// Everything that any node has.
    pub is_total: bool,
    /// If all logs are witnesses, the number of the oldest layout that was in use.
    pub layout: Option<u64>,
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
    /// Whether it has missed the part between the cursor's creation and the node's first response.
    pub is_skipped: bool,
    /// Whether the [`Proof`] relies on a part of this log that has not been read yet.
    pub is_witness: bool,
    /// Where that part ends: at the end that the log had when it was first read after the proof.
    pub target: Option<LogPosition>,
}

impl MemberPosition {
    /// Returns a position in a log of which nothing was missed.
    pub fn new(generation: u32, state: ReadState) -> MemberPosition {
        MemberPosition { generation, state, is_lost: false, is_skipped: false, is_witness: false, target: None }
    }

    /// Records that a page has been read up to `position`, while the log ended at `end`. A witness is done once it has
    /// reached its target, however much has been logged since.
    pub(crate) fn approach_target(&mut self, position: LogPosition, end: Option<LogPosition>) {
        // After a crash, the keys before the target may have been logged again behind it.
        let is_valid = |target: &LogPosition| end.is_some_and(|end| end.segment.boot == target.segment.boot);
        let target = self.target.filter(is_valid).or(end);
        self.is_witness &= target.is_none_or(|target| position < target);
        self.target = if self.is_witness { target } else { None };
    }

    /// Returns whether the consumer has missed a part of the log.
    pub fn has_loss(self) -> bool {
        self.is_lost || self.is_skipped
    }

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
    /// Returns whether the consumer has missed a part of any log.
    pub fn has_losses(&self) -> bool {
        self.members.values().any(|member| member.has_loss())
    }

    /// Records that the other logs have made up for the lost ones.
    pub fn forget_losses(&mut self) {
        self.skipped = 0;
        for member in self.members.values_mut() {
            member.is_lost = false;
            member.is_skipped = false;
        }
    }

    /// Records that the consumer has all of every log up to a time at which these layouts were in use.
    pub(crate) fn forget_earlier_layouts(&mut self, view: &View) {
        self.replicas = view.fewest_replicas();
        self.layout = view.oldest_layout();
    }

    /// Encodes the cursor as URL-safe text that is valid only for this cluster and prefix.
    pub fn encode(&self, cluster: ClusterId, prefix: &[u8]) -> String {
        let mut bytes = vec![FORMAT];
        bytes.put_u64_le(fold(cluster));
        bytes.put_u64_le(seahash::hash(prefix));
        bytes.extend([self.replicas, self.skipped]);
        bytes.put_u8(
            flag(self.listing.is_some(), HAS_LISTING)
                | flag(self.barrier.is_some(), HAS_BARRIER)
                | flag(self.layout.is_some(), HAS_LAYOUT),
        );
        if let Some((_, after)) = &self.listing {
            put_option(&mut bytes, after.as_ref(), put_key);
        }
        if let Some(Barrier { id, polls, is_stale, proof }) = self.barrier {
            let layout = proof.and_then(|proof| proof.layout);
            let proof = proof.map(|it| HAS_PROOF | flag(it.has_no_gap, HAS_NO_GAP) | flag(it.is_total, IS_TOTAL));
            bytes.put_u64_le(id);
            bytes.extend([
                polls,
                flag(is_stale, IS_STALE) | proof.unwrap_or(0) | flag(layout.is_some(), HAS_PROOF_LAYOUT),
            ]);
            if let Some(layout) = layout {
                put_varint(&mut bytes, layout);
            }
        }
        if let Some(layout) = self.layout {
            put_varint(&mut bytes, layout);
        }
        put_varint(&mut bytes, self.members.len() as u64);
        for (node, member) in &self.members {
            bytes.put_u64_le(node.0);
            put_varint(&mut bytes, member.generation.into());
            bytes.put_u8(
                flag(member.is_lost, IS_LOST)
                    | flag(member.is_skipped, IS_SKIPPED)
                    | flag(member.is_witness, IS_WITNESS)
                    | flag(member.target.is_some(), HAS_TARGET),
            );
            match member.state {
                ReadState::Unknown => bytes.put_u8(0),
                ReadState::At(position) => {
                    bytes.put_u8(1);
                    position.put(&mut bytes);
                }
                ReadState::Finished => bytes.put_u8(2),
            }
            if let Some(target) = member.target {
                target.put(&mut bytes);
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
    let flags = from.flags("flags", HAS_LISTING | HAS_BARRIER | HAS_LAYOUT)?;
    let listing = if flags & HAS_LISTING == 0 { None } else { Some((partition, from.option("after", Reader::key)?)) };
    let barrier = if flags & HAS_BARRIER == 0 { None } else { Some(get_barrier(from)?) };
    let layout = if flags & HAS_LAYOUT == 0 { None } else { Some(from.varint("layout")?) };
    let count = from.varint_count("members", MAX_NODES, MIN_MEMBER_BYTES)?;
    let members = (0..count).map(|_| get_member(from)).collect::<Result<_>>()?;
    from.finish()?;
    Ok((cluster, prefix, ChangeCursor { listing, replicas, layout, skipped, members, barrier }))
}

fn get_barrier(from: &mut Reader) -> Result<Barrier> {
    let (id, polls) = (from.u64("barrier")?, from.u8("polls")?);
    let flags = from.flags("flags", IS_STALE | HAS_PROOF | HAS_NO_GAP | IS_TOTAL | HAS_PROOF_LAYOUT)?;
    let layout = if flags & HAS_PROOF_LAYOUT == 0 { None } else { Some(from.varint("layout")?) };
    let proof = Proof { has_no_gap: flags & HAS_NO_GAP != 0, is_total: flags & IS_TOTAL != 0, layout };
    Ok(Barrier { id, polls, is_stale: flags & IS_STALE != 0, proof: (flags & HAS_PROOF != 0).then_some(proof) })
}

fn get_member(from: &mut Reader) -> Result<(NodeId, MemberPosition)> {
    let node = NodeId(from.u64("node")?);
    let generation = from.varint("generation")?;
    let generation = u32::try_from(generation).map_err(|_| unknown_tag("generation", generation))?;
    let flags = from.flags("flags", IS_LOST | IS_SKIPPED | IS_WITNESS | HAS_TARGET)?;
    let [is_lost, is_skipped, is_witness] = [IS_LOST, IS_SKIPPED, IS_WITNESS].map(|bit| flags & bit != 0);
    let state = match from.u8("state")? {
        0 => ReadState::Unknown,
        1 => ReadState::At(LogPosition::get(from)?),
        2 => ReadState::Finished,
        tag => return Err(unknown_tag("state", tag)),
    };
    let target = if flags & HAS_TARGET == 0 { None } else { Some(LogPosition::get(from)?) };
    Ok((node, MemberPosition { generation, state, is_lost, is_skipped, is_witness, target }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::SegmentName;

    const CLUSTER: ClusterId = ClusterId(7);

    fn cursor() -> ChangeCursor {
        let position = LogPosition { segment: SegmentName { boot: 2, index: 3 }, offset: 500 };
        let states = [ReadState::Unknown, ReadState::At(position), ReadState::Finished];
        let member =
            |(node, state)| (NodeId(node), MemberPosition { is_lost: node == 1, ..MemberPosition::new(1, state) });
        let listing = Some((Partition(12), Some(Key::new("cart:4").unwrap())));
        ChangeCursor {
            listing,
            replicas: 3,
            layout: None,
            skipped: 1,
            members: (1..).zip(states).map(member).collect(),
            barrier: None,
        }
    }

    #[test]
    fn barrier_survives_encoding() {
        let mut cursor = cursor();
        let proof = Some(Proof { has_no_gap: true, is_total: false, layout: Some(301) });
        cursor.barrier = Some(Barrier { id: 9, polls: 2, is_stale: true, proof });
        cursor.layout = Some(300);
        let target = Some(LogPosition { offset: 700, ..LogPosition::default() });
        let member = MemberPosition { is_skipped: true, is_witness: true, target, ..cursor.members[&NodeId(2)] };
        cursor.members.insert(NodeId(2), member);
        assert_eq!(ChangeCursor::decode(&cursor.encode(CLUSTER, b""), CLUSTER, b""), Ok(cursor));
    }

    #[test]
    fn witness_is_read_only_to_its_first_end_unless_it_has_restarted() {
        let at = |(boot, offset)| LogPosition { segment: SegmentName { boot, index: 1 }, offset };
        let pages_needed = |pages: &[[(u64, u64); 2]]| {
            let mut member = MemberPosition { is_witness: true, ..MemberPosition::new(0, ReadState::Unknown) };
            pages.iter().position(|[position, end]| {
                member.approach_target(at(*position), Some(at(*end)));
                !member.is_witness
            })
        };
        assert_eq!(pages_needed(&[[(1, 10), (1, 30)], [(1, 20), (1, 60)], [(1, 30), (1, 90)]]), Some(2));
        assert_eq!(pages_needed(&[[(1, 10), (1, 30)], [(2, 5), (2, 20)], [(2, 20), (2, 90)]]), Some(2));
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
