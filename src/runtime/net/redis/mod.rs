//! The state of a Redis connection, which translates its commands into client requests.
//!
//! ```text
//!   input ─▶ command ─▶ steps ─▶ pipeline ─▶ requests ─▶ worker
//!                                   │ ◀───── outcomes ─────┘
//!                                   └─▶ replies, in the order of the commands
//! ```
//! The worker pulls requests from a [`Session`] one at a time, as it reads the frames of a binary connection, so the
//! same quotas, memory limits and ACL checks apply. A Redis client does not retry, so the session retries the requests
//! that the node has shed. It does not retry one that has run: the Paxos router has done that. Consecutive commands on
//! one key share a request.

mod groups;
mod listing;
mod pipeline;
mod rename;
mod session;
mod shared;
mod steps;
#[cfg(test)]
mod tests;
mod transaction;
mod watch;

pub use self::session::{Context, Next, Session};
pub use self::steps::{Attempt, MAX_HELD_BYTES};
