//! `sloop import`, which is `sloop load` with readers for Redis, DynamoDB exports, CSV and JSON Lines.
//!
//! It reads the source twice. The first pass writes nothing, and finds malformed input and the keys that sloop cannot
//! hold. The second hands each key to the [`Loader`], which writes its value and its expiry in one request, and skips
//! it if it matches already. An interrupted import is therefore resumed by repeating it.

mod item;
mod expiry;
mod template;
mod record;
mod rows;
mod annotations;
mod table;
mod json_objects;
mod json_lines;
mod dynamodb;
mod records;
mod server;
mod scan;
mod source;
mod verify;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use argh::FromArgs;
use serde_json::{Value as Json, json};
use sloop_client::Client;
use sloop_resp::Database;

use self::expiry::DateOrder;
use self::item::Pass;
use self::records::Records;
use self::server::{Server, TlsFiles};
use self::source::{Findings, Reader, Scope, Source};
use self::template::Template;
use self::verify::Verifier;
use super::load::{Keep, LoadStats, Loader};
use super::run::{CommandResult, run};
use crate::command::{CliError, CommandOutput, block_on, print_stderr};
use crate::options::{ClientArgs, parse_path};

/// Import from Redis, DynamoDB, CSV or JSON Lines. Nothing is written until the whole source has been checked. To
/// resume an import, repeat the command.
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
    /// how to read a date such as 03/04/2027: day-first or month-first
    #[argh(option, from_str_fn(parse_date_order))]
    dates: Option<DateOrder>,
    /// only check the source, which needs no cluster
    #[argh(switch)]
    dry_run: bool,
    /// only compare the cluster with the source, and exit with 1 if they differ
    #[argh(switch)]
    verify: bool,
    /// also delete all other keys of the imported Redis databases, including earlier copies of unsupported keys
    #[argh(switch)]
    prune: bool,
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

fn parse_date_order(text: &str) -> Result<DateOrder, String> {
    match text {
        "day-first" => Ok(DateOrder::DayFirst),
        "month-first" => Ok(DateOrder::MonthFirst),
        _ => Err("choose day-first or month-first".to_owned()),
    }
}

