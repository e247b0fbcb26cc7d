//! The basic types of the protocol: ids, keys, values and times.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Add, Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::limits::{MAX_KEY_BYTES, MAX_OPERATION_ID_BYTES, MAX_PARTITIONS, MAX_VALUE_BYTES};

/// A reading of the monotonic clock, in microseconds since the process started. It is never sent or stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// Returns the time elapsed since `earlier`, saturating at zero.
    #[inline]
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time that lies `duration` before this one, saturating at the start of the clock.
    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_sub(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;
    fn add(self, wait: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(wait.as_micros()).unwrap_or(u64::MAX)))
    }
}

/// A wall clock time, in milliseconds since 1970. It is used for expiry and as the timestamp of a version, which is
/// meant for display and for clients that resolve siblings by last-write-wins. Replicas never order versions by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct WallTime(pub u64);

impl WallTime {
    /// Adds a signed number of milliseconds, saturating at the bounds.
    #[must_use]
    pub fn offset_by(self, ms: i64) -> WallTime {
        WallTime(self.0.saturating_add_signed(ms))
    }
}

/// A reading of both clocks, which the caller takes once for each input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Now {
    /// The monotonic clock, for deadlines and timers.
    pub instant: Instant,
    /// The local wall clock, from which the cluster time is derived.
    pub wall: WallTime,
}

impl Now {
    /// Returns the wall clock minus the monotonic clock, in milliseconds. It changes only if the wall clock is stepped,
    /// or the monotonic clock stands still.
    #[inline]
    pub fn wall_offset_ms(self) -> i64 {
        self.wall.0.checked_signed_diff(self.instant.0 / 1_000).unwrap_or(i64::MAX)
    }
}

/// A field is too short or too long. Nothing was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} has {bytes} bytes, but must have {min} to {max}")]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub struct LengthError {
    /// The name of the field, such as "key", "value" or "operation id".
    pub what: &'static str,
    /// The length found, in bytes.
    pub bytes: usize,
    /// The shortest length that is allowed.
    pub min: usize,
    /// The longest length that is allowed.
    pub max: usize,
}

#[inline]
fn check_length(what: &'static str, bytes: usize, min: usize, max: usize) -> Result<(), LengthError> {
    if (min..=max).contains(&bytes) { Ok(()) } else { Err(LengthError { what, bytes, min, max }) }
}

/// Keys up to this length are stored inline, so cloning them needs no allocation or atomic operation. With the length
/// and the enum tag they take 32 bytes.
const MAX_INLINE_KEY_BYTES: usize = 30;

const _: () = assert!(size_of::<Key>() == 40);

/// The bits of a key's hash that come from its hash tag. They determine the partition in a ring of any size.
pub const TAG_BITS: u64 = 0xffff << 48;

const _: () = assert!(MAX_PARTITIONS.trailing_zeros() <= TAG_BITS.count_ones());

/// The start of the key of a claim. The [`TAG_BITS`] of its hash and a name of 16 bytes follow. Any bytes can be
/// a user's key, so these were drawn at random.
const CLAIM_PREFIX: &[u8; 12] = b"=\xff\xd9\x3d\x59\x6f\x68\xef\x16\xb6\x14\x2f";
const CLAIM_KEY_BYTES: usize = CLAIM_PREFIX.len() + 2 + 16;

/// A key of 1 to [`MAX_KEY_BYTES`] arbitrary bytes. Short keys are stored inline, and long ones are reference-counted.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    ring_hash: u64,
    bytes: KeyBytes,
}

/// The storage of a key. Equal keys always use the same variant and unused bytes are zero, so equality can be derived.
#[derive(Clone, PartialEq, Eq)]
enum KeyBytes {
    Short { length: u8, bytes: [u8; MAX_INLINE_KEY_BYTES] },
    Long(Arc<[u8]>),
}

