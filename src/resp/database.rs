//! Maps the keys of Redis databases to sloop keys and back: key `k` of database `n` is the linearizable key `=db<n>/k`.

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_KEY_BYTES;
use sloop_wire::message::parse_integer;
use sloop_wire::types::Key;

use crate::error::Error;
use crate::glob::Glob;
use crate::reply::{put_array, put_bulk};

/// The prefixes of the databases.
const PREFIXES: [&str; 16] = [
    "=db0/", "=db1/", "=db2/", "=db3/", "=db4/", "=db5/", "=db6/", "=db7/", "=db8/", "=db9/", "=db10/", "=db11/",
    "=db12/", "=db13/", "=db14/", "=db15/",
];

/// Maximum length of a pattern in bytes: the longest key with every byte escaped.
const MAX_PATTERN_BYTES: usize = 2 * MAX_KEY_BYTES;

/// Keys up to this length, including the prefix, are assembled on the stack.
const MAX_STACK_KEY_BYTES: usize = 128;

/// One of the databases 0 to 15.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database {
    index: usize,
}

impl Database {
    /// Returns the database with this number, if there is one.
    pub fn new(number: i64) -> Option<Database> {
        Database::all().nth(usize::try_from(number).ok()?)
    }

    pub(crate) fn all() -> impl Iterator<Item = Database> {
        (0..PREFIXES.len()).map(|index| Database { index })
    }

    /// Returns the database that a sloop key belongs to, if any.
    pub fn of(key: &Key) -> Option<Database> {
        Database::all().find(|db| key.as_bytes().starts_with(db.prefix()))
    }

    /// Returns the argument of SELECT for this database.
    pub fn number(self) -> u8 {
        self.index as u8
    }

    /// Parses the argument of SELECT.
    pub(crate) fn parse(number: &[u8]) -> Result<Database, Error> {
        Database::new(parse_integer(number).ok_or(Error::NOT_AN_INTEGER)?)
            .ok_or(Error::new("ERR DB index is out of range"))
    }

    /// Returns the prefix of the database's sloop keys.
    pub fn prefix(self) -> &'static [u8] {
        PREFIXES[self.index].as_bytes()
    }

    /// Returns the sloop key for a key of this database.
    ///
    /// # Errors
    /// If the name is too long.
    #[inline]
    pub fn key(self, name: &[u8]) -> Result<Key, Error> {
        self.check_key(name)?;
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
        Ok(key.expect("the length was checked"))
    }

    #[inline]
    pub(crate) fn check_key(self, name: &[u8]) -> Result<(), Error> {
        let max = MAX_KEY_BYTES - self.prefix().len();
        if name.len() > max { Err(too_long("key", name.len(), max)) } else { Ok(()) }
    }

    pub(crate) fn all_keys(self) -> Pattern {
        Pattern { db: self, text: Bytes::from_static(b"*"), glob: Glob::new(b"*") }
    }

    pub(crate) fn pattern(self, glob: &[u8]) -> Result<Pattern, Error> {
        Ok(Pattern { db: self, glob: checked_glob(glob, MAX_PATTERN_BYTES)?, text: Bytes::copy_from_slice(glob) })
    }
}

pub(crate) fn checked_glob(glob: &[u8], max_bytes: usize) -> Result<Glob, Error> {
    if glob.len() > max_bytes { Err(too_long("pattern", glob.len(), max_bytes)) } else { Ok(Glob::new(glob)) }
}

pub(crate) fn too_long(what: &str, bytes: usize, max: usize) -> Error {
    Error::unsupported(format!("the {what} has {bytes} bytes, but the limit is {max}"))
}

/// Appends an array of keys that were listed for a [`Pattern`], without the prefix of their database.
pub(crate) fn put_keys(out: &mut BytesMut, keys: &[Key]) {
    put_array(out, keys.len());
    for key in keys {
        put_bulk(out, key.as_bytes().splitn(2, |byte| *byte == b'/').last().unwrap_or_default());
    }
}

/// Appends the reply to SCAN. The cursor 0 ends the iteration.
pub(crate) fn put_scan(out: &mut BytesMut, cursor: u64, keys: &[Key]) {
    put_array(out, 2);
    put_bulk(out, itoa::Buffer::new().format(cursor));
    put_keys(out, keys);
}

/// The keys of one database that match a glob, which may contain `*`, `?`, `[a-z]`, `[^a-z]` and `\` as an escape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    db: Database,
    text: Bytes,
    glob: Glob,
}

impl Pattern {
    /// Returns a prefix of all sloop keys that match, of at most [`MAX_KEY_BYTES`].
    pub fn prefix(&self) -> Bytes {
        let mut prefix = self.db.prefix().to_vec();
        let mut glob = &self.text[..];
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
        key.as_bytes().strip_prefix(self.db.prefix()).is_some_and(|name| self.glob.matches(name))
    }
}
