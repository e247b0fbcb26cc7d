//! Responses to peer requests.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, flag, put_list, put_option, unknown_tag};
use sloop_wire::error::{get_error, put_error};
use sloop_wire::frame::{CorrelationId, FRAME_HEADER_BYTES, Frame, put_frame};
use sloop_wire::message::ServerError;
use sloop_wire::response::{ERROR_KIND, get_outcome, limit_size, put_outcome};
use sloop_wire::ring::LayoutId;
use sloop_wire::ring_map::{get_layout_id, put_layout_id};
use sloop_wire::types::{NodeId, WallTime};

use super::paxos::{get_acceptor_state, put_acceptor_state};
use super::repair::{get_digests, get_page, get_pulled_page, put_digests, put_page, put_pulled_page};
use super::{MAX_PEER_FRAME_BYTES, MAX_WRITE_REPLICAS, get_nodes, put_nodes};
use crate::causality::VersionSet;
use crate::causality::encoding::{
    get_ballot, get_replacements, get_versions, put_ballot, put_replacements, put_versions,
};
use crate::codec::changes::{get_gathered, get_log_page, put_gathered, put_log_page};
use crate::codec::sets::{get_bitmap, put_bitmap};
use crate::limits::MAX_RECOVERY_PARTITIONS;
use crate::peer::{PeerResponse, Rejection};

const STORED: u8 = 0xa0;
const DIGEST_MATCH: u8 = 0xa1;
const VERSIONS: u8 = 0xa2;
const OUTCOME: u8 = 0xa3;
const REJECTED: u8 = 0xa4;
const DIGESTS: u8 = 0xa5;
const PAGE: u8 = 0xa6;
const GC_RESPONSE: u8 = 0xa7;
const ACK: u8 = 0xa8;
const REPLACED: u8 = 0xa9;
const PULLED: u8 = 0xaa;
const WANTED: u8 = 0xab;
const ACCEPTORS: u8 = 0xac;
const REWOUND: u8 = 0xad;
const PER_REPLICA: u8 = 0xae;
const OUTBID: u8 = 0xaf;
const BACKLOG: u8 = 0xc0;
const PROMISE: u8 = 0xc1;
const LOG_PAGE: u8 = 0xc2;
const GATHERED: u8 = 0xc3;

/// Added to the kind of a response if the responding worker is saturated.
const SATURATED: u8 = 0x10;

/// Appends a response to `out` as one frame. A response that is too large becomes a rejection, or an error if a client
/// waits for its contents. `is_saturated` tells the peer not to send hedged requests to this worker.
pub fn encode_peer_response(out: &mut BytesMut, id: CorrelationId, response: &PeerResponse, is_saturated: bool) {
    let start = out.len();
    put_frame(out, id, |out| put_response(out, response));
    let bytes = out.len() - start;
    if bytes > MAX_PEER_FRAME_BYTES {
        out.truncate(start);
        let too_large = ServerError::ReplyTooLarge { bytes: bytes as u64, max: MAX_PEER_FRAME_BYTES as u64 };
        let failure = match response {
            PeerResponse::Versions(_) => PeerResponse::Outcome(Box::new(Err(too_large))),
            _ => PeerResponse::Rejected(Rejection::Unreadable),
        };
        return encode_peer_response(out, id, &failure, is_saturated);
    }
    let kind = &mut out[start + FRAME_HEADER_BYTES - 1];
    *kind ^= flag(is_saturated, SATURATED);
}

/// Whether the worker that sent this response is saturated.
pub fn is_saturated(frame: &Frame<'_>) -> bool {
    [STORED + SATURATED, BACKLOG + SATURATED].contains(&(frame.kind & 0xf0))
}

/// Appends the error for a request that was not understood. With [`CorrelationId::NONE`], it means that the framing is
/// lost and no further frame can be read.
pub fn encode_peer_error(out: &mut BytesMut, id: CorrelationId, error: &ServerError) {
    put_frame(out, id, |out| {
        out.put_u8(ERROR_KIND);
        put_error(out, error);
    });
}

