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
use crate::config::{FIRST_READ_MAX, READ_ALL_ONE_IN};
use crate::core::Core;
use crate::core::keys::State;
use crate::core::waiters::{About, Load, ReplyTo, Requester};
use crate::io::{Held, Unreadable};
use crate::peer::{NoResponse, PeerRequest, PeerResponse, Refused};
use crate::quorum::{Quorum, Verdict};
use crate::throttle::LOOKUP_COST;

impl Coordinator {
    pub(crate) fn on_get(&mut self, core: &mut Core, reply_to: ReplyTo, get: Get, held: Held) {
        match read_of(core, get) {
            Ok(mut read) => {
                if read.stale_ms.is_some() {
                    let left = reply_to.deadline.since(core.now.instant);
                    read.reduce_at = Some(core.now.instant + left * 7 / 8);
                }
                self.read(core, reply_to, read, held);
            }
            Err(failure) => core.finish(reply_to.requester, Err(failure)),
        }
    }

    pub(crate) fn on_siblings(&mut self, core: &mut Core, reply_to: ReplyTo, key: Key, held: Held) {
        let partition = core.ring.partition(&key);
        self.read(core, reply_to, Read::new(key, partition, ReadPurpose::Siblings), held);
    }

    /// Begins a read. This owner's own copy counts as a response, and may be all that the read needs.
    pub(super) fn read(&mut self, core: &mut Core, reply_to: ReplyTo, mut read: Read, held: Held) {
        if !core.has_room() {
            return core.finish(reply_to.requester, Err(ServerError::overloaded()));
        }
        read.half_over_at = core.now.instant + reply_to.deadline.since(core.now.instant) / 2;
        let is_local = matches!(read.purpose, ReadPurpose::Siblings);
        let is_read_here = is_local || core.coordinates(read.partition);
        read.quorum = self.quorum_for(core, &read);
        let mut more = usize::from(read.quorum.needed()) - usize::from(is_read_here);
        let is_all_here = is_read_here && (is_local || core.quorums.n == 1);
        let mut asks_all = false;
        if !is_all_here {
            self.reads += 1;
            asks_all = self.reads.is_multiple_of(READ_ALL_ONE_IN);
            if let (ReadPurpose::Get, true) = (&read.purpose, is_read_here)
                && let Some(doubt) = core.doubt_of(&read.key)
            {
                let (now, needs_more) = (core.now.instant, read.needs_more(core, doubt));
                // The repair of the key can wait for the budget, but a read that may miss writes cannot. Such a read
                // costs no budget: it would delay the repair that makes such reads unnecessary.
                let is_repair = !needs_more && core.budget.allows(now, BackgroundWork::ReadRepair);
                if is_repair {
                    let others = u64::from(core.quorums.n) - 1;
                    core.budget.charge(now, BackgroundWork::ReadRepair, LOOKUP_COST * others);
                }
                asks_all |= needs_more || is_repair;
                core.stats.first_reads += u64::from(needs_more || is_repair);
                let left = reply_to.deadline.since(now);
                let longest = FIRST_READ_MAX.min(left * 7 / 8);
                read.wait_for_more_until = needs_more.then(|| now + longest);
            }
        }
        let mut is_known = !is_read_here;
        if let Held::Known(set) = &held
            && is_read_here
        {
            is_known = true;
            read.own = core.shown(&read.key, set.clone());
            let own = read.own.clone();
            read.add_response(core, core.view.me, own);
            let is_enough = more == 0 && !asks_all && read.quorum.verdict() == Verdict::Enough;
            if is_enough && read.shortfall(core).is_none() {
                return self.end_read(core, reply_to, read);
            }
        }
        if !is_all_here {
            (read.not_asked, read.hedge_after) = find_other_owners(core, read.partition);
            // Owners that are down or have lost their data are not asked. If too few others remain, the read fails at
            // once.
            let others = usize::from(read.quorum.copies()) - usize::from(is_read_here);
            (read.not_asked.len()..others).for_each(|_| read.quorum.on_failed());
            more = if asks_all { read.not_asked.len() } else { more };
        }
        let (key, attempt) = (read.key.clone(), read.attempt);
        self.wait(core, reply_to, Coordinated::Read(Box::new(read)));
        if !is_known {
            core.load(Load::Copy(reply_to.requester, attempt), key);
        }
        if !is_all_here {
            self.set_read_timer(core, reply_to.requester);
            (0..more).for_each(|_| self.ask_next_owner(core, reply_to.requester));
        }
        self.check_read(core, reply_to.requester);
    }

