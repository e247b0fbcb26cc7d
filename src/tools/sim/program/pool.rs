//! Runs seeds on several threads, and reports them in order, so that the output does not depend on the number of
//! threads.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};
use std::{io, panic};

use crate::{Report, Sweep};

/// How often a sweep reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The channel that carries each seed's report, with the index of the seed.
type Reports = Sender<(u64, Report)>;

thread_local! {
    /// The index of the seed that this simulation thread is running, and the channel for its report.
    static CURRENT: Cell<Option<(u64, Reports)>> = const { Cell::new(None) };
    /// The message and location of the last panic of this thread.
    static PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the wall-clock time, for the progress and the summary.
#[expect(clippy::disallowed_methods, reason = "a command tells people how long it took")]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// The limit that ends a sweep, which is a series of simulations with consecutive seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// A number of seeds.
    Seeds(u64),
    /// As many seeds as can be started within this time.
    Time(Duration),
}

/// The configuration of a sweep over consecutive seeds.
#[derive(Clone, Copy, Debug)]
pub(super) struct SweepConfig {
    pub(super) sweep: Sweep,
    pub(super) from: u64,
    pub(super) limit: Limit,
    pub(super) threads: usize,
    /// Whether reports include the trace.
    pub(super) is_traced: bool,
}

/// Installs a panic hook that puts the panics of simulation threads into their reports instead of printing them.
pub(super) fn capture_panics() {
    let others = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let Some((index, reports)) = CURRENT.take() else { return others(info) };
        let location = info.location().map_or_else(|| "an unknown place".to_owned(), ToString::to_string);
        let message = format!("{} ({location})", info.payload_as_str().unwrap_or_default());
        if cfg!(panic = "unwind") {
            return PANIC.set(Some(message));
        }
        // The process aborts if this hook returns, so the thread reports from here and never continues.
        let _ = reports.send((index, Report::from_panic(format!("{message}; only a debug build has its trace"))));
        loop {
            thread::park();
        }
    }));
}

/// Runs one seed with tracing enabled.
pub(super) fn run_traced_seed(config: &SweepConfig, seed: u64) -> io::Result<Report> {
    let mut report = None;
    run(&SweepConfig { from: seed, limit: Limit::Seeds(1), threads: 1, is_traced: true, ..*config }, |result| {
        report = result.map(|(_, report)| report);
        if report.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    report.ok_or_else(|| io::Error::other("a simulation panicked, and nothing caught it"))
}

/// Runs seeds until `on_result` returns a break. `on_result` is called with each report in seed order, and with `None`
/// every few seconds.
pub(super) fn run(
    config: &SweepConfig,
    on_result: impl FnMut(Option<(u64, Report)>) -> ControlFlow<()>,
) -> io::Result<()> {
    let (next, started_at) = (Arc::new(AtomicU64::new(0)), now());
    let (reports, results) = channel();
    for _ in 0..config.threads {
        let (config, next, reports) = (*config, Arc::clone(&next), reports.clone());
        Builder::new().name("simulation".to_owned()).spawn(move || run_seeds(&config, started_at, &next, &reports))?;
    }
    drop(reports);
    in_order(config.from, &results, on_result);
    Ok(())
}

/// Runs seeds until the limit is reached, or nobody receives the reports any more.
fn run_seeds(config: &SweepConfig, started_at: Instant, next: &AtomicU64, reports: &Reports) {
    loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        let is_done = match config.limit {
            Limit::Seeds(seeds) => index >= seeds,
            Limit::Time(time) => now().duration_since(started_at) >= time,
        };
        if is_done {
            return;
        }
        CURRENT.set(Some((index, reports.clone())));
        let mut report = config.sweep.run_seed(config.from.wrapping_add(index), config.is_traced);
        CURRENT.set(None);
        if let (Some(violation), Some(message)) = (&mut report.violation, PANIC.take()) {
            violation.message = message;
        }
        if reports.send((index, report)).is_err() {
            return;
        }
    }
}

fn in_order(
    from: u64,
    results: &Receiver<(u64, Report)>,
    mut on_result: impl FnMut(Option<(u64, Report)>) -> ControlFlow<()>,
) {
    let (mut early, mut expected) = (BTreeMap::new(), 0_u64);
    let mut last_progress = now();
    loop {
        match results.recv_timeout(PROGRESS_INTERVAL.saturating_sub(now().duration_since(last_progress))) {
            Ok((n, report)) => drop(early.insert(n, report)),
            Err(RecvTimeoutError::Timeout) => {
                last_progress = now();
                if on_result(None).is_break() {
                    return;
                }
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
        while let Some(report) = early.remove(&expected) {
            let seed = from.wrapping_add(expected);
            expected += 1;
            if on_result(Some((seed, report))).is_break() {
                return;
            }
        }
    }
}
