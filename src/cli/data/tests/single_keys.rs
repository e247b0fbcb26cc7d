//! The commands that read or write one key.

use super::*;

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

#[tokio::test]
async fn conditional_patch_prints_counts_or_what_it_has_found() {
    let shell = Shell::start().await;
    shell.patch("=item --set left=2 --set name=hat").await;
    let buy = async |more: &[&str]| {
        let words = [&["=item", "--if", r#"{"left": {">=": 1}}"#, "--add", "left=-1"], more].concat();
        Patch::from_args(&["patch"], &words).unwrap().execute(shell.client.clone()).await
    };
    assert_eq!(buy(&[]).await.unwrap().notes, ["counts: left=1"]);
    assert_eq!(json(buy(&["--json", "--replace"]).await)["fields"]["left"], "0");
    let error = buy(&[]).await.unwrap_err();
    assert!(error.code == 1 && error.message.contains("the key has left=0"), "{error:?}");
    assert_eq!(stdout(shell.get(&["=item"]).await), "left=0\n");
}
