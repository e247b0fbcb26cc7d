//! Listings: a page is a read of R owners, of a range of keys in place of one key.
//!
//! Each owner gives its sets without their values. The coordinator merges them key by key, and shows the keys that hold
//! a value, up to the *horizon*: the end of the shortest page. After the horizon, the owner of that page may have
//! further keys, or newer sets of keys that the other owners have sent.

use std::sync::Arc;

use sloop_wire::message::{ListKeys, Page, QuorumReport, Reply, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId, WallTime};
use smallvec::SmallVec;

use super::owners::find_other_owners;
use super::{Coordinated, Coordinator};
use crate::causality::VersionSet;
use crate::io::{ScanPage, Unreadable};
use crate::limits::{LIST_HEDGE_DELAY, MAX_SCANS_IN_FLIGHT};
use crate::peer::{List, PeerRequest, PeerResponse, Rejection, RpcError};
use crate::quorum::{Quorum, QuorumStatus};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose, ScanPurpose};

/// One page of a listing in flight.
#[derive(Debug)]
pub(super) struct Listing {
    keys: ListKeys,
    quorum: Quorum,
    /// How often the page was begun again. Responses to earlier attempts are ignored.
    attempt: u32,
    /// Owners that were not asked yet, the best first.
    not_asked: SmallVec<[NodeId; 3]>,
    /// What the owners hold that have responded.
    pages: SmallVec<[OwnerPage; 3]>,
    /// Why an owner has failed.
    failure: Option<ServerError>,
    hedged: bool,
}

/// The sets of one owner in a range of keys, without their values.
#[derive(Clone, Debug, Default)]
struct OwnerPage {
    sets: Vec<(Key, Arc<VersionSet>)>,
    /// The owner may have more sets after this key.
    next: Option<Key>,
}

impl Listing {
    fn new(keys: ListKeys, quorum: Quorum, attempt: u32) -> Listing {
        let (not_asked, pages) = (SmallVec::new(), SmallVec::new());
        Listing { keys, quorum, attempt, not_asked, pages, failure: None, hedged: false }
    }

    pub(super) fn partition(&self) -> Partition {
        self.keys.partition
    }

    /// The failure of a page to which too few owners have responded.
    pub(super) fn not_met(&self) -> ServerError {
        self.failure.clone().unwrap_or_else(|| self.quorum.not_met())
    }

    /// What each owner has to read.
    fn list(&self) -> List {
        let ListKeys { partition, prefix, after, limit, .. } = self.keys.clone();
        List { partition, prefix, after, limit }
    }

    /// Adds the page of an owner. Returns false if the page does not advance: the client would ask for it for ever.
    fn add(&mut self, page: OwnerPage) -> bool {
        let advances = page.next.as_ref().is_none_or(|next| self.keys.after.as_ref().is_none_or(|after| after < next));
        if advances {
            self.quorum.on_replica();
            self.pages.push(page);
        }
        advances
    }
}

impl Coordinator {
    /// Coordinates a page of a listing on this node.
    pub(super) fn on_keys(&mut self, state: &mut ShardState, reply_to: ReplyTo, keys: ListKeys) {
        match state.quorums.read(keys.options.quorum) {
            Ok(quorum) => self.list(state, reply_to, Listing::new(keys, quorum, 0)),
            Err(failure) => state.reply(reply_to.requester, Err(failure)),
        }
    }

    /// Begins a page. This owner's own sets count as a response, and may be all that the page needs.
    fn list(&mut self, state: &mut ShardState, reply_to: ReplyTo, mut listing: Listing) {
        if !state.has_capacity() || MAX_SCANS_IN_FLIGHT <= state.store_reads.scans_in_flight().max(self.listings) {
            return state.reply(reply_to.requester, Err(ServerError::overloaded()));
        }
        let (requester, partition) = (reply_to.requester, listing.partition());
        let is_read_here = state.has_readable_copy(partition);
        listing.not_asked = find_other_owners(state, partition).0;
        // Owners that are down or have lost their data are not asked. If too few others remain, the page fails at once.
        let others = usize::from(listing.quorum.replication_factor()) - usize::from(is_read_here);
        (listing.not_asked.len()..others).for_each(|_| listing.quorum.on_failed());
        let more = usize::from(listing.quorum.needed()) - usize::from(is_read_here);
        if is_read_here {
            state.scan(ScanPurpose::List(requester, listing.attempt), listing.list().scan());
        }
        self.wait(state, reply_to, Coordinated::List(Box::new(listing)));
        (0..more).for_each(|_| self.ask_for_page(state, requester));
        self.set_timer(state, requester, LIST_HEDGE_DELAY);
        self.check_list(state, requester);
    }

    /// Begins a page again, because the layout has changed. Pages under the old layout do not count.
    pub(super) fn restart_list(&mut self, state: &mut ShardState, requester: Requester) {
        if let Some((reply_to, Coordinated::List(listing))) = self.take(state, requester) {
            let quorum = state.quorums.read_at_most(listing.keys.options.quorum);
            self.list(state, reply_to, Listing::new(listing.keys, quorum, listing.attempt + 1));
        }
    }

