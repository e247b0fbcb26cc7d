//! The node's side of a Redis [`Session`]: access control, metrics, and what the connections of all workers share.

#![expect(clippy::disallowed_types, reason = "a script that one worker has loaded must be known to the others at once")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use sloop_replication::io::tenant::Tenant;
use sloop_resp::{Credentials, Event, Host, ScriptCache, ServerStats, Session};
use sloop_wire::message::{Request, ServerError};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, WallTime};

use super::audit::log_bulk_delete;
use super::auth::{Access, Authenticator, Permission, TokenHash};
use crate::metrics::worker::WorkerMetrics;

/// The script cache of each tenant. No tenant can see, evict or flush the scripts of another.
static SCRIPTS: Mutex<BTreeMap<Tenant, ScriptCache>> = Mutex::new(BTreeMap::new());

/// The counters of INFO.
static CLIENTS: AtomicU64 = AtomicU64::new(0);
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
static COMMANDS: AtomicU64 = AtomicU64::new(0);

/// What a Redis connection needs to know about its worker.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub now: Instant,
    pub cluster_time: WallTime,
    pub ring: Ring,
    pub metrics: &'a WorkerMetrics,
    /// The resident memory of the node.
    pub memory_bytes: u64,
    /// Whether the tenant's buffered input exceeds its share of memory.
    pub is_throttled: bool,
    /// Whether the tenant has more requests in flight than the worker needs to stay busy.
    pub is_congested: bool,
    /// Whether the cluster version has lists and sets.
    pub has_lists: bool,
}

/// The protocol state of a Redis connection.
#[derive(Debug)]
pub struct Redis {
    pub(super) session: RefCell<Session>,
    peer: SocketAddr,
    /// The last valid token that the client has presented.
    token: Cell<TokenHash>,
    /// The valid access tokens, for AUTH and HELLO.
    authenticator: RefCell<Option<Authenticator>>,
    /// The commands that are not in [`COMMANDS`] yet.
    commands: Cell<u64>,
}

impl Redis {
    /// Creates the state for a client that has presented `token`. `id` is what CLIENT ID reports.
    pub(super) fn new(id: u64, peer: SocketAddr, token: TokenHash) -> Redis {
        CLIENTS.fetch_add(1, Relaxed);
        CONNECTIONS.fetch_add(1, Relaxed);
        let session = Session::new(id, crate::entropy::random_u64()).into();
        Redis { session, peer, token: token.into(), authenticator: RefCell::default(), commands: Cell::default() }
    }

    /// Adopts the valid access tokens, and returns the token that the client has presented last.
    pub(super) fn set_authenticator(&self, authenticator: &Authenticator) -> TokenHash {
        self.authenticator.replace(Some(authenticator.clone()));
        self.token.get()
    }

    /// Returns the host for a call of the session. `access` is `None` if the client's token has been revoked.
    #[inline]
    pub(super) fn host<'a>(&'a self, worker: Context<'a>, access: Option<&'a Access>) -> WorkerHost<'a> {
        WorkerHost { redis: self, worker, access, granted: Cell::default() }
    }

    /// Calls [`Session::sweep`], and publishes the number of commands.
    pub(super) fn sweep(&self, now: Instant) -> bool {
        self.flush_commands();
        self.session.borrow_mut().sweep(now)
    }

    fn flush_commands(&self) {
        COMMANDS.fetch_add(self.commands.take(), Relaxed);
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.flush_commands();
        CLIENTS.fetch_sub(1, Relaxed);
    }
}

/// Serves a session on behalf of its worker.
pub(super) struct WorkerHost<'a> {
    redis: &'a Redis,
    worker: Context<'a>,
    access: Option<&'a Access>,
    granted: Cell<Option<Arc<Access>>>,
}

impl WorkerHost<'_> {
    #[inline]
    pub(super) fn context(&self) -> sloop_resp::Context<'_> {
        let Context { now, cluster_time, ring, is_throttled, is_congested, has_lists, .. } = self.worker;
        sloop_resp::Context { now, cluster_time, ring, is_throttled, is_congested, has_lists, host: self }
    }

    /// Returns the authorization of a token that the client has just presented. The connection must adopt it.
    pub(super) fn into_granted(self) -> Option<Arc<Access>> {
        self.granted.into_inner()
    }
}

impl Host for WorkerHost<'_> {
    fn requires_password(&self) -> bool {
        !self.redis.authenticator.borrow().as_ref().is_some_and(Authenticator::is_open)
    }

    fn authenticate(&self, Credentials { user, password }: Credentials) -> bool {
        let token = TokenHash::of(password);
        let authenticator = self.redis.authenticator.borrow();
        let Some(Ok(access)) = authenticator.as_ref().map(|tokens| tokens.authenticate_user(user, &token)) else {
            self.worker.metrics.redis.log_wrong_password(self.redis.peer);
            return false;
        };
        self.redis.token.set(token);
        self.granted.set(Some(access));
        true
    }

    fn authorize(&self, requests: &mut dyn Iterator<Item = Request>) -> Result<(), ServerError> {
        // The worker checks each request again when it starts, which covers a revoked token.
        if let Some(access) = self.access.filter(|access| !access.is_unrestricted()) {
            for request in requests {
                access.check(&request)?;
            }
        }
        Ok(())
    }

    fn authorize_scripts(&self) -> Result<(), ServerError> {
        self.access.ok_or(ServerError::Unauthorized)?.require(Permission::Script)
    }

    fn tenant(&self) -> u64 {
        self.access.map_or(Tenant::UNAUTHENTICATED, Access::tenant).0
    }

    fn with_scripts(&self, access: &mut dyn FnMut(&mut ScriptCache)) {
        access(SCRIPTS.lock().unwrap_or_else(PoisonError::into_inner).entry(Tenant(self.tenant())).or_default());
    }

    fn stats(&self) -> ServerStats {
        self.redis.flush_commands();
        let [clients, connections, commands] = [&CLIENTS, &CONNECTIONS, &COMMANDS].map(|total| total.load(Relaxed));
        ServerStats { memory_bytes: self.worker.memory_bytes, clients, connections, commands }
    }

    fn record(&self, event: Event) {
        let metrics = self.worker.metrics;
        match event {
            Event::Command(id) => {
                metrics.redis.record_command(id);
                self.redis.commands.update(|commands| commands + 1);
            }
            Event::Rejection(command, error) => metrics.redis.record_rejection(command, error),
            Event::Refusal(cause) => _ = metrics.record_refusal(cause),
            Event::MalformedInput => metrics.malformed_frames.increment(1),
            Event::Flush(id, scope) => log_bulk_delete(id.name(), scope, self.access, self.redis.peer),
        }
    }
}
