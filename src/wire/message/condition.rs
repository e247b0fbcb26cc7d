//! Conditions on the fields of a linearizable key, on which a patch can depend (docs/concepts/linearizable.md).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::{ServerError, malformed, parse_integer};
use crate::limits::MAX_CONDITION_TESTS;

/// Some fields of a linearizable key, by name.
pub type FoundFields = BTreeMap<Bytes, Bytes>;

/// A condition on the fields of a linearizable key. Start with [`Condition::field`], and combine tests with
/// [`Condition::and`] and [`Condition::or`].
///
/// A field that is missing, or is not an integer where a test needs one, satisfies only [`ConditionField::ne`] and the
/// matching one of [`ConditionField::exists`] and [`ConditionField::is_missing`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "pass the condition to a patch"]
pub struct Condition {
    /// The condition holds if all tests of any alternative do.
    #[doc(hidden)]
    pub alternatives: Vec<Vec<FieldTest>>,
}

/// A field that a [`Condition`] is about to test.
#[derive(Clone, Debug)]
pub struct ConditionField(Arc<[u8]>);

/// A test of one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldTest {
    /// The name of the field.
    pub name: Arc<[u8]>,
    /// What its value must satisfy.
    pub predicate: Predicate,
}

/// What the value of a field must satisfy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Predicate {
    /// The field exists, or for `false` does not.
    Exists(bool),
    /// The value compares like this with the operand.
    Compare(Comparison, Literal),
}

/// An operator that compares the value of a field with a [`Literal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are self-explanatory")]
pub enum Comparison {
    Equal = 2,
    NotEqual = 3,
    Less = 4,
    LessOrEqual = 5,
    Greater = 6,
    GreaterOrEqual = 7,
}

/// What a [`Condition`] compares a field with.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum Literal {
    /// The field compares as a decimal 64-bit integer.
    Integer(i64),
    /// The field compares byte by byte.
    Bytes(Bytes),
}

impl Condition {
    /// Starts a condition on the field with this name.
    pub fn field(name: impl AsRef<[u8]>) -> ConditionField {
        ConditionField(name.as_ref().into())
    }

    /// Returns the condition that both hold. Each alternative of one is combined with each of the other, and the tests
    /// of all combinations count towards the limit of 1,024.
    pub fn and(self, other: Condition) -> Condition {
        let mut combined = Condition { alternatives: Vec::new() };
        let mut tests = 0;
        for first in &self.alternatives {
            for second in &other.alternatives {
                // The condition is already invalid, and would otherwise grow exponentially.
                if tests > MAX_CONDITION_TESTS {
                    return combined;
                }
                tests += first.len() + second.len();
                combined.alternatives.push([&first[..], &second[..]].concat());
            }
        }
        combined
    }

    /// Returns the condition that either holds.
    pub fn or(mut self, other: Condition) -> Condition {
        self.alternatives.extend(other.alternatives);
        self
    }

    /// Iterates over the tests of all alternatives.
    #[doc(hidden)]
    pub fn tests(&self) -> impl Iterator<Item = &FieldTest> {
        self.alternatives.iter().flatten()
    }

    /// Returns whether the condition holds for a key, given those of its fields that the tests name.
    #[doc(hidden)]
    pub fn holds(&self, fields: &FoundFields) -> bool {
        let passes = |test: &FieldTest| test.predicate.holds(fields.get(&*test.name).map(|value| &value[..]));
        self.alternatives.iter().any(|tests| tests.iter().all(passes))
    }

    /// Returns the total size of the names and operands in bytes.
    pub(super) fn bytes(&self) -> usize {
        let operand_bytes = |test: &FieldTest| match &test.predicate {
            Predicate::Exists(_) => 0,
            Predicate::Compare(_, Literal::Integer(_)) => size_of::<i64>(),
            Predicate::Compare(_, Literal::Bytes(bytes)) => bytes.len(),
        };
        self.tests().map(|test| test.name.len() + operand_bytes(test)).sum()
    }