    fn ask_for_page(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::List(listing)) = self.waiting.get_mut(requester) else { return };
        if listing.not_asked.is_empty() {
            return;
        }
        let next = listing.not_asked.remove(0);
        let (request, about) =
            (PeerRequest::List(Box::new(listing.list())), RpcPurpose::List(requester, listing.attempt));
        state.send(next, listing.partition(), request, about);
    }

    /// An owner is late. One more owner is asked, at no cost to the budget of hedges.
    pub(super) fn hedge_list(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::List(listing)) = self.waiting.get_mut(requester) else { return };
        if !listing.not_asked.is_empty() {
            listing.hedged = true;
            state.stats.hedges += 1;
            self.ask_for_page(state, requester);
            self.set_timer(state, requester, LIST_HEDGE_DELAY);
        }
    }

    /// The store has read this node's own sets.
    pub(crate) fn on_own_page(
        &mut self,
        state: &mut ShardState,
        (requester, attempt): (Requester, u32),
        page: Result<ScanPage, Unreadable>,
    ) {
        let Some(listing) = self.listing(requester, attempt) else { return };
        match page.map(|page| state.visible_page(page)) {
            Ok(ScanPage { entries: sets, next, .. }) => _ = listing.add(OwnerPage { sets, next }),
            Err(Unreadable { reason, .. }) => {
                listing.quorum.on_failed();
                listing.failure = Some(ServerError::Unreadable { reason });
                self.ask_for_page(state, requester);
            }
        }
        self.check_list(state, requester);
    }

    /// An owner has sent its sets, or will not send them.
    pub(crate) fn on_page_response(
        &mut self,
        state: &mut ShardState,
        (requester, attempt): (Requester, u32),
        response: Result<PeerResponse, RpcError>,
    ) {
        let Some(listing) = self.listing(requester, attempt) else { return };
        let failure = match response {
            Ok(PeerResponse::Page(page)) => {
                if listing.add(OwnerPage { sets: page.entries, next: page.next }) {
                    return self.check_list(state, requester);
                }
                None
            }
            // The peer is one step ahead, and reads by that layout already. This node soon gets there, and then begins
            // the page again.
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(newer)))
                if newer == state.view.newest_layout_id() && !state.view.reads_use_newest() =>
            {
                return self.ask_for_page(state, requester);
            }
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(newer))) => {
                return self.resume_once_known(state, requester, newer);
            }
            Ok(PeerResponse::Rejected(Rejection::Overloaded)) => Some(ServerError::overloaded()),
            _ => None,
        };
        listing.quorum.on_failed();
        listing.failure = failure.or(listing.failure.take());
        self.ask_for_page(state, requester);
        self.check_list(state, requester);
    }

    /// The listing that this attempt belongs to, unless it has timed out or was begun again.
    fn listing(&mut self, requester: Requester, attempt: u32) -> Option<&mut Listing> {
        match self.waiting.get_mut(requester) {
            Some(Coordinated::List(listing)) if listing.attempt == attempt => Some(listing),
            _ => None,
        }
    }

    fn check_list(&mut self, state: &mut ShardState, requester: Requester) {
        let Some(Coordinated::List(listing)) = self.waiting.get(requester) else { return };
        let verdict = listing.quorum.status();
        if verdict == QuorumStatus::Pending {
            return;
        }
        let Some((_, Coordinated::List(listing))) = self.take(state, requester) else {
            unreachable!("the listing was in the table just before")
        };
        if verdict == QuorumStatus::Impossible {
            state.stats.quorum_failures += 1;
            return state.reply(requester, Err(listing.not_met()));
        }
        state.reply(requester, Ok(Reply::Keys(page(state, *listing))));
    }
}

/// The page that all owners together give.
fn page(state: &ShardState, listing: Listing) -> Page {
    let Listing { keys, quorum, pages, hedged, .. } = listing;
    let horizon = horizon(&pages).cloned();
    let (keys, next) = merge(pages, horizon, keys.limit.into(), state.cluster_time());
    let level = quorum.report();
    // R owners and W owners have one in common if there are fewer than R + W copies.
    let is_proven = state.quorums.n < level.replicas + state.quorums.w;
    Page { keys, next, quorum: QuorumReport { hedged, staleness_ms: is_proven.then_some(0), ..level } }
}

/// The end of the shortest page; `None` if all pages go to the end of the partition.
fn horizon(pages: &[OwnerPage]) -> Option<&Key> {
    pages.iter().filter_map(|page| page.next.as_ref()).min()
}

