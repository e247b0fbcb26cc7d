//! Counts the commands of Redis connections by name, and logs those that sloop does not support.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use metrics::{Counter, with_local_recorder};
use sloop_resp::{CommandId, Error};
use sloop_wire::types::Instant;

use super::register::{SharedRecorder, counter};

/// Maximum number of different unsupported commands that one worker logs.
const MAX_LOGGED_REJECTIONS: usize = 64;

/// Minimum time between two log lines of one worker about wrong passwords.
const WRONG_PASSWORD_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The counters of one worker. Most are registered on first use, because an application uses few commands.
pub struct RedisMetrics {
    commands: [OnceCell<Counter>; CommandId::COUNT],
    logged_rejections: RefCell<BTreeSet<String>>,
    next_password_log: Cell<Instant>,
    core: String,
    recorder: SharedRecorder,
}

impl RedisMetrics {
    pub(super) fn new(core: &str, recorder: SharedRecorder) -> RedisMetrics {
        let commands = [const { OnceCell::new() }; CommandId::COUNT];
        let metrics = RedisMetrics {
            commands,
            logged_rejections: RefCell::default(),
            next_password_log: Cell::default(),
            core: core.to_owned(),
            recorder,
        };
        // Both metrics exist from the start, so that alerts can refer to them.
        metrics.counter(CommandId::AUTH);
        metrics.counter(CommandId::UNKNOWN);
        metrics
    }

    /// Counts a supported command.
    pub fn record_command(&self, id: CommandId) {
        self.counter(id).increment(1);
    }

    /// Counts an unsupported command, and logs the first of each name.
    pub fn record_rejection(&self, id: CommandId, error: &Error) {
        self.counter(id).increment(1);
        let mut logged = self.logged_rejections.borrow_mut();
        if logged.len() < MAX_LOGGED_REJECTIONS && logged.insert(error.to_string()) {
            tracing::warn!(reply = ?error.to_string(), "rejected an unsupported Redis command");
        }
    }

    /// Logs a wrong password on a connection that has already authenticated.
    pub fn log_wrong_password(&self, now: Instant, peer: SocketAddr) {
        if now >= self.next_password_log.get() {
            self.next_password_log.set(now + WRONG_PASSWORD_LOG_INTERVAL);
            tracing::warn!(%peer, "authentication failed: wrong token");
        }
    }

    fn counter(&self, id: CommandId) -> &Counter {
        self.commands[id.index()].get_or_init(|| {
            let labels = [("core", self.core.clone()), ("command", id.name().to_owned())];
            let (name, help) = if id.is_supported() {
                ("sloop_redis_commands_total", "Supported Redis commands, by name.")
            } else {
                ("sloop_redis_rejected_total", "Unsupported Redis commands, by name.")
            };
            with_local_recorder(&self.recorder, || counter(name, help, &labels))
        })
    }
}
