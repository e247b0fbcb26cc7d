//! The part of the workload that edits keys. It has keys of its own, on which the last write wins: a few sessions,
//! and a series of counters.

use sloop_wire::message::{
    Change, Edit, Expiry, Get, Put, Request, RequestOptions, SetCondition, TouchCondition, WriteMode,
};
use sloop_wire::types::{Key, OperationId, Value};

use crate::checker::counter;
use crate::rng::SimRng;

/// Number of session keys. With so few, their edits often race.
const SESSIONS: u64 = 2;

/// Generates edits, and the puts and gets of the edited keys.
#[derive(Default)]
pub(super) struct Edits {
    /// Number of writes so far, which makes values and operation ids unique.
    writes: u64,
    adds: u64,
}

impl Edits {
    /// Returns a request, given random options for the case that it is a read and for the case that it is a write.
    pub(super) fn random_request(&mut self, read: RequestOptions, write: RequestOptions, rng: &mut SimRng) -> Request {
        let session = Key::new(format!("session{}", rng.below(SESSIONS))).expect("a short key");
        let get =
            |key| Request::Get(Get { options: RequestOptions { last_write_wins: true, ..read }, ..Get::new(key) });
        let expiring = RequestOptions { expiry: random_expiry(rng), last_write_wins: true, ..write };
        match rng.below(100) {
            0..20 => get(session),
            20..23 => get(counter::key(self.adds)),
            23..45 => {
                let add = self.adds;
                self.adds += 1;
                self.edit(counter::key(add), Change::Add(counter::delta(add)), write, rng)
            }
            45..55 => {
                let (value, operation) = (self.next_value(), self.next_operation(rng));
                Request::Put(Put { key: session, value, mode: WriteMode::Blind, operation, options: expiring })
            }
            55..62 => self.set(session, SetCondition::Always, expiring, rng),
            62..65 => self.set(session, SetCondition::IfPresent, expiring, rng),
            65..72 => self.set(session, SetCondition::IfAbsent, expiring, rng),
            72..88 => self.edit(session, Change::Touch(TouchCondition::Always), expiring, rng),
            _ => self.edit(session, Change::Delete, write, rng),
        }
    }

    /// Returns an edit that sets a new value.
    pub(super) fn set(
        &mut self,
        key: Key,
        condition: SetCondition,
        options: RequestOptions,
        rng: &mut SimRng,
    ) -> Request {
        let change = Change::Set { value: self.next_value(), condition, keeps_expiry: rng.per_mille(200) };
        self.edit(key, change, options, rng)
    }

    fn edit(&mut self, key: Key, change: Change, options: RequestOptions, rng: &mut SimRng) -> Request {
        let returns_previous = !matches!(change, Change::Add(_)) && rng.per_mille(700);
        let options = RequestOptions { last_write_wins: true, ..options };
        Request::Edit(Edit { key, change, returns_previous, operation: self.next_operation(rng), options })
    }

    fn next_value(&mut self) -> Value {
        self.writes += 1;
        Value::new(format!("e{}", self.writes)).expect("a small value")
    }

    fn next_operation(&mut self, rng: &mut SimRng) -> Option<OperationId> {
        self.writes += 1;
        rng.per_mille(750).then(|| OperationId::new(format!("e{}", self.writes)).expect("a short id"))
    }
}

/// Some values never expire, some expire during the run, and some after its end.
fn random_expiry(rng: &mut SimRng) -> Option<Expiry> {
    rng.per_mille(500).then(|| Expiry::After(rng.pick(&[20, 1_000, 3_000, 1_800_000])))
}
