//! Checks the rules of the repository that neither the compiler nor clippy can enforce.
//!
//! The crates enforce the layering between them. These tests cover the layering within a crate, the purity of the state
//! machines, and a few conventions. Each rule is a function from a file to complaints, so that a test can show that the
//! rule is able to fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The rooms of `src/runtime`. A room names none that stands behind it.
const ROOMS: [&str; 9] = ["io", "storage", "metrics", "sockets", "clients", "peers", "disk", "core", "start"];

/// The parts of a shard. All of them stand on `state`, which names none of them, and none names another.
const PARTS: [&str; 6] = ["coordinator", "repair", "gc", "hints", "replica", "view_change"];

/// Modules of a part that define fields of the shard state. They belong to the same layer as `state`.
const SHARED_STATE: [&str; 5] =
    ["hints::table", "gc::fences", "repair::divergent_keys", "repair::restore", "repair::sync_proofs"];

/// Where a foreign crate may be named, by the beginnings of paths. Tests may stand in for a neighbour.
const HOMES: [(&str, &[&str]); 13] = [
    ("foca", &["src/protocol/membership"]),
    ("chacha20poly1305", &["src/protocol/codec/auth.rs"]),
    ("hmac", &["src/protocol/codec/auth.rs"]),
    ("sha2", &["src/protocol/codec/auth.rs", "src/cli/data/backup/directory.rs"]),
    ("fjall", &["src/runtime/storage/lsm"]),
    ("xxhash_rust", &["src/runtime/storage/lsm"]),
    ("glommio", &["src/runtime/io/uring.rs"]),
    // Its channels need no runtime: they are how the control thread and the cores answer each other.
    ("tokio::sync", &["src/"]),
    (
        "tokio",
        &[
            "src/control/",
            "src/client/",
            "src/testkit/",
            "src/cli/",
            "src/runtime/core/door.rs",
            "src/runtime/io/blocking.rs",
            "src/cluster/",
            "src/lab/runner/",
            "src/tls/",
        ],
    ),
    // Their order is hidden there.
    ("foldhash", &["src/protocol/table.rs"]),
    ("hashbrown", &["src/protocol/table.rs", "src/store/memtable.rs"]),
    ("plotters", &["src/lab/plot/"]),
    ("png", &["src/lab/plot/"]),
];

/// What the pure folders never touch: clocks, threads, disk, network, chance, and maps in a random order.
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
const PURE: [&str; 6] = ["src/wire/", "src/hedging/", "src/protocol/", "src/store/", "src/checker/", "src/sim/"];

/// What is not left behind. Written in two halves, or this file would hold it.
const LEFTOVERS: [&str; 6] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("todo", "!("),
    concat!("unimplemented", "!("),
    // Some crates are tested without debug assertions, so it would never run.
    concat!("debug", "_assert!("),
];

/// A pause needs a reason in the line above it: waiting is done for a condition, with a limit.
const PAUSE: &str = concat!("thread::", "sleep(");

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

const LINE_CHARS_MAX: usize = 120;
const ARCHITECTURE_LINES_MAX: usize = 300;

/// The keywords that come before a name in its definition.
const DEFINES: [&str; 6] = ["fn", "struct", "enum", "trait", "const", "type"];

/// A file of the repository: its path from the root, and its text.
struct File {
    path: String,
    text: String,
}

type Wall = fn(&File) -> Vec<String>;

impl File {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    fn stands_in(&self, places: &[&str]) -> bool {
        places.iter().any(|place| self.path.starts_with(place))
    }

    fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(at, line)| (at + 1, line))
    }

    /// Lines without their comments. A comment may speak of anything.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines().map(|(at, line)| (at, line.split("//").next().unwrap_or("")))
    }

    /// The code of the file, up to its tests.
    fn code_before_tests(&self) -> String {
        let lines: Vec<&str> = self.code().map(|(_, line)| line).take_while(|line| *line != "mod tests {").collect();
        lines.join("\n")
    }

    fn complain(&self, at: usize, what: impl std::fmt::Display) -> String {
        format!("{}:{at}: {what}", self.path)
    }
}

