//! Copies a partition's registers and acceptor record from other replicas, for one of these [goals](Goal):
//!
//! - **Recovery.** An acceptor that has forgotten a vote would break Paxos, and a node cannot tell whether its disk is
//!   an old image. So it neither votes nor proposes after a start, or after damage, until it has copied from the other
//!   replicas. That is enough, because a proposer stores each promise and register before it asks for votes.
//! - **Transfer.** A new replica copies from all old ones before a majority of the new layout may decide alone.
//! - **Catch-up.** A proposer copies from a majority that has promised its ballot, which prepares all keys at once.
//!
//! If a majority has lost data, no replica may be left that has a chosen register, and nobody can tell. A recovery or a
//! transfer then does not finish until the operator accepts the loss, so requests fail rather than go back in time.
//!
//! One request to each peer core [compares](super::source) many partitions, and only the leaves that differ are then
//! [copied](super::copy). A partition without linearizable keys needs no disk access on either side. A copy
//! scans whole leaves, so a restarted node first waits for its hints (`state/hint_wait.rs`), and then compares again.

use std::collections::{BTreeMap, BTreeSet};

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::timeouts::{DISCOVERY_TIME, PEER_REQUEST_TIMEOUT};
use sloop_wire::types::{Instant, Key, NodeId};
use smallvec::SmallVec;

use super::copy::{Copies, Progress};
use crate::causality::{AcceptorRecord, Ballot};
use crate::ids::Lsn;
use crate::io::Effect;
use crate::io::event::Event;
use crate::limits::{MAX_RECOVERY_PARTITIONS, RECOVERY_BACKOFF, SESSION_BACKOFF};
use crate::merkle::{MerkleTrees, RegisterLeaves};
use crate::peer::{AcceptorState, AcceptorStatus, PeerRequest, PeerResponse, PeerResult, PullScope};
use crate::ring::{ChangeStep, Layout};
use crate::state::ShardState;
use crate::state::continuations::{JobId, RpcPurpose};
use crate::state::verdict::Verdict;

/// The partitions whose registers this shard is copying.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    jobs: BTreeMap<Partition, Job>,
    jobs_started: u64,
    pub(crate) copies: Copies,
    /// The newest layout and the step of its change, for which the jobs have chosen their sources.
    step: Option<(LayoutId, Option<ChangeStep>)>,
    /// The partitions that this shard gains in the current step, and has not copied yet.
    untransferred: BTreeSet<Partition>,
    /// The keys that were undecodable. If no other replica has such a key, it counts as absent after one recovery.
    undecodable: BTreeSet<Key>,
}

/// Why a partition is copied, which decides how many sources it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// Recovery after a start. It needs all replicas that respond, and at least a majority.
    Restart,
    /// Recovery after a loss of data. It needs all replicas.
    Damage,
    /// Needs all replicas of the old layout.
    Transfer,
    /// Needs a majority that has promised this ballot.
    CatchUp(Ballot),
}

/// The copy of one partition from all of its sources.
#[derive(Debug)]
struct Job {
    id: JobId,
    goal: Goal,
    sources: BTreeMap<NodeId, Source>,
    /// When the job last lacked a majority, or got a page.
    waiting_since: Instant,
    /// The WAL record that makes the acceptor record durable.
    lsn: Lsn,
    loss: Loss,
}

/// Whether a job has found that a majority has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    NotFound,
    Reported,
    /// The operator has agreed to continue from the registers that are left.
    Accepted,
}

#[derive(Debug, Default)]
struct Source {
    stage: Stage,
    failures: u32,
    not_before: Instant,
    /// The status in its last response.
    status: Option<AcceptorStatus>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Due,
    Comparing,
    /// Some leaves differ, but hints may yet make them equal.
    AwaitingHints,
    Copying,
    Copied,
}

impl Recovery {
    /// Returns the partitions in which this shard does not vote yet.
    pub(crate) fn recovering(&self) -> impl Iterator<Item = Partition> {
        let jobs = self.jobs.iter().filter(|(_, job)| matches!(job.goal, Goal::Restart | Goal::Damage));
        jobs.map(|(partition, _)| *partition)
    }

    /// Whether a partition waits for the operator to accept the loss of its majority.
    pub(crate) fn has_lost_majority(&self) -> bool {
        self.jobs.values().any(|job| job.loss == Loss::Reported)
    }

    /// Whether this shard has restarted, and is about to vote again in a partition that has used Paxos.
    pub(crate) fn is_rejoining(&self, state: &ShardState) -> bool {
        self.jobs.iter().any(|(&partition, job)| {
            let up =
                || job.sources.keys().copied().filter(|node| state.verdict(partition, *node) < Verdict::Unreachable);
            job.goal == Goal::Restart
                && state.acceptor(partition) != AcceptorRecord::default()
                && state.is_readable_replica(partition)
                && is_majority_with(state, partition, up())
        })
    }

