//! `sloop sim`: simulates whole clusters with random faults (docs/internals/simulation.md).

mod pool;
mod options;
mod output;

use std::ops::ControlFlow;

use sloop_sim::Totals;

use self::options::Setup;
pub(crate) use self::options::Sim;
use self::output::Stopwatch;
use self::pool::SweepConfig;
use super::command::{CliError, CommandOutput, print_stderr};

impl Sim {
    /// Runs the simulation. Fails if an invariant is violated.
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        let setup = self.setup()?;
        pool::capture_panics();
        if self.trace { trace(&setup.config) } else { self.sweep(&setup) }
    }

    fn sweep(&self, Setup { is_random_start, config }: &Setup) -> Result<CommandOutput, CliError> {
        if *is_random_start {
            print_stderr(&format!("the first seed is {}", config.from));
        }
        let mut totals = Totals::default();
        let stopwatch = Stopwatch::start();
        let mut digests = CommandOutput::default();
        pool::run(config, |result| {
            let Some((seed, report)) = result else {
                print_stderr(&output::progress(&totals, stopwatch.elapsed()));
                return ControlFlow::Continue(());
            };
            if self.digest {
                digests.line(&format!("{seed} {:016x}", report.trace.digest()));
            }
            if totals.add(seed, &report) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        let elapsed = stopwatch.elapsed();
        let found =
            totals.violation.as_ref().map(|(seed, _)| output::ViolationReport::rerun(config, *seed)).transpose()?;
        let mut output = digests;
        if self.json {
            output.line(&output::json(config, &totals, elapsed, found.as_ref()).to_string());
        } else {
            if !self.digest {
                output.bytes(output::summary(config, &totals, elapsed));
            }
            if let Some(found) = &found {
                output.bytes(found.text());
            }
        }
        output.or_fail(found.map(|found| CliError::negative(found.headline())))
    }
}

/// Prints the trace of one seed, which is the same on every run.
fn trace(config: &SweepConfig) -> Result<CommandOutput, CliError> {
    let report = pool::run_traced_seed(config, config.from)?;
    let mut output = CommandOutput::default();
    for line in report.trace.lines() {
        output.line(line);
    }
    output.line(&format!("digest {:016x}", report.trace.digest()));
    let found = output::ViolationReport::of(config, config.from, &report);
    if let Some(found) = &found {
        output.bytes(found.text());
    }
    output.or_fail(found.map(|found| CliError::negative(found.headline())))
}
