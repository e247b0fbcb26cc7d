//! Starts the phases of a request, and queues a write until its key is loaded and the store has room.

use sloop_wire::message::{ListChanges, Refusal, ServerError};
use sloop_wire::types::Key;

use super::Coordinator;
use super::active_request::ActiveRequest;
use super::changes::PendingChanges;
use super::context::Progress;
use super::list::Listing;
use super::reach::{Contacts, Probe};
use super::read::{Read, ReadPurpose};
use super::replicate::Replication;
use super::write::PendingWrite;
use crate::io::Cached;
use crate::io::store::{AdmissionError, LocalStore};
use crate::limits::MAX_PENDING_READ_REPAIRS;
use crate::state::ShardState;
use crate::state::continuations::{KeyTask, ReplyTo, Requester};
use crate::state::key_queues::KeyVersions;

impl Coordinator {
    pub(super) fn start_read(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        mut read: Read,
    ) {
        let cached = store.get(&read.key);
        let progress = read.start(&mut self.context(state, reply_to), cached);
        // A read that is served from memory is never boxed.
        if progress != Progress::Done {
            self.advance(state, reply_to, ActiveRequest::Read(Box::new(read)), progress);
        }
    }

    pub(super) fn start_listing(&mut self, state: &mut ShardState, reply_to: ReplyTo, mut listing: Listing) {
        let progress = listing.start(&mut self.context(state, reply_to));
        self.advance(state, reply_to, ActiveRequest::List(Box::new(listing)), progress);
    }

    pub(super) fn start_changes(&mut self, state: &mut ShardState, reply_to: ReplyTo, request: ListChanges) {
        match PendingChanges::new(state, request) {
            Ok(mut page) => {
                let progress = page.start(&mut self.context(state, reply_to));
                self.advance(state, reply_to, ActiveRequest::Changes(Box::new(page)), progress);
            }
            Err(error) => state.reply(reply_to.requester, Err(error)),
        }
    }

    /// Starts a write, with a read if it needs one.
    pub(super) fn prepare_write(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        write: PendingWrite,
    ) {
        if write.reads_first(state, store) {
            self.start_read(state, store, reply_to, Read::before_write(write));
        } else {
            self.start_if_reachable(state, store, reply_to, write, Contacts::default());
        }
    }

    /// Starts a write once it is known that enough nodes for its quorum respond.
    fn start_if_reachable(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        write: PendingWrite,
        contacts: Contacts,
    ) {
        if (write.needed == 1 && state.view.change.is_none()) || contacts.suffice(state, &write.spec) {
            return self.start_write(state, store, reply_to, write);
        }
        let mut probe = Box::new(Probe::new(write, contacts));
        let progress = probe.poll(&mut self.context(state, reply_to));
        self.advance(state, reply_to, ActiveRequest::Probe(probe), progress);
    }

    /// Creates a write's version as soon as the newest versions of its key are in memory.
    fn start_write(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        write: PendingWrite,
    ) {
        // The partition may have been suspended since the write was admitted.
        if state.missing.is_suspended(write.spec.partition) {
            let error = AdmissionError::Corrupt(write.spec.partition).to_server_error(state.core);
            return self.fail_over(state, reply_to, write, error);
        }
        // The store may have filled up while the write was reading, and even a small patch logs all fields of its key.
        if state.store_room == 0 {
            self.insert(state, reply_to, ActiveRequest::PendingWrite(Box::new(write)));
            return state.stalled_writes.push_back(reply_to);
        }
        match state.newest(&write.spec.key, store.get(&write.spec.key)) {
            Cached::Hit(mut newest) => self.create_version(state, reply_to, write, &mut newest),
            Cached::Miss => {
                state.enqueue(&write.spec.key, KeyTask::Write(reply_to.requester));
                self.insert(state, reply_to, ActiveRequest::PendingWrite(Box::new(write)));
            }
        }
    }

    /// Returns where the reply to a request goes, unless it has timed out.
    pub(crate) fn reply_to(&mut self, requester: Requester) -> Option<ReplyTo> {
        self.requests.get_mut(requester).map(|(reply_to, _)| reply_to)
    }

    /// Continues a write that has waited for room in the store, and returns its key.
    pub(crate) fn resume_write(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        requester: Requester,
    ) -> Option<Key> {
        let (reply_to, ActiveRequest::PendingWrite(write)) = self.remove(state, requester)? else { return None };
        let key = write.spec.key.clone();
        self.start_write(state, store, reply_to, *write);
        Some(key)
    }