impl Key {
    /// Creates a key from a copy of the bytes.
    ///
    /// # Errors
    /// [`LengthError`] for an empty or too long key.
    #[inline]
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Key, LengthError> {
        let bytes = bytes.as_ref();
        check_length("key", bytes.len(), 1, MAX_KEY_BYTES)?;
        let ring_hash = ring_hash(bytes);
        let bytes = match u8::try_from(bytes.len()) {
            Ok(length) if bytes.len() <= MAX_INLINE_KEY_BYTES => {
                let mut short = [0; MAX_INLINE_KEY_BYTES];
                short[..bytes.len()].copy_from_slice(bytes);
                KeyBytes::Short { length, bytes: short }
            }
            _ => KeyBytes::Long(bytes.into()),
        };
        Ok(Key { ring_hash, bytes })
    }

    /// Returns the key's position on the ring (its ring token): the seahash of its bytes. Keys with the same
    /// [`hash_tag`] share the top 16 bits, and therefore the partition. The hash is cached because a request needs it a
    /// dozen times.
    pub fn ring_hash(&self) -> u64 {
        self.ring_hash
    }

    /// Whether the key starts with `=`, which makes all its reads and writes linearizable.
    #[inline]
    pub fn is_linearizable(&self) -> bool {
        self.as_bytes().starts_with(b"=")
    }

    /// Creates the hidden, linearizable key of a claim (docs/internals/claims.md), whose hash starts with `tag`.
    #[doc(hidden)]
    pub fn claim(tag: u16, name: &[u8; 16]) -> Key {
        Key::new([&CLAIM_PREFIX[..], &tag.to_be_bytes(), name].concat()).expect("the key of a claim is short")
    }

    /// Whether this is the key of a claim, which no client may see or use.
    #[doc(hidden)]
    #[inline]
    pub fn is_claim(&self) -> bool {
        is_claim(self.as_bytes())
    }

    /// Returns the bytes of the key.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.bytes {
            KeyBytes::Short { length, bytes } => &bytes[..usize::from(*length)],
            KeyBytes::Long(bytes) => bytes,
        }
    }
}

fn ring_hash(key: &[u8]) -> u64 {
    let whole = seahash::hash(key);
    if is_claim(key) {
        let tag = u16::from_be_bytes([key[CLAIM_PREFIX.len()], key[CLAIM_PREFIX.len() + 1]]);
        return (u64::from(tag) << TAG_BITS.trailing_zeros()) | (whole & !TAG_BITS);
    }
    match hash_tag(key) {
        Some(tag) => seahash::hash(tag) & TAG_BITS | whole & !TAG_BITS,
        None => whole,
    }
}

/// Returns whether these are the bytes of the key of a claim.
#[doc(hidden)]
#[inline]
pub fn is_claim(key: &[u8]) -> bool {
    key.len() == CLAIM_KEY_BYTES && key.starts_with(CLAIM_PREFIX)
}

/// Returns the hash tag of a key: the bytes between its first `{` and the next `}`, if there are any, as in Redis
/// Cluster. If a prefix contains a tag, all keys with that prefix have the same tag.
pub fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let from = key.iter().position(|byte| *byte == b'{')? + 1;
    let length = key[from..].iter().position(|byte| *byte == b'}')?;
    if length == 0 { None } else { Some(&key[from..from + length]) }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

/// Keys are ordered by their bytes.
impl Ord for Key {
    fn cmp(&self, other: &Key) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Key {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Formats the key in quotes, with `\xNN` for bytes that are not printable.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.as_bytes().escape_ascii())
    }
}

/// A value of 0 to [`MAX_VALUE_BYTES`] bytes. An empty value is not a tombstone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Value(Bytes);

