//! Registers metrics together with their help text. These functions must run under a local recorder.

use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, Recorder};

/// The metrics recorder that all workers share. They retain it to register metrics for new peers and regions.
pub type SharedRecorder = Arc<dyn Recorder + Send + Sync>;

pub(super) type Labels<'a> = &'a [(&'static str, String)];

pub(super) fn counter(name: &'static str, help: &'static str, labels: Labels<'_>) -> Counter {
    metrics::counter!(description: help, name, labels)
}

pub(super) fn gauge(name: &'static str, help: &'static str, labels: Labels<'_>) -> Gauge {
    metrics::gauge!(description: help, name, labels)
}

pub(super) fn histogram(name: &'static str, help: &'static str, labels: Labels<'_>) -> Histogram {
    metrics::histogram!(description: help, name, labels)
}