/// A source, and what it allows a comparison to conclude.
struct Opened {
    source: Arc<Source>,
    /// Where keys that the source lacks count as extra.
    scope: Option<Scope>,
    has_exact_times: bool,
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
        if self.dry_run {
            let Findings { keys, expired, unsupported, .. } = block_on(self.check(&opened.source))?;
            if self.prune {
                print_stderr("sloop: note: --verify names the keys that --prune would delete, as \"extra\"");
            }
            let counts = [("expired", expired), ("unsupported", unsupported)];
            return Ok(self.summary(keys, "can be imported", &counts));
        }
        run(node, async |client| {
            if self.verify {
                Box::pin(self.verify(client, opened)).await
            } else {
                Box::pin(self.copy(client, opened)).await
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

    fn open_server(&self) -> Result<Opened, CliError> {
        let server = Server::new(&self.source, &self.tls_files())?;
        if self.key.is_some() || self.expires_from.is_some() || self.dates.is_some() {
            return Err(CliError::usage(
                "Redis keys keep their names and TTLs: omit --key, --expires-from and --dates",
            ));
        }
        let session = server.connect()?;
        if self.prune && session.is_shard {
            return Err(CliError::usage("--prune would delete the keys of the other shards of this Redis Cluster"));
        }
        if session.is_shard {
            print_stderr("sloop: note: this is one shard of a Redis Cluster: repeat the command for each primary");
        }
        let databases = Vec::from_iter(session.databases.iter().filter_map(|number| Database::new(*number)));
        let scope = (!session.is_shard).then_some(Scope(databases));
        Ok(Opened { source: Arc::new(Source::Redis(server)), scope, has_exact_times: session.has_expire_time })
    }

    fn open_records(&self) -> Result<Opened, CliError> {
        let TlsFiles { ca, cert, key } = self.tls_files();
        if self.prune || ca.or(cert).or(key).is_some() {
            return Err(CliError::usage("--prune, --source-ca, --source-cert and --source-key need a Redis URL"));
        }
        if self.dates.is_some() && self.expires_from.is_none() {
            return Err(CliError::usage("--dates applies only to the column that --expires-from names"));
        }
        if self.source.starts_with("s3://") {
            return Err(CliError::usage("download the export first, as in `aws s3 sync s3://BUCKET/PREFIX ./export`"));
        }
        let path: PathBuf = parse_path(&self.source).map_err(CliError::usage)?;
        let records = Records::open(&path, self.key.clone(), self.expires_from.clone(), self.dates)?;
        Ok(Opened { source: Arc::new(Source::Records(records)), scope: None, has_exact_times: true })
    }

    /// Runs the first pass.
    async fn check(&self, source: &Arc<Source>) -> Result<Findings, CliError> {
        let findings = Reader::spawn(source, Pass::Check, "checking", Findings::default())?.finish().await;
        findings
            .and_then(|findings| self.unsupported_error(&findings).map_or(Ok(findings), Err))
            .map_err(|error| CliError { message: format!("{}. Nothing was written", error.message), ..error })
    }

    fn unsupported_error(&self, findings: &Findings) -> Option<CliError> {
        if findings.unsupported == 0 || self.skip_unsupported {
            return None;
        }
        let message = format!(
            "sloop cannot hold {} of the keys, which are named above: change them, or add --skip-unsupported",
            findings.unsupported
        );
        Some(if self.dry_run || self.verify { CliError::negative(message) } else { CliError::failure(message) })
    }

    async fn copy(&self, client: Client, Opened { source, scope, .. }: Opened) -> Result<CommandResult, CliError> {
        let mut reader = Reader::spawn(&source, Pass::Copy, "importing", self.check(&source).await?)?;
        let mut loader = Loader::new(client, if self.keep { Keep::Values } else { Keep::Nothing }, None);
        loader.expects_new_keys = true;
        let result = async {
            while let Some(batch) = reader.next_batch().await {
                for (key, values) in batch {
                    loader.write(key, values).await?;
                }
            }
            reader.finish().await
        };
        let result = result.await;
        let hint = "The import is incomplete: run it again for the rest. Writes in flight may still take effect";
        let findings = loader.finish(result).await.map_err(|error| error.with_hint(hint))?;
        loader.stats.check()?;
        // A running server may have got such keys since the first pass.
        if let Some(error) = self.unsupported_error(&findings) {
            return Err(error.with_hint("The other keys were written, and none were pruned"));
        }
        let LoadStats { keys, written, replaced, deleted, expired_keys, .. } = loader.stats;
        if self.prune
            && let Some(scope) = scope
        {
            // The URL may name the wrong database, or the server may have lost its data since the first pass.
            if findings.keys == 0 {
                let error = CliError::failure("the source has no keys to import, so --prune would delete them all");
                return Err(error.with_hint("Check the URL. To empty a database, use `sloop del --prefix`"));
            }
            let pruned = loader.prune(scope.prefix(), |key| !scope.is_extra(key, &findings)).await;
            pruned.map_err(|error| error.with_hint(hint))?;
        }
        let written = written - deleted;
        let counts = [
            ("created", written - replaced),
            ("replaced", replaced),
            ("unchanged", keys - written - expired_keys),
            ("expired", expired_keys),
            ("deleted", loader.stats.deleted),
            ("unsupported", findings.unsupported),
        ];
        Ok(CommandResult { output: self.summary(keys, "read", &counts), ..CommandResult::default() })
    }

    async fn verify(&self, client: Client, opened: Opened) -> Result<CommandResult, CliError> {
        let Opened { source, scope, has_exact_times } = opened;
        // Only a file can be malformed, and the comparison names the unsupported keys of a server.
        let mut checked = Findings::default();
        if matches!(*source, Source::Records(_)) {
            checked = Reader::spawn(&source, Pass::Check, "checking", checked)?.finish().await?;
        }
        let mut verifier = Verifier::new(client, has_exact_times);
        let findings = verifier.run(Reader::spawn(&source, Pass::Copy, "verifying", checked)?, scope.as_ref()).await?;
        let Verifier { missing, different, extra, .. } = verifier;
        let counts =
            [("missing", missing), ("different", different), ("extra", extra), ("unsupported", findings.unsupported)];
        let error = match missing + different + extra {
            0 => self.unsupported_error(&findings),
            count => Some(CliError::negative(format!("the cluster differs from the source in {count} of the keys"))),
        };
        Ok(CommandResult { output: self.summary(findings.keys, "compared", &counts), notes: vec![], error })
    }

    fn summary(&self, keys: u64, outcome: &str, counts: &[(&str, u64)]) -> CommandOutput {
        if self.json {
            let members =
                counts.iter().chain(&[("keys", keys)]).map(|(name, count)| (*name, json!(count))).collect::<Json>();
            return CommandOutput::json(&members);
        }
        let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}")));
        CommandOutput::from(format!("{keys} keys {outcome}: {}\n", counts.join(", ")))
    }
}
