//! Compares every script in this directory with its recorded messages. The submodules hold scripts that only check
//! results.

mod changes;
mod expiry;
mod conditional_writes;
mod overwrites;
mod repair;
mod requests;
mod tombstones;

use std::fs;
use std::path::{Path, PathBuf};

use super::play;

/// If this environment variable is set, the test rewrites the scripts with the current messages.
const BLESS: &str = "SLOOP_BLESS";

fn scenes() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let entries = fs::read_dir(folder).expect("the folder of this file");
    let paths = entries.map(|entry| entry.expect("a readable folder").path());
    let mut scenes: Vec<PathBuf> = paths.filter(|path| path.extension().is_some_and(|end| end == "txt")).collect();
    scenes.sort();
    scenes
}

/// Runs a script and checks the results that it expects.
fn holds(scene: &str) {
    let lines: Vec<&str> = scene.lines().map(str::trim).collect();
    play(&lines.join("\n"));
}

/// Returns a diff that spans from the first to the last differing line.
fn difference(expected: &str, actual: &str) -> String {
    let (expected, actual): (Vec<&str>, Vec<&str>) = (expected.lines().collect(), actual.lines().collect());
    let shorter = expected.len().min(actual.len());
    let same = (0..shorter).take_while(|i| expected[*i] == actual[*i]).count();
    let tail = (0..shorter - same).take_while(|back| {
        let of = |lines: &[&str]| lines[lines.len() - 1 - back].to_owned();
        of(&expected) == of(&actual)
    });
    let tail = tail.count();
    let lines = |mark: char, lines: &[&str]| {
        let marked = lines[same..lines.len() - tail].iter().map(|line| format!("{mark} {line}\n"));
        marked.collect::<String>()
    };
    format!("from line {}:\n{}{}", same + 1, lines('-', &expected), lines('+', &actual))
}

#[test]
fn scenes_match_their_files() {
    let blesses = std::env::var_os(BLESS).is_some();
    let mut failed = Vec::new();
    for path in scenes() {
        let expected = fs::read_to_string(&path).expect("a scene is text");
        // Shown if the test fails.
        println!("{}", path.display());
        let actual = play(&expected);
        if blesses {
            fs::write(&path, &actual).expect("the folder is writable");
        } else if expected != actual {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            failed.push(format!("{name} has other messages, {}", difference(&expected, &actual)));
        }
    }
    assert!(failed.is_empty(), "\n{}\n{BLESS}=1 rewrites the scenes", failed.join("\n"));
}

#[test]
fn a_scene_is_reproducible() {
    let scene = "cluster nodes=4\n> put k 1 at spare1\n> kill owner2\n> get k at owner1\n";
    assert_eq!(play(scene), play(scene));
}

#[test]
fn changed_messages_are_reported() {
    assert_eq!(difference("a\nb\nc\n", "a\nx\ny\nc\n"), "from line 2:\n- b\n+ x\n+ y\n");
}
