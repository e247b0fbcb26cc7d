//! The bodies of votes, and of the messages by which an acceptor recovers.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, flag, put_key, put_option, put_variant, unknown_tag};
use sloop_wire::ring::Partition;

use crate::causality::Splice;
use crate::causality::encoding::{get_acceptor, get_ballot, get_versions, put_acceptor, put_ballot, put_versions};
use crate::limits::MAX_RECOVERY_PARTITIONS;
use crate::merkle::{LeafSet, RegisterLeaves};
use crate::peer::{AcceptorState, AcceptorStatus, Vote, VoteKind};

const FITS_RESERVE: u8 = 1;
const HAS_SPLICE: u8 = 2;

const ACCEPTOR_STATUSES: [AcceptorStatus; 3] =
    [AcceptorStatus::Recovered, AcceptorStatus::Restarted, AcceptorStatus::Damaged];

pub(super) fn put_vote(out: &mut BytesMut, Vote { key, ballot, kind }: &Vote) {
    put_key(out, key);
    match kind {
        VoteKind::Prepare { known } => {
            put_ballot(out, *ballot);
            put_option(out, *known, |out, digest| out.put_u64_le(digest));
        }
        VoteKind::Accept { register, splice, fits_reserve } => {
            out.put_u8(flag(*fits_reserve, FITS_RESERVE) | flag(splice.is_some(), HAS_SPLICE));
            put_versions(out, register);
            if let Some(splice) = splice {
                splice.put(out);
            }
        }
    }
}

pub(super) fn get_prepare(from: &mut Reader) -> Result<Vote> {
    let (key, ballot) = (from.key()?, get_ballot(from)?);
    Ok(Vote { key, ballot, kind: VoteKind::Prepare { known: from.option("flags", |from| from.u64("digest"))? } })
}

pub(super) fn get_accept(from: &mut Reader) -> Result<Vote> {
    let (key, flags) = (from.key()?, from.flags("flags", FITS_RESERVE | HAS_SPLICE)?);
    let register = Arc::new(get_versions(from)?);
    let splice = if flags & HAS_SPLICE == 0 { None } else { Some(Arc::new(Splice::get(from)?)) };
    let ballot = register.register().ok_or(unknown_tag("number of registers", 0_u8))?.ballot;
    Ok(Vote { key, ballot, kind: VoteKind::Accept { register, splice, fits_reserve: flags & FITS_RESERVE != 0 } })
}

pub(super) fn get_recover(from: &mut Reader) -> Result<Box<[(Partition, RegisterLeaves)]>> {
    let get = |from: &mut Reader| Ok((from.partition()?, RegisterLeaves::decode(from)?));
    let partitions: Box<[_]> = from.list("partitions", MAX_RECOVERY_PARTITIONS, 2 + 8, get)?;
    if partitions.is_empty() { Err(unknown_tag("number of partitions", 0_u8)) } else { Ok(partitions) }
}

pub(super) fn put_acceptor_state(out: &mut BytesMut, state: AcceptorState) {
    put_acceptor(out, state.record);
    put_variant(out, &ACCEPTOR_STATUSES, state.status);
    out.put_u64_le(state.leaves.0);
}

pub(super) fn get_acceptor_state(from: &mut Reader) -> Result<AcceptorState> {
    let record = get_acceptor(from)?;
    Ok(AcceptorState {
        record,
        status: from.variant("status", &ACCEPTOR_STATUSES)?,
        leaves: LeafSet(from.u64("leaves")?),
    })
}
