//! Tests of the history file format and its error messages.

use proptest::prelude::*;

use super::*;
use crate::check;

const ID: OpId = OpId { client: 3, number: 17 };
const LEVEL: AchievedLevel =
    AchievedLevel { n: 3, quorum: 2, replicas: 1, fallbacks: 1, degraded: true, stale_ms: None };

fn key() -> Key {
    Key::new("cart").unwrap()
}

fn value(text: &'static str) -> Value {
    Value::new(text).unwrap()
}

fn begin(action: Action, options: Options) -> Event {
    Event::Begin { id: ID, key: key(), action, options }
}

fn end(outcome: Outcome) -> Event {
    Event::End { id: ID, outcome }
}

/// Any change to these bytes requires a new format version and an update of docs/reference/history-format.md.
#[test]
fn encoding_matches_golden_lines() {
    let put = Action::Write { value: Some(value("v1")), replaces: Replaces::Current, ttl_ms: Some(50) };
    let delete = |replaces| Action::Write { value: None, replaces, ttl_ms: None };
    let context = Replaces::Context(OpId { client: 3, number: 16 });
    let written = Outcome::Written { level: LEVEL, retried: true };
    let binary = Event::Begin {
        id: ID,
        key: Key::new([0xff]).unwrap(),
        action: Action::Write {
            value: Some(Value::new(vec![0xfe]).unwrap()),
            replaces: Replaces::Current,
            ttl_ms: None,
        },
        options: Options::default(),
    };
    let golden = [
        (
            begin(Action::Read, Options { quorum: 2, strict: true, ..Options::default() }),
            r#"{"at":9,"op":[3,17],"begin":"read","key":"cart","quorum":2,"strict":true}"#,
        ),
        (
            begin(put, Options::default()),
            r#"{"at":9,"op":[3,17],"begin":"put","key":"cart","value":"v1","replaces":"current","ttlMs":50}"#,
        ),
        (
            begin(delete(Replaces::Nothing), Options::default()),
            r#"{"at":9,"op":[3,17],"begin":"delete","key":"cart","replaces":"nothing"}"#,
        ),
        (
            begin(delete(context), Options::default()),
            r#"{"at":9,"op":[3,17],"begin":"delete","key":"cart","replaces":{"context":[3,16]}}"#,
        ),
        (binary, r#"{"at":9,"op":[3,17],"begin":"put","keyHex":"ff","valueHex":"fe","replaces":"current"}"#),
        (
            end(written),
            concat!(
                r#"{"at":9,"op":[3,17],"end":"written","retried":true,"#,
                r#""level":{"n":3,"quorum":2,"replicas":1,"fallbacks":1,"degraded":true}}"#
            ),
        ),
        (
            end(Outcome::Read { values: vec![value("v1")], level: AchievedLevel::default() }),
            r#"{"at":9,"op":[3,17],"end":"read","versions":[{"value":"v1"}]}"#,
        ),
        (
            begin(Action::List, Options { region: Some("eu".to_owned()), must_succeed: true, ..Options::default() }),
            r#"{"at":9,"op":[3,17],"begin":"list","key":"cart","region":"eu","mustSucceed":true}"#,
        ),
        (
            end(Outcome::Listed { present: false, level: AchievedLevel { degraded: false, ..LEVEL } }),
            r#"{"at":9,"op":[3,17],"end":"unlisted","level":{"n":3,"quorum":2,"replicas":1,"fallbacks":1}}"#,
        ),
        (end(Outcome::Reply(Reply::Omitted {})), r#"{"at":9,"op":[3,17],"reply":{"omitted":{}}}"#),
        (end(Outcome::Rejected), r#"{"at":9,"op":[3,17],"end":"rejected"}"#),
        (end(Outcome::Unknown), r#"{"at":9,"op":[3,17],"end":"unknown"}"#),
        (Event::Quiescent, r#"{"at":9,"quiescent":true}"#),
    ];
    assert_eq!(header(), r#"{"sloop":"history","format":3}"#);
    for (event, bytes) in golden {
        assert_eq!(encode_event(Timestamp(9), &event), bytes);
        assert_eq!(decode_event(bytes.as_bytes()).unwrap(), (Timestamp(9), event));
    }
}

fn ids() -> impl Strategy<Value = OpId> {
    (any::<u32>(), any::<u32>()).prop_map(|(client, number)| OpId { client, number })
}

fn values() -> impl Strategy<Value = Value> {
    let bytes = prop_oneof![proptest::collection::vec(any::<u8>(), 0..9), "\\PC{0,9}".prop_map(String::into_bytes)];
    bytes.prop_map(|bytes| Value::new(bytes).unwrap())
}

fn levels() -> impl Strategy<Value = AchievedLevel> {
    any::<([u8; 4], bool, Option<u32>)>().prop_map(|([n, quorum, replicas, fallbacks], degraded, stale_ms)| {
        AchievedLevel { n, quorum, replicas, fallbacks, degraded, stale_ms }
    })
}

fn actions() -> impl Strategy<Value = Action> {
    let replaces =
        prop_oneof![Just(Replaces::Current), Just(Replaces::Nothing), ids().prop_map(Replaces::Context)].boxed();
    let put = (values(), replaces.clone(), any::<Option<u64>>()).prop_map(|(value, replaces, ttl_ms)| Action::Write {
        value: Some(value),
        replaces,
        ttl_ms,
    });
    let delete = replaces.prop_map(|replaces| Action::Write { value: None, replaces, ttl_ms: None });
    prop_oneof![Just(Action::Read), Just(Action::List), put, delete]
}

fn outcomes() -> impl Strategy<Value = Outcome> {
    let written = (levels(), any::<bool>()).prop_map(|(level, retried)| Outcome::Written { level, retried });
    let listed = (levels(), any::<bool>()).prop_map(|(level, present)| Outcome::Listed { present, level });
    let read = (proptest::collection::vec(values(), 0..4), levels())
        .prop_map(|(values, level)| Outcome::Read { values, level });
    prop_oneof![Just(Outcome::Rejected), Just(Outcome::Unknown), written, listed, read]
}

fn events() -> impl Strategy<Value = Event> {
    let keys = proptest::collection::vec(any::<u8>(), 1..40).prop_map(|bytes| Key::new(bytes).unwrap());
    let options = any::<(u8, bool, Option<String>, bool)>().prop_map(|(quorum, strict, region, must_succeed)| {
        Options { quorum, strict, region, must_succeed, reaches_majority: strict, at_most_once: !must_succeed }
    });
    let begin = (ids(), keys, actions(), options).prop_map(|(id, key, action, options)| Event::Begin {
        id,
        key,
        action,
        options,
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
        (&[r#"{"at":1,"op":[1,1],"end":"written","ttlMs":1}"#], "a.jsonl:2: expected no request fields"),
        (&[r#"{"at":1,"op":[1,1],"end":"rejected","retried":true}"#], "a.jsonl:2: expected no response fields"),
        (&[begin_read, begin_read], "a.jsonl:3: 1#1 begins a second time"),
        (&[end_read], "a.jsonl:2: 1#1 ends before it begins"),
        (&[begin_read, end_read, end_read], "a.jsonl:4: 1#1 ends a second time"),
        (&[begin_read, r#"{"at":2,"op":[1,1],"end":"written"}"#], "a.jsonl:3: 1#1 has the wrong kind of end"),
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
    assert_eq!(error(""), r#"-:1: the first line must be {"sloop":"history","format":3}"#);
    assert_eq!(error("{\"sloop\":\"dump\",\"format\":2}\n"), error(""));
    assert_eq!(
        error("{\"sloop\":\"history\",\"format\":2}\n"),
        "-:1: the file has format 2, but this sloop reads format 3"
    );
}

#[test]
fn documented_example_is_valid() {
    let document = include_str!("../../../../docs/reference/history-format.md");
    let history = document.split("```").nth(1).expect("the first example").trim_start();
    let history = read("docs/reference/history-format.md", history.as_bytes()).unwrap();
    assert_eq!((history.totals(), history.timeline.quiescent.len()), ((3, 2), 1));
    assert_eq!(check(&history), vec![]);
}

#[test]
fn incomplete_last_line_is_ignored() {
    let text = format!("{}\n{}\n{{\"at\":2,\"op\":[1,", header(), r#"{"at":1,"op":[1,1],"begin":"read","key":"k"}"#);
    assert_eq!(read("-", text.as_bytes()).unwrap().totals(), (1, 0));
    assert!(read("-", format!("{text}\n").as_bytes()).is_err());
}

#[test]
fn calls_round_trip_and_are_checked() {
    let document = include_str!("../../../../docs/reference/history-format.md");
    let example = document.split("### Linearizable keys").nth(1).unwrap().split("```").nth(1).unwrap();
    for line in example.trim().lines() {
        let (time, event) = decode_event(line.as_bytes()).unwrap();
        assert_eq!(encode_event(time, &event), line);
    }
    let violations = |lines: &str| {
        let history = read("a.jsonl", (header() + lines).as_bytes()).unwrap();
        check(&history).iter().map(|violation| violation.kind.name()).collect::<Vec<_>>()
    };
    assert!(violations(example).is_empty());
    assert_eq!(violations(&example.replace(":17}", ":41}")), ["not-linearizable"]);
}
