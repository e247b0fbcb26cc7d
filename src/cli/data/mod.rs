//! The commands that read and write keys, built on the client library.
//!
//! Standard output carries only the value, so `sloop get KEY > FILE` is byte-exact. Notes, such as that a key has
//! siblings, go to standard error. `--json` prints everything, with the field names of the HTTP API.

mod run;
mod deletion;
mod partitions;
mod manifest;
mod dump_format;
mod dump_reader;
mod read;
mod keys;
mod write;
mod patch;
mod edit;
mod lock;
mod retry;
mod throttle;
mod entries;
mod sizes;
mod dump;
mod cursor_file;
mod mirror;
mod catch_up;
mod changes;
mod key_set;
mod load_key;
mod load;
mod import;
mod backup;

#[cfg(test)]
mod tests;

pub(crate) use self::backup::Backup;
pub(crate) use self::changes::Changes;
pub(crate) use self::dump::Dump;
pub(crate) use self::edit::{Add, Touch};
pub(crate) use self::import::Import;
pub(crate) use self::keys::Keys;
pub(crate) use self::load::Load;
pub(crate) use self::lock::Lock;
pub(crate) use self::patch::Patch;
pub(crate) use self::read::{Get, Siblings};
pub(crate) use self::run::{client_config, explain_connect_error, run, run_write};
pub(crate) use self::sizes::Sizes;
pub(crate) use self::write::{Del, Put};
