//! Batch reads and writes: many keys in few frames. A batch is not a transaction.
//!
//! The client groups the keys by replica and core, and splits each group into frames that a node accepts. A key that
//! fails in its frame is retried on its own. Each linearizable key is sent on its own, several at a time.

use std::collections::BTreeMap;
use std::iter::zip;

use bytes::Bytes;
use futures_util::future::join_all;
use sloop_hedging::call::Input;
use sloop_hedging::failure::{Cause, Failure};
use sloop_wire::limits::MAX_BATCH_KEYS;
use sloop_wire::message::{ClientRequest, ClientResponse, Reply, Request, WriteResult};
use sloop_wire::request::{AGE_BYTES, MAX_BATCH_BYTES, SEND_TIME_BYTES, request_bytes};
use tokio::task::JoinSet;
use tracing::Instrument;

use super::client::Client;
use super::driver::Driver;
use super::error::{Error, Result};
use super::execute::{into_reply, span};
use super::operation::{Entry, Operation};
use super::patch::Patch;
use super::ring::Target;
use super::runs::Runs;

/// Maximum number of requests for linearizable keys that one batch has in flight.
const LANES: u64 = 64;

/// A part of a batch whose requests are sent in order. All requests for a key are in the same group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    /// The ordinary keys that this core of their preferred replica serves.
    Replica(Option<Target>),
    /// The linearizable keys in one of the [`LANES`].
    Lane(u64),
}

impl Client {
    /// Reads many keys and returns the results in the same order. Each read succeeds or fails independently.
    ///
    /// The deadline applies to each frame that the client sends, so a large batch can take longer than one deadline.
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Vec<Result<Entry>> {
        self.get_many_with_quorum(keys, 0).await
    }

    /// Like [`Client::get_many`], with the given [quorum](Operation::quorum) for each read of an ordinary key.
    pub async fn get_many_with_quorum<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        quorum: u8,
    ) -> Vec<Result<Entry>> {
        let get = |key: K| if key.as_ref().starts_with(b"=") { self.get(key) } else { self.get(key).quorum(quorum) };
        self.execute_all(keys.into_iter().map(get).collect()).await
    }

    /// Writes many keys like [`Client::put`] and returns the results in the same order. Each write succeeds or fails
    /// independently. The deadline applies as in [`Client::get_many`].
    ///
    /// The writes of a repeated key apply in order. Those of an ordinary key may be merged, and then share a result.
    pub async fn put_many<K: AsRef<[u8]>, V: Into<Bytes>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<WriteResult>> {
        self.execute_all(pairs.into_iter().map(|(key, value)| self.put(key, value)).collect()).await
    }

    /// Patches many keys like [`Client::patch`], and otherwise works like [`Client::put_many`].
    pub async fn patch_many<K: AsRef<[u8]>>(
        &self,
        patches: impl IntoIterator<Item = (K, Patch)>,
    ) -> Vec<Result<WriteResult>> {
        self.execute_all(patches.into_iter().map(|(key, patch)| self.patch(key, patch)).collect()).await
    }

    /// Executes operations in batches. An invalid operation returns its error without being sent.
    async fn execute_all<T>(&self, operations: Vec<Operation<T>>) -> Vec<Result<T>> {
        let mut requests = Vec::with_capacity(operations.len());
        let mut prepared = Vec::with_capacity(operations.len());
        for operation in operations {
            match operation.request.and_then(|(key, request)| Ok(request.validate().map(|()| (key, request))?)) {
                Ok((key, request)) => {
                    requests.push(request);
                    prepared.push(Ok((key, operation.parse_reply)));
                }
                Err(error) => prepared.push(Err(error)),
            }
        }
        let mut replies = self.request_many(requests).await.into_iter();
        let results = prepared.into_iter().map(|prepared| {
            let (key, parse_reply) = prepared?;
            parse_reply(key, replies.next().expect("one reply for each request")?)
        });
        results.collect()
    }

    /// Sends the groups of requests concurrently. Returns the replies in request order.
    async fn request_many(&self, requests: Vec<Request>) -> Vec<Result<Reply>> {
        let mut groups = self.group(requests);
        let mut replies = Vec::new();
        let mut tasks = JoinSet::new();
        while let Some((group, requests)) = groups.pop_first() {
            let (indexes, requests): (Vec<usize>, Vec<Request>) = requests.into_iter().unzip();
            if groups.is_empty() && tasks.is_empty() {
                replies.extend(zip(indexes, self.request_group(group, requests).await));
                break;
            }
            let client = self.clone();
            tasks.spawn(async move { Vec::from_iter(zip(indexes, client.request_group(group, requests).await)) });
        }
        replies.extend(tasks.join_all().await.into_iter().flatten());
        replies.sort_unstable_by_key(|(index, _)| *index);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }

    /// Groups the requests, sorts each group by key, and pairs each request with its original index.
    fn group(&self, requests: Vec<Request>) -> BTreeMap<Group, Vec<(usize, Request)>> {
        let table = self.table();
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (index, request) in requests.into_iter().enumerate() {
            let group = match request.key() {
                Some(key) if key.is_linearizable() => Group::Lane(key.ring_hash() % LANES),
                key => Group::Replica(key.and_then(|key| table.preferred_replica(key))),
            };
            groups.entry(group).or_default().push((index, request));
        }
        for requests in groups.values_mut() {
            requests.sort_by(|(_, a), (_, b)| a.key().cmp(&b.key()));
        }
        groups
    }

    /// Sends the requests of one group, and returns the replies in request order.
    async fn request_group(&self, group: Group, requests: Vec<Request>) -> Vec<Result<Reply>> {
        let mut keys: Vec<Runs> = requests.chunk_by(|a, b| a.key() == b.key()).map(Runs::new).collect();
        if let Group::Lane(_) = group {
            for runs in &mut keys {
                while let Some(request) = runs.start() {
                    runs.finish(self.request(request).await);
                }
            }
        } else {
            // A node runs a batch in any order, so each round has one request per key.
            let mut pending: Vec<&mut Runs> = keys.iter_mut().collect();
            while !pending.is_empty() {
                let mut round = Vec::with_capacity(pending.len());
                pending.retain_mut(|runs| {
                    let Some(request) = runs.start() else { return false };
                    round.push(request);
                    true
                });
                for (runs, reply) in zip(&mut pending, self.request_round(round).await) {
                    runs.finish(reply);
                }
            }
        }
        keys.into_iter().flat_map(|runs| runs.replies).collect()
    }

    /// Sends requests for distinct ordinary keys, and returns the replies in request order.
    async fn request_round(&self, requests: Vec<Request>) -> Vec<Result<Reply>> {
        let mut replies = Vec::with_capacity(requests.len());
        for batch in split_into_batches(requests.into_iter().map(|request| self.with_operation_id(request)).collect()) {
            let batch = ClientRequest::Batch(batch);
            match self.request_batch(&batch).instrument(span(&batch)).await {
                Ok(results) => replies.extend(results),
                Err(error) => replies.extend(batch.requests().iter().map(|_| Err(error.clone()))),
            }
        }
        replies
    }

    /// Sends one frame, and continues the call of each request that has failed in it. Those that a busy node has shed
    /// take turns. The others run concurrently, since each may have to try several nodes.
    async fn request_batch(&self, batch: &ClientRequest) -> Result<Vec<Result<Reply>>> {
        let mut driver = Driver::new(self, batch, None);
        let outcomes = match driver.run(Input::Start).await? {
            ClientResponse::Batch(outcomes) if outcomes.len() == batch.requests().len() => outcomes,
            other => return Err(Error::unexpected("a batch", &other)),
        };
        let driver = &driver;
        let mut replies = Vec::with_capacity(outcomes.len());
        let mut concurrent = Vec::new();
        for (index, (request, outcome)) in zip(batch.requests(), outcomes).enumerate() {
            let error = match outcome {
                Ok(reply) => {
                    replies.push(Ok(reply));
                    continue;
                }
                Err(error) => error,
            };
            replies.push(Err(error.clone().into()));
            let is_shed = matches!(Failure::of(&error).cause, Cause::Overloaded(_) | Cause::Late(_) | Cause::TooLarge);
            let request = ClientRequest::Single(request.clone());
            let alone = async move { (index, into_reply(driver.continue_alone(&request, error).await)) };
            if is_shed {
                replies[index] = alone.await.1;
            } else {
                concurrent.push(alone);
            }
        }
        for (index, reply) in join_all(concurrent).await {
            replies[index] = reply;
        }
        Ok(replies)
    }
}

