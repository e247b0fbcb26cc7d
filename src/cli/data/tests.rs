//! Runs commands against the in-memory node.

use std::fs;
use std::io::{self, Write};
use std::time::Duration;

use argh::FromArgs;
use serde_json::Value as Json;
use sloop_client::{Client, Entry, Key, QuorumReport, ServerError, Sibling, Value};
use sloop_testkit::{Fault, TestNode};
use sloop_wire::message::ReadResult;
use sloop_wire::types::{ActorId, Dot, WallTime};

use super::manifest::Manifest;
use super::run::{CommandResult, Output};
use super::*;
use crate::command::CliError;
use crate::options::{ClientArgs, WithGlobalArgs};

/// An in-memory node, with methods that run commands against it.
struct Shell {
    node: TestNode,
    client: Client,
}

type RunResult = Result<CommandResult, CliError>;

impl Shell {
    async fn start() -> Shell {
        let node = TestNode::start().await.unwrap();
        let client = Client::connect(node.addr()).await.unwrap();
        Shell { node, client }
    }

    async fn put(&self, words: &[&str]) -> RunResult {
        Put::from_args(&["put"], words).unwrap().execute(self.client.clone()).await
    }

    async fn patch(&self, words: &str) {
        let patch = Patch::from_args(&["patch"], &Vec::from_iter(words.split(' '))).unwrap();
        patch.execute(self.client.clone()).await.unwrap();
    }

    async fn get(&self, words: &[&str]) -> RunResult {
        Get::from_args(&["get"], words).unwrap().execute(self.client.clone()).await
    }

    async fn del(&self, words: &[&str]) -> RunResult {
        Del::from_args(&["del"], words).unwrap().execute(self.client.clone()).await
    }

    async fn touch(&self, words: &[&str]) -> RunResult {
        Touch::from_args(&["touch"], words).unwrap().execute(self.client.clone()).await
    }

    async fn add(&self, words: &[&str]) -> RunResult {
        Add::from_args(&["add"], words).unwrap().execute(self.client.clone()).await
    }

    async fn siblings(&self, words: &[&str]) -> RunResult {
        Siblings::from_args(&["siblings"], words).unwrap().execute(self.client.clone()).await
    }

    async fn keys(&self, words: &[&str]) -> (String, RunResult) {
        let mut out = Vec::new();
        let keys = Keys::from_args(&["keys"], words).unwrap();
        let result = keys.execute(self.client.clone(), Output::new("test", &mut out)).await;
        (String::from_utf8(out).unwrap(), result)
    }

    async fn dump(&self, words: &[&str]) -> String {
        let mut out = Vec::new();
        let dump = Dump::from_args(&["dump"], words).unwrap();
        dump.execute(self.client.clone(), Output::new("test", &mut out)).await.unwrap();
        String::from_utf8(out).unwrap()
    }

    async fn changes(&self, words: &[&str]) -> Result<String, CliError> {
        let mut out = Vec::new();
        let changes = Changes::from_args(&["changes"], words).unwrap();
        changes.execute(self.client.clone(), Output::new("test", &mut out), std::future::pending()).await?;
        Ok(String::from_utf8(out).unwrap())
    }

    async fn load(&self, words: &[&str], text: &str) -> Result<String, String> {
        let load = Load::from_args(&["load"], words).unwrap();
        let result = load.execute(self.client.clone(), io::Cursor::new(text.to_owned())).await;
        result.map(|result| result.notes.join("\n")).map_err(|error| {
            assert_eq!(error.code, 5);
            error.message
        })
    }
}

fn stdout(result: RunResult) -> String {
    let result = result.unwrap();
    assert_eq!((&result.notes, &result.error), (&vec![], &None));
    String::from_utf8(result.output.0).unwrap()
}

fn json(result: RunResult) -> Json {
    serde_json::from_slice(&result.unwrap().output.0).unwrap()
}

#[tokio::test]
async fn touch_sets_or_removes_the_expiry() {
    let shell = Shell::start().await;
    assert_eq!(shell.touch(&["=a", "--ttl", "1h"]).await.unwrap_err(), CliError::negative("not found: \"=a\""));
    shell.put(&["=a", "ann"]).await.unwrap();
    assert!(json(shell.touch(&["=a", "--ttl", "1h", "--json"]).await)["expiresAtMillis"].is_u64());
    let revision = stdout(shell.touch(&["=a", "--ttl", "never"]).await);
    let entry = shell.client.get("=a").await.unwrap();
    assert_eq!(revision, format!("{}\n", entry.revision()));
    assert_eq!(entry.latest().unwrap().expires_at, None);
    assert_eq!(shell.touch(&["=a", "--ttl", "soon"]).await.unwrap_err().code, 2);
}

#[tokio::test]
async fn ordinary_key_rejects_edits_and_preconditions() {
    let shell = Shell::start().await;
    shell.put(&["visits", "1"]).await.unwrap();
    let context = stdout(shell.get(&["visits", "--context"]).await);
    for result in [
        shell.touch(&["visits", "--ttl", "1h"]).await,
        shell.add(&["visits"]).await,
        shell.put(&["visits", "2", "--if-absent"]).await,
        shell.put(&["visits", "2", "--if-revision", "0"]).await,
        shell.put(&["visits", "2", "--if-unchanged", context.trim()]).await,
        shell.del(&["visits", "--if-unchanged", context.trim()]).await,
    ] {
        let message = result.unwrap_err().message;
        assert!(message.contains("=visits"), "{message}");
    }
    assert_eq!(stdout(shell.get(&["visits"]).await), "1");
}

