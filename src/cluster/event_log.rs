//! The log of a run (`faults.log`): each fault and layout change, with its time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use sloop_loadgen::now;
use sloop_loadgen::workload::Rng;

pub struct EventLog<'a> {
    begun: Instant,
    file: RefCell<File>,
    /// Number of faults of each kind.
    faults: RefCell<BTreeMap<&'static str, u64>>,
    /// Shows the progress to people.
    progress: &'a dyn Fn(&str),
}

impl<'a> EventLog<'a> {
    /// Creates the log. `faults` returns all these kinds, also those that never happened.
    pub fn create(
        folder: &Path,
        kinds: impl Iterator<Item = &'static str>,
        progress: &'a dyn Fn(&str),
    ) -> io::Result<EventLog<'a>> {
        let (file, faults) = (File::create(folder.join("faults.log"))?, kinds.map(|kind| (kind, 0)).collect());
        Ok(EventLog { begun: now(), file: RefCell::new(file), faults: RefCell::new(faults), progress })
    }

    /// Time since the beginning.
    pub(super) fn time(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(super) fn line(&self, text: &str) -> io::Result<()> {
        writeln!(self.file.borrow_mut(), "{:8.3} {text}", self.time().as_secs_f64())
    }

    /// Logs and counts a fault of a node.
    pub(super) fn fault(&self, kind: &'static str, node: &str) -> io::Result<()> {
        *self.faults.borrow_mut().entry(kind).or_default() += 1;
        self.line(&format!("{kind}: {node}"))
    }

    /// Logs a line, and shows it as progress.
    pub(super) fn say(&self, text: &str) -> io::Result<()> {
        (self.progress)(&format!("{:5.0} s  {text}", self.time().as_secs_f64()));
        self.line(text)
    }

    /// Number of faults of each kind.
    pub(super) fn faults(&self) -> BTreeMap<&'static str, u64> {
        self.faults.borrow().clone()
    }
}

/// Draws all elements once in a random order, and then again.
pub(super) struct ShuffleBag<T> {
    all: Vec<T>,
    left: Vec<T>,
}

impl<T: Copy> ShuffleBag<T> {
    pub(super) fn new(all: impl Into<Vec<T>>) -> ShuffleBag<T> {
        ShuffleBag { all: all.into(), left: vec![] }
    }

    pub(super) fn draw(&mut self, random: &mut Rng) -> T {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
        }
        let at = random.index(self.left.len());
        self.left.swap_remove(at)
    }
}
