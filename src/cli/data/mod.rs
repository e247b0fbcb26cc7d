//! The commands that read and write keys. They use the client library.
//!
//! Standard output has exactly the value, so `sloop get KEY > FILE` is exact. Notes for people go to standard error,
//! above all that a key has several values. `--json` prints everything, with the field names of the HTTP API.

mod run;
mod dump_format;
mod read;
mod keys;
mod write;
mod retry;
mod entries;
mod dump;
mod load;
mod backup;

#[cfg(test)]
mod tests;

pub(crate) use self::backup::Backup;
pub(crate) use self::dump::Dump;
pub(crate) use self::keys::Keys;
pub(crate) use self::load::Load;
pub(crate) use self::read::{Get, Siblings};
pub(crate) use self::run::run;
pub(crate) use self::write::{Del, Put};