#[tokio::test]
async fn add_prints_the_sum() {
    let shell = Shell::start().await;
    assert_eq!(stdout(shell.add(&["=a", "--ttl", "1h"]).await), "1\n");
    let added = json(shell.add(&["--json", "--", "=a", "-3"]).await);
    assert!(added["sum"] == -2 && added["expiresAtMillis"].is_u64(), "{added}");
    assert_eq!(stdout(shell.get(&["=a"]).await), "-2");
}

#[tokio::test]
async fn value_is_printed_verbatim() {
    let shell = Shell::start().await;
    assert_eq!(stdout(shell.put(&["a", "two apples"]).await), "");
    assert_eq!(stdout(shell.get(&["a"]).await), "two apples");
    assert_eq!(stdout(shell.del(&["a"]).await), "");
    assert_eq!(shell.get(&["a"]).await.unwrap().error.unwrap(), CliError::negative("not found: \"a\""));
}

#[tokio::test]
async fn verbose_get_reports_replicas_and_staleness() {
    let shell = Shell::start().await;
    shell.put(&["a", "1"]).await.unwrap();
    let result = shell.get(&["a", "--verbose"]).await.unwrap();
    let name = &shell.client.info().await.unwrap().name;
    assert_eq!(
        result.notes,
        [format!("{name} responded (1 of 1 replicas, R 1): includes every write that W replicas have acknowledged")]
    );
}

#[tokio::test]
async fn absent_key_prints_json_and_exits_1() {
    let shell = Shell::start().await;
    let result = shell.get(&["a", "--json"]).await.unwrap();
    assert_eq!(result.error.as_ref().unwrap().code, 1);
    let printed: Json = serde_json::from_slice(&result.output.0).unwrap();
    assert_eq!(
        (&printed["found"], &printed["key"], &printed["keyBase64"]),
        (&false.into(), &"a".into(), &"YQ==".into())
    );
}

#[tokio::test]
async fn put_with_context_resolves_siblings() {
    let shell = Shell::start().await;
    shell.put(&["a", "1"]).await.unwrap();
    shell.put(&["a", "2", "--context", "none"]).await.unwrap();

    let result = shell.get(&["a"]).await.unwrap();
    assert!(result.notes[0].starts_with("\"a\" has 2 values"), "{:?}", result.notes);
    assert_eq!((result.output.0.as_slice(), result.error), (&b"2"[..], None), "the latest goes to standard output");
    let all = json(shell.get(&["a", "--json"]).await);
    assert_eq!(all["siblings"].as_array().unwrap().len(), 2);

    let context = stdout(shell.get(&["a", "--context"]).await);
    assert_eq!(all["context"], context.trim());
    shell.put(&["a", "unseen", "--context", "none"]).await.unwrap();
    let result = shell.put(&["a", "both", "--context", context.trim()]).await.unwrap();
    assert_eq!(result.notes, ["replaced 2 values from concurrent writes"]);
    let left = json(shell.get(&["a", "--json"]).await);
    assert_eq!(left["siblings"].as_array().unwrap().len(), 2, "what was not seen is still there");
}

#[tokio::test]
async fn write_prints_result_as_json() {
    let shell = Shell::start().await;
    let first = json(shell.put(&["a", "1", "--json", "--quorum", "1"]).await);
    let second = json(shell.del(&["a", "--json"]).await);
    assert_eq!(second["superseded"], Json::from(vec![first["dot"].clone()]));
    assert_eq!((&first["tombstone"], &second["tombstone"]), (&false.into(), &true.into()));
    assert_eq!(first["level"]["replicas"], 1);
    assert_eq!(shell.put(&["a", "1", "--quorum", "2"]).await.unwrap_err().code, 5);
}

#[tokio::test]
async fn accepts_hex_keys() {
    let shell = Shell::start().await;
    shell.put(&["--hex", "61", "1"]).await.unwrap();
    assert_eq!(stdout(shell.get(&["a"]).await), "1");
    assert_eq!(shell.get(&["--hex", "6"]).await.unwrap_err().code, 2);
    assert_eq!(shell.get(&[""]).await.unwrap_err(), CliError::usage("key has 0 bytes, but must have 1 to 1040"));
}

#[tokio::test]
async fn value_comes_from_argument_or_file() {
    let shell = Shell::start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [0, 0xff, b'\n']).unwrap();
    let path = file.path().to_str().unwrap();
    shell.put(&["a", "--file", path]).await.unwrap();
    assert_eq!(shell.get(&["a"]).await.unwrap().output.0, [0, 0xff, b'\n']);

    assert_eq!(shell.put(&["a"]).await.unwrap_err().code, 2);
    assert_eq!(shell.put(&["a", "1", "--file", path]).await.unwrap_err().code, 2);
    let missing = shell.put(&["a", "--file", "no such file"]).await.unwrap_err();
    assert_eq!(missing.code, 5);
    assert!(missing.message.starts_with("no such file: "), "{}", missing.message);
    assert_eq!(shell.put(&["a", "1", "--context", "not base64!"]).await.unwrap_err().code, 2);
}

