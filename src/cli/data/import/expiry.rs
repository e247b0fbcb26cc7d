//! Parses the attribute that `--expires-from` names: a Unix time, or a date as programs and spreadsheets write it.

use std::time::UNIX_EPOCH;

use sloop_client::WallTime;

/// Smaller numbers are durations or the day numbers of a spreadsheet. As seconds, this is the start of 2000.
const MIN_SECONDS: u64 = 946_684_800;

/// From here on, a number counts milliseconds. As seconds, it would be after the year 9999.
const MIN_MILLIS: u64 = 1_000_000_000_000;

/// From 11 days on, a duration in milliseconds is as large as Unix seconds. Unlike them, it is usually whole days.
const DAY_MILLIS: u64 = 86_400_000;

/// How databases and people say that there is no expiry.
const NEVER: [&str; 5] = ["", "never", "infinity", "null", "\\N"];

/// POSIX puts later years of two digits into the last century.
const MAX_SHORT_YEAR: u64 = 68;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

const NOT_A_TIME: &str = "is not a time: use Unix seconds, a date such as 2027-03-04 or 2027-03-04 15:30+01:00, or \
                          nothing for a key that never expires";

const AMBIGUOUS: &str = "may begin with the day or the month: add --dates day-first or --dates month-first";

const WHOLE_DAYS: &str = "may be a duration in milliseconds: format the column as dates, or add --dates unix if it has \
                          Unix seconds";

const SHORT_YEAR: &str = "has no year of four digits: add --dates day-first, --dates month-first or --dates year-first";

/// How to read a date such as 03/04/2027, 28.03.15 or 1814400000.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DateOrder {
    DayFirst,
    MonthFirst,
    YearFirst,
    Unix,
}

impl DateOrder {
    pub(super) fn parse(text: &str) -> Result<DateOrder, String> {
        match text {
            "day-first" => Ok(DateOrder::DayFirst),
            "month-first" => Ok(DateOrder::MonthFirst),
            "year-first" => Ok(DateOrder::YearFirst),
            "unix" => Ok(DateOrder::Unix),
            _ => Err("choose day-first, month-first, year-first or unix".to_owned()),
        }
    }
}

/// Parses a time, which is in UTC unless it has an offset. Returns `None` for a key that never expires. The error
/// completes a sentence that starts with the text.
fn parse(text: &str, order: Option<DateOrder>) -> Result<Option<WallTime>, &'static str> {
    let is_all_nines = text.len() >= "9999999999".len() && text.bytes().all(|byte| byte == b'9');
    if is_all_nines || NEVER.iter().any(|never| text.eq_ignore_ascii_case(never)) {
        return Ok(None);
    }
    parse_time(text, order)
}

/// Parses a time like [`parse`]. If it has two readings, `proven` returns the orders that other records prove.
pub(super) fn parse_among<'a>(
    text: &str,
    order: Option<DateOrder>,
    proven: impl Fn() -> &'a [DateOrder],
) -> Result<Option<WallTime>, &'static str> {
    let only = |order, contradiction| proven().contains(&order) && !proven().contains(&contradiction);
    let order = match parse(text, order) {
        Err(WHOLE_DAYS) if proven().contains(&DateOrder::Unix) => DateOrder::Unix,
        Err(AMBIGUOUS) if only(DateOrder::DayFirst, DateOrder::MonthFirst) => DateOrder::DayFirst,
        Err(AMBIGUOUS) if only(DateOrder::MonthFirst, DateOrder::DayFirst) => DateOrder::MonthFirst,
        parsed => return parsed,
    };
    parse(text, Some(order))
}

/// Returns the order that a date such as 14/03/2027 proves. Dates with dots follow a convention of their own.
pub(super) fn proven_order(text: &str) -> Option<DateOrder> {
    // Whole hours may be another duration.
    if text.parse().is_ok_and(|n: f64| (MIN_SECONDS..MIN_MILLIS).contains(&(n as u64)) && n % 3_600_000.0 != 0.0) {
        return parse(text, None).is_ok_and(|time| time.is_some()).then_some(DateOrder::Unix);
    }
    match [None, Some(DateOrder::DayFirst), Some(DateOrder::MonthFirst)].map(|order| parse(text, order).is_ok()) {
        [true, true, false] if !text.contains('.') => Some(DateOrder::DayFirst),
        [true, false, true] => Some(DateOrder::MonthFirst),
        _ => None,
    }
}

