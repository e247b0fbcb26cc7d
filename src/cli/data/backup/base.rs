//! The earlier backups that an incremental one extends.

use std::path::Path;

use sloop_client::Key;

use super::chain::{self, Chain, in_file};
use super::file;
use crate::command::CliError;
use crate::data::manifest::{Link, Parent};
use crate::terminal::escape;

/// A verified backup that a new one can follow.
pub(super) struct Base {
    /// The link that the new backup starts with.
    pub(super) link: Link,
    /// The backup and its ancestors. It is empty if they are not all here.
    pub(super) chain: Chain,
    /// The keys of the chain, if it is here.
    pub(super) keys: Option<KeyFilter>,
}

impl Base {
    /// Verifies `old`. The new backup will be saved in `dir`, which must have the whole chain, unless it is a stream.
    pub(super) fn open(old: &Path, prefix: &[u8], dir: Option<&Path>) -> Result<Base, CliError> {
        let old = old.canonicalize().map_err(CliError::for_path(old))?;
        let shown = old.display();
        if old.is_dir() {
            return Err(CliError::usage(format!(
                "{shown} is a directory: name one of the backups in it, or add --retain"
            )));
        }
        if dir.is_some_and(|dir| dir.canonicalize().ok().as_deref() != old.parent()) {
            return Err(CliError::usage(format!(
                "a restore looks for {shown} beside the new backup: use its directory"
            )));
        }
        let mut keys = KeyFilter::new();
        let mut read = |path: &Path| file::verify_keys(file::open(path)?, |key| keys.insert(key));
        let contents = read(&old).map_err(|error| in_file(&old, error).with_hint(chain::FULL_BACKUP_HINT))?;
        if contents.manifest.prefix != prefix {
            let prefix = escape(&contents.manifest.prefix);
            return Err(CliError::usage(format!("{shown} has the prefix \"{prefix}\": use the same, or omit --since")));
        }
        let Some(Link { id, cursor, .. }) = contents.manifest.link.clone() else {
            return Err(CliError::usage(format!(
                "{shown} has no cursor, because the cluster had no change feed (see `change_retention`), or because \
                 of --quorum or --skip-unreadable: take a full backup, without --since"
            )));
        };
        let name = old.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let link = chain::new_link(cursor, Some(Parent { id, name }))?;
        let mut is_corrupt = false;
        match chain::with_ancestors(&old, contents, |path| read(path).inspect_err(|_| is_corrupt = true)) {
            Ok(chain) => Ok(Base { link, chain, keys: Some(keys) }),
            Err(_) if dir.is_none() && !is_corrupt => Ok(Base { link, chain: vec![], keys: None }),
            Err(error) => Err(error.with_hint(chain::FULL_BACKUP_HINT)),
        }
    }
}

/// A Bloom filter with one hash function, in 32 MiB.
///
/// An incremental backup leaves out the deletes of keys that its chain has never had. With n keys in the chain, the
/// filter takes n / 2^28 of such keys for known, so their lines outnumber the chain's only after 2^28 deletes.
///
/// Setting a bit costs a cache miss and often a page fault, so that waits until a delete needs the filter.
pub(super) struct KeyFilter {
    bits: Vec<u8>,
    /// The low halves of the hashes whose bits have not been set yet.
    pending: Vec<u32>,
}

impl KeyFilter {
    const BITS: usize = 1 << 28;
    const MAX_PENDING: usize = 1 << 21;

    fn new() -> KeyFilter {
        KeyFilter { bits: vec![0; KeyFilter::BITS / 8], pending: Vec::new() }
    }

    pub(super) fn insert(&mut self, key: &Key) {
        if self.pending.len() == KeyFilter::MAX_PENDING {
            self.set_pending();
        }
        self.pending.push(key.ring_hash() as u32);
    }

    pub(super) fn may_contain(&mut self, key: &Key) -> bool {
        self.set_pending();
        let (index, mask) = KeyFilter::position(key.ring_hash() as u32);
        self.bits[index] & mask != 0
    }

    fn set_pending(&mut self) {
        for hash in self.pending.drain(..) {
            let (index, mask) = KeyFilter::position(hash);
            self.bits[index] |= mask;
        }
    }

    fn position(hash: u32) -> (usize, u8) {
        let bit = hash as usize % KeyFilter::BITS;
        (bit / 8, 1 << (bit % 8))
    }
}