#[tokio::test]
async fn key_may_be_named_help() {
    let shell = Shell::start().await;
    shell.put(&["help", "me"]).await.unwrap();
    assert_eq!(stdout(shell.get(&["help"]).await), "me");
    assert!(Get::from_args(&["get"], &["--help"]).is_err());
}

#[tokio::test]
async fn siblings_show_time_node_and_value() {
    let shell = Shell::start().await;
    shell.put(&["a", "one\ntwo"]).await.unwrap();
    let line = stdout(shell.siblings(&["a"]).await);
    let fields: Vec<&str> = line.trim_end().split('\t').collect();
    let [time, node, dot, size, value] = fields[..] else { panic!("{line}") };
    assert!(time.ends_with('Z') && dot.ends_with(":1"), "{line}");
    assert_eq!((node, size, value), ("test-node", "7 B", "one\\ntwo"));

    shell.del(&["a"]).await.unwrap();
    assert!(stdout(shell.siblings(&["a"]).await).ends_with("\t-\tdeleted\n"));
    let printed = json(shell.siblings(&["a", "--json"]).await);
    assert_eq!(
        (&printed["siblings"][0]["tombstone"], &printed["siblings"][0]["valueBase64"]),
        (&true.into(), &Json::Null)
    );
    assert_eq!(shell.siblings(&["b"]).await.unwrap().error.unwrap().code, 1);
}

#[tokio::test]
async fn keys_lists_prefix_and_escapes_binary() {
    let shell = Shell::start().await;
    for key in ["cart:1", "cart:ü", "user:1"] {
        shell.put(&[key, "1"]).await.unwrap();
    }
    shell.put(&["--hex", "636172743aff", "1"]).await.unwrap();

    let (text, result) = shell.keys(&["--prefix", "cart:"]).await;
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["cart:1", "cart:\\xff", "cart:ü"]);
    assert_eq!(result.unwrap().notes.len(), 1);
    let (text, result) = shell.keys(&["--hex", "--prefix", "636172743aff"]).await;
    assert_eq!((text.as_str(), result.unwrap().notes.len()), ("636172743aff\n", 0));
    let (text, _) = shell.keys(&["--json", "--prefix", "user"]).await;
    assert_eq!(text, "{\"key\":\"user:1\",\"keyBase64\":\"dXNlcjox\"}\n");
}

#[tokio::test]
async fn keys_are_counted_and_deleted_by_prefix() {
    let shell = Shell::start().await;
    shell.client.put_many((0..150).map(|n| (format!("cart:{n}"), "1"))).await;
    shell.put(&["cart:7", "2", "--context", "none"]).await.unwrap();
    shell.put(&["user:1", "1"]).await.unwrap();
    assert_eq!(shell.keys(&["--count"]).await.0, "151\n");
    assert_eq!(shell.keys(&["--count", "--json", "--prefix", "cart:1"]).await.0, "{\"keys\":61}\n");

    let result = shell.del(&["--prefix", "cart:", "--yes"]).await.unwrap();
    assert_eq!(result.notes, ["150 keys were deleted"]);
    assert_eq!(shell.keys(&[]).await.0, "user:1\n");
    assert_eq!(json(shell.del(&["--prefix", "cart:", "--json"]).await)["keys"], 0, "there is nothing to confirm");
    for args in [&[][..], &["a", "--prefix", "b"], &["--prefix", "b", "--context", "none"]] {
        assert_eq!(shell.del(args).await.unwrap_err().code, 2, "{args:?}");
    }
}

#[tokio::test]
async fn interrupted_listing_prints_resume_command() {
    let shell = Shell::start().await;
    shell.put(&["{a}", "1"]).await.unwrap();
    let error = shell.keys(&["--prefix", "{a}", "--quorum", "2"]).await.1.unwrap_err();
    assert!(error.message.contains("\n0 keys were listed. For the rest, run: "), "{}", error.message);
    let (_, cursor) = error.message.split_once(" --after ").unwrap();
    assert_eq!(shell.keys(&["--prefix", "{a}", "--after", cursor]).await.0, "{a}\n");
    assert!(Keys::from_args(&["keys"], &["--after", "yesterday"]).unwrap_err().output.contains("invalid cursor"));
}

#[tokio::test]
async fn dump_is_in_hash_order_whether_or_not_a_key_needs_a_get() {
    let shell = Shell::start().await;
    let mut keys = Vec::from_iter((0..300).map(|n| Key::new(format!("{}{{tag}}{n}", ["", "="][n % 2])).unwrap()));
    let value = |key: &Key| "v".repeat(if key.ring_hash().is_multiple_of(7) { 40_000 } else { 1 });
    assert!(shell.client.put_many(keys.iter().map(|key| (key, value(key)))).await.iter().all(Result::is_ok));
    keys.sort_by_key(Key::ring_hash);
    let lines = keys.iter().map(|key| {
        let saved = dump_format::SavedValue { field: None, value: Value::new(value(key)).unwrap(), expires_at: None };
        dump_format::entry(key, &[saved]).unwrap()
    });
    assert!(shell.dump(&[]).await.lines().filter(|line| line.contains("siblings")).eq(lines));

    assert_eq!(json(shell.del(&["--all", "--yes", "--json"]).await)["keys"], 300);
    assert_eq!(shell.keys(&[]).await.0, "");
}

