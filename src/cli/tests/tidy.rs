//! Checks the rules of the repository that neither the compiler nor clippy can enforce.
//!
//! Cargo enforces the layering between crates. These tests cover the layering within a crate, the purity of the state
//! machines, and a few conventions. Each rule is a function from a file to its violations, so that a test can show that
//! the rule is able to fail.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// In these crates, a module may only use those that `lib.rs` declares before it.
const LAYERED_CRATES: [&str; 2] = ["replication", "runtime"];

/// The path prefixes in which each of these dependencies may be used. Tests are exempt.
const ALLOWED_PATHS: [(&str, &[&str]); 13] = [
    ("foca", &["src/replication/membership"]),
    ("chacha20poly1305", &["src/replication/codec/auth.rs"]),
    ("hmac", &["src/replication/codec/auth.rs"]),
    ("sha2", &["src/replication/codec/auth.rs", "src/replication/membership/admission.rs"]),
    ("fjall", &["src/lsm"]),
    ("xxhash_rust", &["src/lsm", "src/replication/causality/sized_versions.rs"]),
    ("glommio", &["src/runtime/io/uring.rs"]),
    // Its channels need no runtime, and connect the control thread with the workers.
    ("tokio::sync", &["src/"]),
    (
        "tokio",
        &[
            "src/admin-api/",
            "src/control/",
            "src/client/",
            "src/testkit/",
            "src/cli/",
            "src/runtime/frontend_thread.rs",
            "src/runtime/worker/handle.rs",
            "src/runtime/io/blocking.rs",
            "src/tools/harness/",
            "src/tools/lab/runner/",
            "src/tls/",
        ],
    ),
    // Only these modules may use hash tables directly, because they do not expose the iteration order.
    ("foldhash", &["src/replication/collections/table.rs"]),
    ("hashbrown", &["src/replication/collections/table.rs", "src/store/memtable/mod.rs"]),
    ("plotters", &["src/tools/lab/plot/"]),
    ("png", &["src/tools/lab/plot/"]),
];

/// What the pure crates must not use: clocks, threads, the disk, the network, randomness and randomly ordered maps.
const IMPURE: [&str; 12] = [
    "Instant::now",
    "SystemTime",
    "std::thread",
    "std::fs",
    "std::net",
    "std::env",
    "HashMap",
    "HashSet",
    "Mutex",
    "rand::",
    "getrandom",
    "async fn",
];

/// The crates that do no I/O.
const PURE: [&str; 7] = [
    "src/wire/",
    "src/hedging/",
    "src/resp/",
    "src/replication/",
    "src/store/",
    "src/tools/checker/",
    "src/tools/sim/",
];

/// Markers of unfinished work. They are split in two, so that this file does not contain them.
const LEFTOVERS: [&str; 6] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("todo", "!("),
    concat!("unimplemented", "!("),
    // The crates are tested without debug assertions, so such an assertion would never run.
    concat!("debug", "_assert!("),
];

/// A sleep needs a justification on the line above it, because code should wait for conditions instead.
const SLEEP: &str = concat!("thread::", "sleep(");

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

const MAX_LINE_CHARS: usize = 120;

/// The keywords that come before a name in its definition.
const DEFINES: [&str; 6] = ["fn", "struct", "enum", "trait", "const", "type"];

/// A file of the repository, with its path relative to the root.
struct File {
    path: String,
    text: String,
}

type Rule = fn(&File) -> Vec<String>;

impl File {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    fn is_under(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|prefix| self.path.starts_with(prefix))
    }

    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(i, line)| (i + 1, line))
    }

    /// Returns the lines without their comments, which the rules do not apply to.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines().map(|(line_number, line)| (line_number, line.split("//").next().unwrap_or("")))
    }

    /// Returns the code of the file up to its test module.
    fn code_before_tests(&self) -> String {
        let lines: Vec<&str> = self.code().map(|(_, line)| line).take_while(|line| *line != "mod tests {").collect();
        lines.join("\n")
    }

    fn violation(&self, line_number: usize, message: impl std::fmt::Display) -> String {
        format!("{}:{line_number}: {message}", self.path)
    }
}

fn is_in_path(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || c == ':'
}

/// Returns whether `line` contains a path that starts with `word`.
fn uses_path(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(start, _)| {
        let (before, after) = (&line[..start], &line[start + word.len()..]);
        !before.ends_with(is_in_path) && (after.starts_with("::") || (after == ";" && before.trim() == "use"))
    })
}

