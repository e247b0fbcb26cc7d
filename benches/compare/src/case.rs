//! A benchmark case: a workload, a number of connections and a pipeline depth.

use std::fmt;
use std::str::FromStr;

use sloop_loadgen::workload::{Distribution, Workload};

/// One case, such as `put-64` or `get-64-p16`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Case {
    /// Name of the workload: put, get, a, b and so on.
    pub workload: String,
    /// Number of connections.
    pub connections: usize,
    /// Requests in flight on each connection.
    pub pipeline: u16,
}

impl Case {
    /// Creates the workload of this case.
    pub(crate) fn workload(&self, distribution: Distribution, keys: u64, value_bytes: usize) -> Workload {
        let workload = Workload::named(&self.workload, keys, value_bytes)
            .or_else(|| Workload::linearizable(&self.workload, self.connections, value_bytes));
        Workload { distribution, ..workload.expect("the name was validated when it was parsed") }
    }
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Case, String> {
        let invalid =
            || format!("{text:?} is not a case such as put-64 or get-64-p16 (both numbers must be at least 1)");
        let mut parts = text.split('-');
        let name = parts.next().unwrap_or_default();
        let workload =
            Workload::named(name, 1, 0).or_else(|| Workload::linearizable(name, 1, 0)).ok_or_else(invalid)?;
        if workload.mix.has_deletes() {
            return Err(format!("{text:?}: workloads with deletes cannot be compared. Choose another, such as put"));
        }
        let connections = parts.next().and_then(|number| number.parse().ok()).ok_or_else(invalid)?;
        let pipeline = match parts.next() {
            None => 1,
            Some(depth) => depth.strip_prefix('p').and_then(|number| number.parse().ok()).ok_or_else(invalid)?,
        };
        if connections == 0 || pipeline == 0 || parts.next().is_some() || (pipeline > 1 && workload.is_linearizable()) {
            return Err(invalid());
        }
        Ok(Case { workload: workload.name, connections, pipeline })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.workload, self.connections)?;
        if self.pipeline == 1 { Ok(()) } else { write!(f, "-p{}", self.pipeline) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_names_round_trip() {
        for text in ["put-1", "put-64", "get-64-p16", "a-256", "=cas-64"] {
            assert_eq!(text.parse::<Case>().map(|case| case.to_string()), Ok(text.to_owned()));
        }
        for text in
            ["put", "put-0", "put-x", "put-1-16", "put-1-p0", "put-1-p2-3", "scan-1", "sessions-1", "=cas-1-p2", ""]
        {
            assert!(text.parse::<Case>().is_err(), "{text}");
        }
    }
}
