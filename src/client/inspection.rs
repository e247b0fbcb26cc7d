//! Detects an update that would replace values which its closure has not looked at.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sloop_wire::message::ReadResult;

/// Records which values of an entry and its clones the closure of an update looks at. It is inactive, and costs no
/// allocation, unless the values differ.
#[derive(Clone, Debug, Default)]
pub(super) struct Inspection(Option<Arc<Inspected>>);

#[derive(Debug, Default)]
struct Inspected {
    one_value: AtomicBool,
    all_values: AtomicBool,
}

impl Inspection {
    pub(super) fn start(result: &ReadResult) -> Inspection {
        let mut values = result.opaque_values().map(|sibling| &sibling.value);
        let first = values.next();
        Inspection(values.any(|value| Some(value) != first).then(Arc::default))
    }

    pub(super) fn on_one_value(&self) {
        if let Some(inspected) = &self.0 {
            inspected.one_value.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn on_all_values(&self) {
        if let Some(inspected) = &self.0 {
            inspected.all_values.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the closure has taken one value for the whole key.
    pub(super) fn has_missed_values(&self) -> bool {
        self.0.as_ref().is_some_and(|inspected| {
            inspected.one_value.load(Ordering::Relaxed) && !inspected.all_values.load(Ordering::Relaxed)
        })
    }
}

/// Looking at an entry does not change what it equals.
impl PartialEq for Inspection {
    fn eq(&self, _: &Inspection) -> bool {
        true
    }
}

impl Eq for Inspection {}
