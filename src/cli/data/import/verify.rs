//! `sloop import --verify`.

use sloop_client::{Client, Entry};
use sloop_wire::message::SavedValue;

use super::findings::Findings;
use super::item::{expires_at, have_same_contents, now};
use super::source::Reader;
use crate::command::{CliError, print_stderr};
use crate::data::dump_format;
use crate::data::key_set::{CLOCK_TOLERANCE_MS, read_keys};
use crate::data::retry::with_retries;

/// Compares a cluster with a source, and names each key that differs.
pub(super) struct Verifier {
    client: Client,
    /// Whether the source reports absolute expiry times. Those that are computed from a TTL vary between reads.
    has_exact_times: bool,
    pub(super) missing: u64,
    pub(super) different: u64,
    pub(super) extra: u64,
}

impl Verifier {
    pub(super) fn new(client: Client, has_exact_times: bool) -> Verifier {
        Verifier { client, has_exact_times, missing: 0, different: 0, extra: 0 }
    }

    /// Compares the keys of the source. If it has a `scope`, the other keys with that prefix may be extra.
    pub(super) async fn run(&mut self, mut reader: Reader, scope: Option<&[u8]>) -> Result<Findings, CliError> {
        let client = self.client.clone();
        let quorum = with_retries(|| client.cluster_wide_quorum()).await?;
        while let Some(batch) = reader.next_batch().await {
            let (keys, expected): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            for (entry, values) in read_keys(&client, &keys, quorum).await?.iter().zip(expected) {
                self.compare(entry, values);
            }
        }
        let findings = reader.finish().await?;
        if let Some(prefix) = scope {
            for key in findings.extra_keys(&client, prefix).await? {
                print_stderr(&format!("sloop: extra: {key}"));
                self.extra += 1;
            }
        }
        Ok(findings)
    }

    fn compare(&mut self, entry: &Entry, mut expected: Vec<SavedValue>) {
        let key = entry.key();
        if entry.is_absent() {
            if expires_at(&expected).is_none_or(|time| time > now().offset_by(CLOCK_TOLERANCE_MS)) {
                print_stderr(&format!("sloop: missing: {key}"));
                self.missing += 1;
            }
            return;
        }
        let mut found = dump_format::values(entry);
        let is_same_expiry = match (expires_at(&found), expires_at(&expected)) {
            (Some(left), Some(right)) if !self.has_exact_times => left.0.abs_diff(right.0) <= CLOCK_TOLERANCE_MS as u64,
            (left, right) => left == right,
        };
        for values in [&mut found, &mut expected] {
            values.retain(|saved| !saved.is_key_ttl());
            values.sort_by(|left, right| left.field.cmp(&right.field));
        }
        let is_same = |(left, right): (&SavedValue, &SavedValue)| {
            left.field == right.field && have_same_contents(key, &left.value, &right.value)
        };
        let is_same_value = found.len() == expected.len() && found.iter().zip(&expected).all(is_same);
        if !is_same_value || !is_same_expiry {
            print_stderr(&format!("sloop: different {}: {key}", if is_same_value { "expiry" } else { "value" }));
            self.different += 1;
        }
    }
}
