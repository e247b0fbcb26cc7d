//! Queues the commands between MULTI and EXEC, and rejects those that a transaction cannot run atomically.

use std::time::Duration;

use bytes::BytesMut;
use sloop_wire::frame::MAX_REQUEST_FRAME_BYTES;
use sloop_wire::message::Refusal;
use sloop_wire::types::{Instant, Key};

use super::host::Context;
use super::watch::Watched;
use crate::client::Client;
use crate::database::Database;
use crate::error::Error;
use crate::table::CommandId;

/// Maximum size of a queue, in bytes, while the tenant's input exceeds its share of memory.
const MAX_THROTTLED_QUEUE_BYTES: usize = 64 * 1024;

/// A MULTI that stays open for this long with more than [`MAX_IDLE_QUEUE_BYTES`] is aborted, because its queue counts
/// against the memory of all the tenant's connections.
const MULTI_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_QUEUE_BYTES: usize = 4 * 1024;

/// An open MULTI.
#[derive(Debug)]
pub(super) struct Multi {
    queue: Queue,
    first_on_keys: Option<CommandId>,
    /// If a key is watched, the database that the next command will use.
    db: Database,
    /// The reply to EXEC, if the transaction has been aborted.
    error: Option<Error>,
    started_at: Instant,
}

/// What an EXEC has to run.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The commands, as they were received.
    pub(super) commands: BytesMut,
    pub(super) count: usize,
    /// The key that the transaction depends on, and the revision that it must still have.
    pub(super) watched: Option<(Key, u64)>,
}

impl Multi {
    pub(super) fn new(now: Instant, db: Database, watched: Watched) -> Multi {
        let mut multi = Multi { queue: Queue::default(), first_on_keys: None, db, error: None, started_at: now };
        match watched {
            Watched::Nothing => {}
            Watched::Key(key, revision) => multi.queue.watched = Some((key, revision)),
            Watched::Failed => multi.abort(Error::EXEC_AFTER_WATCH),
        }
        multi
    }

    /// Queues an `encoded` command that has been `checked`. If it is rejected, EXEC will fail. Limits are checked here
    /// where possible, because phpredis does not report an error that replaces the array of an EXEC.
    pub(super) fn push(
        &mut self,
        cx: Context,
        client: &Client,
        id: CommandId,
        checked: Result<(), Error>,
        encoded: &[u8],
    ) -> Result<(), Error> {
        let result = self.check_size(cx, encoded).and(checked).and_then(|()| match &self.queue.watched {
            Some((key, _)) => client.check_watched(key, &mut self.db, encoded, cx.cluster_time),
            None => self.check_atomic(id),
        });
        if result.is_err() {
            self.abort(Error::EXEC_ABORT);
        } else if self.error.is_none() {
            self.queue.commands.extend_from_slice(encoded);
            self.queue.count += 1;
        }
        result
    }

    /// Returns the queue, or the reply to EXEC if the transaction has been aborted.
    pub(super) fn finish(self) -> Result<Queue, Error> {
        self.error.map_or(Ok(self.queue), Err)
    }

    /// Returns the size of the queued commands in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.queue.commands.len()
    }

    /// Aborts a large transaction that has been open for too long, and returns true if it did.
    pub(super) fn abort_if_timed_out(&mut self, now: Instant) -> bool {
        let has_timed_out = self.bytes() > MAX_IDLE_QUEUE_BYTES && now.since(self.started_at) > MULTI_TIMEOUT;
        if has_timed_out {
            let reason = format!("a MULTI of over {MAX_IDLE_QUEUE_BYTES} bytes must end within {MULTI_TIMEOUT:?}");
            self.abort(Error::unsupported(reason).abort_exec());
        }
        has_timed_out
    }

    fn check_size(&self, cx: Context, encoded: &[u8]) -> Result<(), Error> {
        let bytes = self.bytes() + encoded.len();
        if bytes > MAX_REQUEST_FRAME_BYTES {
            Err(Error::unsupported(format!("MULTI can queue at most {MAX_REQUEST_FRAME_BYTES} bytes")))
        } else if cx.is_throttled && bytes > MAX_THROTTLED_QUEUE_BYTES {
            Err(Error::from_server(&cx.refuse(Refusal::RequestMemory), false))
        } else {
            Ok(())
        }
    }

    /// Checks that the transaction remains atomic for each key if this command joins it.
    fn check_atomic(&mut self, id: CommandId) -> Result<(), Error> {
        match self.first_on_keys {
            _ if !id.uses_keys() => {}
            None => self.first_on_keys = Some(id),
            Some(first) if first.has_several_steps() || id.has_several_steps() => {
                return Err(Error::unsupported(
                    "a command that lists, flushes or renames keys must be the only command on keys in its MULTI",
                ));
            }
            Some(_) => {}
        }
        Ok(())
    }

    fn abort(&mut self, reply: Error) {
        self.queue.commands = BytesMut::new();
        self.error.get_or_insert(reply);
    }
}
