//! `sloop import`, which is `sloop load` with readers for Redis, DynamoDB exports, CSV and JSON.
//!
//! It reads the source twice. The first pass writes nothing, and finds malformed input, the keys that sloop cannot
//! hold, and those that the import would delete. The second hands each key to the loader, which writes its value
//! and its expiry in one request, and skips it if it matches already. An interrupted import is therefore resumed by
//! repeating it.

mod item;
mod expiry;
mod template;
mod record;
mod rows;
mod header;
mod table;
mod json_lines;
mod dynamodb;
mod records;
mod server;
mod scan;
mod findings;
mod source;
mod verify;
mod modes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use argh::FromArgs;
use sloop_resp::Database;

use self::expiry::DateOrder;
use self::modes::Opened;
use self::records::{RecordOptions, Records};
use self::rows::Dialect;
use self::server::{DatabaseMap, Server, TlsFiles};
use self::source::Source;
use self::table::{SkipRows, TableOptions};
use self::template::Template;
use super::run::{CommandResult, run};
use crate::command::{CliError, CommandOutput, block_on, print_stderr};
use crate::options::{ClientArgs, parse_path};

/// Import from Redis, DynamoDB, CSV or JSON (lines or an array). Nothing is written until the whole source has been
/// checked. To resume an import, repeat the command.
#[derive(FromArgs)]
#[argh(subcommand, name = "import", help_triggers("-h", "--help"))]
pub(crate) struct Import {
    /// a file, the directory of a DynamoDB export, or redis://USER:PASSWORD@HOST:PORT/DATABASE (rediss:// for TLS;
    /// default: all databases, and the password in $REDISCLI_AUTH)
    #[argh(positional)]
    source: String,
    /// key of each record, with attributes or columns in braces, such as 'user:{id}'
    #[argh(option, from_str_fn(Template::parse))]
    key: Option<Template>,
    /// attribute or column with the expiry, as a Unix time or a date (default zone: UTC)
    #[argh(option)]
    expires_from: Option<String>,
    /// how to read a date such as 03/04/2027 or 28.03.15: day-first, month-first, year-first or unix
    #[argh(option, from_str_fn(DateOrder::parse))]
    dates: Option<DateOrder>,
    /// import this attribute or column as a counter, which an add can change (repeatable)
    #[argh(option)]
    counter: Vec<String>,
    /// how a table quotes and escapes its cells: csv, csv-backslash, text or text-backslash
    #[argh(option, from_str_fn(Dialect::parse))]
    dialect: Option<Dialect>,
    /// rows of a table to leave out: line numbers, later headers or the totals, as in 1-3,9,headers,totals
    #[argh(option, from_str_fn(SkipRows::parse))]
    skip_rows: Option<SkipRows>,
    /// import the rows of a table that look like a header or totals
    #[argh(switch)]
    all_rows: bool,
    /// import a Redis database under another number, such as 0:5 (repeatable)
    #[argh(option, from_str_fn(DatabaseMap::parse))]
    map_db: Vec<DatabaseMap>,
    /// only check the source, which needs no cluster; with --prune, also count the keys that would be deleted
    #[argh(switch)]
    dry_run: bool,
    /// only compare the cluster with the source, and exit with 1 if they differ
    #[argh(switch)]
    verify: bool,
    /// also delete all other keys of the Redis databases that get keys, including earlier copies of unsupported keys
    #[argh(switch)]
    prune: bool,
    /// delete keys without asking for confirmation
    #[argh(switch)]
    yes: bool,
    /// leave out the keys that sloop cannot hold, instead of failing
    #[argh(switch)]
    skip_unsupported: bool,
    /// skip keys that already have different values
    #[argh(switch)]
    keep: bool,
    /// file with the CA certificate of a rediss:// source (default: the system's CAs)
    #[argh(option, from_str_fn(parse_path))]
    source_ca: Option<PathBuf>,
    /// file with a client certificate for a rediss:// source
    #[argh(option, from_str_fn(parse_path))]
    source_cert: Option<PathBuf>,
    /// file with the private key of that certificate
    #[argh(option, from_str_fn(parse_path))]
    source_key: Option<PathBuf>,
    /// print the number of keys as JSON
    #[argh(switch)]
    json: bool,
}

/// Omits the source, which may contain a password.
impl std::fmt::Debug for Import {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Import").finish_non_exhaustive()
    }
}

