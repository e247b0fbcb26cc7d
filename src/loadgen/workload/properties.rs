//! Reads workload files of YCSB (the properties of CoreWorkload).
//!
//! A value has no fields here: its size is `fieldcount` times `fieldlength`. A property is an error if it is not
//! supported, and would change the measurement. Other unsupported properties are returned as ignored.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use sloop_wire::limits::MAX_VALUE_BYTES;

use super::distribution::Distribution;
use super::operation::{Mix, OpKind};

/// The contents of a workload file.
#[derive(Clone, Debug, PartialEq)]
pub struct Properties {
    /// `recordcount`.
    pub keys: Option<u64>,
    /// `operationcount`.
    pub operations: Option<u64>,
    /// `target`, operations a second.
    pub rate: Option<f64>,
    /// The proportions, scaled to a sum of 1.
    pub mix: Mix,
    /// `requestdistribution`.
    pub distribution: Distribution,
    /// `fieldcount` times `fieldlength`.
    pub value_bytes: usize,
    /// Properties that had no effect, sorted by name.
    pub ignored: Vec<String>,
}

/// The proportion of each kind of operation, with YCSB's defaults.
const PROPORTIONS: [(&str, OpKind, f64); 4] = [
    ("readproportion", OpKind::Get, 0.95),
    ("updateproportion", OpKind::Put, 0.05),
    ("insertproportion", OpKind::Insert, 0.0),
    ("readmodifywriteproportion", OpKind::ReadModifyWrite, 0.0),
];

/// Properties with their supported values, and why others are not supported.
const FIXED: [(&str, &[&str], &str); 5] = [
    ("scanproportion", &["0", "0.0"], "there are no scans"),
    ("fieldlengthdistribution", &["constant"], "all values have the same size"),
    ("dataintegrity", &["false"], "values are random and cannot be checked"),
    ("insertstart", &["0"], "keys are numbered from 0"),
    (
        "workload",
        &["site.ycsb.workloads.CoreWorkload", "com.yahoo.ycsb.workloads.CoreWorkload"],
        "only CoreWorkload is understood",
    ),
];

impl Properties {
    /// Parses the text of a workload file.
    ///
    /// # Errors
    /// The first property that is invalid or not supported, and why.
    pub fn parse(text: &str) -> Result<Properties, String> {
        let mut given = RawProperties { values: lines(text)? };
        given.check_fixed()?;
        let field_bytes: usize = given.number("fieldlength", "a number of bytes")?.unwrap_or(100);
        let fields = given.number("fieldcount", "a number of fields")?.unwrap_or(10);
        let properties = Properties {
            keys: given.number("recordcount", "a number of keys")?,
            operations: given.number("operationcount", "a number of operations")?,
            rate: given.number("target", "operations a second")?.map(|rate: u64| rate as f64),
            mix: given.mix()?,
            distribution: given.distribution()?,
            value_bytes: field_bytes.saturating_mul(fields),
            ignored: given.values.into_keys().map(str::to_owned).collect(),
        };
        if properties.value_bytes <= MAX_VALUE_BYTES {
            return Ok(properties);
        }
        let why = "fieldcount times fieldlength is more than the";
        Err(format!("fieldlength={field_bytes}: {why} {MAX_VALUE_BYTES} bytes that a value can have"))
    }
}

/// Properties that are not parsed yet.
struct RawProperties<'a> {
    values: BTreeMap<&'a str, &'a str>,
}

impl RawProperties<'_> {
    fn check_fixed(&mut self) -> Result<(), String> {
        for (name, supported, why) in FIXED {
            if let Some(value) = self.values.remove(name)
                && !supported.contains(&value)
            {
                return Err(format!("{name}={value}: {why}"));
            }
        }
        Ok(())
    }

    fn number<T: FromStr>(&mut self, name: &str, expected: &str) -> Result<Option<T>, String> {
        let number = |value: &str| value.parse().map_err(|_| unexpected(name, value, expected));
        self.values.remove(name).map(number).transpose()
    }

    fn mix(&mut self) -> Result<Mix, String> {
        let expected = "a share of 0 or more, and not all of them 0,";
        let mut shares = vec![];
        for (name, kind, default) in PROPORTIONS {
            let share = self.number(name, expected)?.unwrap_or(default);
            if !(0.0..=1e9).contains(&share) {
                return Err(unexpected(name, share, expected));
            }
            if share > 0.0 {
                shares.push((kind, share));
            }
        }
        let sum: f64 = shares.iter().map(|(_, share)| share).sum();
        if sum == 0.0 {
            return Err(unexpected("readproportion", 0, expected));
        }
        shares.iter_mut().for_each(|(_, share)| *share /= sum);
        Ok(Mix { proportions: shares })
    }

    fn distribution(&mut self) -> Result<Distribution, String> {
        let name = "requestdistribution";
        let value = self.values.remove(name).unwrap_or("uniform");
        Distribution::named(value).ok_or_else(|| unexpected(name, value, "uniform, zipfian, latest or recent"))
    }
}