fn is_in_path(c: char) -> bool {
    c.is_alphanumeric() || c == '_' || c == ':'
}

/// Whether `line` names `word::..`, as a whole word at the head of a path.
fn names(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let (before, after) = (&line[..at], &line[at + word.len()..]);
        !before.ends_with(is_in_path) && (after.starts_with("::") || (after == ";" && before.trim() == "use"))
    })
}

fn rooms_of_the_runtime(file: &File) -> Vec<String> {
    let place = |path: &str, end: &str| ROOMS.iter().position(|room| path.starts_with(&format!("{room}{end}")));
    let Some(own) = file.path.strip_prefix("src/runtime/").and_then(|path| place(path, "/")) else {
        return vec![];
    };
    let rooms = |line: &str| line.split("crate::").skip(1).filter_map(|path| place(path, "::")).max();
    file.code()
        .take_while(|(_, line)| !file.is_test() && *line != "mod tests {")
        .filter_map(|(at, line)| Some((at, rooms(line).filter(|room| own < *room)?)))
        .map(|(at, room)| file.complain(at, format!("{} names {}, which stands above it", ROOMS[own], ROOMS[room])))
        .collect()
}

fn parts_of_a_shard(file: &File) -> Vec<String> {
    let Some(module) = module(file) else { return vec![] };
    let is_shared = |path: &[String]| SHARED_STATE.iter().any(|shared| path[1..].join("::").starts_with(shared));
    let own = match &module[..] {
        [top, ..] if top == "protocol" && is_shared(&module) => "state",
        [top, own, ..] if top == "protocol" && (own == "state" || PARTS.contains(&own.as_str())) => own,
        _ => return vec![],
    };
    let code = file.code_before_tests();
    let mut named = imported(&code);
    // Code also names paths that it does not import.
    named.extend(code.split(|c: char| !is_in_path(c)).map(str::to_owned));
    let other_part = |path: &String| match &whole_path(path, &module)?[..] {
        whole if is_shared(whole) => None,
        [top, part, ..] if top == "protocol" && part != own => PARTS.into_iter().find(|other| other == part),
        _ => None,
    };
    let others: BTreeSet<&str> = named.iter().filter_map(other_part).collect();
    others.into_iter().map(|part| format!("{}: {own} names {part}", file.path)).collect()
}

/// The module of a file, such as `protocol::state::rpc`.
fn module(file: &File) -> Option<Vec<String>> {
    let path = file.path.strip_prefix("src/")?.strip_suffix(".rs").filter(|_| !file.is_test())?;
    Some(
        path.strip_suffix("/mod").or(path.strip_suffix("/lib")).unwrap_or(path).split('/').map(str::to_owned).collect(),
    )
}

/// The paths of a `use` declaration without its braces.
fn paths(before: &str, tree: &str, found: &mut Vec<String>) {
    let (mut depth, mut begins) = (0, 0);
    for (at, c) in tree.char_indices().chain([(tree.len(), ',')]) {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                let part = tree[begins..at].trim();
                match part.strip_suffix('}').and_then(|part| part.split_once('{')) {
                    Some((head, rest)) => paths(&format!("{before}{head}"), rest, found),
                    None => found.push(format!("{before}{part}")),
                }
                begins = at + 1;
            }
            _ => {}
        }
    }
}

/// The paths that code imports, without their braces.
fn imported(code: &str) -> Vec<String> {
    let mut found = vec![];
    for (tree, _) in code.split("use ").skip(1).filter_map(|rest| rest.split_once(';')) {
        paths("", tree, &mut found);
    }
    found
}

