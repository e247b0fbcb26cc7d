//! Registers metrics together with their help text.

use std::fmt::Display;
use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, Recorder, with_local_recorder};

/// The metrics recorder that all workers share.
pub type SharedRecorder = Arc<dyn Recorder + Send + Sync>;

/// Registers metrics that have the same labels. Registering a series again returns another handle to it.
#[derive(Clone)]
pub struct Registrar {
    recorder: SharedRecorder,
    labels: Vec<(&'static str, String)>,
}

impl Registrar {
    /// Creates a registrar without labels.
    pub fn new(recorder: SharedRecorder) -> Registrar {
        Registrar { recorder, labels: Vec::new() }
    }

    /// Returns a registrar with one more label.
    #[must_use]
    pub fn with(&self, label: &'static str, value: impl Display) -> Registrar {
        let mut registrar = self.clone();
        registrar.labels.push((label, value.to_string()));
        registrar
    }

    /// Registers a counter.
    pub fn counter(&self, name: &'static str, help: &'static str) -> Counter {
        with_local_recorder(&self.recorder, || metrics::counter!(description: help, name, self.labels.as_slice()))
    }

    /// Registers a gauge.
    pub fn gauge(&self, name: &'static str, help: &'static str) -> Gauge {
        with_local_recorder(&self.recorder, || metrics::gauge!(description: help, name, self.labels.as_slice()))
    }

    /// Registers a histogram.
    pub fn histogram(&self, name: &'static str, help: &'static str) -> Histogram {
        with_local_recorder(&self.recorder, || metrics::histogram!(description: help, name, self.labels.as_slice()))
    }
}
