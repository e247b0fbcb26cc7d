//! The causality of one key, as an observer of all replies knows it: the versions that clients were shown, and the
//! versions that each author had seen. The history decodes contexts with the code of the store, but shares none of the
//! store's rules. So it can find mistakes of the store.
//!
//! A client replaces versions with a context, which came with a reply. The history remembers what that reply showed,
//! and finds the request of each new version by its value. A delete has no value: if several deletes have neither
//! context nor operation id, nobody can tell which of them a tombstone came from. Then `is_certain` is false.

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
    /// By operation: the versions that its tries created.
    operations: BTreeMap<Operation, Vec<Dot>>,
    /// By context: what the reply with this context showed.
    shown: BTreeMap<Bytes, Shown>,
    /// By what they write: the authors of requests.
    requests: BTreeMap<Writes, Author>,
}

/// What a reply showed.
#[derive(Clone, Debug, Default)]
struct Shown {
    versions: BTreeSet<Dot>,
    /// The reply says that an operation was replaced, and not in which of its copies: `versions` may hold too many.
    is_vague: bool,
}

/// A version, and how it came to be.
#[derive(Clone, Debug)]
pub(super) struct Created {
    pub version: Version,
    pub at: Instant,
    pub author: Author,
}

/// What the author of a write had seen when the author sent it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Author {
    /// The versions that the author was shown. For a blind write, also what the coordinator had seen.
    pub saw: BTreeSet<Dot>,
    /// What the request says about these versions. A blind write replaces what its coordinator has seen.
    pub causality: WriteMode,
    /// No other request can have led to the version.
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
    /// A client sends a request.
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

    /// Whether a client asked to write this value, or to delete the key.
    pub(super) fn was_requested(&self, value: Option<&Value>) -> bool {
        match value {
            Some(value) => self.requests.contains_key(&Writes::Value(value.clone())),
            // Deletes come after all values.
            None => matches!(self.requests.last_key_value(), Some((Writes::Delete(_), _))),
        }
    }

    /// Records a reply to a client. A later write with the context of this reply has seen the versions in the reply.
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

    /// The versions that the tries of a write created. If the client did not name the write, its first node did, and
    /// all versions with that value may be meant.
    fn tries_of(&self, request: &Request) -> Vec<Dot> {
        if let Some(operation) = named_operation(request) {
            return self.versions_of(&operation).to_vec();
        }
        let value = if let Request::Put(put) = request { Some(&put.value) } else { None };
        let is_meant = |version: &Version| version.operation().is_some() && version.value.as_ref() == value;
        let all = self.versions.iter().filter(|(_, created)| is_meant(&created.version));
        all.map(|(dot, _)| *dot).collect()
    }

    /// What a client that sends this context has seen.
    fn shown_with(&self, causality: &WriteMode) -> Shown {
        causality.context().and_then(|token| self.shown.get(token)).cloned().unwrap_or_default()
    }

    /// The versions that a reply shows. Its context also covers tombstones, expired values, and other copies of the
    /// siblings.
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

    /// Records that a coordinator has appended a version as part of `delta`. Returns false if it existed before.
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

    /// Versions that a set has seen, whether the set still holds them or not.
    pub(super) fn covered_by(&self, set: &VersionSet) -> BTreeSet<Dot> {
        self.versions.keys().copied().filter(|dot| set.history().covers(*dot)).collect()
    }

    /// The versions that the author of this one has certainly seen.
    pub(super) fn replaced_by(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let author = self.versions.get(&dot).map(|created| &created.author);
        author.filter(|author| author.is_certain).into_iter().flat_map(|author| &author.saw).copied()
    }

    /// The versions of an operation.
    pub(super) fn versions_of(&self, operation: &Operation) -> &[Dot] {
        self.operations.get(operation).map_or(&[], |versions| &versions[..])
    }

    /// Other versions of the same operation.
    pub(super) fn copies(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let operation = self.versions.get(&dot).map(|created| operation_of(&created.version));
        let copies = operation.map_or(&[][..], |operation| self.versions_of(&operation));
        copies.iter().copied().filter(move |copy| *copy != dot)
    }

    /// Whether one of the versions `from` is `to` or a copy of it, or whether their authors had seen it, directly or
    /// through other versions.
    pub(super) fn leads_to(&self, from: impl IntoIterator<Item = Dot>, to: Dot) -> bool {
        self.first_apart(from, [to]).is_none()
    }

    /// The first of the versions `to` that `from` does not lead to. All of them share one search.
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

/// The operation that a version shares with its copies.
fn operation_of(version: &Version) -> Cow<'_, Operation> {
    version.operation().map_or_else(|| Cow::Owned(Operation::implicit(version.dot)), Cow::Borrowed)
}

/// The operation of a request, if the client named it.
pub(super) fn named_operation(request: &Request) -> Option<Operation> {
    match request {
        Request::Put(put) => {
            Operation::from_request(put.operation.clone(), Some(&put.value), &put.mode, put.options.expiry)
        }
        Request::Delete(delete) => Operation::from_request(delete.operation.clone(), None, &delete.mode, None),
        _ => None,
    }
}

/// What a write is meant to replace.
pub(super) fn causality(request: &Request) -> Option<&WriteMode> {
    match request {
        Request::Put(put) => Some(&put.mode),
        Request::Delete(delete) => Some(&delete.mode),
        _ => None,
    }
}
