//! Fault injection and experiments on clusters of real processes.
//!
//! A [`trial`] starts its own cluster, runs clients, injects faults and checks the history. A [`job`] describes an
//! experiment, [`run`] executes it as a trial, and [`results`] writes tables, plots and a report.

#![expect(missing_docs, reason = "only the binary uses this crate, and most of its fields are self-explanatory")]

pub mod trial;
pub mod job;
pub mod run;
mod plot;
pub mod results;
