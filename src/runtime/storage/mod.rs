//! The files behind [`sloop_store`]: the data directory, the segments of the write-ahead log, and the LSM tree.

pub mod data_dir;
pub mod wal_writer;
pub mod lsm;
