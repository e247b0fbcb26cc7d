//! Makes sure that a large value crosses a slow link only once.
//!
//! While such a value is in transit, its receiver appears to lack it. A hint, a read repair, the repair sessions of the
//! other replicas and the receiver's own session may then all try to copy it. Only the receiver can tell, so it
//! decides:
//!
//! - Background work *offers* a large merge first. The receiver declines if it has the versions, expects the key from
//!   someone else, or is pulling the partition. Otherwise it now *expects* the key.
//! - A client's write is sent at once, unless it repeats a copy that went through a gateway. The sender of any large
//!   merge announces it to all of its receivers until the response arrives, which starts or prolongs the expectation.
//! - A repair session does not pull the keys that its shard expects, nor the large ones that were written too recently
//!   for its scan to have found them.
//!
//! An accept or a patch is offered in a similar way: its splice goes first, and the whole versions only if the receiver
//! refuses that.
//!
//! None of this is needed for safety. If an announcement is lost, the value merely arrives twice.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::{Instant, Key, NodeId};

use crate::causality::VersionSet;
use crate::ids::{Lsn, PeerRequestId};
use crate::io::SenderState;
use crate::limits::{
    ANNOUNCEMENT_INTERVAL, EXPECTATION_TIMEOUT, MAX_EXPECTED_KEYS, MAX_WITHHELD_WRITE_BYTES, RECENT_LARGE_WRITES,
    SPLICE_BACKOFF,
};
use crate::peer::{Merge, PeerRequest, PeerResponse, PeerResult, Rejection, Traffic};

/// The large merges on their way from and to this shard.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    offered: BTreeMap<PeerRequestId, Offered>,
    /// The total size of the clients' writes in `offered`, by receiver.
    write_bytes: BTreeMap<NodeId, usize>,
    /// The keys whose patches are sent whole, and until when.
    unspliced: BTreeMap<Key, Instant>,
    sending: BTreeMap<PeerRequestId, Sending>,
    /// The keys that this shard expects, and until when.
    expected: BTreeMap<Key, Instant>,
    /// The last [`RECENT_LARGE_WRITES`] WAL records that left a key with large versions, oldest first.
    written: VecDeque<(Lsn, Key)>,
}

/// A merge or an accept that waits for the response to its offer.
#[derive(Debug)]
pub(crate) struct Offered {
    pub(crate) to: NodeId,
    pub(crate) request: PeerRequest,
    /// The sender's state at the time of the offer. A newer one could get old versions past a fence.
    pub(crate) sender: SenderState,
    pub(crate) traffic: Traffic,
    pub(crate) timeout: Duration,
}

impl Offered {
    /// Whether the request has to follow this response to its offer. A client's write cannot wait to see whether
    /// another node's copy arrives.
    pub(crate) fn is_needed_after(&self, response: &PeerResult) -> bool {
        match response {
            Ok(PeerResponse::Wanted(is_wanted)) => *is_wanted || self.traffic == Traffic::Request,
            Ok(PeerResponse::Rejected(Rejection::NoBase)) => true,
            _ => false,
        }
    }

    fn write_bytes(&self) -> usize {
        match &self.request {
            PeerRequest::Vote(vote) => vote.bytes(),
            PeerRequest::Merge(merge) if self.traffic == Traffic::Request => merge.bytes(),
            _ => 0,
        }
    }
}

#[derive(Debug)]
struct Sending {
    receivers: Vec<NodeId>,
    key: Key,
    announce_at: Instant,
}

/// The sender's side.
impl Offers {
    /// Returns the offer to send in place of a large merge.
    pub(crate) fn of_merge(merge: &Merge) -> PeerRequest {
        PeerRequest::Offer(Merge { versions: Arc::new(merge.versions.with_empty_values()), ..merge.clone() })
    }

