//! Runs load generators, and measures the resource usage of a store.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use procfs::process::{Process, Task};

/// A running load generator. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct Generator {
    child: crate::process::Process,
    stdout: File,
    stderr: File,
}

impl Generator {
    pub(crate) fn start(command: &mut Command) -> io::Result<Generator> {
        let (stdout, stderr) = (tempfile::tempfile()?, tempfile::tempfile()?);
        let child = crate::process::Process::start(command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?))?;
        Ok(Generator { child, stdout, stderr })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.pid()
    }

    /// Returns the standard output if the process has exited, or an error if it has failed.
    pub(crate) fn try_output(&mut self) -> io::Result<Option<String>> {
        let Some(status) = self.child.try_wait()? else { return Ok(None) };
        if status.success() {
            return contents(&mut self.stdout).map(Some);
        }
        let errors = contents(&mut self.stderr)?;
        let last_line = errors.trim_end().rsplit(['\n', '\r']).next().unwrap_or_default();
        Err(io::Error::other(format!("the load generator failed ({status}): {last_line}")))
    }
}

fn contents(file: &mut File) -> io::Result<String> {
    file.rewind()?;
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    Ok(text)
}

pub(crate) fn open(pid: u32) -> io::Result<Process> {
    Process::new(pid.cast_signed()).map_err(io::Error::other)
}

/// Returns the threads whose names start with `prefix`, skipping those that exit in the meantime.
pub(crate) fn threads(process: &Process, prefix: &str) -> impl Iterator<Item = Task> {
    let threads = process.tasks().into_iter().flatten().flatten();
    threads.filter(move |thread| thread.stat().is_ok_and(|stat| stat.comm.starts_with(prefix)))
}

/// Returns the disk space of all files below `path` in bytes, skipping those that are deleted in the meantime.
pub(crate) fn disk_usage(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let usage = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    });
    usage.sum()
}
