//! The files behind [`sloop_store`]: the data directory, the WAL segments, and the LSM tree.

pub mod data_dir;
pub mod wal_writer;
pub mod lsm;
