//! Keeps a copy of the cluster with `sloop changes`, which is killed every few seconds, and compares it with a dump.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use serde::Deserialize;
use sloop_loadgen::workload::Rng;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::ledger::addresses;
use crate::{Error, POLL_INTERVAL, Result, TestRun};

/// The longest time for which a consumer runs before it is killed, in milliseconds.
const MAX_LIFETIME_MS: u64 = 6_000;

/// A line of a dump or of changes. All keys of the workloads are text.
#[derive(Deserialize)]
struct Line {
    key: Option<String>,
    cursor: Option<String>,
    #[serde(default)]
    siblings: Vec<serde_json::Value>,
}

/// The keys that have a value, each with its line.
#[derive(Default)]
struct Keys(BTreeMap<String, String>);

impl Keys {
    /// Applies the complete lines of `output`, and returns the last cursor in them.
    fn apply(&mut self, output: &str) -> io::Result<Option<String>> {
        let mut cursor = None;
        for text in output.split_inclusive('\n').filter(|text| text.ends_with('\n')) {
            let line: Line = serde_json::from_str(text)?;
            match line.key {
                Some(key) if line.siblings.is_empty() => _ = self.0.remove(&key),
                Some(key) => _ = self.0.insert(key, text.trim_end().to_owned()),
                None => cursor = line.cursor.or(cursor),
            }
        }
        Ok(cursor)
    }
}

/// A copy of the cluster, and the file with its cursor.
pub(crate) struct Consumer {
    copy: RefCell<Keys>,
    /// Whether the next topology change waits for a complete page.
    must_catch_up: Cell<bool>,
    cursor_file: PathBuf,
    output_file: PathBuf,
}

impl Consumer {
    /// Creates a consumer whose files are in `dir`.
    pub(crate) fn new(dir: &Path) -> Consumer {
        Consumer {
            copy: RefCell::default(),
            must_catch_up: Cell::new(false),
            cursor_file: dir.join("cursor"),
            output_file: dir.join("changes"),
        }
    }

    /// Follows the changes until the run is over.
    pub(crate) async fn follow(&self, run: &TestRun<'_>, mut rng: Rng) -> Result<()> {
        while !run.is_over() {
            if self.must_catch_up.get() {
                let output = self.catch_up(run).await?;
                // The command prints a note if a node has not responded.
                self.must_catch_up.set(!output.status.success() || !output.stderr.is_empty());
                continue;
            }
            let lifetime = Duration::from_millis(rng.below(MAX_LIFETIME_MS));
            let mut process = self.command(run, &["--follow"])?.spawn()?;
            if timeout(lifetime, process.wait()).await.is_err() {
                process.kill().await?;
            }
            check_exit(&process.wait_with_output().await?)?;
            self.apply_output()?;
        }
        Ok(())
    }

    /// Waits until [`Consumer::follow`] has got a complete page, after which another log may be lost.
    pub(crate) async fn wait_for_complete_page(&self, run: &TestRun<'_>) {
        self.must_catch_up.set(true);
        while self.must_catch_up.get() && !run.is_over() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies all changes so far, and returns the exit status and the messages of the command.
    pub(crate) async fn catch_up(&self, run: &TestRun<'_>) -> Result<Output> {
        let output = self.command(run, &[])?.spawn()?.wait_with_output().await?;
        check_exit(&output)?;
        self.apply_output()?;
        Ok(output)
    }

    /// Catches up with an idle cluster, and checks the copy. Returns the number of keys that it has compared. A value
    /// that has expired stays in the copy until it is collected, so keys with a TTL are left out.
    pub(crate) async fn check(self, run: &TestRun<'_>) -> Result<usize> {
        let output = self.catch_up(run).await?;
        if !output.status.success() {
            return Err(exit_error(&output));
        }
        let copy = self.copy.take();
        let mut dump = Keys::default();
        dump.apply(&run.run_cli(0, &["dump", "--addr", &addresses(run, 0)]).await?)?;
        let mut compared = 0;
        for key in BTreeSet::from_iter(copy.0.keys().chain(dump.0.keys())) {
            let (copied, dumped) = (copy.0.get(key), dump.0.get(key));
            if copied == dumped {
                compared += 1;
            } else if !copied.is_some_and(|line| line.contains("AtMillis\":")) {
                return Err(Error::Failed(format!("the consumer has {copied:?}, but a dump has {dumped:?}")));
            }
        }
        Ok(compared)
    }

    fn command(&self, run: &TestRun<'_>, options: &[&str]) -> io::Result<Command> {
        let mut command = Command::from(run.cluster.borrow().cli(0, &["changes", "--addr", &addresses(run, 0)]));
        command.arg("--cursor-file").arg(&self.cursor_file).args(options).kill_on_drop(true);
        command.stdout(File::create(&self.output_file)?).stderr(Stdio::piped());
        Ok(command)
    }

    fn apply_output(&self) -> io::Result<()> {
        let output = fs::read(&self.output_file)?;
        match self.copy.borrow_mut().apply(&String::from_utf8_lossy(&output))? {
            Some(cursor) => fs::write(&self.cursor_file, cursor),
            None => Ok(()),
        }
    }
}

/// Fails if the cursor has expired or was rejected. A consumer also exits if no node accepts connections.
fn check_exit(output: &Output) -> Result<()> {
    if matches!(output.status.code(), Some(1 | 2)) { Err(exit_error(output)) } else { Ok(()) }
}

fn exit_error(output: &Output) -> Error {
    Error::Failed(format!("sloop changes: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
