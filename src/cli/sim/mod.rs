//! `sloop sim`: simulates whole clusters with random faults (docs/SIMULATION.md).

mod pool;
mod options;
mod words;

use std::ops::ControlFlow;

use serde_json::{Value as Json, json};
use sloop_protocol::mutants::Mutant;
use sloop_sim::{Sweep, Totals, Violation};

pub(crate) use self::options::Sim;
use self::options::{Mutants, Setup};
use self::pool::Work;
use self::words::Stopwatch;
use super::command::{CommandOutput, Failed, note, say};

impl Sim {
    /// Runs the simulation. Fails if a guarantee was violated, or a mutant was not found.
    pub(crate) fn run(self) -> Result<CommandOutput, Failed> {
        let setup = self.setup()?;
        pool::keep_panics();
        match setup.mutants {
            Mutants::List => Ok(list()),
            Mutants::All => try_all(&setup.work, self.json),
            Mutants::One(mutant) => {
                let work = with_mutant(&setup.work, mutant);
                if self.trace { trace(&work) } else { self.sweep(&setup, &work) }
            }
        }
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

/// The names and descriptions of all mutants.
fn list() -> CommandOutput {
    let mut output = CommandOutput::default();
    let width = Mutant::ALL.iter().map(|mutant| mutant.name().len()).max().unwrap_or(0);
    Mutant::ALL.iter().for_each(|mutant| output.line(&format!("{:width$}  {}", mutant.name(), mutant.about())));
    output
}

fn with_mutant(work: &Work, mutant: Option<Mutant>) -> Work {
    Work { sweep: Sweep { mutant, ..work.sweep }, ..*work }
}

/// Tries each mutant, and prints the table of docs/SIMULATION.md line by line.
fn try_all(work: &Work, is_json: bool) -> Result<CommandOutput, Failed> {
    let scenario = work.sweep.scenario.name();
    let mut rows = Vec::new();
    if !is_json {
        let head = "| Mutant | What is wrong | Found by | Seeds | The last of them |\n|---|---|---|---|---|\n";
        say(format!("Scenario {scenario}, seeds from {}.\n\n{head}", work.from).as_bytes())?;
    }
    for mutant in Mutant::ALL {
        let row = Row::try_it(work, *mutant)?;
        if !is_json {
            say(row.text().as_bytes())?;
        }
        rows.push(row);
    }
    let mut output = CommandOutput::default();
    if is_json {
        let all: Vec<Json> = rows.iter().map(Row::json).collect();
        output = CommandOutput::json(&json!({ "scenario": scenario, "from": work.from, "mutants": all }));
    }
    let missed: Vec<&str> = rows.iter().filter(|row| row.found.is_none()).map(|row| row.mutant.name()).collect();
    let wrong = || Failed::refused(format!("{} mutants were not found: {}", missed.len(), missed.join(", ")));
    output.unless((!missed.is_empty()).then(wrong))
}

/// The outcome for one mutant.
struct Row {
    mutant: Mutant,
    seeds: u64,
    found: Option<(u64, Violation)>,
}

impl Row {
    fn try_it(work: &Work, mutant: Mutant) -> Result<Row, Failed> {
        let mut row = Row { mutant, seeds: 0, found: None };
        pool::run(&with_mutant(work, Some(mutant)), |result| {
            let Some((seed, report)) = result else {
                note(&format!("{}: not found in {} seeds so far", mutant.name(), row.seeds));
                return ControlFlow::Continue(());
            };
            row.seeds += 1;
            row.found = report.violation.map(|violation| (seed, violation));
            if row.found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(row)
    }

    fn text(&self) -> String {
        let Row { mutant, seeds, found } = self;
        let (by, seed) = match found {
            Some((seed, violation)) => (violation.invariant, seed.to_string()),
            None => ("**nothing**", "-".to_owned()),
        };
        format!("| `{}` | {} | {by} | {seeds} | {seed} |\n", mutant.name(), mutant.about())
    }

    fn json(&self) -> Json {
        let found = self.found.as_ref();
        json!({
            "mutant": self.mutant.name(),
            "about": self.mutant.about(),
            "seeds": self.seeds,
            "invariant": found.map(|(_, violation)| violation.invariant),
            "what": found.map(|(_, violation)| &violation.what),
            "seed": found.map(|(seed, _)| seed),
        })
    }
}
