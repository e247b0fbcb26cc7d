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
use crate::core::Core;
use crate::core::keys::State;
use crate::core::waiters::{ReplyTo, Task};
use crate::io::Held;

impl Coordinator {
    /// Starts the next round of a put as soon as the newest state of its key is known.
    pub(super) fn reconcile(&mut self, core: &mut Core, reply_to: ReplyTo, put: Box<Reconciliation>) {
        match core.newest(&put.write.key, Held::Unknown) {
            Held::Known(newest) => _ = self.reconcile_with(core, reply_to, *put, newest),
            Held::Unknown => {
                core.queue(&put.write.key, Task::Create(reply_to.requester));
                self.wait(core, reply_to, Coordinated::Reconcile(put));
            }
        }
    }

    /// Merges the reported sets, rewrites the value if any missed value is left, and replicates the result. Returns the
    /// key's new state.
    pub(super) fn reconcile_with(
        &mut self,
        core: &mut Core,
        reply_to: ReplyTo,
        put: Reconciliation,
        newest: State,
    ) -> State {
        let failure = put.quorum_failure();
        let Reconciliation { mut write, overwrite, round, needed } = put;
        let reported = overwrite.reported.clone().expect("only a put with a report is reconciled");
        let (newest, mut append) = core.merge_in(&write.key, &reported, newest);
        let may_coordinate =
            core.view.is_write_replica(core.view.me, write.partition) || (!write.strict && core.hints.has_room());
        let state = match &newest {
            Some(state) if may_coordinate && !core.stopped => Arc::clone(state),
            _ => {
                core.finish(reply_to.requester, Err(failure));
                return newest;
            }
        };
        write.state = Arc::clone(&state);
        let missed = overwrite.missed(&reported, &state);
        // A later put that has replaced this one has missed the same values, and is about to rewrite its own. It gets
        // one round trip to do so, because a rewrite of this put would bring back a value that was already replaced.
        let defers = !missed.is_empty() && !state.contains(overwrite.dot) && round == 0;
        if !missed.is_empty() && !defers {
            match self.rewrite(core, &write, &overwrite, &missed) {
                Some(appended) => {
                    (write.written, write.state, append) = (appended.written, appended.state, appended.append)
                }
                None => {
                    core.finish(reply_to.requester, Err(failure));
                    return newest;
                }
            }
        }
        let overwrite = if defers {
            Some(overwrite.deferred())
        } else if round == 0 && !overwrite.has_quorum_of_reports(core, write.partition, needed) {
            // The next round may reach replicas that have not reported, and the reply would count them.
            Overwrite::new(core, &write, reply_to.deadline).map(|next| next.after(&overwrite))
        } else {
            None
        };
        let state = Arc::clone(&write.state);
        let quorum = JointQuorum::new(&core.view, write.partition, write.asked);
        let replication = Replication::new(write, quorum, round + 1, overwrite);
        self.replicate(core, reply_to, Box::new(replication), append, &state);
        Some(state)
    }

    /// Appends the second version of a put. Returns `None` if the key would exceed a limit.
    fn rewrite(
        &mut self,
        core: &mut Core,
        write: &LocalWrite,
        overwrite: &Overwrite,
        missed: &[&Version],
    ) -> Option<AppendedWrite> {
        let first = overwrite.first_version();
        core.actor.renew_if_dropped(write.partition);
        let dot = core.actor.next_dot(Some(&write.state));
        let created = write.state.rewrite(dot, first, missed).ok()?;
        core.actor.use_dot(dot);
        core.stats.rewrites += 1;
        let mut appended = self.append(core, write.key.clone(), Some(&write.state), dot, created);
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
