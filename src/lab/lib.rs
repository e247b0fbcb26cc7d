//! Experiments on clusters of real processes.
//!
//! A [`job`] describes an experiment, [`run`] executes it on a [`sloop_cluster`], and [`results`] writes tables, plots
//! and a report.

#![expect(missing_docs, reason = "only the binary uses this crate, and most of its fields are self-explanatory")]

pub mod experiment;
pub mod runner;
mod plot;
pub mod results;
