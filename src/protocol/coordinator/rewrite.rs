//! The later replication rounds of a blind put, after replicas have reported versions that it missed. `overwrite.rs`
//! explains the protocol.

use std::sync::Arc;

use sloop_wire::message::ServerError;
use sloop_wire::types::Instant;

use super::local_write::LocalWrite;
use super::overwrite::Overwrite;
use super::replicate::Replication;
use crate::causality::Version;
use crate::state::ShardState;
use crate::state::key_queues::KeyVersions;

impl Replication {
    /// Merges the reported versions into `newest`, rewrites the value if a missed version remains, and returns the
    /// round that replicates the result.
    pub(super) fn into_next_round(
        self,
        state: &mut ShardState,
        deadline: Instant,
        newest: &mut KeyVersions,
    ) -> Result<Replication, ServerError> {
        let error = self.reconcile_error();
        let Replication { mut write, quorum, round, overwrite, .. } = self;
        let overwrite = overwrite.expect("only a blind put has another round");
        let reported = Arc::clone(overwrite.reported());
        let partition = write.spec.partition;
        let (merged, lsn) = state.merge(&write.spec.key, &reported, newest.take());
        newest.clone_from(&merged);
        let may_coordinate =
            state.view.is_write_replica(state.view.me, partition) || (!write.spec.strict && state.hints.has_capacity());
        let merged = match merged {
            Some(merged) if may_coordinate && !state.wal_failed => merged,
            _ => return Err(error),
        };
        write.versions = Arc::clone(&merged);
        write.lsn = lsn;

        let missed = overwrite.missed_versions(&reported, &merged);
        // A later put has replaced this one, has missed the same values, and is about to do its own rewrite. Give it
        // one round trip, because rewriting this put would resurrect a value that was already replaced.
        let defers = !missed.is_empty() && !merged.contains(overwrite.dot) && round == 0;
        if !missed.is_empty() && !defers {
            write = rewrite(state, write, overwrite.first_version(), &missed).ok_or(error)?;
            *newest = Some(Arc::clone(&write.versions));
        }
        write.delta = Arc::clone(&write.versions);

        let overwrite = if defers {
            Some(overwrite.defer_rewrite())
        } else if overwrite.needs_more_reports(state, partition, quorum.needed(), round) {
            Overwrite::new(state, &write, deadline).map(|next| next.after(&overwrite))
        } else {
            None
        };
        Ok(Replication::new(&state.view, write, round + 1, overwrite))
    }

    /// Returns the error for a put that cannot start its next round. Its first version is stored, so the error must not
    /// imply that nothing was written.
    pub(super) fn reconcile_error(&self) -> ServerError {
        ServerError::QuorumNotMet { needed: self.quorum.needed(), got: 0 }
    }
}

/// Appends the second version of a put, which replaces `first` and `missed`. Returns `None` if the key would exceed a
/// limit.
fn rewrite(state: &mut ShardState, write: LocalWrite, first: &Version, missed: &[&Version]) -> Option<LocalWrite> {
    state.actor.renew_if_keys_removed(write.spec.partition);
    let dot = state.actor.next_dot(Some(&write.versions));
    let created = write.versions.rewrite(dot, first, missed).ok()?;
    state.stats.rewrites += 1;
    let mut rewritten = LocalWrite::append(state, write.spec, Some(&write.versions), dot, created);
    rewritten.replaced = write.replaced;
    let result = &mut rewritten.result;
    if write.result.deduplicated {
        result.superseded.clear();
    } else {
        result.superseded.retain(|dot| missed.iter().any(|version| version.dot == *dot));
        result.superseded.extend(&write.result.superseded);
        result.superseded.sort_unstable();
    }
    result.written_at = first.written_at;
    result.expires_at = first.expires_at();
    result.deduplicated = write.result.deduplicated;
    result.incomplete = !result.deduplicated;
    Some(rewritten)
}
