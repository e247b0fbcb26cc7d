//! Runs the data cores of a node: one executor and one store thread for each.
//!
//! A core makes no decisions: [`protocol`](sloop_protocol) does, and [`worker`] carries out the effects. Each core owns
//! its state. Cores exchange messages, and no request takes a lock.
//!
//! Each module below uses only modules above it (`src/cli/tests/tidy.rs` checks this):
//!
//! | Module | Contents |
//! |---|---|
//! | [`io`] | the executor and the file I/O of a core, with io_uring or without |
//! | [`storage`] | the data directory, the files of the write-ahead log, the LSM tree |
//! | [`metrics`] | what a core reports: metrics, how much data it holds, whether it responds |
//! | [`net`] | non-blocking sockets, inbound connections, and outbound links to other nodes |
//! | [`disk`] | threads that read and write the LSM tree |
//! | [`worker`] | one core: its requests, its tasks, its mailbox |
//! | [`node`] | the start of a node: its memory, its data directory, its cores |

#![expect(missing_docs, reason = "only the binary uses this crate, and most of its fields are self-explanatory")]

pub mod clock;
pub mod entropy;
pub mod fair;
pub mod signal;
pub mod io;
pub mod storage;
pub mod metrics;
pub mod net;
pub mod disk;
pub mod worker;
pub mod node;
#[cfg(test)]
mod fixtures;