    /// Whether this shard has the registers of all partitions that it gains in the current step of a layout change.
    pub(crate) fn has_transferred_all(&self) -> bool {
        self.untransferred.is_empty()
    }

    /// Starts over in each step of a layout change, and at its end. A source that has been copied may have voted since,
    /// for a proposer that is no longer a source.
    pub(crate) fn on_view(&mut self, state: &ShardState) {
        let view = &state.view;
        let step = Some((view.newest_layout_id(), view.change.as_ref().map(|change| change.step)));
        if view.epoch == 0 || self.step == step {
            return;
        }
        self.step = step;
        self.jobs.clear();
        self.copies.clear();
        self.untransferred.clear();
        for partition in state.partitions() {
            self.start_recovery(state, partition);
            if state.must_transfer(partition) {
                self.untransferred.insert(partition);
            }
        }
    }

    /// Starts over after the store has suspended or resumed a partition, or has lost a key of it.
    pub(crate) fn restart(&mut self, state: &mut ShardState, partition: Partition, is_damaged: bool) {
        if is_damaged {
            state.acceptor_statuses.set(partition, AcceptorStatus::Damaged);
        }
        state.end_ballot(partition);
        self.jobs.remove(&partition);
        self.copies.cancel(partition);
        if state.view.epoch > 0 {
            self.start_recovery(state, partition);
        }
    }

    /// Treats an entry that cannot be decoded as damage, if it was a register.
    pub(crate) fn on_undecodable(&mut self, state: &mut ShardState, key: &Key) {
        if key.is_linearizable() && self.undecodable.insert(key.clone()) {
            self.restart(state, state.ring.partition(key), true);
        }
    }

    /// Lets a partition continue if it has lost its majority, or if the recovery from its present damage finds that.
    pub(crate) fn accept_loss(&mut self, partition: Partition) {
        let is_affected = |job: &&mut Job| job.loss == Loss::Reported || job.goal == Goal::Damage;
        if let Some(job) = self.jobs.get_mut(&partition).filter(is_affected) {
            job.loss = Loss::Accepted;
            job.sources.values_mut().for_each(|source| source.not_before = Instant::default());
        }
    }

    fn start_recovery(&mut self, state: &ShardState, partition: Partition) {
        let goal = match state.acceptor_statuses.get(partition) {
            AcceptorStatus::Restarted => Goal::Restart,
            AcceptorStatus::Damaged => Goal::Damage,
            AcceptorStatus::Recovered => return,
        };
        if state.view.is_write_replica(state.view.me, partition) {
            self.start(state, partition, goal);
        }
    }

    /// Starts a job, unless the partition has one or is suspended.
    fn start(&mut self, state: &ShardState, partition: Partition, goal: Goal) {
        if self.jobs.contains_key(&partition) || state.missing.is_suspended(partition) {
            return;
        }
        // The old replicas are sources of a recovery until the change is complete, even once they no longer vote.
        let layouts = state.view.write_layouts().take(if goal == Goal::Transfer { 1 } else { 2 });
        let nodes = layouts.flat_map(|layout| layout.replicas(partition)).filter(|node| *node != state.view.me);
        let sources = nodes.map(|node| (node, Source::default())).collect();
        self.jobs_started += 1;
        let id = JobId(self.jobs_started);
        let waiting_since = state.now.instant;
        self.jobs
            .insert(partition, Job { id, goal, sources, waiting_since, lsn: Lsn::default(), loss: Loss::NotFound });
    }

    /// Starts, continues and finishes the jobs. A transfer waits until `has_streamed`, that is, until repair has
    /// streamed the gained partitions in bulk, which leaves little to copy.
    pub(crate) fn poll(&mut self, state: &mut ShardState, trees: &MerkleTrees, has_streamed: bool) {
        if state.wal_failed {
            self.jobs.clear();
            return self.copies.clear();
        }
        if has_streamed {
            for partition in self.untransferred.clone() {
                self.start(state, partition, Goal::Transfer);
            }
        }
        if state.view.change.is_none() {
            for (partition, ballot) in state.ballots.wanting_catch_up() {
                self.start(state, partition, Goal::CatchUp(ballot));
            }
        }
        self.run_copies(state);
        self.finish_jobs(state);
        self.send_comparisons(state, trees);
    }

