//! Maps the keys of Redis databases to sloop keys and back: key `k` of database `n` is `db<n>/k`.

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::types::Key;

use crate::error::Error;
use crate::reply::{put_array, put_bulk};

const PREFIXES: [&str; 16] = [
    "db0/", "db1/", "db2/", "db3/", "db4/", "db5/", "db6/", "db7/", "db8/", "db9/", "db10/", "db11/", "db12/", "db13/",
    "db14/", "db15/",
];

/// Maximum length of a pattern in bytes: the longest key with every byte escaped. It bounds the time of a match.
const MAX_PATTERN_BYTES: usize = 2 * MAX_KEY_BYTES;

/// Keys up to this length, including the prefix, are assembled on the stack.
const MAX_STACK_KEY_BYTES: usize = 128;

/// One of the databases 0 to 15.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database(usize);

impl Database {
    pub(crate) fn new(number: i64) -> Option<Database> {
        usize::try_from(number).ok().filter(|number| *number < PREFIXES.len()).map(Database)
    }

    pub(crate) fn all() -> impl Iterator<Item = Database> {
        (0..PREFIXES.len()).map(Database)
    }

    fn prefix(self) -> &'static [u8] {
        PREFIXES[self.0].as_bytes()
    }

    /// Returns the sloop key for a key of this database.
    #[inline]
    pub(crate) fn key(self, name: &[u8]) -> Result<Key, Error> {
        let prefix = self.prefix();
        let mut buffer = [0; MAX_STACK_KEY_BYTES];
        let key = match buffer.get_mut(..prefix.len() + name.len()) {
            Some(key) => {
                key[..prefix.len()].copy_from_slice(prefix);
                key[prefix.len()..].copy_from_slice(name);
                Key::new(key)
            }
            None => Key::new([prefix, name].concat()),
        };
        key.map_err(|_| too_long("key", name.len(), MAX_KEY_BYTES - prefix.len()))
    }

    pub(crate) fn all_keys(self) -> Pattern {
        Pattern { db: self, glob: Bytes::from_static(b"*") }
    }

    pub(crate) fn pattern(self, glob: &[u8]) -> Result<Pattern, Error> {
        if glob.len() > MAX_PATTERN_BYTES {
            return Err(too_long("pattern", glob.len(), MAX_PATTERN_BYTES));
        }
        Ok(Pattern { db: self, glob: Bytes::copy_from_slice(glob) })
    }
}

pub(crate) fn too_long(what: &str, bytes: usize, max: usize) -> Error {
    Error::new(format!("ERR the {what} has {bytes} bytes, but the limit is {max}: see docs/redis.md"))
}

/// Appends an array of keys that were listed for a [`Pattern`], without the prefix of their database.
pub fn put_keys(out: &mut BytesMut, keys: &[Key]) {
    put_array(out, keys.len());
    for key in keys {
        put_bulk(out, key.as_bytes().splitn(2, |byte| *byte == b'/').last().unwrap_or_default());
    }
}

/// Appends the reply to SCAN. The cursor 0 ends the iteration.
pub fn put_scan(out: &mut BytesMut, cursor: u64, keys: &[Key]) {
    put_array(out, 2);
    put_bulk(out, itoa::Buffer::new().format(cursor));
    put_keys(out, keys);
}

/// The keys of one database that match a glob, which may contain `*`, `?`, `[a-z]`, `[^a-z]` and `\` as an escape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    db: Database,
    glob: Bytes,
}

impl Pattern {
    /// Returns a prefix of all sloop keys that match, of at most [`MAX_KEY_BYTES`].
    pub fn prefix(&self) -> Bytes {
        let mut prefix = self.db.prefix().to_vec();
        let mut glob = &self.glob[..];
        while let [b'\\', byte, rest @ ..] | [byte, rest @ ..] = glob
            && !matches!(glob[0], b'*' | b'?' | b'[')
            && prefix.len() < MAX_KEY_BYTES
        {
            prefix.push(*byte);
            glob = rest;
        }
        prefix.into()
    }

    /// Whether a sloop key is in the database and matches the glob.
    pub fn matches(&self, key: &Key) -> bool {
        key.as_bytes().strip_prefix(self.db.prefix()).is_some_and(|name| glob_matches(&self.glob, name))
    }
}

/// Matches in O(glob × name) time. Only the last `*` ever needs to be retried, because it can absorb whatever an
/// earlier one could (Russ Cox, "Glob Matching Can Be Simple And Fast Too").
fn glob_matches(mut glob: &[u8], mut name: &[u8]) -> bool {
    let mut last_star = None;
    loop {
        if let [b'*', rest @ ..] = glob {
            if rest.is_empty() {
                return true;
            }
            glob = rest;
            last_star = Some((glob, name));
            continue;
        }
        let Some((&byte, name_rest)) = name.split_first() else { return glob.is_empty() };
        (glob, name) = match (match_byte(glob, byte), last_star) {
            (Some(glob_rest), _) => (glob_rest, name_rest),
            (None, Some((after_star, [_, retried @ ..]))) => *last_star.insert((after_star, retried)),
            (None, _) => return false,
        };
    }
}

/// Returns the rest of the glob if its first element matches `byte`.
fn match_byte(glob: &[u8], byte: u8) -> Option<&[u8]> {
    match glob {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', class @ ..] => match_class(class, byte, false),
        [b'[', class @ ..] => match_class(class, byte, true),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Returns the glob after a character class if the membership of `byte` is as `wanted`. As in Redis, a range may be
/// reversed, and the end of the glob closes the class.
fn match_class(mut class: &[u8], byte: u8, wanted: bool) -> Option<&[u8]> {
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [b']', rest @ ..] | rest @ [] => return (is_member == wanted).then_some(rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (from.min(to)..=from.max(to)).contains(&&byte);
        class = rest;
    }
}