/// Splits requests into batches that fit into a frame.
fn split_into_batches(requests: Vec<Request>) -> Vec<Vec<Request>> {
    let mut batches: Vec<Vec<Request>> = Vec::new();
    let mut free_bytes = 0;
    for request in requests {
        // Leave room for the send time and the age, which are added to each request later.
        let bytes = request_bytes(&request) + SEND_TIME_BYTES + AGE_BYTES;
        match batches.last_mut() {
            Some(batch) if bytes <= free_bytes && batch.len() < MAX_BATCH_KEYS => batch.push(request),
            _ => {
                free_bytes = MAX_BATCH_BYTES;
                batches.push(vec![request]);
            }
        }
        free_bytes = free_bytes.saturating_sub(bytes);
    }
    batches
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use sloop_wire::CorrelationId;
    use sloop_wire::message::{Put, RequestOptions, SendTime, WriteMode};
    use sloop_wire::request::encode_request;
    use sloop_wire::types::{Key, Value};

    use super::*;

    #[test]
    fn retried_batch_fits_in_frame() {
        let value = Value::new(vec![b'v'; 18_670]).unwrap();
        let put = |number: u32| Put {
            key: Key::new(number.to_be_bytes()).unwrap(),
            value: value.clone(),
            mode: WriteMode::Blind,
            operation: None,
            options: RequestOptions::default(),
        };
        for mut batch in split_into_batches((0..2_000).map(|number| Request::Put(put(number))).collect()) {
            for request in &mut batch {
                request.options_mut().unwrap().send_time = Some(SendTime { sent_at_ms: 1, max_delay_ms: 1 });
                request.options_mut().unwrap().age_ms = 1;
            }
            let count = batch.len();
            assert_eq!(
                encode_request(&mut BytesMut::new(), CorrelationId(1), &ClientRequest::Batch(batch)),
                Ok(()),
                "{count} requests"
            );
        }
    }
}
