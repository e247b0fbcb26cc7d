//! `sloop sim`: simulates whole clusters with random faults (docs/SIMULATION.md).

mod pool;
mod options;
mod words;

use std::ops::ControlFlow;

use sloop_sim::Totals;

use self::options::Setup;
pub(crate) use self::options::Sim;
use self::pool::Work;
use self::words::Stopwatch;
use super::command::{CommandOutput, Failed, note};

impl Sim {
    /// Runs the simulation. Fails if an invariant is violated.
    pub(crate) fn run(self) -> Result<CommandOutput, Failed> {
        let setup = self.setup()?;
        pool::keep_panics();
        if self.trace { trace(&setup.work) } else { self.sweep(&setup, &setup.work) }
    }

    fn sweep(&self, setup: &Setup, work: &Work) -> Result<CommandOutput, Failed> {
        if setup.is_drawn {
            note(&format!("the first seed is {}", work.from));
        }
        let mut totals = Totals::default();
        let stopwatch = Stopwatch::begin();
        let mut digests = CommandOutput::default();
        pool::run(work, |result| {
            let Some((seed, report)) = result else {
                note(&words::progress(&totals, stopwatch.taken()));
                return ControlFlow::Continue(());
            };
            if self.digest {
                digests.line(&format!("{seed} {:016x}", report.trace.digest()));
            }
            if totals.add(seed, &report) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        let taken = stopwatch.taken();
        let found = totals.found.as_ref().map(|(seed, _)| words::Found::again(work, *seed)).transpose()?;
        let mut output = digests;
        if self.json {
            output.line(&words::json(work, &totals, taken, found.as_ref()).to_string());
        } else {
            if !self.digest {
                output.bytes(words::summary(work, &totals, taken));
            }
            found.iter().for_each(|found| output.bytes(found.text()));
        }
        output.unless(found.map(|found| Failed::refused(found.headline())))
    }
}

/// Prints the trace of one seed. The output is the same each time.
fn trace(work: &Work) -> Result<CommandOutput, Failed> {
    let report = pool::one(work, work.from)?;
    let mut output = CommandOutput::default();
    report.trace.lines().iter().for_each(|line| output.line(line));
    output.line(&format!("digest {:016x}", report.trace.digest()));
    let found = words::Found::of(work, work.from, &report);
    found.iter().for_each(|found| output.bytes(found.text()));
    output.unless(found.map(|found| Failed::refused(found.headline())))
}
