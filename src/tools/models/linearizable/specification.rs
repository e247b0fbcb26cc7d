//! The specification: one copy of the key, one operation at a time.

use super::*;

/// The value after a write; `None` if the write is refused.
pub(super) fn outcome(op: Op, value: u8) -> Option<u8> {
    match op {
        Get => None,
        Add => Some(value + 1),
        Delete => Some(0),
        Cas(from, to) => (value == from).then_some(to),
        Lease(to) => (value == 0).then_some(to),
    }
}

/// After a write without a reply, `revision` is only a lower bound.
#[derive(Clone, Copy)]
pub(super) struct Spec {
    pub(super) value: u8,
    pub(super) has_ttl: bool,
    pub(super) revision: u8,
    pub(super) is_exact: bool,
}

impl World {
    pub(super) fn answered(&self) -> u8 {
        (1..5).filter(|op| self.replies[*op] != Reply::Unknown).fold(0, |all, op| all | 1 << op)
    }

    /// Whether the operations beyond `done` have an order that explains their replies.
    pub(super) fn is_explained(&self, s: &Scenario, done: u8, key: Spec) -> bool {
        let continues_with = |op: usize| {
            let (kind, reply) = (s.ops[op - 1], self.replies[op]);
            let has_ttl = matches!(kind, Lease(_));
            let after = match (reply, outcome(kind, key.value)) {
                (Reply::Found(0, _), _) => (key.value == 0).then_some(key),
                (Reply::Found(value, revision), _) => {
                    let fits = revision == key.revision || (!key.is_exact && key.revision < revision);
                    (value == key.value && fits).then_some(Spec { revision, is_exact: true, ..key })
                }
                (Reply::Written(value, revision), Some(expected)) => {
                    let fits = value == expected && key.revision < revision;
                    fits.then_some(Spec { value, has_ttl, revision, is_exact: true })
                }
                (Reply::Refused, None) => Some(key),
                (Reply::Unknown, Some(value)) => {
                    Some(Spec { value, has_ttl, revision: key.revision + 1, is_exact: false })
                }
                _ => None,
            };
            self.after[op] & !done == 0 && after.is_some_and(|after| self.is_explained(s, done | 1 << op, after))
        };
        self.answered() & !done == 0
            || each((self.tried | self.retried) & !done).any(continues_with)
            || (key.has_ttl && self.is_explained(s, done, Spec { value: 0, has_ttl: false, ..key }))
    }
}
