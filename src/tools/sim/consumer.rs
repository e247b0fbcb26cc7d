//! The simulated consumer of the change feed. It reports what it sees to the `change_feed` and `catch_up` invariants.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sloop_wire::message::{
    ChangedKeys, Get, ListChanges, Outcome, ReadResult, Reply, Request, RequestOptions, ServerError,
};
use sloop_wire::timeouts::CHANGE_POLL_INTERVAL;
use sloop_wire::types::{Instant, Key};

use crate::call::{RECONNECT_DELAY, on_reply, send_to_node};
use crate::checker::{FeedEvent, Observation};
use crate::cluster::Env;
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, Event, NodeIndex};
use crate::rng::SimRng;

/// The longest time for which the consumer stops, which exceeds a short `change_retention`.
const MAX_PAUSE: Duration = Duration::from_secs(5);

const TIMEOUT_MS: u32 = 1_000;

/// A client that keeps a copy of all keys. It has its own random generator, and is not part of the history.
pub(super) struct Consumer {
    /// Its index among the clients.
    pub client: usize,
    rng: SimRng,
    calls: u64,
    /// The node that got the last request.
    node: NodeIndex,
    /// When the request in flight was sent.
    sent_at: Option<Instant>,
    /// Whether a [`ClientEvent::Next`] is scheduled.
    is_scheduled: bool,
    /// The cursor after the last page whose keys have all been read.
    cursor: String,
    /// The page whose keys are being read, and when it was requested. Its last key is next.
    page: Option<(ChangedKeys, Instant)>,
    stage: Stage,
    /// When it asked to catch up, and whether a node has answered that request.
    asked: Option<(Instant, bool)>,
    dump: Option<Dump>,
    /// The names of the nodes that it has been told to wait for since [`Consumer::wait_for`].
    pub awaited: BTreeSet<String>,
}

/// What a consumer can wait for while there are faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The barrier of a dump.
    Barrier,
    /// The proof that its feed has caught up.
    Proof,
}

/// A dump of some keys, for which the consumer interrupts its feed.
struct Dump {
    started_at: Instant,
    cursor: String,
    /// Once it has passed its barrier, the keys that are left and their quorum.
    keys: Option<(Vec<Key>, u8)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The consumer runs along with the other clients, and sometimes pauses, crashes or starts over.
    Following,
    /// It asks to catch up, as soon as it has read its page.
    Asking,
    /// It reads until it has caught up, and a complete page is empty.
    CatchingUp,
    /// It reads these keys once more, to compare them with its copy.
    Auditing(Vec<Key>),
    /// It does nothing else until it has got this.
    Waiting(Wait),
}

impl Consumer {
    pub(super) fn new(client: usize, rng: SimRng) -> Consumer {
        let cursor = String::new();
        Consumer {
            client,
            rng,
            calls: 0,
            node: 0,
            sent_at: None,
            is_scheduled: false,
            cursor,
            page: None,
            stage: Stage::Following,
            asked: None,
            dump: None,
            awaited: BTreeSet::new(),
        }
    }

    /// Returns whether the consumer has no request in flight, and does not have to catch up.
    pub(super) fn is_done(&self) -> bool {
        self.sent_at.is_none() && self.is_following()
    }

    /// Lets the consumer continue.
    pub(super) fn wake(&mut self, env: &mut Env) {
        self.schedule(Duration::from_micros(1), env);
    }

    /// Makes the consumer read all changes of a quiescent cluster, and then compare its copy with the data.
    pub(super) fn catch_up(&mut self, env: &mut Env) {
        self.stage = Stage::Asking;
        self.asked = None;
        self.dump.take_if(|_| self.sent_at.is_none());
        self.wake(env);
    }

    /// Makes an idle consumer start a new barrier, and wait for it.
    pub(super) fn wait_for(&mut self, wait: Wait, env: &mut Env) {
        assert!(self.is_done(), "the consumer is busy");
        self.stage = Stage::Waiting(wait);
        self.forget_page();
        self.dump = None;
        self.awaited.clear();
        self.wake(env);
    }

    /// Gives up the wait, if it has not ended.
    pub(super) fn stop_waiting(&mut self) {
        self.stage = Stage::Following;
    }

    /// Returns whether the consumer waits for nothing.
    pub(super) fn is_following(&self) -> bool {
        self.stage == Stage::Following
    }

    fn schedule(&mut self, delay: Duration, env: &mut Env) {
        if self.sent_at.is_none() && !std::mem::replace(&mut self.is_scheduled, true) {
            env.schedule(delay, Event::Client(self.client, ClientEvent::Next));
        }
    }

