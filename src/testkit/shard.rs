//! A real shard on top of an in-memory store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::VersionSet;
use sloop_replication::causality::deletion::QueuePage;
use sloop_replication::changes::{LogBlock, LogPage, LogPosition, LogQuery};
use sloop_replication::ids::{ClusterVersion, RequestId};
use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::scan::Scanner;
use sloop_replication::io::store::Uncached;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::io::{Effect, Input};
use sloop_replication::shard::{Shard, ShardConfig};
use sloop_wire::message::{Outcome, Request};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, Key, Now, WallTime};
use tokio::sync::oneshot;

/// A shard of a standalone node that stores its data in a map. The server's own tests use it too.
#[doc(hidden)]
pub struct InMemoryShard {
    pub shard: Shard,
    data: BTreeMap<Key, Arc<VersionSet>>,
    /// The change log. The offset of a position counts its keys.
    changes: Vec<Key>,
    requests: u64,
    responders: BTreeMap<RequestId, oneshot::Sender<Outcome>>,
}

impl InMemoryShard {
    pub fn new(mut config: ShardConfig) -> InMemoryShard {
        // A node that does not know its cluster yet, in epoch 0, serves no linearizable keys.
        let view = Arc::make_mut(&mut config.view);
        view.epoch = 1;
        view.version = ClusterVersion::LATEST;
        let shard = Shard::new(Instant(0), config);
        InMemoryShard { shard, data: BTreeMap::new(), changes: Vec::new(), requests: 0, responders: BTreeMap::new() }
    }

    /// Executes a request that does not wait for another.
    pub fn execute(&mut self, now: Now, request: Request) -> Outcome {
        self.submit(now, request).try_recv().expect("the shard replies once its loads and appends have completed")
    }

    /// Passes a request to the shard. The reply is ready at once, unless the request waits for a key to become absent.
    pub fn submit(&mut self, now: Now, mut request: Request) -> oneshot::Receiver<Outcome> {
        // The shard would hold back an early retry. As the only replica, it recognizes one without the flag.
        if request.key().is_some_and(|key| !key.is_linearizable())
            && let Some(options) = request.options_mut()
        {
            options.retry = false;
        }
        self.requests += 1;
        let id = RequestId(self.requests);
        let (responder, reply) = oneshot::channel();
        self.responders.insert(id, responder);
        let arrival = Arrival::new(now.instant, &request, Duration::ZERO);
        self.handle(now, Input::Tick);
        self.handle(now, Input::Request { id, tenant: Tenant::SOLE, request, arrival });
        reply
    }

    fn read_changes(&self, query: &LogQuery) -> LogPage {
        let end = LogPosition { offset: self.changes.len() as u64, ..LogPosition::default() };
        let start = query.from.unwrap_or(end);
        let Some(keys) = self.changes.get(start.offset as usize..) else {
            return LogPage { is_lost: true, start: end, ..LogPage::default() };
        };
        let keys = keys.iter().filter(|key| key.as_bytes().starts_with(&query.prefix)).cloned().collect();
        LogPage { start, blocks: vec![LogBlock { time: WallTime(0), end, keys }], ..LogPage::default() }
    }

    /// Passes an input to the shard and executes the resulting effects. Appends complete immediately.
    pub fn handle(&mut self, now: Now, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut effects = Vec::new();
            self.shard.handle(now, input, &mut Uncached::default(), &mut effects);
            for effect in effects {
                match effect {
                    Effect::PeerRequest { .. }
                    | Effect::PeerResponse { .. }
                    | Effect::SyncLayout(_)
                    | Effect::Restored { .. }
                    | Effect::CopiesChecked { .. }
                    | Effect::CheckTree { .. }
                    | Effect::CleanedUp { .. }
                    | Effect::Abandonment(_)
                    | Effect::RolledBack
                    | Effect::Lags(_)
                    | Effect::StepCompleted { .. } => {
                        unreachable!("a standalone node has no peers")
                    }
                    Effect::Load { load, key, .. } => {
                        let found = self.data.get(&key).cloned();
                        inputs.push_back(Input::Loaded { load, result: Ok(found) });
                    }
                    Effect::Append(append) => {
                        inputs.push_back(Input::Synced { through: append.lsn });
                        if let Some(versions) = append.versions().map(Arc::clone) {
                            self.changes.push(append.key.clone());
                            self.data.insert(append.key, versions);
                        }
                    }
                    // This store has no garbage collection queues, so no key is ever due for collection.
                    Effect::ReadQueue(range) => {
                        let page = Ok(QueuePage::default());
                        inputs.push_back(Input::QueueRead { partition: range.partition, page });
                    }
                    Effect::ReadChangeLog { id, query } => {
                        inputs.push_back(Input::ChangeLogRead { id, page: Some(Box::new(self.read_changes(&query))) });
                    }
                    Effect::SaveClock { .. } | Effect::DiscardChangeLog { .. } | Effect::Event(_) => {}
                    Effect::Scan { id, scan } => {
                        let page = Scanner::read(Ring::new(self.shard.view().layout.partitions()), &scan, &self.data);
                        inputs.push_back(Input::Scanned { scan: id, page: Ok(page) });
                    }
                    Effect::Reply { id, outcome } => {
                        if let Some(responder) = self.responders.remove(&id) {
                            let _ = responder.send(outcome);
                        }
                    }
                }
            }
        }
    }
}
