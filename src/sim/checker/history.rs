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

/// The versions of one key, and the requests and replies that link them causally.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Every version that was ever created.
    versions: BTreeMap<Dot, CreatedVersion>,
    /// The versions created by the attempts of each operation.
    operations: BTreeMap<Operation, Vec<Dot>>,
    /// The versions that each reply returned, by the reply's context token.
    observed: BTreeMap<Bytes, Observed>,
    /// The author of each write request.
    requests: BTreeMap<WriteId, Author>,
}

/// The versions that a reply returned.
#[derive(Clone, Debug, Default)]
struct Observed {
    versions: BTreeSet<Dot>,
    /// Whether `versions` may contain more than the client saw. This happens if the reply to a retry says that the
    /// operation was superseded, without saying which attempt created the version.
    is_approximate: bool,
}

/// A version with its creation time and author.
#[derive(Clone, Debug)]
pub(super) struct CreatedVersion {
    pub version: Version,
    pub created_at: Instant,
    pub author: Author,
}

/// The causal past of a write at the time its client sent it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Author {
    /// The versions that the client had read. For a blind write, this includes the versions that its coordinator had
    /// seen.
    pub saw: BTreeSet<Dot>,
    /// The write mode of the request.
    pub mode: WriteMode,
    /// Whether the version can only have come from this request.
    pub is_certain: bool,
    /// Whether the client has sent the request more than once.
    pub is_retried: bool,
}

/// Identifies a write: clients write each value once, and retry under the same operation id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WriteId {
    Value(Value),
    Delete(Option<OperationId>),
}

impl History {
    /// Records that a client has sent a request.
    pub(super) fn record_request(&mut self, request: &Request) {
        let (write_id, mode) = match request {
            Request::Put(put) => (WriteId::Value(put.value.clone()), &put.mode),
            Request::Delete(delete) => (WriteId::Delete(delete.operation.clone()), &delete.mode),
            _ => return,
        };
        let Observed { versions: saw, is_approximate } = self.seen_with(mode);
        match self.requests.entry(write_id) {
            Entry::Vacant(vacant) => {
                vacant.insert(Author { saw, mode: mode.clone(), is_certain: !is_approximate, is_retried: false });
            }
            Entry::Occupied(mut entry) if entry.get().mode != *mode => {
                let author = entry.get_mut();
                author.is_retried = true;
                author.saw.extend(saw);
                if mode.is_blind() {
                    author.mode = WriteMode::Blind;
                }
                author.is_certain = false;
            }
            Entry::Occupied(mut entry) => entry.get_mut().is_retried = true,
        }
    }

    /// Whether a client has sent the put of this value more than once.
    pub(super) fn is_retried(&self, value: &Value) -> bool {
        self.requests.get(&WriteId::Value(value.clone())).is_some_and(|author| author.is_retried)
    }

    /// Whether a client has sent a delete with this operation id more than once.
    pub(super) fn is_delete_retried(&self, id: &OperationId) -> bool {
        self.requests.get(&WriteId::Delete(Some(id.clone()))).is_some_and(|author| author.is_retried)
    }

    /// Whether a client has requested a put of `value`, or a delete if it is `None`.
    pub(super) fn was_requested(&self, value: Option<&Value>) -> bool {
        match value {
            Some(value) => self.requests.contains_key(&WriteId::Value(value.clone())),
            // Deletes sort after all values.
            None => matches!(self.requests.last_key_value(), Some((WriteId::Delete(_), _))),
        }
    }

