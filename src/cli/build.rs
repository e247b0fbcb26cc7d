//! Sets `BUILD_COMMIT` to the git commit, or to "unknown", for `sloop --version` and the metrics.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let commit = packaged_commit().or_else(checked_out_commit).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=BUILD_COMMIT={}", &commit[..commit.len().min(12)]);
}

/// Returns the commit that `cargo package` has recorded in a crate archive.
fn packaged_commit() -> Option<String> {
    let vcs_info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    vcs_info.split('"').skip_while(|word| *word != "sha1").nth(2).map(str::to_owned)
}

/// Returns the current commit if this directory is the root of a git checkout. It must be the root, because an archive
/// may have been unpacked inside an unrelated repository. Only release builds are rebuilt for every commit.
fn checked_out_commit() -> Option<String> {
    if std::env::var("PROFILE").as_deref() != Ok("release") || !Path::new("../../.git").exists() {
        return None;
    }
    // The reflog changes with every commit and checkout. Cargo would rebuild every time if the path did not exist.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&log).exists() {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
