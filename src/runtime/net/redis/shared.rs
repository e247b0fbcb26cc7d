//! What the Redis connections of all workers share: the script caches, and the counters of INFO.

#![expect(clippy::disallowed_types, reason = "a script that one worker has loaded must be known to the others at once")]

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};

use sloop_replication::io::tenant::Tenant;
use sloop_resp::{ScriptCache, ServerStats};

static SCRIPTS: Mutex<BTreeMap<Tenant, ScriptCache>> = Mutex::new(BTreeMap::new());
static CLIENTS: AtomicU64 = AtomicU64::new(0);
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
static COMMANDS: AtomicU64 = AtomicU64::new(0);

/// Locks a tenant's script cache. No tenant can see, evict or flush the scripts of another.
pub(super) fn with_scripts<T>(tenant: Tenant, access: impl FnOnce(&mut ScriptCache) -> T) -> T {
    access(SCRIPTS.lock().unwrap_or_else(PoisonError::into_inner).entry(tenant).or_default())
}

/// One connection's contribution to the counters.
#[derive(Debug)]
pub(super) struct Counters {
    /// The commands since the last flush.
    pub(super) commands: u64,
}

impl Counters {
    pub(super) fn new() -> Counters {
        CLIENTS.fetch_add(1, Relaxed);
        CONNECTIONS.fetch_add(1, Relaxed);
        Counters { commands: 0 }
    }

    pub(super) fn flush(&mut self) {
        COMMANDS.fetch_add(std::mem::take(&mut self.commands), Relaxed);
    }

    pub(super) fn totals(&mut self, memory_bytes: u64) -> ServerStats {
        self.flush();
        let [clients, connections, commands] = [&CLIENTS, &CONNECTIONS, &COMMANDS].map(|total| total.load(Relaxed));
        ServerStats { memory_bytes, clients, connections, commands }
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        self.flush();
        CLIENTS.fetch_sub(1, Relaxed);
    }
}
