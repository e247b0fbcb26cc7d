//! The `sloop-sim` program, which is the only part of the simulator with threads, a clock and output.
//!
//! The exit code is 0 if all invariants hold, 1 for a violation, 2 for a usage error and 5 for any other failure.

mod pool;
mod options;
mod output;

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::process::ExitCode;

use argh::FromArgs;

use self::options::{Setup, Sim};
use self::output::{Stopwatch, ViolationReport};
use self::pool::SweepConfig;
use crate::Totals;

const VIOLATION: u8 = 1;
const USAGE: u8 = 2;
const FAILURE: u8 = 5;

/// The allocator of the real nodes, which also makes simulations faster.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code and message of a run that has not passed.
#[derive(Debug)]
struct Failure {
    code: u8,
    message: String,
}

impl Failure {
    fn usage(message: String) -> Failure {
        Failure { code: USAGE, message }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure { code: FAILURE, message: error.to_string() }
    }
}

/// Runs the program with the arguments of this process, and returns its exit code.
pub fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    pool::capture_panics();
    match run(&Vec::from_iter(arguments.iter().map(String::as_str))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { code, message }) => {
            eprintln!("sloop-sim: {}", message.trim_end());
            ExitCode::from(code)
        }
    }
}

fn run(arguments: &[&str]) -> Result<(), Failure> {
    let options = match Sim::from_args(&["sloop-sim"], arguments) {
        Ok(options) => options,
        Err(exit) if exit.status.is_ok() => return Ok(print(&exit.output)?),
        Err(exit) => return Err(Failure::usage(exit.output)),
    };
    let setup = options.setup()?;
    let found = if options.trace { trace(&setup.config)? } else { sweep(&options, &setup)? };
    match found {
        Some(found) => Err(Failure { code: VIOLATION, message: found.headline() }),
        None => Ok(()),
    }
}

/// Runs seeds until one violates an invariant, and prints the results.
fn sweep(options: &Sim, Setup { is_random_start, config }: &Setup) -> io::Result<Option<ViolationReport>> {
    if *is_random_start {
        eprintln!("the first seed is {}", config.from);
    }
    let mut totals = Totals::default();
    let stopwatch = Stopwatch::start();
    let mut text = String::new();
    pool::run(config, |result| {
        let Some((seed, report)) = result else {
            eprintln!("{}", output::progress(&totals, stopwatch.elapsed()));
            return ControlFlow::Continue(());
        };
        if options.digest {
            let _ = writeln!(text, "{seed} {:016x}", report.trace.digest());
        }
        if totals.add(seed, &report) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    let elapsed = stopwatch.elapsed();
    let found = totals.violation.as_ref().map(|(seed, _)| ViolationReport::rerun(config, *seed)).transpose()?;
    if options.json {
        let _ = writeln!(text, "{}", output::json(config, &totals, elapsed, found.as_ref()));
    } else {
        if !options.digest {
            text += &output::summary(config, &totals, elapsed);
        }
        text.extend(found.as_ref().map(ViolationReport::text));
    }
    print(&text)?;
    Ok(found)
}

/// Prints the trace of one seed, which is the same on every run.
fn trace(config: &SweepConfig) -> io::Result<Option<ViolationReport>> {
    let report = pool::run_traced_seed(config, config.from)?;
    let mut text = String::new();
    for line in report.trace.lines() {
        let _ = writeln!(text, "{line}");
    }
    let _ = writeln!(text, "digest {:016x}", report.trace.digest());
    let found = ViolationReport::of(config, config.from, &report);
    text.extend(found.as_ref().map(ViolationReport::text));
    print(&text)?;
    Ok(found)
}

/// Writes to standard output. It is not an error if the reader has closed the pipe.
fn print(text: &str) -> io::Result<()> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_scenario_lists_the_known_ones() {
        let failure = run(&["--scenario", "storm"]).unwrap_err();
        assert!(failure.code == USAGE && failure.message.contains("calm, network"), "{failure:?}");
    }
}
