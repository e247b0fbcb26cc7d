//! A script of puts, gets and deletes. Each client runs all steps in order.
//!
//! A client writes with the context of its last request of the same key, so it replaces the versions that it has seen.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use sloop_checker::Replaces;
use sloop_client::{Key, Value, WriteMode};

use crate::worker::Worker;

/// The settings of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct Script {
    /// At least one step.
    pub steps: Vec<Step>,
    /// How often each client runs the script.
    pub times: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub verb: Verb,
    pub key: Key,
    /// Only used by a put.
    pub value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    Get,
    Put,
    Delete,
}

pub(crate) struct Client {
    script: Arc<Script>,
    /// Number of steps so far.
    done: usize,
    is_first: bool,
    /// What the next write of each key replaces.
    seen: BTreeMap<Key, (Replaces, WriteMode)>,
}

impl Client {
    /// The first client writes the values of the script. The others add unique ids, because the checker finds writes by
    /// their values.
    pub(crate) fn new(script: &Arc<Script>, is_first: bool) -> Client {
        Client { script: Arc::clone(script), done: 0, is_first, seen: BTreeMap::new() }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) -> bool {
        let steps = &self.script.steps;
        let (at, round) = (self.done % steps.len(), self.done / steps.len());
        if self.script.times as usize <= round {
            return false;
        }
        let Step { verb, key, value } = steps[at].clone();
        let is_repeated = |one: &Step| one.verb == Verb::Put && one.key == key && one.value == value;
        let is_unique = self.is_first && round == 0 && !steps[..at].iter().any(is_repeated);
        self.done += 1;
        if verb == Verb::Get {
            if let Some((name, entry)) = worker.read(key.clone()).await {
                self.seen.insert(key, (Replaces::Context(name), WriteMode::from(&entry)));
            }
            return true;
        }
        let replaces = self.seen.get(&key).cloned().unwrap_or((Replaces::Current, WriteMode::Blind));
        let value = (verb == Verb::Put).then(|| if is_unique { value } else { with_id(&value, &worker.unique_id()) });
        if let Some((name, written)) = worker.write(key.clone(), value, replaces).await {
            self.seen.insert(key, (Replaces::Context(name), WriteMode::from(&written)));
        }
        true
    }
}

fn with_id(value: &Value, id: &str) -> Value {
    Value::new([value.as_bytes(), b" ", id.as_bytes()].concat()).expect("values of scripts are short")
}
