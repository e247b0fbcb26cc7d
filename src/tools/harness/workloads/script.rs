//! Runs a script of puts, gets and deletes. Each client performs all steps in order.
//!
//! A write uses the context of the client's previous operation on the same key, so it replaces what the client has
//! seen.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use serde::Deserialize;
use sloop_client::{Key, Value};

use crate::worker::{Worker, WriteContext};

#[derive(Clone, Debug, PartialEq)]
pub struct Script {
    /// The steps to run; must not be empty.
    pub steps: Vec<Step>,
    /// How many times each client runs the script.
    pub times: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub verb: Verb,
    pub key: Key,
    /// Ignored unless the step is a put.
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
    completed_steps: usize,
    is_first: bool,
    /// The context for the next write of each key.
    contexts: BTreeMap<Key, WriteContext>,
}

impl Client {
    /// Creates a client. The checker identifies writes by their values, so only the first client writes the script's
    /// values verbatim, and only once. All other writes get a unique suffix.
    pub(crate) fn new(script: &Arc<Script>, is_first: bool) -> Client {
        Client { script: Arc::clone(script), completed_steps: 0, is_first, contexts: BTreeMap::new() }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) -> ControlFlow<()> {
        let steps = &self.script.steps;
        let round = self.completed_steps / steps.len();
        let index = self.completed_steps % steps.len();
        if round >= self.script.times as usize {
            return ControlFlow::Break(());
        }
        self.completed_steps += 1;
        let step = &steps[index];
        let context = self.contexts.get(&step.key).cloned().unwrap_or(WriteContext::BLIND);
        let result = match step.verb {
            Verb::Get => worker.read(&step.key).await.map(|(_, context)| context),
            Verb::Put => {
                let is_unique = self.is_first && round == 0 && !steps[..index].contains(step);
                let value = if is_unique { step.value.clone() } else { with_suffix(&step.value, &worker.unique_id()) };
                worker.write(&step.key, Some(value), context).await.map(|(_, context)| context)
            }
            Verb::Delete => worker.write(&step.key, None, context).await.map(|(_, context)| context),
        };
        if let Ok(context) = result {
            self.contexts.insert(step.key.clone(), context);
        }
        ControlFlow::Continue(())
    }
}

fn with_suffix(value: &Value, suffix: &str) -> Value {
    Value::new([value.as_bytes(), b" ", suffix.as_bytes()].concat()).expect("the values of a script are short")
}
