//! The Redis protocol (RESP2 and RESP3) for strings with expiry. This crate does no I/O.
//!
//! A command passes through four steps: [`Parser`] finds its [`Args`] in the input, [`CommandId`] looks up its name,
//! [`Client::command`] translates it into sloop requests, and [`Format`] or [`Gather`] encodes their results.
//!
//! Arguments, replies and error messages are those of Redis 7.2, including the order in which errors are detected.
//! `docs/redis.md` lists the commands and the differences.

mod reply;
mod error;
mod parser;
mod glob;
mod database;
mod format;
mod strings;
mod table;
mod client;
#[cfg(test)]
mod tests;

pub use client::{Client, Command, Credentials, credentials};
pub use database::{Database, Pattern, put_keys, put_scan};
pub use error::Error;
pub use format::{Format, Gather};
pub use parser::{Args, MAX_UNAUTHENTICATED_BYTES, Parsed, Parser};
pub use reply::{OK, Protocol, QUEUED, put_array, put_integer};
pub use strings::Requests;
pub use table::CommandId;
