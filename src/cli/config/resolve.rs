//! Computes the configuration of a node from the layers, and fills in the defaults.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::limits::{
    ANTI_ENTROPY_INTERVAL, BACKGROUND_BYTES_PER_CORE_SECOND, BACKGROUND_BYTES_PER_SECOND, DEFAULT_HEDGE_PERCENT,
    DEFAULT_REPLICATION_FACTOR, LATENCY_OBJECTIVE, SCRUB_INTERVAL, TOMBSTONE_GRACE,
};
use sloop_replication::ring::ReplicationConfig;
use sloop_runtime::net::auth::TokenHash;
use sloop_runtime::tunables::Tunables;
use sloop_tls::{ServerTls, TlsConfig, TlsFiles};
use sloop_wire::limits::{DEFAULT_PARTITIONS, MAX_REPLICATION_FACTOR, MAX_WEIGHT};
use sloop_wire::quorum::{LOCAL_QUORUM, parse_quorum};

use super::acl;
use super::effective::{Config, Origin, TestOptions};
use super::host::Host;
use super::layers::Layers;
use super::sizing::{Requested, Size, size_node};
use super::snapshot::FileSnapshot;
use super::values::{
    LogFormat, addresses, boolean, byte_size, duration, duration_or_never, duration_or_off, duration_or_zero,
    host_and_port, integer, io_backend, listen_address, log_format, log_level, name, partitions, rate, zone,
};
use crate::command::CliError;
use crate::options::parse_path;
use crate::secret::{GENERATE_HINT, Token, parse_secret, read_secret};

const TLS_INIT_ADVICE: &str = "`sloop tls init` creates all files";

/// Settings whose value is the path of a file that a running node reloads when it changes.
const WATCHED_SETTINGS: [&str; 7] =
    ["token_file", "acl_file", "cluster_secret_file", "accepted_secret_file", "tls_cert", "tls_key", "tls_ca"];

/// Minimum length of the access token and the cluster secret of a node that other machines can reach.
pub(super) const MIN_SECRET_CHARS: usize = 16;

/// Minimum number of distinct characters in those secrets. This rules out padding, but not every guessable
/// secret.
const MIN_SECRET_DISTINCT_CHARS: usize = 5;

impl Config {
    /// Resolves the layers with the resources of this machine.
    pub(crate) fn for_this_host(layers: &Layers) -> Result<Config, CliError> {
        Config::resolve(layers, &Host::detect(&data_dir(layers)?))
    }

