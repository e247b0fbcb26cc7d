//! Checks that commands which delete or overwrite data affect only what they should, even with hostile input.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use crate::command::Run;
use crate::harness::{NodeBuilder, SLOOP, TestNode};

const DUMP_HEADER: &str = "{\"sloop\":\"dump\",\"format\":1}\n";

/// A node with three keys, and a working directory for commands.
struct Shell {
    node: TestNode,
    dir: TempDir,
    _builder: NodeBuilder,
}

impl Shell {
    fn start() -> Shell {
        let builder = NodeBuilder::new();
        let shell = Shell { node: builder.start(), dir: tempfile::tempdir().unwrap(), _builder: builder };
        shell.put_all("saved");
        shell
    }

    fn put_all(&self, value: &str) {
        for key in ["cart:1", "cart:2", "user:1"] {
            self.node.put(key, value);
        }
    }

    /// Returns the values of the three keys.
    fn values(&self) -> [String; 3] {
        ["cart:1", "cart:2", "user:1"].map(|key| self.node.values(key).join(","))
    }

    /// Runs a command, checks its exit code, and returns all its output.
    fn run(&self, code: i32, arguments: &[&str]) -> String {
        let mut command = Command::new("timeout");
        command.args(["30", SLOOP]).args(arguments).current_dir(&self.dir).stdin(Stdio::null());
        let output =
            command.env("SLOOP_ADDR", self.node.addr.to_string()).env_remove("SLOOP_TOKEN").run().expect_code(code);
        output.stdout + &output.stderr
    }

    /// Writes a backup whose manifest lists one file, with the size and the checksum of `content`.
    fn forge_backup(&self, backup: &str, name: &str, content: &str) {
        let sha256 = hex::encode(Sha256::digest(content));
        let file = json!({"name": name, "keys": 1, "bytes": content.len(), "sha256": sha256});
        let manifest = json!({"sloop": "backup", "format": 1, "keys": 1, "files": [file]});
        fs::create_dir(self.dir.path().join(backup)).unwrap();
        fs::write(self.dir.path().join(backup).join("manifest.json"), manifest.to_string()).unwrap();
    }
}

fn dump_of(key: &str) -> String {
    format!("{DUMP_HEADER}{}\n{{\"keys\":1}}\n", json!({"key": key, "siblings": [{"value": "planted"}]}))
}

#[test]
fn deleting_everything_requires_explicit_all() {
    let shell = Shell::start();
    shell.run(0, &["backup", "create", "backup"]);
    shell.run(0, &["dump", "--file", "dump"]);
    shell.put_all("newer");
    for command in [
        &["del", "--yes"][..],
        &["del", "--yes", "--hex"],
        &["backup", "restore", "backup", "--yes"],
        &["backup", "create", "second"],
        &["load", "--file", "dump"],
    ] {
        let output = shell.run(2, &[command, &["--prefix", ""]].concat());
        assert!(output.contains("--prefix is empty"), "{output}");
    }
    shell.run(2, &["del", ""]);
    shell.run(2, &["backup", "restore", "", "--yes"]);
    shell.run(2, &["del", "--all"]);
    shell.run(2, &["del", "--all", "--yes", "--prefix", "cart:"]);
    shell.run(2, &["del", "--all", "--yes", "cart:1"]);
    shell.run(5, &["dump", "--file", "dump"]);
    assert_eq!(shell.values(), ["newer"; 3]);

    shell.run(0, &["del", "--all", "--yes"]);
    assert_eq!(shell.values(), [""; 3]);
}

