//! Shows the progress of a run on the terminal, and stops the run on Ctrl-C.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use sloop_loadgen::driver::{LoadHandle, Progress};
use sloop_loadgen::stats::RunStats;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::command::{CliError, block_on};
use crate::signals::StopSignals;

/// How often to check whether the run has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often the progress line is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a run.
#[derive(Debug)]
pub(super) struct FinishedRun {
    pub(super) stats: RunStats,
    /// Whether a signal stopped the run early.
    pub(super) interrupted: bool,
}

/// Waits for a run to finish. SIGINT and SIGTERM stop it early.
pub(super) fn wait_with_progress(handle: LoadHandle, label: &str) -> Result<FinishedRun, CliError> {
    let interrupted = block_on(wait(&handle, label))?;
    Ok(FinishedRun { stats: handle.join()?, interrupted })
}

async fn wait(handle: &LoadHandle, label: &str) -> Result<bool, CliError> {
    let mut stop = StopSignals::listen()?;
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut line = ProgressLine::new(label);
    let mut interrupted = false;
    while !handle.is_finished() {
        tokio::select! {
            () = stop.next() => interrupted = true,
            now = ticks.tick() => line.update(now, handle.progress()),
        }
        if interrupted {
            handle.stop();
        }
    }
    line.clear();
    Ok(interrupted)
}

/// A progress line, which is shown only if standard error is a terminal.
#[derive(Debug)]
struct ProgressLine<'a> {
    label: &'a str,
    is_terminal: bool,
    started_at: Instant,
    updated_at: Instant,
    previous: Progress,
}

impl ProgressLine<'_> {
    fn new(label: &str) -> ProgressLine<'_> {
        let now = Instant::now();
        let is_terminal = io::stderr().is_terminal();
        ProgressLine { label, is_terminal, started_at: now, updated_at: now, previous: Progress::default() }
    }

    fn update(&mut self, now: Instant, progress: Progress) {
        let elapsed = now.saturating_duration_since(self.updated_at);
        if !self.is_terminal || elapsed < REFRESH_INTERVAL {
            return;
        }
        let Progress { operations, errors } = progress;
        let rate = (operations - self.previous.operations) as f64 / elapsed.as_secs_f64();
        let seconds = (now - self.started_at).as_secs_f64();
        write(&format!("\r{}: {seconds:5.1} s  {operations:>11} done  {rate:>9.0}/s  {errors} errors ", self.label));
        self.updated_at = now;
        self.previous = progress;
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
