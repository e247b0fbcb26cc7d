//! Locks with a lease and a fencing token, built from conditional writes of a linearizable key.
//! docs/internals/locks.md specifies the writes, which all clients share.

use std::future::pending;
use std::sync::LazyLock;
use std::time::Duration;

use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{ServerError, WriteResult};
use sloop_wire::types::Key;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::client::Client;
use super::error::{Error, Result};
use super::lease_clock::LeaseTime;
use super::operation::Operation;
use super::writers::Writer;

/// The shortest lease. A shorter one would not survive an ordinary fsync.
const MIN_TTL: Duration = Duration::from_millis(100);

/// Delay before a lock's request is repeated, if it has failed or could not wait at the node.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a cancelled wait may take to leave the queue. After that, the attempt continues in the background.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A revision that no key has.
const NO_REVISION: u64 = u64::MAX;

/// The name of this machine, which tells an operator who holds a lock.
static HOST: LazyLock<String> = LazyLock::new(|| {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::env::var("HOSTNAME"));
    name.as_deref().unwrap_or("unknown").trim().to_owned()
});

/// A lock that this client has acquired with [`Client::lock`]. A background task renews its lease.
///
/// Dropping the lock releases it in the background. If the runtime shuts down first, others have to wait until the
/// lease expires, so prefer [`Lock::release`].
#[derive(Debug)]
#[must_use = "a lock is released when it is dropped"]
pub struct Lock {
    key: Key,
    token: u64,
    /// The time until which the lease is certain to last. It never changes once it has passed.
    held_until: watch::Receiver<LeaseTime>,
    /// Dropping this makes the task release the lock.
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<()>>,
}

