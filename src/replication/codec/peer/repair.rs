//! The bodies of the messages for repair, listings and garbage collection.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, flag, put_key, put_list, put_option, put_u64s, put_variant, unknown_tag};
use sloop_wire::types::{ActorId, WallTime};

use crate::causality::encoding::{get_versions, put_versions};
use crate::causality::entries::{get_entries, put_entries};
use crate::codec::sets::{get_bitmap, get_partitions, put_bitmap};
use crate::limits::{MAX_PAGE_ENTRIES, MAX_SWEPT_ACTORS};
use crate::merkle::LeafSet;
use crate::peer::background_work::BackgroundWork;
use crate::peer::{Compare, GcRequest, GcStep, Page, Pull, PullScope, PulledPage, TreeLevel};

const HAS_NEXT: u8 = 1;
const HAS_VOTING_EPOCH: u8 = 2;

const AFTER: u8 = 1;
const THROUGH: u8 = 2;

/// The kinds of background work that pull versions, indexed by their tag.
const PULL_PURPOSES: [BackgroundWork; 4] =
    [BackgroundWork::Repair, BackgroundWork::Transfer, BackgroundWork::Restore, BackgroundWork::Cleanup];

const PULL_SCOPES: [PullScope; 3] = [PullScope::All, PullScope::Registers, PullScope::Votes];

pub(super) fn get_compare(from: &mut Reader, level: TreeLevel) -> Result<Compare> {
    let partitions = get_partitions(from)?;
    if level == TreeLevel::Leaves && partitions.len() > MAX_PAGE_ENTRIES / level.digests() {
        return Err(unknown_tag("number of partitions", partitions.len() as u64));
    }
    let digest = from.u64("digest")?;
    let cutoff = from.option("flags", |from| from.u64("cutoff").map(WallTime))?;
    Ok(Compare { partitions, level, digest, cutoff })
}

pub(super) fn put_pull(out: &mut BytesMut, pull: &Pull) {
    out.put_u16_le(pull.partition.0);
    out.put_u64_le(pull.leaves.0);
    out.put_u8(flag(pull.after.is_some(), AFTER) | flag(pull.through.is_some(), THROUGH));
    put_variant(out, &PULL_PURPOSES, pull.work);
    put_variant(out, &PULL_SCOPES, pull.scope);
    for key in pull.after.iter().chain(&pull.through) {
        put_key(out, key);
    }
    put_digests(out, &pull.known);
    put_digests(out, &pull.skipped);
}

pub(super) fn get_pull(from: &mut Reader) -> Result<Pull> {
    let partition = from.partition()?;
    let leaves = LeafSet(from.u64("leaves")?);
    let flags = from.flags("pull flags", AFTER | THROUGH)?;
    let work = from.variant("pull purpose", &PULL_PURPOSES)?;
    let scope = from.variant("pull scope", &PULL_SCOPES)?;
    let after = if flags & AFTER == 0 { None } else { Some(from.key()?) };
    let through = if flags & THROUGH == 0 { None } else { Some(from.key()?) };
    Ok(Pull {
        partition,
        leaves,
        scope,
        after,
        through,
        known: get_digests(from)?.into(),
        skipped: get_digests(from)?.into(),
        work,
    })
}

pub(super) fn put_pulled_page(out: &mut BytesMut, page: &PulledPage) {
    out.put_u16_le(page.pause_ms);
    put_option(out, page.next.as_ref(), put_key);
    put_bitmap(out, &page.matched);
    put_entries(out, &page.entries);
}

pub(super) fn get_pulled_page(from: &mut Reader) -> Result<PulledPage> {
    Ok(PulledPage {
        pause_ms: from.u16("pause")?,
        next: from.option("flags", Reader::key)?,
        matched: get_bitmap(from)?,
        entries: get_entries(from)?,
    })
}

pub(super) fn put_page(out: &mut BytesMut, page: &Page) {
    out.put_u8(flag(page.next.is_some(), HAS_NEXT) | flag(page.voting_epoch.is_some(), HAS_VOTING_EPOCH));
    if let Some(next) = &page.next {
        put_key(out, next);
    }
    if let Some(epoch) = page.voting_epoch {
        out.put_u64_le(epoch);
    }
    put_list(out, page.entries.iter(), |out, (key, versions)| {
        put_key(out, key);
        put_versions(out, versions);
    });
}

pub(super) fn get_page(from: &mut Reader) -> Result<Page> {
    let flags = from.flags("flags", HAS_NEXT | HAS_VOTING_EPOCH)?;
    Ok(Page {
        next: if flags & HAS_NEXT == 0 { None } else { Some(from.key()?) },
        voting_epoch: if flags & HAS_VOTING_EPOCH == 0 { None } else { Some(from.u64("epoch")?) },
        entries: from
            .list("entries", MAX_PAGE_ENTRIES, 2 + 1 + 1, |from| Ok((from.key()?, Arc::new(get_versions(from)?))))?,
    })
}

pub(super) fn put_gc_request(out: &mut BytesMut, gc: &GcRequest) {
    out.put_u16_le(gc.partition.0);
    out.put_u32_le(gc.round);
    match &gc.step {
        GcStep::Agree(keys) => {
            out.put_u8(0);
            put_list(out, keys.iter(), |out, (key, digest)| {
                put_key(out, key);
                out.put_u64_le(*digest);
            });
        }
        GcStep::Drain => out.put_u8(1),
        GcStep::Fence => out.put_u8(2),
        GcStep::Hide(bits) => {
            out.put_u8(3);
            put_bitmap(out, bits);
        }
        GcStep::Purge(bits) => {
            out.put_u8(4);
            put_bitmap(out, bits);
        }
        GcStep::Settle(key, actors) => {
            out.put_u8(5);
            put_key(out, key);
            put_list(out, actors.iter(), |out, (actor, digest)| put_u64s(out, &[actor.0, *digest]));
        }
        GcStep::Close(bits) => {
            out.put_u8(6);
            put_bitmap(out, bits);
        }
    }
}

pub(super) fn get_gc_request(from: &mut Reader) -> Result<GcRequest> {
    let partition = from.partition()?;
    let round = from.u32("round")?;
    let step = match from.u8("GC step")? {
        0 => GcStep::Agree(
            from.list("keys", MAX_PAGE_ENTRIES, 2 + 1 + 8, |from| Ok((from.key()?, from.u64("digest")?)))?,
        ),
        1 => GcStep::Drain,
        2 => GcStep::Fence,
        3 => GcStep::Hide(get_bitmap(from)?),
        4 => GcStep::Purge(get_bitmap(from)?),
        5 => GcStep::Settle(
            from.key()?,
            from.list("actors", MAX_SWEPT_ACTORS, 16, |from| Ok((ActorId(from.u64("actor")?), from.u64("digest")?)))?,
        ),
        6 => GcStep::Close(get_bitmap(from)?),
        tag => return Err(unknown_tag("GC step", tag)),
    };
    Ok(GcRequest { partition, round, step })
}

pub(super) fn put_digests(out: &mut BytesMut, digests: &[u64]) {
    put_list(out, digests.iter(), |out, digest| out.put_u64_le(*digest));
}

pub(super) fn get_digests(from: &mut Reader) -> Result<Vec<u64>> {
    from.list("digests", MAX_PAGE_ENTRIES, 8, |from| from.u64("digest"))
}
