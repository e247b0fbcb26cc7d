//! `sloop changes`, and the copies that `sloop load` keeps with it.

use super::*;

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