fn put_response(out: &mut BytesMut, response: &PeerResponse) {
    match response {
        PeerResponse::Stored => out.put_u8(STORED),
        PeerResponse::Wanted(is_wanted) => out.put_slice(&[WANTED, u8::from(*is_wanted)]),
        PeerResponse::Ack => out.put_u8(ACK),
        PeerResponse::Changes { generation, page } => {
            out.put_u8(LOG_PAGE);
            out.put_u32_le(*generation);
            put_option(out, page.as_deref(), put_log_page);
        }
        PeerResponse::Gathered(gathered) => {
            out.put_u8(GATHERED);
            put_gathered(out, gathered);
        }
        PeerResponse::Backlog(hints) => {
            out.put_u8(BACKLOG);
            out.put_u64_le(*hints);
        }
        PeerResponse::Promise { register, time_upper_bound } => {
            out.put_u8(PROMISE);
            out.put_u64_le(time_upper_bound.0);
            put_option(out, register.as_deref(), put_versions);
        }
        PeerResponse::DigestMatch => out.put_u8(DIGEST_MATCH),
        PeerResponse::Versions(versions) => {
            out.put_u8(VERSIONS);
            put_option(out, versions.as_deref(), put_versions);
        }
        PeerResponse::Replaced { versions, replaced } => {
            out.put_u8(REPLACED);
            put_replacements(out, replaced);
            put_versions(out, versions);
        }
        PeerResponse::PerReplica(responses) => {
            out.put_u8(PER_REPLICA);
            put_list(out, responses.iter(), |out, (replicas, response)| {
                put_nodes(out, replicas);
                put_response(out, response);
            });
        }
        PeerResponse::Outcome(outcome) => {
            out.put_u8(OUTCOME);
            put_outcome(out, &limit_size(outcome, MAX_PEER_FRAME_BYTES - FRAME_HEADER_BYTES - 1).0);
        }
        PeerResponse::Rejected(rejection) => {
            out.put_u8(REJECTED);
            put_rejection(out, *rejection);
        }
        PeerResponse::Digests(digests) => {
            out.put_u8(DIGESTS);
            put_digests(out, digests);
        }
        PeerResponse::Rewound { by_ms, digests } => {
            out.put_u8(REWOUND);
            out.put_u32_le(*by_ms);
            put_digests(out, digests);
        }
        PeerResponse::Page(page) => {
            out.put_u8(PAGE);
            put_page(out, page);
        }
        PeerResponse::Pulled(page) => {
            out.put_u8(PULLED);
            put_pulled_page(out, page);
        }
        PeerResponse::Outbid(ballot) => {
            out.put_u8(OUTBID);
            put_ballot(out, *ballot);
        }
        PeerResponse::Acceptors(states) => {
            out.put_u8(ACCEPTORS);
            put_list(out, states.iter(), |out, state| put_option(out, *state, put_acceptor_state));
        }
        PeerResponse::Gc(bits) => {
            out.put_u8(GC_RESPONSE);
            put_bitmap(out, bits);
        }
    }
}

/// Decodes a response. An inner `Err` means that the peer did not understand the request, which had no effect.
///
/// # Errors
/// Any [`DecodeError`](sloop_wire::DecodeError), if the response itself is malformed.
pub fn decode_peer_response(mut frame: Frame<'_>) -> Result<std::result::Result<PeerResponse, ServerError>> {
    let kind = if is_saturated(&frame) { frame.kind ^ SATURATED } else { frame.kind };
    let body = &mut frame.body;
    let response = match kind {
        WANTED => Ok(PeerResponse::Wanted(body.flag("flags")?)),
        ACK => Ok(PeerResponse::Ack),
        LOG_PAGE => Ok(PeerResponse::Changes {
            generation: body.u32("generation")?,
            page: body.option("flags", get_log_page)?.map(Box::new),
        }),
        GATHERED => Ok(PeerResponse::Gathered(Box::new(get_gathered(body)?))),
        BACKLOG => Ok(PeerResponse::Backlog(body.u64("hints")?)),
        PROMISE => Ok(PeerResponse::Promise {
            time_upper_bound: WallTime(body.u64("time")?),
            register: get_optional_versions(body)?,
        }),
        DIGEST_MATCH => Ok(PeerResponse::DigestMatch),
        VERSIONS => Ok(PeerResponse::Versions(get_optional_versions(body)?)),
        REPLACED => Ok(PeerResponse::Replaced {
            replaced: get_replacements(body)?.into(),
            versions: Arc::new(get_versions(body)?),
        }),
        PER_REPLICA => Ok(PeerResponse::PerReplica(get_replica_responses(body)?)),
        OUTCOME => {
            let kind = body.u8("outcome kind")?;
            Ok(PeerResponse::Outcome(Box::new(get_outcome(body, kind)?)))
        }
        DIGESTS => Ok(PeerResponse::Digests(get_digests(body)?)),
        REWOUND => Ok(PeerResponse::Rewound { by_ms: body.u32("by_ms")?, digests: get_digests(body)?.into() }),
        PAGE => Ok(PeerResponse::Page(Box::new(get_page(body)?))),
        PULLED => Ok(PeerResponse::Pulled(Box::new(get_pulled_page(body)?))),
        OUTBID => Ok(PeerResponse::Outbid(get_ballot(body)?)),
        ACCEPTORS => Ok(PeerResponse::Acceptors(
            body.list("acceptors", MAX_RECOVERY_PARTITIONS, 1, |from| from.option("flags", get_acceptor_state))?,
        )),
        GC_RESPONSE => Ok(PeerResponse::Gc(get_bitmap(body)?)),
        ERROR_KIND => Err(get_error(body)?),
        kind => Ok(get_merge_response(body, kind)?),
    };
    body.finish()?;
    Ok(response)
}