fn layering(file: &File) -> Vec<String> {
    let Some(module) = module(file).filter(|module| LAYERED_CRATES.contains(&module[0].as_str())) else {
        return vec![];
    };
    let Some(own) = module.get(1) else { return vec![] };
    let lib = fs::read_to_string(format!("{ROOT}/src/{}/lib.rs", module[0])).expect("a crate has a lib.rs");
    let layer = |name: &String| lib.find(&format!("mod {name};"));
    let code = file.code_before_tests();
    let mut named = imported(&code);
    // Code can also use paths that it does not import.
    named.extend(code.split(|c: char| !is_in_path(c)).map(str::to_owned));
    let used: BTreeSet<String> = named.iter().filter_map(|path| resolve_path(path, &module)?.get(1).cloned()).collect();
    let higher = used.into_iter().filter(|other| layer(other) > layer(own));
    higher.map(|other| format!("{}: {own} uses the higher layer {other}", file.path)).collect()
}

/// Returns the module path of a file, such as `replication::state::key_queues`.
fn module(file: &File) -> Option<Vec<String>> {
    if file.is_test() {
        return None;
    }
    let path = file.path.strip_prefix("src/tools/").or(file.path.strip_prefix("src/"))?.strip_suffix(".rs")?;
    let path = path.strip_suffix("/mod").or(path.strip_suffix("/lib")).unwrap_or(path);
    Some(path.split('/').map(str::to_owned).collect())
}

/// Expands the braces of a `use` tree into full paths.
fn paths(before: &str, tree: &str, found: &mut Vec<String>) {
    let (mut depth, mut start) = (0, 0);
    for (i, c) in tree.char_indices().chain([(tree.len(), ',')]) {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                let part = tree[start..i].trim();
                match part.strip_suffix('}').and_then(|part| part.split_once('{')) {
                    Some((head, rest)) => paths(&format!("{before}{head}"), rest, found),
                    None => found.push(format!("{before}{part}")),
                }
                start = i + 1;
            }
            _ => {}
        }
    }
}

/// Returns all paths that the code imports.
fn imported(code: &str) -> Vec<String> {
    let mut found = vec![];
    for (tree, _) in code.split("use ").skip(1).filter_map(|rest| rest.split_once(';')) {
        paths("", tree, &mut found);
    }
    found
}

/// Resolves a `crate` or `super` path in the module `own` to a path relative to `src/`.
fn resolve_path(path: &str, own: &[String]) -> Option<Vec<String>> {
    let parts: Vec<&str> = path.split("::").map(str::trim).collect();
    let ups = parts.iter().take_while(|part| **part == "super").count();
    let mut whole = match parts[0] {
        "crate" => own[..1].to_vec(),
        "super" => own[..own.len().checked_sub(ups)?].to_vec(),
        _ => return None,
    };
    whole.extend(parts[ups.max(1)..].iter().map(|part| (*part).to_owned()));
    Some(whole)
}

fn dependency_confinement(file: &File) -> Vec<String> {
    if !file.is_rust() || !file.path.starts_with("src/") || file.is_test() {
        return vec![];
    }
    let misplaced = |line: &str| {
        let (name, allowed) = ALLOWED_PATHS.iter().find(|(name, _)| uses_path(line, name))?;
        (!file.is_under(allowed)).then(|| format!("{name} may only be used in {allowed:?}"))
    };
    file.code().filter_map(|(line_number, line)| Some(file.violation(line_number, misplaced(line)?))).collect()
}

fn purity(file: &File) -> Vec<String> {
    let is_program = file.path.ends_with("/build.rs") || file.is_under(&["src/tools/sim/program/"]);
    if !file.is_rust() || !file.is_under(&PURE) || file.is_test() || is_program {
        return vec![];
    }
    let touched = |line: &str| IMPURE.iter().find(|name| line.contains(*name));
    file.code()
        .filter_map(|(line_number, line)| {
            Some(file.violation(line_number, format!("a pure crate uses {}", touched(line)?)))
        })
        .collect()
}

fn leftovers(file: &File) -> Vec<String> {
    if !file.is_rust() {
        return vec![];
    }
    let mut violations = vec![];
    for (line_number, line) in file.lines() {
        if let Some(marker) = LEFTOVERS.iter().find(|marker| line.contains(*marker)) {
            violations.push(file.violation(line_number, format!("{marker} is not allowed")));
        }
    }
    violations
}

