//! Parses YCSB workload files (the properties of `CoreWorkload`).
//!
//! Values have no fields in sloop, so their size is `fieldcount` times `fieldlength`. An unsupported property is an
//! error if it would change the measurement, and is otherwise reported as ignored.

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
    /// `target`, in operations per second.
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

/// Properties that support only certain values, with those values and the reason.
const FIXED: [(&str, &[&str], &str); 5] = [
    ("scanproportion", &["0", "0.0"], "there are no scans"),
    ("fieldlengthdistribution", &["constant"], "all values have the same size"),
    ("dataintegrity", &["false"], "values are random and cannot be checked"),
    ("insertstart", &["0"], "keys are numbered from 0"),
    (
        "workload",
        &["site.ycsb.workloads.CoreWorkload", "com.yahoo.ycsb.workloads.CoreWorkload"],
        "only CoreWorkload is supported",
    ),
];

impl Properties {
    /// Parses the text of a workload file.
    ///
    /// # Errors
    /// Describes the first property that is invalid or unsupported.
    pub fn parse(text: &str) -> Result<Properties, String> {
        let mut raw = RawProperties { values: lines(text)? };
        raw.check_fixed()?;
        let field_bytes: usize = raw.number("fieldlength", "a number of bytes")?.unwrap_or(100);
        let fields = raw.number("fieldcount", "a number of fields")?.unwrap_or(10);
        let properties = Properties {
            keys: raw.number("recordcount", "a number of keys")?,
            operations: raw.number("operationcount", "a number of operations")?,
            rate: raw.number("target", "a number of operations per second")?.map(|rate: u64| rate as f64),
            mix: raw.mix()?,
            distribution: raw.distribution()?,
            value_bytes: field_bytes.saturating_mul(fields),
            ignored: raw.values.into_keys().map(str::to_owned).collect(),
        };
        if properties.value_bytes <= MAX_VALUE_BYTES {
            return Ok(properties);
        }
        Err(format!("fieldlength={field_bytes}: fieldcount times fieldlength must not exceed {MAX_VALUE_BYTES} bytes"))
    }
}

/// The properties that have not been consumed yet.
struct RawProperties<'a> {
    values: BTreeMap<&'a str, &'a str>,
}

impl RawProperties<'_> {
    fn check_fixed(&mut self) -> Result<(), String> {
        for (name, supported, reason) in FIXED {
            if let Some(value) = self.values.remove(name)
                && !supported.contains(&value)
            {
                return Err(format!("{name}={value}: {reason}"));
            }
        }
        Ok(())
    }

    fn number<T: FromStr>(&mut self, name: &str, expected: &str) -> Result<Option<T>, String> {
        let number = |value: &str| value.parse().map_err(|_| unexpected(name, value, expected));
        self.values.remove(name).map(number).transpose()
    }

    fn mix(&mut self) -> Result<Mix, String> {
        let expected = "a proportion of 0 or more (not all 0)";
        let mut proportions = vec![];
        for (name, kind, default) in PROPORTIONS {
            let proportion = self.number(name, expected)?.unwrap_or(default);
            if !(0.0..=1e9).contains(&proportion) {
                return Err(unexpected(name, proportion, expected));
            }
            if proportion > 0.0 {
                proportions.push((kind, proportion));
            }
        }
        let sum: f64 = proportions.iter().map(|(_, proportion)| proportion).sum();
        if sum == 0.0 {
            return Err(unexpected("readproportion", 0, expected));
        }
        for (_, proportion) in &mut proportions {
            *proportion /= sum;
        }
        Ok(Mix { proportions })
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

/// Splits lines as `java.util.Properties` does, but without escapes: `=`, `:` or a space separates name and value,
/// comments start with `#` or `!`, and the last value of a name wins.
fn lines(text: &str) -> Result<BTreeMap<&str, &str>, String> {
    let mut found = BTreeMap::new();
    for (i, line) in text.lines().flat_map(|line| line.split('\r')).map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let invalid = || format!("line {}: {line:?} is not of the form name=value", i + 1);
        let (name, value) = line.split_once(['=', ':', ' ']).ok_or_else(invalid)?;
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
        let text = "  fieldcount = 1\nfieldlength: 7\r\n! a comment\rtarget 500\nthreadcount=4\nfieldlength=8";
        let parsed = Properties::parse(text).unwrap();
        assert_eq!((parsed.value_bytes, parsed.rate), (8, Some(500.0)));
        assert_eq!(parsed.ignored, ["threadcount"]);
    }

    #[test]
    fn proportions_are_normalized() {
        let text = "readproportion=1\nupdateproportion=0\ninsertproportion=2\nreadmodifywriteproportion=1";
        let parsed = Properties::parse(text).unwrap();
        assert_eq!(
            parsed.mix.proportions,
            [(OpKind::Get, 0.25), (OpKind::Insert, 0.5), (OpKind::ReadModifyWrite, 0.25)]
        );
    }

    #[test]
    fn unsupported_values_are_errors() {
        let cases = [
            ("scanproportion=0.95", "scanproportion=0.95: there are no scans"),
            ("dataintegrity=true", "dataintegrity=true: values are random and cannot be checked"),
            ("fieldlengthdistribution=zipfian", "fieldlengthdistribution=zipfian: all values have the same size"),
            ("insertstart=5", "insertstart=5: keys are numbered from 0"),
            ("workload=my.Own", "workload=my.Own: only CoreWorkload is supported"),
            (
                "requestdistribution=hotspot",
                "requestdistribution=hotspot: uniform, zipfian, latest or recent is expected",
            ),
            ("recordcount=many", "recordcount=many: a number of keys is expected"),
            (
                "readproportion=0\nupdateproportion=0",
                "readproportion=0: a proportion of 0 or more (not all 0) is expected",
            ),
            ("nonsense", "line 1: \"nonsense\" is not of the form name=value"),
        ];
        for (text, message) in cases {
            assert_eq!(Properties::parse(text), Err(message.to_owned()));
        }
        assert!(Properties::parse("readproportion=-1").is_err());
        assert!(Properties::parse("readproportion=NaN").is_err());
        assert!(Properties::parse("fieldlength=99999999").is_err());
    }
}
