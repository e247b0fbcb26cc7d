//! Records the requests and responses of a run in a history (docs/reference/history-format.md).

use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use sloop_checker::{Action, Event, OpId, Options, Outcome, Replaces, Timestamp};
use sloop_wire::types::{Key, Value};

use crate::codec::KeyRequest;

/// Number of leading bytes that make each value unique.
pub const UNIQUE_BYTES: usize = 16;

/// Sends the events of a run to the thread that writes the history. A write is always recorded before any read that
/// returns it.
#[derive(Clone, Debug)]
pub struct Recorder {
    sender: SyncSender<(Timestamp, Event)>,
    epoch: Instant,
    /// The client number of the first client.
    first_client: u32,
    options: Options,
    ttl_ms: Option<u64>,
}

/// Records the operations of one client.
#[derive(Debug)]
pub(super) struct ClientRecorder {
    recorder: Recorder,
    client: u32,
    operations: u32,
}

impl Recorder {
    /// Creates a recorder whose timestamps count from `epoch`. The run blocks while the channel is full.
    ///
    /// `quorum` is the R and W of all requests, or 0 for the cluster's defaults. `ttl` is that of all values.
    pub fn new(sender: SyncSender<(Timestamp, Event)>, epoch: Instant, quorum: u8, ttl: Option<Duration>) -> Recorder {
        let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        Recorder { sender, epoch, first_client: 0, options: Options { quorum, ..Options::default() }, ttl_ms }
    }

    /// Returns a recorder for another run in the same history, whose clients are numbered from `first_client`.
    #[must_use]
    pub fn with_first_client(&self, first_client: u32) -> Recorder {
        Recorder { first_client, ..self.clone() }
    }

    pub(super) fn for_client(&self, index: usize) -> ClientRecorder {
        let number = u32::try_from(index).expect("there are fewer clients than ports");
        ClientRecorder { recorder: self.clone(), client: self.first_client + number, operations: 0 }
    }

    fn record(&self, time: Instant, event: Event) {
        let micros = time.saturating_duration_since(self.epoch).as_micros();
        // If the writer thread has failed, it reports the error itself.
        let _ = self.sender.send((Timestamp(u64::try_from(micros).unwrap_or(u64::MAX)), event));
    }
}

impl ClientRecorder {
    /// Records a request before it is sent. For a put with a context, `read` is the request that returned it.
    pub(super) fn begin(&mut self, request: KeyRequest<'_>, read: Option<OpId>, now: Instant) -> OpId {
        let replaces = read.map_or(Replaces::Current, Replaces::Context);
        let (key, action) = match request {
            KeyRequest::Get { key } => (key, Action::Read),
            KeyRequest::Put { key, value, .. } => {
                (key, Action::Write { value: Some(fingerprint(value)), replaces, ttl_ms: self.recorder.ttl_ms })
            }
            KeyRequest::Delete { key } => (key, Action::Write { value: None, replaces, ttl_ms: None }),
            KeyRequest::CompareAndSet { .. } | KeyRequest::Add { .. } => {
                unreachable!("only ordinary keys are recorded")
            }
        };
        self.operations += 1;
        let id = OpId { client: self.client, number: self.operations };
        let key = Key::new(key).expect("the key length is valid");
        self.recorder.record(now, Event::Begin { id, key, action, options: self.recorder.options.clone() });
        id
    }

    /// Records the end of a request, replacing the values in `outcome` with their fingerprints.
    pub(super) fn end(&self, id: OpId, now: Instant, mut outcome: Outcome) {
        if let Outcome::Read { values, .. } = &mut outcome {
            for value in values {
                *value = fingerprint(value.as_bytes());
            }
        }
        self.recorder.record(now, Event::End { id, outcome });
    }
}

/// Shortens a value to its unique prefix, its length and its checksum, to keep the history small.
fn fingerprint(value: &[u8]) -> Value {
    let start = String::from_utf8_lossy(&value[..value.len().min(UNIQUE_BYTES)]);
    Value::new(format!("{start}/{}/{:08x}", value.len(), crc32c::crc32c(value))).expect("a fingerprint is short")
}