/// `.ci/run` selects ignored tests by their reason, so a test with any other reason would never run.
fn tiers(file: &File) -> Vec<String> {
    let has_tier = |reason: &str| {
        [" = \"slow\"]", " = \"stress\"]", " = \"timing\"]", " = \"upgrade\"]", " = \"needs "]
            .iter()
            .any(|tier| reason.starts_with(tier))
    };
    file.code()
        .filter(|(_, line)| {
            file.is_rust() && line.trim().strip_prefix("#[ignore").is_some_and(|reason| !has_tier(reason))
        })
        .map(|(line_number, _)| file.violation(line_number, "an ignored test belongs to no tier"))
        .collect()
}

/// The tests of a target with `test = false` would never run.
fn untested_targets(file: &File) -> Vec<String> {
    if !file.path.ends_with("Cargo.toml") {
        return vec![];
    }
    let disabled = file.lines().filter(|(_, line)| *line == "test = false");
    disabled.map(|(line_number, _)| file.violation(line_number, "a target's tests are disabled")).collect()
}

fn sleeps(file: &File) -> Vec<String> {
    let lines: Vec<&str> = file.text.lines().collect();
    let mut violations = vec![];
    for (i, line) in lines.iter().enumerate() {
        let has_reason = i > 0 && lines[i - 1].contains("reason = \"");
        if file.is_rust() && line.contains(SLEEP) && !has_reason {
            violations.push(file.violation(i + 1, "a sleep without a reason"));
        }
    }
    violations
}

fn line_format(file: &File) -> Vec<String> {
    let mut violations = vec![];
    if !file.text.is_empty() && !file.text.ends_with('\n') {
        violations.push(file.violation(file.text.lines().count(), "no newline at the end of the file"));
    }
    for (line_number, line) in file.lines() {
        // gofmt indents with tabs, and make requires them.
        if line.contains('\t') && !file.path.ends_with(".go") && file.path != "systemd/debian/rules" {
            violations.push(file.violation(line_number, "a tab"));
        }
        if line.ends_with(' ') {
            violations.push(file.violation(line_number, "trailing whitespace"));
        }
        if file.is_rust() && line.chars().count() > MAX_LINE_CHARS {
            violations.push(file.violation(line_number, format!("{} columns", line.chars().count())));
        }
    }
    violations
}

/// Returns each name in a "`file` (`name`, `name`)" reference that the file does not define.
fn undefined_names(text: &str, read: impl Fn(&str) -> String) -> Vec<String> {
    let mut undefined = vec![];
    for pair in text.split("` (`").collect::<Vec<_>>().windows(2) {
        let file = pair[0].rsplit('`').next().unwrap_or_default();
        let names = pair[1].split("`)").next().unwrap_or_default();
        let source = read(file);
        let words: Vec<&str> = source.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        let is_defined = |name: &&str| words.windows(2).any(|pair| DEFINES.contains(&pair[0]) && pair[1] == *name);
        undefined.extend(names.split("`, `").filter(|name| !is_defined(name)).map(|name| format!("{file}: {name}")));
    }
    undefined
}

/// Returns the source files and pages that comments cite but that do not exist, and the `Type::member` paths whose last
/// part occurs nowhere in the code. A file may be cited by the end of its path.
fn broken_citations(files: &[File]) -> Vec<String> {
    let sources = || files.iter().filter(|file| file.is_rust());
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let names: BTreeSet<&str> =
        sources().flat_map(File::code).flat_map(|(_, line)| line.split(|c| !is_in_name(c))).collect();
    let paths: Vec<String> = files.iter().map(|file| format!("/{}", file.path)).collect();
    let is_missing = |word: &&str| match word.rsplit_once("::") {
        Some((_, name)) => !name.is_empty() && name.chars().all(is_in_name) && !names.contains(name),
        None if word.ends_with(".rs") || word.ends_with(".md") => {
            let end = format!("/{}", word.trim_start_matches(['.', '/']));
            !paths.iter().any(|path| path.ends_with(&end))
        }
        None => false,
    };
    let mut violations = vec![];
    for file in sources() {
        for (line_number, line) in file.lines().filter(|(_, line)| line.trim_start().starts_with("//")) {
            let words = line.split(|c| !is_in_name(c) && !":./-".contains(c));
            let missing = words.map(|word| word.trim_end_matches(['.', ':'])).filter(is_missing);
            violations.extend(missing.map(|word| file.violation(line_number, format!("{word} does not exist"))));
        }
    }
    violations
}

