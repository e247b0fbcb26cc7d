//! Counts the commands of Redis connections by name, and counts and logs their rejections.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use metrics::Counter;
use sloop_resp::{CommandId, Error};

use super::register::Registrar;
use crate::log_limit::LogLimit;

/// Maximum number of different rejections that one worker logs.
const MAX_LOGGED_REJECTIONS: usize = 64;

/// The commands whose rejections have a series of their own: the first that any worker has rejected. Redis has too many
/// to give each one.
static REJECTED_COMMANDS: [OnceLock<&str>; 64] = [const { OnceLock::new() }; 64];

/// The counters of one worker. Most are registered on first use, because an application uses few commands.
pub struct RedisMetrics {
    commands: [OnceCell<Counter>; CommandId::COUNT],
    rejections: RefCell<BTreeMap<&'static str, Counter>>,
    logged_rejections: RefCell<LogLimit<String>>,
    logged_passwords: RefCell<LogLimit<()>>,
    core: Registrar,
}

impl RedisMetrics {
    pub(super) fn new(core: Registrar) -> RedisMetrics {
        let metrics = RedisMetrics {
            commands: [const { OnceCell::new() }; CommandId::COUNT],
            rejections: RefCell::default(),
            logged_rejections: LogLimit::new(MAX_LOGGED_REJECTIONS, Duration::MAX).into(),
            logged_passwords: LogLimit::per_minute(1).into(),
            core,
        };
        // Both metrics exist from the start, so that alerts can refer to them.
        metrics.counter(CommandId::AUTH);
        metrics.add_rejections(CommandId::UNKNOWN.name(), 0);
        metrics
    }

    /// Counts a supported command.
    pub fn record_command(&self, id: CommandId) {
        self.counter(id).increment(1);
    }

    /// Counts a rejection under the [label](CommandId::label) of its command. Logs it unless an earlier one differed
    /// only in its numbers.
    pub fn record_rejection(&self, command: &'static str, error: &Error) {
        self.add_rejections(command, 1);
        let subject = format!("{command} {error}").replace(|c: char| c.is_ascii_digit(), "");
        if self.logged_rejections.borrow_mut().admit(subject).is_some() {
            tracing::warn!(command, reply = ?error.to_string(), "rejected an unsupported Redis command");
        }
    }

    /// Logs a wrong password on a connection that has already authenticated.
    pub fn log_wrong_password(&self, peer: SocketAddr) {
        if let Some(suppressed) = self.logged_passwords.borrow_mut().admit(()) {
            tracing::warn!(%peer, suppressed, "authentication failed: wrong token");
        }
    }

    fn counter(&self, id: CommandId) -> &Counter {
        let help = "Supported Redis commands, by name.";
        let register = || self.core.with("command", id.name()).counter("sloop_redis_commands_total", help);
        self.commands[id.index()].get_or_init(register)
    }

    fn add_rejections(&self, command: &'static str, count: u64) {
        let help = "Redis commands that were unknown, unsupported or over a limit, by name.";
        let register = || {
            let has_series = REJECTED_COMMANDS.iter().any(|slot| *slot.get_or_init(|| command) == command);
            self.core
                .with("command", if has_series { command } else { "other" })
                .counter("sloop_redis_rejected_total", help)
        };
        self.rejections.borrow_mut().entry(command).or_insert_with(register).increment(count);
    }
}
