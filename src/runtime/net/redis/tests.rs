//! Tests of a session without a socket.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use metrics::{Counter, NoopRecorder};
use sloop_wire::types::{CoreId, Instant, WallTime};

use super::{Context, Next, Session};
use crate::fixtures::{grant, redis_commands, ring};
use crate::metrics::worker::WorkerMetrics;
use crate::net::auth::{Authenticator, TokenHash};

const START: Instant = Instant(0);

fn authenticator() -> Authenticator {
    Authenticator::new([grant("app", "read,write", &["=db0/app:"])], None, |_| Counter::noop())
}

fn session() -> Session {
    let mut session = Session::new(1, ([127, 0, 0, 1], 1).into(), TokenHash::of(b"app"));
    session.set_authenticator(&authenticator());
    session
}

/// Advances the session as far as it goes without outcomes. Returns its replies, and why it has stopped.
fn run(session: &mut Session, commands: &[&str], is_throttled: bool) -> (String, Next) {
    let metrics = &WorkerMetrics::new(Arc::new(NoopRecorder), CoreId(0));
    let access = authenticator().authenticate(&TokenHash::of(b"app")).unwrap();
    let access = Some(&*access);
    let cx = Context { now: START, cluster_time: WallTime(1), ring: ring(), metrics, is_throttled, access };
    let (mut input, mut out) = (redis_commands(commands), BytesMut::new());
    loop {
        match session.advance(cx, &mut input, &mut out) {
            Next::Continue | Next::Authenticated(_) => {}
            next => return (String::from_utf8(out.to_vec()).unwrap(), next),
        }
    }
}

#[test]
fn large_multi_is_aborted_after_timeout() {
    let mut session = session();
    run(&mut session, &["MULTI", &format!("SET app:a {}", "v".repeat(5_000))], false);
    assert!(!session.sweep(START + Duration::from_secs(29)) && session.queued_bytes() > 5_000);
    assert!(session.sweep(START + Duration::from_secs(31)) && session.queued_bytes() == 0);
    assert!(run(&mut session, &["EXEC"], false).0.starts_with("-EXECABORT "));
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
fn waiting_commands_are_charged_and_throttled() {
    let set = format!("SET app:a {}", "v".repeat(60_000));
    for (is_throttled, bytes) in [(false, 590_000..610_000), (true, 50_000..70_000)] {
        let mut session = session();
        run(&mut session, &[set.as_str(); 10], is_throttled);
        assert!(bytes.contains(&session.queued_bytes()), "{}", session.queued_bytes());
    }
}