/// Returns every text file of the project.
fn files() -> Vec<File> {
    let root = Path::new(ROOT);
    let mut found = vec![];
    for top in ["src", "fuzz/fuzz_targets", "benches", "docs", "systemd", ".ci"] {
        collect(root, &root.join(top), &mut found);
    }
    for name in ["README.md", "Cargo.toml", ".clippy.toml", ".rustfmt.toml", ".deny.toml", "fuzz/Cargo.toml"] {
        read(root, &root.join(name), &mut found);
    }
    found
}

fn collect(root: &Path, dir: &Path, found: &mut Vec<File>) {
    let entries = fs::read_dir(dir).expect("the directory exists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a readable directory").path()).collect();
    paths.sort();
    for path in paths {
        let name = path.file_name().expect("a directory entry").to_string_lossy();
        match path.is_dir() {
            // Hidden directories hold virtual environments and the caches of tools.
            true if ["__pycache__", "dist", "node_modules", "target"].contains(&&*name) || name.starts_with('.') => {}
            true => collect(root, &path, found),
            false if name.starts_with("LICENSE-") => {}
            false => read(root, &path, found),
        }
    }
}

/// Adds a file to `found`, unless it is binary.
fn read(root: &Path, path: &Path, found: &mut Vec<File>) {
    let Ok(text) = fs::read_to_string(path) else { return };
    let path = path.strip_prefix(root).expect("below the root").to_str().expect("a plain name").to_owned();
    found.push(File { path, text });
}