    /// Parses all layers and fills in the defaults. Fails if a value is invalid, or if the node would be exposed
    /// without authentication.
    pub(super) fn resolve(layers: &Layers, host: &Host) -> Result<Config, CliError> {
        let max_connections = layers.parse("max_connections", |text| integer(text, 1..=65_536))?.unwrap_or(4_096);
        let requested = Requested {
            memory: layers.parse("memory", byte_size)?,
            cores: layers.parse("cores", |text| integer(text, 1..=1_024))?,
            max_connections,
        };
        let Size { cores, memory, limit, warnings } =
            size_node(host, requested).map_err(|rejection| layers.invalid(rejection.setting, &rejection.reason))?;
        let default_rate = BACKGROUND_BYTES_PER_SECOND.max(BACKGROUND_BYTES_PER_CORE_SECOND * u64::from(cores));
        let files = FileSnapshot::capture(
            WATCHED_SETTINGS.iter().filter_map(|name| Some(PathBuf::from(&layers.get(name)?.text))),
        );
        let tls_files = tls_files(layers)?;
        let config = Config {
            name: layers.parse("name", name)?.unwrap_or_else(|| host.default_node_name()),
            data_dir: data_dir(layers)?,
            listen: layers.parse("listen", listen_address)?.unwrap_or(([127, 0, 0, 1], 7600).into()),
            http: layers.parse("http", listen_address)?.unwrap_or(([127, 0, 0, 1], 7601).into()),
            redis: layers.parse("redis", listen_address)?,
            hosts: hosts(layers, host),
            advertise: layers.parse("advertise", host_and_port)?,
            join: layers.parse("join", addresses)?.unwrap_or_default(),
            bootstrap: layers.parse("bootstrap", boolean)?.unwrap_or(false),
            force_new_cluster: layers.parse("force_new_cluster", name)?,
            zone: layers.parse("zone", zone)?.flatten(),
            weight: layers.parse("weight", |text| integer(text, 1..=MAX_WEIGHT))?,
            partitions: layers.parse("partitions", partitions)?.unwrap_or(DEFAULT_PARTITIONS),
            replication: replication(layers)?,
            cluster_secret: resolve_secret(layers, "cluster_secret", "cluster_secret_file")?,
            accepted_secret: resolve_secret(layers, "accepted_secret", "accepted_secret_file")?,
            auto_join: layers.parse("auto_join", boolean)?.unwrap_or(false),
            background_rate: layers.parse("background_rate", rate)?.unwrap_or(default_rate),
            latency_objective: layers.parse("latency_objective", duration)?.unwrap_or(LATENCY_OBJECTIVE),
            scrub_interval: layers.parse("scrub_interval", duration_or_never)?.unwrap_or(Some(SCRUB_INTERVAL)),
            anti_entropy_interval: layers.parse("anti_entropy_interval", duration)?.unwrap_or(ANTI_ENTROPY_INTERVAL),
            hedge_percent: layers
                .parse("hedge_percent", |text| integer(text, 0..=100))?
                .unwrap_or(DEFAULT_HEDGE_PERCENT),
            tombstone_grace: layers.parse("tombstone_grace", duration)?.unwrap_or(TOMBSTONE_GRACE),
            change_retention: layers.parse("change_retention", duration_or_off)?.flatten(),
            cores,
            cores_limit: limit,
            // If other processes share the CPUs, the scheduler must be free to move the workers.
            pin: layers.parse("pin", boolean)?.unwrap_or([cores, host.cores] == [host.cpus; 2]),
            io_backend: layers.parse("io_backend", io_backend)?.flatten(),
            memory,
            token: resolve_secret(layers, "token", "token_file")?,
            tls: tls(layers, tls_files.as_ref())?,
            tls_files,
            acl_file: layers.parse("acl_file", parse_path)?,
            acl: layers.parse("acl_file", acl::read)?.unwrap_or_default(),
            watched_files: files,
            insecure: layers.parse("insecure", boolean)?.unwrap_or(false),
            experiments: layers.parse("experiments", boolean)?.unwrap_or(false),
            max_connections,
            idle_timeout: layers.parse("idle_timeout", duration)?.unwrap_or(Duration::from_secs(600)),
            // Load balancers keep idle connections for 60 s. If the node closed a connection first, the next request on
            // it would be lost.
            http_idle_timeout: layers.parse("http_idle_timeout", duration)?.unwrap_or(Duration::from_secs(75)),
            // A load balancer that checks every second and needs three failures takes up to 3 s to notice. Docker
            // kills a container after 10 s.
            drain_period: layers.parse("drain_period", duration_or_zero)?.unwrap_or(Duration::from_secs(5)),
            log_format: layers.parse("log_format", log_format)?.unwrap_or(LogFormat::Text),
            log_level: layers.parse("log_level", log_level)?.unwrap_or_else(|| "info".to_owned()),
            slow_request_threshold: layers
                .parse("slow_request_threshold", duration_or_never)?
                .unwrap_or(Tunables::default().slow_request_threshold),
            test_options: TestOptions::default(),
            origins: layers.settings.iter().map(|(setting, given)| (*setting, given.origin.clone())).collect(),
            host_warnings: [layers.warnings.clone(), warnings].concat(),
        };
        config.check_join_or_bootstrap(layers)?;
        config.check_ports(layers)?;
        config.check_authentication(&config)?;
        config.check_advertised_address(layers)?;
        Ok(config)
    }

    /// Rejects an empty `--join`, which usually comes from an unset shell variable and would bootstrap a second
    /// cluster. An empty value in a file is allowed, because `config show` prints one. Also rejects `join` together
    /// with `bootstrap`.
    fn check_join_or_bootstrap(&self, layers: &Layers) -> Result<(), CliError> {
        match self.origins.get("join") {
            Some(Origin::Flag { .. }) if self.join.is_empty() => {
                let reason = "it is empty: give the addresses of other nodes, or omit it to bootstrap a cluster";
                Err(layers.invalid("join", reason))
            }
            _ if self.bootstrap && !self.join.is_empty() => {
                let reason = "join is also set: a node either joins a cluster or bootstraps one alone";
                Err(layers.invalid("bootstrap", reason))
            }
            _ => Ok(()),
        }
    }

    /// Rejects equal listen addresses, which would otherwise fail with a misleading "address in use".
    fn check_ports(&self, layers: &Layers) -> Result<(), CliError> {
        let pairs = [
            ("http", Some(self.http), self.listen, "the binary protocol"),
            ("redis", self.redis, self.listen, "the binary protocol"),
            ("redis", self.redis, self.http, "HTTP"),
        ];
        for (setting, address, other, protocol) in pairs {
            if address == Some(other) && other.port() != 0 {
                return Err(layers.invalid(setting, &format!("{other} is also the address of {protocol}")));
            }
        }
        Ok(())
    }