async fn populated() -> Shell {
    let shell = Shell::start().await;
    for n in 0..250 {
        shell.put(&[&format!("key {n}"), &format!("value {n}")]).await.unwrap();
    }
    shell.put(&["empty", ""]).await.unwrap();
    shell.put(&["--hex", "ff00", "binary"]).await.unwrap();
    shell.client.put("bytes", vec![0, 0xff]).await.unwrap();
    shell.put(&["two", "b"]).await.unwrap();
    shell.put(&["two", "a", "--context", "none"]).await.unwrap();
    shell.put(&["gone", "1"]).await.unwrap();
    shell.del(&["gone"]).await.unwrap();
    shell
}

#[tokio::test]
async fn loading_a_dump_twice_changes_nothing() {
    let from = populated().await;
    let dump = from.dump(&[]).await;
    assert!(dump.starts_with("{\"sloop\":\"dump\",\"format\":1}\n") && dump.ends_with("{\"keys\":254}\n"));

    let to = Shell::start().await;
    to.put(&["key 7", "an old value"]).await.unwrap();
    to.put(&["another", "1"]).await.unwrap();
    assert_eq!(
        to.load(&[], &dump).await.unwrap(),
        "254 keys: 254 written, 0 unchanged; 1 had other values, which were replaced"
    );
    assert_eq!(stdout(to.get(&["another"]).await), "1", "other keys are not touched");
    to.del(&["another"]).await.unwrap();
    assert_eq!(to.dump(&[]).await, dump, "equal contents give equal bytes");

    assert_eq!(to.load(&[], &dump).await.unwrap(), "254 keys: 0 written, 254 unchanged");
    to.put(&["key 7", "a new value"]).await.unwrap();
    assert_eq!(to.load(&["--keep"], &dump).await.unwrap(), "254 keys: 0 written, 254 unchanged");
    assert_eq!(
        to.load(&[], &dump).await.unwrap(),
        "254 keys: 1 written, 253 unchanged; 1 had other values, which were replaced"
    );
    assert_eq!(from.load(&[], &dump).await.unwrap(), "254 keys: 0 written, 254 unchanged");
}

#[tokio::test]
async fn load_preserves_expiry_and_skips_expired_values() {
    let from = Shell::start().await;
    let to = Shell::start().await;
    from.put(&["session", "1", "--ttl", "1h"]).await.unwrap();
    let dump = from.dump(&[]).await;
    assert_eq!(to.load(&[], &dump).await.unwrap(), "1 keys: 1 written, 0 unchanged");
    assert_eq!(to.dump(&[]).await, dump);

    let line = "{\"key\":\"session\",\"siblings\":[{\"value\":\"0\",\"expiresAtMillis\":1000000000000}]}\n";
    let result =
        to.load(&[], &format!("{}\n{line}{{\"keys\":1}}\n", dump_format::header(Manifest::default()))).await.unwrap();
    assert_eq!(
        result,
        "1 keys: 1 written, 0 unchanged; 1 were deleted; 1 values were left out, because they have expired"
    );
    assert!(to.client.get("session").await.unwrap().is_absent());
}

#[tokio::test]
async fn truncated_dump_loads_partially_and_fails() {
    let from = populated().await;
    let dump = from.dump(&["--prefix", "key"]).await;
    let cut = &dump[..dump.len() - "{\"keys\":250}\n".len()];
    let to = Shell::start().await;
    let result = to.load(&[], cut).await.unwrap_err();
    assert_eq!(
        result,
        "line 252: the dump is incomplete: its last line is missing (250 keys were loaded)\n\
         Writes that were in flight may still take effect"
    );
    assert_eq!(to.dump(&[]).await, dump);
}

#[tokio::test]
async fn invalid_dump_reports_line_number() {
    let shell = Shell::start().await;
    let head = "{\"sloop\":\"dump\",\"format\":1}\n";
    for (text, reason) in [
        (String::new(), "line 1: the dump is incomplete: its last line is missing"),
        ("a,b,c\n".to_owned(), "line 1: not a line of a dump: "),
        (
            "{\"sloop\":\"dump\",\"format\":3,\"new\":true}\n".to_owned(),
            "line 1: the dump has format 3, but this version of sloop reads formats up to 2",
        ),
        ("{\"keys\":0}\n".to_owned(), "line 1: this is not a dump: "),
        (format!("{head}{head}"), "line 2: another dump begins here"),
        (format!("{head}{{\"siblings\":[]}}\n"), "line 2: give the key either as text or in base64"),
        (format!("{head}{{\"keyBase64\":\"!\",\"siblings\":[]}}\n"), "line 2: the key is not base64: "),
        (format!("{head}{{\"key\":\"\",\"siblings\":[]}}\n"), "line 2: key has 0 bytes, but must have 1 to 1040"),
        (
            format!("{head}{{\"key\":\"a\",\"siblings\":[],\"x\":1}}\n"),
            "line 2: not a line of a dump: unknown field `x`",
        ),
        (format!("{head}{{\"keys\":3}}\n"), "line 2: the dump has 0 keys, but should have 3"),
    ] {
        let error = shell.load(&[], &text).await.unwrap_err();
        assert!(error.starts_with(reason), "{error}");
    }
}

