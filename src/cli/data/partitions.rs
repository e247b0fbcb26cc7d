//! Sets of partitions, written as in `3,7,10-12`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sloop_admin_api::topology::format_partitions;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Partitions(pub(super) BTreeSet<u16>);

impl Partitions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for Partitions {
    type Err = String;

    fn from_str(text: &str) -> Result<Partitions, String> {
        let mut partitions = BTreeSet::new();
        for range in text.split(',').map(str::trim) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            match (first.parse::<u16>(), last.parse::<u16>()) {
                (Ok(first), Ok(last)) if first <= last => partitions.extend(first..=last),
                _ => return Err("expected partition numbers and ranges, such as 3,7,10-12".to_owned()),
            }
        }
        Ok(Partitions(partitions))
    }
}

impl fmt::Display for Partitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_partitions(&Vec::from_iter(self.0.iter().copied())))
    }
}