/// The path from `src/` that `path` means in the module `own`, if it begins with `crate` or `super`.
fn whole_path(path: &str, own: &[String]) -> Option<Vec<String>> {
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

/// The modules from which a file imports, except its own submodules.
fn imports(file: &File, own: &[String], modules: &BTreeSet<Vec<String>>) -> BTreeSet<Vec<String>> {
    let module_of = |path: &String| {
        let whole = whole_path(path, own)?;
        (1..=whole.len()).rev().map(|length| whole[..length].to_vec()).find(|module| modules.contains(module))
    };
    let found = imported(&file.code_before_tests());
    found.iter().filter_map(module_of).filter(|module| !module.starts_with(own)).collect()
}

/// Modules that import each other in a circle, and those between two circles.
fn circles(files: &[File]) -> Vec<String> {
    let modules: BTreeSet<Vec<String>> = files.iter().filter_map(module).collect();
    let own = |file| Some((module(file)?, file));
    let mut left: BTreeMap<_, _> =
        files.iter().filter_map(own).map(|(own, file)| (own.clone(), imports(file, &own, &modules))).collect();
    loop {
        let before = left.len();
        let named: BTreeSet<Vec<String>> = left.values().flatten().cloned().collect();
        let all: BTreeSet<Vec<String>> = left.keys().cloned().collect();
        left.retain(|module, imports| named.contains(module) && !imports.is_disjoint(&all));
        if left.len() == before {
            break;
        }
    }
    let all: BTreeSet<Vec<String>> = left.keys().cloned().collect();
    let names = |imports: &BTreeSet<Vec<String>>| {
        imports.intersection(&all).map(|module| module.join("::")).collect::<Vec<_>>().join(", ")
    };
    left.iter().map(|(module, imports)| format!("{} imports {}", module.join("::"), names(imports))).collect()
}

fn homes_of_foreign_crates(file: &File) -> Vec<String> {
    if !file.is_rust() || !file.path.starts_with("src/") || file.is_test() {
        return vec![];
    }
    let astray = |line: &str| {
        let (name, homes) = HOMES.iter().find(|(name, _)| names(line, name))?;
        (!file.stands_in(homes)).then(|| format!("{name} lives in {homes:?} only"))
    };
    file.code().filter_map(|(at, line)| Some(file.complain(at, astray(line)?))).collect()
}

fn purity(file: &File) -> Vec<String> {
    if !file.is_rust() || !file.stands_in(&PURE) || file.is_test() {
        return vec![];
    }
    let touched = |line: &str| IMPURE.iter().find(|name| line.contains(*name));
    file.code()
        .filter_map(|(at, line)| Some(file.complain(at, format!("a pure folder touches {}", touched(line)?))))
        .collect()
}

fn leftovers(file: &File) -> Vec<String> {
    let left = |line: &str| LEFTOVERS.iter().find(|left| line.contains(*left));
    file.lines()
        .filter(|_| file.is_rust())
        .filter_map(|(at, line)| Some(file.complain(at, format!("{} is left behind", left(line)?))))
        .collect()
}

/// `.ci/run` selects ignored tests by their reason, so a test with any other reason would never run.
fn tiers(file: &File) -> Vec<String> {
    let has_tier =
        |reason: &str| [" = \"slow\"]", " = \"timing\"]", " = \"needs "].iter().any(|tier| reason.starts_with(tier));
    file.code()
        .filter(|(_, line)| {
            file.is_rust() && line.trim().strip_prefix("#[ignore").is_some_and(|reason| !has_tier(reason))
        })
        .map(|(at, _)| file.complain(at, "an ignored test belongs to no tier"))
        .collect()
}

fn pauses(file: &File) -> Vec<String> {
    let lines: Vec<&str> = file.text.lines().collect();
    let has_reason = |at: usize| at.checked_sub(1).is_some_and(|above| lines[above].contains("reason = \""));
    (0..lines.len())
        .filter(|&at| file.is_rust() && lines[at].contains(PAUSE) && !has_reason(at))
        .map(|at| file.complain(at + 1, "a pause without a reason"))
        .collect()
}

fn shape_of_lines(file: &File) -> Vec<String> {
    let mut complaints = vec![];
    if !file.text.is_empty() && !file.text.ends_with('\n') {
        complaints.push(file.complain(file.text.lines().count(), "the last line does not end"));
    }
    for (at, line) in file.lines() {
        if line.contains('\t') {
            complaints.push(file.complain(at, "a tab"));
        }
        if line.ends_with(' ') {
            complaints.push(file.complain(at, "a space at the end"));
        }
        if file.is_rust() && line.chars().count() > LINE_CHARS_MAX {
            complaints.push(file.complain(at, format!("{} columns", line.chars().count())));
        }
    }
    complaints
}

/// Each name of "`file` (`name`, `name`)" in `text` that the file does not define.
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

/// Every text file that belongs to the project.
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

fn collect(root: &Path, folder: &Path, found: &mut Vec<File>) {
    let entries = fs::read_dir(folder).expect("the directory exists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a readable folder").path()).collect();
    paths.sort();
    for path in paths {
        match path.is_dir() {
            true if path.ends_with("__pycache__") || path.ends_with("target") => {}
            true => collect(root, &path, found),
            false => read(root, &path, found),
        }
    }
}