fn parse_time(text: &str, order: Option<DateOrder>) -> Result<Option<WallTime>, &'static str> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    match (number(whole), millis(fraction)) {
        // As Unix times, these would be centuries away, and mean never.
        (Some(_), Some(_)) if [12, 14].contains(&whole.len()) && whole.starts_with("20") => {
            Err("may be a date and time without separators: write it like 2027-03-04 15:30")
        }
        (Some(time @ MIN_MILLIS..), Some(_)) if time < 1_000 * MIN_MILLIS => Ok(Some(WallTime(time))),
        (Some(MIN_MILLIS..), Some(_)) => Err("is too large for Unix seconds or milliseconds"),
        (Some(n @ MIN_SECONDS..), Some(0)) if n.is_multiple_of(DAY_MILLIS) && order != Some(DateOrder::Unix) => {
            Err(WHOLE_DAYS)
        }
        (Some(seconds @ MIN_SECONDS..), Some(millis)) => Ok(Some(WallTime(1_000 * seconds + millis))),
        (Some(_), Some(_)) if text.len() != "20270304".len() || whole != text => {
            Err("is too small for Unix seconds, so it may be a duration or a spreadsheet's day number: format the \
                 column as dates, and leave it empty for a key that never expires")
        }
        (None, _) | (_, None) if text.parse::<f64>().is_ok() => Err(NOT_A_TIME),
        _ => parse_date(&text.to_ascii_lowercase(), order),
    }
}

fn number(text: &str) -> Option<u64> {
    if text.starts_with('+') { None } else { text.parse().ok() }
}

/// Converts the decimal places of a second.
fn millis(places: &str) -> Option<u64> {
    if places.is_empty() || !places.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(places.bytes().chain(*b"00").take(3).fold(0, |sum, digit| 10 * sum + u64::from(digit - b'0')))
}

fn parse_date(text: &str, order: Option<DateOrder>) -> Result<Option<WallTime>, &'static str> {
    let (date, clock) = match text.find(':') {
        Some(colon) => {
            let date = text[..colon].trim_end_matches(|c: char| c.is_ascii_digit());
            (date, &text[date.len()..])
        }
        None => (text, "0:00"),
    };
    // XML puts a zone after a date. With a minus, it gives the same instant as a time of day would.
    let midnight = date.ends_with('+').then(|| format!("0:00+{clock}"));
    let clock = midnight.as_deref().unwrap_or(clock);
    let mut words = Vec::from_iter(
        date.split(|c: char| !c.is_alphanumeric())
            .filter(|word| !word.is_empty() && position(&WEEKDAYS, word).is_none()),
    );
    words.pop_if(|word| ["t", "at"].contains(word));
    // date(1) prints the year last.
    let clock = match clock.rsplit_once(' ') {
        Some((clock, year)) if words.len() == 2 => {
            words.push(year);
            clock
        }
        _ => clock,
    };
    // Go and .NET write the year 1 for a time that is not set, and MySQL the year 0.
    if words.len() == 3 && words.iter().any(|word| ["0000", "0001"].contains(word)) {
        return Ok(None);
    }
    let [year, month, day] = calendar_date(&words, date.contains('.'), order)?;
    match [year, month, day] {
        [0 | 1, ..=1, ..=1] => return Ok(None),
        [1970, 1, 1] => return Err("is the Unix time 0, which may mean never: leave it empty for that"),
        _ => {}
    }
    let midnight = humantime::parse_rfc3339(&format!("{year:04}-{month:02}-{day:02}T00:00:00Z"))
        .map_err(|_| "is not a valid date from 1970 to 9999")?;
    let midnight = WallTime(midnight.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64);
    Ok(Some(midnight.offset_by(time_of_day(clock)?)))
}

/// Returns the position, from 1, of the name that `word` is or abbreviates.
fn position(names: &[&str], word: &str) -> Option<u64> {
    names.iter().position(|name| word.len() >= 3 && name.starts_with(word)).map(|index| index as u64 + 1)
}

