//! Batches: many keys in few frames. A batch is no transaction.
//!
//! The client splits a batch by the owners of its keys, and into frames that a node accepts. If a node cannot serve a
//! key as a part of the batch, because it has no room, the batch came too late or the response is too large, the client
//! sends that request again, alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::limits::MAX_BATCH_KEYS;
use sloop_wire::message::{ClientRequest, ClientResponse, Outcome, Reply, Request, ServerError, WriteResult};
use sloop_wire::request::{MAX_BATCH_BYTES, SEND_TIME_BYTES, request_bytes};
use sloop_wire::types::NodeId;
use tokio::task::JoinSet;

use super::client::Client;
use super::error::{Error, Result};
use super::operation::{Entry, Operation};

impl Client {
    /// Reads many keys. The results are in the order of the keys. Each read succeeds or fails by itself. The deadline
    /// counts anew for each frame that the client sends, so many keys can take longer than one.
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Vec<Result<Entry>> {
        self.execute_all(keys.into_iter().map(|key| self.get(key)).collect()).await
    }

    /// Writes many keys, as [`Client::put`] does. The results are in the order of the pairs. Each write succeeds or
    /// fails by itself. For the deadline, see [`Client::get_many`].
    pub async fn put_many<K: AsRef<[u8]>, V: Into<Bytes>>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<WriteResult>> {
        self.execute_all(pairs.into_iter().map(|(key, value)| self.put(key, value)).collect()).await
    }

    /// The results of many operations. Those that cannot be sent keep their error.
    async fn execute_all<T>(&self, operations: Vec<Operation<T>>) -> Vec<Result<T>> {
        let mut requests = Vec::with_capacity(operations.len());
        let take = |operation: Operation<T>| {
            let (key, request) = operation.request?;
            requests.push(self.with_operation_id(request));
            Ok((key, operation.parse_reply))
        };
        let prepared: Vec<Result<_>> = operations.into_iter().map(take).collect();
        let mut replies = self.request_many(requests).await.into_iter();
        let mut next = || replies.next().expect("one reply for each request");
        prepared.into_iter().map(|prepared| prepared.and_then(|(key, result)| result(key, next()?))).collect()
    }

    /// Sends each owner its part, all at the same time. The replies are in the order of the requests.
    async fn request_many(&self, requests: Vec<Request>) -> Vec<Result<Reply>> {
        let mut parts = self.group_by_replica(requests);
        if parts.len() <= 1 {
            let part = parts.pop_first().map(|(_, part)| part).unwrap_or_default();
            return self.request_group(part.into_iter().map(|(_, request)| request).collect()).await;
        }
        let mut tasks = JoinSet::new();
        for part in parts.into_values() {
            let (places, requests): (Vec<usize>, Vec<Request>) = part.into_iter().unzip();
            let client = self.clone();
            tasks
                .spawn(async move { places.into_iter().zip(client.request_group(requests).await).collect::<Vec<_>>() });
        }
        let mut replies: Vec<(usize, Result<Reply>)> = tasks.join_all().await.into_iter().flatten().collect();
        replies.sort_unstable_by_key(|(place, _)| *place);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }

    /// Groups the requests by owner, each with its index.
    fn group_by_replica(&self, requests: Vec<Request>) -> BTreeMap<Option<NodeId>, Vec<(usize, Request)>> {
        let links = Arc::clone(&self.shared.table.borrow());
        let mut parts: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (place, request) in requests.into_iter().enumerate() {
            let owner = request.key().and_then(|key| links.preferred_replica(key));
            parts.entry(owner).or_default().push((place, request));
        }
        parts
    }

    /// Sends the requests of one owner. The replies are in their order.
    async fn request_group(&self, requests: Vec<Request>) -> Vec<Result<Reply>> {
        let mut replies = Vec::with_capacity(requests.len());
        for batch in split_into_batches(requests) {
            match self.request_batch(batch.clone()).await {
                Ok(outcomes) => {
                    for (request, outcome) in batch.into_iter().zip(outcomes) {
                        replies.push(self.retry_alone(request, outcome).await);
                    }
                }
                Err(error) => replies.extend(batch.iter().map(|_| Err(error.clone()))),
            }
        }
        replies
    }

    async fn request_batch(&self, batch: Vec<Request>) -> Result<Vec<Outcome>> {
        let count = batch.len();
        match self.execute(ClientRequest::Batch(batch)).await? {
            ClientResponse::Batch(outcomes) if outcomes.len() == count => Ok(outcomes),
            ClientResponse::Single(Err(failure)) => Err(failure.into()),
            other => Err(Error::unexpected("a batch", &other)),
        }
    }

    /// Sends a request again, alone, if it failed only because it was part of a batch.
    async fn retry_alone(&self, request: Request, outcome: Outcome) -> Result<Reply> {
        match outcome {
            Err(ServerError::Overloaded { .. } | ServerError::ShuttingDown | ServerError::TooLate { .. }) => {
                self.request(request).await
            }
            Err(ServerError::ReplyTooLarge { .. }) if !request.is_write() => self.request(request).await,
            outcome => Ok(outcome?),
        }
    }
}

/// Splits requests into batches that fit into a frame.
fn split_into_batches(requests: Vec<Request>) -> Vec<Vec<Request>> {
    let mut batches: Vec<Vec<Request>> = Vec::new();
    let mut room = 0;
    for request in requests {
        // The client adds the time of sending to each request.
        let bytes = request_bytes(&request) + SEND_TIME_BYTES;
        match batches.last_mut() {
            Some(batch) if bytes <= room && batch.len() < MAX_BATCH_KEYS => batch.push(request),
            _ => {
                room = MAX_BATCH_BYTES;
                batches.push(vec![request]);
            }
        }
        room = room.saturating_sub(bytes);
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
    fn a_batch_fits_into_a_frame_when_its_requests_say_when_they_were_sent() {
        let value = Value::new(vec![b'v'; 18_670]).unwrap();
        let put = |number: u32| Put {
            key: Key::new(number.to_be_bytes()).unwrap(),
            value: value.clone(),
            mode: WriteMode::Blind,
            operation: None,
            options: RequestOptions::default(),
        };
        for mut batch in split_into_batches((0..2_000).map(|number| Request::Put(put(number))).collect()) {
            batch.iter_mut().for_each(|one| {
                one.options_mut().unwrap().send_time = Some(SendTime { sent_at_ms: 1, max_delay_ms: 1 })
            });
            let count = batch.len();
            assert_eq!(
                encode_request(&mut BytesMut::new(), CorrelationId(1), &ClientRequest::Batch(batch)),
                Ok(()),
                "{count} requests"
            );
        }
    }
}
