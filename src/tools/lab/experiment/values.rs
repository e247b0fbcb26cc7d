//! The value types of experiment files, and their syntax.

use std::fmt;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use sloop_wire::duration::parse_duration;
use sloop_wire::limits::MAX_REPLICATION_FACTOR;
use toml::Value;

/// A parameter sweep: one value or a list of values. The experiment runs with each of them.
#[derive(Clone, Debug, PartialEq)]
pub struct Sweep<T>(pub Vec<T>);

impl<T> From<T> for Sweep<T> {
    fn from(value: T) -> Sweep<T> {
        Sweep(vec![value])
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Sweep<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Sweep<T>, D::Error> {
        let values = match Value::deserialize(from)? {
            Value::Array(values) if values.is_empty() => return Err(D::Error::custom("the list is empty")),
            Value::Array(values) => values,
            value => vec![value],
        };
        let parsed: Result<Vec<T>, _> = values.into_iter().map(Value::try_into).collect();
        parsed.map(Sweep).map_err(|error| D::Error::custom(error.message()))
    }
}

/// A duration, such as `"20ms"` or `"10s"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Time(pub Duration);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Time, String> {
        let time = parse_duration(&text);
        time.map(Time).map_err(|error| format!("{text:?} is not a duration such as \"20ms\" or \"10s\": {error}"))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

/// A number of bytes, such as `100` or `"4KiB"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Text")]
pub struct Size(pub u64);

impl TryFrom<Text> for Size {
    type Error = String;

    fn try_from(Text(text): Text) -> Result<Size, String> {
        let size = text.parse::<bytesize::ByteSize>();
        size.map(|size| Size(size.0)).map_err(|_| format!("{text:?} is not a size such as 100 or \"4KiB\""))
    }
}

/// Any scalar value, converted to a string.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text(pub String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Text, D::Error> {
        match Value::deserialize(from)? {
            Value::String(text) => Ok(Text(text)),
            Value::Integer(number) => Ok(Text(number.to_string())),
            Value::Float(number) => Ok(Text(number.to_string())),
            Value::Boolean(flag) => Ok(Text(flag.to_string())),
            other => Err(D::Error::custom(format!("{other} is not a string, a number or a boolean"))),
        }
    }
}

/// A replication factor with read and write quorums, such as `"N3 R2 W2"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Quorum {
    /// The replication factor.
    pub n: u8,
    /// The read quorum.
    pub r: u8,
    /// The write quorum.
    pub w: u8,
}

impl Quorum {
    /// The default configuration of a cluster.
    pub(crate) const DEFAULT: Quorum = Quorum { n: 3, r: 2, w: 2 };

    /// Returns whether R and W are from 1 to N, and N is at most [`MAX_REPLICATION_FACTOR`].
    pub(crate) fn is_valid(self) -> bool {
        let Quorum { n, r, w } = self;
        (1..=MAX_REPLICATION_FACTOR).contains(&n) && (1..=n).contains(&r) && (1..=n).contains(&w)
    }

    /// Returns whether R + W > N, so that every read sees every acknowledged write.
    pub(crate) fn overlaps(self) -> bool {
        u16::from(self.r) + u16::from(self.w) > u16::from(self.n)
    }
}

impl TryFrom<String> for Quorum {
    type Error = String;

    fn try_from(text: String) -> Result<Quorum, String> {
        let limits = format!("R and W from 1 to N and N up to {MAX_REPLICATION_FACTOR}");
        let invalid = || format!("{text:?} is not of the form \"N3 R2 W2\", with {limits}");
        let [mut n, mut r, mut w] = [None; 3];
        for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
            let (name, number) = word.split_at_checked(1).ok_or_else(invalid)?;
            let field = match name {
                "N" | "n" => &mut n,
                "R" | "r" => &mut r,
                "W" | "w" => &mut w,
                _ => return Err(invalid()),
            };
            *field = Some(number.trim_start_matches('=').parse::<u8>().map_err(|_| invalid())?);
        }
        let (Some(n), Some(r), Some(w)) = (n, r, w) else { return Err(invalid()) };
        let quorum = Quorum { n, r, w };
        if quorum.is_valid() { Ok(quorum) } else { Err(invalid()) }
    }
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "N{} R{} W{}", self.n, self.r, self.w)
    }
}

/// A delay: a duration, or a range such as `"5ms..20ms"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Delay {
    pub min: Time,
    pub max: Time,
}

impl TryFrom<String> for Delay {
    type Error = String;

    fn try_from(text: String) -> Result<Delay, String> {
        let time = |text: &str| Time::try_from(text.trim().to_owned());
        let (min, max) = match text.split_once("..") {
            Some((min, max)) => (time(min)?, time(max)?),
            None => (time(&text)?, time(&text)?),
        };
        if min <= max { Ok(Delay { min, max }) } else { Err(format!("{text:?}: the minimum exceeds the maximum")) }
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { self.min.fmt(f) } else { write!(f, "{}..{}", self.min, self.max) }
    }
}

