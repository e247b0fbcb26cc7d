//! Parses durations such as `30s` or `1h 30m`. HTTP headers, command-line options, settings and experiment files all
//! use this syntax.

use std::time::Duration;

const SECOND: u128 = 1_000_000_000;
const DAY: u128 = 86_400 * SECOND;
const YEAR: u128 = DAY * 36_525 / 100;

/// The names of each unit, and its length in nanoseconds. Months and years have their average length.
const UNITS: [(&[&str], u128); 10] = [
    (&["ns", "nsec", "nanos"], 1),
    (&["us", "µs", "usec"], 1_000),
    (&["ms", "msec", "millis"], 1_000_000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600 * SECOND),
    (&["d", "day", "days"], DAY),
    (&["w", "wk", "wks", "week", "weeks"], 7 * DAY),
    (&["month", "months"], DAY * 3_044 / 100),
    (&["y", "yr", "yrs", "year", "years"], YEAR),
];

/// Longer durations are rejected, so that adding a duration to a clock reading cannot overflow.
const MAX_YEARS: u128 = 1_000;

/// The reason why a string cannot be parsed as a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// A component of the duration does not start with a decimal number.
    #[error("expected a number such as 30 or 1.5, followed by a unit")]
    Number,
    /// A number is not followed by a unit.
    #[error("each number needs a unit: ms, s, m (minutes), h or d")]
    MissingUnit,
    /// The unit is unknown or ambiguous, such as `M`.
    #[error("unknown unit {0:?}: use ms, s, m (minutes), h or d, in lower case")]
    UnknownUnit(String),
    /// A unit is repeated, or follows a smaller one.
    #[error("use each unit once, starting with the largest")]
    Order,
    /// The duration exceeds the maximum.
    #[error("the maximum is {MAX_YEARS} years")]
    TooLong,
}

/// Parses one or more decimal numbers with their units, from the largest unit to the smallest. Spaces may separate
/// numbers and units, and `0` needs no unit. Fractions of a nanosecond are dropped.
///
/// # Errors
/// [`DurationError`] if the text has any other form, or exceeds 1,000 years.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    let mut rest = text.trim();
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    let mut total: u128 = 0;
    let mut previous_unit = u128::MAX;
    loop {
        let (number, after_number) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (name, after_unit) = split_while(after_number, char::is_alphabetic);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        if whole.is_empty() || fraction.is_empty() || fraction.contains('.') {
            return Err(DurationError::Number);
        }
        let unit = unit_nanos(name)?;
        if unit >= previous_unit {
            return Err(DurationError::Order);
        }
        let whole: u64 = whole.parse().map_err(|_| DurationError::TooLong)?;
        let fraction = fraction.bytes().rev().fold(0, |nanos, digit| (u128::from(digit - b'0') * unit + nanos) / 10);
        total += u128::from(whole) * unit + fraction;
        if total > MAX_YEARS * YEAR {
            return Err(DurationError::TooLong);
        }
        if after_unit.is_empty() {
            return Ok(Duration::from_nanos_u128(total));
        }
        previous_unit = unit;
        rest = after_unit;
    }
}

/// Splits off the leading characters that match, and drops the spaces after them.
fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    let (head, tail) = text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()));
    (head, tail.trim_start())
}

fn unit_nanos(name: &str) -> Result<u128, DurationError> {
    match UNITS.iter().find(|(names, _)| names.contains(&name)) {
        Some(&(_, nanos)) => Ok(nanos),
        None if name.is_empty() => Err(DurationError::MissingUnit),
        None => Err(DurationError::UnknownUnit(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_numbers_with_units() {
        for (text, millis) in [
            ("0", 0),
            ("20ms", 20),
            ("30m", 1_800_000),
            (" 30 minutes ", 1_800_000),
            ("1.5h", 5_400_000),
            ("1h30m", 5_400_000),
            ("1m 15s 5ms", 75_005),
            ("0.25s", 250),
            ("1month 1day", 2_716_416_000),
            ("1year", 31_557_600_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text:?}");
        }
    }

    #[test]
    fn rejects_ambiguous_durations() {
        let unknown = |unit: &str| DurationError::UnknownUnit(unit.to_owned());
        for (texts, error) in [
            (&["30M", "1h 30M"][..], unknown("M")),
            (&["30MS"], unknown("MS")),
            (&["1e3s"], unknown("e")),
            (&["30", "1h30", "1 5s", "1,5s", "1_000ms", "1:30"], DurationError::MissingUnit),
            (&["", "s", "-5s", "+5s", ".5s", "1.s", "1.2.3s", "PT30M", "5s, 10s"], DurationError::Number),
            (&["1m 1m", "30s 1m"], DurationError::Order),
            (&["1001y", "18446744073709551615s 1000000000ns", "99999999999999999999ns"], DurationError::TooLong),
        ] {
            for text in texts {
                assert_eq!(parse_duration(text), Err(error.clone()), "{text:?}");
            }
        }
    }
}
