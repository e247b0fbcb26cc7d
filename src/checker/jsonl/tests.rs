//! Tests of the history file format and its error messages.

use proptest::prelude::*;

use super::*;
use crate::{Mode, check};

const ID: OpId = OpId { client: 3, number: 17 };
const DOT: Dot = Dot { actor: ActorId(0xa1), counter: 5 };
const LEVEL: AchievedLevel = AchievedLevel { n: 3, quorum: 2, replicas: 1, fallbacks: 1, stale_ms: None };

fn key() -> Key {
    Key::new("cart").unwrap()
}

fn value(text: &'static str) -> Value {
    Value::new(text).unwrap()
}

fn begin(action: Action, requested: RequestedLevel) -> Event {
    Event::Begin { id: ID, key: key(), action, requested }
}

fn end(outcome: Outcome) -> Event {
    Event::End { id: ID, outcome }
}

/// Any change to these bytes requires a new format version and an update of docs/reference/history-format.md.
#[test]
fn encoding_matches_golden_lines() {
    let put = Action::Write { value: Some(value("v1")), replaces: Replaces::Current };
    let delete = |replaces| Action::Write { value: None, replaces };
    let context = Replaces::Context(OpId { client: 3, number: 16 });
    let written = Outcome::Written { dot: DOT, superseded: vec![DOT], level: LEVEL, retried: true };
    let versions =
        vec![ObservedVersion { dot: DOT, value: Some(value("v1")) }, ObservedVersion { dot: DOT, value: None }];
    let binary = Event::Begin {
        id: ID,
        key: Key::new([0xff]).unwrap(),
        action: Action::Write { value: Some(Value::new(vec![0xfe]).unwrap()), replaces: Replaces::Current },
        requested: RequestedLevel::default(),
    };
    let golden = [
        (
            begin(Action::Read, RequestedLevel { quorum: 2, strict: true }),
            r#"{"at":9,"op":[3,17],"begin":"read","key":"cart","quorum":2,"strict":true}"#,
        ),
        (
            begin(put, RequestedLevel::default()),
            r#"{"at":9,"op":[3,17],"begin":"put","key":"cart","value":"v1","replaces":"current"}"#,
        ),
        (
            begin(delete(Replaces::Nothing), RequestedLevel::default()),
            r#"{"at":9,"op":[3,17],"begin":"delete","key":"cart","replaces":"nothing"}"#,
        ),
        (
            begin(delete(context), RequestedLevel::default()),
            r#"{"at":9,"op":[3,17],"begin":"delete","key":"cart","replaces":{"context":[3,16]}}"#,
        ),
        (binary, r#"{"at":9,"op":[3,17],"begin":"put","keyHex":"ff","valueHex":"fe","replaces":"current"}"#),
        (
            end(written),
            concat!(
                r#"{"at":9,"op":[3,17],"end":"written","dot":"00000000000000a1:5","superseded":["#,
                r#""00000000000000a1:5"],"retried":true,"level":{"n":3,"quorum":2,"replicas":1,"fallbacks":1}}"#
            ),
        ),
        (
            end(Outcome::Read { versions, tombstones: true, level: AchievedLevel::default() }),
            concat!(
                r#"{"at":9,"op":[3,17],"end":"read","versions":[{"dot":"00000000000000a1:5","value":"v1"},"#,
                r#"{"dot":"00000000000000a1:5","deleted":true}],"tombstones":true}"#
            ),
        ),
        (end(Outcome::Rejected), r#"{"at":9,"op":[3,17],"end":"rejected"}"#),
        (end(Outcome::Unknown), r#"{"at":9,"op":[3,17],"end":"unknown"}"#),
        (Event::Quiescent, r#"{"at":9,"quiescent":true}"#),
    ];
    assert_eq!(header(), r#"{"sloop":"history","format":2}"#);
    for (event, bytes) in golden {
        assert_eq!(encode_event(Timestamp(9), &event), bytes);
        assert_eq!(decode_event(bytes.as_bytes()).unwrap(), (Timestamp(9), event));
    }
}

fn ids() -> impl Strategy<Value = OpId> {
    (any::<u32>(), any::<u32>()).prop_map(|(client, number)| OpId { client, number })
}

fn dots() -> impl Strategy<Value = Dot> {
    (any::<u64>(), any::<u64>()).prop_map(|(actor, counter)| Dot { actor: ActorId(actor), counter })
}

fn values() -> impl Strategy<Value = Option<Value>> {
    let bytes = prop_oneof![proptest::collection::vec(any::<u8>(), 0..9), "\\PC{0,9}".prop_map(String::into_bytes)];
    prop::option::of(bytes.prop_map(|bytes| Value::new(bytes).unwrap()))
}

fn levels() -> impl Strategy<Value = AchievedLevel> {
    any::<([u8; 4], Option<u32>)>().prop_map(|([n, quorum, replicas, fallbacks], stale_ms)| AchievedLevel {
        n,
        quorum,
        replicas,
        fallbacks,
        stale_ms,
    })
}

fn actions() -> impl Strategy<Value = Action> {
    let replaces = prop_oneof![Just(Replaces::Current), Just(Replaces::Nothing), ids().prop_map(Replaces::Context)];
    let write = (values(), replaces).prop_map(|(value, replaces)| Action::Write { value, replaces });
    prop_oneof![Just(Action::Read), write]
}

fn outcomes() -> impl Strategy<Value = Outcome> {
    let versions = (dots(), values()).prop_map(|(dot, value)| ObservedVersion { dot, value });
    let superseded = proptest::collection::vec(dots(), 0..4);
    let written = (dots(), superseded, levels(), any::<bool>())
        .prop_map(|(dot, superseded, level, retried)| Outcome::Written { dot, superseded, level, retried });
    let read = (proptest::collection::vec(versions, 0..4), any::<bool>(), levels())
        .prop_map(|(versions, tombstones, level)| Outcome::Read { versions, tombstones, level });
    prop_oneof![Just(Outcome::Rejected), Just(Outcome::Unknown), written, read]
}

fn events() -> impl Strategy<Value = Event> {
    let keys = proptest::collection::vec(any::<u8>(), 1..40).prop_map(|bytes| Key::new(bytes).unwrap());
    let requested = (any::<u8>(), any::<bool>()).prop_map(|(quorum, strict)| RequestedLevel { quorum, strict });
    let begin = (ids(), keys, actions(), requested).prop_map(|(id, key, action, requested)| Event::Begin {
        id,
        key,
        action,
        requested,
    });
    let end = (ids(), outcomes()).prop_map(|(id, outcome)| Event::End { id, outcome });
    prop_oneof![Just(Event::Quiescent), begin, end]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(500) })]

    #[test]
    fn events_round_trip(time in any::<u64>(), event in events()) {
        let line = encode_event(Timestamp(time), &event);
        prop_assert!(!line.contains('\n'));
        prop_assert_eq!(decode_event(line.as_bytes()).unwrap(), (Timestamp(time), event));
    }

    #[test]
    fn no_input_causes_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let _ = read("history", &bytes[..]);
        let _ = decode_event(&bytes);
    }
}

/// Reads a history that consists of the header and these lines.
fn read_lines(lines: &[&str]) -> Result<History, String> {
    let text = [&[&header()[..]], lines].concat().join("\n") + "\n";
    read("a.jsonl", text.as_bytes()).map_err(|error| error.to_string())
}

#[test]
fn errors_name_the_line_and_the_reason() {
    let begin_read = r#"{"at":1,"op":[1,1],"begin":"read","key":"k"}"#;
    let put = |op: &str| format!(r#"{{"at":1,"op":{op},"begin":"put","key":"k","value":"v","replaces":"current"}}"#);
    let [put, same] = ["[1,2]", "[1,3]"].map(put);
    let end_read = r#"{"at":2,"op":[1,1],"end":"read","versions":[]}"#;
    let cases: [(&[&str], &str); 14] = [
        (&["{}"], "a.jsonl:2: expected `at`, the time in microseconds"),
        (&[r#"{"at":1}"#], "a.jsonl:2: expected `op` with one of `begin`, `end`, `call` and `reply`, or `quiescent`"),
        (&["nonsense"], "a.jsonl:2: not an event: expected ident at line 1 column 2"),
        (&[r#"{"at":1,"of":2}"#], "a.jsonl:2: not an event: unknown field `of`"),
        (&[r#"{"at":1,"op":[1,1],"begin":"read"}"#], "a.jsonl:2: expected one of `key` and `keyHex`"),
        (
            &[r#"{"at":1,"op":[1,1],"begin":"put","key":"k","value":"v"}"#],
            "a.jsonl:2: expected `replaces`: \"current\"",
        ),
        (&[r#"{"at":1,"op":[1,1],"begin":"read","keyHex":"f"}"#], "a.jsonl:2: expected an even number"),
        (&[r#"{"at":1,"op":[1,1],"end":"written","dot":"x:1"}"#], "a.jsonl:2: expected a version id"),
        (&[r#"{"at":1,"op":[1,1],"end":"rejected","dot":"1:1"}"#], "a.jsonl:2: expected no response fields"),
        (&[begin_read, begin_read], "a.jsonl:3: 1#1 begins a second time"),
        (&[end_read], "a.jsonl:2: 1#1 ends before it begins"),
        (&[begin_read, end_read, end_read], "a.jsonl:4: 1#1 ends a second time"),
        (
            &[begin_read, r#"{"at":2,"op":[1,1],"end":"written","dot":"1:1"}"#],
            "a.jsonl:3: 1#1 has the wrong kind of end",
        ),
        (&[&put, &same], "a.jsonl:3: 1#3 writes the value \"v\", which was already written to \"k\""),
    ];
    for (lines, expected) in cases {
        let error = read_lines(lines).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
    assert!(read_lines(&[begin_read, &put, end_read]).is_ok());
}

#[test]
fn first_line_must_name_the_format() {
    let error = |text: &str| read("-", text.as_bytes()).unwrap_err().to_string();
    assert_eq!(error(""), r#"-:1: the first line must be {"sloop":"history","format":2}"#);
    assert_eq!(error("{\"sloop\":\"dump\",\"format\":2}\n"), error(""));
    assert_eq!(
        error("{\"sloop\":\"history\",\"format\":3}\n"),
        "-:1: the file has format 3, but this sloop reads format 2"
    );
}

#[test]
fn documented_example_is_valid() {
    let document = include_str!("../../../docs/reference/history-format.md");
    let history = document.split("```").nth(1).expect("the first example").trim_start();
    let history = read("docs/reference/history-format.md", history.as_bytes()).unwrap();
    assert_eq!((history.totals(), history.quiescent_times().len()), ((3, 2), 1));
    assert_eq!(check(&history, Mode::Cluster), vec![]);
}

#[test]
fn incomplete_last_line_is_ignored() {
    let text = format!("{}\n{}\n{{\"at\":2,\"op\":[1,", header(), r#"{"at":1,"op":[1,1],"begin":"read","key":"k"}"#);
    assert_eq!(read("-", text.as_bytes()).unwrap().totals(), (1, 0));
    assert!(read("-", format!("{text}\n").as_bytes()).is_err());
}

#[test]
fn calls_round_trip_and_are_checked() {
    let document = include_str!("../../../docs/reference/history-format.md");
    let example = document.split("### Linearizable keys").nth(1).unwrap().split("```").nth(1).unwrap();
    for line in example.trim().lines() {
        let (time, event) = decode_event(line.as_bytes()).unwrap();
        assert_eq!(encode_event(time, &event), line);
    }
    let violations = |lines: &str| {
        let history = read("a.jsonl", (header() + lines).as_bytes()).unwrap();
        check(&history, Mode::Cluster).iter().map(|violation| violation.kind.name()).collect::<Vec<_>>()
    };
    assert!(violations(example).is_empty());
    assert_eq!(violations(&example.replace(":17}", ":41}")), ["not-linearizable"]);
}
