//! Checks that commands which delete or overwrite data affect only what they should, even with hostile input.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, Stdio};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::json;
use tempfile::TempDir;

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, SLOOP, TestNode, eventually};
use crate::redis::RedisClient;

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

    fn forge_backup(&self, name: &str, dump: &str) {
        let mut file = GzEncoder::new(File::create(self.dir.path().join(name)).unwrap(), Compression::fast());
        file.write_all(dump.as_bytes()).unwrap();
        file.finish().unwrap();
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
    shell.run(5, &["backup", "create", "backup"]);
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
    shell.forge_backup("backup", &dump);

    shell.run(0, &["backup", "restore", "backup", "--keep"]);
    assert_eq!(shell.values(), ["saved"; 3]);
    shell.run(0, &["backup", "restore", "backup", "--yes"]);
    assert_eq!(shell.values(), ["", "saved", "saved"]);
}

#[test]
fn unnamed_keys_are_counted_before_they_are_deleted() {
    let shell = Shell::start();
    shell.run(0, &["backup", "create", "backup"]);
    shell.run(0, &["backup", "create", "empty", "--prefix", "other:"]);
    let expired = r#"{"key":"cart:1","siblings":[{"value":"v","expiresAtMillis":7}]}"#;
    shell.forge_backup("old", &format!("{DUMP_HEADER}{expired}\n{{\"keys\":1}}\n"));
    shell.put_all("newer");
    shell.node.put("other:1", "newer");
    for (code, command, expected) in [
        (2, "del --all", "This deletes 4 keys"),
        (2, "del --prefix cart:", "This deletes 2 keys that begin with \"cart:\""),
        (2, "backup restore backup --prune", "This deletes 1 keys that the backup does not have"),
        (2, "backup restore old", "This deletes 1 keys that are deleted or expired in the backup"),
        (5, "backup restore empty --prune --yes", "the backup has no keys"),
    ] {
        let output = shell.run(code, &Vec::from_iter(command.split(' ')));
        assert!(output.contains(expected), "{command}: {output}");
    }
    assert_eq!(shell.values(), ["newer"; 3]);
    assert_eq!(shell.node.values("other:1"), ["newer"]);
    assert!(shell.run(0, &["backup", "restore", "backup", "--prune", "--yes"]).contains("This deletes 1 keys"));
    assert_eq!(shell.node.get("/kv/other:1").status, 404);
}

#[test]
fn url_is_not_taken_for_a_path() {
    let shell = Shell::start();
    for command in [
        &["backup", "create"][..],
        &["backup", "create", "--retain", "1"],
        &["backup", "verify"],
        &["backup", "restore"],
        &["dump", "--file"],
        &["load", "--file"],
        &["tls", "init"],
        &["serve", "--data-dir"],
        &["serve", "--config"],
        &["dev", "--data-dir"],
    ] {
        let output = shell.run(2, &[command, &["s3://bucket/monday"]].concat());
        assert!(output.contains("this is a URL"), "{command:?}: {output}");
    }
    assert_eq!(fs::read_dir(&shell.dir).unwrap().count(), 0);
}

#[test]
fn load_reports_trailing_data() {
    let shell = Shell::start();
    fs::write(shell.dir.path().join("two"), dump_of("a") + &dump_of("b")).unwrap();
    let output = shell.run(5, &["load", "--file", "two"]);
    assert!(output.contains("line 4: data follows the end of the dump"), "{output}");
}

#[test]
fn load_names_the_mistake_in_a_header() {
    let shell = Shell::start();
    fs::write(shell.dir.path().join("dump"), dump_of("a").replace("\"format\":1", "\"format\":\"1\"")).unwrap();
    let output = shell.run(5, &["load", "--file", "dump"]);
    assert!(output.contains("not the header of a dump: invalid type: string"), "{output}");
}

