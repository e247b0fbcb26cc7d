//! Strategies that generate random messages. They are all boxed, because nested ones overflow the stack of a test.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, HandshakeReply, Limits, Token, VersionRange, Welcome,
};
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::message::{
    ClientRequest, ClientResponse, ContextError, Delete, Expiry, Get, ListKeys, NodeInfo, Outcome, Page, Precondition,
    Put, QuorumReport, ReadResult, Reply, Request, RequestOptions, RingMap, RingNode, SendTime, ServerError, Sibling,
    VersionInfo, VersionLimit, VersionList, WriteMode, WriteResult,
};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, Key, LengthError, NodeId, OperationId, Value, WallTime};
use smallvec::SmallVec;

use crate::background_work::BackgroundWork;
use crate::causality::{
    CausalHistory, DotRange, Operation, OperationHash, ReplacedRetry, Replacement, Version, VersionExtras, VersionSet,
};
use crate::codec::peer::PeerEnvelope;
use crate::io::SenderState;
use crate::merkle::LeafSet;
use crate::peer::{Compare, GcRequest, GcStep, List, Merge, PeerRequest, PeerResponse, Pull, Rejection, TreeLevel};

fn bytes(length: impl Into<prop::collection::SizeRange>) -> BoxedStrategy<Bytes> {
    prop::collection::vec(any::<u8>(), length).prop_map(Bytes::from).boxed()
}

fn key() -> BoxedStrategy<Key> {
    bytes(1..40).prop_map(|bytes| Key::new(bytes).unwrap()).boxed()
}

fn value() -> BoxedStrategy<Value> {
    let large = (20_000..70_000_usize, any::<u8>()).prop_map(|(length, byte)| Bytes::from(vec![byte; length]));
    prop_oneof![9 => bytes(0..60).boxed(), 1 => large.boxed()].prop_map(|bytes| Value::new(bytes).unwrap()).boxed()
}

fn operation_id() -> BoxedStrategy<OperationId> {
    bytes(1..64).prop_map(|bytes| OperationId::new(bytes).unwrap()).boxed()
}

fn dot() -> BoxedStrategy<Dot> {
    (0..5_u64, 1..50_u64)
        .prop_map(|(actor, counter)| Dot { actor: ActorId(actor.wrapping_mul(0x9e37_79b9_7f4a_7c15)), counter })
        .boxed()
}

fn dots() -> BoxedStrategy<SmallVec<[Dot; 1]>> {
    prop::collection::vec(dot(), 0..4).prop_map(SmallVec::from).boxed()
}

fn wall_time() -> BoxedStrategy<WallTime> {
    any::<u64>().prop_map(WallTime).boxed()
}

/// Generates an expiry time. It is never 0, which responses use for "no expiry".
fn expires_at() -> BoxedStrategy<Option<WallTime>> {
    prop::option::of((1..=u64::MAX).prop_map(WallTime)).boxed()
}

fn operation_hash() -> BoxedStrategy<OperationHash> {
    any::<u64>().prop_map(OperationHash).boxed()
}

fn history() -> BoxedStrategy<CausalHistory> {
    let replaced =
        (operation_hash(), any::<u64>()).prop_map(|(operation, rank)| ReplacedRetry { operation, logical_time: rank });
    (dots(), dots(), prop::collection::vec(replaced, 0..3))
        .prop_map(|(through, alone, replaced)| {
            let mut history: CausalHistory = through.into_iter().collect();
            alone.into_iter().for_each(|dot| history.insert(DotRange::single(dot)));
            history.mark_replaced(replaced);
            history
        })
        .boxed()
}

fn operation() -> BoxedStrategy<Operation> {
    (operation_id(), any::<u64>()).prop_map(|(id, digest)| Operation::new(id, digest)).boxed()
}

fn extras() -> BoxedStrategy<VersionExtras> {
    let replaced = prop::collection::vec(operation_hash(), 0..3).prop_map(SmallVec::from);
    (prop::option::of(wall_time()), prop::option::of(operation()), any::<bool>(), replaced)
        .prop_map(|(expires_at, operation, is_retry, replaced)| VersionExtras {
            expires_at,
            operation,
            is_retry,
            replaced,
        })
        .boxed()
}

