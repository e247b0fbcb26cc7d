//! Runs seeds on several threads, and reports them in order, so that the output does not depend on the number of
//! threads.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};
use std::{io, panic};

use sloop_sim::{Report, Sweep};

/// Time between two reports of the progress.
const SHOW_EVERY: Duration = Duration::from_secs(5);

/// The name of the simulating threads. Their panics are not printed.
const NAME: &str = "simulation";

thread_local! {
    /// Where the last panic of this thread happened.
    static PLACE: Cell<Option<String>> = const { Cell::new(None) };
}

/// Real time, for the progress and the summary.
#[expect(clippy::disallowed_methods, reason = "a command tells people how long it took")]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// How much to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// A number of seeds.
    Seeds(u64),
    /// Seeds that begin within this time.
    Time(Duration),
}

/// What to run: the simulation of each seed, from the first seed on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    pub(super) sweep: Sweep,
    pub(super) from: u64,
    pub(super) limit: Limit,
    pub(super) threads: usize,
    /// Whether reports include the trace.
    pub(super) is_traced: bool,
}

/// From now on, panics of simulating threads are not printed: they are part of the report.
pub(super) fn keep_panics() {
    let others = panic::take_hook();
    panic::set_hook(Box::new(move |info| match thread::current().name() {
        Some(NAME) => PLACE.set(info.location().map(|place| format!("{}:{}", place.file(), place.line()))),
        _ => others(info),
    }));
}

/// Runs one seed, with its trace.
pub(super) fn one(work: &Work, seed: u64) -> io::Result<Report> {
    thread::scope(|scope| {
        let running = Builder::new().name(NAME.to_owned()).spawn_scoped(scope, || run_one(work.sweep, seed, true))?;
        running.join().map_err(|_| io::Error::other("a simulation panicked, and nothing caught it"))
    })
}

/// Runs seeds until `on_result` returns a break. It gets each report in the order of the seeds, and `None` every few
/// seconds.
pub(super) fn run(work: &Work, on_result: impl FnMut(Option<(u64, Report)>) -> ControlFlow<()>) -> io::Result<()> {
    let (next, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let begun = now();
    thread::scope(|scope| {
        let (sender, results) = channel();
        for _ in 0..work.threads {
            let sender = sender.clone();
            let (next, is_over) = (&next, &is_over);
            let turns = move || turns(work, begun, next, is_over, &sender);
            let spawned = Builder::new().name(NAME.to_owned()).spawn_scoped(scope, turns);
            spawned.inspect_err(|_| is_over.store(true, Ordering::Relaxed))?;
        }
        drop(sender);
        in_order(work.from, &results, on_result);
        is_over.store(true, Ordering::Relaxed);
        Ok(())
    })
}

fn turns(work: &Work, begun: Instant, next: &AtomicU64, is_over: &AtomicBool, sender: &Sender<(u64, Report)>) {
    while !is_over.load(Ordering::Relaxed) {
        let n = next.fetch_add(1, Ordering::Relaxed);
        let continues = match work.limit {
            Limit::Seeds(seeds) => n < seeds,
            Limit::Time(time) => now().duration_since(begun) < time,
        };
        if !continues || sender.send((n, run_one(work.sweep, work.from.wrapping_add(n), work.is_traced))).is_err() {
            return;
        }
    }
}

fn run_one(sweep: Sweep, seed: u64, traced: bool) -> Report {
    let mut report = sweep.one(seed, traced);
    if let Some(violation) = report.violation.as_mut().filter(|violation| violation.invariant == "panic") {
        let place = PLACE.take().unwrap_or_else(|| "an unknown place".to_owned());
        violation.what = format!("{} ({place})", violation.what);
    }
    report
}

fn in_order(
    from: u64,
    results: &Receiver<(u64, Report)>,
    mut on_result: impl FnMut(Option<(u64, Report)>) -> ControlFlow<()>,
) {
    let (mut early, mut expected) = (BTreeMap::new(), 0_u64);
    let mut shown = now();
    loop {
        match results.recv_timeout(SHOW_EVERY.saturating_sub(now().duration_since(shown))) {
            Ok((n, report)) => drop(early.insert(n, report)),
            Err(RecvTimeoutError::Timeout) => {
                shown = now();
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