    /// Starts a read again, because the layout has changed. Responses under the old layout do not count.
    pub(crate) fn restart_read(&mut self, core: &mut Core, requester: Requester) {
        let is_local = |read: &Read| matches!(read.purpose, ReadPurpose::Siblings);
        if !matches!(self.waiting.get_mut(requester), Some(Coordinated::Read(read)) if !is_local(read)) {
            return;
        }
        let Some((reply_to, Coordinated::Read(read))) = self.take(core, requester) else {
            unreachable!("the read was in the table just before")
        };
        let Read { key, partition, purpose, asked, attempt, stale_ms, names, after, reduce_at, .. } = *read;
        let attempt = attempt + 1;
        let anew = Read { asked, attempt, stale_ms, names, after, reduce_at, ..Read::new(key, partition, purpose) };
        self.read(core, reply_to, anew, Held::Unknown);
    }

    /// How many owners have to respond, in the layout that reads use.
    fn quorum_for(&self, core: &Core, read: &Read) -> Quorum {
        match &read.purpose {
            ReadPurpose::Get => core.quorums.read_at_most(read.asked),
            ReadPurpose::Siblings => core.quorums.read_at_most(1),
            ReadPurpose::Write(pending) => pending.read_quorum(core.quorums),
            ReadPurpose::Retry(pending) => {
                // This many owners include at least one of any W owners.
                let enough = core.quorums.n - core.quorums.write_at_most(pending.asked).needed() + 1;
                let needs_quorum = pending.needs_quorum_read();
                let least = if needs_quorum { pending.read_quorum(core.quorums).needed() } else { 1 };
                core.quorums.read_at_most(enough.max(least))
            }
        }
    }

