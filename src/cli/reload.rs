//! Reloads the configuration on SIGHUP, and when a file that holds a secret, access tokens or a certificate changes. A
//! reload applies the secrets, the certificates and a few other settings atomically.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use sloop_control::cluster_snapshot::ClusterSnapshot;
use sloop_control::metrics::Metrics;
use sloop_replication::codec::auth::Secret;
use sloop_runtime::log_limit::LogLimit;
use sloop_runtime::net::auth::{Authenticator, Grant, Permissions, TokenHash};
use sloop_runtime::tunables::Tunables;
use sloop_tls::TlsConfig;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::command::CliError;
use super::config::{Config, FileSnapshot, Serve, acl};
use super::logging::Logger;
use super::secret::Token;

/// Settings that a reload applies, in addition to the secrets. `tls_required` is not among them, because it would only
/// affect new connections.
const RELOADABLE: [&str; 7] =
    ["log_level", "background_rate", "slow_request_threshold", "acl_file", "tls_cert", "tls_key", "tls_ca"];

/// How often the files are checked. A change is applied once the files have stayed the same from one poll to the next,
/// so that a certificate and its key are usually read together.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of polls for which the files must stay the same if one of them may be partially written.
const PARTIAL_FILE_POLLS: u32 = 10;

/// Number of polls between attempts to reload files that were rejected. They can become acceptable without changing,
/// for example when a certificate's validity period starts.
const RETRY_POLLS: u32 = 10;

/// How often a warning about a certificate is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// The parts of a running node that a reload changes.
pub(super) struct Reloader {
    /// The original command line, which still overrides the file.
    flags: Serve,
    /// The original configuration.
    initial: Config,
    /// The configuration of the last successful reload, or else the original one.
    current: Config,
    /// Limits the warnings about the current certificate, by whether it is already unusable.
    expiry_warnings: LogLimit<bool>,
    logs: Logger,
    metrics: Arc<Metrics>,
    /// Publishes the authenticator for the current access tokens.
    pub(super) authenticator_sender: watch::Sender<Authenticator>,
    pub(super) cluster_secret: watch::Sender<Secret>,
    pub(super) tls: watch::Sender<TlsConfig>,
    pub(super) tunables: watch::Sender<Tunables>,
}

/// What causes a reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trigger {
    Signal,
    Change,
    Retry,
}

/// Decides from successive snapshots when to reload.
struct Watcher {
    /// The state of the files at the last attempt to load them.
    last_attempt: FileSnapshot,
    /// Whether that attempt was automatic, and failed.
    should_retry: bool,
    latest: FileSnapshot,
    /// Number of polls since `latest` was first seen.
    stable_polls: u32,
}

impl Watcher {
    fn new(last_attempt: FileSnapshot, should_retry: bool) -> Watcher {
        Watcher { latest: last_attempt.clone(), last_attempt, should_retry, stable_polls: 0 }
    }

    fn observe(&mut self, now: FileSnapshot) -> Option<Trigger> {
        self.stable_polls = if now == self.latest { self.stable_polls.saturating_add(1) } else { 0 };
        self.latest = now;
        if self.latest == self.last_attempt {
            return (self.should_retry && self.stable_polls >= RETRY_POLLS).then_some(Trigger::Retry);
        }
        let needed = if self.latest.may_be_partial(&self.last_attempt) { PARTIAL_FILE_POLLS } else { 1 };
        (self.stable_polls >= needed).then_some(Trigger::Change)
    }

    /// Returns the current state of the files.
    async fn snapshot(&self) -> FileSnapshot {
        let files = self.latest.clone();
        spawn_blocking(move || files.refresh()).await.expect("a panic ends the process")
    }
}

impl Reloader {
    /// Publishes the secrets of the initial configuration. Each reload replaces them.
    pub(super) fn new(flags: Serve, started: Config, logs: Logger, metrics: Arc<Metrics>) -> Reloader {
        let authenticator_sender = watch::Sender::new(build_authenticator(&started, &metrics));
        let cluster_secret = watch::Sender::new(cluster_secret(&started));
        let tls = watch::Sender::new(started.tls.clone());
        publish_certificate_expiry(&metrics, &started.tls);
        Reloader {
            flags,
            tunables: watch::Sender::new(tunables(&started)),
            current: started.clone(),
            initial: started,
            expiry_warnings: LogLimit::new(2, WARNING_INTERVAL),
            logs,
            metrics,
            authenticator_sender,
            cluster_secret,
            tls,
        }
    }