#[tokio::test]
async fn duplicate_keys_load_in_order() {
    let shell = Shell::start().await;
    let line = |value| format!("{{\"key\":\"a\",\"siblings\":[{{\"value\":\"{value}\"}}]}}\n");
    let dump = format!("{}\n{}{}{{\"keys\":2}}\n", dump_format::header(Manifest::default()), line(1), line(2));
    shell.load(&[], &dump).await.unwrap();
    assert_eq!(stdout(shell.get(&["a"]).await), "2");
}

/// Builds an entry from the value and the expiry time of each sibling.
fn entry(key: &[u8], siblings: &[(&[u8], Option<u64>)]) -> Entry {
    let sibling = |&(value, expires_at): &(&[u8], Option<u64>)| Sibling {
        field: None,
        dot: Dot { actor: ActorId(1), counter: 1 },
        value: Value::new(value.to_vec()).unwrap(),
        written_at: WallTime(7),
        expires_at: expires_at.map(WallTime),
    };
    let result = ReadResult {
        siblings: siblings.iter().map(sibling).collect(),
        context: bytes::Bytes::new(),
        quorum: QuorumReport::default(),
        fields_expire_at: None,
        replica_names: vec![],
    };
    Entry::new(Key::new(key).unwrap(), result)
}

/// Old dumps must stay readable.
#[test]
fn dump_format_is_stable() {
    assert_eq!(dump_format::header(Manifest::default()), "{\"sloop\":\"dump\",\"format\":1}");
    assert_eq!(dump_format::trailer(2, Manifest::default()), "{\"keys\":2}");
    let entry = entry(b"\xff", &[(&[0, 1, 2, 0xff], Some(1_728_000_000_000)), ("zwei Äpfel\n".as_bytes(), None)]);
    let golden = "{\"keyBase64\":\"/w==\",\"siblings\":[{\"valueBase64\":\"AAEC/w==\",\
                  \"expiresAtMillis\":1728000000000},{\"value\":\"zwei Äpfel\\n\"}]}";
    assert_eq!(dump_format::entry(entry.key(), &dump_format::values(&entry)).unwrap(), golden);
    let value = |bytes: &'static [u8], expires_at: Option<u64>| dump_format::SavedValue {
        field: None,
        value: Value::new(bytes).unwrap(),
        expires_at: expires_at.map(WallTime),
    };
    let values = vec![value(&[0, 1, 2, 0xff], Some(1_728_000_000_000)), value("zwei Äpfel\n".as_bytes(), None)];
    let expected = dump_format::Line::Key(Key::new(&b"\xff"[..]).unwrap(), values);
    assert_eq!(dump_format::parse(golden.as_bytes()).unwrap(), expected);
}

#[tokio::test]
async fn closed_pipe_is_not_an_error() {
    struct ClosedPipe;
    impl Write for ClosedPipe {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }
    let shell = populated().await;
    let keys = Keys::from_args(&["keys"], &[]).unwrap();
    assert!(keys.execute(shell.client.clone(), Output::new("test", ClosedPipe)).await.unwrap().error.is_none());
    let dump = Dump::from_args(&["dump"], &[]).unwrap();
    assert!(dump.execute(shell.client.clone(), Output::new("test", ClosedPipe)).await.unwrap().error.is_none());
}

#[test]
fn unreachable_node_reports_address() {
    let get = |words: &[&str]| {
        let WithGlobalArgs { options, command } =
            WithGlobalArgs::<ClientArgs, Get>::from_args(&["get"], words).unwrap();
        command.run(options).unwrap_err()
    };
    let error = get(&["a", "--addr", "127.0.0.1:1", "--deadline", "1s"]);
    assert_eq!(error.code, 5);
    assert!(error.message.starts_with("no node responds at 127.0.0.1:1: "), "{}", error.message);
    assert_eq!(get(&["a", "--deadline", "soon"]).code, 2);
}

#[tokio::test]
async fn revisions_are_printed_and_compared() {
    let shell = Shell::start().await;
    assert_eq!(stdout(shell.get(&["=a", "--revision"]).await), "0");
    let created = stdout(shell.put(&["=a", "ann", "--if-absent", "--wait"]).await);
    assert_eq!(stdout(shell.get(&["=a", "--revision"]).await), created.trim());
    let touched = stdout(shell.touch(&["=a", "--ttl", "1h"]).await);
    let refused = shell.put(&["=a", "bob", "--if-revision", created.trim()]).await.unwrap_err();
    assert_eq!(refused.code, 1);
    assert!(refused.message.ends_with(&format!("revision is {}", touched.trim())), "{refused:?}");
    assert_eq!(stdout(shell.del(&["=a", "--if-revision", touched.trim()]).await), "");
    assert_eq!(shell.put(&["=a", "ann", "--wait"]).await.unwrap_err().code, 2);
    assert_eq!(shell.get(&["a", "--revision"]).await.unwrap_err().code, 2);
}

