//! Reads of one key: ask R healthy owners, merge the responses, reply, and repair owners that were behind.
//!
//! Some writes read first. A delete without a context and a conditional write read what R owners hold. A retry asks
//! N - W + 1 owners for its first try.

use std::time::Duration;

use sloop_wire::message::{
    Get, Outcome, QuorumReport, ReadResult, Reply, RequestOptions, ServerError, Sibling, VersionInfo, VersionList,
};
use sloop_wire::types::{Key, NodeId};

use super::owners::find_other_owners;
use super::read_state::{Read, ReadPurpose, in_millis};
use super::{Coordinated, Coordinator};
use crate::background_work::BackgroundWork;
use crate::causality::{Context, Version, VersionSet};
use crate::io::{Held, Unreadable};
use crate::limits::{MAX_EXTRA_REPLICA_WAIT, READ_ALL_ONE_IN};
use crate::peer::{PeerRequest, PeerResponse, Rejection, RpcError};
use crate::quorum::{Quorum, QuorumStatus};
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, ReplyTo, Requester, RpcPurpose};
use crate::state::key_queues::KeyVersions;
use crate::throttle::LOOKUP_COST;

impl Coordinator {
    pub(crate) fn on_get(&mut self, state: &mut ShardState, reply_to: ReplyTo, get: Get, held: Held) {
        match read_of(state, get) {
            Ok(mut read) => {
                if read.stale_ms.is_some() {
                    let left = reply_to.deadline.since(state.now.instant);
                    read.reduce_at = Some(state.now.instant + left * 7 / 8);
                }
                self.read(state, reply_to, read, held);
            }
            Err(failure) => state.reply(reply_to.requester, Err(failure)),
        }
    }

    pub(crate) fn on_siblings(&mut self, state: &mut ShardState, reply_to: ReplyTo, key: Key, held: Held) {
        let partition = state.ring.partition(&key);
        self.read(state, reply_to, Read::new(key, partition, ReadPurpose::Siblings), held);
    }

    /// Begins a read. This owner's own copy counts as a response, and may be all that the read needs.
    pub(super) fn read(&mut self, state: &mut ShardState, reply_to: ReplyTo, mut read: Read, held: Held) {
        if !state.has_capacity() {
            return state.reply(reply_to.requester, Err(ServerError::overloaded()));
        }
        read.half_over_at = state.now.instant + reply_to.deadline.since(state.now.instant) / 2;
        let is_local = matches!(read.purpose, ReadPurpose::Siblings);
        let is_read_here = is_local || state.has_readable_copy(read.partition);
        read.quorum = self.quorum_for(state, &read);
        let mut more = usize::from(read.quorum.needed()) - usize::from(is_read_here);
        let is_all_here = is_read_here && (is_local || state.quorums.n == 1);
        let mut asks_all = false;
        if !is_all_here {
            self.reads += 1;
            asks_all = self.reads.is_multiple_of(READ_ALL_ONE_IN);
            if let (ReadPurpose::Get, true) = (&read.purpose, is_read_here)
                && let Some(doubt) = state.divergence_of(&read.key)
            {
                let (now, needs_more) = (state.now.instant, read.needs_more(state, doubt));
                // The repair of the key can wait for the budget, but a read that may miss writes cannot. Such a read
                // costs no budget: it would delay the repair that makes such reads unnecessary.
                let is_repair = !needs_more && state.throttle.allows(now, BackgroundWork::ReadRepair);
                if is_repair {
                    let others = u64::from(state.quorums.n) - 1;
                    state.throttle.charge(now, BackgroundWork::ReadRepair, LOOKUP_COST * others);
                }
                asks_all |= needs_more || is_repair;
                state.stats.first_reads += u64::from(needs_more || is_repair);
                let left = reply_to.deadline.since(now);
                let longest = MAX_EXTRA_REPLICA_WAIT.min(left * 7 / 8);
                read.wait_for_more_until = needs_more.then(|| now + longest);
            }
        }
        let mut is_known = !is_read_here;
        if let Held::Known(set) = &held
            && is_read_here
        {
            is_known = true;
            read.own = state.visible(&read.key, set.clone());
            let own = read.own.clone();
            read.add_response(state, state.view.me, own);
            let is_enough = more == 0 && !asks_all && read.quorum.status() == QuorumStatus::Reached;
            if is_enough && read.shortfall(state).is_none() {
                return self.end_read(state, reply_to, read);
            }
        }
        if !is_all_here {
            (read.not_asked, read.hedge_after) = find_other_owners(state, read.partition);
            // Owners that are down or have lost their data are not asked. If too few others remain, the read fails at
            // once.
            let others = usize::from(read.quorum.replication_factor()) - usize::from(is_read_here);
            (read.not_asked.len()..others).for_each(|_| read.quorum.on_failed());
            more = if asks_all { read.not_asked.len() } else { more };
        }
        let (key, attempt) = (read.key.clone(), read.attempt);
        self.wait(state, reply_to, Coordinated::Read(Box::new(read)));
        if !is_known {
            state.load(LoadPurpose::Read(reply_to.requester, attempt), key);
        }
        if !is_all_here {
            self.set_read_timer(state, reply_to.requester);
            (0..more).for_each(|_| self.ask_next_owner(state, reply_to.requester));
        }
        self.check_read(state, reply_to.requester);
    }

