//! Linearizability: the operations on a `=` key have an order that respects real time, explains every reply, and in
//! which revisions ascend. The check is that of `sloop check`, and uses only what clients have seen.

use sloop_checker::linearizable::{self as spec, check};
use sloop_wire::message::parse_integer;
use sloop_wire::types::Key;

use super::{CheckResult, Coverage, CoveragePoint, Instant, Invariant, Model, Observation, RegisterModel, fail_on_key};
use crate::checker::counter;

/// A history is checked after each reply until it has this many operations. From then on, it is checked whenever its
/// length doubles, and at quiescence.
const SHORT_HISTORY: usize = 16;

pub(super) struct Histories;

impl Invariant for Histories {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Received { call, outcome: Some(_) } if call.is_linearizable() => {
                let (key, key_model) = model.key_of(call);
                let length = key_model.register.operations.0.len();
                let is_due = length < SHORT_HISTORY || length.is_power_of_two();
                if is_due { check_key(key, &key_model.register) } else { Ok(()) }
            }
            Observation::Quiescent(_) => model.keys.iter().try_for_each(|(key, model)| check_key(key, &model.register)),
            _ => Ok(()),
        }
    }

    fn record_coverage(&self, model: &Model, coverage: &mut Coverage) {
        for (key, key_model) in &model.keys {
            for operation in history(key, &key_model.register) {
                match (operation.reply, operation.request) {
                    (Some(_), _) => coverage.hit(CoveragePoint::CheckedOperation),
                    (None, spec::Request::Get) => {}
                    (None, _) => coverage.hit(CoveragePoint::UnknownOperation),
                }
            }
            let chosen = key_model.register.chosen().count();
            coverage.add_hits(CoveragePoint::RegisterChosen, chosen);
            coverage.add_hits(CoveragePoint::RegisterNotChosen, key_model.register.proposals.len() - chosen);
        }
    }
}

fn check_key(key: &Key, register: &RegisterModel) -> CheckResult {
    let history = history(key, register);
    let Err(unexplained) = check(&history) else { return Ok(()) };
    let spec::Operation { start, end, .. } = history[unexplained.operation];
    fail_on_key(key, format!("{unexplained} (sent at {start} us, answered at {end} us)"))
}

/// Returns the history of a key. It omits the adds to a counter that have no reply and that no register includes, which
/// can only make the check stricter, and spares the search from trying every subset of them.
fn history(key: &Key, register: &RegisterModel) -> Vec<spec::Operation> {
    let values = register.proposals.values().filter_map(|proposal| proposal.version().value.as_ref());
    let sums = values.filter_map(|value| parse_integer(value.as_bytes()));
    let is_relevant = |operation: &spec::Operation| match operation.request {
        spec::Request::Add { delta, .. } if operation.reply.is_none() && counter::is_counter(key) => {
            sums.clone().any(|sum| counter::times_added(sum, delta) > 0)
        }
        _ => true,
    };
    register.operations.0.iter().filter_map(|operation| operation.to_history()).filter(is_relevant).collect()
}

#[cfg(test)]
mod tests {
    use super::super::register_fixture::{RegisterFixture, found, get, put, written};
    use super::*;

    fn check_read_after_two_writes(value: &'static str, revision: u64) -> CheckResult {
        let mut fixture = RegisterFixture::new();
        fixture.exchange(put("1", 1), &Ok(written(5)));
        fixture.exchange(put("2", 2), &Ok(written(6)));
        let outcome = Ok(found(value, revision));
        let call = fixture.exchange(get(), &outcome);
        Histories.observe(&fixture.model, fixture.now, &Observation::Received { call: &call, outcome: Some(&outcome) })
    }

    #[test]
    fn stale_read_is_a_violation() {
        assert_eq!(check_read_after_two_writes("2", 6), Ok(()));
        assert!(check_read_after_two_writes("1", 5).is_err());
    }

    #[test]
    fn read_must_report_the_written_revision() {
        assert!(check_read_after_two_writes("2", 7).is_err());
    }
}
