//! Strategies that generate random messages. Most are boxed, because deeply nested ones overflow the stack.

use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, HandshakeReply, Limits, Token, VersionRange, Welcome,
};
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::message::{
    Change, ClientRequest, ClientResponse, Comparison, Condition, ContextError, Delete, Edit, Expiry, Field,
    FieldChange, FieldTest, Get, HashPatch, KeyCopy, KeyRange, ListKeys, Literal, NodeInfo, OperationNumber, Outcome,
    Page, Patch, PatchTtl, Precondition, Predicate, Put, QuorumReport, ReadResult, Refusal, Reply, Request,
    RequestOptions, RingMap, RingNode, SavedValue, SendTime, ServerError, SetCondition, Sibling, TouchCondition,
    VersionInfo, VersionLimit, VersionList, WriteMode, WriteResult,
};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, Key, LengthError, NodeId, OperationId, Value, WallTime};

use crate::causality::{Ballot, Register};
use crate::causality::{
    CausalHistory, DotRange, Kind, Operation, OperationHash, ReplacedRetry, Replacement, Version, VersionExtras,
    VersionSet,
};
use crate::codec::peer::PeerEnvelope;
use crate::io::{LoadMode, SenderState};
use crate::merkle::{LeafIndex, LeafSet, RegisterLeaves};
use crate::peer::background_work::BackgroundWork;
use crate::peer::{
    AcceptorState, AcceptorStatus, BeforeWrite, Compare, Confirm, Fetch, GcRequest, GcStep, List, Merge, PeerRequest,
    PeerResponse, Pull, PullScope, Rejection, TreeLevel, Vote, VoteKind,
};

