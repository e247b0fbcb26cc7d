//! What an import does with its source: check it, copy it, or compare it with the cluster.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use serde_json::{Value as Json, json};
use sloop_client::{Client, Key, WallTime};
use sloop_resp::Database;

use super::Import;
use super::findings::Findings;
use super::item::{Pass, expires_at, now};
use super::source::{Reader, Source};
use super::verify::Verifier;
use crate::command::{CliError, CommandOutput, print_stderr};
use crate::data::deletion::Deletion;
use crate::data::key_set::{cluster_time, live_keys};
use crate::data::load::{Keep, LoadStats, Loader};
use crate::data::run::CommandResult;
use crate::format::merge_json;

/// A source, and what it allows a comparison to conclude.
pub(super) struct Opened {
    pub(super) source: Arc<Source>,
    /// A prefix of all keys that may be extra, if the source is a whole Redis server.
    pub(super) scope: Option<&'static [u8]>,
    pub(super) has_exact_times: bool,
    /// The commands that a server has run and that sloop lacks, with the number of their calls.
    pub(super) missing_commands: BTreeMap<String, u64>,
}

/// The keys of the cluster that an import deletes.
struct Doomed {
    /// Those that the source lacks.
    extra: Vec<Key>,
    /// Those whose records have expired.
    expired: Vec<Key>,
}

impl Doomed {
    fn deletion(&self) -> Deletion {
        let mut databases = BTreeMap::new();
        for database in self.extra.iter().filter_map(Database::of) {
            *databases.entry(database.number()).or_insert(0) += 1;
        }
        let mut deletion = Deletion::default();
        for (number, count) in databases {
            deletion.add(count, format_args!("of database {number} that the import does not have"));
        }
        if !self.extra.is_empty() {
            deletion.warn("If they belong to another application, import into a free database with --map-db.");
        }
        deletion.add(self.expired.len(), "that have expired in the source, but not in the cluster");
        deletion
    }
}