fn version() -> BoxedStrategy<Version> {
    (dot(), prop::option::of(value()), wall_time(), any::<u64>(), extras())
        .prop_map(|(dot, value, written_at, rank, extras)| Version {
            dot,
            value,
            written_at,
            logical_time: rank,
            extras: extras.boxed(),
        })
        .boxed()
}

pub(super) fn set() -> BoxedStrategy<VersionSet> {
    (history(), prop::collection::vec(version(), 0..4))
        .prop_map(|(mut history, mut versions)| {
            versions.sort_by_key(|version| version.dot);
            versions.dedup_by_key(|version| version.dot);
            versions.iter().for_each(|version| history.insert(DotRange::single(version.dot)));
            VersionSet::new(history, versions).unwrap()
        })
        .boxed()
}

pub(super) fn handshake() -> BoxedStrategy<Handshake> {
    let kind = prop_oneof![
        Just(ConnectionKind::Client),
        Just(ConnectionKind::Peer),
        Just(ConnectionKind::Membership),
        Just(ConnectionKind::Gossip)
    ];
    let core = prop::option::of((0..u16::MAX).prop_map(CoreId));
    (any::<(u16, u16, u64)>(), kind, core, bytes(0..=256))
        .prop_map(|((min, max, features), kind, core, token)| Handshake {
            versions: VersionRange { min, max },
            features: Features(features),
            kind,
            core,
            token: Token::new(token).unwrap(),
        })
        .boxed()
}

pub(super) fn handshake_reply() -> BoxedStrategy<HandshakeReply> {
    let fields = any::<(u16, u64, u128, u16, u16, u64, u16)>();
    let welcome = (fields, any::<(u32, u32, u32)>(), "[a-zü]{0,20}").prop_map(
        |((version, features, cluster, core, cores, salt, partitions), limits, node)| Welcome {
            version,
            features: Features(features),
            cluster: ClusterId(cluster),
            core: CoreId(core),
            cores,
            salt,
            partitions,
            limits: Limits { request_bytes: limits.0, response_bytes: limits.1, in_flight: limits.2 },
            node,
        },
    );
    prop_oneof![welcome.prop_map(Ok), failure().prop_map(Err)].boxed()
}

fn terms() -> BoxedStrategy<RequestOptions> {
    let expiry = prop_oneof![any::<u64>().prop_map(Expiry::After), wall_time().prop_map(Expiry::At)];
    let fields = any::<(u8, [bool; 3], u32, Option<u32>, Option<(u32, u16)>)>();
    (fields, prop::option::of(expiry))
        .prop_map(|((quorum, [strict, retry, names], deadline_ms, stale_ms, sent), expiry)| RequestOptions {
            quorum,
            strict,
            retry,
            timeout_ms: deadline_ms,
            max_staleness_ms: stale_ms,
            send_time: sent.map(|(at_ms, begin_ms)| SendTime { sent_at_ms: at_ms, max_delay_ms: begin_ms }),
            expiry,
            replica_names: names,
        })
        .boxed()
}

fn causality() -> BoxedStrategy<WriteMode> {
    prop_oneof![
        Just(WriteMode::Blind),
        Just(WriteMode::Sibling),
        bytes(0..90).prop_map(WriteMode::Context),
        bytes(0..90).prop_map(WriteMode::Unchanged),
        Just(WriteMode::Absent),
    ]
    .boxed()
}

fn get() -> BoxedStrategy<Request> {
    (key(), terms(), prop::option::of(bytes(0..90)))
        .prop_map(|(key, terms, after)| Request::Get(Get { key, options: terms, after }))
        .boxed()
}

fn put() -> BoxedStrategy<Request> {
    (key(), value(), causality(), prop::option::of(operation_id()), terms())
        .prop_map(|(key, value, causality, operation, terms)| {
            Request::Put(Put { key, value, mode: causality, operation, options: terms })
        })
        .boxed()
}

