//! SIGHUP: the node reads its configuration again, and applies new secrets, new certificates and the new log level.

use std::convert::Infallible;
use std::sync::Arc;

use sloop_control::metrics::Metrics;
use sloop_protocol::codec::proof::Secret;
use sloop_runtime::clients::access::{Grant, Guard, Rights, TokenHash};
use sloop_tls::Tls;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::command::Failed;
use super::config::{Config, Serve, acl};
use super::logs::Logs;

/// Settings that a reload applies, beside the secrets. It applies `tls_required` to new connections only, so this
/// setting is not among them.
const RELOADED: [&str; 5] = ["log_level", "acl_file", "tls_cert", "tls_key", "tls_ca"];

/// The parts of a running node that a reload changes.
pub(super) struct Reload {
    /// The original command line, which still overrides the file.
    flags: Serve,
    /// The original configuration.
    started: Config,
    logs: Logs,
    metrics: Arc<Metrics>,
    /// The current tokens of clients.
    pub(super) guard: watch::Sender<Guard>,
    pub(super) cluster_secret: watch::Sender<Secret>,
    pub(super) tls: watch::Sender<Tls>,
}

impl Reload {
    /// The secrets of a configuration. Each reload replaces them.
    pub(super) fn new(flags: Serve, started: Config, logs: Logs, metrics: Arc<Metrics>) -> Reload {
        let guard = watch::Sender::new(guard(&started, &metrics));
        let cluster_secret = watch::Sender::new(cluster_secret(&started));
        let tls = watch::Sender::new(started.tls.clone());
        show_certificate(&metrics, &started.tls);
        Reload { flags, started, logs, metrics, guard, cluster_secret, tls }
    }

    /// Reloads at each of these signals. Runs on the control thread until it is dropped.
    pub(super) async fn work(self, mut hangups: Signal) -> Infallible {
        loop {
            hangups.recv().await;
            let flags = self.flags.clone();
            // The configuration and its secrets are in files, and a disk may be slow.
            let read = spawn_blocking(move || flags.config()).await.expect("a panic ends the process");
            let read = read.and_then(|config| {
                config.check_authentication(self.started.listen, self.started.http).map(|()| config)
            });
            self.metrics.reloaded(read.is_ok());
            match read {
                Ok(config) => self.take(&config),
                Err(Failed { message: error, .. }) => {
                    tracing::error!(%error, "the new configuration has an error: nothing was reloaded");
                }
            }
        }
    }

    fn take(&self, config: &Config) {
        self.logs.set_level(&config.log_level);
        self.guard.send_replace(guard(config, &self.metrics));
        self.cluster_secret.send_replace(cluster_secret(config));
        self.tls.send_replace(config.tls.clone());
        show_certificate(&self.metrics, &config.tls);
        let changed = config.shown().zip(self.started.shown()).filter(|(now, then)| now.1 != then.1);
        let waiting: Vec<&str> =
            changed.map(|((setting, ..), _)| setting.name).filter(|name| !RELOADED.contains(name)).collect();
        let reloaded = "reloaded the tokens, the cluster secrets, the certificates and the log level";
        if waiting.is_empty() {
            tracing::info!("{reloaded}");
        } else {
            tracing::warn!("{reloaded}. Restart the node to apply {}", waiting.join(", "));
        }
    }
}

fn show_certificate(metrics: &Metrics, tls: &Tls) {
    tls.identity.iter().for_each(|identity| metrics.certificate(identity.expires_at));
}

/// The setting `token` is short for a line of the ACL file that allows everything.
fn guard(config: &Config, metrics: &Metrics) -> Guard {
    let default = config.token.as_ref().map(|token| Grant {
        name: acl::DEFAULT.to_owned(),
        token: TokenHash::of(token.reveal().as_bytes()),
        rights: Rights::ALL,
        prefixes: vec![],
    });
    // Nodes without a cluster secret have the token in common.
    let has_secret = config.cluster_secret.is_some() || config.token.is_some();
    let node_secret = has_secret.then(|| cluster_secret(config));
    Guard::new(config.acl.iter().cloned().chain(default), node_secret, |token| metrics.denied(token))
}

/// What nodes prove to each other: the cluster secret, or the token if there is no such secret.
fn cluster_secret(config: &Config) -> Secret {
    let own = config.cluster_secret.as_ref().or(config.token.as_ref()).map_or("", |secret| secret.reveal());
    let own = Secret::new(own.as_bytes());
    match &config.accepted_secret {
        Some(second) => own.accepting(second.reveal().as_bytes()),
        None => own,
    }
}
