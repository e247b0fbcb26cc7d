//! Serves the Merkle tree comparisons and pull requests of peers.

use sloop_wire::ring::Partition;

use super::comparison::rewound_digests;
use crate::causality::entries::EncodedEntry;
use crate::io::scan::storage_position;
use crate::io::{KeyDigest, Scan, ScanMode, ScanPage, ScanResult};
use crate::limits::{DIGESTS_SERVED_PER_PAGE, MIN_LARGE_SET_BYTES};
use crate::merkle::{MerkleTrees, combine_digests, key_digest};
use crate::peer::{Compare, PeerResponse, Pull, PullScope, PulledPage, Rejection, TreeLevel, skip_hash};
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, ScanPurpose};
use crate::state::pending_responses::PendingResponse;

/// Compares the peer's digest with the local Merkle trees, and returns the local digests if they differ.
///
/// A replica that is being restored never matches. If both sides lacked the same write, equal digests would wrongly
/// prove that neither lacks any.
pub(crate) fn compare(state: &ShardState, compare: &Compare, trees: &MerkleTrees) -> PeerResponse {
    if compare.level == TreeLevel::Leaves
        && let [partition] = *compare.partitions
        && state.missing.contains(partition)
    {
        // The peer is about to copy the partition, and must not mistake an incomplete replica for a complete one.
        return reject(state, partition);
    }
    // A node that has lost its disk differs from all others until a layout change restores it. It still serves leaf
    // comparisons, which transfers use to copy the writes that it has accepted since the loss.
    let lacks_data = compare.level != TreeLevel::Leaves && state.has_lost_data();
    if lacks_data || compare.partitions.iter().any(|partition| state.is_on_other_shard(*partition)) {
        return PeerResponse::Rejected(Rejection::NoData);
    }
    if compare.level != TreeLevel::Leaves && !state.hint_wait.is_over() {
        return PeerResponse::Rejected(Rejection::Overloaded);
    }
    let (mut local, rewound_by) = rewound_digests(state, trees, &compare.partitions, compare.level, compare.cutoff);
    for (partition, digests) in compare.partitions.iter().zip(local.chunks_mut(compare.level.digests())) {
        if state.missing.contains(*partition) {
            digests[0] = !digests[0];
        } else if compare.level == TreeLevel::CountedRoot
            && let Some(root) = state.counted_roots.get(partition)
        {
            digests[0] = *root;
        }
    }
    let is_match = combine_digests(&local) == compare.digest;
    if rewound_by.is_zero() {
        return if is_match { PeerResponse::DigestMatch } else { PeerResponse::Digests(local) };
    }
    let by_ms = u32::try_from(rewound_by.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);
    PeerResponse::Rewound { by_ms, digests: if is_match { Box::default() } else { local.into() } }
}

/// Starts the scan for a page that a peer pulls.
pub(crate) fn on_pull(state: &mut ShardState, reply_to: ReplyTo, pull: Box<Pull>) {
    if !state.serves(pull.partition, pull.scope) {
        return state.respond(reply_to.requester, reject(state, pull.partition));
    }
    state.pending_responses.insert(reply_to, PendingResponse::Scan);
    let mode = if pull.wants_versions() {
        ScanMode::Versions { known: pull.known.clone(), max_bytes: state.throttle.page_bytes() }
    } else {
        ScanMode::Digests { max: DIGESTS_SERVED_PER_PAGE }
    };
    let Pull { partition, leaves, .. } = *pull;
    let scan = Scan { prefix: pull.scope.prefix(), leaves, after: pull.after.clone(), ..Scan::new(partition, mode) };
    state.scan(ScanPurpose::Pull(reply_to.requester, pull), scan);
}

/// Responds to a pull with the result of its scan.
pub(crate) fn on_scanned(state: &mut ShardState, requester: Requester, pull: &Pull, result: ScanResult) {
    let response = match result {
        _ if !state.serves(pull.partition, pull.scope) => reject(state, pull.partition),
        Ok(scanned) if scanned.has_undecodable && pull.scope == PullScope::Votes => {
            PeerResponse::Rejected(Rejection::Undecodable)
        }
        Ok(scanned) => PeerResponse::Pulled(Box::new(build_page(state, pull, scanned))),
        Err(error) if error.is_corrupt => PeerResponse::Rejected(Rejection::NoData),
        Err(_) => PeerResponse::Rejected(Rejection::Unreadable),
    };
    state.respond_if_pending(requester, response);
}

/// Tells a peer that it cannot copy a partition, and whether that is because keys are gone from this replica.
fn reject(state: &ShardState, partition: Partition) -> PeerResponse {
    let is_restoring = state.missing.contains(partition) && !state.missing.is_suspended(partition);
    PeerResponse::Rejected(if is_restoring { Rejection::Restoring } else { Rejection::NoData })
}

/// Trims a scanned page to the pulled range, and charges it to the throttle.
fn build_page(state: &mut ShardState, pull: &Pull, scanned: ScanPage) -> PulledPage {
    let ScanPage { digests, encoded: mut entries, mut matched, next, read_bytes, .. } = scanned;
    if !pull.wants_versions() {
        let mut local: Vec<u64> = digests.iter().map(KeyDigest::digest).collect();
        local.sort_unstable();
        matched = pull.known.iter().map(|digest| local.binary_search(digest).is_ok()).collect();
    }
    let through = pull.through.as_ref().map(|through| storage_position(state.ring, through));
    if through.is_some() || state.fences.hidden_count() > 0 {
        let is_wanted = |entry: &EncodedEntry| {
            entry.decode().is_ok_and(|(key, versions)| {
                through.is_none_or(|through| storage_position(state.ring, &key) <= through)
                    && !state.fences.is_hidden(&key, key_digest(&key, &versions))
            })
        };
        entries = entries.iter().filter(is_wanted).collect();
    }
    if !pull.skipped.is_empty() {
        let is_skipped = |entry: &EncodedEntry| {
            entry.versions.len() >= MIN_LARGE_SET_BYTES && pull.skipped.binary_search(&skip_hash(entry.key)).is_ok()
        };
        entries = entries.iter().filter(|entry| !is_skipped(entry)).collect();
    }
    let next = next.filter(|next| through.is_none_or(|through| storage_position(state.ring, next) < through));
    let now = state.now.instant;
    // The bytes that are sent have usually been read too, and must not be charged twice.
    let cost = read_bytes.max(entries.bytes() as u64);
    match pull.scope {
        PullScope::All => state.throttle.charge(now, pull.work, cost),
        // Requests wait for copies of registers, so these do not pause.
        PullScope::Registers | PullScope::Votes => state.throttle.charge_unthrottled(now, pull.work, cost),
    }
    let pause_ms = u16::try_from(state.throttle.peer_pull_delay(now, pull.work).as_millis()).unwrap_or(u16::MAX);
    PulledPage { entries, matched, next, pause_ms }
}
