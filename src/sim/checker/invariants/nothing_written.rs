//! If the reply to a write says that nothing was written, no version of the write exists or appears later.

use std::collections::BTreeSet;

use sloop_protocol::causality::Version;
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Request, ServerError};
use sloop_wire::types::{Key, Value};

use super::{Call, CheckResult, Instant, Invariant, Model, Observation, fail_on_key};

#[derive(Default)]
pub(super) struct NothingWritten {
    /// Values of rejected writes. Clients write each value only once, apart from retries.
    rejected: BTreeSet<(Key, Value)>,
}

impl Invariant for NothingWritten {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Replied { call, outcome: Err(failure) } if !failure.may_have_written() => {
                self.check_rejection(model, call, failure)
            }
            Observation::Appended {
                append: Append { key, mutation: Mutation::Merge { incoming, .. }, .. },
                is_new: true,
                ..
            } => {
                let is_rejected = |value: &Value| {
                    self.rejected.contains(&(key.clone(), value.clone())) && !model.keys[key].history.is_retried(value)
                };
                match incoming.as_slice().iter().find(|version| version.value.as_ref().is_some_and(is_rejected)) {
                    Some(Version { dot, value, .. }) => fail_on_key(
                        key,
                        format!("{dot} has the value {value:?}, but an earlier reply said that nothing was written"),
                    ),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

impl NothingWritten {
    fn check_rejection(&mut self, model: &Model, call: &Call, failure: &ServerError) -> CheckResult {
        let Request::Put(put) = &call.request else { return Ok(()) };
        let history = &model.key_of(call).1.history;
        let is_match = |value: &Option<Value>| value.as_ref() == Some(&put.value);
        match history.versions().iter().find(|(_, created)| is_match(&created.version.value)) {
            Some((dot, _)) if !history.is_retried(&put.value) => {
                fail_on_key(call.key(), format!("{dot} was created, but the reply is {failure:?}"))
            }
            _ => {
                self.rejected.insert((put.key.clone(), put.value.clone()));
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::fixture::{Fixture, append_version, dot, key, put};
    use super::*;

    #[test]
    fn rejected_write_leaves_no_version_unless_retried() {
        for is_retried in [false, true] {
            let (mut fixture, mut invariant) = (Fixture::new(1), NothingWritten::default());
            let request = put("a", WriteMode::Blind, None);
            for _ in 0..=u8::from(is_retried) {
                fixture.model.key(&key()).history.record_request(&request);
            }
            let call = fixture.call(request);
            let rejection = Observation::Replied { call: &call, outcome: &Err(ServerError::DiskFull) };
            assert_eq!(invariant.observe(&fixture.model, Instant(1), &rejection), Ok(()));

            let append = append_version(&fixture.create(dot(1, 1), &[], Some("a")));
            let creation = Observation::Appended { node: 0, append: &append, is_new: true };
            assert_eq!(invariant.observe(&fixture.model, Instant(1), &creation).is_ok(), is_retried);
            assert_eq!(invariant.observe(&fixture.model, Instant(1), &rejection).is_ok(), is_retried);
        }
    }
}