#[test]
fn prefix_limits_backup_restore_and_load() {
    let shell = Shell::start();
    shell.run(0, &["backup", "create", "all"]);
    shell.run(0, &["dump", "--file", "dump"]);
    let output = shell.run(0, &["backup", "create", "carts", "--prefix", "cart:"]);
    assert!(output.contains("2 keys that begin with \"cart:\""), "{output}");
    for (command, expected) in [
        (&["backup", "restore", "all", "--yes", "--prefix", "user:"][..], ["mistake", "mistake", "saved"]),
        (&["backup", "restore", "carts", "--yes"], ["saved", "saved", "mistake"]),
        (&["backup", "restore", "carts", "--yes", "--prefix", "cart:2"], ["mistake", "saved", "mistake"]),
        (&["load", "--file", "dump", "--hex", "--prefix", "63"], ["saved", "saved", "mistake"]),
    ] {
        shell.put_all("mistake");
        shell.run(0, command);
        assert_eq!(shell.values(), expected, "{command:?}");
    }
    let output = shell.run(5, &["backup", "restore", "carts", "--yes", "--prefix", "user:"]);
    assert!(output.contains("has only keys that begin with \"cart:\""), "{output}");
}

#[test]
fn restoring_expired_value_leaves_key_absent() {
    let shell = Shell::start();
    let dump = format!(
        "{DUMP_HEADER}{}\n{{\"keys\":1}}\n",
        r#"{"key":"cart:1","siblings":[{"value":"v","expiresAtMillis":7}]}"#
    );
    shell.forge_backup("backup", "0-00000.jsonl", &dump);
    fs::write(shell.dir.path().join("backup/0-00000.jsonl"), dump).unwrap();

    shell.run(0, &["backup", "restore", "backup", "--keep"]);
    assert_eq!(shell.values(), ["saved"; 3]);
    shell.run(0, &["backup", "restore", "backup", "--yes"]);
    assert_eq!(shell.values(), ["", "saved", "saved"]);
}

#[test]
fn new_file_system_counts_as_empty() {
    let shell = Shell::start();
    fs::create_dir_all(shell.dir.path().join("volume/lost+found")).unwrap();
    shell.run(0, &["backup", "create", "volume"]);
    shell.run(0, &["backup", "verify", "volume"]);
    shell.run(5, &["backup", "create", "volume"]);
}

#[test]
fn load_reports_trailing_data() {
    let shell = Shell::start();
    fs::write(shell.dir.path().join("two"), dump_of("a") + &dump_of("b")).unwrap();
    let output = shell.run(5, &["load", "--file", "two"]);
    assert!(output.contains("line 4: data follows the end of the dump"), "{output}");
}

#[test]
fn restore_reads_only_regular_files_in_backup() {
    const NAME: &str = "0-00000.jsonl";
    let shell = Shell::start();
    let dump = dump_of("cart:1");
    let path = |name: &str| shell.dir.path().join(name);
    let outside = path("outside.jsonl");
    fs::write(&outside, &dump).unwrap();
    shell.forge_backup("relative", "../outside.jsonl", &dump);
    shell.forge_backup("absolute", outside.to_str().unwrap(), &dump);
    shell.forge_backup("device", "/dev/zero", &dump);
    shell.forge_backup("link", NAME, &dump);
    symlink(&outside, path("link").join(NAME)).unwrap();
    shell.forge_backup("fifo", NAME, &dump);
    mkfifoat(CWD, path("fifo").join(NAME), Mode::RUSR | Mode::WUSR).unwrap();
    shell.forge_backup("sparse", NAME, &dump);
    File::create(path("sparse").join(NAME)).unwrap().set_len(1 << 40).unwrap();
    let malformed = dump.replace("{\"keys\":1}", "garbage");
    shell.forge_backup("broken", NAME, &malformed);
    fs::write(path("broken").join(NAME), malformed).unwrap();
    fs::create_dir(path("endless")).unwrap();
    symlink("/dev/zero", path("endless/manifest.json")).unwrap();

    for (backup, reason) in [
        ("relative", "not the name of a backup file"),
        ("absolute", "not the name of a backup file"),
        ("device", "not the name of a backup file"),
        ("link", "symbolic link"),
        ("fifo", "not a regular file"),
        ("sparse", "but should have"),
        ("broken", "line 3: not a line of a dump"),
        ("endless", "symbolic link"),
    ] {
        for command in [&["backup", "verify", backup][..], &["backup", "restore", backup, "--yes"]] {
            let output = shell.run(5, command);
            assert!(output.contains(reason), "{command:?}: {output}");
        }
    }
    assert_eq!(shell.values(), ["saved"; 3]);
}