/// Decodes one of the responses that a replica can give to a merge.
fn get_merge_response(from: &mut Reader, kind: u8) -> Result<PeerResponse> {
    match kind {
        STORED => Ok(PeerResponse::Stored),
        REJECTED => Ok(PeerResponse::Rejected(get_rejection(from)?)),
        tag => Err(unknown_tag("response kind", tag)),
    }
}

fn get_replica_responses(from: &mut Reader) -> Result<Vec<(Vec<NodeId>, PeerResponse)>> {
    from.list("responses", MAX_WRITE_REPLICAS, 4 + 1, |from| {
        let replicas = get_nodes(from)?;
        let kind = from.u8("response kind")?;
        Ok((replicas, get_merge_response(from, kind)?))
    })
}

fn get_optional_versions(from: &mut Reader) -> Result<Option<Arc<VersionSet>>> {
    from.option("flags", |from| get_versions(from).map(Arc::new))
}

/// The reason codes of the rejections that carry no data.
const REJECTION_CODES: [(u8, Rejection); 15] = [
    (1, Rejection::Overloaded),
    (2, Rejection::DiskFull),
    (3, Rejection::WalFailed),
    (4, Rejection::HintsFull),
    (5, Rejection::Unreadable),
    (6, Rejection::ShuttingDown),
    (7, Rejection::Timeout),
    (9, Rejection::NoData),
    (10, Rejection::Undecodable),
    (11, Rejection::NotHolder),
    (12, Rejection::DiskHung),
    (13, Rejection::Unconfirmed),
    (14, Rejection::Restoring),
    (15, Rejection::NoBase),
    (16, Rejection::NoRoute),
];

fn put_rejection(out: &mut BytesMut, rejection: Rejection) {
    let (reason, layout_id) = match rejection {
        Rejection::LayoutMismatch(layout_id) => (0, layout_id),
        Rejection::StaleRound(round) => (8, LayoutId { number: round.into(), hash: 0 }),
        other => {
            let reason = REJECTION_CODES.iter().find(|(_, rejection)| *rejection == other);
            (reason.expect("every other rejection has a code").0, LayoutId::default())
        }
    };
    out.put_u8(reason);
    put_layout_id(out, layout_id);
}

fn get_rejection(from: &mut Reader) -> Result<Rejection> {
    let reason = from.u8("rejection reason")?;
    let layout_id = get_layout_id(from)?;
    match reason {
        0 => Ok(Rejection::LayoutMismatch(layout_id)),
        8 => u32::try_from(layout_id.number)
            .map(Rejection::StaleRound)
            .map_err(|_| unknown_tag("round", layout_id.number)),
        _ => {
            let rejection = REJECTION_CODES.iter().find(|(tag, _)| *tag == reason);
            rejection.map(|(_, rejection)| *rejection).ok_or(unknown_tag("rejection reason", reason))
        }
    }
}