fn delete() -> BoxedStrategy<Request> {
    (key(), causality(), prop::option::of(operation_id()), terms())
        .prop_map(|(key, causality, operation, terms)| {
            Request::Delete(Delete { key, mode: causality, operation, options: terms })
        })
        .boxed()
}

fn keys() -> BoxedStrategy<Request> {
    (list(), terms())
        .prop_map(|(List { partition, prefix, after, limit }, terms)| {
            Request::ListKeys(ListKeys { partition, prefix, after, limit, options: terms })
        })
        .boxed()
}

fn list() -> BoxedStrategy<List> {
    (partition(), bytes(0..20), prop::option::of(key()), 1..=MAX_PAGE_LIMIT)
        .prop_map(|(partition, prefix, after, limit)| List { partition, prefix, after, limit })
        .boxed()
}

pub(super) fn call() -> BoxedStrategy<ClientRequest> {
    prop_oneof![
        get().prop_map(ClientRequest::Single),
        put().prop_map(ClientRequest::Single),
        delete().prop_map(ClientRequest::Single),
        key().prop_map(Request::Siblings).prop_map(ClientRequest::Single),
        keys().prop_map(ClientRequest::Single),
        prop::collection::vec(prop_oneof![get(), put()], 0..5).prop_map(ClientRequest::Batch),
        Just(ClientRequest::Ping),
        Just(ClientRequest::Info),
        any::<(u64, u64)>().prop_map(|(number, hash)| ClientRequest::Ring { known: LayoutId { number, hash } }),
    ]
    .boxed()
}

fn level() -> BoxedStrategy<QuorumReport> {
    let fields = any::<([u8; 4], [bool; 4], Option<u32>)>();
    fields
        .prop_map(|([n, quorum, owners, fallbacks], [hedged, reduced, unseen, saturated], stale_ms)| QuorumReport {
            n,
            required: quorum,
            replicas: owners,
            fallbacks,
            hedged,
            degraded: reduced,
            staleness_ms: stale_ms.filter(|stale_ms| *stale_ms != u32::MAX),
            behind_context: unseen,
            saturated,
        })
        .boxed()
}

fn found() -> BoxedStrategy<Reply> {
    let sibling = (dot(), value(), wall_time(), expires_at())
        .prop_map(|(dot, value, written_at, expires_at)| Sibling { dot, value, written_at, expires_at });
    (prop::collection::vec(sibling, 0..4), bytes(0..90), level(), prop::collection::vec("[a-z]{0,9}", 0..4))
        .prop_map(|(siblings, context, level, owners)| {
            Reply::Read(ReadResult { siblings, context, quorum: level, replica_names: owners })
        })
        .boxed()
}

fn written() -> BoxedStrategy<Reply> {
    (dot(), bytes(0..90), dots(), wall_time(), expires_at(), any::<(bool, bool)>(), level())
        .prop_map(|(dot, context, mut superseded, written_at, expires_at, (remembered, incomplete), level)| {
            superseded.retain(|dot| *dot != Dot::NONE);
            Reply::Write(WriteResult {
                dot,
                context,
                superseded,
                written_at,
                expires_at,
                deduplicated: remembered,
                incomplete,
                quorum: level,
            })
        })
        .boxed()
}

fn copies() -> BoxedStrategy<Reply> {
    let operation = prop::option::of(operation_id());
    let copy = (dot(), "[a-zü]{0,20}", prop::option::of(value()), wall_time(), expires_at(), operation).prop_map(
        |(dot, node, value, written_at, expires_at, operation)| VersionInfo {
            dot,
            node,
            value,
            written_at,
            expires_at,
            operation,
        },
    );
    (prop::collection::vec(copy, 0..4), bytes(0..90))
        .prop_map(|(copies, context)| Reply::Siblings(VersionList { versions: copies, context }))
        .boxed()
}

fn page() -> BoxedStrategy<Reply> {
    (prop::collection::vec(key(), 0..5), prop::option::of(key()), level())
        .prop_map(|(keys, next, level)| Reply::Keys(Page { keys, next, quorum: level }))
        .boxed()
}

fn outcome() -> BoxedStrategy<Outcome> {
    prop_oneof![found().prop_map(Ok), written().prop_map(Ok), page().prop_map(Ok), failure().prop_map(Err)].boxed()
}

