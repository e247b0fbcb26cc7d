//! Decodes the counts of one counter.
//!
//! The amounts are distinct powers of 16 with either sign, so the digits of a count tell which adds it contains, and
//! how often.

use sloop_wire::message::parse_integer;
use sloop_wire::types::Value;

use crate::history::Patch;
use crate::ordinary::Write;

/// The amounts that were added to one counter, from the smallest to the largest.
pub(super) struct Counter(Vec<i64>);

impl Counter {
    pub(super) fn new(name: &str, writes: &[Write<'_>]) -> Counter {
        let mut amounts = Vec::from_iter(writes.iter().filter_map(|write| write.patch()?.add.get(name).copied()));
        amounts.sort_by_key(|amount| amount.unsigned_abs());
        Counter(amounts)
    }

    /// Splits a count into its amounts. A count that is not a sum of them is returned as it is, and no client has
    /// written that.
    pub(super) fn adds_in(&self, count: &Value) -> Vec<Value> {
        let Some(mut rest) = parse_integer(count.as_bytes()).map(i128::from) else { return vec![count.clone()] };
        let mut adds = vec![];
        let mut is_invented = false;
        for &amount in &self.0 {
            let times = (rest / i128::from(amount) + 4).rem_euclid(16) - 4;
            rest -= times * i128::from(amount);
            is_invented |= times < 0;
            adds.extend((0..times).map(|_| Patch::amount_as_value(amount)));
        }
        if is_invented || rest != 0 {
            adds.push(count.clone());
        }
        adds
    }
}
