//! Routes the results of RPCs, disk reads and fsyncs to whatever waits for them.

use sloop_wire::types::{ActorId, Key};

use super::Shard;
use crate::causality::VersionSet;
use crate::changes::LogPage;
use crate::ids::{ClusterVersion, LoadId, Lsn, ScanId};
use crate::io::{Cached, LoadResult, ScanResult, Unreadable};
use crate::limits::MAX_RESUMED_BYTES;
use crate::paxos::{Paxos, acceptor};
use crate::peer::{PeerResponse, PeerResult, Rejection};
use crate::repair::{SessionInput, copy_check, hint_replay, serve};
use crate::replica;
use crate::ring::Resource;
use crate::state::continuations::{KeyTask, LoadPurpose, LogReader, RequestRpc, RpcPurpose, ScanPurpose};
use crate::state::key_queues::KeyVersions;
use crate::state::pending_responses::PendingResponse;
use crate::state::rpc::PendingRpc;

impl Shard {
    /// Routes the response or failure of an RPC to its continuation.
    pub(super) fn on_response(&mut self, request: PendingRpc, response: PeerResult) {
        let Shard { state, coordinator, paxos: Paxos { reader, router, proposer }, repair, gc, .. } = self;
        let PendingRpc { to, partition, purpose, is_saturated, .. } = request;
        match purpose {
            RpcPurpose::Coordinator(requester, rpc) => coordinator.on_response(state, requester, rpc, to, response),
            RpcPurpose::ToGateway(requester, others) => {
                coordinator.on_gateway_response(state, requester, to, &others, &response)
            }
            RpcPurpose::PassedOn(ticket) => state.on_passed_on(ticket, to, response),
            RpcPurpose::Relayed(ticket, _) => state.on_relayed(ticket, response, is_saturated),
            RpcPurpose::Propose(requester, attempt) => router.on_response(state, requester, attempt, response),
            RpcPurpose::QuorumRead(requester) => reader.on_response(state, router, requester, to, response),
            RpcPurpose::Vote(key, round, is_accept) => {
                proposer.on_response(state, router, (&key, round, is_accept), to, response)
            }
            RpcPurpose::Ping(peer) => state.on_ping_response(partition, peer, &response),
            RpcPurpose::LagProbe(sent_at) => state.lag.on_pong(state.now.instant, to, sent_at, &response),
            RpcPurpose::CountHints(peer) => state.hint_wait.on_response(state.now.instant, peer, &response),
            RpcPurpose::HintPoll(core) => {
                let network_time = state.network_time(to);
                state.sloppy_writes.on_response(state.now.instant, core, network_time, &response);
            }
            RpcPurpose::Hint(hint) => hint_replay::on_response(state, &hint, &response),
            RpcPurpose::ReadRepair | RpcPurpose::Announcement | RpcPurpose::Withdrawal => {}
            RpcPurpose::Compare(id) => repair.anti_entropy.on_compared(state, id, response),
            RpcPurpose::TransferCheck(step) => {
                repair.transfers.on_checked(state.now.instant, step, (partition, to), response)
            }
            RpcPurpose::Gather(id) => repair.on_gather_compared(state, id, to, response),
            RpcPurpose::CopyCheck(layout) => copy_check::on_response(state, layout, (partition, to), response),
            RpcPurpose::Recover(jobs) => self.recovery.on_compared(state, &jobs, to, &response),
            RpcPurpose::Copy(id) => {
                self.recovery.copies.on_pulled(state, id, response);
                self.recovery.run_copies(state);
            }
            RpcPurpose::Session(id, _) => repair.on_session_input(state, id, SessionInput::Response(response)),
            RpcPurpose::Push(id, key) => repair.on_session_input(state, id, SessionInput::PushResponse(key, response)),
            RpcPurpose::Gc(round) => gc.on_round_response(state, partition, round, to, response),
        }
    }

