//! Connection limits and fairness for one port (docs/reference/limits.md).
//!
//! A full pool evicts an old, idle connection instead of rejecting the new one, so that stalled connections cannot
//! keep out health checks or clients. The pool also assigns connections to the front-end threads in turn, and divides
//! each thread's CPU time between tenants (`time_slice.rs`). The requests of an authenticated connection do not take
//! the pool's lock.

#![expect(clippy::disallowed_types, reason = "the front-end threads share the limits of a port")]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sloop_replication::io::tenant::Tenant;
use sloop_runtime::fair::FairShare;
use sloop_wire::message::ServerError;
use tokio::net::TcpStream;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{Instant, sleep};

use super::frontend::Frontend;
use super::time_slice::{Slice, run_in_slices};

/// Maximum number of connections at [`Stage::Buffered`]. Each has 16 KiB of buffers, or up to 100 KiB with TLS.
const MAX_BUFFERED: usize = 256;

/// Maximum number of connections at [`Stage::LargeHead`]. This is less than the share of the HTTP server's large-head
/// permits that unauthenticated connections get, so stalled ones cannot hold that whole share.
const MAX_LARGE_HEAD: usize = 24;

/// Minimum average interval between evictions from a full pool. At this rate, a full listen backlog still drains within
/// half a second.
const EVICTION_INTERVAL: Duration = Duration::from_micros(100);

/// How often a pool that is full or shutting down checks its connections.
const POLL_PERIOD: Duration = Duration::from_millis(1);

/// Maximum number of evicted connections that their threads have not closed yet. Each still has a file descriptor.
const MAX_CLOSING: usize = 8;

/// Number of connections accepted in a row before the thread serves the open ones. Accepting has to outpace TLS
/// handshakes, or health checks would wait behind TLS clients in the listen backlog.
const ACCEPT_BATCH: usize = 8;

/// The limits of one port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolLimits {
    /// File descriptors for all connections, including those that have been handed to a worker.
    pub(crate) descriptors: usize,
    /// Maximum number of unauthenticated connections.
    pub(crate) unauthenticated: usize,
    /// Maximum number of authenticated connections that stay in the pool.
    pub authenticated: usize,
    /// How long a connection that has sent a complete first message is safe from eviction by new ones.
    pub(crate) grace: Duration,
}

/// The progress of an unauthenticated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The connection's thread has not looked at it yet.
    Accepted,
    /// The connection's first message is incomplete or was rejected. It has no buffers.
    Waiting,
    /// The connection has sent a complete ClientHello and is waiting for the node to start the handshake. It has no
    /// buffers.
    Queued,
    /// The connection is in a TLS handshake, or is proving that it knows the cluster secret.
    Handshaking,
    /// The connection sends HTTP requests without a valid access token, such as health checks, or has sent a lot of
    /// input over TLS.
    Buffered,
    /// The connection is sending an HTTP request head that needs a larger buffer.
    LargeHead,
}

/// A group of connections that share a time slice and can evict each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    Unauthenticated(Stage),
    Authenticated(Tenant),
}

/// The connections of one port, or of several that share their limits. Clones refer to the same pool.
#[derive(Clone)]
pub struct Pool {
    pub(crate) frontend: Frontend,
    state: Arc<Mutex<PoolState>>,
}

struct PoolState {
    limits: PoolLimits,
    next_id: usize,
    entries: BTreeMap<usize, Entry>,
    /// The connections of each class, in the order of [`Entry::changed_at`].
    classes: BTreeMap<Class, BTreeSet<(Instant, usize)>>,
    /// Number of connections that have been evicted, but still have a ticket.
    closing: usize,
    authenticated: FairShare,
    /// The time slices, by thread and class.
    slices: BTreeMap<(usize, Class), Slice>,
}

struct Entry {
    class: Class,
    /// When the connection last changed its class or, if it is unauthenticated, started a request.
    changed_at: Instant,
    activity: Arc<Mutex<Activity>>,
    task: Option<AbortHandle>,
}

/// The state that a connection needs for each request. It may be locked while the pool is, but not the other way round.
struct Activity {
    /// A copy of [`Entry::class`].
    class: Class,
    slice: Slice,
    /// Number of requests in progress.
    requests: usize,
    /// When the last request finished, or else when the connection was accepted.
    idle_since: Instant,
}

/// A connection's entry in the pool. Dropping it removes the entry.
pub(crate) struct Ticket {
    pool: Arc<Mutex<PoolState>>,
    id: usize,
    /// Index of the connection's front-end thread.
    thread: usize,
    activity: Arc<Mutex<Activity>>,
}