fn unexpected(name: &str, value: impl Display, expected: &str) -> String {
    format!("{name}={value}: {expected} is expected")
}

/// Splits lines as java.util.Properties does, but without escapes. `=`, `:` or a space is between name and value, and
/// comments begin with `#` or `!`. The last line with a name counts.
fn lines(text: &str) -> Result<BTreeMap<&str, &str>, String> {
    let mut found = BTreeMap::new();
    for (at, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let wrong = || format!("line {}: {line:?} is no property; one is name=value", at + 1);
        let (name, value) = line.split_once(['=', ':', ' ']).ok_or_else(wrong)?;
        found.insert(name.trim(), value.trim_start_matches([' ', '=', ':']));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Workload A as YCSB ships it.
    const A: &str = "# Yahoo! Cloud System Benchmark\n\
        recordcount=1000\n\
        operationcount=1000\n\
        workload=site.ycsb.workloads.CoreWorkload\n\
        \n\
        readallfields=true\n\
        \n\
        readproportion=0.5\n\
        updateproportion=0.5\n\
        scanproportion=0\n\
        insertproportion=0\n\
        \n\
        requestdistribution=zipfian\n";

    #[test]
    fn parses_ycsb_workload_a() {
        let a = Properties::parse(A).unwrap();
        assert_eq!((a.keys, a.operations, a.rate), (Some(1_000), Some(1_000), None));
        assert_eq!(a.mix.proportions, [(OpKind::Get, 0.5), (OpKind::Put, 0.5)]);
        assert_eq!((a.distribution, a.value_bytes), (Distribution::Zipfian, 1_000));
        assert_eq!(a.ignored, ["readallfields"]);
    }

    #[test]
    fn defaults_match_ycsb() {
        let empty = Properties::parse("").unwrap();
        assert_eq!(empty.mix.proportions, [(OpKind::Get, 0.95), (OpKind::Put, 0.05)]);
        assert_eq!((empty.distribution, empty.value_bytes), (Distribution::Uniform, 1_000));
        assert_eq!((empty.keys, empty.ignored), (None, vec![]));
    }

    #[test]
    fn separators_and_duplicates_follow_java_properties() {
        let text = "  fieldcount = 1\nfieldlength: 7\n! a comment\ntarget 500\nthreadcount=4\nfieldlength=8";
        let read = Properties::parse(text).unwrap();
        assert_eq!((read.value_bytes, read.rate), (8, Some(500.0)));
        assert_eq!(read.ignored, ["threadcount"]);
    }

    #[test]
    fn proportions_are_normalized() {
        let text = "readproportion=1\nupdateproportion=0\ninsertproportion=2\nreadmodifywriteproportion=1";
        let read = Properties::parse(text).unwrap();
        assert_eq!(read.mix.proportions, [(OpKind::Get, 0.25), (OpKind::Insert, 0.5), (OpKind::ReadModifyWrite, 0.25)]);
    }

    #[test]
    fn unsupported_values_are_errors() {
        let cases = [
            ("scanproportion=0.95", "scanproportion=0.95: there are no scans"),
            ("dataintegrity=true", "dataintegrity=true: values are random and cannot be checked"),
            ("fieldlengthdistribution=zipfian", "fieldlengthdistribution=zipfian: all values have the same size"),
            ("insertstart=5", "insertstart=5: keys are numbered from 0"),
            ("workload=my.Own", "workload=my.Own: only CoreWorkload is understood"),
            (
                "requestdistribution=hotspot",
                "requestdistribution=hotspot: uniform, zipfian, latest or recent is expected",
            ),
            ("recordcount=many", "recordcount=many: a number of keys is expected"),
            (
                "readproportion=0\nupdateproportion=0",
                "readproportion=0: a share of 0 or more, and not all of them 0, is expected",
            ),
            ("nonsense", "line 1: \"nonsense\" is no property; one is name=value"),
        ];
        for (text, message) in cases {
            assert_eq!(Properties::parse(text).map_err(|error| error.to_string()), Err(message.to_owned()));
        }
        assert!(Properties::parse("readproportion=-1").is_err());
        assert!(Properties::parse("readproportion=NaN").is_err());
        assert!(Properties::parse("fieldlength=99999999").is_err());
    }
}
