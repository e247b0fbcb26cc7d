//! Shows the progress of a run on a terminal, and stops the run after Ctrl-C.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use sloop_loadgen::driver::{LoadHandle, Progress};
use sloop_loadgen::stats::RunStats;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::command::{CliError, block_on};
use crate::signals::StopSignals;

/// How often to check whether the run has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often the progress is shown.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a run.
#[derive(Debug)]
pub(super) struct FinishedRun {
    pub(super) stats: RunStats,
    /// Whether a signal has ended the run early.
    pub(super) interrupted: bool,
}

/// Waits for the end of a run. SIGINT and SIGTERM end it early.
pub(super) fn wait_with_progress(running: LoadHandle, what: &str) -> Result<FinishedRun, CliError> {
    let is_stopped = block_on(wait(&running, what))?;
    Ok(FinishedRun { stats: running.join()?, interrupted: is_stopped })
}

async fn wait(running: &LoadHandle, what: &str) -> Result<bool, CliError> {
    let mut stop = StopSignals::listen()?;
    let mut look = interval(POLL_INTERVAL);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut line = ProgressLine::new(what);
    let mut is_stopped = false;
    while !running.is_finished() {
        tokio::select! {
            () = stop.next() => is_stopped = true,
            now = look.tick() => line.update(now, running.progress()),
        }
        if is_stopped {
            running.stop();
        }
    }
    line.clear();
    Ok(is_stopped)
}

/// A line with the progress. It is only shown if standard error is a terminal.
#[derive(Debug)]
struct ProgressLine<'a> {
    label: &'a str,
    is_terminal: bool,
    started_at: Instant,
    updated_at: Instant,
    previous: Progress,
}

impl ProgressLine<'_> {
    fn new(what: &str) -> ProgressLine<'_> {
        let now = Instant::now();
        let is_terminal = io::stderr().is_terminal();
        ProgressLine { label: what, is_terminal, started_at: now, updated_at: now, previous: Progress::default() }
    }

    fn update(&mut self, now: Instant, progress: Progress) {
        let apart = now.saturating_duration_since(self.updated_at);
        if !self.is_terminal || apart < REFRESH_INTERVAL {
            return;
        }
        let Progress { operations, errors } = progress;
        let rate = (operations - self.previous.operations) as f64 / apart.as_secs_f64();
        let seconds = (now - self.started_at).as_secs_f64();
        write(&format!("\r{}: {seconds:5.1} s  {operations:>11} done  {rate:>9.0}/s  {errors} errors ", self.label));
        (self.updated_at, self.previous) = (now, progress);
    }

    fn clear(&self) {
        if self.is_terminal {
            write("\r\x1b[K");
        }
    }
}

/// Writes to standard error. A failure is ignored, because there is nowhere to report it.
fn write(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}