fn bytes(length: impl Into<prop::collection::SizeRange>) -> BoxedStrategy<Bytes> {
    vec(any::<u8>(), length).prop_map(Bytes::from).boxed()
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

fn field() -> BoxedStrategy<Option<Field>> {
    option::of(("[a-zü]{1,9}", any::<bool>()).prop_map(|(name, is_counter)| Field { name: name.into(), is_counter }))
        .boxed()
}

fn dots() -> BoxedStrategy<Vec<Dot>> {
    vec(dot(), 0..4).boxed()
}

fn wall_time() -> BoxedStrategy<WallTime> {
    any::<u64>().prop_map(WallTime).boxed()
}

/// Generates an expiry time. It is never 0, which responses use for "no expiry".
fn expires_at() -> BoxedStrategy<Option<WallTime>> {
    option::of((1..=u64::MAX).prop_map(WallTime)).boxed()
}

fn operation_hash() -> BoxedStrategy<OperationHash> {
    any::<u64>().prop_map(OperationHash).boxed()
}

fn history() -> BoxedStrategy<CausalHistory> {
    let replaced = (operation_hash(), any::<u64>())
        .prop_map(|(operation, logical_time)| ReplacedRetry { operation, logical_time });
    (dots(), dots(), vec(replaced, 0..3))
        .prop_map(|(through, singles, replaced)| {
            let mut history: CausalHistory = through.into_iter().collect();
            for dot in singles {
                history.insert(DotRange::single(dot));
            }
            history.mark_replaced(replaced);
            history
        })
        .boxed()
}

fn operation() -> BoxedStrategy<Operation> {
    (operation_id(), any::<u64>()).prop_map(|(id, digest)| Operation::new(id, digest)).boxed()
}

prop_compose! {
    fn extras()(
        expires_at in option::of(wall_time()),
        operation in option::of(operation()),
        (is_retry, replicas_read) in (any::<bool>(), 0..4_u8),
        replaced in vec(operation_hash(), 0..3),
        field in field(),
    ) -> VersionExtras {
        let replaced = replaced.into();
        let kind = match field {
            None => Kind::Plain,
            Some(field) if field.is_counter => Kind::OldCounter(field.name),
            Some(field) => Kind::Field(field.name),
        };
        VersionExtras { expires_at, operation, is_retry, replicas_read, replaced, kind }
    }
}

fn version() -> BoxedStrategy<Version> {
    (dot(), option::of(value()), wall_time(), any::<u64>(), extras())
        .prop_map(|(dot, value, written_at, logical_time, extras)| Version {
            dot,
            value,
            written_at,
            logical_time,
            extras: extras.boxed(),
        })
        .boxed()
}

pub(super) fn versions() -> BoxedStrategy<VersionSet> {
    (history(), vec(version(), 0..4))
        .prop_map(|(mut history, mut versions)| {
            versions.sort_by_key(|version| version.dot);
            versions.dedup_by_key(|version| version.dot);
            for version in &versions {
                history.insert(DotRange::single(version.dot));
            }
            VersionSet::new(history, versions).unwrap()
        })
        .boxed()
}

pub(super) fn handshake() -> BoxedStrategy<Handshake> {
    let kind =
        select(&[ConnectionKind::Client, ConnectionKind::Peer, ConnectionKind::Membership, ConnectionKind::Gossip]);
    let core = option::of((0..u16::MAX).prop_map(CoreId));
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
    prop_oneof![welcome.prop_map(Ok), server_error().prop_map(Err)].boxed()
}

prop_compose! {
    fn options()(
        (quorum, timeout_ms, max_staleness_ms) in any::<(u8, u32, Option<u32>)>(),
        [strict, retry, replica_names] in any::<[bool; 3]>(),
        send_time in any::<Option<(u32, u16)>>(),
        expiry in option::of(prop_oneof![any::<u64>().prop_map(Expiry::After), wall_time().prop_map(Expiry::At)]),
    ) -> RequestOptions {
        let send_time = send_time.map(|(sent_at_ms, max_delay_ms)| SendTime { sent_at_ms, max_delay_ms });
        let age_ms = 0;
        let options = RequestOptions { quorum, strict, retry, age_ms, timeout_ms, ..RequestOptions::default() };
        RequestOptions { max_staleness_ms, send_time, expiry, replica_names, ..options }
    }
}

prop_compose! {
    /// Only puts, patches and deletes have an age.
    fn write_options()(options in options(), age_ms in prop_oneof![Just(0), any::<u32>()]) -> RequestOptions {
        RequestOptions { age_ms, ..options }
    }
}

fn write_mode() -> BoxedStrategy<WriteMode> {
    prop_oneof![
        Just(WriteMode::Blind),
        Just(WriteMode::Sibling),
        bytes(0..90).prop_map(WriteMode::Context),
        bytes(0..90).prop_map(WriteMode::Unchanged),
        Just(WriteMode::Absent),
        any::<u64>().prop_map(WriteMode::Revision),
        Just(WriteMode::WaitUntilAbsent),
        Just(WriteMode::Present),
    ]
    .boxed()
}

fn get() -> BoxedStrategy<Request> {
    (key(), options(), option::of(bytes(0..90)))
        .prop_map(|(key, options, after)| Request::Get(Get { key, options, after }))
        .boxed()
}

fn put() -> BoxedStrategy<Request> {
    (key(), value(), write_mode(), option::of(operation_id()), write_options())
        .prop_map(|(key, value, mode, operation, options)| Request::Put(Put { key, value, mode, operation, options }))
        .boxed()
}

fn delete() -> BoxedStrategy<Request> {
    (key(), write_mode(), option::of(operation_id()), write_options())
        .prop_map(|(key, mode, operation, options)| Request::Delete(Delete { key, mode, operation, options }))
        .boxed()
}

fn field_change() -> BoxedStrategy<FieldChange> {
    prop_oneof![value().prop_map(FieldChange::Set), Just(FieldChange::Remove), any::<i64>().prop_map(FieldChange::Add),]
        .boxed()
}

fn patch() -> BoxedStrategy<Request> {
    (
        key(),
        vec(("[a-zü]{1,9}".prop_map(Arc::from), field_change()), 0..4),
        (proptest::sample::select(&[PatchTtl::Key, PatchTtl::Clear]), any::<bool>()),
        option::of(operation_id()),
        write_options(),
        option::of(key_copy()),
    )
        .prop_map(|(key, changes, (ttl, is_restore), operation, options, copy)| {
            Request::Patch(Patch { key, changes, copy, ttl, is_restore, is_lookup: options.retry, operation, options })
        })
        .boxed()
}

fn key_copy() -> BoxedStrategy<Box<KeyCopy>> {
    let field = ("[a-zü]{0,9}", any::<bool>()).prop_map(|(name, is_counter)| Field { name: name.into(), is_counter });
    let saved = (option::of(field), value(), option::of((1_u64..).prop_map(WallTime)))
        .prop_map(|(field, value, expires_at)| SavedValue { field, value, expires_at });
    (vec(any::<u8>(), 0..9), vec(saved, 0..4))
        .prop_map(|(context, values)| Box::new(KeyCopy { context: context.into(), values }))
        .boxed()
}

fn list_keys() -> BoxedStrategy<Request> {
    (list(), any::<bool>(), options())
        .prop_map(|(List { partition, prefix, range, after, limit }, with_values, options)| {
            Request::ListKeys(ListKeys { partition, prefix, range, after, limit, with_values, options })
        })
        .boxed()
}

fn list() -> BoxedStrategy<List> {
    let range =
        (bytes(0..3), bytes(0..3), any::<bool>()).prop_map(|(a, b, is_reverse)| KeyRange::new(a, b, is_reverse));
    (partition(), bytes(0..20), prop_oneof![Just(KeyRange::default()), range], option::of(key()), 1..=MAX_PAGE_LIMIT)
        .prop_map(|(partition, prefix, range, after, limit)| List { partition, prefix, range, after, limit })
        .boxed()
}

fn field_name() -> BoxedStrategy<Arc<[u8]>> {
    vec(any::<u8>(), 0..4).prop_map(Arc::from).boxed()
}

fn hash_patch() -> BoxedStrategy<HashPatch> {
    let operand = prop_oneof![any::<i64>().prop_map(Literal::Integer), bytes(0..9).prop_map(Literal::Bytes)];
    let compare = (select(&Comparison::ALL), operand).prop_map(|((it, _), operand)| Predicate::Compare(it, operand));
    let predicate = prop_oneof![any::<bool>().prop_map(Predicate::Exists), compare];
    let test = (field_name(), predicate).prop_map(|(name, predicate)| FieldTest { name, predicate });
    let condition = vec(vec(test, 0..3), 0..3).prop_map(|alternatives| Condition { alternatives });
    (vec((field_name(), field_change()), 0..4), any::<[bool; 3]>(), write_mode(), option::of(condition))
        .prop_map(|(changes, [clears_ttl, replaces, returns_counts], mode, condition)| HashPatch {
            changes,
            clears_ttl,
            mode,
            condition,
            replaces,
            returns_counts,
        })
        .boxed()
}

fn edit() -> BoxedStrategy<Request> {
    use TouchCondition::{Always, IfEarlier, IfExpiring, IfExpiringAndEarlier, IfLater, IfPersistent};
    let touches = vec![Always, IfPersistent, IfExpiring, IfLater, IfEarlier, IfExpiringAndEarlier];
    let sets = vec![SetCondition::Always, SetCondition::IfAbsent, SetCondition::IfPresent];
    let change = prop_oneof![
        proptest::sample::select(touches).prop_map(Change::Touch),
        any::<i64>().prop_map(Change::Add),
        (value(), proptest::sample::select(sets), any::<bool>())
            .prop_map(|(value, condition, keeps_expiry)| Change::Set { value, condition, keeps_expiry }),
        Just(Change::Delete),
        hash_patch().prop_map(|patch| Change::Patch(Box::new(patch))),
    ];
    (key(), change, any::<bool>(), option::of(operation_id()), options())
        .prop_map(|(key, change, returns_previous, operation, options)| {
            Request::Edit(Edit { key, change, returns_previous, operation, options })
        })
        .boxed()
}

fn request() -> BoxedStrategy<Request> {
    prop_oneof![get(), put(), patch(), delete(), edit(), list_keys(), key().prop_map(Request::Siblings)].boxed()
}

pub(super) fn client_request() -> BoxedStrategy<ClientRequest> {
    prop_oneof![
        5 => request().prop_map(ClientRequest::Single),
        1 => vec(prop_oneof![get(), put(), patch()], 0..5).prop_map(ClientRequest::Batch),
        1 => select(vec![ClientRequest::Ping, ClientRequest::Info]),
        1 => select(vec![ClientRequest::AnnounceBackup, ClientRequest::AnnounceDelete { prefix_bytes: 5 }]),
        1 => (layout_id(), any::<bool>())
            .prop_map(|(known, wants_regions)| ClientRequest::Ring { known, wants_regions }),
    ]
    .boxed()
}

prop_compose! {
    fn quorum_report()(
        [n, required, replicas, fallbacks] in any::<[u8; 4]>(),
        [hedged, degraded, behind_context, saturated] in any::<[bool; 4]>(),
        staleness_ms in option::of(0..u32::MAX),
    ) -> QuorumReport {
        let counts = QuorumReport { n, required, replicas, fallbacks, ..QuorumReport::default() };
        QuorumReport { hedged, degraded, staleness_ms, behind_context, saturated, ..counts }
    }
}

fn read_reply() -> BoxedStrategy<Reply> {
    read_result().prop_map(Reply::Read).boxed()
}

fn read_result() -> BoxedStrategy<ReadResult> {
    let sibling = (dot(), field(), value(), wall_time(), expires_at())
        .prop_map(|(dot, field, value, written_at, expires_at)| Sibling { dot, field, value, written_at, expires_at });
    let siblings = vec(sibling, 0..4).boxed();
    (siblings.clone(), siblings, bytes(0..90), quorum_report(), vec("[a-z]{0,9}", 0..4), expires_at())
        .prop_map(|(siblings, count_steps, context, quorum, replica_names, fields_expire_at)| ReadResult {
            siblings,
            count_steps,
            context,
            quorum,
            fields_expire_at,
            replica_names,
        })
        .boxed()
}

prop_compose! {
    fn write_result()(
        (dot, context, superseded) in (dot(), bytes(0..90), dots()),
        (written_at, expires_at) in (wall_time(), expires_at()),
        [deduplicated, incomplete] in any::<[bool; 2]>(),
        (quorum, zones) in (quorum_report(), any::<u8>()),
        counts in vec((field_name(), any::<i64>()), 0..3).prop_map(Box::from),
    ) -> WriteResult {
        let quorum = QuorumReport { zones, staleness_ms: None, ..quorum };
        let superseded = superseded.into_iter().collect();
        WriteResult { dot, context, superseded, written_at, expires_at, deduplicated, incomplete, counts, quorum }
    }
}

prop_compose! {
    fn version_info()(
        (dot, node, value) in (dot(), "[a-zü]{0,20}", option::of(value())),
        (written_at, expires_at) in (wall_time(), expires_at()),
        operation in option::of(operation_id()),
        field in field(),
    ) -> VersionInfo {
        VersionInfo { dot, field, node, value, written_at, expires_at, operation }
    }
}

fn page() -> BoxedStrategy<Reply> {
    (vec(key(), 0..5), vec(read_result(), 0..3), option::of(key()), quorum_report())
        .prop_map(|(keys, results, next, quorum)| {
            Reply::Keys(Page { reads: keys.iter().cloned().zip(results).collect(), keys, next, quorum })
        })
        .boxed()
}

fn outcome() -> BoxedStrategy<Outcome> {
    let reply = prop_oneof![read_reply(), write_result().prop_map(Reply::Write), page()];
    prop_oneof![3 => reply.prop_map(Ok), 1 => server_error().prop_map(Err)].boxed()
}

prop_compose! {
    fn info()(
        (name, version) in ("[a-z]{0,9}", "[0-9.]{0,9}"),
        (cluster, cores, core, salt, partitions, uptime_ms, time_ms) in any::<(u128, u16, u16, u64, u16, u64, u64)>(),
    ) -> NodeInfo {
        let cluster = ClusterId(cluster);
        NodeInfo { name, version, cluster, cores, core: CoreId(core), salt, partitions, uptime_ms, time_ms }
    }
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
    let numbers = (layout_id(), 0..=6_u32, any::<usize>(), any::<bool>());
    (vec(node, 1..6), numbers)
        .prop_map(|(nodes, (layout_id, partition_bits, seed, is_known))| {
            let partitions = 1_u16 << partition_bits;
            let n = seed % nodes.len() + 1;
            let replica = |index: usize| (index.wrapping_mul(seed | 1) % nodes.len()) as u16;
            let replicas = if is_known { None } else { Some((0..usize::from(partitions) * n).map(replica).collect()) };
            let regions = (layout_id.hash & 1 != 0).then(|| sloop_wire::message::RingRegions {
                names: (0..nodes.len()).map(|i| "r".repeat(i % 3)).collect(),
                has_local_reads: layout_id.hash & 2 != 0,
                has_local_writes: layout_id.hash & 4 != 0,
            });
            RingMap { layout_id, partitions, replication_factor: n as u8, nodes, replicas, regions }
        })
        .boxed()
}

pub(super) fn client_response() -> BoxedStrategy<ClientResponse> {
    let siblings = (vec(version_info(), 0..4), bytes(0..90))
        .prop_map(|(versions, context)| Reply::Siblings(VersionList { versions, context }));
    prop_oneof![
        outcome().prop_map(ClientResponse::Single),
        siblings.prop_map(Ok).prop_map(ClientResponse::Single),
        page().prop_map(Ok).prop_map(ClientResponse::Single),
        vec(outcome(), 0..5).prop_map(ClientResponse::Batch),
        Just(ClientResponse::Pong),
        info().prop_map(ClientResponse::Info),
        ring_map().prop_map(ClientResponse::Ring),
    ]
    .boxed()
}

pub(super) fn server_error() -> BoxedStrategy<ServerError> {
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
        simple_error(),
    ]
    .boxed()
}

