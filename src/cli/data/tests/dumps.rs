//! `sloop dump` and `sloop load`.

use super::*;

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

fn dump_of(line: &str) -> String {
    format!("{}\n{line}\n{{\"keys\":1}}\n", dump_format::header(Manifest::default()))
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
        count_steps: Vec::new(),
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

#[tokio::test]
async fn load_restores_fields_and_exact_counts() {
    let shell = Shell::start().await;
    let patch = async |words| shell.patch(words).await;
    patch("k --add a=-1 --add n=5 --ttl 1h").await;
    patch("k --set a=x=y --set n=text").await;
    let shown = shell.get(&["k"]).await.unwrap();
    assert_eq!(shown.output.0, b"a=x=y\na=-1\nn=text\nn=5\n");
    assert_eq!(shown.notes, ["counters: a=-1, n=5"]);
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
async fn copy_has_each_count_of_a_counter_whose_adds_expire_apart() {
    let (source, copy) = (Shell::start().await, Shell::start().await);
    source.patch("k --add n=100 --ttl 1h").await;
    let read = source.client.get("k").await.unwrap();
    source.patch("k --add n=1").await;
    source.client.delete("k").context(&read).await.unwrap();
    source.patch("k --add n=20").await;
    let end = read.reply().fields_expire_at.unwrap().0;
    let counts = format!(r#"{{"counter":"n","value":"20"}},{{"counter":"n","value":"21","expiresAtMillis":{end}}}"#);
    let line = format!(r#"{{"key":"k","siblings":[{counts}]}}"#);
    let dump = source.dump(&[]).await;
    assert_eq!(dump.lines().nth(1), Some(&*line));
    for summary in ["1 written", "0 written"] {
        assert!(copy.load(&[], &dump).await.unwrap().contains(summary));
        assert_eq!(copy.dump(&[]).await.lines().nth(1), Some(&*line));
    }
    assert_eq!(copy.client.get("k").await.unwrap().counters()["n"], 21);
    copy.load(&[], &dump.replace(&end.to_string(), "1600000000000")).await.unwrap();
    assert_eq!(copy.client.get("k").await.unwrap().counters()["n"], 20);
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