    /// Records the versions that a reply returned. A later write with the reply's context counts as having seen them.
    pub(super) fn on_reply(&mut self, context_key: ContextKey, key: &Key, request: &Request, outcome: &Outcome) {
        let (context, mut observed) = match outcome {
            Ok(Reply::Read(result)) => (
                &result.context,
                Observed { versions: self.observed_by(context_key, key, result), is_approximate: false },
            ),
            Ok(Reply::Write(written)) => {
                let mode = mode(request).expect("only a write has this reply");
                let mut observed = self.seen_with(mode);
                if written.dot == Dot::NONE {
                    observed.versions.extend(self.attempts_of(request));
                    observed.is_approximate |= mode.is_blind() || client_operation(request).is_none();
                } else {
                    observed.versions.insert(written.dot);
                }
                (&written.context, observed)
            }
            _ => return,
        };
        let recorded = self.observed.entry(context.clone()).or_default();
        recorded.versions.append(&mut observed.versions);
        recorded.is_approximate |= observed.is_approximate;
    }

    /// Returns the versions created by the attempts of a write. If the client sent no operation id, a node generated
    /// one, so any version with the same value counts as an attempt.
    fn attempts_of(&self, request: &Request) -> Vec<Dot> {
        if let Some(operation) = client_operation(request) {
            return self.versions_of(&operation).to_vec();
        }
        let value = if let Request::Put(put) = request { Some(&put.value) } else { None };
        let is_attempt = |version: &Version| version.operation().is_some() && version.value.as_ref() == value;
        let attempts = self.versions.iter().filter(|(_, created)| is_attempt(&created.version));
        attempts.map(|(dot, _)| *dot).collect()
    }

    /// Returns the versions that a client has seen, judging by the context token in `mode`.
    fn seen_with(&self, mode: &WriteMode) -> Observed {
        mode.context().and_then(|token| self.observed.get(token)).cloned().unwrap_or_default()
    }

    /// Returns the versions that a read observed: its siblings, plus the tombstones, expired values and duplicates that
    /// its context covers.
    fn observed_by(&self, context_key: ContextKey, key: &Key, result: &ReadResult) -> BTreeSet<Dot> {
        let mut observed: BTreeSet<Dot> = result.siblings.iter().map(|sibling| sibling.dot).collect();
        let Ok(context) = Context::decode(&result.context, context_key, key) else { return observed };
        let is_returned = |duplicate: &Dot| result.siblings.iter().any(|sibling| sibling.dot == *duplicate);
        let is_hidden = |CreatedVersion { version, .. }: &CreatedVersion| {
            let has_no_value = version.is_tombstone() || version.expires_at().is_some();
            has_no_value
                || version.operation().is_some_and(|operation| self.versions_of(operation).iter().any(is_returned))
        };
        let hidden =
            self.versions.iter().filter(|(dot, created)| context.history().covers(**dot) && is_hidden(created));
        observed.extend(hidden.map(|(dot, _)| *dot));
        observed
    }

    /// Records that a coordinator has appended a version as part of `delta`. Returns false if the version was already
    /// known.
    pub(super) fn record_version(&mut self, created_at: Instant, version: &Version, delta: &VersionSet) -> bool {
        if self.versions.contains_key(&version.dot) {
            return false;
        }
        let id = version.operation().map(|operation| operation.id.clone());
        let author = match &version.value {
            Some(value) => self.requests.get(&WriteId::Value(value.clone())),
            None => self.requests.get(&WriteId::Delete(id)).or_else(|| self.requests.get(&WriteId::Delete(None))),
        };
        let mut author = author.cloned().unwrap_or_default();
        if author.mode.is_blind() {
            author.saw.extend(self.covered_by(delta));
        }
        self.insert(CreatedVersion { version: version.clone(), created_at, author });
        true
    }

    fn insert(&mut self, created: CreatedVersion) {
        let Version { dot, .. } = created.version;
        self.operations.entry(operation_of(&created.version).into_owned()).or_default().push(dot);
        self.versions.insert(dot, created);
    }

    /// Adds a version for a test.
    #[cfg(test)]
    pub(super) fn add_version(&mut self, version: Version, saw: BTreeSet<Dot>, mode: WriteMode) {
        let author = Author { saw, mode, is_certain: true, is_retried: false };
        self.insert(CreatedVersion { version, created_at: Instant(1), author });
    }