#[test]
fn invalid_backup_file_restores_nothing() {
    let shell = Shell::start();
    shell.forge_backup("broken", &dump_of("cart:1").replace("{\"keys\":1}", "garbage"));
    for (backup, reason) in [("broken", "line 3: not a line of a dump"), ("/dev/zero", "not a backup")] {
        for (code, command) in [(1, &["backup", "verify", backup][..]), (5, &["backup", "restore", backup, "--yes"])] {
            let output = shell.run(code, command);
            assert!(output.contains(reason), "{command:?}: {output}");
        }
    }
    assert_eq!(shell.values(), ["saved"; 3]);
}

#[test]
fn streamed_backup_succeeds_only_if_complete() {
    let shell = Shell::start();
    let create = || shell.node.command(&["backup", "create", "-", "--rate", "1MiB"]);
    let backup = create().output().unwrap().stdout;
    shell.put_all("mistake");
    let pipe = |bytes: &[u8], mut command: Command| {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(bytes).unwrap();
        drop(writer);
        command.stdin(reader).run()
    };
    let restore = || shell.node.command(&["backup", "restore", "-", "--yes"]);
    for truncated in [&[], &backup[..backup.len() - 1]] {
        pipe(truncated, sloop(&["backup", "verify", "-"])).expect_code(1);
        pipe(truncated, restore()).expect_code(5);
    }
    assert_eq!(pipe(&backup, sloop(&["backup", "verify", "-"])).ok(), "the backup is complete: 3 keys\n");
    pipe(&backup, restore()).ok();
    assert_eq!(shell.values(), ["saved"; 3]);

    create().stdout(File::create("/dev/full").unwrap()).run().expect_error(5, "The backup is truncated");
}

#[test]
fn bulk_deletes_are_logged_with_their_client() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--redis", "127.0.0.1:0"]);
    node.run(&["del", "--prefix", "session:SECRET", "--yes"]).ok();
    node.run(&["del", "--all", "--yes"]).ok();
    RedisClient::connect(node.redis()).check(&[("SELECT 3", "OK"), ("FLUSHDB", "OK"), ("FLUSHALL", "OK")]);
    let log = node.terminate().stderr;
    for (command, scope) in [
        ("del --prefix", "a prefix of 14 bytes"),
        ("del --all", "all keys"),
        ("flushdb", "database 3"),
        ("flushall", "all databases"),
    ] {
        let line = format!(r#"requested command="{command}" scope="{scope}" token="anonymous" from=127."#);
        assert_eq!(log.matches(&line).count(), 1, "{line}: {log}");
    }
    assert!(!log.contains("SECRET"), "{log}");
}

#[test]
fn benchmarks_write_only_keys_with_their_own_prefix() {
    let shell = Shell::start();
    for options in ["--keys 10", "--keys 10 --history h", "--keys 10 --workload sessions", "--workload =add"] {
        let command = format!("bench --operations 100 --connections 2 {options}");
        shell.run(0, &Vec::from_iter(command.split(' ')));
    }
    shell.run(0, &["del", "--prefix", ".sloop", "--yes"]);
    shell.run(0, &["del", "--prefix", "=.sloop", "--yes"]);
    let keys = shell.node.run(&["keys"]).ok();
    assert_eq!(keys.lines().count(), 3, "{keys}");
    assert_eq!(shell.values(), ["saved"; 3]);
}

#[test]
fn put_with_a_context_does_not_revive_an_expired_key() {
    let shell = Shell::start();
    let context = |key| shell.node.run(&["get", key, "--context"]).ok().trim().to_owned();
    shell.run(0, &["put", "session", "ann", "--ttl", "200ms"]);
    eventually("the key expires", || shell.node.get("/kv/session").status == 404);
    let expired = context("session");
    assert!(shell.run(1, &["put", "session", "bob", "--context", &expired]).contains("has expired"));
    assert_eq!(shell.node.get("/kv/session").status, 404);
    shell.run(0, &["put", "session", "bob", "--context", &expired, "--ttl", "never"]);
    shell.run(0, &["put", "new", "bob", "--context", &context("new")]);
}