    /// Reloads on SIGHUP and when files change, and warns about expiring certificates. Runs on the control thread until
    /// it is dropped.
    pub(super) async fn run(mut self, mut hangups: Signal, members: watch::Receiver<ClusterSnapshot>) -> Infallible {
        let mut watcher = Watcher::new(self.current.watched_files.clone(), false);
        loop {
            self.warn_of_expiry();
            let is_signal = tokio::select! {
                _ = hangups.recv() => true,
                () = sleep(POLL_INTERVAL), if !watcher.latest.is_empty() => false,
            };
            let files = watcher.snapshot().await;
            let change = watcher.observe(files.clone());
            let Some(trigger) = is_signal.then_some(Trigger::Signal).or(change) else { continue };
            let flags = self.flags.clone();
            // The configuration and its secrets are in files, and a disk may be slow.
            let read = spawn_blocking(move || flags.config()).await.expect("a panic ends the process");
            if !is_signal && watcher.snapshot().await != files {
                // A file changed while it was being read.
                continue;
            }
            let has_peers = members
                .borrow()
                .view
                .as_ref()
                .is_some_and(|view| view.members.iter().any(|member| member.node != view.me && !member.is_removed));
            let read = read.and_then(|config| self.check(&config, trigger, has_peers).map(|()| config));
            self.metrics.record_reload(read.is_ok());
            match read {
                Ok(config) => {
                    watcher = Watcher::new(config.watched_files.clone(), false);
                    self.apply(&config);
                    self.current = config;
                    self.expiry_warnings = LogLimit::new(2, WARNING_INTERVAL);
                }
                Err(CliError { message: error, .. }) => {
                    watcher = Watcher::new(files, !is_signal);
                    if trigger != Trigger::Retry {
                        tracing::error!(%error, "the new configuration has an error: nothing was reloaded");
                    }
                }
            }
        }
    }

    /// Checks that the running node can switch to a configuration that is otherwise valid.
    fn check(&self, new: &Config, trigger: Trigger, has_peers: bool) -> Result<(), CliError> {
        new.check_authentication(&self.initial)?;
        if has_peers {
            check_secret_change(&self.current, new)?;
        }
        if trigger != Trigger::Signal {
            check_acl_is_complete(&self.current, new)?;
        }
        let problem = |config: &Config| config.tls.server.as_ref()?.problem();
        match (problem(&self.current), problem(new)) {
            (None, Some(problem)) => Err(CliError::usage(format!("the new certificates are unusable: {problem}"))),
            _ => Ok(()),
        }
    }

    fn warn_of_expiry(&mut self) {
        let Some(identity) = &self.current.tls.server else { return };
        let Some(warning) = identity.warning() else { return };
        let is_unusable = identity.problem().is_some();
        if self.expiry_warnings.admit(is_unusable).is_none() {
            return;
        }
        if is_unusable {
            tracing::error!("{warning}. Until then, clients and other nodes reject TLS connections to this node");
        } else {
            tracing::warn!("{warning}");
        }
    }

    fn apply(&self, config: &Config) {
        self.logs.set_level(&config.log_level);
        self.authenticator_sender.send_replace(build_authenticator(config, &self.metrics));
        self.cluster_secret.send_replace(cluster_secret(config));
        self.tunables.send_replace(tunables(config));
        self.tls.send_replace(config.tls.clone());
        publish_certificate_expiry(&self.metrics, &config.tls);
        let known = self.current.warnings();
        for warning in config.warnings().iter().filter(|warning| !known.contains(warning)) {
            tracing::warn!("{warning}");
        }
        let changed =
            config.effective_settings().zip(self.initial.effective_settings()).filter(|(now, then)| now.1 != then.1);
        let waiting: Vec<&str> =
            changed.map(|((setting, ..), _)| setting.name).filter(|name| !RELOADABLE.contains(name)).collect();
        let reloaded = "reloaded the configuration";
        if waiting.is_empty() {
            tracing::info!("{reloaded}");
        } else {
            tracing::warn!("{reloaded}. Restart the node to apply {}", waiting.join(", "));
        }
    }
}

/// Rejects a configuration that drops the cluster secret that the other nodes still use, which would cut this node off.
fn check_secret_change(current: &Config, new: &Config) -> Result<(), CliError> {
    let used = node_auth_secret(current);
    if used == node_auth_secret(new) || (used.is_some() && used == new.accepted_secret.as_ref()) {
        return Ok(());
    }
    let cause = match current.cluster_secret {
        None if used.is_none() => "they use no cluster secret. To introduce one, restart all nodes with it",
        None => {
            "without a cluster_secret, they use the token as their secret. Give all nodes a cluster_secret first, with \
             the help of accepted_secret (docs/operating/security.md)"
        }
        Some(_) => {
            "they still use the old cluster secret. Keep it in accepted_secret until all nodes have the new one \
             (docs/operating/security.md), or restart all nodes"
        }
    };
    Err(CliError::usage(format!("this node would lose its peers: {cause}")))
}

/// Rejects an ACL file that is truncated in the middle of a known access token's line. With its key prefixes missing or
/// shortened, the token would grant access to more keys.
fn check_acl_is_complete(current: &Config, new: &Config) -> Result<(), CliError> {
    let (Some(path), Some(last)) = (&new.acl_file, new.acl.last()) else { return Ok(()) };
    let is_truncation_of =
        |old: &Grant| old != last && acl::format_line(old).starts_with(acl::format_line(last).trim_end());
    if new.watched_files.is_unterminated(path) && current.acl.iter().any(is_truncation_of) {
        return Err(CliError::usage(format!(
            "{} seems to be truncated in the line of \"{}\": if it is complete, end it with a line break",
            path.display(),
            last.name
        )));
    }
    Ok(())
}