impl Import {
    /// Runs the first pass, for which keys have expired if their time is not after `now`.
    async fn check(&self, opened: &Opened, now: WallTime) -> Result<Findings, CliError> {
        let findings = Reader::spawn(&opened.source, Pass::Check, "checking", Findings::at(now))?.finish().await;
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

    /// Runs the first pass, and finds the keys that the import would delete.
    async fn plan(&self, client: &Client, opened: &Opened) -> Result<(Findings, Doomed), CliError> {
        let findings = self.check(opened, cluster_time(client).await?).await?;
        // The URL may name the wrong database, or the server may have lost its data.
        if self.prune && findings.keys == 0 {
            let error = CliError::failure("the source has no keys to import, so --prune would delete them all");
            return Err(error.with_hint("Check the URL. To empty a database, use `sloop del --prefix`"));
        }
        let extra = match opened.scope {
            Some(prefix) if self.prune => findings.extra_keys(client, prefix).await?,
            _ => vec![],
        };
        let expired = if self.keep { vec![] } else { live_keys(client, &findings.expired_keys).await? };
        Ok((findings, Doomed { extra, expired }))
    }

    /// Runs `--dry-run` without a cluster.
    pub(super) async fn dry_run(&self, opened: &Opened) -> Result<CommandOutput, CliError> {
        let findings = self.check(opened, now()).await?;
        Ok(self.summary(opened, &findings, "can be imported", &[("expired", findings.expired)]))
    }

    /// Runs `--dry-run --prune`.
    pub(super) async fn preview(&self, client: Client, opened: &Opened) -> Result<CommandOutput, CliError> {
        let (findings, doomed) = self.plan(&client, opened).await?;
        for line in doomed.deletion().to_string().lines() {
            print_stderr(&format!("sloop: dry run: {line}"));
        }
        let counts = [("expired", findings.expired), ("extra", doomed.extra.len() as u64)];
        Ok(self.summary(opened, &findings, "can be imported", &counts))
    }

    pub(super) async fn copy(&self, client: Client, opened: &Opened) -> Result<CommandOutput, CliError> {
        let (checked, doomed) = self.plan(&client, opened).await?;
        doomed.deletion().confirm(self.yes)?;
        let now = checked.now;
        let mut reader = Reader::spawn(&opened.source, Pass::Copy, "importing", checked)?;
        let mut loader = Loader::new(client, if self.keep { Keep::Values } else { Keep::Nothing }, None);
        loader.expects_new_keys = true;
        let result = async {
            for key in doomed.expired {
                loader.write(key, vec![]).await?;
            }
            loader.finish(Ok(())).await?;
            let before = mem::take(&mut loader.stats);
            while let Some(batch) = reader.next_batch().await {
                for (key, values) in batch {
                    if expires_at(&values).is_none_or(|time| time > now) {
                        loader.write(key, values).await?;
                    }
                }
            }
            Ok((reader.finish().await?, before.deleted))
        };
        let result = result.await;
        let hint = "The import is incomplete: run it again for the rest. Writes in flight may still take effect";
        let (findings, deleted_first) = loader.finish(result).await.map_err(|error| error.with_hint(hint))?;
        loader.stats.check()?;
        // A running server may have got such keys since the first pass.
        if let Some(error) = self.unsupported_error(&findings) {
            return Err(error.with_hint("The other keys were written, and none were pruned"));
        }
        let LoadStats { keys, written, replaced, deleted, expired_keys, .. } = loader.stats;
        let extra = doomed.extra.into_iter().filter(|key| !findings.has(key)).collect();
        loader.prune(opened.scope.unwrap_or_default(), extra).await.map_err(|error| error.with_hint(hint))?;
        let written = written - deleted;
        let counts = [
            ("created", written - replaced),
            ("replaced", replaced),
            ("unchanged", keys - written - expired_keys),
            ("expired", findings.expired + expired_keys),
            ("deleted", deleted_first + loader.stats.deleted),
        ];
        Ok(self.summary(opened, &findings, "read", &counts))
    }

    pub(super) async fn verify(&self, client: Client, opened: &Opened) -> Result<CommandResult, CliError> {
        let Opened { source, scope, has_exact_times, .. } = opened;
        // Only a file can be malformed, and the comparison names the unsupported keys of a server.
        let mut checked = Findings::at(cluster_time(&client).await?);
        if matches!(**source, Source::Records(_)) {
            checked = Reader::spawn(source, Pass::Check, "checking", checked)?.finish().await?;
        }
        let mut verifier = Verifier::new(client, *has_exact_times);
        let findings = verifier.run(Reader::spawn(source, Pass::Copy, "verifying", checked)?, *scope).await?;
        let Verifier { missing, different, extra, .. } = verifier;
        let counts = [("missing", missing), ("different", different), ("extra", extra), ("expired", findings.expired)];
        let error = match missing + different + extra {
            0 => self.unsupported_error(&findings),
            count => Some(CliError::negative(format!("the cluster differs from the source in {count} of the keys"))),
        };
        Ok(CommandResult { output: self.summary(opened, &findings, "compared", &counts), notes: vec![], error })
    }

    /// Accounts for the whole source: each row or name is a key, is unsupported, or was skipped.
    fn summary(&self, opened: &Opened, findings: &Findings, outcome: &str, counts: &[(&str, u64)]) -> CommandOutput {
        let Findings { keys, unsupported, skipped, ignored_expiries, evicted, .. } = findings;
        let counts = [counts, &[("unsupported", *unsupported)]].concat();
        if self.json {
            let details = json!({
                "keys": keys, "skipped": skipped, "ignoredExpiries": ignored_expiries, "evicted": evicted,
                "missingCommands": opened.missing_commands,
            });
            let counts = counts.iter().map(|(name, count)| (*name, json!(count))).collect::<Json>();
            return CommandOutput::json(&merge_json(counts, details));
        }
        let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{count} {name}")));
        let total = if outcome == "read" { keys + unsupported } else { *keys };
        let mut output = CommandOutput::from(format!("{total} keys {outcome}: {}\n", counts.join(", ")));
        if !skipped.is_empty() {
            let counts = Vec::from_iter(skipped.iter().map(|(skip, count)| format!("{count} {}", skip.describe())));
            output.line(&format!("skipped: {}", counts.join(", ")));
        }
        if *ignored_expiries > 0 {
            output.line(&format!(
                "{ignored_expiries} keys never expire: their expiry is over 100 years away, or DynamoDB ignores it"
            ));
        }
        output
    }
}