#[tokio::test]
async fn load_restores_fields_and_exact_counts() {
    let shell = Shell::start().await;
    let patch = async |words| shell.patch(words).await;
    patch("k --set a=x=y --add n=5 --ttl 1h").await;
    patch("k --set n=text --add a=-1").await;
    assert_eq!(stdout(shell.get(&["k"]).await), "a=x=y\na=-1\nn=text\nn=5\n");
    shell.put(&["k", "plain", "--context", "none"]).await.unwrap();
    let dump = shell.dump(&[]).await;
    patch("k --set b=new --remove a --add n=7").await;
    for summary in ["1 written", "0 written"] {
        assert!(shell.load(&[], &dump).await.unwrap().contains(summary));
        assert_eq!(shell.dump(&[]).await.lines().nth(1), dump.lines().nth(1));
    }
    patch("k --add n=1").await;
    assert_eq!(shell.client.get("k").await.unwrap().counters()["n"], 6);
}

#[tokio::test]
async fn patch_renews_and_clears_the_ttl_of_its_key() {
    let shell = Shell::start().await;
    let expiry = async || json(shell.get(&["k", "--json"]).await)["fieldsExpireAtMillis"].as_u64();
    shell.patch("k --set a=1 --add n=1 --ttl 1h").await;
    let first = expiry().await;
    shell.patch("k --ttl 2h").await;
    shell.patch("k --remove n").await;
    assert!(first.is_some() && expiry().await > first);
    assert!(shell.get(&["k", "--verbose"]).await.unwrap().notes[1].starts_with("the fields expire at"));
    let versions = stdout(shell.siblings(&["k"]).await);
    assert!(versions.contains("\tTTL of the key\texpires") && !versions.contains("\tn"), "{versions}");
    shell.patch("k --ttl never").await;
    assert_eq!(expiry().await, None);
    assert!(stdout(shell.siblings(&["k"]).await).contains("\tTTL cleared"));
}

fn dump_of(line: &str) -> String {
    format!("{}\n{line}\n{{\"keys\":1}}\n", dump_format::header(Manifest::default()))
}

#[tokio::test]
async fn load_replaces_the_ttl_of_a_key() {
    let lines = [
        r#"{"key":"k","fieldsExpireAtMillis":4000000000000,"siblings":[{"counter":"n","value":"3"}]}"#,
        r#"{"key":"k","fieldsExpireAtMillis":4000000000000,"siblings":[{"value":"plain"}]}"#,
        concat!(
            r#"{"key":"k","fieldsExpireAtMillis":4000000000001,"siblings":["#,
            r#"{"field":"a","value":"1","expiresAtMillis":4000000000000},{"field":"b","value":"2"}]}"#
        ),
        concat!(
            r#"{"key":"k","siblings":["#,
            r#"{"field":"a","value":"1","expiresAtMillis":4000000000000},{"counter":"n","value":"3"}]}"#
        ),
        r#"{"key":"k","siblings":[{"field":"a","value":"1"}]}"#,
        r#"{"key":"k","siblings":[{"value":"plain"}]}"#,
    ];
    for dump in lines.map(dump_of) {
        for (before, options) in [
            (&[][..], &[][..]),
            (&["k --set a=1 --add n=5 --ttl 1h"], &[]),
            (&["k --add n=5 --ttl 1h", "k --remove n"], &["--keep"]),
        ] {
            let shell = Shell::start().await;
            for words in before {
                shell.patch(words).await;
            }
            for summary in ["1 written", "0 written"] {
                assert!(shell.load(options, &dump).await.unwrap().contains(summary), "{before:?} {dump}");
                assert_eq!(shell.dump(&[]).await, dump, "{before:?}");
            }
        }
    }
}

#[tokio::test]
async fn copy_has_the_same_latest_sibling() {
    let (from, to) = (Shell::start().await, Shell::start().await);
    for (key, value, ttl) in [("a", "1", "2h"), ("a", "2", "1h"), ("b", "2", "1h"), ("b", "1", "2h")] {
        from.put(&[key, value, "--context", "none", "--ttl", ttl]).await.unwrap();
    }
    let dump = from.dump(&[]).await;
    to.load(&[], &dump).await.unwrap();
    for (key, latest) in [("a", b"2"), ("b", b"1")] {
        assert_eq!(to.get(&[key]).await.unwrap().output.0, latest);
    }
    assert_eq!(to.dump(&[]).await, dump);
}

