//! Logging to standard error, as plain text or as JSON lines.
//!
//! A dedicated thread writes the lines. If standard error is full, closed or slow, lines are dropped and counted, so
//! the node never blocks on its log.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::Counter;
use rustix::fs::fstat;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

use super::config::{Config, LogFormat};
use super::redact::redact;
use super::terminal::{self, escape};

/// Capacity of the queue. If the node logs faster than standard error accepts lines, the excess is dropped.
const MAX_QUEUED_LINES: usize = 4_096;

/// How long shutdown waits for the queue to drain.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the logger of this process.
#[derive(Clone)]
pub(super) struct Logger {
    lines: LogQueue,
    level: reload::Handle<Targets, Registry>,
}

/// The sending side of the queue to the writer thread.
#[derive(Clone)]
struct LogQueue {
    queue: flume::Sender<Line>,
    lost: DroppedLines,
    /// Whether journald reads the log. Each line then starts with its priority, as in sd-daemon(3).
    is_journald: bool,
}

enum Line {
    Logged(Vec<u8>),
    /// A marker that is acknowledged once all earlier lines have been written.
    Flush(flume::Sender<()>),
}

/// Counts dropped lines.
#[derive(Clone)]
struct DroppedLines {
    all: Counter,
    /// Number of dropped lines that have not been reported in the log yet.
    unreported_count: Arc<AtomicU64>,
}

impl Logger {
    /// Starts the logger and logs the warnings of the configuration. `lost` counts dropped lines. Panics if called
    /// twice.
    pub(super) fn start(config: &Config, lost: Counter) -> io::Result<Logger> {
        let (queue, queued) = flume::bounded(MAX_QUEUED_LINES);
        // `io::stderr()` holds a lock while it writes, so any other thread that used it would block on a slow reader
        // too.
        let log = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        let lost = DroppedLines { all: lost, unreported_count: Arc::default() };
        let lines = LogQueue { queue, lost: lost.clone(), is_journald: is_journal(&log) };
        std::thread::Builder::new().name("log".to_owned()).spawn(move || write(&queued, log, &lost))?;
        let (filter, level) = reload::Layer::new(filter(&config.log_level));
        let format = fmt::layer()
            .with_writer(lines.clone())
            .with_ansi(false)
            // The subscriber reports its own errors with `eprintln!`, which panics if standard error is full.
            .log_internal_errors(false);
        let format = match config.log_format {
            LogFormat::Text => format.boxed(),
            LogFormat::Json => format.json().flatten_event(true).boxed(),
        };
        tracing_subscriber::registry().with(filter).with(format).init();
        for warning in config.warnings() {
            tracing::warn!("{warning}");
        }
        Ok(Logger { lines, level })
    }

    /// Changes the log level to a value of the setting `log_level`.
    pub(super) fn set_level(&self, level: &str) {
        self.level.reload(filter(level)).expect("the subscriber lives as long as the process");
    }

    /// Waits until all queued lines have been written, for at most two seconds.
    pub(super) fn flush(&self) {
        let (done, written) = flume::bounded(1);
        if self.lines.queue.send_timeout(Line::Flush(done), FLUSH_TIMEOUT).is_ok() {
            // If standard error accepts no lines, the waiting lines are lost.
            let _ = written.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

fn write(lines: &flume::Receiver<Line>, mut log: File, lost: &DroppedLines) {
    for line in lines {
        match line {
            Line::Logged(text) => match log.write_all(&text) {
                Ok(()) => lost.report(),
                Err(_) => lost.count(),
            },
            // The flush may have timed out.
            Line::Flush(done) => drop(done.send(())),
        }
    }
}

impl DroppedLines {
    fn count(&self) {
        self.all.increment(1);
        self.unreported_count.fetch_add(1, Ordering::Relaxed);
    }

    fn report(&self) {
        let lines = self.unreported_count.swap(0, Ordering::Relaxed);
        if lines != 0 {
            tracing::warn!(lines, "log lines before this one were lost: standard error was full or too slow");
        }
    }
}

fn filter(level: &str) -> Targets {
    level.parse().expect("the configuration has validated the level")
}

/// Writes a line to standard output from a separate thread, so that a slow reader blocks neither the node nor the log.
/// If the write fails, the line is logged instead.
pub(super) fn announce(line: &str) {
    let text = format!("{}\n", escape(line.as_bytes()));
    let warn = |error: io::Error, line: &str| {
        tracing::warn!(%error, "could not write this line to standard output: {}", line.trim_end());
    };
    let write = move || {
        let out = io::stdout().as_fd().try_clone_to_owned().map(File::from);
        if let Err(error) = out.and_then(|mut out| out.write_all(text.as_bytes())) {
            warn(error, &text);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("stdout".to_owned()).spawn(write) {
        warn(error, line);
    }
}

/// Prints the fatal error of the process to standard error, without secrets, and with error priority under journald. A
/// failure to print is ignored, because there is nowhere to report it.
pub(super) fn print_error(message: &str) {
    let text = format!("sloop: {}\n", redact(message.trim_end())).into_bytes();
    let text = if is_journal(io::stderr()) { with_syslog_priority(&text, Level::ERROR) } else { text };
    let _ = terminal::stderr().write_all(&text);
}

/// Returns whether systemd has connected the stream to journald.
fn is_journal(log: impl AsFd) -> bool {
    let stream = fstat(log).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM").is_ok_and(|journal| journal == stream))
}

/// Prefixes each line with a syslog priority.
fn with_syslog_priority(text: &[u8], level: Level) -> Vec<u8> {
    let priority = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        Level::DEBUG | Level::TRACE => b"<7>",
    };
    text.split_inclusive(|&byte| byte == b'\n').flat_map(|line| [priority, line].concat()).collect()
}

/// Receives one formatted event per write.
struct EventWriter<'a> {
    lines: &'a LogQueue,
    level: Level,
}

impl Write for EventWriter<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        // Always escape, because a log may be viewed on a terminal later. Continuation lines are indented, so that a
        // line break in a field cannot forge an event.
        let lines: Vec<String> = text.trim_ascii_end().split(|byte| *byte == b'\n').map(escape).collect();
        let event = (lines.join("\n    ") + "\n").into_bytes();
        let logged = if self.lines.is_journald { with_syslog_priority(&event, self.level) } else { event };
        if self.lines.queue.try_send(Line::Logged(logged)).is_err() {
            self.lines.lost.count();
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> EventWriter<'a> {
        EventWriter { lines: self, level: Level::INFO }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> EventWriter<'a> {
        EventWriter { lines: self, level: *event.level() }
    }
}