    fn send_comparisons(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        // A request says only once whether its sender is restricted.
        let mut batches: BTreeMap<(PeerCore, bool), Vec<_>> = BTreeMap::new();
        for (&partition, job) in &mut self.jobs {
            let awaits_hints = job.awaits_hints(state, partition);
            for (&node, source) in &mut job.sources {
                if source.stage == Stage::AwaitingHints && !awaits_hints {
                    source.stage = Stage::Due;
                    job.waiting_since = state.now.instant;
                }
                if source.stage == Stage::Due
                    && state.now.instant >= source.not_before
                    && state.verdict(partition, node) < Verdict::Unreachable
                    && let Some(peer) = state.peer_core((partition, node))
                {
                    source.stage = Stage::Comparing;
                    // After damage, the tree may cover keys that the store has lost.
                    let tree = if job.goal == Goal::Damage { None } else { trees.tree(partition) };
                    let leaves = tree.map_or_else(RegisterLeaves::default, |tree| tree.registers().clone());
                    let is_restricted = state.view.is_restricted(state.view.me, partition);
                    batches.entry((peer, is_restricted)).or_default().push(((partition, job.id), (partition, leaves)));
                }
            }
        }
        for (((node, _), _), batch) in batches {
            for chunk in batch.chunks(MAX_RECOVERY_PARTITIONS) {
                let (jobs, leaves): (Vec<_>, Vec<_>) = chunk.iter().cloned().unzip();
                state.send(node, jobs[0].0, PeerRequest::Recover(leaves.into()), RpcPurpose::Recover(jobs.into()));
            }
        }
    }

    /// Takes over the acceptor records in a source's response, and starts to copy the leaves that differ.
    pub(crate) fn on_compared(
        &mut self,
        state: &mut ShardState,
        jobs: &[(Partition, JobId)],
        node: NodeId,
        response: &PeerResult,
    ) {
        let states = match response {
            Ok(PeerResponse::Acceptors(states)) if states.len() == jobs.len() => &states[..],
            _ => &[],
        };
        for (i, &(partition, id)) in jobs.iter().enumerate() {
            let Some(job) = self.jobs.get_mut(&partition).filter(|job| job.id == id) else { continue };
            let awaits_hints = job.awaits_hints(state, partition);
            let Some(source) = job.sources.get_mut(&node) else { continue };
            let Some(AcceptorState { record, status, leaves }) = states.get(i).copied().flatten() else {
                source.on_failure(state.now.instant);
                continue;
            };
            job.lsn = state.raise_acceptor(partition, record);
            if state.ballots.current(partition).is_some_and(|own| own < record.promise) {
                state.end_ballot(partition);
            }
            source.status = Some(status);
            match job.goal {
                Goal::CatchUp(ballot) if status != AcceptorStatus::Recovered || record.promise != ballot => {
                    source.on_failure(state.now.instant);
                }
                _ if leaves.is_empty() => source.stage = Stage::Copied,
                _ if awaits_hints => source.stage = Stage::AwaitingHints,
                goal => {
                    source.stage = Stage::Copying;
                    let scope = if matches!(goal, Goal::CatchUp(_)) { PullScope::Votes } else { PullScope::Registers };
                    self.copies.add(partition, node, leaves, scope);
                }
            }
        }
        self.run_copies(state);
        self.finish_jobs(state);
    }

    /// Continues the copies after an input for one of them. This must not run among the tasks of a loaded key.
    #[inline]
    pub(crate) fn run_copies(&mut self, state: &mut ShardState) {
        while let Some((partition, node, progress)) = self.copies.advance(state) {
            let Some(job) = self.jobs.get_mut(&partition) else { continue };
            let Some(source) = job.sources.get_mut(&node) else { continue };
            match progress {
                Progress::Page => job.waiting_since = state.now.instant,
                Progress::Complete => source.stage = Stage::Copied,
                Progress::Failed => source.on_failure(state.now.instant),
            }
        }
    }

    fn finish_jobs(&mut self, state: &mut ShardState) {
        let finished: Vec<_> = self.jobs.extract_if(.., |partition, job| job.is_over(state, *partition)).collect();
        for (partition, mut job) in finished {
            self.copies.cancel(partition);
            if job.loss != Loss::Accepted && job.has_lost_majority(state, partition) {
                job.await_operator(state, partition);
                self.jobs.insert(partition, job);
                continue;
            }
            match job.goal {
                Goal::Restart | Goal::Damage => state.acceptor_statuses.set(partition, AcceptorStatus::Recovered),
                Goal::Transfer => {
                    self.untransferred.remove(&partition);
                }
                Goal::CatchUp(ballot) => state.ballots.on_caught_up(partition, ballot),
            }
        }
    }
}