impl Client {
    /// Acquires the lock that a linearizable key represents, and waits for as long as others hold it. Waiters acquire
    /// it in order, except that they join the queue again after a failover and once per minute. Dropping the future
    /// leaves the queue.
    ///
    /// `ttl` is the length of the lease, at least 100 ms: how long the lock stays taken if this process dies. To
    /// survive the failure of a node, it should be 3 s or more.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// # async fn write_report(_token: u64) {}
    /// let lock = client.lock("=report", Duration::from_secs(10)).await?;
    /// tokio::select! {
    ///     () = write_report(lock.token()) => {}
    ///     () = lock.lost() => {}
    /// }
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ServerError::WrongKeyKind`] if the key does not start with `=`, [`ServerError::Malformed`] if `ttl` is out of
    /// range, and the errors of an [`Operation`] that are not [transient](Error::is_transient): the wait outlasts an
    /// outage.
    pub async fn lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock> {
        Ok(self.lock_until(key, ttl, pending()).await?.expect("the wait is never cancelled"))
    }

    /// Works like [`Client::lock`], but returns `None` at once if the lock is taken.
    ///
    /// # Errors
    /// As for [`Client::lock`], and also the transient errors.
    pub async fn try_lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>> {
        Holder::new(self, Key::new(key)?, ttl)?.start(false, pending()).await
    }

    /// Works like [`Client::lock`], but leaves the queue and returns `None` if `cancel` completes first. For a timeout,
    /// pass [`tokio::time::sleep`].
    ///
    /// # Errors
    /// As for [`Client::lock`]. If `cancel` completes during an outage, the error of the last attempt, or
    /// [`Error::Deadline`] if leaving the queue takes more than 1 s.
    pub async fn lock_until(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Duration,
        cancel: impl Future<Output = ()>,
    ) -> Result<Option<Lock>> {
        Holder::new(self, Key::new(key)?, ttl)?.start(true, cancel).await
    }
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every earlier holder. A process can be paused at any
    /// point for longer than its lease, so the protected resource should reject tokens below the highest it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns whether the lease is certain to be valid. Once it is false, it stays false.
    ///
    /// The lease counts as lost when 80% of its `ttl` has passed, including any suspend, since the last successful
    /// renewal was *sent*, or when a renewal finds that someone else has changed the key.
    pub fn is_held(&self) -> bool {
        let held_until = self.held_until.borrow();
        !held_until.has_passed()
    }

    /// Completes when [`Lock::is_held`] becomes false, even if no node is reachable. Cancel-safe.
    pub async fn lost(&self) {
        let mut changes = self.held_until.clone();
        while self.is_held() {
            let held_until = *changes.borrow_and_update();
            tokio::select! {
                () = held_until.wait() => {}
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Releases the lock. It never releases the lock of another holder.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lease was lost before the release. After any other error, the lock may stay taken
    /// until its lease expires.
    pub async fn release(self) -> Result<()> {
        let was_held = self.is_held();
        drop(self.stop);
        let released = join(self.task).await;
        if was_held { released } else { Err(Error::LockLost { key: self.key }) }
    }
}

async fn join(task: JoinHandle<Result<()>>) -> Result<()> {
    task.await.unwrap_or_else(|_| Err(Error::disconnected(true)))
}

/// The state of the task that acquires, renews and releases a lock.
struct Holder {
    client: Client,
    key: Key,
    ttl: Duration,
    /// Sends all writes, so that one with an unknown outcome cannot apply after a later one.
    writer: Writer,
    /// The key's value while this holder has the lock. It is unique to one attempt to acquire it.
    value: String,
    /// The key's last known revision with that value. `None` if the key cannot have the value, and [`NO_REVISION`] if
    /// the outcome of the attempt is unknown.
    revision: Option<u64>,
    /// When the write that started the current lease was sent.
    leased_at: LeaseTime,
    /// The error that keeps this waiter from the lock, unless another holder does.
    outage: Option<Error>,
}

impl Holder {
    fn new(client: &Client, key: Key, ttl: Duration) -> Result<Holder> {
        if !key.is_linearizable() {
            let reason = format!("a lock needs a linearizable key, but {key} does not start with \"=\"");
            return Err(ServerError::WrongKeyKind { reason }.into());
        }
        if ttl < MIN_TTL {
            let reason = format!("the time to live of a lock must be at least {MIN_TTL:?}, not {ttl:?}");
            return Err(ServerError::Malformed { reason }.into());
        }
        let writer = client.shared.writers.take(&key);
        Ok(Holder {
            client: client.clone(),
            key,
            ttl,
            writer,
            value: String::new(),
            revision: None,
            leased_at: LeaseTime::now(),
            outage: None,
        })
    }

    /// Spawns the task, and waits until it has the lock or has given up. The task cleans up even if this is cancelled.
    async fn start(mut self, waits: bool, cancel: impl Future<Output = ()>) -> Result<Option<Lock>> {
        let key = self.key.clone();
        let (stop, stopped) = oneshot::channel();
        let (report, acquired) = oneshot::channel();
        let (lease, held_until) = watch::channel(LeaseTime::now());
        let task = tokio::spawn(async move {
            let hold = async {
                let token = self.acquire(waits).await;
                let is_acquired = matches!(token, Ok(Some(_)));
                if is_acquired {
                    lease.send_replace(self.held_until());
                }
                let _ = report.send(token);
                if is_acquired {
                    self.keep(&lease).await;
                }
                // Even if the lease is lost, the application may still be stopping its work.
                pending::<()>().await;
            };
            tokio::select! {
                () = hold => {}
                _ = stopped => {}
            }
            self.release().await?;
            self.outage.map_or(Ok(()), Err)
        });
        tokio::select! {
            biased;
            token = acquired => {
                let token = token.map_err(|_| Error::disconnected(true))??;
                Ok(token.map(|token| Lock { key, token, held_until, stop, task }))
            }
            () = cancel => {
                drop(stop);
                let timed_out = Err(Error::Deadline { waited: WITHDRAWAL_TIMEOUT });
                timeout(WITHDRAWAL_TIMEOUT, join(task)).await.unwrap_or(timed_out).map(|()| None)
            }
        }
    }

    /// Acquires the lock and returns its token, or `None` if it is taken and `waits` is false.
    async fn acquire(&mut self, waits: bool) -> Result<Option<u64>> {
        let client = self.client.clone();
        let mut permit = if waits { client.shared.lock_waiters.try_acquire().ok() } else { None };
        loop {
            match self.attempt(permit.is_some()).await {
                Err(error) if waits && error.is_transient() => {
                    self.outage = Some(error);
                    sleep(RETRY_DELAY).await;
                }
                Ok(None) if waits => {}
                result => {
                    self.outage = None;
                    return result;
                }
            }
            if permit.is_none() {
                permit = timeout(RETRY_DELAY, client.shared.lock_waiters.acquire()).await.into_iter().flatten().next();
            }
        }
    }

    /// Makes one attempt to acquire the lock, and returns its token if it succeeds.
    async fn attempt(&mut self, waits: bool) -> Result<Option<u64>> {
        if self.outage.is_some() {
            // The failed attempt may have taken the lock, and this one would then wait for that lease to expire.
            match self.release().await {
                Ok(()) | Err(Error::LockLost { .. }) => self.revision = None,
                Err(error) => return Err(error),
            }
            if !self.client.get(&self.key).await?.is_absent() {
                self.outage = None;
            }
        }
        let Some(token) = self.put_if_absent(waits).await? else { return Ok(None) };
        // The lease has started at an unknown point of the wait.
        let is_held = !self.renew_at().has_passed() || self.renew().await?;
        Ok(is_held.then_some(token))
    }

    /// Writes a new value if the key has none, and returns its revision.
    async fn put_if_absent(&mut self, waits: bool) -> Result<Option<u64>> {
        let id = self.client.shared.ids.next();
        self.value = format!("host={} pid={} id={}", *HOST, std::process::id(), id.as_bytes().escape_ascii());
        self.revision = Some(NO_REVISION);
        self.leased_at = LeaseTime::now();
        let put = if waits { self.put().if_absent().wait().deadline(MAX_TIMEOUT) } else { self.put().if_absent() };
        self.revision = match put.send_as(&self.writer).await {
            Ok(written) => Some(written.revision()),
            Err(Error::Server(ServerError::PreconditionFailed { .. })) => None,
            Err(error) if error.may_have_written() => match self.read_revision().await {
                Ok(Some(revision)) => Some(revision),
                Ok(None) if waits => {
                    sleep(RETRY_DELAY).await;
                    None
                }
                // A waiter continues after an outage, so it has to see that error.
                Err(outage) if waits => return Err(outage),
                // The error of the read would claim that nothing was written.
                Ok(None) | Err(_) => return Err(error),
            },
            Err(error) => {
                self.revision = None;
                return Err(error);
            }
        };
        Ok(self.revision)
    }

    /// Renews the lease and publishes its end, until it is lost.
    async fn keep(&mut self, lease: &watch::Sender<LeaseTime>) {
        loop {
            self.renew_at().wait().await;
            let renewed = tokio::select! {
                biased;
                () = self.held_until().wait() => Ok(false),
                renewed = self.renew() => renewed,
            };
            let held_until = match renewed {
                Ok(true) => self.held_until(),
                Err(_) if !self.held_until().has_passed() => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                _ => LeaseTime::now(),
            };
            // The clock is read under the channel's lock, so that nobody sees a lost lease come back.
            let is_in_time = lease.send_if_modified(|current| {
                let is_in_time = !current.has_passed();
                if is_in_time {
                    *current = held_until;
                }
                is_in_time
            });
            if !is_in_time || held_until.has_passed() {
                return;
            }
        }
    }

    /// Starts a new lease. Returns false if the key no longer has this holder's value.
    async fn renew(&mut self) -> Result<bool> {
        while let Some(revision) = self.revision {
            let sent_at = LeaseTime::now();
            match self.put().if_revision(revision).send_as(&self.writer).await {
                Ok(written) => {
                    self.revision = Some(written.revision());
                    self.leased_at = sent_at;
                    return Ok(true);
                }
                // An earlier renewal with an unknown outcome may have changed the revision.
                Err(Error::Server(ServerError::PreconditionFailed { .. })) => {
                    self.revision = self.read_revision().await?
                }
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Deletes the key if it has this holder's value, and withdraws an attempt to acquire it that is still under way.
    async fn release(&mut self) -> Result<()> {
        while let Some(revision) = self.revision {
            // The register records the rejection of a retry, and from then on ignores this writer's earlier operations.
            let delete = self.client.delete(&self.key).with_options(|options| options.retry = revision == NO_REVISION);
            self.revision = match delete.if_revision(revision).send_as(&self.writer).await {
                Ok(_) => None,
                Err(Error::Server(ServerError::PreconditionFailed { .. })) => match self.read_revision().await? {
                    // The lease cannot have expired, so another client has changed the key since the last renewal.
                    None if revision != NO_REVISION && !self.held_until().has_passed() => {
                        return Err(Error::LockLost { key: self.key.clone() });
                    }
                    revision => revision,
                },
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }

    /// Reads the key, and returns its revision if it has this holder's value.
    async fn read_revision(&self) -> Result<Option<u64>> {
        let entry = self.client.get(&self.key).await?;
        let is_own = entry.latest().is_some_and(|sibling| sibling.value.as_bytes() == self.value.as_bytes());
        Ok(is_own.then(|| entry.revision()))
    }

    fn put(&self) -> Operation<WriteResult> {
        self.client.put(&self.key, self.value.as_bytes().to_vec()).ttl(self.ttl)
    }

    fn renew_at(&self) -> LeaseTime {
        self.leased_at.after(self.ttl / 4)
    }

    /// Returns when the lease counts as lost. The rest of it allows for clock errors, and for the holder to stop.
    fn held_until(&self) -> LeaseTime {
        self.leased_at.after(self.ttl / 5 * 4)
    }
}
