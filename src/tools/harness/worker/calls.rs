//! The operations of a [`Worker`] on a key that is checked as a linearizable register.

use sloop_checker::linearizable::{Reply, Request};
use sloop_checker::{Action, Outcome};
use sloop_client::{Error, Key, Result, ServerError, WriteMode, WriteResult};
use sloop_loadgen::samples::OpResult;

use super::{PendingOp, Worker};
use crate::redis_keys;

impl Worker {
    /// Reads a key, and returns its revision. That is 0 for an ordinary key, which is read from a single replica so
    /// that faults cause the stale reads that the control needs.
    pub(crate) async fn get(&mut self, key: &Key) -> Result<u64> {
        let client = self.connect().await?;
        let op = self.begin(key, "get", Action::Call(Request::Get), 0);
        let get = client.get(redis_keys::stored_key(key));
        let get = if key.is_linearizable() { get } else { get.quorum(1) };
        let entry = get.await.inspect_err(|error| self.fail(&op, error))?;
        let revision = entry.revision();
        let value = entry.latest().map(|latest| &latest.value);
        self.end_call(&op, redis_keys::reply_to_get(key, value, revision));
        Ok(revision)
    }

    /// Sends a put, delete or add. `mode` must express the condition of the request.
    pub(crate) async fn call(&mut self, key: &Key, request: Request, mode: WriteMode) {
        let Ok(client) = self.connect().await else { return };
        let op = self.begin(key, "put", Action::Call(request.clone()), 0);
        let written = |result: WriteResult| Reply::Written { revision: result.revision(), value: None };
        let result = match request {
            Request::Put { value, .. } => client.put(key, value).context(mode).await.map(written),
            Request::Delete { .. } => client.delete(key).context(mode).await.map(written),
            Request::Add { delta, .. } => {
                let result = client.add(key, delta).await;
                result.map(|edit| Reply::Written { revision: edit.revision, value: Some(edit.sum.to_string()) })
            }
            Request::Get | Request::Touch { .. } => unreachable!("no workload calls {request:?}"),
        };
        match result {
            Ok(reply) => self.end_call(&op, reply),
            Err(Error::Server(error @ ServerError::PreconditionFailed { .. })) => {
                self.end_call(&op, Reply::Refused { revision: error.revision().unwrap_or(0) });
            }
            Err(error) => self.fail(&op, &error),
        }
    }

    pub(crate) fn end_call(&self, op: &PendingOp, reply: Reply) {
        let result = if matches!(reply, Reply::Written { .. }) { OpResult::Written } else { OpResult::Found };
        self.report_sample(op, op.sample(result), None);
        self.end(op, Outcome::Reply(reply));
    }
}