    /// Starts a read again, because the layout has changed. Responses under the old layout do not count.
    pub(crate) fn restart_read(&mut self, state: &mut ShardState, requester: Requester) {
        let is_local = |read: &Read| matches!(read.purpose, ReadPurpose::Siblings);
        if !matches!(self.waiting.get_mut(requester), Some(Coordinated::Read(read)) if !is_local(read)) {
            return;
        }
        let Some((reply_to, Coordinated::Read(read))) = self.take(state, requester) else {
            unreachable!("the read was in the table just before")
        };
        let Read { key, partition, purpose, asked, attempt, stale_ms, names, after, reduce_at, .. } = *read;
        let attempt = attempt + 1;
        let anew = Read { asked, attempt, stale_ms, names, after, reduce_at, ..Read::new(key, partition, purpose) };
        self.read(state, reply_to, anew, Held::Unknown);
    }

    /// How many owners have to respond, in the layout that reads use.
    fn quorum_for(&self, state: &ShardState, read: &Read) -> Quorum {
        match &read.purpose {
            ReadPurpose::Get => state.quorums.read_at_most(read.asked),
            ReadPurpose::Siblings => state.quorums.read_at_most(1),
            ReadPurpose::Write(pending) => pending.read_quorum(state.quorums),
            ReadPurpose::Retry(pending) => {
                // This many owners include at least one of any W owners.
                let enough = state.quorums.n - state.quorums.write_at_most(pending.asked).needed() + 1;
                let needs_quorum = pending.needs_quorum_read();
                let least = if needs_quorum { pending.read_quorum(state.quorums).needed() } else { 1 };
                state.quorums.read_at_most(enough.max(least))
            }
        }
    }

    fn ask_next_owner(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else {
            return;
        };
        if read.not_asked.is_empty() {
            return;
        }
        let next = read.not_asked.remove(0);
        read.in_flight.push(next);
        let (key, partition, attempt) = (read.key.clone(), read.partition, read.attempt);
        let request = match &read.purpose {
            ReadPurpose::Retry(pending) => PeerRequest::FindOperation { key, operation: pending.operation().hash() },
            _ => PeerRequest::Fetch { key, known: read.own.as_ref().map(|own| own.digest()) },
        };
        state.send(next, partition, request, RpcPurpose::Read(requester, attempt));
    }

