//! If the reply to a write says that nothing was written, no version of the write exists or appears later.

use std::collections::BTreeSet;

use sloop_protocol::causality::Version;
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Request, ServerError};
use sloop_wire::types::{Key, Value};

use super::{Call, Checked, Instant, Invariant, Model, Observation, about};

#[derive(Default)]
pub(super) struct NothingWritten {
    /// Values of rejected writes. Clients write each value only once, apart from retries.
    refused: BTreeSet<(Key, Value)>,
}

impl Invariant for NothingWritten {
    fn observe(&mut self, model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Answered { call, outcome: Err(failure) } if !failure.may_have_written() => {
                self.refused(model, call, failure)
            }
            Observation::Appended {
                append: Append { key, mutation: Mutation::Merge { incoming: came, .. }, .. },
                is_new: true,
                ..
            } => {
                let is_refused = |value: &Value| {
                    self.refused.contains(&(key.clone(), value.clone())) && !model.keys[key].history.is_retried(value)
                };
                match came.as_slice().iter().find(|version| version.value.as_ref().is_some_and(is_refused)) {
                    Some(Version { dot, value, .. }) => {
                        about(key, format!("{dot} is {value:?}, and a reply said before that nothing was written"))
                    }
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

impl NothingWritten {
    fn refused(&mut self, model: &Model, call: &Call, failure: &ServerError) -> Checked {
        let Request::Put(put) = &call.request else { return Ok(()) };
        let history = &model.key_of(call).1.history;
        let is_it = |value: &Option<Value>| value.as_ref() == Some(&put.value);
        match history.versions().iter().find(|(_, created)| is_it(&created.version.value)) {
            Some((dot, _)) if !history.is_retried(&put.value) => {
                about(call.key(), format!("{dot} was created, and the reply is {failure:?}"))
            }
            _ => {
                self.refused.insert((put.key.clone(), put.value.clone()));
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
    fn a_refused_write_leaves_no_version_unless_the_client_retries() {
        for is_retried in [false, true] {
            let (mut fixture, mut check) = (Fixture::new(1), NothingWritten::default());
            let request = put("a", WriteMode::Blind, None);
            for _ in 0..=u8::from(is_retried) {
                fixture.model.key(&key()).history.requested(&request);
            }
            let call = fixture.call(request);
            let refusal = Observation::Answered { call: &call, outcome: &Err(ServerError::DiskFull) };
            assert_eq!(check.observe(&fixture.model, Instant(1), &refusal), Ok(()));

            let append = append_version(&fixture.create(dot(1, 1), &[], Some("a")));
            let creation = Observation::Appended { node: 0, append: &append, is_new: true };
            assert_eq!(check.observe(&fixture.model, Instant(1), &creation).is_ok(), is_retried);
            assert_eq!(check.observe(&fixture.model, Instant(1), &refusal).is_ok(), is_retried);
        }
    }
}