    /// Hashes the tests. Their order does not matter, because a retry may serialize a map differently.
    pub(super) fn digest(&self) -> u64 {
        let of_tests = |tests: &Vec<FieldTest>| tests.iter().map(FieldTest::digest).fold(0, u64::wrapping_add);
        self.alternatives.iter().map(|tests| seahash::hash(&of_tests(tests).to_le_bytes())).fold(0, u64::wrapping_add)
    }

    pub(super) fn validate(&self) -> Result<(), ServerError> {
        if self.alternatives.is_empty() || self.alternatives.iter().any(Vec::is_empty) {
            return Err(malformed("the condition, or one of its alternatives, is empty: test a field, or omit it"));
        }
        if self.tests().count() > MAX_CONDITION_TESTS {
            return Err(malformed(format!("a condition can have at most {MAX_CONDITION_TESTS} tests")));
        }
        Ok(())
    }
}

impl ConditionField {
    /// Tests that the field exists.
    pub fn exists(&self) -> Condition {
        self.test(Predicate::Exists(true))
    }

    /// Tests that the field does not exist.
    pub fn is_missing(&self) -> Condition {
        self.test(Predicate::Exists(false))
    }

    /// Tests that the field equals `operand`.
    pub fn eq(&self, operand: impl Into<Literal>) -> Condition {
        self.test(Predicate::Compare(Comparison::Equal, operand.into()))
    }

    /// Tests that the field is missing, or does not equal `operand`.
    pub fn ne(&self, operand: impl Into<Literal>) -> Condition {
        self.test(Predicate::Compare(Comparison::NotEqual, operand.into()))
    }

    /// Tests that the field is less than `operand`.
    pub fn lt(&self, operand: impl Into<Literal>) -> Condition {
        self.test(Predicate::Compare(Comparison::Less, operand.into()))
    }

    /// Tests that the field is at most `operand`.
    pub fn le(&self, operand: impl Into<Literal>) -> Condition {
        self.test(Predicate::Compare(Comparison::LessOrEqual, operand.into()))
    }

    /// Tests that the field is greater than `operand`.
    pub fn gt(&self, operand: impl Into<Literal>) -> Condition {
        self.test(Predicate::Compare(Comparison::Greater, operand.into()))
    }

    /// Tests that the field is at least `operand`.
    pub fn ge(&self, operand: impl Into<Literal>) -> Condition {
        self.test(Predicate::Compare(Comparison::GreaterOrEqual, operand.into()))
    }

    fn test(&self, predicate: Predicate) -> Condition {
        Condition { alternatives: vec![vec![FieldTest { name: Arc::clone(&self.0), predicate }]] }
    }
}

impl FieldTest {
    fn digest(&self) -> u64 {
        let (operator, kind, operand) = match &self.predicate {
            Predicate::Exists(exists) => (0, 0, u64::from(*exists)),
            Predicate::Compare(comparison, Literal::Integer(number)) => (*comparison as u64, 0, number.cast_unsigned()),
            Predicate::Compare(comparison, Literal::Bytes(bytes)) => (*comparison as u64, 1, seahash::hash(bytes)),
        };
        seahash::hash([seahash::hash(&self.name), operator, kind, operand].map(u64::to_le_bytes).as_flattened())
    }
}

impl Predicate {
    fn holds(&self, value: Option<&[u8]>) -> bool {
        match self {
            Predicate::Exists(exists) => value.is_some() == *exists,
            Predicate::Compare(comparison, Literal::Integer(operand)) => {
                comparison.holds(value.and_then(parse_integer).map(|number| number.cmp(operand)))
            }
            Predicate::Compare(comparison, Literal::Bytes(operand)) => {
                comparison.holds(value.map(|bytes| bytes.cmp(&operand[..])))
            }
        }
    }
}