impl Value {
    /// Creates a value without copying the bytes.
    ///
    /// # Errors
    /// [`LengthError`] for a value that is too long.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Value, LengthError> {
        let bytes = bytes.into();
        check_length("value", bytes.len(), 0, MAX_VALUE_BYTES)?;
        Ok(Value(bytes))
    }

    /// Returns the bytes of the value.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the shared buffer that holds the value.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the value has no bytes. An empty value is still a value.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl From<Value> for Bytes {
    fn from(value: Value) -> Bytes {
        value.0
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = &self.0[..self.0.len().min(32)];
        write!(f, "\"{}\"", prefix.escape_ascii())?;
        if prefix.len() < self.0.len() { write!(f, "..({} bytes)", self.0.len()) } else { Ok(()) }
    }
}

/// An idempotency key of 1 to [`MAX_OPERATION_ID_BYTES`] bytes, which a client chooses for a write and repeats in its
/// retries so that nodes can deduplicate them. It is scoped to one key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(Arc<[u8]>);

impl OperationId {
    /// Creates an operation id from a copy of the bytes.
    ///
    /// # Errors
    /// [`LengthError`] for an empty or too long id.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<OperationId, LengthError> {
        let bytes = bytes.as_ref();
        check_length("operation id", bytes.len(), 1, MAX_OPERATION_ID_BYTES)?;
        Ok(OperationId(bytes.into()))
    }

    /// Returns the bytes of the id.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

/// The random id under which a shard creates versions: one entry of a version vector. An actor must never reuse a dot,
/// so a shard that may have lost its counter continues under a new id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ActorId(pub u64);

impl ActorId {
    /// These 20 bits are copied from the node's id, so that any node can tell which node an actor belongs to. The other
    /// 44 bits distinguish the actors of one node.
    const NODE_BITS: u64 = 0xfffff << 44;

    /// Creates an actor of `node`, taking the remaining bits from `random`.
    #[doc(hidden)]
    pub fn new(node: NodeId, random: u64) -> ActorId {
        ActorId((node.0 & ActorId::NODE_BITS) | (random & !ActorId::NODE_BITS))
    }

    /// Whether the actor may belong to `node`. False positives occur with a probability of about one in a million.
    #[doc(hidden)]
    pub fn belongs_to(self, node: NodeId) -> bool {
        (self.0 ^ node.0) & ActorId::NODE_BITS == 0
    }
}

impl fmt::Debug for ActorId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The unique id of a version, as in dotted version vectors (Preguiça et al.): an actor, and that actor's count of
/// writes over all keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that created the version.
    pub actor: ActorId,
    /// The actor's count of writes, from 1. Only [`Dot::NONE`] has 0.
    pub counter: u64,
}

impl Dot {
    /// A placeholder for "no version". It is returned to a retry if another write has replaced the first attempt's
    /// version.
    pub const NONE: Dot = Dot { actor: ActorId(0), counter: 0 };
}

impl Default for Dot {
    fn default() -> Dot {
        Dot::NONE
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}", self.actor, self.counter)
    }
}

/// A list of version ids, which dereferences to a slice. A list of one needs no allocation.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct DotList(SmallVec<Dot, 1>);

impl DotList {
    /// Removes all ids.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Removes the last id and returns it.
    pub fn pop(&mut self) -> Option<Dot> {
        self.0.pop()
    }

    /// Keeps only the ids for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&Dot) -> bool) {
        self.0.retain(|dot| keep(dot));
    }
}

impl Deref for DotList {
    type Target = [Dot];

    #[inline]
    fn deref(&self) -> &[Dot] {
        &self.0
    }
}

impl DerefMut for DotList {
    fn deref_mut(&mut self) -> &mut [Dot] {
        &mut self.0
    }
}

impl<const N: usize> From<[Dot; N]> for DotList {
    fn from(dots: [Dot; N]) -> DotList {
        dots.into_iter().collect()
    }
}

impl FromIterator<Dot> for DotList {
    #[inline]
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> DotList {
        DotList(SmallVec::from_iter(dots))
    }
}

impl<'a> Extend<&'a Dot> for DotList {
    fn extend<I: IntoIterator<Item = &'a Dot>>(&mut self, dots: I) {
        self.0.extend(dots.into_iter().copied());
    }
}

