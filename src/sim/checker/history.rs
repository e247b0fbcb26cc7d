//! The causal history of one key as an outside observer sees it: which versions each reply returned, and which versions
//! the author of each write had seen. Apart from decoding contexts, it shares no logic with the store, so it can find
//! bugs in the store's causality tracking.
//!
//! A client replaces versions by sending the context of an earlier reply. The history records what that reply returned,
//! and matches each new version to its request by value. Deletes have no value, so several deletes without a context or
//! an operation id cannot be told apart; `is_certain` is false for their tombstones.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sloop_protocol::causality::{Context, ContextKey, Operation, Version, VersionSet};
use sloop_wire::message::{Outcome, ReadResult, Reply, Request, WriteMode};
use sloop_wire::types::{Dot, Instant, Key, OperationId, Value};

/// Everything that happened to one key.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Every version that was ever created.
    versions: BTreeMap<Dot, Created>,
    /// The versions created by the attempts of each operation.
    operations: BTreeMap<Operation, Vec<Dot>>,
    /// What each reply returned, keyed by its context.
    shown: BTreeMap<Bytes, Shown>,
    /// The author of each write request.
    requests: BTreeMap<Writes, Author>,
}

/// The versions that a reply returned.
#[derive(Clone, Debug, Default)]
struct Shown {
    versions: BTreeSet<Dot>,
    /// Whether `versions` may be a superset: the reply to a retry says that the operation was replaced, but not which
    /// attempt.
    is_vague: bool,
}

/// A version with its creation time and author.
#[derive(Clone, Debug)]
pub(super) struct Created {
    pub version: Version,
    pub at: Instant,
    pub author: Author,
}

/// The causal past of a write at the time its client sent it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Author {
    /// The versions that the client had read. For a blind write, also those that its coordinator had seen.
    pub saw: BTreeSet<Dot>,
    /// The write mode of the request.
    pub causality: WriteMode,
    /// Whether the version can only have come from this request.
    pub is_certain: bool,
    /// Whether the client has sent the request more than once.
    pub is_retried: bool,
}

/// Identifies a write: clients write each value once, and retry under the same operation id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Writes {
    Value(Value),
    Delete(Option<OperationId>),
}

impl History {
    /// Records that a client has sent a request.
    pub(super) fn requested(&mut self, request: &Request) {
        let (writes, causality) = match request {
            Request::Put(put) => (Writes::Value(put.value.clone()), &put.mode),
            Request::Delete(delete) => (Writes::Delete(delete.operation.clone()), &delete.mode),
            _ => return,
        };
        let Shown { versions: saw, is_vague } = self.shown_with(causality);
        match self.requests.entry(writes) {
            Entry::Vacant(vacant) => {
                vacant.insert(Author { saw, causality: causality.clone(), is_certain: !is_vague, is_retried: false });
            }
            Entry::Occupied(mut other) if other.get().causality != *causality => {
                let other = other.get_mut();
                other.is_retried = true;
                other.saw.extend(saw);
                if causality.is_blind() {
                    other.causality = WriteMode::Blind;
                }
                other.is_certain = false;
            }
            Entry::Occupied(mut other) => other.get_mut().is_retried = true,
        }
    }

    /// Whether a client has sent the write of this value more than once.
    pub(super) fn is_retried(&self, value: &Value) -> bool {
        self.requests.get(&Writes::Value(value.clone())).is_some_and(|author| author.is_retried)
    }

    /// Whether a client has requested a put of `value`, or a delete if it is `None`.
    pub(super) fn was_requested(&self, value: Option<&Value>) -> bool {
        match value {
            Some(value) => self.requests.contains_key(&Writes::Value(value.clone())),
            // Deletes sort after all values.
            None => matches!(self.requests.last_key_value(), Some((Writes::Delete(_), _))),
        }
    }

    /// Records a reply. A later write that carries its context has seen the versions that it returned.
    pub(super) fn answered(&mut self, context_key: ContextKey, key: &Key, request: &Request, outcome: &Outcome) {
        let (context, mut shown) = match outcome {
            Ok(Reply::Read(found)) => {
                (&found.context, Shown { versions: self.shown_by(context_key, key, found), is_vague: false })
            }
            Ok(Reply::Write(written)) => {
                let causality = causality(request).expect("only a write has this reply");
                let mut shown = self.shown_with(causality);
                if written.dot == Dot::NONE {
                    shown.versions.extend(self.tries_of(request));
                    shown.is_vague |= causality.is_blind() || named_operation(request).is_none();
                } else {
                    shown.versions.insert(written.dot);
                }
                (&written.context, shown)
            }
            _ => return,
        };
        let known = self.shown.entry(context.clone()).or_default();
        known.versions.append(&mut shown.versions);
        known.is_vague |= shown.is_vague;
    }

    /// Returns the versions created by the attempts of a write. If the client sent no operation id, a node generated
    /// one, so any version with the same value may belong to it.
    fn tries_of(&self, request: &Request) -> Vec<Dot> {
        if let Some(operation) = named_operation(request) {
            return self.versions_of(&operation).to_vec();
        }
        let value = if let Request::Put(put) = request { Some(&put.value) } else { None };
        let is_meant = |version: &Version| version.operation().is_some() && version.value.as_ref() == value;
        let all = self.versions.iter().filter(|(_, created)| is_meant(&created.version));
        all.map(|(dot, _)| *dot).collect()
    }

    /// Returns what a client that sends the context in `mode` has seen.
    fn shown_with(&self, causality: &WriteMode) -> Shown {
        causality.context().and_then(|token| self.shown.get(token)).cloned().unwrap_or_default()
    }

