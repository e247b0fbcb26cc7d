//! The operations of a [`Worker`] on a key that is checked as a linearizable register.

use sloop_checker::linearizable::{Condition, Reply, Request};
use sloop_checker::{Action, Outcome};
use sloop_client::{Error, Key, Result, ServerError, WriteMode, WriteResult};
use sloop_loadgen::samples::OpResult;

use super::{PendingOp, Worker};

impl Worker {
    /// Reads a key, and returns the precondition that it has not changed since, for the history and for the request.
    pub(crate) async fn get(&mut self, key: &Key) -> Result<(Condition, WriteMode)> {
        let client = self.connect().await?;
        let op = self.begin(key, "get", Action::Call(Request::Get), 0);
        let entry = client.get(key).await.inspect_err(|error| self.fail(&op, error))?;
        let (revision, mode) = match entry.revision() {
            _ if entry.is_absent() => (0, WriteMode::Absent),
            revision if key.is_linearizable() => (revision, WriteMode::Revision(revision)),
            // An ordinary key has no revisions, so the id of this read identifies what it returned.
            _ => {
                (u64::from(op.id.client) << 32 | u64::from(op.id.number), WriteMode::Unchanged(entry.context().clone()))
            }
        };
        let value = entry.latest().map(|latest| String::from_utf8_lossy(latest.value.as_bytes()).into_owned());
        self.end_call(&op, Reply::Read { value, revision });
        Ok((Condition::Revision(revision), mode))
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
                let result = client.add(key, delta).last_write_wins().await;
                result.map(|edit| Reply::Written { revision: edit.revision(), value: Some(edit.sum.to_string()) })
            }
            Request::Get | Request::Touch { .. } => unreachable!("no workload calls {request:?}"),
        };
        match result {
            Ok(reply) => self.end_call(&op, reply),
            Err(Error::Server(error @ ServerError::PreconditionFailed { is_retry: false, .. })) => {
                self.end_call(&op, Reply::Refused { revision: error.revision().unwrap_or(0) });
            }
            Err(error) => self.fail(&op, &error),
        }
    }

    fn end_call(&self, op: &PendingOp, reply: Reply) {
        let result = if matches!(reply, Reply::Written { .. }) { OpResult::Written } else { OpResult::Found };
        self.report_sample(op, op.sample(result), None);
        self.end(op, Outcome::Reply(reply));
    }
}
