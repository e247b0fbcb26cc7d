//! Encodes the condition of a patch, and the fields that a node has found for one that does not hold.
//!
//! ```text
//! condition = count u32, repeated: (count u32, repeated: test)
//! test      = name length u32, name, then 0 u8 (exists) | 1 u8 (is missing)
//!           | 2 to 7 u8 (=, !=, <, <=, >, >=), then 0 u8, number i64 | 1 u8, length u32, bytes
//! found     = count u32, repeated: name length u32, name, value
//! ```
//! Other fields are as in [`request`](crate::request).

use bytes::{BufMut, BytesMut};

use crate::codec::{DecodeError, Reader, Result, put_bytes32, put_list, unknown_tag};
use crate::limits::{MAX_CONDITION_TESTS, MAX_VALUE_BYTES};
use crate::message::{Comparison, Condition, FieldTest, FoundFields, Literal, Predicate};

pub(crate) fn condition_bytes(condition: &Condition) -> usize {
    let operand_bytes = |test: &FieldTest| match &test.predicate {
        Predicate::Exists(_) => 0,
        Predicate::Compare(_, Literal::Integer(_)) => 1 + 8,
        Predicate::Compare(_, Literal::Bytes(bytes)) => 1 + 4 + bytes.len(),
    };
    let tests: usize = condition.tests().map(|test| 4 + test.name.len() + 1 + operand_bytes(test)).sum();
    4 + 4 * condition.alternatives.len() + tests
}

pub(crate) fn put_condition(out: &mut BytesMut, condition: &Condition) {
    put_list(out, condition.alternatives.iter(), |out, tests| put_list(out, tests.iter(), put_test));
}

fn put_test(out: &mut BytesMut, test: &FieldTest) {
    put_bytes32(out, &test.name);
    match &test.predicate {
        Predicate::Exists(exists) => out.put_u8(u8::from(!exists)),
        Predicate::Compare(comparison, Literal::Integer(number)) => {
            out.put_slice(&[*comparison as u8, 0]);
            out.put_i64_le(*number);
        }
        Predicate::Compare(comparison, Literal::Bytes(bytes)) => {
            out.put_slice(&[*comparison as u8, 1]);
            put_bytes32(out, bytes);
        }
    }
}

pub(crate) fn get_condition(from: &mut Reader) -> Result<Condition> {
    let what = "tests of a condition";
    let mut found = 0;
    let alternatives = from.list(what, MAX_CONDITION_TESTS, 4, |from| {
        let tests: Vec<FieldTest> = from.list(what, MAX_CONDITION_TESTS, 4 + 1, get_test)?;
        found += tests.len();
        if found > MAX_CONDITION_TESTS {
            return Err(DecodeError::TooLong { what, found, max: MAX_CONDITION_TESTS });
        }
        Ok(tests)
    })?;
    Ok(Condition { alternatives })
}

fn get_test(from: &mut Reader) -> Result<FieldTest> {
    let name = from.bytes32("field name", MAX_VALUE_BYTES)?.into();
    let predicate = match from.u8("operator")? {
        tag @ (0 | 1) => Predicate::Exists(tag == 0),
        tag => {
            let known = Comparison::ALL.iter().find(|(comparison, _)| *comparison as u8 == tag);
            let (comparison, _) = known.ok_or_else(|| unknown_tag("operator", tag))?;
            let operand = if from.flag("kind of operand")? {
                Literal::Bytes(from.value()?.bytes().clone())
            } else {
                Literal::Integer(from.u64("operand")?.cast_signed())
            };
            Predicate::Compare(*comparison, operand)
        }
    };
    Ok(FieldTest { name, predicate })
}

/// Returns the size of the encoding of `fields`, in bytes.
pub fn found_fields_bytes(fields: &FoundFields) -> usize {
    4 + fields.iter().map(|(name, value)| 4 + name.len() + 4 + value.len()).sum::<usize>()
}

/// Encodes the fields that a condition has found.
pub fn put_found_fields(out: &mut impl BufMut, fields: &FoundFields) {
    put_list(out, fields.iter(), |out, (name, value)| {
        put_bytes32(out, name);
        put_bytes32(out, value);
    });
}

/// Decodes the fields that a condition has found.
///
/// # Errors
/// [`DecodeError`] if the input is truncated, or has more fields than a condition can name.
pub fn get_found_fields(from: &mut Reader) -> Result<FoundFields> {
    from.list("found fields", MAX_CONDITION_TESTS, 4 + 4, |from| {
        Ok((from.value()?.bytes().clone(), from.value()?.bytes().clone()))
    })
}