/// The first `limit` keys up to the horizon that hold a value, and the key after which the next page begins.
fn merge(
    pages: impl IntoIterator<Item = OwnerPage>,
    horizon: Option<Key>,
    limit: usize,
    now: WallTime,
) -> (Vec<Key>, Option<Key>) {
    let mut sets: Vec<(Key, Arc<VersionSet>)> = pages.into_iter().flat_map(|page| page.sets).collect();
    sets.retain(|(key, _)| horizon.as_ref().is_none_or(|horizon| key <= horizon));
    sets.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut keys: Vec<Key> = Vec::new();
    for of_key in sets.chunk_by(|(one, _), (other, _)| one == other) {
        if !has_value(of_key, now) {
            continue;
        }
        if keys.len() == limit {
            let next = keys.last().cloned();
            return (keys, next);
        }
        keys.push(of_key[0].0.clone());
    }
    (keys, horizon)
}

/// Whether the sets of one key, merged, show a value.
fn has_value(of_key: &[(Key, Arc<VersionSet>)], now: WallTime) -> bool {
    let mut joined = Arc::clone(&of_key[0].1);
    for (_, set) in &of_key[1..] {
        if !joined.is_in_sync(set) {
            joined = Arc::new(joined.join(set));
        }
    }
    joined.visible(now).next().is_some()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;
    use sloop_wire::ring::Ring;
    use sloop_wire::types::{ActorId, Dot, Value};

    use super::*;
    use crate::causality::{Supersedes, Write};
    use crate::io::ScanMode;
    use crate::scan::Scanner;

    /// What one owner holds, by key.
    type Owner = BTreeMap<Key, Arc<VersionSet>>;

    /// One write: the key, the owner that coordinates it, what it does, and the owners that it reaches.
    type Step = (u8, usize, u8, [bool; 3]);

    const NOW: WallTime = WallTime(1_000);

    fn key(n: u8) -> Key {
        Key::new(format!("key {n:02}")).unwrap()
    }

    /// Owners that lack some of each other's writes.
    fn owners(steps: &[Step]) -> [Owner; 3] {
        let mut owners: [Owner; 3] = Default::default();
        for (counter, (n, at, verb, reached)) in (1..).zip(steps) {
            let (key, held) = (key(n % 12), owners[*at].get(&key(n % 12)).cloned().unwrap_or_default());
            let write = Write {
                value: (verb % 3 != 0).then(|| Value::new(vec![*verb; 9]).unwrap()),
                supersedes: if verb % 5 == 0 { Supersedes::Nothing } else { Supersedes::All },
                operation: None,
                is_retry: false,
                written_at: WallTime(1),
                expires_at: (verb % 7 == 0).then_some(WallTime(u64::from(*verb) * 10)),
            };
            let created = held.create(Dot { actor: ActorId(*at as u64), counter }, write).unwrap();
            let delta = created.delta.unwrap_or_else(|| created.versions.clone());
            owners[*at].insert(key.clone(), Arc::new(created.versions));
            for owner in owners.iter_mut().zip(reached).filter(|(_, reached)| **reached).map(|(owner, _)| owner) {
                let merged = owner.get(&key).map_or(delta.clone(), |held| held.join(&delta));
                owner.insert(key.clone(), Arc::new(merged));
            }
        }
        owners
    }

    /// What the owners hold together, merged without pages.
    fn naive(owners: &[Owner]) -> Vec<Key> {
        let joined = |key: &Key| {
            let sets = owners.iter().filter_map(|owner| owner.get(key));
            sets.fold(VersionSet::default(), |joined, set| joined.join(set))
        };
        (0..12).map(key).filter(|key| joined(key).with_values().any(|(version, _)| version.is_live(NOW))).collect()
    }

    proptest! {
        #[test]
        fn pages_show_what_a_merge_of_all_sets_shows(
            steps in prop::collection::vec(any::<(u8, usize, u8, [bool; 3])>(), 0..80),
            bytes_max in prop::array::uniform3(1..600_usize),
            limit in 1..6_u16,
            responded in 1..=3_usize,
        ) {
            let steps: Vec<Step> = steps.into_iter().map(|(n, at, verb, reached)| (n, at % 3, verb, reached)).collect();
            let owners = owners(&steps);
            let (mut listed, mut after) = (Vec::new(), None);
            loop {
                // The pages of some owners are shorter than those of others.
                let read = |(owner, bytes_max): (&Owner, &usize)| {
                    let list = List { partition: Partition(0), prefix: Bytes::new(), after: after.clone(), limit };
                    let mut scan = list.scan();
                    scan.mode = ScanMode::WithoutValues { max_live: limit.into(), max_bytes: *bytes_max };
                    let ScanPage { entries, next, .. } = Scanner::read(Ring::new(1), &scan, owner);
                    OwnerPage { sets: entries, next }
                };
                let pages: Vec<OwnerPage> = owners.iter().zip(&bytes_max).take(responded).map(read).collect();
                let horizon = horizon(&pages).cloned();
                let (keys, next) = merge(pages, horizon, limit.into(), NOW);
                prop_assert!(keys.len() <= usize::from(limit));
                prop_assert!(next.is_none() || after < next, "a page advances");
                listed.extend(keys);
                after = next;
                if after.is_none() {
                    break;
                }
            }
            prop_assert_eq!(listed, naive(&owners[..responded]));
        }
    }
}