impl<'a> IntoIterator for &'a DotList {
    type Item = &'a Dot;
    type IntoIter = std::slice::Iter<'a, Dot>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Debug for DotList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The id of a cluster: 128 random bits, generated at bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// The id that a node sends while it belongs to no cluster.
    pub const NONE: ClusterId = ClusterId(0);
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The id of a node: the seahash of its name. No two nodes of a cluster have the same name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl NodeId {
    /// Returns the id of the node with this name.
    pub fn from_name(name: &str) -> NodeId {
        NodeId(seahash::hash(name.as_bytes()))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Implements `Display` by delegating to `Debug`.
macro_rules! display_as_debug {
    ($($id:ident),*) => {
        $(impl fmt::Display for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self:?}")
            }
        })*
    };
}

display_as_debug!(ActorId, Dot, ClusterId, NodeId);

/// The index of one of a node's CPU cores, from 0. Each runs one worker and one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

impl CoreId {
    /// Returns the core as an index into per-core lists.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for CoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;

    use proptest::prelude::*;

    use super::*;

    /// Generates lengths on both sides of the inline limit from a small alphabet, so that equal keys and prefixes
    /// occur.
    fn key_bytes() -> impl Strategy<Value = Vec<u8>> {
        let ends = prop::collection::vec(prop_oneof![Just(0), Just(1), any::<u8>()], 1..4);
        (prop_oneof![0..3_usize, 25..34_usize], ends).prop_map(|(length, end)| [vec![0; length], end].concat())
    }

    proptest! {
        #[test]
        fn keys_compare_and_hash_as_their_bytes(one in key_bytes(), other in key_bytes()) {
            let key = Key::new(&one).unwrap();
            let other_key = Key::new(&other).unwrap();
            prop_assert_eq!(key.as_bytes(), &one[..]);
            prop_assert_eq!(key.cmp(&other_key), one.cmp(&other));
            prop_assert_eq!(key == other_key, one == other);
            let hashes = std::hash::BuildHasherDefault::<seahash::SeaHasher>::default();
            prop_assert_eq!(hashes.hash_one(&key), hashes.hash_one(&one[..]));
            prop_assert_eq!(key.clone(), key);
        }
    }

    #[test]
    fn short_keys_are_inline_and_long_keys_shared() {
        let is_inline = |key: &Key| {
            let start = std::ptr::from_ref(key) as usize;
            (start..start + size_of::<Key>()).contains(&(key.as_bytes().as_ptr() as usize))
        };
        for length in [1, MAX_INLINE_KEY_BYTES, MAX_INLINE_KEY_BYTES + 1, MAX_KEY_BYTES] {
            let key = Key::new(vec![7; length]).unwrap();
            let copy = key.clone();
            assert_eq!(is_inline(&copy), length <= MAX_INLINE_KEY_BYTES, "{length} bytes");
            assert_eq!(key.as_bytes().as_ptr() == copy.as_bytes().as_ptr(), length > MAX_INLINE_KEY_BYTES);
        }
    }

    #[test]
    fn a_key_has_1_to_1040_bytes() {
        assert!(Key::new("").is_err());
        assert!(Key::new(vec![0; MAX_KEY_BYTES]).is_ok());
        let error = Key::new(vec![0; MAX_KEY_BYTES + 1]).unwrap_err();
        assert_eq!(error.to_string(), "key has 1041 bytes, but must have 1 to 1040");
    }

    #[test]
    fn an_empty_value_is_allowed() {
        assert!(Value::new(Bytes::new()).is_ok());
        assert!(Value::new(vec![0; MAX_VALUE_BYTES + 1]).is_err());
    }

    #[test]
    fn binary_keys_are_displayed_escaped() {
        assert_eq!(Key::new(vec![b'a', 0xff]).unwrap().to_string(), r#""a\xff""#);
    }
}