    /// Returns the versions that a read observed: its siblings, plus the tombstones, expired values and duplicates that
    /// its context covers.
    fn shown_by(&self, context_key: ContextKey, key: &Key, found: &ReadResult) -> BTreeSet<Dot> {
        let mut shown: BTreeSet<Dot> = found.siblings.iter().map(|sibling| sibling.dot).collect();
        let Ok(context) = Context::decode(&found.context, context_key, key) else { return shown };
        let is_shown = |copy: &Dot| found.siblings.iter().any(|sibling| sibling.dot == *copy);
        let is_hidden = |Created { version, .. }: &Created| {
            let has_no_value = version.is_tombstone() || version.expires_at().is_some();
            has_no_value
                || version.operation().is_some_and(|operation| self.versions_of(operation).iter().any(is_shown))
        };
        let hidden =
            self.versions.iter().filter(|(dot, created)| context.history().covers(**dot) && is_hidden(created));
        shown.extend(hidden.map(|(dot, _)| *dot));
        shown
    }

    /// Records that a coordinator has appended a version as part of `delta`. Returns false if it was already known.
    pub(super) fn created(&mut self, at: Instant, version: &Version, delta: &VersionSet) -> bool {
        if self.versions.contains_key(&version.dot) {
            return false;
        }
        let id = version.operation().map(|operation| operation.id.clone());
        let author = match &version.value {
            Some(value) => self.requests.get(&Writes::Value(value.clone())),
            None => self.requests.get(&Writes::Delete(id)).or_else(|| self.requests.get(&Writes::Delete(None))),
        };
        let mut author = author.cloned().unwrap_or_default();
        if author.causality.is_blind() {
            author.saw.append(&mut self.covered_by(delta));
        }
        self.insert(Created { version: version.clone(), at, author });
        true
    }

    fn insert(&mut self, created: Created) {
        let Version { dot, .. } = created.version;
        self.operations.entry(operation_of(&created.version).into_owned()).or_default().push(dot);
        self.versions.insert(dot, created);
    }

    /// Adds a version for a test.
    #[cfg(test)]
    pub(super) fn add_version(&mut self, version: Version, saw: BTreeSet<Dot>, causality: WriteMode) {
        let author = Author { saw, causality, is_certain: true, is_retried: false };
        self.insert(Created { version, at: Instant(1), author });
    }

    /// Every version that was ever created.
    pub(super) fn versions(&self) -> &BTreeMap<Dot, Created> {
        &self.versions
    }

    pub(super) fn get(&self, dot: Dot) -> Option<&Created> {
        self.versions.get(&dot)
    }

    /// Returns the versions in the causal history of `versions`, including those that were superseded.
    pub(super) fn covered_by(&self, set: &VersionSet) -> BTreeSet<Dot> {
        self.versions.keys().copied().filter(|dot| set.history().covers(*dot)).collect()
    }

    /// Returns the versions that the author of `dot` has certainly seen.
    pub(super) fn replaced_by(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let author = self.versions.get(&dot).map(|created| &created.author);
        author.filter(|author| author.is_certain).into_iter().flat_map(|author| &author.saw).copied()
    }

    /// The versions of an operation.
    pub(super) fn versions_of(&self, operation: &Operation) -> &[Dot] {
        self.operations.get(operation).map_or(&[], |versions| &versions[..])
    }

    /// Returns the other versions that were created by the same operation as `dot`.
    pub(super) fn copies(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let operation = self.versions.get(&dot).map(|created| operation_of(&created.version));
        let copies = operation.map_or(&[][..], |operation| self.versions_of(&operation));
        copies.iter().copied().filter(move |copy| *copy != dot)
    }

    /// Whether `to`, or a duplicate of it, is in `from` or in the causal past of one of those versions.
    pub(super) fn leads_to(&self, from: impl IntoIterator<Item = Dot>, to: Dot) -> bool {
        self.first_apart(from, [to]).is_none()
    }

    /// Returns the first version in `to` that `from` does not descend from, using a single graph search.
    pub(super) fn first_apart(
        &self,
        from: impl IntoIterator<Item = Dot>,
        to: impl IntoIterator<Item = Dot>,
    ) -> Option<Dot> {
        let mut next: Vec<Dot> = from.into_iter().collect();
        let mut left: Vec<Vec<Dot>> =
            to.into_iter().map(|dot| [dot].into_iter().chain(self.copies(dot)).collect()).collect();
        left.retain(|copies| !next.iter().any(|dot| copies.contains(dot)));
        let mut visited = BTreeSet::new();
        while !left.is_empty()
            && let Some(dot) = next.pop()
        {
            if !visited.insert(dot) {
                continue;
            }
            next.extend(self.copies(dot));
            let Some(Created { author, .. }) = self.versions.get(&dot) else { continue };
            left.retain(|copies| !copies.iter().any(|dot| author.saw.contains(dot)));
            next.extend(author.saw.difference(&visited));
        }
        left.first().map(|copies| copies[0])
    }
}

/// Returns the operation that a version shares with its duplicates.
fn operation_of(version: &Version) -> Cow<'_, Operation> {
    version.operation().map_or_else(|| Cow::Owned(Operation::implicit(version.dot)), Cow::Borrowed)
}

/// Returns the operation of a request, if the client sent an operation id.
pub(super) fn named_operation(request: &Request) -> Option<Operation> {
    match request {
        Request::Put(put) => {
            Operation::from_request(put.operation.clone(), Some(&put.value), &put.mode, put.options.expiry)
        }
        Request::Delete(delete) => Operation::from_request(delete.operation.clone(), None, &delete.mode, None),
        _ => None,
    }
}

/// Returns the mode of a write, or `None` for other requests.
pub(super) fn causality(request: &Request) -> Option<&WriteMode> {
    match request {
        Request::Put(put) => Some(&put.mode),
        Request::Delete(delete) => Some(&delete.mode),
        _ => None,
    }
}
