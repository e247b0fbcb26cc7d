//! `sloop import --verify`.

use futures_util::future::join_all;
use sloop_client::{Client, Entry, Key};
use sloop_wire::message::SavedValue;

use super::item::{expires_at, have_same_contents, now};
use super::source::{Findings, Reader, Scope};
use crate::command::{CliError, print_stderr};
use crate::data::dump_format;
use crate::data::key_set::FullListing;
use crate::data::retry::with_retries;
use crate::data::run::key_error;

/// How far apart two clocks may be, in milliseconds. A key that expires within this time may be gone already.
const CLOCK_TOLERANCE_MS: i64 = 1_000;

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

    pub(super) async fn run(&mut self, mut reader: Reader, scope: Option<&Scope>) -> Result<Findings, CliError> {
        let client = self.client.clone();
        let quorum = with_retries(|| client.cluster_wide_quorum()).await?;
        while let Some(batch) = reader.next_batch().await {
            let get = |key: &Key| {
                if key.is_linearizable() { client.get(key) } else { client.get(key).strict().quorum(quorum) }
            };
            let entries = join_all(batch.iter().map(|(key, _)| with_retries(move || get(key)))).await;
            for ((key, values), entry) in batch.into_iter().zip(entries) {
                self.compare(&entry.map_err(|error| key_error(&key, &error))?, values);
            }
        }
        let findings = reader.finish().await?;
        if let Some(scope) = scope {
            let mut listing = Box::pin(FullListing::start(&client, scope.prefix())).await?;
            while let Some(page) = listing.next_page().await? {
                for key in page.iter().filter(|key| scope.is_extra(key, &findings)) {
                    print_stderr(&format!("sloop: extra: {key}"));
                    self.extra += 1;
                }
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