    fn ask_next_owner(&mut self, core: &mut Core, requester: Requester) {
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
            ReadPurpose::Retry(pending) => PeerRequest::Recall { key, operation: pending.operation().hash() },
            _ => PeerRequest::Fetch { key, known: read.own.as_ref().map(|own| own.digest()) },
        };
        core.request(next, partition, request, About::Read(requester, attempt));
    }

    /// Looks at a read again when the owners that were asked should have responded.
    fn set_read_timer(&mut self, core: &mut Core, requester: Requester) {
        let Some(Coordinated::Read(read)) = self.waiting.get(requester) else { return };
        let hedge_at = (!read.not_asked.is_empty()).then(|| core.now.instant + read.hedge_after);
        let next = [hedge_at, read.reduce_at, read.wait_for_more_until].into_iter().flatten().min();
        if let Some(next) = next {
            self.set_timer(core, requester, next.since(core.now.instant));
        }
    }

    /// The owners that were asked are late. One more owner is asked: for a silent owner at any time, for a slow one
    /// only if the budget allows it.
    pub(crate) fn hedge_read(&mut self, core: &mut Core, requester: Requester) {
        if let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester)
            && read.wait_for_more_until.take_if(|until| *until <= core.now.instant).is_some()
        {
            self.check_read(core, requester);
        }
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else { return };
        if read.reduce_at.take_if(|at| *at <= core.now.instant).is_some() && read.may_be_reduced(core) {
            return self.reply_reduced(core, requester);
        }
        let partition = read.partition;
        let is_half_over = read.half_over_at <= core.now.instant && !core.is_saturated;
        let is_silent = |node: &&NodeId| is_half_over || core.is_silent(partition, **node);
        let silent = read.in_flight.iter().filter(is_silent).count();
        for node in &read.in_flight {
            if let Some(peer) = core.peering((partition, *node)) {
                core.peers.on_late(peer);
            }
        }
        let Some(next) = read.not_asked.first().copied() else {
            return self.set_read_timer(core, requester);
        };
        let replaces_silent = read.replaced < silent;
        if replaces_silent || core.may_hedge(partition, next) {
            read.replaced += usize::from(replaces_silent);
            read.hedged = Some(next);
            core.stats.hedges += 1;
            core.stats.hedges_of_slow += u64::from(!replaces_silent);
            self.ask_next_owner(core, requester);
        }
        self.set_read_timer(core, requester);
    }

    /// Replies with what fewer than R owners hold, because the client accepts that.
    fn reply_reduced(&mut self, core: &mut Core, requester: Requester) {
        if let Some((reply_to, Coordinated::Read(read))) = self.take(core, requester) {
            core.stats.reads_reduced += 1;
            self.end_read(core, reply_to, *read);
        }
    }

    /// An owner has responded to a read, or will not respond.
    pub(crate) fn on_read_response(
        &mut self,
        core: &mut Core,
        (requester, attempt): (Requester, u32),
        from: NodeId,
        response: Result<PeerResponse, NoResponse>,
    ) {
        if let Some(read) = self.late.get_mut(&requester) {
            if read.attempt != attempt {
                return;
            }
            read.take_in(core, from, response);
            if read.in_flight.is_empty() {
                let read = self.late.remove(&requester).expect("the read was in the table just before");
                self.repair(core, &read);
            }
            return;
        }
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else {
            return;
        };
        if read.attempt != attempt {
            return;
        }
        if let Ok(PeerResponse::Refused(Refused::Layout(newer))) = response {
            read.in_flight.retain(|node| *node != from);
            if newer == core.view.newest_layout_id() && !core.view.reads_use_newest() {
                // The peer is one step ahead, and reads by that layout already. This node soon gets there, and then
                // starts the read again.
                return self.ask_next_owner(core, requester);
            }
            return self.resume_once_known(core, requester, newer);
        }
        if response == Ok(PeerResponse::Refused(Refused::Undecodable)) && read.ignores_undecodable() {
            return self.count_undecodable(core, requester, from);
        }
        if !read.take_in(core, from, response) {
            read.quorum.on_failed();
            self.ask_next_owner(core, requester);
        }
        self.check_read(core, requester);
    }

    /// The store has read this node's own copy for a read, which may have timed out since.
    pub(crate) fn on_copy(
        &mut self,
        core: &mut Core,
        (requester, attempt): (Requester, u32),
        found: Result<State, Unreadable>,
    ) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else { return };
        if read.attempt != attempt {
            return;
        }
        match found {
            Ok(set) => {
                read.own = core.shown(&read.key, set);
                read.add_response(core, core.view.me, read.own.clone());
            }
            Err(unreadable) if unreadable.is_undecodable && read.ignores_undecodable() => {
                return self.count_undecodable(core, requester, core.view.me);
            }
            Err(unreadable) => {
                read.quorum.on_failed();
                read.unreadable = Some(unreadable);
                self.ask_next_owner(core, requester);
            }
        }
        self.check_read(core, requester);
    }

    /// Counts a replica with an undecodable copy as empty. That copy may have held an acknowledged value, so the read
    /// asks all other replicas and waits for them.
    fn count_undecodable(&mut self, core: &mut Core, requester: Requester, replica: NodeId) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else { return };
        read.take_in(core, replica, Ok(PeerResponse::Set(None)));
        read.waits_for_all = true;
        for _ in 0..read.not_asked.len() {
            self.ask_next_owner(core, requester);
        }
        self.check_read(core, requester);
    }

    fn check_read(&mut self, core: &mut Core, requester: Requester) {
        let Some(Coordinated::Read(read)) = self.waiting.get_mut(requester) else {
            return;
        };
        let verdict = match (read.verdict(), read.shortfall(core)) {
            (Verdict::Wait, _) => return,
            (Verdict::Enough, _) if read.waits_for_more(core) => return,
            (Verdict::Enough, Some(failure)) => return self.read_on(core, requester, failure),
            (Verdict::Impossible, _) if read.may_be_reduced(core) => return self.reply_reduced(core, requester),
            (verdict, _) => verdict,
        };
        let Some((reply_to, Coordinated::Read(read))) = self.take(core, requester) else {
            unreachable!("the read was in the table just before")
        };
        if verdict == Verdict::Enough {
            return self.end_read(core, reply_to, *read);
        }
        let (joined, not_met) = (read.joined(), read.not_met());
        if let ReadPurpose::Retry(mut pending) | ReadPurpose::Write(mut pending) = read.purpose
            && !pending.needs_owner()
        {
            // Too few owners are left to read from, but the key must stay writable. If the first try was done too,
            // readers see only one of the two copies.
            pending.seen = joined;
            return self.create_upon(core, reply_to, *pending);
        }
        core.stats.quorum_failures += 1;
        let failure = match read.unreadable {
            Some(Unreadable { reason, .. }) => ServerError::Unreadable { reason },
            None => not_met,
        };
        core.finish(requester, Err(failure));
    }

    /// R owners have responded, and the client asks for fresher data than theirs. One more owner is asked. If there is
    /// none, the read fails.
    fn read_on(&mut self, core: &mut Core, requester: Requester, failure: ServerError) {
        let Some(Coordinated::Read(read)) = self.waiting.get(requester) else { return };
        match () {
            () if read.is_loading(core) || !read.in_flight.is_empty() => {}
            () if !read.not_asked.is_empty() => self.ask_next_owner(core, requester),
            () if read.may_be_reduced(core) => self.reply_reduced(core, requester),
            () => {
                core.stats.quorum_failures += 1;
                self.answer(core, requester, Err(failure));
            }
        }
    }

    /// Enough owners have responded.
    fn end_read(&mut self, core: &mut Core, reply_to: ReplyTo, mut read: Read) {
        let joined = read.joined();
        if let Some(joined) = &joined {
            core.actor.detect_rollback(joined);
        }
        let purpose = std::mem::replace(&mut read.purpose, ReadPurpose::Get);
        match purpose {
            ReadPurpose::Get => {
                core.hedge_budget.on_success();
                core.stats.reads_by_owners += 1;
                core.stats.stale_reads += u64::from(read.is_out_of_sync());
                core.stats.hedges_won += u64::from(read.hedged.is_some_and(|owner| read.has_response_from(owner)));
                read.answered = read.responses.len();
                let outcome = self.show(core, joined.as_deref(), &read);
                core.finish(reply_to.requester, outcome);
                self.repair_later(core, reply_to.requester, read);
            }
            ReadPurpose::Siblings => {
                let outcome = self.list_versions(core, joined.as_deref(), &read.key);
                core.finish(reply_to.requester, outcome);
            }
            ReadPurpose::Write(mut pending) => {
                pending.seen = joined;
                self.create_upon(core, reply_to, *pending);
            }
            ReadPurpose::Retry(mut pending) => {
                if pending.needs_quorum_read() || read.has_seen_operation(pending.operation()) {
                    pending.seen = joined;
                }
                self.create_upon(core, reply_to, *pending);
            }
        }
    }

    /// The reply to a GET. A key that was never written has no siblings, but a context.
    fn show(&mut self, core: &mut Core, set: Option<&VersionSet>, read: &Read) -> Outcome {
        let empty = VersionSet::default();
        let set = set.unwrap_or(&empty);
        let context = set.context_token(core.context_key, &read.key);
        let siblings = set.visible(core.cluster_time()).map(|(version, value)| Sibling {
            dot: version.dot,
            value: value.clone(),
            written_at: version.written_at,
            expires_at: version.expires_at(),
        });
        let siblings: Vec<Sibling> = siblings.collect();
        core.stats.sibling_reads += u64::from(1 < siblings.len());
        let owners = if read.names {
            read.responses.iter().map(|(owner, _)| core.view.node_name(*owner)).collect()
        } else {
            vec![]
        };
        Ok(Reply::Read(ReadResult { siblings, context, quorum: read_level(core, read), replica_names: owners }))
    }

    fn list_versions(&self, core: &Core, set: Option<&VersionSet>, key: &Key) -> Outcome {
        let empty = VersionSet::default();
        let set = set.unwrap_or(&empty);
        let copies = set.as_slice().iter().map(|version| self.describe_version(core, version)).collect();
        Ok(Reply::Siblings(VersionList { versions: copies, context: set.context_token(core.context_key, key) }))
    }

    fn describe_version(&self, core: &Core, version: &Version) -> VersionInfo {
        VersionInfo {
            dot: version.dot,
            node: core.view.actor_name(version.dot.actor),
            value: version.value.clone(),
            written_at: version.written_at,
            expires_at: version.expires_at(),
            operation: version.operation().map(|operation| operation.id.clone()),
        }
    }
}

/// The read that a client asks for.
fn read_of(core: &Core, get: Get) -> Result<Read, ServerError> {
    let Get { key, options: terms, after } = get;
    core.quorums.read(terms.quorum)?;
    let after = after.map(|token| Context::decode(&token, core.context_key, &key)).transpose()?;
    let after = after.map(|context| Box::new(context.history().clone()));
    let partition = core.ring.partition(&key);
    let RequestOptions { quorum: asked, max_staleness_ms: stale_ms, replica_names: names, .. } = terms;
    Ok(Read { asked, stale_ms, names, after, ..Read::new(key, partition, ReadPurpose::Get) })
}

/// The reply's account of a read.
fn read_level(core: &mut Core, read: &Read) -> QuorumReport {
    let staleness = read.staleness(core);
    if staleness != Some(Duration::ZERO) {
        core.sync_proofs.on_read(core.now.instant);
    }
    let level = read.quorum.level();
    QuorumReport {
        hedged: read.hedged.is_some(),
        degraded: level.replicas < level.required,
        staleness_ms: staleness.map(in_millis),
        behind_context: read.is_behind_context(),
        ..level
    }
}