/// A guard that marks a request as in progress.
pub(crate) struct InProgress(Arc<Ticket>);

impl Pool {
    pub(crate) fn new(limits: PoolLimits, frontend: Frontend) -> Pool {
        let state = PoolState {
            limits,
            next_id: 0,
            entries: BTreeMap::new(),
            classes: BTreeMap::new(),
            closing: 0,
            authenticated: FairShare::new(limits.authenticated),
            slices: BTreeMap::new(),
        };
        Pool { frontend, state: Arc::new(state.into()) }
    }

    /// Waits until no request is in progress.
    pub async fn wait_for_requests(&self) {
        while self.lock().entries.values().any(|entry| lock(&entry.activity).requests > 0) {
            sleep(POLL_PERIOD).await;
        }
    }

    /// Waits until there is room for another connection, and returns whether one was evicted to make room. New clients
    /// wait in the listen backlog meanwhile. `worker_connections` returns the number of the port's connections that
    /// have been handed to a worker.
    pub(crate) async fn wait_for_capacity(&self, worker_connections: impl Fn() -> usize) -> bool {
        let has_evicted = loop {
            if let Some(has_evicted) = self.lock().try_free_capacity(worker_connections()) {
                break has_evicted;
            }
            sleep(POLL_PERIOD).await;
        };
        // Yield, so that an evicted task closes its socket and open connections make progress.
        if has_evicted || self.lock().next_id.is_multiple_of(ACCEPT_BATCH) {
            yield_now().await;
        }
        has_evicted
    }

