//! Records the requests and responses of a run in a history (docs/HISTORY.md).

use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use sloop_checker::{Action, Event, OpId, Outcome, Replaces, RequestedLevel, Timestamp};
use sloop_wire::types::{Key, Value};

use super::workload::KEY_BYTES;

/// If a write takes longer than this, the node that forwarded the write may have retried it on another node.
const POSSIBLE_RETRY_AFTER: Duration = Duration::from_millis(300);

/// The first bytes of each value, which are unique.
pub const UNIQUE_BYTES: usize = 16;

/// Sends the events of a run to the writer of the history. A write is recorded before any read that shows it.
#[derive(Clone, Debug)]
pub struct Recorder {
    sender: SyncSender<(Timestamp, Event)>,
    epoch: Instant,
    /// The number of the first client.
    first_client: u32,
}

/// Records one connection, which is one client of the history.
#[derive(Debug)]
pub(super) struct ClientRecorder {
    recorder: Recorder,
    client: u32,
    operations: u32,
}

/// A recorded request in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingOp {
    id: OpId,
    start: Instant,
}

impl Recorder {
    /// Event times count from `begun`. If the channel is full, the run waits.
    pub fn new(to: SyncSender<(Timestamp, Event)>, begun: Instant) -> Recorder {
        Recorder { sender: to, epoch: begun, first_client: 0 }
    }

    /// A recorder for another run in the same history. Its clients are numbered from `first`.
    #[must_use]
    pub fn with_first_client(&self, first: u32) -> Recorder {
        Recorder { first_client: first, ..self.clone() }
    }

    pub(super) fn for_connection(&self, connection: usize) -> ClientRecorder {
        let number = u32::try_from(connection).expect("there are fewer connections than ports");
        ClientRecorder { recorder: self.clone(), client: self.first_client + number, operations: 0 }
    }

    fn record(&self, at: Instant, event: Event) {
        let micros = at.saturating_duration_since(self.epoch).as_micros();
        // If the writer has failed, it reports that itself.
        let _ = self.sender.send((Timestamp(u64::try_from(micros).unwrap_or(u64::MAX)), event));
    }
}

impl ClientRecorder {
    /// Records a read before it is sent.
    pub(super) fn begin_read(&mut self, key: &[u8; KEY_BYTES], now: Instant) -> PendingOp {
        self.begin(key, Action::Read, now)
    }

    /// Records a write before it is sent. If the write has a context, `read` is the request that returned the context.
    pub(super) fn begin_put(
        &mut self,
        key: &[u8; KEY_BYTES],
        value: &[u8],
        read: Option<PendingOp>,
        now: Instant,
    ) -> PendingOp {
        let replaces = read.map_or(Replaces::Current, |read| Replaces::Context(read.id));
        self.begin(key, Action::Write { value: Some(fingerprint(value)), replaces }, now)
    }

    /// Records a delete before it is sent.
    pub(super) fn begin_delete(&mut self, key: &[u8; KEY_BYTES], now: Instant) -> PendingOp {
        self.begin(key, Action::Write { value: None, replaces: Replaces::Current }, now)
    }

    fn begin(&mut self, key: &[u8; KEY_BYTES], action: Action, now: Instant) -> PendingOp {
        self.operations += 1;
        let name = OpId { client: self.client, number: self.operations };
        let key = Key::new(key).expect("a length within its bounds");
        self.recorder.record(now, Event::Begin { id: name, key, action, requested: RequestedLevel::default() });
        PendingOp { id: name, start: now }
    }

    /// Records the end of a request. `outcome` still has complete values.
    pub(super) fn end(&self, begun: PendingOp, now: Instant, mut outcome: Outcome) {
        match &mut outcome {
            Outcome::Written { retried, .. } => {
                *retried |= POSSIBLE_RETRY_AFTER < now.saturating_duration_since(begun.start)
            }
            Outcome::Read { versions, .. } => {
                let values = versions.iter_mut().filter_map(|version| version.value.as_mut());
                values.for_each(|value| *value = fingerprint(value.as_bytes()));
            }
            Outcome::Rejected | Outcome::Unknown => {}
        }
        self.recorder.record(now, Event::End { id: begun.id, outcome });
    }
}

/// A history does not store complete values, only the first bytes, the length and the checksum.
fn fingerprint(value: &[u8]) -> Value {
    let start = String::from_utf8_lossy(&value[..value.len().min(UNIQUE_BYTES)]);
    Value::new(format!("{start}/{}/{:08x}", value.len(), crc32c::crc32c(value))).expect("it is short")
}