    /// Whether another write may be withheld. The send buffers do not limit these, since they only hold the splices.
    pub(crate) fn has_room_for_write(&self, to: NodeId) -> bool {
        self.write_bytes.get(&to).is_none_or(|bytes| *bytes < MAX_WITHHELD_WRITE_BYTES)
            && self.write_bytes.values().sum::<usize>() < 3 * MAX_WITHHELD_WRITE_BYTES
    }

    /// Whether a patch of this key is worth offering as a splice.
    pub(crate) fn may_splice(&self, to: NodeId, key: &Key, now: Instant) -> bool {
        self.has_room_for_write(to) && self.unspliced.get(key).is_none_or(|until| *until <= now)
    }

    /// Records that a replica has refused the splice of a patch.
    pub(crate) fn on_splice_refused(&mut self, key: &Key, now: Instant) {
        if self.unspliced.len() < MAX_EXPECTED_KEYS {
            self.unspliced.insert(key.clone(), now + SPLICE_BACKOFF);
        }
    }

    /// Keeps a request until the response to its offer.
    pub(crate) fn withhold(&mut self, id: PeerRequestId, offered: Offered) {
        *self.write_bytes.entry(offered.to).or_default() += offered.write_bytes();
        self.offered.insert(id, offered);
    }

    /// Starts to announce a large merge or accept, from `announce_at` on.
    pub(crate) fn on_sent(&mut self, id: PeerRequestId, receivers: Vec<NodeId>, key: &Key, announce_at: Instant) {
        self.sending.insert(id, Sending { receivers, key: key.clone(), announce_at });
    }

    /// Records that an RPC has completed, and returns the withheld request if it was an offer.
    pub(crate) fn on_response(&mut self, id: PeerRequestId) -> Option<Offered> {
        self.sending.remove(&id);
        let offered = self.offered.remove(&id)?;
        *self.write_bytes.entry(offered.to).or_default() -= offered.write_bytes();
        self.write_bytes.retain(|_, bytes| *bytes > 0);
        Some(offered)
    }

    /// Returns the receivers and keys of the announcements that are due, and drops the expired expectations.
    pub(crate) fn on_tick(&mut self, now: Instant) -> Vec<(Vec<NodeId>, Key)> {
        self.expected.retain(|_, until| now < *until);
        self.unspliced.retain(|_, until| now < *until);
        let mut due = Vec::new();
        for sending in self.sending.values_mut().filter(|sending| now >= sending.announce_at) {
            sending.announce_at = now + ANNOUNCEMENT_INTERVAL;
            due.push((sending.receivers.clone(), sending.key.clone()));
        }
        due
    }
}

/// The receiver's side.
impl Offers {
    pub(crate) fn expect(&mut self, key: Key, now: Instant) {
        if self.expected.len() < MAX_EXPECTED_KEYS || self.is_expected(&key) {
            self.expected.insert(key, now + EXPECTATION_TIMEOUT);
        }
    }

    pub(crate) fn is_expected(&self, key: &Key) -> bool {
        self.expected.contains_key(key)
    }

    pub(crate) fn expected_keys(&self) -> impl Iterator<Item = &Key> {
        self.expected.keys()
    }

    /// Ends the expectation of a key if these are the large versions.
    pub(crate) fn on_merge(&mut self, key: &Key, versions: &VersionSet) {
        if !self.expected.is_empty() && versions.is_large() {
            self.expected.remove(key);
        }
    }

    /// Records a WAL record that leaves a key with large versions.
    pub(crate) fn on_large_write(&mut self, lsn: Lsn, key: Key) {
        if self.written.len() == RECENT_LARGE_WRITES {
            self.written.pop_front();
        }
        self.written.push_back((lsn, key));
    }

    /// Returns the keys of the recent large writes that follow `lsn`, possibly with duplicates.
    pub(crate) fn large_writes_after(&self, lsn: Lsn) -> impl Iterator<Item = &Key> {
        self.written.iter().rev().take_while(move |(other, _)| *other > lsn).map(|(_, key)| key)
    }
}