fn tunables(config: &Config) -> Tunables {
    Tunables { background_rate: config.background_rate, slow_request_threshold: config.slow_request_threshold }
}

fn publish_certificate_expiry(metrics: &Metrics, tls: &TlsConfig) {
    if let Some(identity) = &tls.server {
        metrics.set_certificate_expiry(identity.expires_at);
    }
}

/// Builds the authenticator. The `token` setting is shorthand for an ACL entry with all permissions.
fn build_authenticator(config: &Config, metrics: &Metrics) -> Authenticator {
    let default = config.token.as_ref().map(|token| Grant {
        name: acl::DEFAULT_TOKEN_NAME.to_owned(),
        token: TokenHash::of(token.reveal().as_bytes()),
        permissions: Permissions::ALL,
        prefixes: vec![],
    });
    // Without a cluster secret, nodes authenticate each other with the access token.
    let node_secret = node_auth_secret(config).is_some().then(|| cluster_secret(config));
    Authenticator::new(config.acl.iter().cloned().chain(default), node_secret, |token| {
        metrics.access_denied_counter(token)
    })
}

/// Returns the secret with which nodes authenticate each other: the cluster secret, or else the access token.
fn node_auth_secret(config: &Config) -> Option<&Token> {
    config.cluster_secret.as_ref().or(config.token.as_ref())
}

fn cluster_secret(config: &Config) -> Secret {
    let own = Secret::new(node_auth_secret(config).map_or("", Token::reveal).as_bytes());
    match &config.accepted_secret {
        Some(second) => own.with_secondary(second.reveal().as_bytes()),
        None => own,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use argh::FromArgs;

    use super::*;

    fn config(words: &[&str]) -> Config {
        Serve::from_args(&["serve"], words).unwrap().config().unwrap()
    }

    /// Counts the polls until the watcher asks for a reload.
    fn polls(watcher: &mut Watcher) -> Option<(u32, Trigger)> {
        (1..100).find_map(|count| Some((count, watcher.observe(watcher.latest.refresh())?)))
    }

    #[test]
    fn files_are_reloaded_once_they_have_settled() {
        let dir = tempfile::tempdir().unwrap();
        let (path, next) = (dir.path().join("token"), dir.path().join("next"));
        let watch =
            |path: &Path, retry| Watcher::new(config(&["--token-file", path.to_str().unwrap()]).watched_files, retry);
        fs::write(&path, "old\n").unwrap();
        assert_eq!(polls(&mut watch(&path, true)), Some((RETRY_POLLS, Trigger::Retry)));
        let mut watcher = watch(&path, false);
        assert_eq!(polls(&mut watcher), None);

        fs::write(&path, "ha").unwrap();
        assert_eq!(polls(&mut watcher), Some((1 + PARTIAL_FILE_POLLS, Trigger::Change)));
        fs::write(&path, "half and half\n").unwrap();
        assert_eq!(polls(&mut watcher), Some((2, Trigger::Change)));
        fs::write(&next, "renamed").unwrap();
        fs::rename(&next, &path).unwrap();
        assert_eq!(polls(&mut watcher), Some((2, Trigger::Change)));
    }

    #[test]
    fn a_truncated_acl_file_is_not_applied() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with = |rest: &str| {
            fs::write(file.path(), format!("shop sha256:{} {rest}", "0".repeat(64))).unwrap();
            config(&["--acl-file", file.path().to_str().unwrap()])
        };
        let current = with("read cart:\n");
        for (rest, is_complete) in
            [("read", false), ("read ca", false), ("read cart:", true), ("read user:", true), ("read\n", true)]
        {
            assert_eq!(check_acl_is_complete(&current, &with(rest)).is_ok(), is_complete, "{rest:?}");
        }
    }

    #[test]
    fn the_secret_in_use_must_stay_accepted() {
        let check = |current: &str, new: &str| {
            let [current, new] = [current, new].map(|flags| config(&flags.split_whitespace().collect::<Vec<_>>()));
            check_secret_change(&current, &new).is_ok()
        };
        assert!(!check("--token a", "--token b"));
        assert!(!check("", "--token b"));
        assert!(!check("--token a", "--token a --cluster-secret s"));
        assert!(!check("--cluster-secret s --accepted-secret t", "--cluster-secret t --accepted-secret t"));
        assert!(check("--token a", "--token a --cluster-secret s --accepted-secret a"));
        assert!(check("--token a --cluster-secret s", "--token b --cluster-secret s"));
        assert!(check("--cluster-secret t --accepted-secret s", "--cluster-secret t"));
    }
}
