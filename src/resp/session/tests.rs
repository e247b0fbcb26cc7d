//! Tests of a session without a socket.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_wire::message::{EditResult, Outcome, Precondition, Reply, Request, ServerError, WriteResult};

use super::fixtures::{START, context, found, read};
use super::{Attempt, Context, MAX_HELD_BYTES, Next, Session};
use crate::reply::put_bulks;

fn session() -> Session {
    Session::new(1, 0)
}

/// Completes the only request that can start, and returns it with the replies.
fn complete(session: &mut Session, outcome: Outcome) -> (Request, String) {
    let Attempt { position, request, .. } = session.start(START, 0).unwrap();
    let mut out = BytesMut::new();
    session.on_outcome(context(), &mut out, position, outcome, false);
    assert!(session.is_idle());
    (request, String::from_utf8(out.to_vec()).unwrap())
}

/// Advances the session as far as it goes without outcomes. Returns its replies, and why it has stopped.
fn run(session: &mut Session, commands: &[&str], is_throttled: bool) -> (String, Next) {
    let cx = Context { is_throttled, ..context() };
    let (mut input, mut out) = (BytesMut::new(), BytesMut::new());
    for command in commands {
        put_bulks(&mut input, command.split(' '));
    }
    loop {
        match session.advance(cx, &mut input, &mut out) {
            Next::Continue => {}
            next => return (String::from_utf8(out.to_vec()).unwrap(), next),
        }
    }
}

#[test]
fn lists_and_sets_are_rejected_during_an_upgrade() {
    let (mut session, cx) = (session(), Context { has_lists: false, ..context() });
    let (mut input, mut out) = (BytesMut::new(), BytesMut::new());
    for command in ["RPUSH app:a x", "MULTI", "SCARD app:a", "EXEC"] {
        put_bulks(&mut input, command.split(' '));
    }
    while session.advance(cx, &mut input, &mut out) == Next::Continue {}
    let replies = String::from_utf8_lossy(&out);
    assert!(replies.matches("-UNSUPPORTED lists, sets").count() == 2 && replies.contains("-EXECABORT"), "{replies}");
}

#[test]
fn large_multi_is_aborted_after_timeout() {
    let mut session = session();
    run(&mut session, &["MULTI", &format!("SET app:a {}", "v".repeat(5_000))], false);
    assert!(!session.sweep(START + Duration::from_secs(29)) && session.queued_bytes() > 5_000);
    assert!(session.sweep(START + Duration::from_secs(31)) && session.queued_bytes() == 0);
    assert!(
        run(&mut session, &["EXEC"], false).0.starts_with("-EXECABORT Transaction discarded because of: UNSUPPORTED")
    );
}

#[test]
fn transaction_does_not_run_after_a_watch_without_a_majority() {
    let mut session = session();
    run(&mut session, &["WATCH app:a"], false);
    let (_, reply) = complete(&mut session, Err(ServerError::QuorumNotMet { needed: 2, got: 1 }));
    assert!(reply.starts_with("-TRYAGAIN "), "{reply}");
    let (replies, _) = run(&mut session, &["WATCH app:a", "MULTI", "DEL app:a", "EXEC"], false);
    assert!(replies.contains("-EXECABORT ") && session.is_idle(), "{replies}");
}

#[test]
fn failure_of_a_watched_exec_is_neither_null_nor_an_array() {
    for (command, error, code) in [
        ("INCR app:a", ServerError::QuorumNotMet { needed: 2, got: 1 }, "-UNCERTAIN "),
        ("INCR app:a", ServerError::ResultLost, "-UNCERTAIN "),
        ("INCR app:a", ServerError::NoMajority { needed: 2, got: 1 }, "-EXECABORT "),
        ("GET app:a", ServerError::QuorumNotMet { needed: 2, got: 1 }, "-EXECABORT "),
    ] {
        let (mut session, mut out) = (session(), BytesMut::new());
        run(&mut session, &["WATCH app:a"], false);
        complete(&mut session, edited());
        run(&mut session, &["MULTI", command, "EXEC"], false);
        let Attempt { position, .. } = session.start(START, 0).unwrap();
        session.on_outcome(context(), &mut out, position, Err(error), false);
        assert!(out.starts_with(code.as_bytes()), "{command}: {out:?}");
        assert!(run(&mut session, &["PING"], false).0 == "+PONG\r\n" && session.is_idle());
    }
}