    /// Rejects a wildcard address such as 0.0.0.0, which other nodes cannot connect to.
    fn check_advertised_address(&self, layers: &Layers) -> Result<(), CliError> {
        let (setting, address) = match &self.advertise {
            // A host name has not been resolved yet, so only a literal address is checked.
            Some(advertise) => ("advertise", advertise.parse().ok()),
            None => ("listen", Some(self.listen)),
        };
        let Some(address) = address.filter(|address: &SocketAddr| address.ip().is_unspecified()) else {
            return Ok(());
        };
        let reason = format!("other nodes cannot reach {address}: set advertise to an address of this machine");
        Err(layers.invalid(setting, &reason))
    }

    /// Returns the setting and the address of the first port that other machines can reach.
    pub(super) fn exposed_listener(&self) -> Option<(&'static str, SocketAddr)> {
        let Config { listen, http, redis, .. } = *self;
        let mut listeners = [("listen", listen), ("http", http)].into_iter().chain(redis.map(|redis| ("redis", redis)));
        listeners.find(|(_, address)| !address.ip().is_loopback())
    }

    pub(super) fn secrets(&self) -> [(&'static str, Option<&Token>); 3] {
        [
            ("token", self.token.as_ref()),
            ("cluster_secret", self.cluster_secret.as_ref()),
            ("accepted_secret", self.accepted_secret.as_ref()),
        ]
    }

    /// Requires an access token and a cluster secret if other machines can reach the addresses in `bound`. That is a
    /// parameter because a running node keeps its addresses when it reloads its configuration.
    pub(crate) fn check_authentication(&self, bound: &Config) -> Result<(), CliError> {
        let listen = bound.listen;
        let exposed = bound.exposed_listener();
        self.check_secrets(exposed.is_some()).map_err(CliError::usage)?;
        let ((setting, address), missing, files) = match exposed {
            _ if self.insecure => return Ok(()),
            Some(listener) if self.token.is_none() && self.acl.is_empty() => {
                (listener, "authentication token", "token_file or acl_file")
            }
            _ if !listen.ip().is_loopback() && self.cluster_secret.is_none() => {
                (("listen", listen), "cluster secret", "cluster_secret_file")
            }
            _ => return Ok(()),
        };
        Err(CliError::usage(format!(
            "other machines can reach {setting} = \"{address}\", and there is no {missing}: set {files}, listen on \
             127.0.0.1, or add --insecure if you trust the network"
        )))
    }

    /// Checks that no client's access token doubles as a more privileged secret. Also checks that the secrets of an
    /// exposed node are hard to guess. One recorded handshake or gossip packet lets an attacker test guesses offline.
    fn check_secrets(&self, is_exposed: bool) -> Result<(), String> {
        for (setting, secret) in self.secrets() {
            let Some(secret) = secret else { continue };
            let text = secret.reveal();
            let hash = TokenHash::of(text.as_bytes());
            if let Some(grant) = self.acl.iter().find(|grant| grant.token == hash) {
                return Err(format!(
                    "{setting} is the same as the token \"{}\" in acl_file, whose holder would have full access: use \
                     different secrets",
                    grant.name
                ));
            }
            if setting == "token" && is_exposed && !self.insecure && is_guessable(text) {
                return Err(format!(
                    "token is too short or too simple for a node that other machines can reach: use at least \
                     {MIN_SECRET_CHARS} random characters. {GENERATE_HINT}"
                ));
            }
            // A local or insecure node may have used the access token as its cluster secret, and must keep accepting it
            // while it rotates to a new one.
            if setting == "token" || (setting == "accepted_secret" && (!is_exposed || self.insecure)) {
                continue;
            }
            if self.token.as_ref() == Some(secret) {
                return Err(format!(
                    "{setting} is the same as token, so clients could pose as nodes: use another one. {GENERATE_HINT}"
                ));
            }
            if is_exposed && !self.insecure && is_guessable(text) {
                return Err(format!(
                    "{setting} is too short or too simple for a node that other machines can reach, because it could \
                     be guessed offline: use at least {MIN_SECRET_CHARS} random characters. {GENERATE_HINT}"
                ));
            }
        }
        Ok(())
    }
}

pub(super) fn is_guessable(secret: &str) -> bool {
    secret.len() < MIN_SECRET_CHARS || BTreeSet::from_iter(secret.bytes()).len() < MIN_SECRET_DISTINCT_CHARS
}

fn data_dir(layers: &Layers) -> Result<PathBuf, CliError> {
    // A node's data must open wherever it is.
    let parse = |text: &str| if Path::new(text).join("node").is_file() { Ok(text.into()) } else { parse_path(text) };
    Ok(layers.parse("data_dir", parse)?.unwrap_or_else(|| "./sloop-data".into()))
}

/// Returns the host names of this machine.
fn hosts(layers: &Layers, host: &Host) -> Vec<String> {
    let advertised = layers.get("advertise").and_then(|given| given.text.rsplit_once(':')).map(|(host, _port)| host);
    let is_name = |host: &&str| host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
    advertised.filter(is_name).into_iter().chain([&*host.hostname]).map(str::to_owned).collect()
}

/// Resolves N, R and W. Both quorums default to a majority, so that R + W > N.
fn replication(layers: &Layers) -> Result<ReplicationConfig, CliError> {
    let n = layers
        .parse("replicas", |text| integer(text, 1..=MAX_REPLICATION_FACTOR))?
        .unwrap_or(DEFAULT_REPLICATION_FACTOR);
    let quorum = |text: &str| match parse_quorum(text) {
        Ok(LOCAL_QUORUM) => Ok(LOCAL_QUORUM),
        _ => integer(text, 1..=n).map_err(|reason| format!("{reason}, or `local`")),
    };
    let r = layers.parse("read_quorum", quorum)?.unwrap_or(n / 2 + 1);
    let w = layers.parse("write_quorum", quorum)?.unwrap_or(n / 2 + 1);
    Ok(ReplicationConfig { n, r, w })
}

/// Resolves the TLS file paths. The certificate and the key require each other, and the CA requires both.
fn tls_files(layers: &Layers) -> Result<Option<TlsFiles>, CliError> {
    let [certificate, key, ca] = ["tls_cert", "tls_key", "tls_ca"];
    let missing =
        |setting, other: &str| Err(layers.invalid(setting, &format!("{other} is missing: {TLS_INIT_ADVICE}")));
    match (layers.parse(certificate, parse_path)?, layers.parse(key, parse_path)?, layers.parse(ca, parse_path)?) {
        (Some(certificate), Some(key), ca) => Ok(Some(TlsFiles { certificate, key, ca })),
        (Some(_), None, _) => missing(certificate, key),
        (None, Some(_), _) => missing(key, certificate),
        (None, None, Some(_)) => missing(ca, certificate),
        (None, None, None) => Ok(None),
    }
}

/// Loads the TLS files now, so that an invalid one prevents startup.
fn tls(layers: &Layers, files: Option<&TlsFiles>) -> Result<TlsConfig, CliError> {
    let is_required = layers.parse("tls_required", boolean)?.unwrap_or(false);
    let files = match files {
        Some(files) => files,
        None if is_required => {
            return Err(layers.invalid("tls_required", &format!("tls_cert is missing: {TLS_INIT_ADVICE}")));
        }
        None => return Ok(TlsConfig::default()),
    };
    let server = ServerTls::load(files).map_err(|error| {
        let others = [("tls_cert", &files.certificate), ("tls_key", &files.key)];
        let invalid = others.into_iter().find(|(_, path)| **path == error.path);
        layers.invalid(invalid.map_or("tls_ca", |(setting, _)| setting), &error.to_string())
    })?;
    Ok(TlsConfig { server: Some(Arc::new(server)), is_required })
}

/// Reads a secret from its inline setting or its file setting, whichever has the higher precedence.
fn resolve_secret(
    layers: &Layers,
    setting: &'static str,
    setting_file: &'static str,
) -> Result<Option<Token>, CliError> {
    let precedence = |setting| layers.get(setting).map(|given| given.origin.precedence());
    match (precedence(setting), precedence(setting_file)) {
        (Some(text), Some(file)) if text == file => {
            Err(layers.invalid(setting, &format!("{setting} and {setting_file} are both set: keep one")))
        }
        (text, file) if text > file => layers.parse(setting, |text| {
            // A file name used as the secret by mistake would be easy to guess.
            if text.contains('/') && Path::new(text).is_file() {
                return Err(format!("it is the name of a file: to read the secret from there, set {setting_file}"));
            }
            parse_secret(text)
        }),
        _ => layers.parse(setting_file, read_secret),
    }
}
