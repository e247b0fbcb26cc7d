//! The condition of a patch in JSON, as the HTTP API and the command line accept it.
//!
//! ```text
//! condition = object | [object, ..]
//! object    = {NAME: {OPERATOR: operand, "exists": true | false, ..}, ..}
//! operand   = integer | string | {"base64": string}
//! ```
//! Each level stops at the limit on tests, because a large body of short ones would take many times its size in memory.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use sloop_wire::limits::MAX_CONDITION_TESTS;
use sloop_wire::message::{Comparison, Condition, FieldTest, Literal, Predicate};

use super::BASE64;

/// A [`Condition`] that is parsed from JSON.
#[derive(Debug)]
pub struct ConditionJson(pub Condition);

/// The tests of one object, which must all hold.
struct Tests(Vec<FieldTest>);

/// The tests of one field.
struct Predicates(Vec<Predicate>);

struct LiteralJson(Literal);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Base64Literal {
    base64: String,
}

/// Parses a `T`.
struct Parser<T>(std::marker::PhantomData<T>);

fn parser<T>() -> Parser<T> {
    Parser(std::marker::PhantomData)
}

fn check_count<E: Error>(tests: usize) -> Result<(), E> {
    if tests > MAX_CONDITION_TESTS {
        return Err(E::custom(format!("a condition can have at most {MAX_CONDITION_TESTS} tests")));
    }
    Ok(())
}

fn nonempty<T, E: Error>(items: Vec<T>) -> Result<Vec<T>, E> {
    if items.is_empty() {
        return Err(E::custom(r#"a part of the condition is empty: give it a test, as in {"left": {">=": 1}}"#));
    }
    Ok(items)
}

impl<'de> Deserialize<'de> for ConditionJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(parser::<Self>())
    }
}

impl<'de> Visitor<'de> for Parser<ConditionJson> {
    type Value = ConditionJson;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(r#"a condition such as {"left": {">=": 1}}, or an array of them"#)
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<ConditionJson, A::Error> {
        Ok(ConditionJson(Condition { alternatives: vec![parser::<Tests>().visit_map(members)?.0] }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut objects: A) -> Result<ConditionJson, A::Error> {
        let mut alternatives = Vec::new();
        let mut count = 0;
        while let Some(Tests(tests)) = objects.next_element()? {
            count += tests.len();
            check_count(count)?;
            alternatives.push(tests);
        }
        Ok(ConditionJson(Condition { alternatives: nonempty(alternatives)? }))
    }
}

impl<'de> Deserialize<'de> for Tests {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(parser::<Self>())
    }
}

impl<'de> Visitor<'de> for Parser<Tests> {
    type Value = Tests;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(r#"a condition such as {"left": {">=": 1}}"#)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Tests, A::Error> {
        let mut tests = Vec::new();
        while let Some((name, Predicates(predicates))) = members.next_entry::<String, _>()? {
            let name: Arc<[u8]> = name.as_bytes().into();
            tests.extend(predicates.into_iter().map(|predicate| FieldTest { name: Arc::clone(&name), predicate }));
            check_count(tests.len())?;
        }
        nonempty(tests).map(Tests)
    }
}

impl<'de> Deserialize<'de> for Predicates {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(parser::<Self>())
    }
}

impl<'de> Visitor<'de> for Parser<Predicates> {
    type Value = Predicates;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(r#"the tests of a field, such as {"=": "paid"} or {"exists": false}"#)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Predicates, A::Error> {
        let mut predicates = Vec::new();
        while let Some(operator) = members.next_key::<String>()? {
            predicates.push(match Comparison::ALL.iter().find(|(_, symbol)| *symbol == operator) {
                Some((comparison, _)) => Predicate::Compare(*comparison, members.next_value::<LiteralJson>()?.0),
                None if operator == "exists" => Predicate::Exists(members.next_value()?),
                None => {
                    let operator = &operator[..operator.floor_char_boundary(20)];
                    let message = format!("{operator:?} is not an operator: use =, !=, <, <=, >, >= or exists");
                    return Err(A::Error::custom(message));
                }
            });
            check_count(predicates.len())?;
        }
        nonempty(predicates).map(Predicates)
    }
}

impl<'de> Deserialize<'de> for LiteralJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(parser::<Literal>()).map(LiteralJson)
    }
}

impl<'de> Visitor<'de> for Parser<Literal> {
    type Value = Literal;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(r#"a signed 64-bit integer, a string or {"base64": ".."}"#)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Literal, E> {
        Ok(Literal::Integer(number))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Literal, E> {
        i64::try_from(number).map(Literal::Integer).map_err(|_| E::invalid_value(Unexpected::Unsigned(number), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Literal, E> {
        Ok(text.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Literal, A::Error> {
        let Base64Literal { base64 } = Deserialize::deserialize(MapAccessDeserializer::new(members))?;
        let bytes = BASE64.decode(base64).map_err(|error| A::Error::custom(format!("invalid base64: {error}")))?;
        Ok(Bytes::from(bytes).into())
    }
}

#[cfg(test)]
impl schemars::JsonSchema for ConditionJson {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Condition".into()
    }

    fn inline_schema() -> bool {
        true
    }

    /// Has no type, because generated code cannot tell the branches of an `anyOf` apart.
    fn json_schema(_generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"examples": [{"left": {">=": 1}}]})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> Result<Condition, String> {
        serde_json::from_str(json).map(|ConditionJson(condition)| condition).map_err(|error| error.to_string())
    }

    #[test]
    fn object_needs_all_tests_and_array_any_object() {
        let (a, b) = (Condition::field("a"), Condition::field("b"));
        let all = a.ge(i64::MIN).and(a.lt("x")).and(b.is_missing());
        assert_eq!(parse(r#"{"a": {">=": -9223372036854775808, "<": "x"}, "b": {"exists": false}}"#), Ok(all));
        let any = a.eq(i64::MAX).or(b.ne(Bytes::from_static(b"\xff")));
        assert_eq!(parse(r#"[{"a": {"=": 9223372036854775807}}, {"b": {"!=": {"base64": "/w=="}}}]"#), Ok(any));
    }

    #[test]
    fn invalid_conditions_are_explained() {
        let many = |test: &str| vec![test; MAX_CONDITION_TESTS + 1].join(",");
        for (json, expected) in [
            ("[]", "is empty"),
            ("[{}]", "is empty"),
            (r#"{"a": {}}"#, "is empty"),
            ("[[]]", "a condition such as"),
            (r#"{"a": 1}"#, "the tests of a field"),
            (r#"{"a": {"==": 1}}"#, "is not an operator"),
            (r#"{"a": {"=": 1.5}}"#, "64-bit integer"),
            (r#"{"a": {"=": 9223372036854775808}}"#, "64-bit integer"),
            (r#"{"a": {"=": null}}"#, "64-bit integer"),
            (r#"{"a": {"=": {"base64": "!"}}}"#, "invalid base64"),
            (r#"{"a": {"exists": 1}}"#, "a boolean"),
            (&format!("[{}]", many(r#"{"a": {"=": 1}}"#)), "at most 1024 tests"),
            (&format!("{{{}}}", many(r#""a": {"=": 1}"#)), "at most 1024 tests"),
            (&format!(r#"{{"a": {{{}}}}}"#, many(r#""=": 1"#)), "at most 1024 tests"),
        ] {
            let error = parse(json).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