/// A target throughput: operations per second, or a percentage of the cluster's capacity such as `"70%"`.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Text")]
pub enum Rate {
    Number(f64),
    /// Percent of the capacity, which is measured first.
    Percent(f64),
}

impl TryFrom<Text> for Rate {
    type Error = String;

    fn try_from(Text(text): Text) -> Result<Rate, String> {
        let (number, is_percent) = match text.strip_suffix('%') {
            Some(number) => (number.trim(), true),
            None => (&*text, false),
        };
        let max = if is_percent { 1_000.0 } else { 1e7 };
        match number.parse::<f64>() {
            Ok(number) if number > 0.0 && number <= max && is_percent => Ok(Rate::Percent(number)),
            Ok(number) if number > 0.0 && number <= max => Ok(Rate::Number(number)),
            _ => {
                Err(format!("{text:?} is not a rate such as 500 (operations per second) or \"70%\" (of the capacity)"))
            }
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rate::Number(number) => write!(f, "{number}"),
            Rate::Percent(number) => write!(f, "{number}%"),
        }
    }
}

/// Selects nodes by a count, a name or a list of names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeSelector {
    /// This many random nodes.
    Any(usize),
    /// The nodes with these names.
    Named(Vec<String>),
}

impl<'de> Deserialize<'de> for NodeSelector {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<NodeSelector, D::Error> {
        let Sweep(values) = Sweep::<Text>::deserialize(from)?;
        let names: Vec<String> = values.into_iter().map(|Text(name)| name).collect();
        match names[0].parse::<usize>() {
            Ok(count @ 1..) if names.len() == 1 => Ok(NodeSelector::Any(count)),
            Ok(0) => Err(D::Error::custom("0 nodes: give a number from 1, a name such as \"n2\", or a list of names")),
            _ => Ok(NodeSelector::Named(names)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    struct One<T> {
        one: T,
    }

    fn read<T: for<'de> Deserialize<'de>>(text: &str) -> Result<T, String> {
        let read: Result<One<T>, _> = toml::from_str(&format!("one = {text}"));
        read.map(|read| read.one).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn sweep_accepts_a_value_or_list() {
        assert_eq!(read("3"), Ok(Sweep(vec![3u8])));
        assert_eq!(read("[1, 2, 3]"), Ok(Sweep(vec![1u8, 2, 3])));
        assert_eq!(read("[\"1s\", \"20ms\"]").map(|Sweep::<Time>(times)| times.len()), Ok(2));
        assert!(read::<Sweep<u8>>("[]").unwrap_err().contains("empty"));
        assert!(read::<Sweep<u8>>("300").is_err() && read::<Sweep<u8>>("\"x\"").is_err());
    }

    #[test]
    fn quorums_are_parsed_and_checked() {
        let quorum = Quorum { n: 5, r: 1, w: 4 };
        assert_eq!((read("\"N5 R1 W4\""), read("\"W=4, N=5, R=1\"")), (Ok(quorum), Ok(quorum)));
        assert_eq!((quorum.to_string().as_str(), quorum.overlaps()), ("N5 R1 W4", false));
        for invalid in ["3", "N3 R2", "N3 R4 W1", "N3 R0 W1", "N99 R1 W1", "N3 R2 W2 X1", "Nx R2 W2"] {
            assert!(read::<Quorum>(&format!("{invalid:?}")).unwrap_err().contains("\"N3 R2 W2\""), "{invalid}");
        }
    }

    #[test]
    fn parses_rates_delays_sizes_and_nodes() {
        assert_eq!((read("500"), read("\"70 %\"")), (Ok(Rate::Number(500.0)), Ok(Rate::Percent(70.0))));
        assert!(read::<Rate>("0").is_err() && read::<Rate>("\"fast\"").unwrap_err().contains("\"fast\""));
        let delay: Delay = read("\"5ms..20ms\"").unwrap();
        assert_eq!((delay.max.0, delay.to_string().as_str()), (Duration::from_millis(20), "5ms..20ms"));
        assert!(read::<Delay>("\"2s..1s\"").is_err());
        assert_eq!((read("100"), read("\"4KiB\"")), (Ok(Size(100)), Ok(Size(4_096))));
        assert_eq!(read("2"), Ok(NodeSelector::Any(2)));
        assert_eq!(read("\"n2\""), Ok(NodeSelector::Named(vec!["n2".to_owned()])));
        assert_eq!(read("[\"n1\", \"n3\"]"), Ok(NodeSelector::Named(vec!["n1".to_owned(), "n3".to_owned()])));
        assert!(read::<NodeSelector>("0").unwrap_err().contains("0 nodes"));
    }
}
