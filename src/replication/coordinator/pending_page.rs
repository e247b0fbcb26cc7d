//! The last phase of a listing, in which gets decide about the linearizable keys on which the replicas differ.

use std::collections::BTreeSet;

use sloop_wire::message::{Get, KeyRange, Outcome, Page, Reply, Request, ServerError};
use sloop_wire::types::Key;

use super::context::{Progress, RequestContext};

/// Maximum number of gets for one page. A page that needs more ends early.
const MAX_GETS: usize = 64;

/// A page that is returned once each of its undecided keys has been read.
#[derive(Debug)]
pub(super) struct PendingPage {
    page: Page,
    /// The keys of the page that may have no value.
    undecided: Vec<Key>,
}

impl PendingPage {
    /// Creates a page on which the `unconfirmed` keys stay only if a get finds a value.
    pub(super) fn new(mut page: Page, range: &KeyRange, unconfirmed: &BTreeSet<Key>) -> PendingPage {
        let undecided = page.keys.iter().filter(|key| unconfirmed.contains(key));
        let undecided: Vec<Key> = undecided.take(MAX_GETS).cloned().collect();
        if let Some(last) = undecided.get(MAX_GETS - 1) {
            page.keys.retain(|key| range.order(key, last).is_le());
            page.next = Some(last.clone());
        }
        page.reads.retain(|(key, _)| page.keys.binary_search_by(|other| range.order(other, key)).is_ok());
        PendingPage { page, undecided }
    }

    pub(super) fn start(&mut self, cx: &mut RequestContext) -> Progress {
        for key in &self.undecided {
            cx.start(Request::Get(Get::new(key.clone())));
        }
        self.reply_if_decided(cx)
    }

    pub(super) fn on_get(&mut self, cx: &mut RequestContext, key: &Key, outcome: Outcome) -> Progress {
        match outcome {
            Ok(Reply::Read(found)) if found.siblings.is_empty() => self.page.keys.retain(|other| other != key),
            Ok(_) => {}
            Err(error) => {
                cx.fail_quorum(error);
                return Progress::Done;
            }
        }
        self.undecided.retain(|other| other != key);
        self.reply_if_decided(cx)
    }

    fn reply_if_decided(&mut self, cx: &mut RequestContext) -> Progress {
        if !self.undecided.is_empty() {
            return Progress::Pending;
        }
        cx.reply(Ok(Reply::Keys(std::mem::take(&mut self.page))));
        Progress::Done
    }

    /// Returns the error for a page whose gets have not reached their majority.
    pub(super) fn error(&self) -> ServerError {
        ServerError::QuorumNotMet { needed: self.page.quorum.n / 2 + 1, got: 0 }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::ReadResult;

    use super::*;

    #[test]
    fn page_ends_after_its_last_get() {
        for is_reverse in [false, true] {
            check_page(&KeyRange::new(Default::default(), Default::default(), is_reverse));
        }
    }

    fn check_page(range: &KeyRange) {
        let keys = Vec::from_iter(range.in_order(0..300).map(|i| Key::new(format!("={i:03}")).unwrap()));
        let unconfirmed = keys.iter().step_by(2).cloned().collect();
        let unlisted = Key::new("=001a").unwrap();
        let (siblings, count_steps, context, quorum, fields_expire_at, replica_names) = Default::default();
        let read = ReadResult { siblings, count_steps, context, quorum, fields_expire_at, replica_names };
        let reads = [&keys[1], &unlisted, &keys[299]].map(|key| (key.clone(), read.clone())).into();
        let PendingPage { page, undecided } =
            PendingPage::new(Page { keys: keys.clone(), reads, ..Page::default() }, range, &unconfirmed);
        assert_eq!(page.reads, [(keys[1].clone(), read)]);
        assert_eq!(undecided.len(), MAX_GETS);
        assert_eq!(page.keys, keys[..2 * MAX_GETS - 1]);
        assert_eq!(page.next.as_ref(), page.keys.last());
    }
}
