//! Connects to the Redis or Valkey server that is imported. No error contains its URL, which may have a password.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{env, fs, vec};

use redis::{
    Client, ClientTlsConfig, Cmd, Connection, ConnectionAddr, ErrorKind, FromRedisValue, IntoConnectionInfo,
    ProtocolVersion, RedisError, RedisResult, TlsCertificates, Value, cmd,
};
use sloop_resp::{CommandId, Database};

use crate::command::CliError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The variable from which redis-cli takes its password.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

const URL_FORM: &str = "write it as redis://USER:PASSWORD@HOST:PORT/DATABASE, or with rediss:// for TLS, and \
                        percent-encode special characters in the password";

/// The commands with which operators, replicas, client libraries and the import itself manage a server.
const MANAGEMENT_COMMANDS: &str = "acl asking bgrewriteaof bgsave client cluster command config debug failover hpttl \
                                   lastsave latency memory migrate module monitor psync replconf replicaof \
                                   restore-asking role save slaveof slowlog sync";

/// The PEM files for a server with TLS.
pub(super) struct TlsFiles<'a> {
    pub(super) ca: Option<&'a Path>,
    pub(super) cert: Option<&'a Path>,
    pub(super) key: Option<&'a Path>,
}

pub(super) struct Server {
    client: Client,
    /// The database that the URL names.
    pub(super) named: Option<i64>,
    /// The databases that `--map-db` gives another number.
    map: Vec<DatabaseMap>,
}

/// A value of `--map-db`.
#[derive(Clone, Copy)]
pub(super) struct DatabaseMap {
    from: i64,
    to: Database,
}

impl DatabaseMap {
    pub(super) fn parse(text: &str) -> Result<DatabaseMap, String> {
        let parse = |(from, to): (&str, &str)| {
            Some(DatabaseMap { from: from.parse().ok()?, to: Database::new(to.parse().ok()?)? })
        };
        text.split_once([':', '=']).and_then(parse).ok_or_else(|| "write FROM:TO, where TO is 0 to 15".to_owned())
    }
}

/// A reply to `INFO`.
pub(super) struct Info(String);

impl Info {
    fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(':'))
    }

    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.fields().any(|field| field == (name, value))
    }

    /// Returns a number, or 0 if the server does not report it.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.fields().find(|field| field.0 == name).and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
    }

    /// Returns the databases that have keys, from lines such as `db0:keys=9,expires=2,avg_ttl=0,subexpiry=1`.
    fn databases(&self) -> impl Iterator<Item = (i64, &str)> {
        self.fields().filter_map(|(name, counts)| Some((name.strip_prefix("db")?.parse().ok()?, counts)))
    }
}

/// A connection, and what the server has said about itself.
pub(super) struct Session {
    connection: Connection,
    selected: i64,
    /// The databases to import, including empty ones.
    pub(super) databases: Vec<i64>,
    /// What it reported when the connection was opened.
    pub(super) info: Info,
    pub(super) has_field_ttls: bool,
    /// Whether it has `PEXPIRETIME`, which came with Redis 7.
    pub(super) has_expire_time: bool,
}