    /// Adds a connection, and spawns the task that serves it on the next thread. Eviction aborts the task.
    pub(crate) fn spawn<F>(&self, serve: impl FnOnce(Arc<Ticket>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let ticket = Arc::new(self.add());
        let (id, thread) = (ticket.id, self.frontend.thread(ticket.thread));
        let connection = Box::pin(serve(Arc::clone(&ticket)));
        let task = thread.spawn(async move {
            if ticket.class() == Class::Unauthenticated(Stage::Accepted) {
                ticket.set_stage(Stage::Waiting);
            }
            run_in_slices(|| ticket.slice(), connection).await;
        });
        match self.lock().entries.get_mut(&id) {
            Some(entry) => entry.task = Some(task.abort_handle()),
            // The connection has already ended, or another thread has evicted it.
            None => task.abort(),
        }
    }

    fn add(&self) -> Ticket {
        let mut state = self.lock();
        state.next_id += 1;
        let id = state.next_id;
        let thread = id % self.frontend.thread_count();
        let class = Class::Unauthenticated(Stage::Accepted);
        let now = Instant::now();
        let slice = state.slice(thread, class);
        let activity = Arc::new(Mutex::new(Activity { class, slice, requests: 0, idle_since: now }));
        state.insert(id, Entry { class, changed_at: now, activity: Arc::clone(&activity), task: None });
        Ticket { pool: Arc::clone(&self.state), id, thread, activity }
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        lock(&self.state)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PoolState {
    fn insert(&mut self, id: usize, entry: Entry) {
        if let Class::Authenticated(tenant) = entry.class {
            self.authenticated.charge(tenant, 1);
        }
        self.classes.entry(entry.class).or_default().insert((entry.changed_at, id));
        self.entries.insert(id, entry);
    }

    fn remove(&mut self, id: usize) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        if let Class::Authenticated(tenant) = entry.class {
            self.authenticated.release(tenant, 1);
        }
        if let Some(connections) = self.classes.get_mut(&entry.class) {
            connections.remove(&(entry.changed_at, id));
        }
        Some(entry)
    }

    /// Makes a connection the newest of a class, unless it has been evicted.
    fn set_class(&mut self, ticket: &Ticket, class: Class) {
        let Some(entry) = self.remove(ticket.id) else { return };
        self.insert(ticket.id, Entry { class, changed_at: Instant::now(), ..entry });
        let mut activity = lock(&ticket.activity);
        activity.class = class;
        activity.slice = self.slice(ticket.thread, class);
    }

    fn slice(&mut self, thread: usize, class: Class) -> Slice {
        Arc::clone(self.slices.entry((thread, class)).or_default())
    }

    fn count(&self, class: Class) -> usize {
        self.classes.get(&class).map_or(0, BTreeSet::len)
    }

    fn evict(&mut self, id: usize) {
        let Some(Entry { class, task, .. }) = self.remove(id) else { return };
        tracing::debug!(?class, "closed the oldest idle connection to make room for a new one");
        self.closing += 1;
        if let Some(task) = task {
            task.abort();
        }
    }

    /// Evicts the oldest connection of a class, unless it is younger than `min_age`. Returns whether one was evicted.
    fn evict_oldest(&mut self, class: Class, min_age: Duration) -> bool {
        let Some(&(changed_at, id)) = self.classes.get(&class).and_then(BTreeSet::first) else { return false };
        if changed_at.elapsed() < min_age {
            return false;
        }
        self.evict(id);
        true
    }

    /// Tries to make room for a new connection. Returns whether that took an eviction, or `None` if there is no room
    /// yet.
    fn try_free_capacity(&mut self, worker_connections: usize) -> Option<bool> {
        if self.closing >= MAX_CLOSING {
            return None;
        }
        let classes =
            [Stage::LargeHead, Stage::Buffered, Stage::Handshaking, Stage::Queued, Stage::Accepted, Stage::Waiting]
                .map(Class::Unauthenticated);
        let count: usize = classes.iter().map(|class| self.count(*class)).sum();
        let has_descriptor = self.entries.len() + worker_connections < self.limits.descriptors;
        if count == 0 || (count < self.limits.unauthenticated && has_descriptor) {
            return Some(false);
        }
        // Evict from the fullest stage, so that a flood of connections that stall at one stage does not displace those
        // at another.
        let largest = classes.into_iter().max_by_key(|class| self.count(*class))?;
        if matches!(largest, Class::Unauthenticated(Stage::Accepted | Stage::Queued)) {
            // These connections are not stalled. They are waiting for this node.
            return None;
        }
        let mut min_age = EVICTION_INTERVAL * u32::try_from(count).unwrap_or(u32::MAX);
        if largest != Class::Unauthenticated(Stage::Waiting) {
            min_age = min_age.max(self.limits.grace);
        }
        self.evict_oldest(largest, min_age).then_some(true)
    }

    /// Makes room for `tenant` by evicting the longest-idle connection of the tenant with the most connections,
    /// provided that it has at least as many as `tenant`.
    fn evict_for_tenant(&mut self, tenant: Tenant) -> bool {
        let own_usage = self.authenticated.usage(tenant);
        let candidates = self.entries.iter().filter_map(|(id, entry)| {
            let Class::Authenticated(other) = entry.class else { return None };
            let usage = self.authenticated.usage(other);
            let activity = lock(&entry.activity);
            (usage >= own_usage && activity.requests == 0).then_some((Reverse(usage), activity.idle_since, *id))
        });
        let Some((_, _, id)) = candidates.min() else { return false };
        self.evict(id);
        true
    }
}

impl Ticket {
    /// Moves the connection's socket from the first thread, which has accepted it, to the connection's own thread. Must
    /// be called in the connection's task.
    pub(crate) fn take_over(&self, socket: TcpStream) -> io::Result<TcpStream> {
        if self.thread == 0 { Ok(socket) } else { TcpStream::from_std(socket.into_std()?) }
    }

    /// Moves an unauthenticated connection to another stage. If that stage is full, evicts its oldest connection and
    /// returns true. A connection never releases its buffers, so one that has them cannot return to an earlier stage.
    pub(crate) fn set_stage(&self, stage: Stage) -> bool {
        let mut state = lock(&self.pool);
        let class = Class::Unauthenticated(stage);
        let Some(&Entry { class: Class::Unauthenticated(current), .. }) = state.entries.get(&self.id) else {
            return false;
        };
        if current >= Stage::Buffered && current >= stage {
            return false;
        }
        let max_count = match stage {
            Stage::Accepted | Stage::Waiting | Stage::Queued | Stage::Handshaking => usize::MAX,
            Stage::Buffered => MAX_BUFFERED,
            Stage::LargeHead => MAX_LARGE_HEAD,
        };
        let has_evicted = state.count(class) >= max_count && state.evict_oldest(class, Duration::ZERO);
        state.set_class(self, class);
        has_evicted
    }

    /// Waits for the connection's turn to start a TLS handshake. The key exchange is its most expensive step,
    /// so it has its own queue, which delays neither plaintext connections nor handshakes that have started.
    pub(crate) async fn start_handshake(&self) {
        self.set_stage(Stage::Queued);
        // The next poll runs in the time slice of the new stage.
        yield_now().await;
        self.set_stage(Stage::Handshaking);
    }

    /// Returns the callback that a TLS session calls when its input becomes large. It moves the connection to
    /// [`Stage::Buffered`].
    pub(crate) fn on_large_input(self: &Arc<Self>) -> impl FnOnce() + Send + Sync + use<> {
        // The TLS session may outlive the connection's entry in the pool.
        let ticket = Arc::downgrade(self);
        move || {
            if let Some(ticket) = ticket.upgrade() {
                ticket.set_stage(Stage::Buffered);
            }
        }
    }

    /// Charges the connection to a tenant from now on.
    ///
    /// # Errors
    /// [`ServerError::TooManyConnections`] if the tenant has used up its share and no idle connection can be evicted.
    pub(crate) fn authenticate(&self, tenant: Tenant) -> Result<(), ServerError> {
        if self.tenant() == tenant {
            return Ok(());
        }
        let mut state = lock(&self.pool);
        if !state.authenticated.admits(tenant, 1) && !state.evict_for_tenant(tenant) {
            let open = u32::try_from(state.authenticated.usage(tenant)).unwrap_or(u32::MAX);
            return Err(ServerError::TooManyConnections { open, max: open });
        }
        state.set_class(self, Class::Authenticated(tenant));
        Ok(())
    }

    /// Returns the tenant that the connection is charged to.
    pub(crate) fn tenant(&self) -> Tenant {
        match self.class() {
            Class::Authenticated(tenant) => tenant,
            Class::Unauthenticated(_) => Tenant::UNAUTHENTICATED,
        }
    }

    /// Marks a request as in progress, which protects an authenticated connection from eviction, unless another thread
    /// has just chosen it. To its client, that looks like any idle connection that closes as a request is sent.
    pub(crate) fn start_request(self: &Arc<Self>) -> InProgress {
        lock(&self.activity).requests += 1;
        if let class @ Class::Unauthenticated(_) = self.class() {
            // Any unauthenticated connection may be evicted, but those in use come last.
            lock(&self.pool).set_class(self, class);
        }
        InProgress(Arc::clone(self))
    }

    /// Returns whether a request is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        lock(&self.activity).requests > 0
    }

    fn class(&self) -> Class {
        lock(&self.activity).class
    }

    fn slice(&self) -> Slice {
        Arc::clone(&lock(&self.activity).slice)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = lock(&self.pool);
        if state.remove(self.id).is_none() {
            state.closing -= 1;
        }
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        let mut activity = lock(&self.0.activity);
        activity.requests -= 1;
        activity.idle_since = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::time_slice::TIME_SLICE;

    fn pool(unauthenticated: usize, authenticated: usize) -> Pool {
        let limits = PoolLimits { descriptors: 1_000, unauthenticated, authenticated, grace: Duration::ZERO };
        Pool::new(limits, Frontend::current())
    }

    /// Adds a connection that does nothing.
    fn connect(pool: &Pool) -> Arc<Ticket> {
        let mut added = None;
        pool.spawn(|ticket| {
            added = Some(ticket);
            pending()
        });
        added.unwrap()
    }

    fn is_open(ticket: &Ticket) -> bool {
        lock(&ticket.pool).entries.contains_key(&ticket.id)
    }

    #[tokio::test]
    async fn idle_flood_does_not_evict_handshakes() {
        let pool = pool(4, 0);
        let handshake = connect(&pool);
        handshake.set_stage(Stage::Handshaking);
        let mut idle = vec![];
        for _ in 0..10 {
            pool.wait_for_capacity(|| 0).await;
            idle.push(connect(&pool));
        }
        assert!(is_open(&handshake));
        assert_eq!(idle.iter().position(|ticket| is_open(ticket)), Some(7), "the newest three remain");
    }

    #[tokio::test]
    async fn oversized_handshakes_displace_only_each_other() {
        let pool = pool(1_000, 1);
        let ordinary = connect(&pool);
        let authenticated = connect(&pool);
        ordinary.set_stage(Stage::Handshaking);
        authenticated.authenticate(Tenant::SOLE).unwrap();
        authenticated.on_large_input()();
        let oversized: Vec<Arc<Ticket>> = (0..MAX_BUFFERED + 2).map(|_| connect(&pool)).collect();
        for ticket in &oversized {
            ticket.on_large_input()();
            ticket.set_stage(Stage::Waiting);
        }
        assert!(is_open(&ordinary) && is_open(&authenticated));
        assert_eq!(oversized.iter().position(|ticket| is_open(ticket)), Some(2));
    }

    #[tokio::test]
    async fn full_tenant_evicts_only_from_larger_tenants() {
        let pool = pool(100, 16);
        let greedy = Tenant::named("greedy");
        let modest = Tenant::named("modest");
        let mut requests = vec![];
        let busy: Vec<Arc<Ticket>> = (0..14).map(|_| connect(&pool)).collect();
        for ticket in &busy {
            ticket.authenticate(greedy).unwrap();
            requests.push(ticket.start_request());
        }
        let idle = connect(&pool);
        idle.authenticate(modest).unwrap();
        assert_eq!(connect(&pool).authenticate(greedy), Err(ServerError::TooManyConnections { open: 14, max: 14 }));

        requests.remove(5);
        connect(&pool).authenticate(modest).unwrap();
        assert!(is_open(&idle) && !is_open(&busy[5]) && is_open(&busy[0]));
    }

    #[tokio::test]
    async fn queued_handshakes_do_not_delay_plaintext() {
        const HANDSHAKES: usize = 200;
        let pool = pool(1_000, 0);
        let (done, order) = flume::unbounded();
        for is_tls in [true; HANDSHAKES].into_iter().chain([false]) {
            let done = done.clone();
            pool.wait_for_capacity(|| 0).await;
            pool.spawn(|ticket| async move {
                if is_tls {
                    ticket.start_handshake().await;
                    let started = Instant::now();
                    while started.elapsed() < TIME_SLICE {}
                }
                done.send(is_tls).unwrap();
            });
        }
        let mut earlier = 0;
        while order.recv_async().await.unwrap() {
            earlier += 1;
        }
        assert!(earlier < HANDSHAKES * 3 / 4, "{earlier} handshakes ran first");
    }

    #[tokio::test]
    async fn full_pool_does_not_evict_queued_handshakes() {
        let pool = pool(1, 0);
        let queued = connect(&pool);
        queued.set_stage(Stage::Queued);
        sleep(EVICTION_INTERVAL).await;
        assert_eq!(pool.lock().try_free_capacity(0), None);

        queued.set_stage(Stage::Handshaking);
        assert!(pool.wait_for_capacity(|| 0).await);
    }

    #[tokio::test]
    async fn full_pool_does_not_evict_connections_before_their_thread_has_run() {
        let pool = pool(1, 0);
        let accepted = pool.add();
        sleep(EVICTION_INTERVAL).await;
        assert_eq!(pool.lock().try_free_capacity(0), None);
        assert!(is_open(&accepted));
    }

    #[tokio::test]
    async fn accepting_waits_for_evicted_connections_to_close() {
        let pool = pool(1_000, 0);
        let mut evicted: Vec<Ticket> = (0..MAX_CLOSING).map(|_| pool.add()).collect();
        for ticket in &evicted {
            pool.lock().evict(ticket.id);
        }
        assert_eq!(pool.lock().try_free_capacity(0), None);

        evicted.pop();
        assert_eq!(pool.lock().try_free_capacity(0), Some(false));
    }

    #[tokio::test]
    async fn authenticated_requests_do_not_lock_the_pool() {
        let pool = pool(1, 1);
        let ticket = Arc::new(pool.add());
        ticket.authenticate(Tenant::SOLE).unwrap();
        let (done, served) = flume::bounded(1);
        let _locked = pool.lock();

        std::thread::Builder::new()
            .spawn(move || {
                let request = ticket.start_request();
                ticket.authenticate(Tenant::SOLE).unwrap();
                drop((ticket.slice(), request));
                done.send(ticket.is_busy()).unwrap();
            })
            .unwrap();

        assert_eq!(served.recv_timeout(Duration::from_secs(60)), Ok(false));
    }

    #[tokio::test]
    async fn connections_take_turns_on_the_threads() {
        let limits = pool(100, 0).lock().limits;
        let pool = Pool::new(limits, Frontend::start(3).unwrap());
        let (done, threads) = flume::unbounded();
        for _ in 0..6 {
            let done = done.clone();
            pool.spawn(|_| async move { done.send(std::thread::current().name().unwrap().to_owned()).unwrap() });
        }
        let mut threads: Vec<String> = threads.iter().take(6).collect();
        threads.sort();
        assert_eq!(threads, [0, 0, 1, 1, 2, 2].map(|index| format!("frontend-{index}")));
    }

    #[tokio::test]
    async fn busy_tenant_does_not_starve_others() {
        let pool = pool(100, 100);
        let (done, order) = flume::unbounded();
        for name in ["greedy"; 50].into_iter().chain(["modest"]) {
            let done = done.clone();
            pool.spawn(|ticket| {
                ticket.authenticate(Tenant::named(name)).unwrap();
                async move {
                    let started = Instant::now();
                    while started.elapsed() < TIME_SLICE {}
                    done.send(name).unwrap();
                }
            });
        }
        let first = [order.recv_async().await.unwrap(), order.recv_async().await.unwrap()];
        assert_eq!(first, ["greedy", "modest"]);
    }
}