fn assert_holds(rule: Rule) {
    let violations: Vec<String> = files().iter().flat_map(rule).collect();
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// Checks that a rule reports exactly one violation in `wrong` and none in `clean`.
fn assert_can_fail(rule: Rule, path: &str, wrong: &str, clean: &str) {
    let check = |text: &str| rule(&File { path: path.to_owned(), text: text.to_owned() });
    assert_eq!(check(wrong).len(), 1, "{path} {wrong:?}: {:?}", check(wrong));
    assert!(check(clean).is_empty(), "{path} {clean:?}: {:?}", check(clean));
}

#[test]
fn modules_use_only_lower_layers() {
    assert_holds(layering);
    assert_can_fail(layering, "src/runtime/net/a.rs", "use crate::worker::A;\n", "use crate::metrics::worker::A;\n");
    for wrong in ["use super::super::gc::A;\n", "use crate::{gc::A};\n", "    super::super::gc::a();\n"] {
        assert_can_fail(layering, "src/replication/state/rpc/mod.rs", wrong, "use super::gc::A;\n");
    }
}

#[test]
fn dependencies_stay_in_their_modules() {
    assert_holds(dependency_confinement);
    let clean = "let glommio = 1; // glommio::yield_if_needed\n";
    assert_can_fail(dependency_confinement, "src/store/engine/mod.rs", "use glommio::io::DmaFile;\n", clean);
    let (wrong, clean) = ("    tokio::spawn(task);\n", "use tokio::sync::oneshot;\n");
    assert_can_fail(dependency_confinement, "src/runtime/peers.rs", wrong, clean);
    assert!(
        dependency_confinement(&File { path: "src/lsm/lib.rs".into(), text: "use fjall::Database;".into() }).is_empty()
    );
}

#[test]
fn pure_crates_do_no_io() {
    assert_holds(purity);
    assert_can_fail(purity, "src/replication/a.rs", "let now = Instant::now();\n", "let now: Instant = now;\n");
    assert_can_fail(purity, "src/store/engine/mod.rs", "use std::fs::File;\n", "/// as std::fs::File\n");
    assert!(purity(&File { path: "src/runtime/data_dir/mod.rs".into(), text: "use std::fs::File;".into() }).is_empty());
}

#[test]
fn no_markers_of_unfinished_work() {
    assert_holds(leftovers);
    let wrong = format!("// {}: later\n", LEFTOVERS[0]);
    assert_can_fail(leftovers, "src/a.rs", &wrong, "// done\n");
}

#[test]
fn every_ignored_test_has_a_tier() {
    assert_holds(tiers);
    assert_can_fail(tiers, "src/a.rs", "#[ignore = \"flaky\"]\n", "#[ignore = \"needs root\"]\n");
}

#[test]
fn every_target_is_tested() {
    assert_holds(untested_targets);
    assert_can_fail(untested_targets, "src/a/Cargo.toml", "test = false\n", "doctest = false\n");
}

#[test]
fn every_model_has_a_tier() {
    let script = fs::read_to_string(format!("{ROOT}/.ci/run")).expect(".ci/run exists");
    let is_program = |file: &File| !file.is_rust() || file.text.contains("\nfn main(");
    let mut models = files();
    models.retain(|file| file.is_under(&["src/tools/models/"]) && is_program(file));
    assert!(!models.is_empty(), "src/tools/models has no files");
    for model in models {
        assert!(script.contains(&model.path), ".ci/run does not run {}", model.path);
    }
}

#[test]
fn every_sleep_has_a_reason() {
    assert_holds(sleeps);
    let clean = format!("#[expect(clippy::disallowed_methods, reason = \"polls\")]\n{SLEEP}wait);\n");
    assert_can_fail(sleeps, "tests/it/a.rs", &format!("{SLEEP}wait);\n"), &clean);
}

#[test]
fn lines_are_well_formed() {
    assert_holds(line_format);
    assert_can_fail(line_format, "src/a.rs", "fn main() {}", "fn main() {}\n");
    assert_can_fail(line_format, "docs/A.md", "a\tb\n", &format!("{}\n", "a".repeat(200)));
    let long = format!("{}\n", "a".repeat(MAX_LINE_CHARS + 1));
    assert_can_fail(line_format, "src/a.rs", &long, &long[1..]);
}

#[test]
fn comments_cite_existing_code() {
    let found = broken_citations(&files());
    assert!(found.is_empty(), "\n{}", found.join("\n"));

    let text = "// See `a/b.rs`, c/b.rs, [`B::run`] and `B::walk`.\nfn run() {}\n".to_owned();
    let found = broken_citations(&[File { path: "src/a/b.rs".to_owned(), text }]);
    assert_eq!(found, ["src/a/b.rs:1: c/b.rs does not exist", "src/a/b.rs:1: B::walk does not exist"]);
}

#[test]
fn architecture_doc_refers_to_existing_code() {
    let root = Path::new(ROOT);
    let text = fs::read_to_string(root.join("docs/internals/architecture.md"))
        .expect("docs/internals/architecture.md is there");
    let is_path = |name: &&str| name.ends_with(".rs") || name.ends_with('/');
    let exists = |name: &&str| ["src/replication", "src", "."].iter().any(|top| root.join(top).join(name).exists());
    let named: Vec<&str> = text.split('`').skip(1).step_by(2).filter(is_path).collect();
    assert!(named.len() > 20, "the code map lists files");
    assert_eq!(named.into_iter().filter(|name| !exists(name)).collect::<Vec<_>>(), [""; 0]);

    let read = |name: &str| {
        let source = |top: &&str| fs::read_to_string(root.join(top).join(name)).ok();
        ["src/replication", "src"].iter().find_map(source).unwrap_or_default()
    };
    assert_eq!(undefined_names(&text, read), [""; 0]);
    assert_eq!(undefined_names("`a.rs` (`b`, `c`)", |_| "fn b() { c() }".to_owned()), ["a.rs: c"]);
}

#[test]
fn architecture_doc_lists_crate_dependencies() {
    let path = Path::new(ROOT).join("docs/internals/architecture.md");
    let text = fs::read_to_string(path).expect("docs/internals/architecture.md is there");
    for file in files() {
        let Some(name) = file.path.strip_prefix("src/").and_then(|path| path.strip_suffix("/Cargo.toml")) else {
            continue;
        };
        let dependencies =
            file.text.lines().skip_while(|line| *line != "[dependencies]").take_while(|line| !line.is_empty());
        let own: Vec<&str> =
            dependencies.filter_map(|line| line.strip_prefix("sloop-")?.split(['.', ' ']).next()).collect();
        let own = if own.is_empty() { "none".to_owned() } else { own.join(", ") };
        let (begin, end) = (format!("| `{name}/` | "), format!(" | {own} |"));
        let is_shown = text.lines().any(|line| line.starts_with(&begin) && line.ends_with(&end));
        assert!(is_shown, "docs/internals/architecture.md lacks the row {begin}..{end}");
    }
}
