//! The later rounds of a put without a context whose replicas have reported more than it covers. `overwrite.rs`
//! explains the protocol.

use std::sync::Arc;

use super::joint_quorum::JointQuorum;
use super::local_write::LocalWrite;
use super::overwrite::{Overwrite, Reconciliation};
use super::replicate::Replication;
use super::write::AppendedWrite;
use super::{Coordinated, Coordinator};
use crate::causality::Version;
use crate::io::Held;
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, ReplyTo};
use crate::state::key_queues::KeyVersions;

impl Coordinator {
    /// Starts the next round of a put as soon as the newest state of its key is known.
    pub(super) fn reconcile(&mut self, state: &mut ShardState, reply_to: ReplyTo, put: Box<Reconciliation>) {
        match state.newest(&put.write.key, Held::Unknown) {
            Held::Known(newest) => _ = self.reconcile_with(state, reply_to, *put, newest),
            Held::Unknown => {
                state.enqueue(&put.write.key, KeyTask::Write(reply_to.requester));
                self.wait(state, reply_to, Coordinated::Reconcile(put));
            }
        }
    }

    /// Merges the reported sets, rewrites the value if any missed value is left, and replicates the result. Returns the
    /// key's new state.
    pub(super) fn reconcile_with(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        put: Reconciliation,
        newest: KeyVersions,
    ) -> KeyVersions {
        let failure = put.quorum_failure();
        let Reconciliation { mut write, overwrite, round, needed } = put;
        let reported = overwrite.reported.clone().expect("only a put with a report is reconciled");
        let (newest, mut append) = state.merge(&write.key, &reported, newest);
        let may_coordinate = state.view.is_write_replica(state.view.me, write.partition)
            || (!write.strict && state.hints.has_capacity());
        let versions = match &newest {
            Some(versions) if may_coordinate && !state.wal_failed => Arc::clone(versions),
            _ => {
                state.reply(reply_to.requester, Err(failure));
                return newest;
            }
        };
        write.versions = Arc::clone(&versions);
        let missed = overwrite.missed(&reported, &versions);
        // A later put that has replaced this one has missed the same values, and is about to rewrite its own. It gets
        // one round trip to do so, because a rewrite of this put would bring back a value that was already replaced.
        let defers = !missed.is_empty() && !versions.contains(overwrite.dot) && round == 0;
        if !missed.is_empty() && !defers {
            match self.rewrite(state, &write, &overwrite, &missed) {
                Some(appended) => {
                    (write.written, write.versions, append) = (appended.written, appended.versions, appended.append)
                }
                None => {
                    state.reply(reply_to.requester, Err(failure));
                    return newest;
                }
            }
        }
        let overwrite = if defers {
            Some(overwrite.deferred())
        } else if round == 0 && !overwrite.has_quorum_of_reports(state, write.partition, needed) {
            // The next round may reach replicas that have not reported, and the reply would count them.
            Overwrite::new(state, &write, reply_to.deadline).map(|next| next.after(&overwrite))
        } else {
            None
        };
        let versions = Arc::clone(&write.versions);
        let quorum = JointQuorum::new(&state.view, write.partition, write.asked);
        let replication = Replication::new(write, quorum, round + 1, overwrite);
        self.replicate(state, reply_to, Box::new(replication), append, &versions);
        Some(versions)
    }

    /// Appends the second version of a put. Returns `None` if the key would exceed a limit.
    fn rewrite(
        &mut self,
        state: &mut ShardState,
        write: &LocalWrite,
        overwrite: &Overwrite,
        missed: &[&Version],
    ) -> Option<AppendedWrite> {
        let first = overwrite.first_version();
        state.actor.renew_if_dropped(write.partition);
        let dot = state.actor.next_dot(Some(&write.versions));
        let created = write.versions.rewrite(dot, first, missed).ok()?;
        state.actor.use_dot(dot);
        state.stats.rewrites += 1;
        let mut appended = self.append(state, write.key.clone(), Some(&write.versions), dot, created);
        let written = &mut appended.written;
        written.superseded.retain(|replaced| missed.iter().any(|version| version.dot == *replaced));
        written.superseded.extend(write.written.superseded.iter().copied());
        written.superseded.sort_unstable();
        if write.written.deduplicated {
            written.superseded.clear();
        }
        written.written_at = first.written_at;
        written.expires_at = first.expires_at();
        written.deduplicated = write.written.deduplicated;
        written.incomplete = !written.deduplicated;
        Some(appended)
    }
}