fn info() -> BoxedStrategy<NodeInfo> {
    let fields = any::<(u128, u16, u16, u64, u16, u64)>();
    ("[a-z]{0,9}", "[0-9.]{0,9}", fields)
        .prop_map(|(name, version, (cluster, cores, core, salt, partitions, uptime_ms))| NodeInfo {
            name,
            version,
            cluster: ClusterId(cluster),
            cores,
            core: CoreId(core),
            salt,
            partitions,
            uptime_ms,
        })
        .boxed()
}

fn ring_map() -> BoxedStrategy<RingMap> {
    let node = ("[a-zü]{0,20}", any::<(std::net::SocketAddr, u64, bool)>(), 1..=u16::MAX).prop_map(
        |(name, (address, salt, is_up), count)| RingNode {
            id: NodeId::from_name(&name),
            name,
            // The flow label and the scope id of an IPv6 address are not encoded.
            address: std::net::SocketAddr::new(address.ip(), address.port()),
            shard_map: ShardMap { count, salt },
            is_up,
        },
    );
    let numbers = (any::<(u64, u64)>(), 0..=6_u32, any::<usize>(), any::<bool>());
    (prop::collection::vec(node, 1..6), numbers)
        .prop_map(|(nodes, ((number, hash), partitions, chance, is_known))| {
            let (partitions, copies) = (1_u16 << partitions, chance % nodes.len() + 1);
            let owner = |at: usize| (at.wrapping_mul(chance | 1) % nodes.len()) as u16;
            let owners = (!is_known).then(|| (0..usize::from(partitions) * copies).map(owner).collect());
            RingMap {
                layout_id: LayoutId { number, hash },
                partitions,
                replication_factor: copies as u8,
                nodes,
                replicas: owners,
            }
        })
        .boxed()
}

pub(super) fn answer() -> BoxedStrategy<ClientResponse> {
    prop_oneof![
        outcome().prop_map(ClientResponse::Single),
        copies().prop_map(Ok).prop_map(ClientResponse::Single),
        page().prop_map(Ok).prop_map(ClientResponse::Single),
        prop::collection::vec(outcome(), 0..5).prop_map(ClientResponse::Batch),
        Just(ClientResponse::Pong),
        info().prop_map(ClientResponse::Info),
        ring_map().prop_map(ClientResponse::Ring),
    ]
    .boxed()
}

pub(super) fn failure() -> BoxedStrategy<ServerError> {
    let length = |what, min| {
        (0..1_000_000_000_usize, 0..1_000_000_usize)
            .prop_map(move |(bytes, max)| ServerError::Length(LengthError { what, bytes, min, max }))
    };
    let sizes = || (0..1_000_000_usize, 0..1_000_000_usize);
    prop_oneof![
        ".{0,40}".prop_map(|reason| ServerError::Malformed { reason }),
        prop_oneof![length("key", 1), length("value", 0), length("operation id", 1)],
        (0..1_000_000_usize).prop_map(|bytes| ContextError::Corrupt { bytes }.into()),
        any::<u8>().prop_map(|format| ContextError::Format { format }.into()),
        Just(ContextError::WrongCluster.into()),
        Just(ContextError::WrongKey.into()),
        sizes().prop_map(|(siblings, max)| VersionLimit::Siblings { siblings, max }.into()),
        sizes().prop_map(|(bytes, max)| VersionLimit::Bytes { bytes, max }.into()),
        sizes().prop_map(|(entries, max)| VersionLimit::Clock { entries, max }.into()),
        plain_failure(),
    ]
    .boxed()
}

fn guard_refused() -> BoxedStrategy<ServerError> {
    let guard = prop_oneof![Just(Precondition::Absent), Just(Precondition::Unchanged)];
    (guard, any::<bool>(), bytes(0..90))
        .prop_map(|(guard, is_retry, context)| ServerError::PreconditionFailed {
            precondition: guard,
            is_retry,
            context,
        })
        .boxed()
}

