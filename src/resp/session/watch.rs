//! WATCH, which makes the next transaction a compare-and-set on one key.
//!
//! WATCH asks the key's proposer for its revision. EXEC sends all requests of the transaction as one group, which the
//! proposer applies only if the key still has that revision. Only then do the queued commands run, with the outcomes of
//! the group. The connection's later commands wait for both steps.

use bytes::BytesMut;
use sloop_wire::message::{Outcome, Reply, ServerError};
use sloop_wire::types::Key;

use crate::error::Error;
use crate::reply::OK;

/// What the next transaction of a connection depends on.
#[derive(Debug, Default)]
pub(super) enum Watched {
    #[default]
    Nothing,
    /// A key, and the revision that it must still have.
    Key(Key, u64),
    /// A WATCH has not succeeded, so the transaction must not run. A later WATCH does not change that, because the
    /// client may have read the key in between.
    Failed,
}

impl Watched {
    /// Appends the reply to the WATCH of `key`, and returns the state after it.
    pub(super) fn from_outcome(out: &mut BytesMut, key: &Key, outcome: Outcome) -> Watched {
        if let Ok(Reply::Edit(started)) = outcome {
            out.extend_from_slice(OK);
            return Watched::Key(key.clone(), started.revision);
        }
        Error::from_server(&outcome.err().unwrap_or(ServerError::ResultLost), false).put(out);
        Watched::Failed
    }
}