impl Server {
    pub(super) fn new(text: &str, tls: &TlsFiles, map: Vec<DatabaseMap>) -> Result<Server, CliError> {
        let invalid = || CliError::usage(format!("the source is not a valid Redis URL: {URL_FORM}"));
        let url = redis::parse_redis_url(text).ok_or_else(invalid)?;
        let info = url.clone().into_connection_info().map_err(|_| invalid())?;
        let is_socket = matches!(info.addr(), ConnectionAddr::Unix(_));
        // After a `#` or `?` in a password, its start would be taken for the host and port.
        if !is_socket && [url.query(), url.fragment()].into_iter().flatten().any(|rest| rest.contains('@')) {
            return Err(invalid());
        }
        let mut settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP2);
        let named = match url.query_pairs().find(|(name, _)| name == "db") {
            Some((_, number)) => Some(number.parse().map_err(|_| invalid())?),
            None => (!is_socket && !url.path().trim_matches('/').is_empty()).then_some(settings.db()),
        };
        if settings.password().is_none()
            && let Ok(password) = env::var(PASSWORD_VARIABLE)
            && !password.is_empty()
        {
            settings = settings.set_password(password);
        }
        let info = info.set_redis_settings(settings);
        let client = match tls.read()? {
            Some(certificates) => Client::build_with_tls(info, certificates),
            None => Client::open(info),
        };
        let client = client.map_err(|error| CliError::usage(format!("cannot use TLS for the source: {error}")))?;
        Ok(Server { client, named, map })
    }

    /// Returns the database of the cluster that gets the keys of one of the source.
    pub(super) fn target(&self, number: i64) -> Option<Database> {
        self.map.iter().find(|map| map.from == number).map(|map| map.to).or_else(|| Database::new(number))
    }

    /// Fails if `--map-db` names a database that is not imported, or merges two.
    pub(super) fn check_map(&self, info: &Info) -> Result<(), CliError> {
        let used = self.named.map_or_else(|| info.databases().map(|(number, _)| number).collect(), |named| vec![named]);
        for (i, DatabaseMap { from, to }) in self.map.iter().enumerate() {
            let problem = if !used.contains(from) {
                "which has no keys to import".to_owned()
            } else if self.map[..i].iter().any(|other| other.from == *from) {
                "more than once".to_owned()
            } else if let Some(other) = used.iter().find(|it| *it != from && self.target(**it) == Some(*to)) {
                format!("but database {other} goes to {} too: map one of them elsewhere", to.number())
            } else {
                continue;
            };
            return Err(CliError::usage(format!("--map-db moves database {from} of the source, {problem}")));
        }
        Ok(())
    }

    pub(super) fn connect(&self) -> Result<Session, CliError> {
        self.try_connect().map_err(|error| {
            let failure = self.error(&error);
            if error.is_timeout() || (error.is_connection_dropped() && !error.is_connection_refusal()) {
                failure.with_hint("If it uses TLS, the URL must begin with rediss://, and otherwise with redis://")
            } else {
                failure
            }
        })
    }

    fn try_connect(&self) -> RedisResult<Session> {
        let mut connection = self.client.get_connection_with_timeout(CONNECT_TIMEOUT)?;
        connection.set_read_timeout(Some(REPLY_TIMEOUT))?;
        connection.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let info = Info(cmd("INFO").query(&mut connection)?);
        if info.has("master_link_status", "down") {
            let reason = "it is a replica that has lost its primary, so it may lack keys: import the primary";
            return Err((ErrorKind::Client, reason).into());
        }
        let has_field_ttls = info.databases().flat_map(|(_, counts)| counts.split(',')).any(|count| {
            let (name, count) = count.split_once('=').unwrap_or_default();
            ["subexpiry", "keys_with_volatile_items"].contains(&name) && count != "0"
        });
        // The replica of a shard redirects reads without the first. The second, since Redis 7.2, keeps them from
        // changing which keys are evicted next. A server may reject either.
        let read_only = info.has("cluster_enabled", "1").then_some(&["READONLY"][..]);
        for words in read_only.into_iter().chain([&["CLIENT", "NO-TOUCH", "ON"][..]]) {
            match Cmd::new().arg(words).exec(&mut connection) {
                Err(error) if error.is_io_error() => return Err(error),
                _ => {}
            }
        }
        let has_expire_time = match cmd("PEXPIRETIME").arg("").exec(&mut connection) {
            Err(error) if error.is_io_error() => return Err(error),
            result => result.err().is_none_or(|error| error.code() != Some("ERR")),
        };
        let mut session = Session {
            connection,
            selected: self.client.get_connection_info().redis_settings().db(),
            databases: Vec::from_iter(self.named),
            info,
            has_field_ttls,
            has_expire_time,
        };
        if self.named.is_none() {
            for number in (0..).take_while(|number| Database::new(*number).is_some()) {
                match session.select(number) {
                    Ok(()) => session.databases.push(number),
                    Err(error) if error.is_io_error() => return Err(error),
                    Err(_) => break,
                }
            }
            // A database with keys is never left out: if it cannot be selected, the import fails.
            session.databases.extend(session.info.databases().map(|(number, _)| number));
            session.databases.sort_unstable();
            session.databases.dedup();
        }
        Ok(session)
    }

    pub(super) fn error(&self, error: &RedisError) -> CliError {
        let address = self.client.get_connection_info().addr();
        let failure = |reason: &str| CliError::failure(format!("cannot read the source at {address}: {reason}"));
        let text = error.to_string();
        if error.kind() == ErrorKind::AuthenticationFailed {
            // The server's reply may repeat the password.
            failure("it rejected the user name or password")
        } else if error.code() == Some("NOAUTH") {
            failure(&format!("it needs a password: set {PASSWORD_VARIABLE}, or use redis://:PASSWORD@HOST"))
        } else if let Some((node, slot)) = error.redirect_node() {
            failure(&format!("it has keys of slot {slot}, but redirects to {node}, so the slot is being migrated"))
                .with_hint("Wait for the resharding, or finish it with `redis-cli --cluster fix`")
        } else if text.contains("invalid peer certificate") {
            failure(&text).with_hint("Give its CA with --source-ca. To skip the check, end the URL with #insecure")
        } else if text.contains("CertificateRequired") {
            failure("it needs a client certificate: give --source-cert and --source-key")
        } else if text.contains("ProtocolVersion") {
            failure("it does not support TLS 1.3")
        } else {
            failure(&text)
        }
    }
}