#[tokio::test]
async fn load_that_fails_at_any_request_leaves_a_key_whole() {
    let fields = (0..1_500).map(|i| format!(r#"{{"field":"f{i:04}","value":"x"}},"#)).collect::<String>();
    let siblings = format!(r#"{{"value":"2"}},{{"value":"1"}},{fields}{{"counter":"n","value":"3"}}"#);
    let after = dump_of(&format!(r#"{{"key":"k","fieldsExpireAtMillis":4000000000000,"siblings":[{siblings}]}}"#));
    for requests in 0.. {
        let shell = Shell::start().await;
        shell.patch("k --set a=1 --add n=5").await;
        let before = shell.dump(&[]).await;
        for _ in 0..requests {
            shell.node.inject(Fault::None).await;
        }
        shell.node.inject(Fault::Reject(ServerError::Forbidden { reason: "no".into() })).await;
        let is_loaded = shell.load(&[], &after).await.is_ok();
        // The fault is still waiting if the load has succeeded.
        assert_eq!(shell.client.ping().await.is_err(), is_loaded);
        assert_eq!(&shell.dump(&[]).await, if is_loaded { &after } else { &before }, "after {requests} requests");
        if is_loaded {
            break;
        }
    }
}

#[tokio::test]
async fn load_refuses_an_impossible_line_before_it_touches_the_key() {
    let shell = Shell::start().await;
    for key in ["k", "=k"] {
        shell.put(&[key, "old"]).await.unwrap();
    }
    let before = shell.dump(&[]).await;
    let repeated = |sibling: &str, count| vec![sibling; count].join(",");
    for (key, siblings, reason) in [
        ("k", repeated(r#"{"value":""}"#, 3_201), "3201 siblings, but the limit is 3200"),
        ("k", repeated(r#"{"value":""}"#, 200_000), "at most 3200 siblings and 100000 fields"),
        ("k", repeated(r#"{"field":"f","value":""}"#, 100_001), "100001 fields, but the limit is 100000"),
        ("k", repeated(r#"{"counter":"n","value":"1"}"#, 2), "the counter \"n\" twice"),
        ("k", r#"{"value":"1"},{"counter":"n","value":"1.5"}"#.to_owned(), "not an integer"),
        ("k", r#"{"value":"1","expiresAtMillis":1893456000}"#.to_owned(), "not in seconds"),
        ("k", r#"{"value":"1","expiresAtMillis":0}"#.to_owned(), "never expires"),
        ("k", r#"{"value":"1"},{"value":"2","expiresAtMillis":1893456000000000}"#.to_owned(), "100 years"),
        ("=k", repeated(r#"{"value":"1"}"#, 2), "only one value"),
    ] {
        let error = shell.load(&[], &dump_of(&format!(r#"{{"key":"{key}","siblings":[{siblings}]}}"#))).await;
        assert!(error.as_ref().unwrap_err().contains(reason), "{error:?}");
        assert_eq!(shell.dump(&[]).await, before, "{reason}");
    }
}

#[tokio::test]
async fn load_reads_a_dump_as_editors_save_it() {
    let dump = dump_of(r#"{"key":"ä","siblings":[{"value":"ö"}]}"#);
    let edited = format!("\u{feff}\r\n{}", dump.replace('\n', "\r\n \r\n"));
    for bytes in [edited.clone().into_bytes(), edited.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        let shell = Shell::start().await;
        Load::from_args(&["load"], &[]).unwrap().execute(shell.client.clone(), io::Cursor::new(bytes)).await.unwrap();
        assert_eq!(shell.dump(&[]).await, dump);
    }
}

#[tokio::test]
async fn load_skips_the_fields_of_an_expired_key() {
    let shell = Shell::start().await;
    shell.patch("k --add n=5 --ttl 1h").await;
    let line = r#"{"key":"k","fieldsExpireAtMillis":1000000000000,"siblings":[{"field":"a","value":"1"},"#;
    let line = &format!(r#"{line}{{"counter":"n","value":"3"}}]}}"#);
    assert!(shell.load(&[], &dump_of(line)).await.unwrap().contains("2 values were left out"));
    let entry = shell.client.get("k").await.unwrap();
    assert!(entry.is_absent() && entry.fields_expire_at().is_none());
}

#[tokio::test]
async fn changes_and_load_keep_a_copy() {
    let (from, to) = (Shell::start().await, Shell::start().await);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("saved");
    let saved = path.to_str().unwrap();
    let copy = async || {
        let text = from.changes(&["--cursor-file", saved]).await.unwrap();
        let summary = to.load(&["--save-cursor", saved], &text).await.unwrap();
        assert_eq!(to.dump(&[]).await, from.dump(&[]).await);
        summary
    };
    from.client.put_many(["a", "b", "=c"].map(|key| (key, "1"))).await;
    from.patch("d --set on=y --add n=3 --ttl 1h").await;
    assert_eq!(copy().await, "4 keys: 4 written, 0 unchanged");
    assert_eq!(copy().await, "0 keys: 0 written, 0 unchanged");

    for key in ["a", "=c", "d"] {
        from.client.delete(key).await.unwrap();
    }
    let text = from.changes(&["--cursor-file", saved]).await.unwrap();
    assert!(text.starts_with(r#"{"sloop":"dump","format":2,"manifest":{"route":{"source":""#), "{text}");
    assert!(text.contains("{\"key\":\"d\",\"siblings\":[]}\n"), "{text}");
    assert!(text.lines().nth_back(1).unwrap().starts_with("{\"cursor\":\""), "{text}");
    assert_eq!(copy().await, "3 keys: 3 written, 0 unchanged; 3 were deleted");
    from.put(&["a", "1"]).await.unwrap();
    assert_eq!(copy().await, "1 keys: 1 written, 0 unchanged");

    assert!(from.changes(&["--from-now"]).await.unwrap().ends_with("{\"keys\":0}\n"));
    assert_eq!(from.changes(&["--cursor-file", saved, "--prefix", "a"]).await.unwrap_err().code, 2);
    // The first request asks for the cluster's ID.
    from.node.inject(Fault::None).await;
    from.node.inject(Fault::Reject(ServerError::CursorExpired)).await;
    assert_eq!(from.changes(&["--cursor-file", saved]).await.unwrap_err().code, 1);
}

#[tokio::test]
async fn cursor_file_belongs_to_the_first_copy_that_uses_it() {
    let (from, first, second) = (Shell::start().await, Shell::start().await, Shell::start().await);
    let dir = tempfile::tempdir().unwrap();
    let paths = ["saved", "other"].map(|name| dir.path().join(name));
    let [saved, other] = paths.each_ref().map(|path| path.to_str().unwrap());
    let expect_rejection = async |to: &Shell, words: &[&str], text: &str| {
        let load = Load::from_args(&["load"], words).unwrap();
        let error = load.execute(to.client.clone(), io::Cursor::new(text.to_owned())).await.unwrap_err();
        assert!(error.code == 2 && error.message.contains("for another cluster or --prefix"), "{error:?}");
        assert!(to.client.get("a").await.unwrap().is_absent());
    };
    let text = from.changes(&[]).await.unwrap();
    let cursor = text.lines().rev().find_map(|line| line.strip_prefix("{\"cursor\":\"")?.strip_suffix("\"}")).unwrap();
    fs::write(saved, format!("\u{feff}{cursor}\r\n\r\n")).unwrap();
    first.load(&["--save-cursor", saved], &from.changes(&["--cursor-file", saved]).await.unwrap()).await.unwrap();

    from.put(&["a", "1"]).await.unwrap();
    let text = from.changes(&["--cursor-file", saved]).await.unwrap();
    for words in [&["--save-cursor", saved][..], &["--save-cursor", other], &[]] {
        expect_rejection(&second, words, &text).await;
    }
    expect_rejection(&second, &["--save-cursor", saved], &from.changes(&[]).await.unwrap()).await;
    expect_rejection(&first, &["--save-cursor", saved, "--prefix", "a"], &text).await;
    first.load(&["--save-cursor", saved], &text).await.unwrap();
    assert_eq!(first.dump(&[]).await, from.dump(&[]).await);
}

#[tokio::test]
async fn cursor_file_without_a_cursor_is_rejected() {
    let shell = Shell::start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    for (text, cause) in [("", "is empty"), ("\u{feff} \n", "is empty"), ("one\ntwo\n", "not a cursor file")] {
        fs::write(&file, text).unwrap();
        let error = shell.changes(&["--cursor-file", file.path().to_str().unwrap(), "--from-now"]).await.unwrap_err();
        assert!(error.code == 2 && error.message.contains(cause), "{error:?}");
    }
}

#[tokio::test]
async fn load_refuses_changes_that_do_not_continue_its_cursor() {
    let (from, to) = (Shell::start().await, Shell::start().await);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("saved");
    let saved = path.to_str().unwrap();
    let load = async |text: &str| {
        let load = Load::from_args(&["load"], &["--save-cursor", saved]).unwrap();
        load.execute(to.client.clone(), io::Cursor::new(text.to_owned())).await.map(drop)
    };
    let mut inputs = vec![];
    for key in ["a", "b"] {
        from.put(&[key, "1"]).await.unwrap();
        inputs.push(from.changes(&["--cursor-file", saved]).await.unwrap());
        for _ in 0..2 {
            load(&inputs[inputs.len() - 1]).await.unwrap();
        }
    }
    for text in [inputs.remove(0), from.changes(&[]).await.unwrap(), from.changes(&["--from-now"]).await.unwrap()] {
        assert!(load(&text).await.unwrap_err().message.contains("do not begin at the cursor"));
    }
}

#[tokio::test]
async fn load_saves_a_cursor_only_after_the_keys_before_it() {
    let shell = Shell::start().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("saved");
    let words = ["--save-cursor", path.to_str().unwrap()];
    let truncated = r#"{"sloop":"dump","format":2}
        {"cursor":"first"}
        {"key":"a","siblings":[{"value":"1"}]}
        {"cursor":"second"}
        {"cursor":"th"#;

    shell.node.inject(Fault::None).await;
    shell.node.inject(Fault::Reject(ServerError::Forbidden { reason: "no".into() })).await;
    shell.load(&words, truncated).await.unwrap_err();
    assert_eq!(cursor_file::read(&path).unwrap().cursor, "first");
    shell.load(&words, truncated).await.unwrap_err();
    assert_eq!(cursor_file::read(&path).unwrap().cursor, "second");
    assert_eq!(stdout(shell.get(&["a"]).await), "1");

    let _running = cursor_file::CursorFile::open(&path, String::new(), String::new()).unwrap();
    assert!(shell.load(&words, truncated).await.unwrap_err().contains("another load"));
}

#[tokio::test]
async fn load_writes_keys_and_saves_the_cursor_while_its_input_is_idle() {
    let shell = Shell::start().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("saved");
    let load = Load::from_args(&["load"], &["--save-cursor", path.to_str().unwrap()]).unwrap();
    let (reader, mut writer) = io::pipe().unwrap();
    let lines = r#"{"sloop":"dump","format":2}
        {"cursor":"first"}
        {"key":"a","siblings":[{"value":"1"}]}
        {"cursor":"second"}"#;
    writeln!(writer, "{lines}").unwrap();
    let finish = async move {
        while cursor_file::read(&path).unwrap().cursor != "second" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        writeln!(writer, "{{\"keys\":1}}").unwrap();
    };
    let both = async { tokio::join!(load.execute(shell.client.clone(), reader), finish).0 };
    tokio::time::timeout(Duration::from_secs(60), Box::pin(both)).await.unwrap().unwrap();
    assert_eq!(stdout(shell.get(&["a"]).await), "1");
}