    /// Looks at a read again when the owners that were asked should have responded.
    fn set_read_timer(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::Read(read)) = self.waiting.get(requester) else { return };
        let hedge_at = (!read.not_asked.is_empty()).then(|| state.now.instant + read.hedge_after);
        let next = [hedge_at, read.reduce_at, read.wait_for_more_until].into_iter().flatten().min();
        if let Some(next) = next {
            self.set_timer(state, requester, next.since(state.now.instant));
        }
    }

    /// The owners that were asked are late. One more owner is asked: for a silent owner at any time, for a slow one
    /// only if the budget allows it.
    pub(crate) fn hedge_read(&mut self, state: &mut ShardState, requester: Requester) {
        if let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester)
            && read.wait_for_more_until.take_if(|until| *until <= state.now.instant).is_some()
        {
            self.check_read(state, requester);
        }
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else { return };
        if read.reduce_at.take_if(|at| *at <= state.now.instant).is_some() && read.may_be_reduced(state) {
            return self.reply_reduced(state, requester);
        }
        let partition = read.partition;
        let is_half_over = read.half_over_at <= state.now.instant && !state.is_saturated;
        let is_silent = |node: &&NodeId| is_half_over || state.is_unresponsive(partition, **node);
        let silent = read.in_flight.iter().filter(is_silent).count();
        for node in &read.in_flight {
            if let Some(peer) = state.peer_core((partition, *node)) {
                state.peers.on_late(peer);
            }
        }
        let Some(next) = read.not_asked.first().copied() else {
            return self.set_read_timer(state, requester);
        };
        let replaces_silent = read.replaced < silent;
        if replaces_silent || state.may_hedge(partition, next) {
            read.replaced += usize::from(replaces_silent);
            read.hedged = Some(next);
            state.stats.hedges += 1;
            state.stats.hedges_for_slow += u64::from(!replaces_silent);
            self.ask_next_owner(state, requester);
        }
        self.set_read_timer(state, requester);
    }

    /// Replies with what fewer than R owners hold, because the client accepts that.
    fn reply_reduced(&mut self, state: &mut ShardState, requester: Requester) {
        if let Some((reply_to, Coordinated::Read(read))) = self.take(state, requester) {
            state.stats.degraded_reads += 1;
            self.end_read(state, reply_to, *read);
        }
    }

    /// An owner has responded to a read, or will not respond.
    pub(crate) fn on_read_response(
        &mut self,
        state: &mut ShardState,
        (requester, attempt): (Requester, u32),
        from: NodeId,
        response: Result<PeerResponse, RpcError>,
    ) {
        if let Some(read) = self.late.get_mut(&requester) {
            if read.attempt != attempt {
                return;
            }
            read.take_in(state, from, response);
            if read.in_flight.is_empty() {
                let read = self.late.remove(&requester).expect("the read was in the table just before");
                self.repair(state, &read);
            }
            return;
        }
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else {
            return;
        };
        if read.attempt != attempt {
            return;
        }
        if let Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(newer))) = response {
            read.in_flight.retain(|node| *node != from);
            if newer == state.view.newest_layout_id() && !state.view.reads_use_newest() {
                // The peer is one step ahead, and reads by that layout already. This node soon gets there, and then
                // starts the read again.
                return self.ask_next_owner(state, requester);
            }
            return self.resume_once_known(state, requester, newer);
        }
        if response == Ok(PeerResponse::Rejected(Rejection::Undecodable)) && read.ignores_undecodable() {
            return self.count_undecodable(state, requester, from);
        }
        if !read.take_in(state, from, response) {
            read.quorum.on_failed();
            self.ask_next_owner(state, requester);
        }
        self.check_read(state, requester);
    }

    /// The store has read this node's own copy for a read, which may have timed out since.
    pub(crate) fn on_copy(
        &mut self,
        state: &mut ShardState,
        (requester, attempt): (Requester, u32),
        found: Result<KeyVersions, Unreadable>,
    ) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else { return };
        if read.attempt != attempt {
            return;
        }
        match found {
            Ok(set) => {
                read.own = state.visible(&read.key, set);
                read.add_response(state, state.view.me, read.own.clone());
            }
            Err(unreadable) if unreadable.is_undecodable && read.ignores_undecodable() => {
                return self.count_undecodable(state, requester, state.view.me);
            }
            Err(unreadable) => {
                read.quorum.on_failed();
                read.unreadable = Some(unreadable);
                self.ask_next_owner(state, requester);
            }
        }
        self.check_read(state, requester);
    }

    /// Counts a replica with an undecodable copy as empty. That copy may have held an acknowledged value, so the read
    /// asks all other replicas and waits for them.
    fn count_undecodable(&mut self, state: &mut ShardState, requester: Requester, replica: NodeId) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else { return };
        read.take_in(state, replica, Ok(PeerResponse::Versions(None)));
        read.waits_for_all = true;
        for _ in 0..read.not_asked.len() {
            self.ask_next_owner(state, requester);
        }
        self.check_read(state, requester);
    }

    fn check_read(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else {
            return;
        };
        let verdict = match (read.verdict(), read.shortfall(state)) {
            (QuorumStatus::Pending, _) => return,
            (QuorumStatus::Reached, _) if read.waits_for_more(state) => return,
            (QuorumStatus::Reached, Some(failure)) => return self.read_on(state, requester, failure),
            (QuorumStatus::Impossible, _) if read.may_be_reduced(state) => return self.reply_reduced(state, requester),
            (verdict, _) => verdict,
        };
        let Some((reply_to, Coordinated::Read(read))) = self.take(state, requester) else {
            unreachable!("the read was in the table just before")
        };
        if verdict == QuorumStatus::Reached {
            return self.end_read(state, reply_to, *read);
        }
        let (joined, not_met) = (read.joined(), read.not_met());
        if let ReadPurpose::Retry(mut pending) | ReadPurpose::Write(mut pending) = read.purpose
            && !pending.needs_owner()
        {
            // Too few owners are left to read from, but the key must stay writable. If the first try was done too,
            // readers see only one of the two copies.
            pending.seen = joined;
            return self.create_upon(state, reply_to, *pending);
        }
        state.stats.quorum_failures += 1;
        let failure = match read.unreadable {
            Some(Unreadable { reason, .. }) => ServerError::Unreadable { reason },
            None => not_met,
        };
        state.reply(requester, Err(failure));
    }

    /// R owners have responded, and the client asks for fresher data than theirs. One more owner is asked. If there is
    /// none, the read fails.
    fn read_on(&mut self, state: &mut ShardState, requester: Requester, failure: ServerError) {
        let Some(Coordinated::Read(read)) = self.waiting.get(requester) else { return };
        match () {
            () if read.is_loading(state) || !read.in_flight.is_empty() => {}
            () if !read.not_asked.is_empty() => self.ask_next_owner(state, requester),
            () if read.may_be_reduced(state) => self.reply_reduced(state, requester),
            () => {
                state.stats.quorum_failures += 1;
                self.answer(state, requester, Err(failure));
            }
        }
    }

    /// Enough owners have responded.
    fn end_read(&mut self, state: &mut ShardState, reply_to: ReplyTo, mut read: Read) {
        let joined = read.joined();
        if let Some(joined) = &joined {
            state.actor.detect_rollback(joined);
        }
        let purpose = std::mem::replace(&mut read.purpose, ReadPurpose::Get);
        match purpose {
            ReadPurpose::Get => {
                state.hedge_budget.on_success();
                state.stats.reads_by_replicas += 1;
                state.stats.stale_reads += u64::from(read.is_out_of_sync());
                state.stats.hedges_won += u64::from(read.hedged.is_some_and(|owner| read.has_response_from(owner)));
                read.answered = read.responses.len();
                let outcome = self.show(state, joined.as_deref(), &read);
                state.reply(reply_to.requester, outcome);
                self.repair_later(state, reply_to.requester, read);
            }
            ReadPurpose::Siblings => {
                let outcome = self.list_versions(state, joined.as_deref(), &read.key);
                state.reply(reply_to.requester, outcome);
            }
            ReadPurpose::Write(mut pending) => {
                pending.seen = joined;
                self.create_upon(state, reply_to, *pending);
            }
            ReadPurpose::Retry(mut pending) => {
                if pending.needs_quorum_read() || read.has_seen_operation(pending.operation()) {
                    pending.seen = joined;
                }
                self.create_upon(state, reply_to, *pending);
            }
        }
    }

    /// The reply to a GET. A key that was never written has no siblings, but a context.
    fn show(&mut self, state: &mut ShardState, set: Option<&VersionSet>, read: &Read) -> Outcome {
        let empty = VersionSet::default();
        let set = set.unwrap_or(&empty);
        let context = set.context_token(state.context_key, &read.key);
        let siblings = set.visible(state.cluster_time()).map(|(version, value)| Sibling {
            dot: version.dot,
            value: value.clone(),
            written_at: version.written_at,
            expires_at: version.expires_at(),
        });
        let siblings: Vec<Sibling> = siblings.collect();
        state.stats.sibling_reads += u64::from(1 < siblings.len());
        let owners = if read.names {
            read.responses.iter().map(|(owner, _)| state.view.node_name(*owner)).collect()
        } else {
            vec![]
        };
        Ok(Reply::Read(ReadResult { siblings, context, quorum: read_level(state, read), replica_names: owners }))
    }

    fn list_versions(&self, state: &ShardState, set: Option<&VersionSet>, key: &Key) -> Outcome {
        let empty = VersionSet::default();
        let set = set.unwrap_or(&empty);
        let copies = set.as_slice().iter().map(|version| self.describe_version(state, version)).collect();
        Ok(Reply::Siblings(VersionList { versions: copies, context: set.context_token(state.context_key, key) }))
    }

    fn describe_version(&self, state: &ShardState, version: &Version) -> VersionInfo {
        VersionInfo {
            dot: version.dot,
            node: state.view.actor_name(version.dot.actor),
            value: version.value.clone(),
            written_at: version.written_at,
            expires_at: version.expires_at(),
            operation: version.operation().map(|operation| operation.id.clone()),
        }
    }
}

/// The read that a client asks for.
fn read_of(state: &ShardState, get: Get) -> Result<Read, ServerError> {
    let Get { key, options: terms, after } = get;
    state.quorums.read(terms.quorum)?;
    let after = after.map(|token| Context::decode(&token, state.context_key, &key)).transpose()?;
    let after = after.map(|context| Box::new(context.history().clone()));
    let partition = state.ring.partition(&key);
    let RequestOptions { quorum: asked, max_staleness_ms: stale_ms, replica_names: names, .. } = terms;
    Ok(Read { asked, stale_ms, names, after, ..Read::new(key, partition, ReadPurpose::Get) })
}

/// The reply's account of a read.
fn read_level(state: &mut ShardState, read: &Read) -> QuorumReport {
    let staleness = read.staleness(state);
    if staleness != Some(Duration::ZERO) {
        state.sync_proofs.on_read(state.now.instant);
    }
    let level = read.quorum.report();
    QuorumReport {
        hedged: read.hedged.is_some(),
        degraded: level.replicas < level.required,
        staleness_ms: staleness.map(in_millis),
        behind_context: read.is_behind_context(),
        ..level
    }
}