/// Returns the year, month and day. Dates with dots always begin with the day.
fn calendar_date(words: &[&str], has_dots: bool, order: Option<DateOrder>) -> Result<[u64; 3], &'static str> {
    // Letters after a number are the end of an ordinal, or the "t" of ISO 8601.
    let digits = |word: &str| number(word.trim_end_matches(['s', 't', 'n', 'r', 'd', 'h'])).ok_or(NOT_A_TIME);
    let is_year = |word: &str| digits(word).is_ok_and(|year| year >= 1_000);
    let long_year = |word: &str| match digits(word) {
        Ok(year @ ..=MAX_SHORT_YEAR) if word.trim_end_matches('t').len() == 2 => Ok(format!("20{year:02}")),
        _ => Err("has no year of four digits: write it like 2027-03-04"),
    };
    match *words {
        [compact] if compact.trim_end_matches('t').len() == 8 => {
            digits(compact).map(|date| [date / 10_000, date / 100 % 100, date % 100])
        }
        [year, month, day] if is_year(year) => {
            Ok([digits(year)?, position(&MONTHS, month).map_or_else(|| digits(month), Ok)?, digits(day)?])
        }
        [first, second, year] if is_year(year) => {
            let (month, day) = match (position(&MONTHS, first), position(&MONTHS, second)) {
                (Some(month), _) => (month, digits(second)?),
                (_, Some(month)) => (month, digits(first)?),
                _ => match (digits(first)?, digits(second)?, order) {
                    (month, day, Some(DateOrder::MonthFirst)) => (month, day),
                    (day, month, Some(DateOrder::DayFirst)) => (month, day),
                    (day, month, _) if has_dots || day > 12 || day == month => (month, day),
                    (month, day @ 13.., _) => (month, day),
                    _ => return Err(AMBIGUOUS),
                },
            };
            Ok([digits(year)?, month, day])
        }
        // A year of two digits may be first or last, so only the user can tell.
        [first, second, last] if digits(last).is_ok() => match order {
            Some(DateOrder::YearFirst) => calendar_date(&[&long_year(first)?, second, last], has_dots, order),
            Some(DateOrder::Unix) | None => Err(SHORT_YEAR),
            Some(_) => calendar_date(&[first, second, &long_year(last)?], has_dots, order),
        },
        _ => Err(NOT_A_TIME),
    }
}

/// Parses a text such as `3:30 pm +01:00` into milliseconds after midnight in UTC.
fn time_of_day(text: &str) -> Result<i64, &'static str> {
    let (clock, rest) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(text.len()));
    let (clock, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, "0"));
    let (hour, minute, second) = match Vec::from_iter(clock.split(':').map(number))[..] {
        [Some(hour), Some(minute @ ..60)] if fraction == "0" => (hour, minute, 0),
        [Some(hour), Some(minute @ ..60), Some(second @ ..=60)] => (hour, minute, second),
        _ => return Err(NOT_A_TIME),
    };
    let rest = rest.trim_start();
    let (hour, zone) = match (hour, rest.split_at_checked(2)) {
        (1..=12, Some(("am", zone))) => (hour % 12, zone),
        (1..=12, Some(("pm", zone))) => (hour % 12 + 12, zone),
        (..24, _) => (hour, rest),
        _ => return Err(NOT_A_TIME),
    };
    let local = 1_000 * (3_600 * hour + 60 * minute + second) + millis(fraction).ok_or(NOT_A_TIME)?;
    let offset =
        offset_minutes(zone.trim()).ok_or("has an unknown or ambiguous time zone: use an offset such as +01:00")?;
    Ok(local.cast_signed() - 60_000 * offset)
}

fn offset_minutes(zone: &str) -> Option<i64> {
    let zone = ["z", "utc", "gmt"].iter().find_map(|name| zone.strip_prefix(name)).unwrap_or(zone).trim_start();
    // Go and JavaScript add the zone's name after its offset.
    let (sign, digits) = match zone.split(' ').next()?.split_at_checked(1) {
        None if zone.is_empty() => return Some(0),
        Some(("+", digits)) => (1, digits),
        Some(("-", digits)) => (-1, digits),
        _ => return None,
    };
    let (hours, minutes) = match digits.split_once(':') {
        Some((hours, minutes)) => (number(hours)?, number(minutes)?),
        None if digits.len() <= 2 => (number(digits)?, 0),
        None => (number(digits)? / 100, number(digits)? % 100),
    };
    (hours < 24 && minutes < 60).then(|| sign * (60 * hours + minutes).cast_signed())
}
