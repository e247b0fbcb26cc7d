//! The thread-per-core runtime of a node: one worker for each CPU core, with its I/O threads.
//!
//! A worker contains no protocol logic. It passes inputs to its shard of the [protocol](sloop_replication) and performs
//! the resulting effects. Workers share no mutable state and communicate by messages, so no request waits for a lock.
//!
//! Each module below uses only modules above it (`src/cli/tests/tidy.rs` checks this):
//!
//! | Module | Contents |
//! |---|---|
//! | [`io`] | the executor and the file I/O of a worker, with or without io_uring |
//! | [`data_dir`] | the lock and the metadata files of the data directory |
//! | [`wal_writer`] | the files of the write-ahead log (WAL) |
//! | [`metrics`] | Prometheus metrics, node status, hot keys and liveness |
//! | [`net`] | non-blocking sockets, inbound connections, and outbound links to other nodes |
//! | [`disk_threads`] | background threads for LSM reads, flushes, compaction and scrubs |
//! | [`worker`] | the event loop, request routing, admission control and group commit |
//! | [`node`] | startup, crash recovery, the memory budget and graceful shutdown |

#![expect(missing_docs, reason = "only the binary uses this crate, and most of its fields are self-explanatory")]

pub mod clock;
pub mod log_limit;
pub mod tunables;
pub mod entropy;
pub mod fair;
pub mod frontend_thread;
pub mod slow_transfers;
pub mod signal;
pub mod io;
pub mod data_dir;
pub mod wal_writer;
pub mod metrics;
pub mod net;
pub mod disk_threads;
pub mod worker;
pub mod node;
#[cfg(test)]
mod fixtures;