    /// Every version that was ever created.
    pub(super) fn versions(&self) -> &BTreeMap<Dot, CreatedVersion> {
        &self.versions
    }

    pub(super) fn get(&self, dot: Dot) -> Option<&CreatedVersion> {
        self.versions.get(&dot)
    }

    /// Returns the versions in the causal history of `versions`, including those that were superseded.
    pub(super) fn covered_by(&self, versions: &VersionSet) -> BTreeSet<Dot> {
        self.versions.keys().copied().filter(|dot| versions.history().covers(*dot)).collect()
    }

    /// Returns the versions that the author of `dot` has certainly seen.
    pub(super) fn versions_replaced_by(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let author = self.versions.get(&dot).map(|created| &created.author);
        author.filter(|author| author.is_certain).into_iter().flat_map(|author| &author.saw).copied()
    }

    /// Returns the versions that the attempts of an operation created.
    pub(super) fn versions_of(&self, operation: &Operation) -> &[Dot] {
        self.operations.get(operation).map_or(&[], |versions| &versions[..])
    }

    /// Returns the other versions that were created by the same operation as `dot`.
    pub(super) fn duplicates(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let operation = self.versions.get(&dot).map(|created| operation_of(&created.version));
        let duplicates = operation.map_or(&[][..], |operation| self.versions_of(&operation));
        duplicates.iter().copied().filter(move |duplicate| *duplicate != dot)
    }

    /// Whether one of the versions in `from` is `to` or a duplicate of `to`, or has one of these in its causal past.
    pub(super) fn descends_from(&self, from: impl IntoIterator<Item = Dot>, to: Dot) -> bool {
        self.first_non_ancestor(from, [to]).is_none()
    }

    /// Returns the first version in `to` for which `descends_from` is false, using a single graph search.
    pub(super) fn first_non_ancestor(
        &self,
        from: impl IntoIterator<Item = Dot>,
        to: impl IntoIterator<Item = Dot>,
    ) -> Option<Dot> {
        let mut stack: Vec<Dot> = from.into_iter().collect();
        let mut unreached: Vec<Vec<Dot>> =
            to.into_iter().map(|dot| [dot].into_iter().chain(self.duplicates(dot)).collect()).collect();
        unreached.retain(|duplicates| !stack.iter().any(|dot| duplicates.contains(dot)));
        let mut visited = BTreeSet::new();
        while !unreached.is_empty()
            && let Some(dot) = stack.pop()
        {
            if !visited.insert(dot) {
                continue;
            }
            stack.extend(self.duplicates(dot));
            let Some(CreatedVersion { author, .. }) = self.versions.get(&dot) else { continue };
            unreached.retain(|duplicates| !duplicates.iter().any(|dot| author.saw.contains(dot)));
            stack.extend(author.saw.difference(&visited));
        }
        unreached.first().map(|duplicates| duplicates[0])
    }
}

/// Returns the operation that a version shares with its duplicates.
fn operation_of(version: &Version) -> Cow<'_, Operation> {
    version.operation().map_or_else(|| Cow::Owned(Operation::implicit(version.dot)), Cow::Borrowed)
}

/// Returns the operation of a request, if the client sent an operation id.
pub(super) fn client_operation(request: &Request) -> Option<Operation> {
    match request {
        Request::Put(put) => {
            Operation::from_request(put.operation.clone(), Some(&put.value), &put.mode, put.options.expiry)
        }
        Request::Delete(delete) => Operation::from_request(delete.operation.clone(), None, &delete.mode, None),
        _ => None,
    }
}

/// Returns the mode of a write, or `None` for other requests.
pub(super) fn mode(request: &Request) -> Option<&WriteMode> {
    match request {
        Request::Put(put) => Some(&put.mode),
        Request::Delete(delete) => Some(&delete.mode),
        _ => None,
    }
}