fn plain_failure() -> BoxedStrategy<ServerError> {
    let other = (300..u16::MAX, any::<(u64, u64)>(), ".{0,40}");
    prop_oneof![
        Just(ServerError::ReservedKey),
        (wall_time(), wall_time()).prop_map(|(expires_at, now)| ServerError::AlreadyExpired { expires_at, now }),
        Just(ServerError::OperationReused),
        any::<(u8, u8)>().prop_map(|(requested, replication_factor)| ServerError::QuorumImpossible {
            requested,
            replication_factor
        }),
        guard_refused(),
        any::<(u8, u8)>().prop_map(|(needed, got)| ServerError::PreconditionUnchecked { needed, got }),
        any::<(u8, u8)>().prop_map(|(needed, got)| ServerError::QuorumNotMet { needed, got }),
        any::<u32>().prop_map(|retry_after_ms| ServerError::Overloaded { retry_after_ms }),
        any::<u32>().prop_map(|waited_ms| ServerError::TooLate { waited_ms }),
        any::<(u32, Option<u32>)>().prop_map(|(max_staleness_ms, proven_ms)| ServerError::TooStale {
            max_staleness_ms,
            staleness_ms: proven_ms.filter(|proven_ms| *proven_ms != u32::MAX),
        }),
        any::<(u8, u8)>().prop_map(|(responded, replicas)| ServerError::BehindContext { responded, replicas }),
        Just(ServerError::DiskFull),
        any::<u16>().prop_map(|core| ServerError::WalFailed { core: CoreId(core) }),
        ".{0,40}".prop_map(|reason| ServerError::Unreadable { reason }),
        any::<(u64, u64)>().prop_map(|(bytes, max)| ServerError::ReplyTooLarge { bytes, max }),
        Just(ServerError::ShuttingDown),
        Just(ServerError::Unauthorized),
        ".{0,40}".prop_map(|reason| ServerError::Forbidden { reason }),
        any::<(u16, u16)>().prop_map(|(min, max)| ServerError::UnsupportedVersion { min, max }),
        any::<(u32, u32)>().prop_map(|(open, max)| ServerError::TooManyConnections { open, max }),
        other.prop_map(|(code, (first, second), text)| ServerError::Other { code, first, second, text }),
    ]
    .boxed()
}

fn stamp() -> BoxedStrategy<LayoutId> {
    any::<(u64, u64)>().prop_map(|(number, hash)| LayoutId { number, hash }).boxed()
}

fn stands_for() -> BoxedStrategy<Option<NodeId>> {
    prop::option::of(any::<u64>().prop_map(NodeId)).boxed()
}

fn partition() -> BoxedStrategy<Partition> {
    (0..MAX_PARTITIONS).prop_map(Partition).boxed()
}

fn bits() -> BoxedStrategy<Vec<bool>> {
    prop::collection::vec(any::<bool>(), 0..20).boxed()
}

fn digests() -> BoxedStrategy<Vec<u64>> {
    prop::collection::vec(any::<u64>(), 0..20).boxed()
}

fn request_of_trees() -> BoxedStrategy<PeerRequest> {
    let level = prop_oneof![Just(TreeLevel::Root), Just(TreeLevel::Leaves)];
    let compare = (prop::collection::btree_set(partition(), 1..20), level, any::<u64>()).prop_map(
        |(partitions, level, digest)| Compare { partitions: partitions.into_iter().collect(), level, digest },
    );
    let bounds = (prop::option::of(key()), prop::option::of(key()));
    let work = prop::sample::select(&[
        BackgroundWork::Repair,
        BackgroundWork::Transfer,
        BackgroundWork::Restore,
        BackgroundWork::Cleanup,
    ]);
    let pull = (partition(), any::<u64>(), bounds, digests(), work).prop_map(
        |(partition, leaves, (after, through), known, work)| Pull {
            partition,
            leaves: LeafSet(leaves),
            after,
            through,
            known: known.into(),
            work,
        },
    );
    let step = prop_oneof![
        prop::collection::vec((key(), any::<u64>()), 0..5).prop_map(GcStep::Agree),
        Just(GcStep::Drain),
        bits().prop_map(GcStep::Hide),
        bits().prop_map(GcStep::Purge),
    ];
    let collect =
        (partition(), any::<u32>(), step).prop_map(|(partition, round, step)| GcRequest { partition, round, step });
    prop_oneof![
        compare.prop_map(PeerRequest::Compare),
        pull.prop_map(|pull| PeerRequest::Pull(Box::new(pull))),
        collect.prop_map(|collect| PeerRequest::Gc(Box::new(collect))),
    ]
    .boxed()
}