#[test]
fn exec_with_arguments_ends_the_transaction() {
    let aborted = "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command\r\n";
    let mut session = session();
    let (replies, _) = run(&mut session, &["MULTI", "SET app:a 1", "EXEC NX b", "PING", "EXEC"], false);
    assert_eq!(replies, format!("+OK\r\n+QUEUED\r\n{aborted}+PONG\r\n-ERR EXEC without MULTI\r\n"));

    // Without a MULTI, it still ends a WATCH.
    run(&mut session, &["WATCH app:a"], false);
    complete(&mut session, edited());
    let (replies, _) = run(&mut session, &["EXEC NX", "MULTI", "GET app:b", "DISCARD"], false);
    assert_eq!(replies, format!("{aborted}+OK\r\n+QUEUED\r\n+OK\r\n"));
}

#[test]
fn third_wrong_password_closes_the_connection() {
    let (replies, next) = run(&mut session(), &["AUTH a", "AUTH app", "AUTH b", "AUTH c", "AUTH d"], false);
    assert!(matches!(next, Next::Close) && replies.matches("-WRONGPASS").count() == 3, "{replies}");

    let mut session = session();
    let (replies, _) = run(&mut session, &["MULTI", "AUTH a", "AUTH b", "AUTH c", "AUTH d", "EXEC"], false);
    assert!(session.is_idle() && replies.matches("-WRONGPASS").count() == 3, "{replies}");
}

#[test]
fn forbidden_key_fails_the_whole_command() {
    let mut session = session();
    let (replies, _) = run(&mut session, &["MSET app:a 1 other 2", "DEL other app:a"], false);
    assert!(replies.matches("-NOPERM").count() == 2 && session.start(START, 0).is_none(), "{replies}");
}

#[test]
fn exec_sends_one_request_for_each_key() {
    let mut session = session();
    run(&mut session, &["MULTI", "GET app:a", "MSET app:b 1 app:a 2", "PING", "DEL app:a app:c", "EXEC"], false);
    let sizes = std::iter::from_fn(|| session.start(START, 0)).map(|attempt| attempt.request.parts().len());
    assert_eq!(sizes.collect::<Vec<_>>(), [3, 1, 1]);
    assert!(!session.has_waiting());
}

#[test]
fn reads_of_one_key_share_a_get() {
    let mut session = session();
    run(&mut session, &["MULTI", "TTL app:a", "MGET app:a app:a", "EXEC"], false);
    let (request, replies) = complete(&mut session, read(Vec::new()));
    assert!(matches!(request, Request::Get(_)));
    assert_eq!(replies, "*2\r\n:-2\r\n*2\r\n$-1\r\n$-1\r\n");
}

#[test]
fn exec_fails_as_a_whole_if_its_key_does() {
    for (error, expected) in [
        (ServerError::ResultLost, "-UNCERTAIN "),
        (ServerError::DiskFull, "-EXECABORT Transaction discarded because of: TRYAGAIN "),
        (ServerError::NoMajority { needed: 2, got: 1 }, "-EXECABORT Transaction discarded because of: TRYAGAIN "),
    ] {
        let mut session = session();
        let (early, _) = run(&mut session, &["MULTI", "GET app:a", "MGET app:a app:a", "INCR app:a", "EXEC"], false);
        let (_, reply) = complete(&mut session, Err(error));
        assert!(early.ends_with("+QUEUED\r\n") && reply.starts_with(expected) && reply.lines().count() == 1, "{reply}");
    }
}

#[test]
fn exec_that_fails_after_a_part_of_its_reply_closes_the_connection() {
    let mut session = session();
    let echo = format!("ECHO {}", "v".repeat(2 * MAX_HELD_BYTES));
    let (held, _) = run(&mut session, &["MULTI", &echo, "INCR app:a", "EXEC", "PING"], false);
    assert!(held.ends_with("+QUEUED\r\n") && session.queued_bytes() > MAX_HELD_BYTES);
    assert!(run(&mut session, &[], true).0.starts_with("*2\r\n$") && session.queued_bytes() == 0);
    assert_eq!(complete(&mut session, Err(ServerError::DiskFull)).1, "");
    assert!(session.must_close() && matches!(run(&mut session, &[], true).1, Next::Close));
}

#[test]
fn exec_that_cannot_be_atomic_runs_nothing() {
    for (first, second, reason) in [
        ("RENAME app:a app:k", "DEL app:k", "only command"),
        ("SET app:a 1", "RENAME app:a app:k", "only command"),
        ("RENAME app:a app:k", "RENAME app:k app:b", "only command"),
        ("SET app:a 1", "FLUSHDB", "only command"),
        ("FLUSHALL", "SET app:a 1", "only command"),
        ("DEL app:a", "KEYS app:*", "only command"),
        ("SCAN 0", "DBSIZE", "only command"),
        ("SET app:a 1", "GET other", "NOPERM"),
    ] {
        let mut session = session();
        let (replies, _) = run(&mut session, &["MULTI", first, second, "EXEC"], false);
        let is_aborted = replies.contains("-EXECABORT ") && replies.contains(reason);
        assert!(is_aborted && session.is_idle(), "{first}, {second}: {replies}");
    }
}