    /// Sends the next request, unless the other clients have stopped.
    pub(super) fn start_request(&mut self, are_clients_running: bool, env: &mut Env) {
        self.is_scheduled = false;
        if self.stage == Stage::Following && !are_clients_running {
            return;
        }
        let serving = env.serving();
        if serving.is_empty() {
            return self.schedule(RECONNECT_DELAY, env);
        }
        if self.stage == Stage::Asking && self.page.is_none() {
            self.stage = Stage::CatchingUp;
            self.asked = Some((env.now, false));
        }
        match self.stage {
            Stage::Waiting(Wait::Barrier) if self.dump.is_none() => self.start_dump(env.now),
            Stage::Waiting(Wait::Proof) if self.asked.is_none() => self.asked = Some((env.now, false)),
            _ => {}
        }
        let options = RequestOptions { timeout_ms: TIMEOUT_MS, ..RequestOptions::default() };
        let changes = |cursor: &String| ListChanges { prefix: Bytes::new(), cursor: cursor.clone(), options };
        let request = match (&self.dump, self.next_key()) {
            (Some(Dump { keys: Some((keys, quorum)), .. }), _) => {
                let key = keys.last().expect("a dump ends with its last key").clone();
                Request::Get(Get { options: RequestOptions { quorum: *quorum, ..options }, ..Get::new(key) })
            }
            (Some(dump), _) => Request::Changes(changes(&dump.cursor).catching_up(dump.cursor == ListChanges::BARRIER)),
            (None, Some(key)) => {
                let quorum = self.page.as_ref().filter(|_| !key.is_linearizable()).map_or(0, |(page, _)| page.quorum);
                Request::Get(Get { options: RequestOptions { quorum, ..options }, ..Get::new(key.clone()) })
            }
            (None, None) => Request::Changes(match self.asked {
                Some((_, is_answered)) => changes(&self.cursor).catching_up(!is_answered),
                None => changes(&self.cursor),
            }),
        };
        self.calls += 1;
        self.sent_at = Some(env.now);
        self.node = serving[self.rng.index(serving.len())];
        let delay = self.rng.duration(env.config.network_latency, 2 * env.config.network_latency);
        send_to_node(env, CallId { client: self.client, number: self.calls }, self.node, &request, delay);
    }

    fn next_key(&self) -> Option<&Key> {
        match &self.stage {
            Stage::Auditing(keys) => keys.last(),
            _ => self.page.as_ref()?.0.keys.last(),
        }
    }

    pub(super) fn finish_request(&mut self, number: u64, outcome: Result<Outcome, CoveragePoint>, env: &mut Env) {
        let Some(sent_at) = self.sent_at.take_if(|_| number == self.calls) else { return };
        on_reply(env, CallId { client: self.client, number }, &outcome);
        if let Ok(Ok(Reply::Changes(ChangedKeys { catch_up: Some(status), .. }))) = &outcome {
            self.awaited.extend(status.waiting_for.iter().cloned());
        }
        let mut delay = Duration::from_micros(50);
        if let Some(dump) = self.dump.take() {
            return self.continue_dump(dump, outcome, env);
        }
        match outcome {
            Ok(Ok(Reply::Changes(page))) => {
                if let Some((_, is_answered)) = &mut self.asked {
                    *is_answered = true;
                }
                observe(env, FeedEvent::Page { page: &page, from: &self.cursor });
                if page.keys.is_empty() && page.is_complete() && self.stage == Stage::CatchingUp && self.asked.is_none()
                {
                    observe(env, FeedEvent::Complete { requested_at: sent_at });
                    observe(env, FeedEvent::CaughtUp { requested_at: sent_at });
                    self.cursor = page.cursor;
                    self.stage = Stage::Auditing(env.checker.model.client_keys().map(|(key, _)| key.clone()).collect());
                } else {
                    self.page = Some((page, sent_at));
                }
            }
            Ok(Ok(Reply::Read(found))) => self.on_read(Some(&found), sent_at, env),
            // A key with a TTL may be unreadable for as long as the clocks are wrong.
            Ok(Err(ServerError::ClocksDisagree)) => self.on_read(None, sent_at, env),
            Ok(Err(ServerError::CursorExpired)) => {
                observe(env, FeedEvent::Expired);
                self.cursor.clear();
            }
            // The quorum of the page may exceed the replicas that a smaller layout has left.
            Ok(Err(ServerError::QuorumImpossible { .. })) => self.forget_page(),
            _ => delay = RECONNECT_DELAY,
        }
        if let Some((page, requested_at)) = self.page.take_if(|(page, _)| page.keys.is_empty()) {
            if page.is_complete() {
                observe(env, FeedEvent::Complete { requested_at });
            }
            if let Some((asked_at, _)) = self.asked.take_if(|_| is_done(&page)) {
                observe(env, FeedEvent::Proven { asked_at });
                self.end_wait(Wait::Proof);
            }
            if !page.has_more {
                delay = self.rng.duration(Duration::from_millis(1), Duration::from_millis(50));
            }
            self.cursor = page.cursor;
        }
        if matches!(&self.stage, Stage::Auditing(keys) if keys.is_empty()) {
            self.stage = Stage::Following;
        } else if self.stage == Stage::Following {
            delay += self.misbehave(env.now);
        }
        self.schedule(delay, env);
    }

