//! Tests that need no node. `src/cli/tests/it/redis_differential.rs` compares the replies with those of Redis.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::{MAX_KEY_BYTES, MAX_PAGE_KEYS, MAX_TTL, MAX_VALUE_BYTES};
use sloop_wire::message::{Expiry, Outcome, QuorumReport, ReadResult, Reply, Request, ServerError, Sibling};
use sloop_wire::types::{Key, Value, WallTime};

use crate::reply::put_bulk;
use crate::{Client, Command, CommandId, Database, Error, Format, Parsed, Parser, Protocol, credentials, put_array};

const NOW: WallTime = WallTime(1_800_000_000_000);

/// Encodes a command whose arguments are separated by single spaces.
fn encode(line: &str) -> BytesMut {
    let mut out = BytesMut::new();
    put_array(&mut out, line.split(' ').count());
    for arg in line.split(' ') {
        put_bulk(&mut out, arg);
    }
    out
}

fn args(input: &[u8]) -> crate::Args<'_> {
    match Parser::default().parse(input, usize::MAX).unwrap() {
        Parsed::Complete { args, bytes } if bytes == input.len() => args,
        other => panic!("{other:?}"),
    }
}

fn run(client: &mut Client, line: &str) -> Result<Command, Error> {
    let input = encode(line);
    client.command(CommandId::of(&args(&input)), args(&input), NOW)
}

fn written(put: impl FnOnce(&mut BytesMut)) -> String {
    let mut out = BytesMut::new();
    put(&mut out);
    String::from_utf8(out.to_vec()).unwrap()
}

fn reply(client: &mut Client, line: &str) -> String {
    written(|out| match run(client, line) {
        Ok(Command::Reply(reply)) => out.extend_from_slice(&reply),
        Ok(Command::Info) => crate::ServerStats::default().put_info(out, args(&encode(line))),
        Ok(other) => panic!("{line}: {other:?}"),
        Err(error) => error.put(out),
    })
}

fn request(line: &str) -> Request {
    match run(&mut Client::new(1), line) {
        Ok(Command::Key(request, _)) => request,
        other => panic!("{line}: {other:?}"),
    }
}

fn found(value: Option<Bytes>) -> Outcome {
    let siblings = value.map(|value| Sibling { value: Value::new(value).unwrap(), ..Sibling::default() });
    Ok(Reply::Read(ReadResult {
        siblings: siblings.into_iter().collect(),
        context: Bytes::new(),
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: Vec::new(),
    }))
}

#[test]
fn commands_may_arrive_byte_by_byte() {
    let input = encode("SET  a\r\n$1\r\nb");
    let mut parser = Parser::default();
    for len in 0..input.len() {
        let parsed = parser.parse(&input[..len], input.len()).unwrap();
        assert!(matches!(parsed, Parsed::Incomplete { missing } if missing > 0 && len + missing <= input.len()));
    }
    let Parsed::Complete { args, bytes } = parser.parse(&input, input.len()).unwrap() else { panic!("incomplete") };
    assert_eq!((args.collect::<Vec<_>>(), bytes), (vec![&b"SET"[..], b"", b"a\r\n$1\r\nb"], input.len()));
}

#[test]
fn parser_does_not_check_arguments_twice() {
    let mut parser = Parser::default();
    assert!(matches!(parser.parse(b"*3\r\n$1\r\na\r\n", 100), Ok(Parsed::Incomplete { missing: 1 })));
    assert!(matches!(parser.parse(b"*3\r\n???????$20\r\n", 100), Ok(Parsed::Incomplete { missing: 22 })));
}

#[test]
fn malformed_or_oversized_input_fails_early() {
    for input in [
        "*-1\r\n",
        "*\r\n",
        "*01\r\n",
        "*1\rx",
        "*1234567890",
        "*17\r\n",
        "*1\r\n*",
        "*1\r\n$-1",
        "*1\r\n$90\r\n",
        "*1\r\n$1\r\nabc",
        "POST / HTTP/1.1",
    ] {
        let error = Parser::default().parse(input.as_bytes(), 100).unwrap_err();
        assert!(error.to_string().starts_with("ERR Protocol error: "), "{input:?}");
    }
}

#[test]
fn new_connections_accept_inline_ping_and_quit() {
    assert_eq!(CommandId::of(&args(b"ping\n")).name(), "ping");
    assert_eq!(CommandId::of(&args(b"QUIT\r\n")), CommandId::QUIT);
    assert_eq!((args(b"\r\n").len(), args(b"*0\r\n").len()), (0, 0));
}

