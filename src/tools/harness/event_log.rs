//! The event log of a test run (`faults.log`), which records every fault and topology change with a timestamp.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use sloop_loadgen::now;

/// Writes `faults.log`, counts faults, and serves as the clock of a test run.
pub struct EventLog<'a> {
    started: Instant,
    file: File,
    fault_counts: RefCell<BTreeMap<&'static str, u64>>,
    /// Shows a progress message to the user.
    progress: &'a dyn Fn(&str),
}

impl<'a> EventLog<'a> {
    /// Creates the log in `dir`. The fault counts have an entry for each of `kinds`, even if no such fault occurs.
    pub fn create(
        dir: &Path,
        kinds: impl Iterator<Item = &'static str>,
        progress: &'a dyn Fn(&str),
    ) -> io::Result<EventLog<'a>> {
        let file = File::create(dir.join("faults.log"))?;
        let fault_counts = RefCell::new(kinds.map(|kind| (kind, 0)).collect());
        Ok(EventLog { started: now(), file, fault_counts, progress })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn event(&self, text: &str) -> io::Result<()> {
        writeln!(&self.file, "{:8.3} {text}", self.elapsed().as_secs_f64())
    }

    /// Logs and counts a fault.
    pub(crate) fn fault(&self, kind: &'static str, details: &str) -> io::Result<()> {
        *self.fault_counts.borrow_mut().entry(kind).or_default() += 1;
        self.event(&format!("{kind}: {details}"))
    }

    /// Logs an event, and also shows it to the user.
    pub(crate) fn progress(&self, text: &str) -> io::Result<()> {
        (self.progress)(&format!("{:5.0} s  {text}", self.elapsed().as_secs_f64()));
        self.event(text)
    }

    /// Returns the number of faults of each kind.
    pub(crate) fn fault_counts(&self) -> BTreeMap<&'static str, u64> {
        self.fault_counts.borrow().clone()
    }
}