/// Runs commands that end in a RENAME, whose writes get these outcomes. Returns the replies.
fn rename(commands: &[&str], writes: Vec<Outcome>) -> String {
    let mut session = session();
    let (mut replies, _) = run(&mut session, commands, false);
    for outcome in std::iter::once(found(0)).chain(writes) {
        let Attempt { position, .. } = session.start(START, 0).unwrap();
        session.on_outcome(context(), &mut BytesMut::new(), position, outcome, false);
        replies += &run(&mut session, &[], false).0;
    }
    assert!(session.is_idle(), "the RENAME continues with {:?}", session.start(START, 0));
    replies
}

fn edited() -> Outcome {
    Ok(Reply::Edit(EditResult::default()))
}

#[test]
fn rename_copies_a_changing_source_once() {
    let changed = ServerError::PreconditionFailed { precondition: Precondition::Unchanged, context: Bytes::new() };
    let reply = rename(&["RENAME app:s app:t"], vec![edited(), Err(changed)]);
    assert!(reply.starts_with("-UNCERTAIN the target was written, but "), "{reply}");
}

#[test]
fn rename_says_whether_it_may_have_written() {
    for (error, code) in [(ServerError::DiskFull, "-TRYAGAIN "), (ServerError::ResultLost, "-UNCERTAIN ")] {
        let reply = rename(&["RENAME app:s app:t"], vec![Err(error)]);
        assert!(reply.starts_with(code), "{reply}");
    }
}

#[test]
fn exec_runs_a_rename_on_its_own() {
    let deleted = Ok(Reply::Write(WriteResult::default()));
    let replies = rename(&["MULTI", "SELECT 0", "RENAME app:s app:t", "EXEC"], vec![edited(), deleted]);
    assert!(replies.ends_with("*2\r\n+OK\r\n+OK\r\n"), "{replies}");
}

#[test]
fn waiting_commands_are_charged_and_throttled() {
    let set = format!("SET app:a {}", "v".repeat(60_000));
    for (is_throttled, bytes) in [(false, 590_000..610_000), (true, 50_000..70_000)] {
        let mut session = session();
        run(&mut session, &[set.as_str(); 10], is_throttled);
        assert!(bytes.contains(&session.queued_bytes()), "{}", session.queued_bytes());
    }
}

#[test]
fn only_a_pipeline_without_other_writes_is_told_to_try_again() {
    let mut session = session();
    for (commands, expected) in [
        (&["INCR app:up", "GET app:down"][..], "-UNCERTAIN"),
        (&["GET app:down"], "-TRYAGAIN"),
        (&["GET app:down", "INCR app:up"], "-UNCERTAIN"),
        (&["INCR app:down"], "-TRYAGAIN"),
        (&["INCR app:down", "INCR app:up"], "-UNCERTAIN"),
        (&["MGET app:down", "INCR app:up"], "-UNCERTAIN"),
        (&["GET app:down", "GET app:down"], "-TRYAGAIN"),
    ] {
        run(&mut session, commands, false);
        let mut out = BytesMut::new();
        while let Some(Attempt { position, request, .. }) = session.start(START, 0) {
            let is_up = request.key().unwrap().as_bytes().ends_with(b"up");
            let outcome = if is_up { edited() } else { Err(ServerError::NoMajority { needed: 2, got: 1 }) };
            session.on_outcome(context(), &mut out, position, outcome, false);
        }
        let replies = String::from_utf8(out.to_vec()).unwrap();
        let mut errors: Vec<&str> = replies.split_whitespace().filter(|word| word.starts_with('-')).collect();
        errors.dedup();
        assert!(errors == [expected] && session.is_idle(), "{commands:?}: {replies}");
    }
}

/// Gives the next request an outcome. Returns its number of parts, and the replies.
fn respond(session: &mut Session, outcome: Outcome) -> (usize, String) {
    let Attempt { position, request, .. } = session.start(START, 0).unwrap();
    let mut out = BytesMut::new();
    session.on_outcome(context(), &mut out, position, outcome, false);
    (request.parts().len(), String::from_utf8(out.to_vec()).unwrap())
}