    /// Routes the result of a disk read to its continuation.
    pub(super) fn on_loaded(&mut self, load: LoadId, result: LoadResult) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        state.lag.on_loaded(state.now.instant, load, &result);
        let (purpose, result) = state.store_reads.on_loaded(load, result);
        match purpose {
            LoadPurpose::Fetch(requester) => replica::on_fetch_loaded(state, requester, result),
            LoadPurpose::Read(requester, attempt) => coordinator.on_local_read(state, requester, attempt, result),
            LoadPurpose::QuorumRead(requester) => {
                self.paxos.reader.on_loaded(state, &mut self.paxos.router, requester, result)
            }
            LoadPurpose::KeyTasks(key) => {
                self.on_key_loaded(load, &key, result);
                self.recovery.run_copies(&mut self.state);
            }
            LoadPurpose::Hint(hint) => hint_replay::on_loaded(state, hint, result),
            LoadPurpose::Push(id, key) => repair.on_session_input(state, id, SessionInput::Loaded(key, result)),
            LoadPurpose::Agree(partition, round, index) => gc.on_key_loaded(state, (partition, round, index), result),
            LoadPurpose::Settle(partition, round) => gc.on_swept_key_loaded(state, partition, round, result),
        }
    }

    /// Runs the queued tasks of a key that has been loaded. Each task builds on the result of the previous one.
    ///
    /// The first load of a large key returns only its head, which is enough for a write that replaces all values. The
    /// values are loaded once a task needs them.
    fn on_key_loaded(&mut self, load: LoadId, key: &Key, result: LoadResult) {
        let mut tasks = self.state.keys.take_tasks(key);
        let mut newest = match result {
            Ok(newest) => newest,
            // The stored versions are lost, so the key starts out empty. They may have had dots of the current actor.
            Err(unreadable) if unreadable.is_undecodable => {
                self.state.actor.record_key_removal(self.state.ring.partition(key));
                self.state.ballots.on_register_removed();
                self.recovery.on_undecodable(&mut self.state, key);
                None
            }
            Err(unreadable) => {
                for task in &tasks {
                    self.fail_task(key, task, &unreadable);
                }
                return;
            }
        };
        // Admission control has not seen how much these tasks log together, and the store may have filled up during
        // the load. The rest wait until it has room.
        let mut budget = MAX_RESUMED_BYTES;
        while let Some(task) = tasks.pop_front() {
            let has_room = budget > 0 && self.state.store_room > 0;
            let Some(task) = (if has_room { Some(task) } else { self.postpone(key, task) }) else { continue };
            if newest.as_deref().is_some_and(|newest| newest.is_head() && self.needs_values(key, &task, newest)) {
                tasks.push_front(task);
                return self.state.load_values(load, key.clone(), tasks);
            }
            let last_lsn = self.state.keys.last_lsn();
            newest = self.run_task(key, task, newest);
            if self.state.keys.last_lsn() > last_lsn {
                budget = budget.saturating_sub(newest.as_deref().map_or(0, VersionSet::bytes));
            }
        }
    }

    /// Makes a task wait for room in the store, or drops it if it is a read repair. Returns a task that runs anyway.
    fn postpone(&mut self, key: &Key, task: KeyTask) -> Option<KeyTask> {
        let state = &mut self.state;
        let reply_to = match task {
            KeyTask::Write(requester) => self.coordinator.reply_to(requester),
            KeyTask::Serve(requester) => replica::waiting_merge(state, requester),
            KeyTask::Vote(requester) => acceptor::waiting_accept(state, requester),
            KeyTask::Pulled(..) | KeyTask::Copied(..) => {
                state.pulled_keys.push_back((key.clone(), task));
                return None;
            }
            KeyTask::Merge(_) => return None,
            KeyTask::Propose(_) | KeyTask::DropValues => None,
        };
        let Some(reply_to) = reply_to else { return Some(task) };
        state.stalled_writes.push_back(reply_to);
        None
    }

    /// Starts to merge the pulled keys, as far as the store has room.
    pub(super) fn merge_pulled_keys(&mut self) {
        while self.state.store_room > 0
            && let Some((key, task)) = self.state.pulled_keys.pop_front()
        {
            // Garbage collection waits for a pulled key only through its session or copy, so it must not outlive that.
            let is_awaited = match task {
                KeyTask::Pulled(id, _) => self.repair.sessions.contains_key(&id),
                KeyTask::Copied(id, _) => self.recovery.copies.contains(id),
                _ => unreachable!("only sessions and copies pull keys"),
            };
            if !is_awaited {
                continue;
            }
            if let Some(Cached::Hit(newest)) = self.state.busy_versions(&key) {
                self.run_task(&key, task, newest);
                self.recovery.run_copies(&mut self.state);
            } else {
                self.state.enqueue(&key, task);
            }
        }
    }

    /// Returns whether a task may store or send any of the values that `head` omits.
    fn needs_values(&self, key: &Key, task: &KeyTask, head: &VersionSet) -> bool {
        match task {
            KeyTask::Write(requester) => self.coordinator.needs_values(&self.state, *requester, head),
            KeyTask::Serve(requester) => replica::needs_values(&self.state, *requester, head),
            KeyTask::Merge(versions) | KeyTask::Pulled(_, versions) | KeyTask::Copied(_, versions) => {
                !versions.replaces_values_of(head)
            }
            KeyTask::Vote(requester) => acceptor::needs_value(&self.state, *requester, head),
            KeyTask::Propose(round) => self.paxos.proposer.needs_value(&self.paxos.router, key, *round, head),
            KeyTask::DropValues => false,
        }
    }

    fn run_task(&mut self, key: &Key, task: KeyTask, newest: KeyVersions) -> KeyVersions {
        let Shard { state, coordinator, paxos: Paxos { router, proposer, .. }, repair, gc, .. } = self;
        match task {
            KeyTask::Write(requester) => coordinator.on_key_loaded(state, requester, newest),
            KeyTask::Serve(requester) => replica::on_key_loaded(state, requester, newest),
            KeyTask::Vote(requester) => acceptor::on_key_loaded(state, requester, newest),
            KeyTask::Propose(round) => proposer.on_key_loaded(state, router, (key, round), newest),
            KeyTask::Merge(versions) => state.merge(key, &versions, newest).0,
            KeyTask::Pulled(id, pulled) => {
                let (merged, lsn) = state.merge_pulled(key, &pulled, newest);
                repair.on_session_input(state, id, SessionInput::Merged { key, pulled: &pulled, merged: &merged, lsn });
                merged
            }
            KeyTask::Copied(id, register) => {
                let (merged, lsn) = state.merge_pulled(key, &register, newest);
                self.recovery.copies.on_merged(id, Some(lsn));
                merged
            }
            KeyTask::DropValues => gc.drop_values(state, key, newest),
        }
    }

    fn fail_task(&mut self, key: &Key, task: &KeyTask, unreadable: &Unreadable) {
        let Shard { state, coordinator, paxos: Paxos { router, proposer, .. }, repair, gc, .. } = self;
        match task {
            KeyTask::Write(requester) => coordinator.on_key_unreadable(state, *requester, unreadable),
            KeyTask::Propose(round) => proposer.on_key_unreadable(state, router, (key, *round), &unreadable.reason),
            KeyTask::Serve(requester) | KeyTask::Vote(requester) => {
                state.respond_if_pending(*requester, PeerResponse::Rejected(Rejection::Unreadable))
            }
            KeyTask::Merge(_) => {}
            KeyTask::Copied(id, _) => self.recovery.copies.on_merged(*id, None),
            KeyTask::DropValues => gc.on_drop_finished(state, key),
            KeyTask::Pulled(id, _) => repair.on_session_input(state, *id, SessionInput::ReadFailed(unreadable.clone())),
        }
    }

    /// Routes a scanned page to its continuation.
    pub(super) fn on_scanned(&mut self, scan: ScanId, page: ScanResult) {
        let Shard { state, coordinator, repair, .. } = self;
        let (purpose, page) = state.store_reads.on_scanned(scan, page);
        match purpose {
            ScanPurpose::List(requester, attempt) => coordinator.on_local_page(state, requester, attempt, page),
            ScanPurpose::ServeList(requester, standing) => replica::on_list_scanned(state, requester, standing, page),
            ScanPurpose::Pull(requester, pull) => serve::on_scanned(state, requester, &pull, page),
            ScanPurpose::Session(id) => repair.on_session_input(state, id, SessionInput::Scanned(page)),
            ScanPurpose::Copy(id) => {
                self.recovery.copies.on_scanned(state, id, page);
                self.recovery.run_copies(state);
            }
        }
    }

    /// Routes a page of the change log to its continuation.
    pub(super) fn on_change_log_read(&mut self, id: ScanId, mut page: Option<Box<LogPage>>) {
        let view = &self.state.view;
        if view.version < ClusterVersion::SIXTH
            && let Some(page) = &mut page
        {
            page.end = None;
        }
        let response = match view.record(view.me) {
            Some(record) => PeerResponse::Changes { generation: record.generation, page },
            None => PeerResponse::Rejected(Rejection::NoData),
        };
        self.answer_log_read(id, response);
    }

    pub(super) fn answer_log_read(&mut self, id: ScanId, response: PeerResponse) {
        let Shard { state, coordinator, .. } = self;
        let me = state.view.me;
        match state.store_reads.on_log_read(id) {
            LogReader::Coordinator(requester) => {
                coordinator.on_response(state, requester, RequestRpc::Changes, me, Ok(response))
            }
            LogReader::Peer(requester) => state.respond_if_pending(requester, response),
        }
    }

    /// Continues the writes and peer requests that were waiting for the fsync of the records up to `through`.
    pub(super) fn on_synced(&mut self, through: Lsn) {
        let Shard { state, coordinator, repair, .. } = self;
        state.lag.record(Resource::DiskWrites, state.now.instant.since(state.keys.progress_at));
        state.keys.progress_at = state.now.instant;
        state.wal_delay.on_synced(state.now.instant, through);
        state.keys.on_durable(through);
        while let Some(requester) = state.keys.pop_durable_waiter() {
            match state.pending_responses.remove(requester) {
                Some((_, PendingResponse::Durable(response))) => state.respond(requester, response),
                Some((reply_to, pending)) => state.pending_responses.insert(reply_to, pending),
                None => coordinator.on_durable(state, requester),
            }
        }
        self.paxos.proposer.on_durable(state, &mut self.paxos.router);
        repair.on_durable(state);
    }

    /// Stops accepting writes after a WAL failure, and fails those in flight. Their records may or may not be on disk,
    /// so the shard switches to another actor.
    pub(super) fn on_wal_failed(&mut self, actor: ActorId) {
        let Shard { state, coordinator, .. } = self;
        state.wal_failed = true;
        state.actor.replace(actor);
        state.ballots.end_all(state.now.instant);
        for requester in state.keys.on_wal_failed() {
            if state.pending_responses.contains(&requester) {
                state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::WalFailed));
            } else {
                coordinator.on_wal_failed(state, requester);
            }
        }
    }
}