impl Comparison {
    /// All comparisons, with their symbols.
    pub const ALL: [(Comparison, &str); 6] = [
        (Comparison::Equal, "="),
        (Comparison::NotEqual, "!="),
        (Comparison::Less, "<"),
        (Comparison::LessOrEqual, "<="),
        (Comparison::Greater, ">"),
        (Comparison::GreaterOrEqual, ">="),
    ];

    /// `order` is `None` for a field that cannot be compared.
    fn holds(self, order: Option<Ordering>) -> bool {
        let Some(order) = order else { return self == Comparison::NotEqual };
        match self {
            Comparison::Equal => order.is_eq(),
            Comparison::NotEqual => order.is_ne(),
            Comparison::Less => order.is_lt(),
            Comparison::LessOrEqual => order.is_le(),
            Comparison::Greater => order.is_gt(),
            Comparison::GreaterOrEqual => order.is_ge(),
        }
    }
}

impl From<i64> for Literal {
    fn from(number: i64) -> Literal {
        Literal::Integer(number)
    }
}

impl From<i32> for Literal {
    fn from(number: i32) -> Literal {
        Literal::Integer(number.into())
    }
}

impl From<&str> for Literal {
    fn from(text: &str) -> Literal {
        Literal::Bytes(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<String> for Literal {
    fn from(text: String) -> Literal {
        Literal::Bytes(text.into())
    }
}

impl From<Bytes> for Literal {
    fn from(bytes: Bytes) -> Literal {
        Literal::Bytes(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the symbols of the comparisons that hold for a field.
    fn holding(value: Option<&str>, operand: impl Into<Literal>) -> String {
        let operand = operand.into();
        let holds = |comparison| Predicate::Compare(comparison, operand.clone()).holds(value.map(str::as_bytes));
        Vec::from_iter(Comparison::ALL.iter().filter(|(it, _)| holds(*it)).map(|(_, symbol)| *symbol)).join(" ")
    }

    #[test]
    fn numbers_compare_exactly_and_text_bytewise() {
        assert_eq!(holding(Some("9"), 10), "!= < <=");
        assert_eq!(holding(Some("9"), "10"), "!= > >=");
        assert_eq!(holding(Some("-3"), -3), "= <= >=");
        assert_eq!(holding(Some(""), ""), "= <= >=");
        assert_eq!(holding(Some("9223372036854775807"), i64::MAX - 1), "!= > >=");
    }

    #[test]
    fn field_that_cannot_be_compared_only_differs() {
        for value in [None, Some(""), Some("1.0"), Some("01"), Some("9223372036854775808")] {
            assert_eq!(holding(value, 1), "!=", "{value:?}");
        }
        assert_eq!(holding(None, ""), "!=");
    }

    #[test]
    fn and_distributes_over_or() {
        let [a, b, c] = ["a", "b", "c"].map(|name| Condition::field(name).exists());
        let condition = a.or(b).and(c);
        for (names, expected) in [("", false), ("ab", false), ("c", false), ("ac", true), ("bc", true)] {
            let fields = names.bytes().map(|name| (vec![name].into(), Bytes::new())).collect();
            assert_eq!(condition.holds(&fields), expected, "{names}");
        }
    }

    #[test]
    fn oversized_condition_stops_growing_and_is_invalid() {
        let either = || Condition::field("a").exists().or(Condition::field("b").exists());
        let condition = (0..100).fold(either(), |condition, _| condition.and(either()));
        assert!(condition.tests().count() < 2 * MAX_CONDITION_TESTS && condition.validate().is_err());
    }

    #[test]
    fn digest_covers_everything_but_the_order() {
        let (a, b) = (Condition::field("a"), Condition::field("b"));
        let first = a.ge(1).and(b.exists());
        assert_eq!(first.digest(), b.exists().and(a.ge(1)).digest());
        for other in
            [a.ge(1).or(b.exists()), a.gt(1).and(b.exists()), a.ge("1").and(b.exists()), a.ge(1).and(b.is_missing())]
        {
            assert_ne!(first.digest(), other.digest(), "{other:?}");
        }
    }
}
