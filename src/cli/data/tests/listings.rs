//! `sloop keys` and bulk deletes.

use super::*;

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
async fn keys_prints_a_range_with_values() {
    let shell = Shell::start().await;
    shell.put(&["{a}1", "one"]).await.unwrap();
    shell.put(&["{a}2", "two\tlines\n"]).await.unwrap();
    shell.patch("{a}3 --set a=1 --add n=2").await;
    shell.put(&["{a}4", "four"]).await.unwrap();
    let (text, _) = shell.keys(&["--prefix", "{a}", "--end", "{a}4", "--reverse", "--limit", "2", "--values"]).await;
    assert_eq!(text, "{a}3\ta=1\tn=2\n{a}2\ttwo\\tlines\\n\n");
    let (text, _) = shell.keys(&["--prefix", "{a}", "--start", "{a}4", "--values", "--json"]).await;
    assert_eq!(text, stdout(shell.get(&["{a}4", "--json"]).await));
    assert!(shell.keys(&["--prefix", "a", "--reverse"]).await.1.unwrap_err().message.ends_with("and so in order"));
}