#[test]
fn other_inline_commands_must_follow_an_array() {
    let mut parser = Parser::default();
    assert!(parser.parse(b"TIME\r\n", 100).is_err());
    parser.parse(&encode("SELECT 1"), 100).unwrap();
    let Ok(Parsed::Complete { args, bytes: 14 }) = parser.parse(b" MGET  $1 b \r\nPING", 100) else {
        panic!("no line")
    };
    assert_eq!(args.clone().collect::<Vec<_>>(), [&b"MGET"[..], b"$1", b"b"]);
    let Ok(Command::MultiKey(requests, _)) = Client::new(1).command(CommandId::of(&args), args, NOW) else {
        panic!("MGET")
    };
    assert_eq!(requests.map(|get| get.key().unwrap().to_string()).collect::<String>(), r#""=db0/$1""=db0/b""#);
    for line in ["$1\r\n", "POST / HTTP/1.1\r\n", "SET k \"a b\"\r\n", &"x".repeat(1_024)] {
        assert!(parser.parse(line.as_bytes(), 2_000).is_err(), "{line}");
    }
}

#[test]
fn ids_match_their_names() {
    for id in CommandId::all() {
        assert_eq!(CommandId::of(&args(&encode(&id.name().to_uppercase().replace('|', " ")))), id);
    }
    let ids =
        [CommandId::AUTH, CommandId::HELLO, CommandId::MULTI, CommandId::EXEC, CommandId::DISCARD, CommandId::WATCH];
    assert_eq!(ids.map(CommandId::name), ["auth", "hello", "multi", "exec", "discard", "watch"]);
    assert_eq!(CommandId::of(&args(&encode("client|id x"))), CommandId::UNKNOWN);
}

#[test]
fn unsupported_commands_fail_in_one_line() {
    let client = &mut Client::new(1);
    assert_eq!(reply(client, "fcall x 0"), "-UNSUPPORTED sloop lacks the command 'fcall': see docs/redis.md\r\n");
    assert_eq!(reply(client, "PFADD k secret"), "-UNSUPPORTED sloop lacks the command 'PFADD': see docs/redis.md\r\n");
    for (line, name) in [("DELEX k secret", "DELEX"), ("CONFIG SET a b", "CONFIG SET"), ("x\r\n+OK", "x  +OK")] {
        let expected = format!("-ERR unknown command '{name}': sloop supports only the commands in docs/redis.md\r\n");
        assert_eq!(reply(client, line), expected);
    }
}

#[test]
fn hello_changes_nothing_unless_it_succeeds() {
    let client = &mut Client::new(7);
    assert_eq!(reply(client, "HELLO 4"), "-NOPROTO unsupported protocol version\r\n");
    assert_eq!(reply(client, "HELLO 3 SETNAME web AUTH x"), "-ERR Syntax error in HELLO option 'AUTH'\r\n");
    assert_eq!(reply(client, "CLIENT GETNAME"), "$-1\r\n");
    assert_eq!(
        reply(client, "HELLO 3 SETNAME web").replace("\r\n", " "),
        "%7 $6 server $5 sloop $7 version $5 7.2.0 $5 proto :3 $2 id :7 $4 mode $10 standalone $4 role $6 master \
         $7 modules *0 "
    );
    assert_eq!(reply(client, "CLIENT GETNAME"), "$3\r\nweb\r\n");
    assert_eq!(reply(client, "CONFIG GET save"), "%0\r\n");
}

#[test]
fn connection_setup_of_libraries_succeeds() {
    let client = &mut Client::new(1);
    for line in ["CLIENT SETINFO LIB-NAME go-redis(,go1.24)", "AUTH token", "SELECT 15", "FUNCTION FLUSH"] {
        assert_eq!(reply(client, line), "+OK\r\n");
    }
    assert!(reply(client, "INFO").contains("\r\nloading:0\r\n"));
    assert_eq!(reply(client, "INFO REPLICATION"), "$28\r\n# Replication\r\nrole:master\r\n\r\n");
}

#[test]
fn auth_and_hello_carry_credentials() {
    for (line, expected) in [
        ("AUTH t", Some((&b"default"[..], &b"t"[..]))),
        ("auth web t", Some((b"web", b"t"))),
        ("HELLO 3 auth web t", Some((b"web", b"t"))),
        ("HELLO 3 SETNAME auth", None),
        ("ECHO t", None),
    ] {
        let input = encode(line);
        let found = credentials(CommandId::of(&args(&input)), args(&input)).unwrap();
        assert_eq!(found.map(|found| (found.user, found.password)), expected, "{line}");
    }
}

#[test]
fn keys_have_the_prefix_of_their_database() {
    assert_eq!(request("GET ").key().unwrap().as_bytes(), b"=db0/");
    let longest = "k".repeat(MAX_KEY_BYTES - 5);
    assert_eq!(request(&format!("GET {longest}")).key().unwrap().as_bytes(), format!("=db0/{longest}").as_bytes());
    assert!(reply(&mut Client::new(1), &format!("MSET a 1 {longest}k 2")).starts_with("-UNSUPPORTED the key has "));
}

#[test]
fn distant_expiry_is_capped() {
    for line in ["SET k v EX 9000000000000", "PEXPIREAT k 9223372036854775807"] {
        let expires_at = request(line).options().expiry.unwrap().resolve(NOW).unwrap();
        assert!((NOW.0 + MAX_TTL.as_millis() as u64) - expires_at.0 <= 3_600_000, "{line}");
    }
    assert_eq!(request("PSETEX k 1 v").options().expiry, Some(Expiry::After(1)));
}

#[test]
fn server_errors_say_whether_to_retry() {
    let code = |format: Format, error| {
        let reply = written(|out| format.put(out, Protocol::Resp2, &Err(error), NOW));
        reply.split(' ').next().unwrap().to_owned()
    };
    assert_eq!(code(Format::Value, ServerError::QuorumNotMet { needed: 2, got: 1 }), "-TRYAGAIN");
    assert_eq!(code(Format::Sum, ServerError::QuorumNotMet { needed: 2, got: 1 }), "-UNCERTAIN");
    assert_eq!(code(Format::Ok, ServerError::DiskFull), "-TRYAGAIN");
    assert_eq!(code(Format::Ok, ServerError::Forbidden { reason: String::new() }), "-NOPERM");
    assert_eq!(code(Format::Ok, ServerError::OperationReused), "-UNSUPPORTED");
    assert_eq!(code(Format::Value, ServerError::ReplyTooLarge { bytes: 2, max: 1 }), "-UNSUPPORTED");
}

fn gathered(line: &str, outcomes: Vec<Outcome>) -> String {
    let Ok(Command::MultiKey(requests, mut gather)) = run(&mut Client::new(1), line) else { panic!("{line}") };
    assert_eq!((requests.len(), requests.count()), (outcomes.len(), outcomes.len()));
    for (i, outcome) in outcomes.into_iter().enumerate().rev() {
        gather.add(i, outcome);
    }
    written(|out| gather.put(out, Protocol::Resp3))
}

#[test]
fn results_are_gathered_in_any_order() {
    let outcomes = vec![found(Some("1".into())), found(None), found(Some("".into()))];
    assert_eq!(gathered("MGET a b c", outcomes.clone()), "*3\r\n$1\r\n1\r\n_\r\n$0\r\n\r\n");
    assert_eq!(gathered("EXISTS a b c", outcomes), ":2\r\n");
}

#[test]
fn one_failure_fails_the_whole_command() {
    assert!(gathered("MGET a b", vec![found(None), Err(ServerError::overloaded(None))]).starts_with("-TRYAGAIN "));
    assert!(gathered("MSET a 1 b 2", vec![Err(ServerError::DiskFull); 2]).starts_with("-UNCERTAIN "));
    let large = found(Some(vec![0; MAX_VALUE_BYTES].into()));
    assert!(gathered("MGET a a a a a a a", vec![large; 7]).starts_with("-UNSUPPORTED the reply would be larger "));
}

#[test]
fn globs_match_as_in_redis() {
    let many = "a".repeat(200);
    let hostile = "a*".repeat(100) + "b";
    for (glob, name, prefix, is_match) in [
        ("*", "", "", true),
        ("a?c*", "abc", "a", true),
        ("a*b*c", "abbcbc", "a", true),
        ("a*b", "abc", "a", false),
        (r"a\*[x-z]", "a*y", "a*", true),
        (r"a\*", "ab", "a*", false),
        ("[z-x][^a]", "yb", "", true),
        ("[^a]", "a", "", false),
        (r"[\]]", "]", "", true),
        ("[ab", "b", "", true),
        (r"a\", r"a\", r"a\", true),
        (&hostile, &many, "a", false),
        (&hostile, &(many.clone() + "b"), "a", true),
        (&"?".repeat(64), &many[..64], "", true),
        (&"?".repeat(64), &many[..65], "", false),
    ] {
        let pattern = Database::default().pattern(glob.as_bytes()).unwrap();
        assert_eq!(pattern.matches(&Key::new(format!("=db0/{name}")).unwrap()), is_match, "{glob}");
        assert_eq!(pattern.prefix(), format!("=db0/{prefix}"), "{glob}");
    }
    assert!(!Database::default().all_keys().matches(&Key::new("=db1/k").unwrap()));
}

/// A matcher that backtracks needs more than a billion steps for this page.
#[test]
fn hostile_globs_match_a_page_quickly() {
    let key = Key::new(format!("=db0/{}", "a".repeat(1_000))).unwrap();
    for glob in [format!("*[{}]", "b".repeat(2_070)), format!("*{}b", "a".repeat(500))] {
        let pattern = Database::default().pattern(glob.as_bytes()).unwrap();
        assert!((0..MAX_PAGE_KEYS).all(|_| !pattern.matches(&key)));
    }
}

#[test]
fn databases_hold_linearizable_keys() {
    let client = &mut Client::new(1);
    for (select, expected) in [("SELECT 0", "=db0/=k"), ("SELECT 15", "=db15/=k")] {
        assert_eq!(reply(client, select), "+OK\r\n");
        let Ok(Command::Key(request, _)) = run(client, "GET =k") else { panic!("not a request") };
        assert_eq!(request.key(), Some(&Key::new(expected).unwrap()));
        let Ok(Command::Flush(patterns)) = run(client, "FLUSHALL") else { panic!("not a flush") };
        assert_eq!((patterns.len(), patterns[0].prefix()), (16, "=db0/".into()));
    }
    for line in ["SELECT 16", "SELECT -1", "SELECT 100"] {
        assert_eq!(reply(client, line), "-ERR DB index is out of range\r\n");
    }
}