#[test]
fn rest_of_a_pipeline_is_sent_again() {
    let mut session = session();
    run(&mut session, &["DEL app:a"; 10], false);
    let done = |count| Ok(Reply::Group(vec![edited(); count]));
    assert_eq!(respond(&mut session, done(2)), (10, ":0\r\n".repeat(2)));
    assert_eq!(respond(&mut session, done(4)), (4, ":0\r\n".repeat(4)));
    assert_eq!(respond(&mut session, done(4)), (4, ":0\r\n".repeat(4)));
    assert!(session.is_idle());
}

#[test]
fn outage_fails_a_pipeline_without_a_retry() {
    for (error, code) in [
        (ServerError::NoMajority { needed: 2, got: 1 }, "-TRYAGAIN "),
        (ServerError::QuorumNotMet { needed: 2, got: 1 }, "-UNCERTAIN "),
    ] {
        let mut session = session();
        run(&mut session, &["INCR app:a", "HLEN app:a", "GET app:a", "DEL app:a"], false);
        let (_, replies) = complete(&mut session, Err(error));
        assert_eq!(replies.matches(code).count(), 4, "{replies}");
    }
}

#[test]
fn rejected_pipeline_is_split() {
    let mut session = session();
    run(&mut session, &["SET app:a 1", "DEL app:a"], false);
    assert_eq!(respond(&mut session, Err(ServerError::DiskFull)), (2, String::new()));
    assert!(respond(&mut session, Err(ServerError::DiskFull)).1.starts_with("-UNCERTAIN the command failed"));
    assert_eq!(respond(&mut session, edited()), (1, ":0\r\n".to_owned()));
}

#[test]
fn reads_share_a_get_while_there_is_memory() {
    let mut session = session();
    run(&mut session, &["STRLEN app:a", "EXISTS app:a", "TYPE app:a", "DEL app:a"], false);
    assert_eq!(respond(&mut session, found(600_000)), (1, ":600000\r\n:1\r\n".to_owned()));
    assert_eq!(respond(&mut session, found(1)), (1, "+string\r\n".to_owned()));
}

/// Answers all `commands` with a value of `bytes`, the last one first. Returns the replies until the first reread.
fn replies_in_reverse(commands: &[&str], bytes: usize) -> (Session, String) {
    let (mut session, mut out) = (session(), BytesMut::new());
    run(&mut session, commands, false);
    let attempts = Vec::from_iter(std::iter::from_fn(|| session.start(START, 0)));
    for Attempt { position, .. } in attempts.into_iter().rev() {
        let outcome = session.keep_part(context(), position, found(bytes));
        session.on_outcome(context(), &mut out, position, outcome, false);
    }
    (session, String::from_utf8(out.to_vec()).unwrap())
}

#[test]
fn part_of_a_large_value_is_read_once() {
    let commands = ["EXISTS app:a", "STRLEN app:b", "GETRANGE app:c 1 2", "TTL app:d", "TYPE app:e", "HLEN app:f"];
    let (session, replies) = replies_in_reverse(&commands, 3_000_000);
    assert!(replies.starts_with(":1\r\n:3000000\r\n$2\r\n\0\0\r\n:-1\r\n+string\r\n-WRONGTYPE "), "{replies}");
    assert!(session.is_idle() && session.queued_bytes() == 0);
}

#[test]
fn large_part_out_of_turn_is_reread() {
    let (mut session, replies) = replies_in_reverse(&["EXISTS app:a", "GETRANGE app:b 1 -1"], 3_000_000);
    assert_eq!(replies, ":1\r\n");
    let (position, mut out) = (session.start(START + Duration::from_secs(1), 0).unwrap().position, BytesMut::new());
    session.on_outcome(context(), &mut out, position, found(3), false);
    assert_eq!(&out[..], b"$2\r\n\0\0\r\n");
}

#[test]
fn get_may_omit_the_value_if_it_serves_only_exists_and_ttl() {
    let omissions = |commands: &[&str]| {
        let mut session = session();
        run(&mut session, commands, false);
        Vec::from_iter(std::iter::from_fn(|| session.start(START, 0)).map(|it| it.request.options().may_omit_values))
    };
    assert_eq!(omissions(&["EXISTS app:a app:b", "PTTL app:c", "TYPE app:d"]), [true, true, true, false]);
    assert_eq!(omissions(&["EXISTS app:a", "TTL app:a"]), [true]);
    assert_eq!(omissions(&["EXISTS app:a", "GET app:a"]), [false]);
    assert_eq!(omissions(&["MULTI", "TTL app:a", "GET app:a", "EXEC"]), [false]);
}

#[test]
fn reads_that_share_a_get_keep_its_value() {
    let (_, replies) = replies_in_reverse(&["EXISTS app:a", "STRLEN app:a"], 100_000);
    assert_eq!(replies, ":1\r\n:100000\r\n");
}