/// A file that is not text has no lines to check.
fn read(root: &Path, path: &Path, found: &mut Vec<File>) {
    let Ok(text) = fs::read_to_string(path) else { return };
    let path = path.strip_prefix(root).expect("below the root").to_str().expect("a plain name").to_owned();
    found.push(File { path, text });
}

fn assert_holds(wall: Wall) {
    let complaints: Vec<String> = files().iter().flat_map(wall).collect();
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

/// A wall that cannot fail is none: it must complain of the wrong line, and of nothing in the clean one.
fn assert_can_fail(wall: Wall, path: &str, wrong: &str, clean: &str) {
    let check = |text: &str| wall(&File { path: path.to_owned(), text: text.to_owned() });
    assert_eq!(check(wrong).len(), 1, "{path} {wrong:?}: {:?}", check(wrong));
    assert!(check(clean).is_empty(), "{path} {clean:?}: {:?}", check(clean));
}

#[test]
fn rooms_of_the_runtime_name_none_above_them() {
    assert_holds(rooms_of_the_runtime);
    let (wrong, clean) = ("use crate::core::mail::Mail;\n", "use crate::metrics::core::CoreMetrics;\n");
    assert_can_fail(rooms_of_the_runtime, "src/runtime/disk/a.rs", wrong, clean);
}

#[test]
fn the_parts_of_a_shard_stand_on_its_core_and_not_on_each_other() {
    assert_holds(parts_of_a_shard);
    let clean = "use crate::hints::table::DueHint;\nuse super::hints::Hints;\n";
    assert_can_fail(parts_of_a_shard, "src/protocol/state/rpc.rs", "use crate::repair::Repair;\n", clean);
    let (wrong, clean) = ("use super::gc::GarbageCollection;\n", "use super::state::ShardState;\n");
    assert_can_fail(parts_of_a_shard, "src/protocol/repair/mod.rs", wrong, clean);
    for wrong in ["use super::super::gc::A;\n", "use crate::{gc::A};\n", "    super::super::gc::a();\n"] {
        assert_can_fail(parts_of_a_shard, "src/protocol/repair/session.rs", wrong, "use super::gc::A;\n");
    }
}

#[test]
fn no_modules_import_each_other_in_a_circle() {
    let found = circles(&files());
    assert!(found.is_empty(), "\n{}", found.join("\n"));

    let file = |name: &str, text: &str| File { path: format!("src/{name}.rs"), text: text.to_owned() };
    let top = file("a/lib", "mod b;\nuse b::B;\n");
    let b = file("a/b", "use super::{\n    A,\n    c::{C, D},\n};\n");
    assert_eq!(circles(&[top, b, file("a/c", "use crate::b::B;\n")]), ["a::b imports a::c", "a::c imports a::b"]);
}

#[test]
fn foreign_crates_stay_in_their_homes() {
    assert_holds(homes_of_foreign_crates);
    let clean = "let glommio = 1; // glommio::yield_if_needed\n";
    assert_can_fail(homes_of_foreign_crates, "src/store/engine.rs", "use glommio::io::DmaFile;\n", clean);
    let (wrong, clean) = ("    tokio::spawn(task);\n", "use tokio::sync::oneshot;\n");
    assert_can_fail(homes_of_foreign_crates, "src/runtime/peers.rs", wrong, clean);
    assert!(
        homes_of_foreign_crates(&File {
            path: "src/runtime/storage/lsm.rs".into(),
            text: "use fjall::Database;".into()
        })
        .is_empty()
    );
}

#[test]
fn the_pure_folders_never_touch_the_world() {
    assert_holds(purity);
    assert_can_fail(purity, "src/protocol/a.rs", "let now = Instant::now();\n", "let now: Instant = now;\n");
    assert_can_fail(purity, "src/store/engine.rs", "use std::fs::File;\n", "/// as std::fs::File\n");
    assert!(
        purity(&File { path: "src/runtime/storage/data_dir.rs".into(), text: "use std::fs::File;".into() }).is_empty()
    );
}

#[test]
fn nothing_is_left_behind() {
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
fn no_pause_is_without_a_reason() {
    assert_holds(pauses);
    let clean = format!("#[expect(clippy::disallowed_methods, reason = \"polls\")]\n{PAUSE}wait);\n");
    assert_can_fail(pauses, "tests/it/a.rs", &format!("{PAUSE}wait);\n"), &clean);
}

#[test]
fn lines_are_short_and_end() {
    assert_holds(shape_of_lines);
    assert_can_fail(shape_of_lines, "src/a.rs", "fn main() {}", "fn main() {}\n");
    assert_can_fail(shape_of_lines, "docs/A.md", "a\tb\n", &format!("{}\n", "a".repeat(200)));
    let long = format!("{}\n", "a".repeat(LINE_CHARS_MAX + 1));
    assert_can_fail(shape_of_lines, "src/a.rs", &long, &long[1..]);
}

#[test]
fn the_architecture_names_files_and_functions_that_exist() {
    let root = Path::new(ROOT);
    let text = fs::read_to_string(root.join("docs/ARCHITECTURE.md")).expect("docs/ARCHITECTURE.md is there");
    let is_path = |name: &&str| name.ends_with(".rs") || name.ends_with('/');
    let exists = |name: &&str| ["src/protocol", "src", "."].iter().any(|top| root.join(top).join(name).exists());
    let named: Vec<&str> = text.split('`').skip(1).step_by(2).filter(is_path).collect();
    assert!(20 < named.len(), "the map names files");
    assert_eq!(named.into_iter().filter(|name| !exists(name)).collect::<Vec<_>>(), [""; 0]);

    let read = |name: &str| {
        let source = |top: &&str| fs::read_to_string(root.join(top).join(name)).ok();
        ["src/protocol", "src"].iter().find_map(source).unwrap_or_default()
    };
    assert_eq!(undefined_names(&text, read), [""; 0]);
    assert_eq!(undefined_names("`a.rs` (`b`, `c`)", |_| "fn b() { c() }".to_owned()), ["a.rs: c"]);
}

#[test]
fn the_architecture_shows_the_same_table_and_stays_short() {
    let path = Path::new(ROOT).join("docs/ARCHITECTURE.md");
    let text = fs::read_to_string(path).expect("docs/ARCHITECTURE.md is there");
    let lines = text.lines().count();
    assert!(lines < ARCHITECTURE_LINES_MAX, "docs/ARCHITECTURE.md has {lines} lines");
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
        assert!(is_shown, "docs/ARCHITECTURE.md lacks the row {begin}..{end}");
    }
}