fn response_of_trees() -> BoxedStrategy<PeerResponse> {
    let pulled = (key(), set().prop_map(Arc::new));
    let page = (prop::collection::vec(pulled, 0..4), bits(), prop::option::of(key()), any::<u16>())
        .prop_map(|(sets, met, next, pause_ms)| crate::peer::Page { entries: sets, matched: met, next, pause_ms });
    prop_oneof![
        digests().prop_map(PeerResponse::Digests),
        page.prop_map(|page| PeerResponse::Page(Box::new(page))),
        bits().prop_map(PeerResponse::Gc),
    ]
    .boxed()
}

fn replacements() -> BoxedStrategy<Box<[Replacement]>> {
    let replacement = (operation_hash(), any::<u64>(), dot());
    let replacement = replacement.prop_map(|(operation, rank, by)| Replacement { operation, logical_time: rank, by });
    prop::collection::vec(replacement, 0..3).prop_map(Box::from).boxed()
}

fn request() -> BoxedStrategy<PeerRequest> {
    let merge = (key(), set().prop_map(Arc::new), stands_for(), replacements(), any::<bool>());
    let merge = merge.prop_map(|(key, set, stands_for, replaced, wants_report)| Merge {
        key,
        versions: set,
        hint_for: stands_for,
        replaced,
        wants_report,
    });
    let forwarded = prop_oneof![get(), put(), delete(), keys(), key().prop_map(Request::Siblings)];
    prop_oneof![
        request_of_trees(),
        merge.prop_map(PeerRequest::Merge),
        (key(), any::<Option<u64>>()).prop_map(|(key, known)| PeerRequest::Fetch { key, known }),
        (key(), operation_hash()).prop_map(|(key, operation)| PeerRequest::FindOperation { key, operation }),
        forwarded.prop_map(|request| PeerRequest::Forward(Box::new(request))),
        list().prop_map(|list| PeerRequest::List(Box::new(list))),
    ]
    .boxed()
}

pub(super) fn question() -> BoxedStrategy<PeerEnvelope> {
    (stamp(), any::<(bool, u32, u32)>(), request())
        .prop_map(|(layout, (reads, round, deadline_ms), request)| PeerEnvelope {
            sender: SenderState { layout, reads_use_layout: reads, gc_round: round },
            timeout_ms: deadline_ms,
            request,
        })
        .boxed()
}

fn refused() -> BoxedStrategy<Rejection> {
    prop_oneof![
        stamp().prop_map(Rejection::LayoutMismatch),
        any::<u32>().prop_map(Rejection::StaleRound),
        Just(Rejection::NoData),
        Just(Rejection::Overloaded),
        Just(Rejection::DiskFull),
        Just(Rejection::WalFailed),
        Just(Rejection::HintsFull),
        prop_oneof![Just(Rejection::Unreadable), Just(Rejection::Undecodable)],
        Just(Rejection::ShuttingDown),
        Just(Rejection::Timeout),
    ]
    .boxed()
}

pub(super) fn response() -> BoxedStrategy<PeerResponse> {
    prop_oneof![
        response_of_trees(),
        Just(PeerResponse::Stored),
        Just(PeerResponse::DigestMatch),
        prop::option::of(set().prop_map(Arc::new)).prop_map(PeerResponse::Versions),
        prop::option::of(set().prop_map(Arc::new)).prop_map(PeerResponse::Report),
        (set(), replacements())
            .prop_map(|(set, replaced)| PeerResponse::Replaced { versions: Arc::new(set), replaced }),
        outcome().prop_map(|outcome| PeerResponse::Outcome(Box::new(outcome))),
        refused().prop_map(PeerResponse::Rejected),
    ]
    .boxed()
}
