//! The Redis protocol (RESP2 and RESP3) for strings, hashes, sorted sets, lists and sets, and scripts on one key.
//! This crate does no I/O.
//!
//! A command passes through four steps: [`Parser`] finds its [`Args`] in the input, [`CommandId`] looks up its name,
//! [`Client::command`] translates it into sloop requests, and [`Format`] or [`Gather`] encodes their results.
//! A write that depends on the type or the contents of its value becomes a program, which the key's proposer passes to
//! a [`ProgramRunner`]. A [`Session`] takes the commands of one connection through these steps, and implements
//! transactions and the commands that need several requests.
//!
//! Arguments, replies and error messages are those of Redis 7.2, including the order in which errors are detected.
//! `docs/redis.md` lists the commands and the differences.

mod reply;
mod error;
mod parser;
mod glob;
mod database;
mod float;
mod random;
mod value;
mod contents;
mod format;
mod strings;
mod collections;
mod hashes;
mod sorted_sets;
mod lists;
mod sets;
mod sort;
mod query;
mod catalog;
mod table;
mod cpu_share;
mod lua_numbers;
mod lua_syntax;
mod lua;
mod scripts;
mod program;
mod client;
mod session;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod program_tests;
#[cfg(test)]
mod script_tests;

pub use catalog::redis_commands;
pub use client::{Client, Command, Credentials, ServerStats, credentials};
pub use contents::{Contents, Row};
pub use cpu_share::Clocks;
pub use database::{Database, Pattern};
pub use error::Error;
pub use format::{Format, Gather};
pub use parser::{Args, MAX_UNAUTHENTICATED_BYTES, Parsed, Parser};
pub use program::ProgramRunner;
pub use query::Query;
pub use reply::{OK, Protocol, put_array};
pub use scripts::ScriptCache;
pub use session::{Attempt, Context, Event, Host, MAX_HELD_BYTES, MAX_STEPS, Next, Session};
pub use strings::Requests;
pub use table::CommandId;
pub use value::ValueType;
