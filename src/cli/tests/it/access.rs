//! Secrets, file permissions, and the escaping of untrusted text on a terminal.

use std::ffi::OsStr;
use std::fs;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, SLOOP, TestNode, eventually, request};

const ONE_CORE: [&str; 4] = ["--cores", "1", "--memory", "96MiB"];

/// A wrapper that runs a command with the usual permissive umask.
const UMASK: [&str; 4] = ["sh", "-c", "umask 022; exec \"$@\"", "sh"];

fn sloop_with_umask(arguments: &[&str]) -> Command {
    let mut command = Command::new(UMASK[0]);
    command.args(&UMASK[1..]).arg(SLOOP).args(arguments).stdin(Stdio::null());
    command
}

fn status(node: &TestNode, path: &str, token: &str) -> u16 {
    request(node.http, "GET", path, &[("Authorization", &format!("Bearer {token}"))], b"").status
}

fn assert_private(path: &Path) {
    let mode = fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{}: {mode:o}", path.display());
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_private(&entry.unwrap().path());
    }
}

#[test]
fn data_backups_and_dumps_are_private() {
    let builder = NodeBuilder::new().with_wrapper(&UMASK);
    let node = builder.start_with(&ONE_CORE);
    node.put("k", "v");
    node.flush();
    let [backup, dump, tls] = ["backup", "dump", "tls"].map(|name| builder.data_dir().with_extension(name));
    let address = node.addr.to_string();
    sloop_with_umask(&["backup", "create", "--addr", &address]).arg(&backup).run().ok();
    sloop_with_umask(&["dump", "--addr", &address, "--file"]).arg(&dump).run().ok();
    sloop_with_umask(&["tls", "init"]).arg(&tls).arg("n1").run().ok();
    node.kill();
    for path in [builder.data_dir(), backup, dump, tls.join("ca-key.pem"), tls.join("n1-key.pem")] {
        assert_private(&path);
    }
    assert_eq!(fs::metadata(tls.join("ca.pem")).unwrap().permissions().mode() & 0o777, 0o644);
}

#[test]
fn acl_file_is_watched_and_ignores_comments() {
    let builder = NodeBuilder::new();
    let acl = builder.data_dir().with_extension("acl");
    let add = |name| {
        let add = ["token", "add", name, "--rights", "read", "--prefix", "cart:", "--file"];
        sloop(&add).arg(&acl).run().ok().trim_end().to_owned()
    };
    let shop = add("shop");
    fs::write(&acl, fs::read_to_string(&acl).unwrap().replace("cart:\n", "cart:  # a token for the shop\n")).unwrap();
    let node = builder.start_with(&[&ONE_CORE[..], &["--acl-file", acl.to_str().unwrap()]].concat());
    assert_eq!(status(&node, "/kv/cart:1", &shop), 404);
    assert_eq!(status(&node, "/kv/admin:password", &shop), 403);

    fs::remove_file(&acl).unwrap();
    let second_token = add("other");
    eventually("the new token is accepted", || status(&node, "/kv/cart:1", &second_token) == 404);
    assert_eq!(status(&node, "/kv/cart:1", &shop), 401);
}

#[test]
fn reload_that_would_isolate_node_is_rejected() {
    let builders = [NodeBuilder::new(), NodeBuilder::new()];
    let file = builders[0].data_dir().with_extension("token");
    fs::write(&file, "old\n").unwrap();
    let first =
        builders[0].start_with(&[&ONE_CORE[..], &["--name", "n1", "--token-file", file.to_str().unwrap()]].concat());
    let join = ["--name", "n2", "--token", "old", "--join", &first.addr.to_string()];
    let _second = builders[1].start_with(&[&ONE_CORE[..], &join].concat());
    eventually("the first node knows the second", || {
        let cluster = request(first.http, "GET", "/admin/cluster", &[("Authorization", "Bearer old")], b"");
        String::from_utf8_lossy(&cluster.body).contains("\"n2\"")
    });

    fs::write(&file, "new\n").unwrap();
    first.signal(Signal::HUP);
    first.wait_for_log("this node would lose its peers: without a cluster_secret");
    assert_eq!([status(&first, "/admin/info", "old"), status(&first, "/admin/info", "new")], [200, 401]);
}

#[test]
fn secrets_are_validated_from_every_source() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    let toml = dir.path().join("sloop.toml");
    let commands = |secret: &str| {
        fs::write(&file, secret).unwrap();
        fs::write(&toml, format!("token = {}", serde_json::json!(secret))).unwrap();
        let variables = [("SLOOP_TOKEN", secret.as_ref()), ("SLOOP_TOKEN_FILE", &*file), ("SLOOP_CONFIG", &*toml)];
        variables.map(|(name, value): (&str, &Path)| {
            let mut command = sloop(&["config", "check"]);
            command.env(name, value);
            command
        })
    };
    for secret in ["sesame\n", "sesame\r\n", "\u{feff}sesame", "\nsesame \t\n  \n"] {
        for mut command in commands(secret) {
            command.run().ok();
        }
    }
    let wrapped = format!("{}\n{}==\n", "A".repeat(64), "B".repeat(22));
    let long = "A".repeat(300);
    for (secret, cause) in [
        (&*wrapped, "a line break at position 65"),
        ("open sesame\n", "a space at position 5"),
        ("sésame", "not ASCII"),
        ("\n", "is empty"),
        (&long, "has 300 characters"),
    ] {
        let flags = [sloop(&["serve", "--cluster-secret", secret]), sloop(&["get", "k", "--token", secret])];
        for mut command in commands(secret).into_iter().chain(flags) {
            let error = command.run().error();
            assert!(error.contains(cause) && !error.contains("AAAA"), "{command:?}: {error}");
        }
    }
    let check = |name: &str, value: &OsStr| sloop(&["config", "check"]).env(name, value).run().error();
    assert!(check("SLOOP_TOKEN", OsStr::from_bytes(b"\x80\x81")).contains("binary data"));
    assert!(check("SLOOP_TOKEN", file.as_os_str()).contains("set token_file"));
    fs::write(&file, b"\x80\x81").unwrap();
    assert!(check("SLOOP_TOKEN_FILE", file.as_os_str()).contains("binary data"));
}