fn precondition_failed() -> BoxedStrategy<ServerError> {
    let error = |(precondition, context)| ServerError::PreconditionFailed { precondition, context };
    let fields = option::of(proptest::collection::btree_map(bytes(0..4), bytes(0..9), 0..3).prop_map(Arc::new));
    prop_oneof![
        (select(&[Precondition::Absent, Precondition::Unchanged]), bytes(0..90)).prop_map(error),
        (bytes(0..90), fields).prop_map(|(context, fields)| ServerError::ConditionFailed { context, fields }),
    ]
    .boxed()
}

fn simple_error() -> BoxedStrategy<ServerError> {
    let other = (300..u16::MAX, any::<(u64, u64)>(), ".{0,40}");
    prop_oneof![
        any::<(u64, u64, bool)>().prop_map(|(forgotten, now, is_retry)| ServerError::OperationTooOld {
            forgotten,
            now,
            is_retry
        }),
        (wall_time(), wall_time()).prop_map(|(expires_at, now)| ServerError::AlreadyExpired { expires_at, now }),
        Just(ServerError::OperationReused),
        any::<(u8, u8)>().prop_map(|(requested, replication_factor)| ServerError::QuorumImpossible {
            requested,
            replication_factor
        }),
        precondition_failed(),
        any::<(u8, u8)>().prop_map(|(needed, got)| ServerError::NoMajority { needed, got }),
        any::<u8>().prop_map(|needed| ServerError::PatchNotFound { needed }),
        Just(ServerError::ClocksDisagree),
        any::<(u64, u64)>().prop_map(|(ahead_seconds, remaining_seconds)| ServerError::LeaseFromFuture {
            ahead_seconds,
            remaining_seconds
        }),
        any::<(u8, u8)>().prop_map(|(needed, got)| ServerError::QuorumNotMet { needed, got }),
        (any::<u32>(), prop::option::of(prop::sample::select(Refusal::ALL.to_vec())))
            .prop_map(|(retry_after_ms, cause)| ServerError::Overloaded { retry_after_ms, cause }),
        any::<u32>().prop_map(|waited_ms| ServerError::TooLate { waited_ms }),
        any::<(u32, Option<u32>)>().prop_map(|(max_staleness_ms, staleness_ms)| ServerError::TooStale {
            max_staleness_ms,
            staleness_ms: staleness_ms.filter(|staleness_ms| *staleness_ms != u32::MAX),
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

fn layout_id() -> BoxedStrategy<LayoutId> {
    any::<(u64, u64)>().prop_map(|(number, hash)| LayoutId { number, hash }).boxed()
}

fn hint_for() -> BoxedStrategy<Option<NodeId>> {
    option::of(any::<u64>().prop_map(NodeId)).boxed()
}

fn partition() -> BoxedStrategy<Partition> {
    (0..MAX_PARTITIONS).prop_map(Partition).boxed()
}

fn bits() -> BoxedStrategy<Vec<bool>> {
    vec(any::<bool>(), 0..20).boxed()
}

fn digests() -> BoxedStrategy<Vec<u64>> {
    vec(any::<u64>(), 0..20).boxed()
}

fn repair_request() -> BoxedStrategy<PeerRequest> {
    let level = prop_oneof![Just(TreeLevel::Root), Just(TreeLevel::CountedRoot), Just(TreeLevel::Leaves)];
    let compare = (prop::collection::btree_set(partition(), 1..20), level, any::<(u64, Option<u64>)>()).prop_map(
        |(partitions, level, (digest, cutoff))| Compare {
            partitions: partitions.into_iter().collect(),
            level,
            digest,
            cutoff: cutoff.map(WallTime),
        },
    );
    let bounds = (option::of(key()), option::of(key()));
    let work =
        select(&[BackgroundWork::Repair, BackgroundWork::Transfer, BackgroundWork::Restore, BackgroundWork::Cleanup]);
    let scope = select(&[PullScope::All, PullScope::Registers, PullScope::Votes]);
    let pull = (partition(), any::<u64>(), bounds, digests(), digests(), work, scope).prop_map(
        |(partition, leaves, (after, through), known, skipped, work, scope)| Pull {
            scope,
            partition,
            leaves: LeafSet(leaves),
            after,
            through,
            known: known.into(),
            skipped: skipped.into(),
            work,
        },
    );
    let step = prop_oneof![
        vec((key(), any::<u64>()), 0..5).prop_map(GcStep::Agree),
        Just(GcStep::Drain),
        bits().prop_map(GcStep::Hide),
        bits().prop_map(GcStep::Purge),
        (key(), vec((any::<u64>().prop_map(ActorId), any::<u64>()), 0..5))
            .prop_map(|(key, actors)| GcStep::Settle(key, actors)),
        bits().prop_map(GcStep::Close),
    ];
    let gc =
        (partition(), any::<u32>(), step).prop_map(|(partition, round, step)| GcRequest { partition, round, step });
    let of_session =
        prop_oneof![compare.prop_map(PeerRequest::Compare), pull.prop_map(|pull| PeerRequest::Pull(Box::new(pull)))];
    prop_oneof![
        (of_session, any::<Option<u64>>()).prop_map(|(request, node)| match node {
            Some(node) => PeerRequest::Relay(NodeId(node), Box::new(request)),
            None => request,
        }),
        vec((partition(), register_leaves()), 1..4).prop_map(|partitions| PeerRequest::Recover(partitions.into())),
        gc.prop_map(|gc| PeerRequest::Gc(Box::new(gc))),
    ]
    .boxed()
}

fn register_leaves() -> BoxedStrategy<RegisterLeaves> {
    let collect = |digests: Vec<(u8, u64)>| {
        let mut leaves = RegisterLeaves::default();
        for (leaf, digest) in digests {
            leaves.toggle(LeafIndex(leaf), digest);
        }
        leaves
    };
    vec((0..64_u8, any::<u64>()), 0..4).prop_map(collect).boxed()
}

fn ballot() -> BoxedStrategy<Ballot> {
    any::<[u64; 3]>().prop_map(|[epoch, count, proposer]| Ballot { epoch, count, proposer: ActorId(proposer) }).boxed()
}

fn vote() -> BoxedStrategy<Vote> {
    let accept = (key(), ballot(), option::of(value()), 1..1_000_u64, any::<[bool; 2]>()).prop_map(
        |(key, ballot, value, revision, [fits_reserve, is_spliced])| {
            let register = Register { ballot, revision, ..Register::default() };
            let register = Arc::new(register.into_versions(revision, value, WallTime(1), None));
            let splice =
                crate::causality::Splice::between(&register, &register, 0).filter(|_| is_spliced).map(Arc::new);
            Vote { key, ballot, kind: VoteKind::Accept { register, splice, fits_reserve } }
        },
    );
    let prepare = (key(), ballot(), any::<Option<u64>>()).prop_map(|(key, ballot, known)| Vote {
        key,
        ballot,
        kind: VoteKind::Prepare { known },
    });
    prop_oneof![prepare, accept].boxed()
}

fn acceptor_state() -> BoxedStrategy<AcceptorState> {
    let status = select(&[AcceptorStatus::Recovered, AcceptorStatus::Restarted, AcceptorStatus::Damaged]);
    let state = |([epoch, count, proposer, revision, operation, leaves], status): ([u64; 6], _)| {
        let promise = Ballot { epoch, count, proposer: ActorId(proposer) };
        let record =
            crate::causality::AcceptorRecord { promise, floor: crate::causality::Floor { revision, operation } };
        AcceptorState { record, status, leaves: LeafSet(leaves) }
    };
    (any::<[u64; 6]>(), status).prop_map(state).boxed()
}

fn repair_response() -> BoxedStrategy<PeerResponse> {
    let entry = (key(), versions().prop_map(Arc::new));
    let page = (vec(entry, 0..4), option::of(key()), any::<Option<u64>>())
        .prop_map(|(entries, next, voting_epoch)| crate::peer::Page { entries, next, voting_epoch });
    let entries = vec((key(), versions()), 0..4)
        .prop_map(|entries| entries.iter().map(|(key, versions)| (key, versions)).collect());
    let pulled = (entries, bits(), option::of(key()), any::<u16>())
        .prop_map(|(entries, matched, next, pause_ms)| crate::peer::PulledPage { entries, matched, next, pause_ms });
    prop_oneof![
        digests().prop_map(PeerResponse::Digests),
        page.prop_map(|page| PeerResponse::Page(Box::new(page))),
        pulled.prop_map(|page| PeerResponse::Pulled(Box::new(page))),
        bits().prop_map(PeerResponse::Gc),
        vec(option::of(acceptor_state()), 0..3).prop_map(|states| PeerResponse::Acceptors(states.into())),
    ]
    .boxed()
}

fn replacements() -> BoxedStrategy<Box<[Replacement]>> {
    let replacement = (operation_hash(), any::<u64>(), dot());
    let replacement = replacement.prop_map(|(operation, logical_time, by)| Replacement { operation, logical_time, by });
    vec(replacement, 0..3).prop_map(Box::from).boxed()
}

fn node_ids() -> BoxedStrategy<Vec<NodeId>> {
    vec(any::<u64>().prop_map(NodeId), 0..3).boxed()
}

fn peer_request() -> BoxedStrategy<PeerRequest> {
    let merge = (key(), versions().prop_map(Arc::new), hint_for(), replacements(), node_ids());
    let merge = merge.prop_map(|(key, versions, hint_for, replaced, pass_to)| Merge {
        key,
        versions,
        hint_for,
        replaced,
        pass_to: pass_to.into(),
        splice: None,
    });
    prop_oneof![
        repair_request(),
        (merge, any::<bool>()).prop_map(|(merge, is_offer)| if is_offer {
            PeerRequest::Offer(merge)
        } else {
            PeerRequest::Merge(merge)
        }),
        key().prop_map(PeerRequest::Sending),
        vote().prop_map(PeerRequest::Vote),
        partition().prop_map(PeerRequest::Ping),
        (partition(), any::<u64>())
            .prop_map(|(partition, node)| PeerRequest::CountHints { partition, target: NodeId(node) }),
        (key(), any::<u64>(), any::<Option<u64>>()).prop_map(|(key, epoch, digest)| PeerRequest::Confirm(Confirm {
            key,
            epoch,
            digest
        })),
        (key(), prop_oneof![Just(LoadMode::Head), Just(LoadMode::Complete)])
            .prop_map(|(key, mode)| PeerRequest::QuorumRead(key, mode)),
        (key(), any::<u64>(), any::<u64>()).prop_map(|(key, writer, number)| {
            PeerRequest::Withdraw { key, operation: OperationNumber { writer, number } }
        }),
        (key(), any::<Option<u64>>(), option::of((versions(), option::of(operation_hash())))).prop_map(
            |(key, known, write)| {
                let before_write = write
                    .map(|(versions, operation)| Box::new(BeforeWrite { seen: versions.history().clone(), operation }));
                PeerRequest::Fetch(Fetch { key, known, before_write })
            }
        ),
        request().prop_map(|request| PeerRequest::Forward(Box::new(request))),
        list().prop_map(|list| PeerRequest::List(Box::new(list))),
    ]
    .boxed()
}

pub(super) fn envelope() -> BoxedStrategy<PeerEnvelope> {
    (layout_id(), any::<(bool, bool, u32, u32, Option<u64>)>(), peer_request())
        .prop_map(|(layout, (reads_use_layout, is_restricted, gc_round, timeout_ms, time), request)| PeerEnvelope {
            sender: SenderState {
                layout,
                reads_use_layout,
                is_restricted,
                is_second_hop: gc_round % 2 == 1,
                gc_round,
                time_upper_bound: time.map(WallTime),
            },
            timeout_ms,
            request,
        })
        .boxed()
}

fn rejection() -> BoxedStrategy<Rejection> {
    prop_oneof![
        layout_id().prop_map(Rejection::LayoutMismatch),
        any::<u32>().prop_map(Rejection::StaleRound),
        prop_oneof![Just(Rejection::NoData), Just(Rejection::Restoring)],
        Just(Rejection::NotHolder),
        prop_oneof![Just(Rejection::Unconfirmed), Just(Rejection::NoBase), Just(Rejection::NoRoute)],
        Just(Rejection::Overloaded),
        Just(Rejection::DiskFull),
        Just(Rejection::DiskHung),
        Just(Rejection::WalFailed),
        Just(Rejection::HintsFull),
        prop_oneof![Just(Rejection::Unreadable), Just(Rejection::Undecodable)],
        Just(Rejection::ShuttingDown),
        Just(Rejection::Timeout),
    ]
    .boxed()
}

fn merge_response() -> BoxedStrategy<PeerResponse> {
    prop_oneof![Just(PeerResponse::Stored), rejection().prop_map(PeerResponse::Rejected),].boxed()
}

pub(super) fn peer_response() -> BoxedStrategy<PeerResponse> {
    prop_oneof![
        repair_response(),
        merge_response(),
        (versions(), replacements())
            .prop_map(|(versions, replaced)| PeerResponse::Replaced { versions: Arc::new(versions), replaced }),
        vec((node_ids(), merge_response()), 0..3).prop_map(PeerResponse::PerReplica),
        any::<bool>().prop_map(PeerResponse::Wanted),
        Just(PeerResponse::Ack),
        any::<u64>().prop_map(PeerResponse::Backlog),
        Just(PeerResponse::DigestMatch),
        ballot().prop_map(PeerResponse::Outbid),
        (any::<u32>(), digests()).prop_map(|(by_ms, digests)| PeerResponse::Rewound { by_ms, digests: digests.into() }),
        option::of(versions().prop_map(Arc::new)).prop_map(PeerResponse::Versions),
        (option::of(versions().prop_map(Arc::new)), any::<u64>())
            .prop_map(|(register, time)| PeerResponse::Promise { register, time_upper_bound: WallTime(time) }),
        outcome().prop_map(|outcome| PeerResponse::Outcome(Box::new(outcome))),
    ]
    .boxed()
}
