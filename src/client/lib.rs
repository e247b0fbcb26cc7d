#![doc = include_str!("README.md")]

mod error;
mod config;
// Public only for the load generator, which routes as this client does.
#[doc(hidden)]
pub mod ring;
#[cfg_attr(not(feature = "tls"), path = "transport/plain.rs")]
mod transport;
#[doc(hidden)]
pub mod failover;
#[doc(hidden)]
pub mod reach;
#[expect(clippy::disallowed_types, reason = "shared between threads, and nothing blocks while the lock is held")]
mod clock;
mod connection;
mod routing;
mod pool;
#[expect(clippy::disallowed_types, reason = "shared between threads, and nothing blocks while the lock is held")]
mod writers;
#[expect(clippy::disallowed_types, reason = "shared between threads, and nothing blocks while the lock is held")]
mod hedge;
mod client;
mod nodes;
mod driver;
mod execute;
mod operation;
mod patch;
mod update;
mod runs;
mod batch;
mod scan;
mod changes;
mod inspection;
mod decoded_hash;
mod lease_clock;
mod lock;
#[cfg(test)]
mod tests;

/// Compiles and runs the examples in the manual.
#[cfg(doctest)]
#[doc = include_str!("../../docs/clients/rust.md")]
struct Manual;

pub use sloop_wire::message::{
    Condition, ConditionField, ContextError, EditError, EditResult, NodeInfo, OperationNumber, Precondition,
    QuorumReport, ServerError, Sibling, VersionLimit, WriteMode, WriteResult,
};
#[doc(hidden)]
pub use sloop_wire::message::{Literal, VersionInfo, VersionList};
pub use sloop_wire::pager::{Cursor, CursorError};
pub use sloop_wire::quorum::LOCAL_QUORUM;
pub use sloop_wire::request::RequestTooLarge;
#[doc(hidden)]
pub use sloop_wire::types::CoreId;
pub use sloop_wire::types::{ClusterId, Dot, Key, LengthError, OperationId, Value, WallTime};

pub use self::changes::{ChangePage, Changes};
pub use self::client::Client;
#[doc(hidden)]
pub use self::client::ReplicaState;
pub use self::config::{ClientConfig, IntoAddrs};
pub use self::error::{Error, Result};
pub use self::lock::Lock;
pub use self::operation::{Entry, Operation, Written};
pub use self::patch::Patch;
pub use self::scan::Listing;
pub use self::update::{Change, Mergeable};