#[test]
#[ignore = "needs script"]
fn untrusted_text_is_escaped_only_on_terminals() {
    const HOSTILE: &str = "<\x1b]0;title\x07\u{9b}2J\x7f\u{202e}>";
    let node = NodeBuilder::new().start_with(&[&ONE_CORE[..], &["--zone", HOSTILE]].concat());
    let address = node.addr.to_string();
    node.run(&["put", HOSTILE, HOSTILE]).ok();
    assert_eq!(node.run(&["get", HOSTILE]).ok(), HOSTILE);

    let commands = [
        "get \"$TEXT\"",
        "get \"$TEXT\" --json",
        "siblings \"$TEXT\"",
        "keys",
        "keys --json",
        "dump",
        "cluster status",
        "cluster status --json",
        "load --file \"$TEXT\"",
    ];
    for command in commands {
        let mut script = Command::new("script");
        script.args(["--quiet", "--command", &format!("\"$BINARY\" {command}"), "/dev/null"]).stdin(Stdio::null());
        script.envs([("BINARY", SLOOP), ("TEXT", HOSTILE), ("SLOOP_ADDR", &address), ("SHELL", "/bin/sh")]);
        let output = script.env("SLOOP_HTTP_ADDR", node.http.to_string()).run().ok();
        let is_safe = !output.contains(['\x1b', '\x07', '\u{9b}', '\x7f', '\u{202e}']);
        assert!(is_safe && (output.contains("\\u202e>") || output.contains("Base64")), "{command}: {output:?}");
    }
}

#[test]
fn names_cannot_forge_lines_of_output() {
    const FORGED: &str = "eu\nforged/a\rforged";
    let builder = NodeBuilder::new();
    let node = builder.start_with(&[&ONE_CORE[..], &["--name", "n1"]].concat());
    let commands: [&[&str]; 4] = [&["zone", "n1", FORGED], &["plan"], &["weight", FORGED, "2"], &["commit"]];
    let runs = commands.map(|command| node.run(&[&["cluster"], command].concat()));
    assert!(runs[1].stdout.contains("eu\\nforged"), "{}", runs[1].stdout);
    let rejected = builder.expect_failure(&["--name", FORGED]).stderr;
    for output in runs.iter().flat_map(|run| [&run.stdout, &run.stderr]).chain([&rejected]) {
        assert!(!output.contains("\nforged") && !output.contains('\r'), "{output}");
    }
    let plan = node.run(&["cluster", "zone", "n1", FORGED, "--json"]).ok();
    assert!(plan.contains(&serde_json::to_string(FORGED).unwrap()), "JSON has the exact name: {plan}");
}

#[test]
fn logs_escape_untrusted_text() {
    let builder = NodeBuilder::new().with_wrapper(&["env", "SLOOP_\u{202e}\r\nERROR=1"]);
    let log = builder.start_with(&ONE_CORE).terminate().stderr;
    assert!(log.contains("SLOOP_\\u202e\\r\n    ERROR"), "{log:?}");
}

#[test]
fn errors_do_not_repeat_secrets() {
    for line in [
        "get k --addr redis://:hunter2@127.0.0.1:1",
        "cluster status --http https://ada:hunter2@127.0.0.1:1",
        "load redis://:hunter2@127.0.0.1:1",
        "backup restore redis://:hunter2@127.0.0.1:1",
        "import a redis://:hunter2@127.0.0.1:1",
        "get k --token hunter2 --token=hunter2",
        "serve --name --token hunter2",
        "serve --join redis://:hunter2,hunter2@127.0.0.1:1",
        "redis://:hunter2@127.0.0.1:1",
    ] {
        let finished = sloop(&Vec::from_iter(line.split(' '))).run();
        let error = &finished.expect_code(2).stderr;
        assert!(error.contains("***") && !error.contains("hunter2"), "{line}: {error}");
    }
}

/// The node advertises the address of another program, as it seems to do from the far end of a tunnel.
#[test]
fn token_goes_only_to_the_given_loopback_address() {
    for command in [&["keys"][..], &["bench", "--duration", "200ms"]] {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        other.set_nonblocking(true).unwrap();
        let advertised = other.local_addr().unwrap().to_string();
        let node = NodeBuilder::new().start_with(&["--cores", "2", "--advertise", &advertised]);
        node.run(&[command, &["--token", "secret"]].concat()).ok();
        assert!(other.accept().is_err(), "{command:?} has dialed the advertised address");
    }
}
