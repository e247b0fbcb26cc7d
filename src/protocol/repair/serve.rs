//! Serves peers that read this core's Merkle trees, and the sets that the trees cover.

use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::types::Key;

use super::Repair;
use super::anti_entropy::local_digests;
use crate::causality::VersionSet;
use crate::io::{Scan, ScanMode, ScanPage, ScanResult};
use crate::limits::{DIGESTS_SERVED_PER_PAGE, PAGE_BYTES};
use crate::merkle::{MerkleTrees, combine_digests, key_digest};
use crate::peer::{Compare, Page, PeerResponse, Pull, Rejection, TreeLevel};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, ScanPurpose};
use crate::state::pending_responses::PendingResponse;
use crate::throttle::{copy_cost, scan_cost};

impl Repair {
    /// Responds to a comparison with the local digests. A copy that is being restored counts as out of sync with every
    /// other: if both lacked the same write, equal digests would prove that neither lacks any.
    pub(crate) fn on_compare_request(
        &self,
        state: &mut ShardState,
        reply_to: ReplyTo,
        compare: &Compare,
        trees: &MerkleTrees,
    ) {
        let lacks_data = match compare.level {
            // A node that has lost its data is out of sync with all others, until the next layout change restores the
            // data. Leaves are compared by transfers too, and they copy the writes that the node has taken since.
            TreeLevel::Root => state.has_lost_data(),
            // The peer wants to copy the partition, and must not take an incomplete copy for a complete one.
            TreeLevel::Leaves => matches!(*compare.partitions, [partition] if state.missing.contains(partition)),
        };
        if lacks_data {
            return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoData));
        }
        let mut mine = local_digests(trees, &compare.partitions, compare.level);
        for (partition, digests) in compare.partitions.iter().zip(mine.chunks_mut(compare.level.digests())) {
            if state.missing.contains(*partition) {
                digests[0] = !digests[0];
            }
        }
        let is_same = combine_digests(&mine) == compare.digest;
        state
            .respond(reply_to.requester, if is_same { PeerResponse::DigestMatch } else { PeerResponse::Digests(mine) });
    }

    pub(crate) fn on_pull_request(&mut self, state: &mut ShardState, reply_to: ReplyTo, pull: Box<Pull>) {
        if state.missing.contains(pull.partition) {
            return state.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoData));
        }
        if !state.admit_scan(reply_to, PendingResponse::Comparison) {
            return;
        }
        let want = match pull.wants_data() {
            true => ScanMode::Versions { known: pull.known.clone(), max_bytes: PAGE_BYTES },
            false => ScanMode::Digests { max: DIGESTS_SERVED_PER_PAGE },
        };
        let Pull { partition, leaves, .. } = *pull;
        let of = Scan { partition, prefix: Bytes::new(), leaves, after: pull.after.clone(), mode: want };
        state.scan(ScanPurpose::Pull(reply_to.requester, pull), of);
    }

    /// The store has read the keys that a peer pulls.
    pub(crate) fn respond_with_page(
        &self,
        state: &mut ShardState,
        requester: Requester,
        pull: &Pull,
        found: ScanResult,
    ) {
        let response = match found {
            Ok(found) => {
                let skipped = found.skipped;
                let page = page(state, pull, found);
                let (now, cost) =
                    (state.now.instant, scan_cost(page.matched.len(), skipped) + page_cost(&page.entries));
                state.throttle.charge(now, pull.work, cost);
                let pause_ms = u16::try_from(state.throttle.peer_pause(now, pull.work).as_millis()).unwrap_or(u16::MAX);
                PeerResponse::Page(Box::new(Page { pause_ms, ..page }))
            }
            Err(unreadable) if unreadable.is_corrupt => PeerResponse::Rejected(Rejection::NoData),
            Err(_) => PeerResponse::Rejected(Rejection::Unreadable),
        };
        state.respond_if_pending(requester, response);
    }
}

fn page(state: &ShardState, pull: &Pull, found: ScanPage) -> Page {
    let ScanPage { digests: names, entries: mut sets, matched: met, next, .. } = found;
    let is_within = |key: &Key| pull.through.as_ref().is_none_or(|through| key <= through);
    let met = if pull.wants_data() {
        met
    } else {
        let mut held: Vec<u64> = names.iter().map(|name| name.digest).collect();
        held.sort_unstable();
        pull.known.iter().map(|known| held.binary_search(known).is_ok()).collect()
    };
    sets.retain(|(key, set)| is_within(key) && !state.is_hidden(key, key_digest(key, set)));
    let next = next.filter(|next| pull.through.as_ref().is_none_or(|through| next < through));
    Page { entries: sets, matched: met, next, pause_ms: 0 }
}

/// What it costs to copy these sets.
pub(super) fn page_cost(sets: &[(Key, Arc<VersionSet>)]) -> u64 {
    sets.iter().map(|(key, set)| copy_cost(key.as_bytes().len(), set.bytes())).sum()
}
