//! The kinds of versions, and what each records apart from its value.

use std::sync::Arc;

use sloop_wire::message::Field;
use sloop_wire::types::Value;

use super::nominal_sizes::{FLOOR_BYTES, KEY_TTL_BYTES, SUM_BYTES};
use super::{CounterFloor, KeyTtl, Register, Removals, Sum, Version};

/// What a [`Version`] is. Unlike a value, its kind is part of the key's [head](super::VersionSet::head), so listings
/// and garbage collection see it. The larger payloads are boxed, because every write with an operation id has a kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The value of a put, the tombstone of a delete, or the receipt of a patch.
    #[default]
    Plain,
    /// The version of a linearizable key, with its Paxos state.
    Register(Box<Register>),
    /// The value of the field with this name.
    Field(Arc<str>),
    /// One actor's part of the counter with this name. Its value is empty.
    Sum(Arc<str>, Box<Sum>),
    /// A count that a restore has given to the counter with this name. Its value is empty. It is never extended, and
    /// needs no floor. Of concurrent bases only the latest counts, so a restore can be repeated through any
    /// coordinator. A count that expires in steps has a base for each.
    Base(Arc<str>, i64),
    /// The key's TTL, and the floors that its end leaves, sorted. It has no value.
    KeyTtl(KeyTtl, Box<[CounterFloor]>),
    /// What the key remembers of its removes. It has no value.
    Removals(Box<Removals>),
    /// A counter from before cluster version 5, whose value has its entries.
    OldCounter(Arc<str>),
    /// The entries of such a counter, with an offset that cancels them. It has no value.
    RemovedOldCounter(Arc<str>, Box<Value>),
}

impl Kind {
    /// Returns the size in bytes that counts towards the per-key size limit.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Kind::Plain => 0,
            Kind::Register(register) => register.bytes(),
            Kind::Field(name) | Kind::OldCounter(name) => name.len(),
            Kind::Sum(name, _) | Kind::Base(name, _) => name.len() + SUM_BYTES,
            Kind::KeyTtl(_, floors) => KEY_TTL_BYTES + floors.len() * FLOOR_BYTES,
            Kind::Removals(removals) => removals.bytes(),
            Kind::RemovedOldCounter(name, entries) => name.len() + entries.len(),
        }
    }
}

impl Version {
    /// Returns what the version is.
    #[inline]
    pub fn kind(&self) -> &Kind {
        self.extras.as_ref().map_or(&Kind::Plain, |extras| &extras.kind)
    }

    /// Returns whether the version is a part of the key's fields, which include its counters, TTL and removals.
    #[inline]
    pub fn is_of_fields(&self) -> bool {
        !matches!(self.kind(), Kind::Plain | Kind::Register(_))
    }

    /// Returns whether the version is a part of a counter.
    #[inline]
    pub(super) fn is_counter(&self) -> bool {
        matches!(self.kind(), Kind::Sum(..) | Kind::Base(..) | Kind::OldCounter(_) | Kind::RemovedOldCounter(..))
    }

    /// Returns whether the version is a *marker*: a part of the key's fields that has a meaning even without a value.
    #[inline]
    pub(crate) fn is_marker(&self) -> bool {
        match self.kind() {
            Kind::Plain | Kind::Register(_) | Kind::Field(_) | Kind::OldCounter(_) => false,
            Kind::Sum(..) | Kind::Base(..) | Kind::KeyTtl(..) | Kind::Removals(_) | Kind::RemovedOldCounter(..) => true,
        }
    }

    /// Returns the name of the version's field or counter.
    #[inline]
    pub fn name(&self) -> Option<&Arc<str>> {
        match self.kind() {
            Kind::Plain | Kind::Register(_) | Kind::KeyTtl(..) | Kind::Removals(_) => None,
            Kind::Field(name)
            | Kind::Sum(name, _)
            | Kind::Base(name, _)
            | Kind::OldCounter(name)
            | Kind::RemovedOldCounter(name, _) => Some(name),
        }
    }

    /// Returns the version's field as clients see it, for whom the key's TTL is a field without a name.
    #[inline]
    pub fn field(&self) -> Option<Field> {
        match self.kind() {
            Kind::KeyTtl(..) => Some(Field { name: Arc::default(), is_counter: false }),
            _ => Some(Field { name: Arc::clone(self.name()?), is_counter: self.is_counter() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{ActorId, WallTime};

    use super::*;
    use crate::causality::OperationResult;
    use crate::causality::key_ttl::RemovedTtl;

    #[test]
    fn sizes_are_those_in_stored_merkle_trees() {
        let floor = CounterFloor { actor: ActorId(1), start: 1, through: 1, total: 1 };
        let lifetime = KeyTtl { since: WallTime(1), until: WallTime(2) };
        let kinds = [
            Kind::Register(Box::default()),
            Kind::Register(Box::new(Register { results: vec![OperationResult::default()], ..Register::default() })),
            Kind::Base("a".into(), 1),
            Kind::KeyTtl(lifetime, [floor].into()),
            Kind::Removals(Box::new(Removals::new(vec![floor], vec![RemovedTtl { before: 1, lifetime }]))),
        ];
        assert_eq!(kinds.map(|kind| kind.bytes()), [80, 184, 33, 64, 72]);
    }
}
