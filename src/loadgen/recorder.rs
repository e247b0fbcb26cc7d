//! Records the requests and responses of a run in a history (docs/HISTORY.md).

use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use sloop_checker::{Action, Asked, Event, Moment, Name, Outcome, Replaces};
use sloop_wire::types::{Key, Value};

use super::workload::KEY_BYTES;

/// If a write takes longer than this, the node that forwarded the write may have retried it on another node.
const RETRY_AFTER: Duration = Duration::from_millis(300);

/// The first bytes of each value, which are unique.
pub const UNIQUE_BYTES: usize = 16;

/// Sends the events of a run to the writer of the history. A write is recorded before any read that shows it.
#[derive(Clone, Debug)]
pub struct Recorder {
    to: SyncSender<(Moment, Event)>,
    begun: Instant,
    /// The number of the first client.
    first: u32,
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
pub(super) struct Begun {
    name: Name,
    at: Instant,
}

impl Recorder {
    /// Event times count from `begun`. If the channel is full, the run waits.
    pub fn new(to: SyncSender<(Moment, Event)>, begun: Instant) -> Recorder {
        Recorder { to, begun, first: 0 }
    }

    /// A recorder for another run in the same history. Its clients are numbered from `first`.
    #[must_use]
    pub fn from_client(&self, first: u32) -> Recorder {
        Recorder { first, ..self.clone() }
    }

    pub(super) fn recorder(&self, connection: usize) -> ClientRecorder {
        let number = u32::try_from(connection).expect("there are fewer connections than ports");
        ClientRecorder { recorder: self.clone(), client: self.first + number, operations: 0 }
    }

    fn record(&self, at: Instant, event: Event) {
        let micros = at.saturating_duration_since(self.begun).as_micros();
        // If the writer has failed, it reports that itself.
        let _ = self.to.send((Moment(u64::try_from(micros).unwrap_or(u64::MAX)), event));
    }
}

impl ClientRecorder {
    /// Records a read before it is sent.
    pub(super) fn reads(&mut self, key: &[u8; KEY_BYTES], now: Instant) -> Begun {
        self.begins(key, Action::Read, now)
    }

    /// Records a write before it is sent. If the write has a context, `read` is the request that returned the context.
    pub(super) fn writes(&mut self, key: &[u8; KEY_BYTES], value: &[u8], read: Option<Begun>, now: Instant) -> Begun {
        let replaces = read.map_or(Replaces::Held, |read| Replaces::Shown(read.name));
        self.begins(key, Action::Write { value: Some(short_form(value)), replaces }, now)
    }

    /// Records a delete before it is sent.
    pub(super) fn deletes(&mut self, key: &[u8; KEY_BYTES], now: Instant) -> Begun {
        self.begins(key, Action::Write { value: None, replaces: Replaces::Held }, now)
    }

    fn begins(&mut self, key: &[u8; KEY_BYTES], action: Action, now: Instant) -> Begun {
        self.operations += 1;
        let name = Name { client: self.client, number: self.operations };
        let key = Key::new(key).expect("a length within its bounds");
        self.recorder.record(now, Event::Begin { name, key, action, asked: Asked::default() });
        Begun { name, at: now }
    }

    /// Records the end of a request. `outcome` still has complete values.
    pub(super) fn ends(&self, begun: Begun, now: Instant, mut outcome: Outcome) {
        match &mut outcome {
            Outcome::Written { retried, .. } => *retried |= RETRY_AFTER < now.saturating_duration_since(begun.at),
            Outcome::Shown { versions, .. } => {
                let values = versions.iter_mut().filter_map(|version| version.value.as_mut());
                values.for_each(|value| *value = short_form(value.as_bytes()));
            }
            Outcome::Refused | Outcome::Unknown => {}
        }
        self.recorder.record(now, Event::End { name: begun.name, outcome });
    }
}

/// A history does not store complete values, only the first bytes, the length and the checksum.
fn short_form(value: &[u8]) -> Value {
    let start = String::from_utf8_lossy(&value[..value.len().min(UNIQUE_BYTES)]);
    Value::new(format!("{start}/{}/{:08x}", value.len(), crc32c::crc32c(value))).expect("it is short")
}
