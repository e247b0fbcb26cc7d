//! The simulated client that lists keys.

use std::ops::Range;

use bytes::Bytes;
use sloop_wire::message::{KeyRange, ListKeys, Outcome, Page, Reply, Request, RequestOptions};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use crate::call::{RECONNECT_DELAY, on_reply, send_to_node};
use crate::cluster::Env;
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, Event};
use crate::registers;
use crate::rng::SimRng;

/// Number of consecutive ordinary keys among which those with a hash tag have the same one.
const TAG_SPAN: u64 = 12;

/// Returns the ordinary key with this index. Every other one has a hash tag, so that it can be read in a range.
pub(super) fn ordinary_key(index: u64) -> Key {
    let name = if index.is_multiple_of(2) {
        format!("k{index}")
    } else {
        format!("{}{}", tagged_prefix(index), index % TAG_SPAN)
    };
    Key::new(name).expect("a short key")
}

fn tagged_prefix(index: u64) -> String {
    format!("k{{{}}}", index / TAG_SPAN)
}

/// A client that lists partitions and ranges page by page. It has its own random generator, so it does not perturb the
/// other clients.
pub(super) struct Lister {
    /// Its index among the clients.
    pub client: usize,
    rng: SimRng,
    calls: u64,
    pub pending: Option<(u64, ListKeys)>,
    /// The request for the next page, if the last page did not reach the end of its partition.
    next: Option<ListKeys>,
}

impl Lister {
    pub(super) fn new(client: usize, rng: &SimRng) -> Lister {
        Lister { client, rng: SimRng::new(rng.clone().next_u64()), calls: 0, pending: None, next: None }
    }

    pub(super) fn start_request(&mut self, env: &mut Env) {
        if self.pending.is_some() {
            return;
        }
        let serving = env.serving();
        if serving.is_empty() {
            return env.schedule(RECONNECT_DELAY, Event::Client(self.client, ClientEvent::Next));
        }
        let node = serving[self.rng.index(serving.len())];
        let list = self.next.take().unwrap_or_else(|| self.first_page(env));
        self.calls += 1;
        self.pending = Some((self.calls, list.clone()));
        let latency = env.config.network_latency;
        let delay = self.rng.duration(latency, 2 * latency);
        let caller = CallId { client: self.client, number: self.calls };
        send_to_node(env, caller, node, &Request::ListKeys(list), delay);
    }

    /// Returns a request for the first page of a non-empty partition, or of a range under a hash tag.
    fn first_page(&mut self, env: &Env) -> ListKeys {
        let is_linearizable = self.rng.per_mille(env.config.linearizable);
        let index = self.rng.below(env.config.keys);
        let limit = self.rng.between(1, 3) as u16;
        let list = if self.rng.per_mille(500) {
            let prefix = if is_linearizable { registers::tagged_prefix(env.ring()) } else { tagged_prefix(index) };
            let partition = env.ring().partition(&Key::new(&prefix).expect("a short key"));
            let range = KeyRange::new(self.bound(&prefix, 1..5), self.bound(&prefix, 4..10), self.rng.per_mille(700));
            ListKeys { range, ..ListKeys::new(partition, prefix.into(), limit) }
        } else if is_linearizable {
            ListKeys::new(Partition(self.rng.below(registers::PARTITIONS.into()) as u16), Bytes::new(), limit)
        } else {
            ListKeys::new(env.ring().partition(&ordinary_key(index)), Bytes::new(), limit)
        };
        let n = env.config.replication.n;
        let quorum = if env.config.regions.is_some() && self.rng.per_mille(300) {
            LOCAL_QUORUM
        } else if self.rng.per_mille(600) {
            0
        } else {
            self.rng.between(1, n.into()) as u8
        };
        let options = RequestOptions { quorum, strict: self.rng.per_mille(500), ..RequestOptions::default() };
        ListKeys { with_values: self.calls.is_multiple_of(2), options, ..list }
    }

    /// Returns no bound, or the prefix with one of the `digits`.
    fn bound(&mut self, prefix: &str, digits: Range<u64>) -> Bytes {
        if self.rng.per_mille(500) {
            return Bytes::new();
        }
        format!("{prefix}{}", digits.start + self.rng.below(digits.end - digits.start)).into()
    }

    pub(super) fn finish_request(&mut self, number: u64, outcome: Result<Outcome, CoveragePoint>, env: &mut Env) {
        let Some((_, list)) = self.pending.take_if(|(pending, _)| *pending == number) else { return };
        on_reply(env, CallId { client: self.client, number }, &outcome);
        if let Ok(Ok(Reply::Keys(Page { next: after @ Some(_), .. }))) = outcome {
            self.next = Some(ListKeys { after, ..list });
        }
        let think_time = env.config.think_time;
        env.schedule(self.rng.duration(think_time, 4 * think_time), Event::Client(self.client, ClientEvent::Next));
    }
}