impl Session {
    /// Switches to a database, unless it is the current one: a server with only one may reject `SELECT`.
    pub(super) fn select(&mut self, number: i64) -> RedisResult<()> {
        if number != self.selected {
            cmd("SELECT").arg(number).exec(&mut self.connection)?;
            self.selected = number;
        }
        Ok(())
    }

    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        command.query(&mut self.connection)
    }

    pub(super) fn current_info(&mut self, section: &str) -> RedisResult<Info> {
        self.query(cmd("INFO").arg(section)).map(Info)
    }

    /// Returns the commands that clients have sent to the server and that sloop lacks, each with its number of calls.
    pub(super) fn missing_commands(&mut self) -> RedisResult<BTreeMap<String, u64>> {
        let info = self.current_info("commandstats")?;
        // A line looks like `cmdstat_pfadd:calls=7,usec=20`, and a subcommand like `cmdstat_script|load`.
        let calls = info.fields().filter_map(|(name, counts)| {
            Some((name.strip_prefix("cmdstat_")?, counts.strip_prefix("calls=")?.split(',').next()?.parse().ok()?))
        });
        let is_missing = |name: &str| {
            !CommandId::all().any(|id| id.name() == name)
                && !MANAGEMENT_COMMANDS.split(' ').any(|it| name.split('|').next() == Some(it))
        };
        let missing = calls.filter(|(name, calls)| *calls > 0 && is_missing(name));
        Ok(missing.map(|(name, calls)| (name.replace('|', " ").to_uppercase(), calls)).collect())
    }

    /// Returns whether the server has run a script since its statistics were reset.
    pub(super) fn has_run_scripts(&mut self) -> RedisResult<bool> {
        Ok(self.current_info("commandstats")?.fields().any(|(name, _)| name.starts_with("cmdstat_eval")))
    }

    /// Sends commands together, and returns their replies, of which some may be errors.
    pub(super) fn run(&mut self, pipeline: &Pipeline) -> RedisResult<vec::IntoIter<Value>> {
        if pipeline.len > 0 {
            self.connection.send_packed_command(&pipeline.packed)?;
        }
        let replies: RedisResult<Vec<_>> = (0..pipeline.len).map(|_| self.connection.recv_response()).collect();
        Ok(replies?.into_iter())
    }
}

/// Commands in their encoded form. The pipeline of the `redis` crate allocates memory for each one.
#[derive(Default)]
pub(super) struct Pipeline {
    command: Cmd,
    packed: Vec<u8>,
    len: usize,
}

impl Pipeline {
    pub(super) fn push(&mut self, words: &[&[u8]]) {
        self.command.clear();
        self.command.arg(words).write_packed_command(&mut self.packed);
        self.len += 1;
    }
}

impl TlsFiles<'_> {
    fn read(&self) -> Result<Option<TlsCertificates>, CliError> {
        let read = |path: Option<&Path>| path.map(|path| fs::read(path).map_err(CliError::for_path(path))).transpose();
        let client_tls = match (read(self.cert)?, read(self.key)?) {
            (Some(client_cert), Some(client_key)) => Some(ClientTlsConfig { client_cert, client_key }),
            (None, None) => None,
            _ => return Err(CliError::usage("give both --source-cert and --source-key")),
        };
        let root_cert = read(self.ca)?;
        Ok((client_tls.is_some() || root_cert.is_some()).then_some(TlsCertificates { client_tls, root_cert }))
    }
}