    /// Refuses a write that cannot wait for room in the store any longer.
    pub(crate) fn refuse_write(&mut self, state: &mut ShardState, requester: Requester) {
        if self.remove(state, requester).is_some() {
            state.refuse(requester, Refusal::DiskBacklog);
        }
    }

    /// Adds a write's version to `newest`, and starts replicating it.
    pub(super) fn create_version(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        write: PendingWrite,
        newest: &mut KeyVersions,
    ) {
        if reply_to.arrival.has_stalled(&state.pauses) && !state.is_maybe_written(reply_to.requester) {
            return state.return_stalled(reply_to);
        }
        let write = match write.apply(state, newest) {
            Ok(write) => write,
            Err(error @ ServerError::NoMajority { .. }) => return self.context(state, reply_to).fail_quorum(error),
            Err(error) => return state.reply(reply_to.requester, Err(error)),
        };
        if write.has_only_local_replica(state) && !state.is_durable(write.lsn) {
            state.keys.await_durable(write.lsn, reply_to.requester);
            self.insert(state, reply_to, ActiveRequest::LocalWrite(Box::new(write)));
        } else {
            let mut replication = Box::new(Replication::new(&state.view, write));
            let progress = replication.start(&mut self.context(state, reply_to));
            self.advance(state, reply_to, ActiveRequest::Replicate(replication), progress);
        }
    }

    /// Forwards a write to another replica because the local store cannot read its key. If the write came from a peer,
    /// that peer gets the error instead, and tries the next replica itself.
    pub(super) fn fail_over(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        write: PendingWrite,
        error: ServerError,
    ) {
        if let Requester::Client(_) = reply_to.requester {
            let request = write.into_request(state.context_key);
            self.forward(state, reply_to, request, Some(error));
        } else {
            state.reply(reply_to.requester, Err(error));
        }
    }

    /// Stores, drops or queues a request according to `progress`. The request must not be in the table.
    pub(super) fn advance(
        &mut self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        request: ActiveRequest,
        progress: Progress,
    ) {
        match progress {
            Progress::Pending => self.insert(state, reply_to, request),
            Progress::Done => {}
            Progress::Restart | Progress::NextPhase => self.ready.push_back((reply_to, request, progress)),
        }
    }

    /// Starts the next phase or attempt of the requests that are ready for it. This follows each input.
    #[inline]
    pub(crate) fn run(&mut self, state: &mut ShardState, store: &mut impl LocalStore) {
        while let Some((reply_to, request, progress)) = self.ready.pop_front() {
            self.start_next(state, store, reply_to, request, progress);
        }
    }

    fn start_next(
        &mut self,
        state: &mut ShardState,
        store: &mut impl LocalStore,
        reply_to: ReplyTo,
        request: ActiveRequest,
        progress: Progress,
    ) {
        match (progress, request) {
            (Progress::Restart, ActiveRequest::Read(read)) => {
                self.start_read(state, store, reply_to, read.into_next_attempt());
            }
            (Progress::Restart, ActiveRequest::List(listing)) => {
                self.start_listing(state, reply_to, listing.into_next_attempt(state.quorums));
            }
            (Progress::NextPhase, ActiveRequest::Forward(forward)) => {
                let request = forward.local_request(&mut self.context(state, reply_to));
                self.coordinate(state, store, reply_to, request, forward.partition);
            }
            (Progress::NextPhase, ActiveRequest::Read(read)) => match read.purpose {
                ReadPurpose::Write(write) => {
                    let contacts = Contacts::after_read(&read.responses, &read.fanout);
                    self.start_if_reachable(state, store, reply_to, *write, contacts);
                }
                _ if self.read_repairs.len() >= MAX_PENDING_READ_REPAIRS => read.repair(state),
                _ => _ = self.read_repairs.insert(reply_to.requester, read),
            },
            (Progress::NextPhase, ActiveRequest::Probe(probe)) => self.start_write(state, store, reply_to, probe.write),
            (Progress::NextPhase, ActiveRequest::List(listing)) => {
                let mut page = Box::new(listing.into_page(state));
                let progress = page.start(&mut self.context(state, reply_to));
                self.advance(state, reply_to, ActiveRequest::PendingPage(page), progress);
            }
            (Progress::NextPhase, ActiveRequest::EarlyRetry(write)) => {
                self.prepare_write(state, store, reply_to, *write)
            }
            (progress, request) => unreachable!("{progress:?} does not apply to {request:?}"),
        }
    }
}