impl Import {
    pub(crate) fn run(self, node: ClientArgs) -> Result<CommandOutput, CliError> {
        if self.verify && (self.dry_run || self.prune || self.keep) {
            return Err(CliError::usage("--verify only compares: omit --dry-run, --prune and --keep"));
        }
        if self.prune && self.keep {
            return Err(CliError::usage("--prune makes the cluster equal to the source: omit --keep"));
        }
        let opened = if self.is_url() { self.open_server()? } else { self.open_records()? };
        if self.dry_run && !self.prune {
            return block_on(self.dry_run(&opened));
        }
        run(node, async |client| {
            let output = |output| CommandResult { output, ..CommandResult::default() };
            if self.verify {
                Box::pin(self.verify(client, &opened)).await
            } else if self.dry_run {
                Box::pin(self.preview(client, &opened)).await.map(output)
            } else {
                Box::pin(self.copy(client, &opened)).await.map(output)
            }
        })
    }

    /// Returns whether the source is meant as a URL, even an invalid one, and must therefore not be printed.
    fn is_url(&self) -> bool {
        !self.source.starts_with("s3://")
            && self.source.contains(['@', ':'])
            && !Path::new(&self.source).exists()
            && !self.source.starts_with(['/', '.'])
    }

    fn tls_files(&self) -> TlsFiles<'_> {
        TlsFiles { ca: self.source_ca.as_deref(), cert: self.source_cert.as_deref(), key: self.source_key.as_deref() }
    }

    fn record_options(&self) -> RecordOptions {
        let skip = self.skip_rows.clone().unwrap_or_default();
        RecordOptions {
            key: self.key.clone(),
            expires_from: self.expires_from.clone(),
            date_order: self.dates,
            counters: self.counter.clone(),
            table: TableOptions { dialect: self.dialect, skip, all_rows: self.all_rows },
        }
    }

    fn open_server(&self) -> Result<Opened, CliError> {
        let server = Server::new(&self.source, &self.tls_files(), self.map_db.clone())?;
        if self.record_options() != RecordOptions::default() {
            return Err(CliError::usage(
                "Redis keys keep their names, types and TTLs: omit --key and the other options for records and tables",
            ));
        }
        let mut session = server.connect()?;
        server.check_map(&session.info)?;
        let is_shard = session.info.has("cluster_enabled", "1");
        if self.prune && is_shard {
            return Err(CliError::usage("--prune would delete the keys of the other shards of this Redis Cluster"));
        }
        if session.info.has("role", "slave") || session.info.has("role", "replica") {
            let risk = "the source is a replica, which may lag behind its primary";
            if self.prune || self.verify {
                return Err(CliError::usage(format!("{risk}: for --prune and --verify, give the primary's URL")));
            }
            print_stderr(&format!("sloop: note: {risk}. Only the primary knows which commands clients use"));
        }
        if is_shard {
            print_stderr("sloop: note: this is one shard of a Redis Cluster: repeat the command for each primary");
        }
        let (missing_commands, has_run_scripts) = session.usage().map_err(|error| server.error(&error))?;
        if has_run_scripts {
            print_stderr(
                "sloop: warning: the source has run Lua scripts, which an import cannot check. In sloop, a script uses \
                 one key and only some libraries (docs/redis.md), so try yours before the switch",
            );
        }
        if !missing_commands.is_empty() {
            let names = Vec::from_iter(missing_commands.iter().map(|(name, calls)| format!("{name} ({calls} calls)")));
            print_stderr(&format!(
                "sloop: warning: clients have sent the source commands that sloop lacks, and that will fail after the \
                 switch: {}",
                names.join(", ")
            ));
        }
        let prefix = server.named.map_or(Some(&b"=db"[..]), |number| server.target(number).map(Database::prefix));
        Ok(Opened {
            source: Arc::new(Source::Redis(server, session.info.number("evicted_keys"))),
            scope: prefix.filter(|_| !is_shard),
            has_exact_times: session.has_expire_time,
            missing_commands,
        })
    }

    fn open_records(&self) -> Result<Opened, CliError> {
        let TlsFiles { ca, cert, key } = self.tls_files();
        if self.prune || !self.map_db.is_empty() || ca.or(cert).or(key).is_some() {
            return Err(CliError::usage("--prune, --map-db and the options that start with --source need a Redis URL"));
        }
        if self.dates.is_some() && self.expires_from.is_none() {
            return Err(CliError::usage("--dates applies only to the column that --expires-from names"));
        }
        if self.source.starts_with("s3://") {
            return Err(CliError::usage("download the export first, as in `aws s3 sync s3://BUCKET/PREFIX ./export`"));
        }
        let path: PathBuf = parse_path(&self.source).map_err(CliError::usage)?;
        let source = Arc::new(Source::Records(Records::open(&path, self.record_options())?));
        Ok(Opened { source, scope: None, has_exact_times: true, missing_commands: BTreeMap::new() })
    }
}
