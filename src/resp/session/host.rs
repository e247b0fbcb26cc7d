//! What a session needs from the node that runs it.

use sloop_wire::message::{EditError, Refusal, Request, ServerError};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, WallTime};

use crate::client::{Credentials, ServerStats};
use crate::error::Error;
use crate::scripts::ScriptCache;
use crate::table::{CommandId, Kind};
use crate::value::ValueType;

/// The state of the node during one call of a session.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The monotonic time.
    pub now: Instant,
    /// The time by which values expire.
    pub cluster_time: WallTime,
    /// The partitions of the cluster.
    pub ring: Ring,
    /// Whether the tenant's buffered input exceeds its share of memory.
    pub is_throttled: bool,
    /// Whether the tenant has more requests in flight than the node needs to stay busy.
    pub is_congested: bool,
    /// Whether the cluster version has lists and sets.
    pub has_lists: bool,
    /// The node's services for this connection.
    pub host: &'a dyn Host,
}

/// Access control, metrics and the state that connections share, as one connection sees them.
pub trait Host {
    /// Returns whether clients need a password.
    fn requires_password(&self) -> bool;

    /// Checks credentials. If they are valid, returns true, and their permissions apply from the next command on.
    fn authenticate(&self, credentials: Credentials) -> bool;

    /// Checks that the client may send all of these requests.
    ///
    /// # Errors
    /// The reason why the first forbidden request is denied.
    fn authorize(&self, requests: &mut dyn Iterator<Item = Request>) -> Result<(), ServerError>;

    /// Checks that the client may run and manage scripts.
    ///
    /// # Errors
    /// The reason why it may not.
    fn authorize_scripts(&self) -> Result<(), ServerError>;

    /// Returns the [tenant](sloop_wire::message::Program::tenant) that the client's programs are charged to.
    fn tenant(&self) -> u64;

    /// Calls `access` once, with the script cache of the client's tenant.
    fn with_scripts(&self, access: &mut dyn FnMut(&mut ScriptCache));

    /// Returns the figures that INFO shows.
    fn stats(&self) -> ServerStats;

    /// Counts or logs an event.
    fn record(&self, event: Event);
}

/// Something that the node counts or logs.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A supported command starts.
    Command(CommandId),
    /// The command with this [label](CommandId::label) is unknown, unsupported or over a limit.
    Rejection(&'static str, &'a Error),
    /// A command has failed for lack of memory.
    Refusal(Refusal),
    /// The input is not a command.
    MalformedInput,
    /// A command starts to delete all keys of the databases that the text names.
    Flush(CommandId, &'a str),
}

impl Context<'_> {
    /// Checks all requests of a command before any of them starts, because a client takes NOPERM to mean that none has.
    pub(super) fn authorize(&self, mut requests: impl Iterator<Item = Request>) -> Result<(), Error> {
        self.host.authorize(&mut requests).map_err(|error| Error::from_server(&error, false))
    }

    /// Rejects a command on a list or set during an upgrade, since its proposer may take it for a syntax error.
    #[inline]
    pub(super) fn check_version(&self, id: CommandId) -> Result<(), Error> {
        match id.kind() {
            Kind::Query(ValueType::List | ValueType::Set) | Kind::Rewrite(ValueType::List | ValueType::Set)
                if !self.has_lists =>
            {
                Err(Error::unsupported(EditError::TooManyFields))
            }
            _ => Ok(()),
        }
    }

    /// Counts a refusal, and returns its error.
    pub(super) fn refuse(&self, cause: Refusal) -> ServerError {
        self.host.record(Event::Refusal(cause));
        ServerError::overloaded(cause)
    }

    /// Returns the result of `access` for the script cache of the client's tenant.
    pub(super) fn with_scripts<T>(&self, mut access: impl FnMut(&mut ScriptCache) -> T) -> T {
        let mut result = None;
        self.host.with_scripts(&mut |scripts| result = Some(access(scripts)));
        result.expect("the host provides a cache")
    }
}