    fn continue_dump(&mut self, mut dump: Dump, outcome: Result<Outcome, CoveragePoint>, env: &mut Env) {
        let mut delay = Duration::from_micros(50);
        match (outcome, &mut dump.keys) {
            (Ok(Ok(Reply::Changes(page))), _) if is_done(&page) => {
                observe(env, FeedEvent::Passed { node: self.node, asked_at: dump.started_at });
                self.end_wait(Wait::Barrier);
                let mut keys = Vec::from_iter(env.checker.model.client_keys().map(|(key, _)| key.clone()));
                keys.retain(|key| !key.is_linearizable() && self.rng.per_mille(100));
                dump.keys = Some((keys, page.quorum));
            }
            // The feed has to run during faults too, so a dump does not wait for long.
            (Ok(Ok(Reply::Changes(page))), _)
                if self.stage == Stage::Waiting(Wait::Barrier) || self.rng.per_mille(800) =>
            {
                dump.cursor = page.cursor;
                delay = CHANGE_POLL_INTERVAL;
            }
            (outcome, Some((keys, quorum))) => {
                let key = keys.pop().expect("the key was requested");
                // The quorum of the barrier is no majority if replicas have been added since.
                if let Ok(Ok(Reply::Read(found))) = outcome
                    && (*quorum == 0 || *quorum > found.quorum.n / 2)
                {
                    observe(env, FeedEvent::Dumped { key: &key, asked_at: dump.started_at, found: &found });
                }
            }
            (_, None) => return self.schedule(RECONNECT_DELAY, env),
        }
        let may_continue = matches!(self.stage, Stage::Following | Stage::Waiting(Wait::Barrier));
        if may_continue && dump.keys.as_ref().is_none_or(|(keys, _)| !keys.is_empty()) {
            self.dump = Some(dump);
        }
        self.schedule(delay, env);
    }

    fn start_dump(&mut self, now: Instant) {
        self.dump = Some(Dump { started_at: now, cursor: ListChanges::BARRIER.to_owned(), keys: None });
    }

    fn end_wait(&mut self, wait: Wait) {
        if self.stage == Stage::Waiting(wait) {
            self.stop_waiting();
        }
    }

    /// Goes back to the last cursor, whose barrier may be older than the last request to catch up.
    fn forget_page(&mut self) {
        self.page = None;
        self.asked = None;
    }

    fn on_read(&mut self, found: Option<&ReadResult>, started_at: Instant, env: &mut Env) {
        if let Stage::Auditing(keys) = &mut self.stage {
            let key = keys.pop().expect("the key was requested");
            observe(env, FeedEvent::Audited { key: &key, found });
        } else if let Some(key) = self.page.as_mut().and_then(|(page, _)| page.keys.pop()) {
            observe(env, FeedEvent::Read { key: &key, started_at, found });
        }
    }

    /// Sometimes forgets the current page, or the cursor too, asks to catch up, or starts a dump. Returns the length of
    /// a pause.
    fn misbehave(&mut self, now: Instant) -> Duration {
        match self.rng.below(1_000) {
            0..10 => self.forget_page(),
            10..12 => {
                self.forget_page();
                self.cursor.clear();
            }
            12..16 => return self.rng.duration(Duration::ZERO, MAX_PAUSE),
            16..200 if self.page.is_none() && self.asked.is_none() => self.asked = Some((now, false)),
            200..350 => self.start_dump(now),
            _ => {}
        }
        Duration::ZERO
    }
}

fn is_done(page: &ChangedKeys) -> bool {
    page.catch_up.as_ref().is_some_and(|status| status.is_done)
}

fn observe(env: &mut Env, event: FeedEvent<'_>) {
    env.checker.observe(env.now, &Observation::Feed(event));
}
