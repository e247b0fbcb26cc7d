//! Registers metrics together with their help text. These functions must run under a local recorder.

use metrics::{Counter, Gauge, Histogram};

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
