//! Experiments on clusters of real processes.
//!
//! An [`experiment`] is a TOML file. The [`runner`] executes it on a local cluster ([`sloop_harness`]), and [`results`]
//! checks its assertions and writes tables, plots and a report.

#![expect(missing_docs, reason = "this crate is internal, and most of its fields are self-explanatory")]

mod csv_file;
pub mod experiment;
pub mod runner;
pub mod plot;
pub mod results;
