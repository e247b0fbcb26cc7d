//! Parses numbers with a fraction: the scores of sorted sets, and the operands of INCRBYFLOAT.

use std::iter;

use crate::error::Error;

/// Redis takes a longer text for an invalid operand.
const MAX_DECIMAL_BYTES: usize = 5 * 1024 - 1;

/// The number of decimal places that INCRBYFLOAT keeps.
const PLACES: usize = 17;

/// Parses what C's `strtod` parses completely, except for leading space and NaN.
fn parse(text: &[u8], invalid: Error) -> Result<f64, Error> {
    match str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok()) {
        Some(number) if !number.is_nan() => Ok(number),
        _ if matches!(unsigned(text), [b'0', b'x' | b'X', _, ..]) => {
            Err(Error::unsupported("sloop does not read hexadecimal numbers"))
        }
        _ => Err(invalid),
    }
}

fn unsigned(text: &[u8]) -> &[u8] {
    if let [b'+' | b'-', rest @ ..] = text { rest } else { text }
}

/// Splits a text at the first of the `separators`, if it has any.
fn split<'a>(text: &'a [u8], separators: &[u8]) -> (&'a [u8], Option<&'a [u8]>) {
    text.iter()
        .position(|byte| separators.contains(byte))
        .map_or((text, None), |at| (&text[..at], Some(&text[at + 1..])))
}

/// Parses a score, which must not overflow to infinity or underflow to zero.
pub(crate) fn parse_score(text: &[u8]) -> Result<f64, Error> {
    check_range(text, parse(text, Error::NOT_A_FLOAT)?)
}

/// Rejects the score that `text` has been parsed to if it has overflowed or underflowed.
pub(crate) fn check_range(text: &[u8], score: f64) -> Result<f64, Error> {
    let has_digits = || split(text, b"eE").0.iter().any(|byte| matches!(byte, b'1'..=b'9'));
    if (score == 0.0 || score.is_infinite()) && has_digits() { Err(Error::NOT_A_FLOAT) } else { Ok(score) }
}

/// Parses one end of a range of scores, for which Redis is more lenient.
pub(crate) fn parse_bound(text: &[u8]) -> Result<f64, Error> {
    match split(text, b"\0").0 {
        b"" => Ok(0.0),
        text => parse(text.trim_ascii_start(), Error::new("ERR min or max is not a float")),
    }
}

/// An operand of INCRBYFLOAT. Redis uses C's `long double`, which differs between processors, and prints 17 decimal
/// places. Exact decimal arithmetic gives the same sums without their rounding errors, on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decimal {
    /// In units of the last decimal place.
    Finite(i128),
    Infinite,
}

impl Decimal {
    pub(crate) const ZERO: Decimal = Decimal::Finite(0);

    /// Parses a number, and rounds it to [`PLACES`]. `invalid` is the error for anything else.
    pub(crate) fn parse(text: &[u8], invalid: Error) -> Result<Decimal, Error> {
        if text.len() > MAX_DECIMAL_BYTES {
            return Err(invalid);
        }
        parse(text, invalid.clone())?;
        if !text.iter().any(u8::is_ascii_digit) {
            return Ok(Decimal::Infinite);
        }
        let (mantissa, exponent) = split(unsigned(text), b"eE");
        let exponent: i16 = String::from_utf8_lossy(exponent.unwrap_or(b"0")).parse().map_err(|_| invalid)?;
        let (whole, fraction) = split(mantissa, b".");
        let Some(kept) = (whole.len() + PLACES).checked_add_signed(exponent.into()) else { return Ok(Decimal::ZERO) };
        let digits = whole.iter().chain(fraction.unwrap_or_default()).map(|digit| i128::from(digit - b'0'));
        let mut digits = digits.chain(iter::repeat(0));
        let units = digits.by_ref().take(kept).try_fold(0_i128, |sum, digit| sum.checked_mul(10)?.checked_add(digit));
        let units =
            units.and_then(|units| units.checked_add((digits.next() >= Some(5)).into())).ok_or_else(too_large)?;
        Ok(Decimal::Finite(if text.starts_with(b"-") { -units } else { units }))
    }

    /// Returns the sum, without an exponent or trailing zeros.
    pub(crate) fn format_sum(self, other: Decimal) -> Result<String, Error> {
        let (Decimal::Finite(left), Decimal::Finite(right)) = (self, other) else {
            return Err(Error::new("ERR increment would produce NaN or Infinity"));
        };
        let sum = left.checked_add(right).ok_or_else(too_large)?;
        let (units, one) = (sum.unsigned_abs(), 10_u128.pow(PLACES as u32));
        let text = format!("{}{}.{:0PLACES$}", if sum < 0 { "-" } else { "" }, units / one, units % one);
        Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned())
    }
}

fn too_large() -> Error {
    Error::unsupported("INCRBYFLOAT and HINCRBYFLOAT need numbers between -1.7e21 and 1.7e21")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::format_float;

    #[test]
    fn scores_are_printed_as_in_redis() {
        for text in [
            "0",
            "-0",
            "inf",
            "-inf",
            "0.1",
            "0.000001",
            "1e-7",
            "0.0012345678",
            "1.2345678e-4",
            "1800000000.123456",
            "1.8000000001234567e+9",
            "4611686018427387904",
            "9223372036854776000",
            "1e+19",
            "-1.5e+300",
        ] {
            assert_eq!(format_float(parse_score(text.as_bytes()).unwrap()), text);
        }
    }

    #[test]
    fn bad_scores_are_rejected() {
        for text in ["", " 1", "1 ", "nan", "1e999", "1e-999", "(1", "1,5"] {
            assert_eq!(parse_score(text.as_bytes()), Err(Error::NOT_A_FLOAT), "{text}");
        }
    }

    #[test]
    fn decimal_sums_are_exact() {
        let sum = |left: &str, right: &str| {
            let parse = |text: &str| Decimal::parse(text.as_bytes(), Error::NOT_A_FLOAT);
            parse(left)?.format_sum(parse(right)?)
        };
        for (left, right, expected) in [
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "+2E2", "5200"),
            (".5", "-1.", "-0.5"),
            ("-0", "-1e-30", "0"),
            ("0", "1.6e-17", "0.00000000000000002"),
            ("9223372036854775807", "1", "9223372036854775808"),
        ] {
            assert_eq!(sum(left, right).unwrap(), expected);
        }
        assert_eq!([sum("1e21", "1e21"), sum("0", "1e400")], [Err(too_large()), Err(too_large())]);
    }
}