impl Job {
    /// Whether to leave the differences to hints for now. A partition that needs this node's vote cannot wait.
    fn awaits_hints(&self, state: &ShardState, partition: Partition) -> bool {
        let may_vote = |node| {
            self.sources.get(&node).is_some_and(|source| {
                source.status.is_none_or(|status| status == AcceptorStatus::Recovered)
                    && (state.verdict(partition, node) < Verdict::Unreachable
                        || state.hint_wait.is_connecting(state.now.instant))
            })
        };
        self.goal == Goal::Restart && !state.hint_wait.is_over() && state.is_majority_where(partition, may_vote)
    }

    /// Whether the job has all that it needs on disk, or has lost its purpose.
    fn is_over(&mut self, state: &ShardState, partition: Partition) -> bool {
        let copied = self.sources.iter().filter(|(_, source)| source.stage == Stage::Copied);
        let has_majority = is_majority_with(state, partition, copied.map(|(node, _)| *node));
        if let Goal::CatchUp(ballot) = self.goal {
            return has_majority || state.ballots.current(partition) != Some(ballot);
        }
        if !has_majority {
            self.waiting_since = state.now.instant;
        }
        let waited = state.now.instant.since(self.waiting_since);
        let is_settled = |(&node, source): (&NodeId, &Source)| {
            let max_wait = if state.view.is_up(node) { PEER_REQUEST_TIMEOUT } else { DISCOVERY_TIME };
            let is_responding = matches!(source.stage, Stage::AwaitingHints | Stage::Copying);
            source.stage == Stage::Copied
                || is_removed(state, node)
                || (self.goal == Goal::Restart && !is_responding && waited >= max_wait)
        };
        state.is_durable(self.lsn) && self.sources.iter().all(is_settled)
    }

    /// Whether a register may have been chosen by replicas that have all lost data since, some of them to corruption.
    /// If they have all been removed or replaced instead, the operator has accepted the loss with the layout change.
    fn has_lost_majority(&self, state: &ShardState, partition: Partition) -> bool {
        let is_damaged = |node: NodeId| match self.sources.get(&node) {
            Some(source) => source.is_damaged(),
            None => node == state.view.me && self.goal == Goal::Damage,
        };
        let has_found_corruption = match self.goal {
            Goal::Damage => true,
            Goal::Transfer => {
                self.sources.keys().any(|&node| is_damaged(node) && state.view.has_data(&state.view.layout, node))
            }
            Goal::Restart | Goal::CatchUp(_) => false,
        };
        if !has_found_corruption || state.acceptor(partition) == AcceptorRecord::default() {
            return false;
        }
        if state.view.layout.replica_count() == 1 {
            // The store of an only replica has asked the operator before it dropped any keys.
            return !state.is_missing(partition);
        }
        let is_lost_in = |layout: &Layout| {
            let has_lost = |node| is_damaged(node) || is_removed(state, node) || !state.view.has_data(layout, node);
            2 * layout.replicas(partition).filter(|node| has_lost(*node)).count() > layout.replica_count()
        };
        state.view.voting_layouts().any(|layout| layout.replica_count() > 1 && is_lost_in(layout))
    }

    /// Reports a lost majority, and asks the damaged sources again later. One may turn out to have lost nothing, or to
    /// have recovered from this replica before it was damaged.
    fn await_operator(&mut self, state: &mut ShardState, partition: Partition) {
        if std::mem::replace(&mut self.loss, Loss::Reported) == Loss::NotFound {
            state.effects.push(Effect::Event(Event::MajorityDamaged(partition)));
            state.missing.await_operator(partition);
        }
        for source in self.sources.values_mut().filter(|source| source.is_damaged() && source.stage == Stage::Copied) {
            source.on_failure(state.now.instant);
            source.not_before = state.now.instant + SESSION_BACKOFF.delay(source.failures);
        }
    }
}

impl Source {
    fn is_damaged(&self) -> bool {
        self.status == Some(AcceptorStatus::Damaged)
    }

    fn on_failure(&mut self, now: Instant) {
        self.stage = Stage::Due;
        self.failures += 1;
        self.not_before = now + RECOVERY_BACKOFF.delay(self.failures);
    }
}

fn is_removed(state: &ShardState, node: NodeId) -> bool {
    state.view.member(node).is_none_or(|member| member.is_removed)
}

/// Whether this node and `others` form a quorum.
fn is_majority_with(state: &ShardState, partition: Partition, others: impl Iterator<Item = NodeId>) -> bool {
    state.is_majority(partition, &others.chain([state.view.me]).collect::<SmallVec<_, 8>>())
}
