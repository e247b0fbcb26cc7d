//! Golden tests, which pin the encoding of every message. Changing the bytes in `golden.txt` requires a new version of
//! the protocol or of the storage format.
//!
//! `SLOOP_GOLDEN=write cargo test golden` regenerates the file.

use core::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use sloop_wire::handshake::{ConnectionKind, Features, HandshakeReply, Limits, SUPPORTED_VERSIONS, Token, Welcome};
use sloop_wire::message::{
    CatchUpStatus, Change, ChangedKeys, Condition, ContextError, Delete, Edit, EditError, EditResult, Expiry, Field,
    FieldChange, Group, KeyRange, ListChanges, ListKeys, NodeInfo, OperationNumber, Page, Patch, PatchTtl,
    Precondition, RingMap, RingNode, SendTime, SetCondition, TouchCondition, VersionInfo, VersionLimit, VersionList,
    Watch, WriteResult,
};
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::types::{ClusterId, CoreId, LengthError, NodeId, OperationId};

use super::*;
use crate::causality::{
    Ballot, CausalHistory, DotRange, Operation, OperationHash, OperationResult, PatchWrite, Register, ReplacedRetry,
    Replacement, Supersedes, Verdict, Version, VersionExtras, VersionSet, Write, WriteEnvironment,
};
use crate::changes::{LogBlock, LogPage, LogPosition, LogQuery, SegmentName};
use crate::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerEnvelope, decode_peer_request, decode_peer_response, encode_peer_error,
    encode_peer_response,
};
use crate::io::{LoadMode, SenderState};
use crate::merkle::{LeafIndex, LeafSet};
use crate::peer::background_work::BackgroundWork;
use crate::peer::{
    BeforeWrite, Compare, Confirm, Fetch, Gather, Gathered, GcRequest, GcStep, List, Merge, Page as PeerPage,
    PeerRequest, PeerResponse, Pull, Rejection, TreeLevel, Vote, VoteKind,
};

const BALLOT: Ballot = Ballot { epoch: 2, count: 3, proposer: ActorId(0xa) };

const SENDER: SenderState = SenderState {
    layout: LayoutId { number: 3, hash: 0x5eed },
    reads_use_layout: true,
    is_restricted: false,
    is_second_hop: false,
    gc_round: 2,
    time_upper_bound: None,
};

/// The result of decoding some bytes and comparing the message with the expected sample.
#[derive(Debug, PartialEq)]
enum Decoded {
    Same,
    Different,
    Incomplete,
    Rejected,
}

struct Sample {
    name: String,
    bytes: Bytes,
    decode: Box<dyn Fn(Bytes) -> Decoded>,
}

impl Sample {
    fn new(
        name: impl Into<String>,
        bytes: BytesMut,
        decode: impl Fn(Bytes) -> Result<Option<bool>> + 'static,
    ) -> Sample {
        Sample {
            name: name.into(),
            bytes: bytes.freeze(),
            decode: Box::new(move |bytes| match decode(bytes) {
                Ok(Some(true)) => Decoded::Same,
                Ok(Some(false)) => Decoded::Different,
                Ok(None) => Decoded::Incomplete,
                Err(_) => Decoded::Rejected,
            }),
        }
    }

    fn handshake(name: &str, handshake: Handshake) -> Sample {
        let mut out = BytesMut::new();
        handshake.encode(&mut out);
        let decode = move |bytes: Bytes| Ok(Handshake::decode(&bytes)?.map(|(decoded, _)| decoded == handshake));
        Sample::new(format!("handshake/{name}"), out, decode)
    }

    fn handshake_reply(name: &str, reply: HandshakeReply) -> Sample {
        let mut out = BytesMut::new();
        encode_handshake_reply(&mut out, &reply);
        let decode = move |bytes: Bytes| Ok(decode_handshake_reply(&bytes)?.map(|(decoded, _)| decoded == reply));
        Sample::new(format!("handshake-reply/{name}"), out, decode)
    }

    fn frame<T: PartialEq + 'static>(
        name: String,
        bytes: BytesMut,
        max: usize,
        decode: fn(Frame<'_>) -> Result<T>,
        message: T,
    ) -> Sample {
        Sample::new(name, bytes, move |bytes| {
            let decoded = next_frame(&mut BytesMut::from(bytes), max, decode)?;
            Ok(decoded.transpose()?.map(|decoded| decoded == message))
        })
    }

    fn request(name: &str, request: ClientRequest) -> Sample {
        let bytes = request_frame(&request);
        Sample::frame(format!("request/{name}"), bytes, MAX_REQUEST_FRAME_BYTES, decode_request, request)
    }

    fn response(name: &str, response: ClientResponse) -> Sample {
        let bytes = response_frame(&response);
        Sample::frame(format!("response/{name}"), bytes, MAX_RESPONSE_FRAME_BYTES, decode_response, response)
    }

    fn peer_request(name: &str, sender: SenderState, request: PeerRequest) -> Sample {
        let envelope = PeerEnvelope { sender, timeout_ms: 1_500, request };
        let bytes = peer_request_frame(&envelope);
        Sample::frame(format!("peer-request/{name}"), bytes, MAX_PEER_FRAME_BYTES, decode_peer_request, envelope)
    }

    fn peer_response(name: &str, response: std::result::Result<PeerResponse, ServerError>) -> Sample {
        let mut out = BytesMut::new();
        match &response {
            Ok(response) => encode_peer_response(&mut out, CorrelationId(7), response, false),
            Err(error) => encode_peer_error(&mut out, CorrelationId(7), error),
        }
        Sample::frame(format!("peer-response/{name}"), out, MAX_PEER_FRAME_BYTES, decode_peer_response, response)
    }

    fn is_frame(&self) -> bool {
        self.name.contains("request/") || self.name.contains("response/")
    }

    fn versions(name: &str, versions: VersionSet) -> Sample {
        let bytes = encode_versions(&versions).into();
        Sample::new(format!("versions/{name}"), bytes, move |bytes| Ok(Some(decode_versions(&bytes)? == versions)))
    }
}

fn dot(actor: u64, counter: u64) -> Dot {
    Dot { actor: ActorId(actor), counter }
}

fn text(value: &'static str) -> Value {
    Value::new(value).unwrap()
}

fn operation_id() -> Option<OperationId> {
    Some(OperationId::new("op-1").unwrap())
}

fn options() -> RequestOptions {
    RequestOptions {
        quorum: 2,
        strict: true,
        retry: true,
        age_ms: 0,
        timeout_ms: 1_500,
        max_staleness_ms: Some(250),
        send_time: None,
        expiry: None,
        replica_names: false,
        may_omit_values: false,
    }
}

fn ring_map(replicas: Option<Vec<u16>>) -> RingMap {
    let node = |name: &str, address: SocketAddr, is_up| RingNode {
        id: NodeId::from_name(name),
        name: name.to_owned(),
        address,
        shard_map: ShardMap { count: 4, salt: 42 },
        is_up,
    };
    let nodes = vec![
        node("a", SocketAddr::new(Ipv4Addr::new(10, 0, 0, 1).into(), 7_600), true),
        node("b", SocketAddr::new(Ipv6Addr::LOCALHOST.into(), 7_610), false),
    ];
    RingMap {
        layout_id: LayoutId { number: 3, hash: 0x5eed },
        partitions: 2,
        replication_factor: 2,
        nodes,
        replicas,
        regions: None,
    }
}

fn quorum_report() -> QuorumReport {
    QuorumReport {
        n: 3,
        required: 2,
        replicas: 2,
        fallbacks: 1,
        zones: 0,
        hedged: true,
        degraded: true,
        staleness_ms: Some(300),
        behind_context: false,
        saturated: false,
    }
}

pub(super) fn plain_handshake() -> Handshake {
    Handshake {
        versions: SUPPORTED_VERSIONS,
        features: Features::default(),
        kind: ConnectionKind::Client,
        core: None,
        token: Token::default(),
    }
}

fn handshakes() -> Vec<Sample> {
    let token = Handshake {
        features: Features::TLS,
        kind: ConnectionKind::Peer,
        core: Some(CoreId(3)),
        token: Token::new("secret").unwrap(),
        ..plain_handshake()
    };
    let welcome = Welcome {
        version: 1,
        features: Features::default(),
        cluster: ClusterId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
        core: CoreId(1),
        cores: 4,
        salt: 0x0102_0304_0506_0708,
        partitions: 1_024,
        limits: Limits { request_bytes: 16_842_752, response_bytes: 67_108_864, in_flight: 1_024 },
        node: "node-a".to_owned(),
    };
    vec![
        Sample::handshake("plain", plain_handshake()),
        Sample::handshake("peer", token),
        Sample::handshake_reply("welcome", Ok(welcome)),
        Sample::handshake_reply("error", Err(ServerError::Unauthorized)),
    ]
}

fn requests() -> Vec<Sample> {
    let get = Request::Get(Get { key: key("cart:17"), options: options(), after: None });
    let send_time = Some(SendTime { sent_at_ms: 70_000, max_delay_ms: 50 });
    let get_after = Request::Get(Get {
        key: key("cart:17"),
        options: RequestOptions { send_time, ..options() },
        after: Some(Bytes::from_static(b"token")),
    });
    let with_names = RequestOptions { replica_names: true, ..RequestOptions::default() };
    let get_names = Request::Get(Get { key: key("cart:17"), options: with_names, after: None });
    let put = |mode, operation| {
        Request::Put(Put {
            key: key("cart:17"),
            value: text("two apples"),
            mode,
            operation,
            options: RequestOptions::default(),
        })
    };
    let expiring = |expiry| {
        let mut request = put(WriteMode::Blind, None);
        request.options_mut().unwrap().expiry = Some(expiry);
        request
    };
    let aged = |mut request: Request| {
        *request.options_mut().unwrap() = RequestOptions { retry: true, age_ms: 300, send_time, ..request.options() };
        request
    };
    let delete = Request::Delete(Delete {
        key: key("cart:17"),
        mode: WriteMode::Context(Bytes::from_static(b"token")),
        operation: operation_id(),
        options: RequestOptions { max_staleness_ms: None, ..options() },
    });
    let list = |after| ListKeys {
        after,
        options: RequestOptions { max_staleness_ms: None, ..options() },
        ..ListKeys::new(Partition(484), Bytes::from_static(b"cart:"), 100)
    };
    let keys = |after| Request::ListKeys(list(after));
    let edit = |change| Request::Edit(Edit::new(key("cart:17"), change));
    let set = Change::Set { value: text("two apples"), condition: SetCondition::IfPresent, keeps_expiry: true };
    let set =
        Request::Edit(Edit { returns_previous: true, operation: operation_id(), ..Edit::new(key("cart:17"), set) });
    let changes = vec![
        ("a".into(), FieldChange::Set(text("2"))),
        ("b".into(), FieldChange::Remove),
        ("c".into(), FieldChange::Add(-2)),
    ];
    let (left, buyer) = (Condition::field("left"), Condition::field("buyer"));
    let condition = left.ge(1).and(buyer.ne("ann")).or(left.is_missing());
    let buy = Patch::new(key("=item"), vec![("left".into(), FieldChange::Add(-1))]).into_request(WriteMode::Blind);
    let range = ListKeys { range: key_range(), prefix: "{ann}/".into(), ..list(None) };
    let single = |name, request| Sample::request(name, ClientRequest::Single(request));
    vec![
        single("get", get.clone()),
        single("get-after", get_after),
        single("get-names", get_names),
        single("put-blind", put(WriteMode::Blind, None)),
        single("put-sibling", put(WriteMode::Sibling, operation_id())),
        single("put-if-unchanged", put(WriteMode::Unchanged(Bytes::from_static(b"token")), None)),
        single("put-if-absent", put(WriteMode::Absent, None)),
        single("put-if-revision", put(WriteMode::Revision(7), None)),
        single("put-wait-until-absent", put(WriteMode::WaitUntilAbsent, None)),
        single("put-ttl", expiring(Expiry::After(1_800_000))),
        single("put-expiry", expiring(Expiry::At(WallTime(1_728_001_800_000)))),
        single("put-age", aged(put(WriteMode::Blind, operation_id()))),
        single("delete-age", aged(delete.clone())),
        single("delete-context", delete),
        single("patch", Request::Patch(Patch::new(key("cart:17"), changes))),
        single("patch-clear-ttl", Request::Patch(Patch { ttl: PatchTtl::Clear, ..Patch::new(key("cart:17"), vec![]) })),
        single("edit-touch", edit(Change::Touch(TouchCondition::IfExpiring))),
        single("edit-add", edit(Change::Add(-2))),
        single("edit-set", set),
        single("edit-delete", edit(Change::Delete)),
        single("edit-patch-if", buy.unwrap().with_condition(Some(condition), true).unwrap()),
        single("range", Request::ListKeys(range)),
        single("siblings", Request::Siblings(key("cart:17"))),
        single("keys-first", keys(None)),
        single("keys-next", keys(Some(key("cart:17")))),
        single("keys-values", Request::ListKeys(ListKeys { with_values: true, ..list(None) })),
        single(
            "changes",
            Request::Changes(ListChanges {
                prefix: "cart:".into(),
                cursor: "now".to_owned(),
                options: RequestOptions::default(),
            }),
        ),
        Sample::request("batch", ClientRequest::Batch(vec![get, put(WriteMode::Blind, None)])),
        Sample::request("ping", ClientRequest::Ping),
        Sample::request("info", ClientRequest::Info),
        Sample::request(
            "ring",
            ClientRequest::Ring { known: LayoutId { number: 3, hash: 0x5eed }, wants_regions: false },
        ),
    ]
}

fn key_range() -> KeyRange {
    KeyRange::new("{ann}/1".into(), "{ann}/2".into(), true)
}

fn responses() -> Vec<Sample> {
    let context = Bytes::from_static(b"token");
    let found = Reply::Read(ReadResult {
        siblings: vec![Sibling {
            field: None,
            dot: dot(0xa, 7),
            value: text("two apples"),
            written_at: WallTime(1_728_000_000_000),
            expires_at: Some(WallTime(1_728_001_800_000)),
        }],
        context: context.clone(),
        quorum: quorum_report(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    });
    let empty = |quorum, replica_names| {
        Reply::Read(ReadResult {
            siblings: vec![],
            context: Bytes::new(),
            quorum,
            count_steps: Vec::new(),
            fields_expire_at: None,
            replica_names,
        })
    };
    let absent = empty(QuorumReport::default(), vec![]);
    let named = empty(quorum_report(), vec!["node-a".to_owned(), "node-c".to_owned()]);
    let written = Reply::Write(WriteResult {
        dot: dot(0xa, 8),
        context: context.clone(),
        superseded: [dot(0xa, 7), dot(0xb, 1)].into(),
        written_at: WallTime(1_728_000_000_001),
        expires_at: None,
        deduplicated: true,
        incomplete: false,
        counts: Box::default(),
        quorum: QuorumReport { zones: 2, staleness_ms: None, ..quorum_report() },
    });
    let version = |counter, value, operation| VersionInfo {
        field: None,
        dot: dot(0xa, counter),
        node: "node-a".to_owned(),
        value,
        written_at: WallTime(1_728_000_000_002),
        expires_at: None,
        operation,
    };
    let siblings = Reply::Siblings(VersionList {
        versions: vec![version(8, Some(text("two apples")), operation_id()), version(9, None, None)],
        context,
    });
    let page = |next| {
        Reply::Keys(Page { keys: vec![key("cart:17"), key("cart:4")], reads: vec![], next, quorum: quorum_report() })
    };
    let info = NodeInfo {
        name: "node-a".to_owned(),
        version: "0.1.0".to_owned(),
        cluster: ClusterId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
        cores: 4,
        core: CoreId(1),
        salt: 0x0102_0304_0506_0708,
        partitions: 1_024,
        uptime_ms: 86_400_000,
        time_ms: 1_700_000_000_000,
    };
    let edited = Reply::Edit(EditResult {
        revision: 7,
        applied: true,
        previous: Some(text("1")),
        sum: -1,
        expires_at: Some(WallTime(1_728_001_800_000)),
        deduplicated: false,
        quorum: QuorumReport { n: 3, required: 2, replicas: 2, zones: 1, ..QuorumReport::default() },
    });
    let siblings_of_fields = [None, Some(false), Some(true)].map(|kind| Sibling {
        field: kind.map(|is_counter| Field { name: "a".into(), is_counter }),
        value: text("2"),
        ..Sibling::default()
    });
    let fields = ReadResult {
        siblings: siblings_of_fields.into(),
        context: Bytes::new(),
        quorum: quorum_report(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    };
    let reads = vec![(key("cart:4"), fields.clone())];
    let values = Page { keys: vec![key("cart:17"), key("cart:4")], reads, next: None, quorum: quorum_report() };
    let single = |name, reply| Sample::response(name, ClientResponse::Single(Ok(reply)));
    vec![
        single(
            "write-counts",
            Reply::Write(WriteResult { counts: [(b"left"[..].into(), 41)].into(), ..WriteResult::default() }),
        ),
        single("read", found),
        single("read-absent", absent.clone()),
        single("read-names", named),
        single("read-fields", Reply::Read(fields.clone())),
        single("read-steps", Reply::Read(ReadResult { count_steps: fields.siblings[2..].to_vec(), ..fields.clone() })),
        single("read-expiring-fields", Reply::Read(ReadResult { fields_expire_at: Some(WallTime(9)), ..fields })),
        single("write", written.clone()),
        single("edit", edited),
        single("siblings", siblings),
        single("page", page(Some(key("cart:5")))),
        single("page-last", page(None)),
        single("page-values", Reply::Keys(values)),
        single(
            "changes",
            Reply::Changes(ChangedKeys {
                keys: vec![key("cart:17")],
                cursor: "0.AQ".to_owned(),
                has_more: true,
                unresponsive: 1,
                quorum: 2,
                catch_up: None,
            }),
        ),
        single(
            "changes-catch-up",
            Reply::Changes(ChangedKeys {
                cursor: "0.AQ".to_owned(),
                catch_up: Some(CatchUpStatus { is_done: false, progress: 7, waiting_for: vec!["n2".to_owned()] }),
                ..ChangedKeys::default()
            }),
        ),
        Sample::response("batch", ClientResponse::Batch(vec![Ok(absent), Ok(written), Err(ServerError::DiskFull)])),
        Sample::response("pong", ClientResponse::Pong),
        Sample::response("info", ClientResponse::Info(info)),
        Sample::response("ring", ClientResponse::Ring(ring_map(Some(vec![1, 0, 0, 1])))),
        Sample::response("ring-known", ClientResponse::Ring(ring_map(None))),
    ]
}

fn errors() -> Vec<Sample> {
    let length = |what, bytes, min, max| ServerError::Length(LengthError { what, bytes, min, max });
    let all = [
        ("malformed", ServerError::Malformed { reason: "kind of call: unknown tag 9".to_owned() }),
        ("key-length", length("key", 1_025, 1, 1_024)),
        ("value-length", length("value", 10_485_761, 0, 10_485_760)),
        ("operation-length", length("operation id", 65, 1, 64)),
        ("wrong-key-kind", ServerError::WrongKeyKind { reason: "no siblings".to_owned() }),
        ("operation-ahead", ServerError::OperationAhead { number: 9, now: 7 }),
        ("operation-too-old", ServerError::OperationTooOld { forgotten: 7, now: 9, is_retry: false }),
        ("operation-too-old-retry", ServerError::OperationTooOld { forgotten: 7, now: 9, is_retry: true }),
        (
            "expired",
            ServerError::AlreadyExpired { expires_at: WallTime(1_728_001_800), now: WallTime(1_728_000_000_000) },
        ),
        ("context-corrupt", ContextError::Corrupt { bytes: 5 }.into()),
        ("context-format", ContextError::Format { format: 2 }.into()),
        ("context-other-cluster", ContextError::WrongCluster.into()),
        ("context-other-key", ContextError::WrongKey.into()),
        ("limit-siblings", VersionLimit::Siblings { siblings: 101, max: 100 }.into()),
        ("limit-bytes", VersionLimit::Bytes { bytes: 16_777_217, max: 16_777_216 }.into()),
        ("limit-history", VersionLimit::Clock { entries: 4_097, max: 4_096 }.into()),
        ("operation-reused", ServerError::OperationReused),
        ("quorum-impossible", ServerError::QuorumImpossible { requested: 4, replication_factor: 3 }),
        (
            "precondition-failed",
            ServerError::PreconditionFailed {
                precondition: Precondition::Absent,
                context: Bytes::from_static(b"token"),
            },
        ),
        (
            "condition-failed",
            ServerError::ConditionFailed {
                context: Bytes::from_static(b"token"),
                fields: Some(Arc::new([("left".into(), "0".into())].into())),
            },
        ),
        ("unauthorized", ServerError::Unauthorized),
        ("version", ServerError::UnsupportedVersion { min: 1, max: 1 }),
        (
            "forbidden",
            ServerError::Forbidden { reason: "the token \"shop\" does not have the right \"write\"".to_owned() },
        ),
        ("overloaded", ServerError::Overloaded { retry_after_ms: 50, cause: None }),
        ("disk-full", ServerError::DiskFull),
        ("shutting-down", ServerError::ShuttingDown),
        ("too-late", ServerError::TooLate { waited_ms: 800 }),
        ("too-stale", ServerError::TooStale { max_staleness_ms: 500, staleness_ms: Some(2_300) }),
        ("staleness-unknown", ServerError::TooStale { max_staleness_ms: 500, staleness_ms: None }),
        ("behind-context", ServerError::BehindContext { responded: 2, replicas: 3 }),
        ("connections", ServerError::TooManyConnections { open: 1_024, max: 1_024 }),
        ("no-majority", ServerError::NoMajority { needed: 2, got: 1 }),
        ("quorum-not-met", ServerError::QuorumNotMet { needed: 2, got: 1 }),
        ("wal-failed", ServerError::WalFailed { core: CoreId(1) }),
        ("unreadable", ServerError::Unreadable { reason: "checksum of 0001.sst".to_owned() }),
        ("edit-rejected", EditError::Overflow.into()),
        ("not-a-counter", ServerError::NotACounter { reason: "\"n\" is a field".to_owned() }),
        ("result-lost", ServerError::ResultLost),
        ("patch-not-found", ServerError::PatchNotFound { needed: 2 }),
        ("invalid-cursor", ServerError::InvalidCursor { reason: "the cursor is malformed".to_owned() }),
        ("changes-disabled", ServerError::ChangesDisabled { reason: "set `change_retention`".to_owned() }),
        ("reply-too-large", ServerError::ReplyTooLarge { bytes: 70_000_000, max: 67_108_864 }),
    ];
    let sample = |(name, error)| Sample::response(&format!("error-{name}"), ClientResponse::Single(Err(error)));
    all.into_iter().map(sample).collect()
}

fn operation() -> Operation {
    Operation::new(operation_id().unwrap(), 0x1122_3344_5566_7788)
}

fn two_versions() -> VersionSet {
    let version =
        |dot, value, extras| Version { dot, value, written_at: WallTime(1_728_000_000_000), logical_time: 2, extras };
    let named = VersionExtras { operation: Some(operation()), ..VersionExtras::default() }.boxed();
    let versions = vec![version(dot(0xa, 7), Some(text("two apples")), named), version(dot(0xb, 1), None, None)];
    VersionSet::new([dot(0xa, 9), dot(0xb, 1)].into_iter().collect(), versions).unwrap()
}

fn replacement() -> Replacement {
    Replacement { operation: operation().hash(), logical_time: 3, by: dot(0xb, 1) }
}

fn forward_group(requests: Vec<Request>, watch: Option<Watch>) -> PeerRequest {
    PeerRequest::Forward(Box::new(Request::Group(Group::new(key("=k"), requests, watch))))
}

fn forward_pipeline() -> PeerRequest {
    let get = Request::Get(Get::new(key("=k")));
    let requests = vec![get.clone(), Request::Group(Group::new(key("=k"), vec![get], None))];
    PeerRequest::Forward(Box::new(Request::Group(Group::pipeline(key("=k"), requests))))
}

fn spliced_merge() -> PeerRequest {
    let set = |base: &VersionSet, first, name: &str, bytes| {
        let patch = Patch::new(key("k"), vec![(name.into(), FieldChange::Set(Value::new(vec![1; bytes]).unwrap()))]);
        base.patch(first, PatchWrite::for_test(&patch, Write::for_test(None, Supersedes::All))).unwrap().versions
    };
    let base = set(&VersionSet::default(), dot(0xa, 1), "large", 1_000);
    let next = Arc::new(set(&base, dot(0xb, 1), "small", 1));
    let splice = crate::causality::Splice::between_fields(&base, &next, 1).map(Arc::new);
    PeerRequest::Merge(Merge { splice, ..Merge::new(&key("k"), &next, None) }.take_spliced().unwrap())
}

fn peer_requests() -> Vec<Sample> {
    let merge = |hint_for, replaced: &[Replacement]| {
        let merge = Merge::new(&key("cart:17"), &Arc::new(two_versions()), hint_for);
        PeerRequest::Merge(Merge { replaced: replaced.into(), ..merge })
    };
    let passed_on = Merge {
        pass_to: [0xe, 0xf].map(NodeId).into(),
        ..Merge::new(&key("cart:17"), &Arc::new(two_versions()), None)
    };
    let vote = |kind| PeerRequest::Vote(Vote { key: key("=lock"), ballot: BALLOT, kind });
    let register = Register { ballot: BALLOT, revision: 1_000, ..Register::default() };
    let next = register.clone().into_versions(8, Some(text("anna")), WallTime(2), None);
    let register = Arc::new(register.into_versions(7, Some(text("ann")), WallTime(1), None));
    let splice = crate::causality::Splice::between(&register, &next, 1).map(Arc::new);
    let spliced = VoteKind::Accept { register: Arc::new(next.with_empty_values()), splice, fits_reserve: false };
    let fetch = |known, operation: Option<_>| {
        let before_write = operation.is_some().then(|| {
            Box::new(BeforeWrite { seen: CausalHistory::from_iter([Dot { actor: ActorId(1), counter: 2 }]), operation })
        });
        PeerRequest::Fetch(Fetch { key: key("cart:17"), known, before_write })
    };
    let get = Request::Get(Get { key: key("cart:17"), options: options(), after: None });
    let prefix = Bytes::from_static(b"cart:");
    let list =
        List { partition: Partition(484), prefix, range: KeyRange::default(), after: Some(key("cart:17")), limit: 100 };
    let partitions = [3, 4, 17].map(Partition);
    let compare = |level| {
        let cutoff = (level == TreeLevel::Leaves).then_some(WallTime(0x5678));
        PeerRequest::Compare(Compare { partitions: partitions.into(), level, digest: 0x1234, cutoff })
    };
    let pull = |after, through, known: &[u64], work| {
        let leaves: LeafSet = [0, 63].map(LeafIndex).into_iter().collect();
        PeerRequest::Pull(Box::new(Pull {
            partition: Partition(5),
            leaves,
            scope: crate::peer::PullScope::All,
            after,
            through,
            known: known.into(),
            skipped: Box::new([7]),
            work,
        }))
    };
    let mut registers = crate::merkle::RegisterLeaves::default();
    registers.toggle(LeafIndex(1), 0x1234);
    let gc = |step| PeerRequest::Gc(Box::new(GcRequest { partition: Partition(5), round: 9, step }));
    let all = [
        ("merge", merge(None, &[])),
        ("merge-hint", merge(Some(NodeId(0xd)), &[])),
        ("merge-replaced", merge(None, &[replacement()])),
        ("merge-passed-on", PeerRequest::Merge(passed_on)),
        ("merge-spliced", spliced_merge()),
        ("offer", PeerRequest::Offer(Merge::new(&key("cart:17"), &Arc::new(two_versions().with_empty_values()), None))),
        ("sending", PeerRequest::Sending(key("cart:17"))),
        ("prepare", vote(VoteKind::Prepare { known: Some(0x1234) })),
        ("accept", vote(VoteKind::Accept { register, splice: None, fits_reserve: true })),
        ("accept-splice", vote(spliced)),
        ("confirm", PeerRequest::Confirm(Confirm { key: key("=k"), epoch: 2, digest: Some(7) })),
        ("quorum-read", PeerRequest::QuorumRead(key("=k"), LoadMode::Complete)),
        ("quorum-read-head", PeerRequest::QuorumRead(key("=k"), LoadMode::Head)),
        ("withdraw", PeerRequest::Withdraw { key: key("=k"), operation: OperationNumber { writer: 7, number: 9 } }),
        ("ping", PeerRequest::Ping(Partition(5))),
        (
            "gather",
            PeerRequest::Gather(Gather { partition: Partition(5), barrier: 7, topology: 9, includes_replicas: true }),
        ),
        ("count-hints", PeerRequest::CountHints { partition: Partition(5), target: NodeId(7) }),
        (
            "changes",
            PeerRequest::Changes(
                Partition(5),
                Box::new(LogQuery { prefix: "cart:".into(), from: Some(log_position(300)), max_bytes: 4_096 }),
            ),
        ),
        ("fetch", fetch(None, None)),
        ("fetch-known", fetch(Some(0x1234), None)),
        ("fetch-operation", fetch(Some(0x1234), Some(operation().hash()))),
        ("forward-group", forward_group(vec![Request::Get(Get::new(key("=k")))], None)),
        ("forward-watch-start", forward_group(vec![], Some(Watch::Start))),
        ("forward-watch-check", forward_group(vec![Request::Get(Get::new(key("=k")))], Some(Watch::Check(7)))),
        ("forward-pipeline", forward_pipeline()),
        ("forward", PeerRequest::Forward(Box::new(get))),
        ("range", PeerRequest::List(Box::new(List { range: key_range(), ..list.clone() }))),
        ("list", PeerRequest::List(Box::new(list))),
        ("compare", compare(TreeLevel::Root)),
        ("compare-leaves", compare(TreeLevel::Leaves)),
        ("pull", pull(None, None, &[], BackgroundWork::Repair)),
        ("pull-range", pull(Some(key("cart:17")), Some(key("cart:18")), &[1, 2], BackgroundWork::Cleanup)),
        ("relay", PeerRequest::Relay(NodeId(7), Box::new(compare(TreeLevel::Root)))),
        ("recover", PeerRequest::Recover([(Partition(5), registers)].into())),
        ("gc-agree", gc(GcStep::Agree(vec![(key("cart:17"), 0x1234)]))),
        ("gc-drain", gc(GcStep::Drain)),
        ("gc-hide", gc(GcStep::Hide(vec![true, false, true]))),
        ("gc-settle", gc(GcStep::Settle(key("cart:17"), vec![(ActorId(0xa), 0x1234)]))),
        ("gc-close", gc(GcStep::Close(vec![true, false]))),
        ("gc-purge", gc(GcStep::Purge(vec![false; 9]))),
    ];
    let sender = SenderState { time_upper_bound: Some(WallTime(0x1234)), ..SENDER };
    let forward = PeerRequest::Forward(Box::new(Request::Get(Get::new(key("=k")))));
    let with_time = Sample::peer_request("forward-time", sender, forward);
    all.into_iter().map(|(name, request)| Sample::peer_request(name, SENDER, request)).chain([with_time]).collect()
}

fn peer_responses() -> Vec<Sample> {
    let versions = Arc::new(two_versions());
    let rejected = |rejection| Ok(PeerResponse::Rejected(rejection));
    let page = |entries, next| Ok(PeerResponse::Page(Box::new(PeerPage { entries, next, voting_epoch: None })));
    let entries = [(&key("cart:17"), &*versions)].into_iter().collect();
    let pulled =
        crate::peer::PulledPage { entries, matched: vec![true, false], next: Some(key("cart:17")), pause_ms: 250 };
    let acceptor = crate::peer::AcceptorState {
        record: crate::causality::AcceptorRecord::default(),
        status: crate::peer::AcceptorStatus::Restarted,
        leaves: LeafSet(2),
    };
    let per_replica = vec![
        (vec![NodeId(0xd), NodeId(0xe)], PeerResponse::Stored),
        (vec![NodeId(0xf)], PeerResponse::Rejected(Rejection::DiskFull)),
    ];
    let all = [
        ("stored", Ok(PeerResponse::Stored)),
        ("per-replica", Ok(PeerResponse::PerReplica(per_replica))),
        ("wanted", Ok(PeerResponse::Wanted(true))),
        (
            "gathered",
            Ok(PeerResponse::Gathered(Box::new(Gathered { fallbacks: vec![NodeId(7)], replicas: vec![], copies: 3 }))),
        ),
        ("backlog", Ok(PeerResponse::Backlog(9))),
        ("changes", Ok(PeerResponse::Changes { generation: 1, page: Some(Box::new(log_page())) })),
        ("changes-disabled", Ok(PeerResponse::Changes { generation: 1, page: None })),
        ("promise", Ok(PeerResponse::Promise { register: None, time_upper_bound: WallTime(0x1234) })),
        ("outbid", Ok(PeerResponse::Outbid(BALLOT))),
        ("ack", Ok(PeerResponse::Ack)),
        ("digest-match", Ok(PeerResponse::DigestMatch)),
        ("versions", Ok(PeerResponse::Versions(Some(Arc::clone(&versions))))),
        ("versions-none", Ok(PeerResponse::Versions(None))),
        ("replaced", Ok(PeerResponse::Replaced { versions: Arc::clone(&versions), replaced: [replacement()].into() })),
        ("outcome", Ok(PeerResponse::Outcome(Box::new(Err(ServerError::DiskFull))))),
        ("rejected-layout", rejected(Rejection::LayoutMismatch(LayoutId { number: 4, hash: 0xfeed }))),
        ("rejected-overloaded", rejected(Rejection::Overloaded)),
        ("rejected-disk-full", rejected(Rejection::DiskFull)),
        ("rejected-writes-stopped", rejected(Rejection::WalFailed)),
        ("rejected-hints-full", rejected(Rejection::HintsFull)),
        ("rejected-unreadable", rejected(Rejection::Unreadable)),
        ("rejected-undecodable", rejected(Rejection::Undecodable)),
        ("rejected-stopping", rejected(Rejection::ShuttingDown)),
        ("rejected-timeout", rejected(Rejection::Timeout)),
        ("malformed", Err(ServerError::Malformed { reason: "kind of ask: unknown tag 47".to_owned() })),
        ("rewound", Ok(PeerResponse::Rewound { by_ms: 130, digests: [1, 0x1234].into() })),
        ("digests", Ok(PeerResponse::Digests(vec![1, 0x1234]))),
        ("page-empty", page(vec![], None)),
        ("page-votes", Ok(PeerResponse::Page(Box::new(PeerPage { voting_epoch: Some(6), ..PeerPage::default() })))),
        ("page", page(vec![(key("cart:17"), versions)], Some(key("cart:17")))),
        ("pulled", Ok(PeerResponse::Pulled(Box::new(pulled)))),
        ("acceptors", Ok(PeerResponse::Acceptors([Some(acceptor), None].into()))),
        ("gc", Ok(PeerResponse::Gc(vec![true]))),
        ("rejected-round", rejected(Rejection::StaleRound(7))),
        ("rejected-no-base", rejected(Rejection::NoBase)),
        ("rejected-no-route", rejected(Rejection::NoRoute)),
        ("rejected-no-data", rejected(Rejection::NoData)),
        ("rejected-not-holder", rejected(Rejection::NotHolder)),
    ];
    all.into_iter().map(|(name, response)| Sample::peer_response(name, response)).collect()
}

fn stored() -> Vec<Sample> {
    let mut history: CausalHistory = [dot(0xa, 9), dot(0xb, 1)].into_iter().collect();
    history.insert(DotRange { after: 3, ..DotRange::single(dot(0xc, 4)) });
    history.mark_replaced([ReplacedRetry { operation: OperationHash(0x1234), logical_time: 6 }]);
    let extras = VersionExtras {
        expires_at: Some(WallTime(1_728_000_600_000)),
        operation: Some(operation()),
        is_retry: true,
        replicas_read: 2,
        replaced: [OperationHash(0x1234), OperationHash(0x5678)].into(),
        ..VersionExtras::default()
    };
    let full = Version {
        dot: dot(0xa, 7),
        value: Some(text("two apples")),
        written_at: WallTime(1_728_000_000_000),
        logical_time: 6,
        extras: extras.boxed(),
    };
    let tombstone = Version { dot: dot(0xb, 1), value: None, written_at: WallTime(1), logical_time: 2, extras: None };
    let all = VersionSet::new(history, vec![full, tombstone]).unwrap();
    let result = OperationResult {
        writer: 0xb,
        number: 5,
        digest: 0x1234,
        decided_at: WallTime(1),
        verdict: Verdict::Written,
        revision: 1_000,
        expires_at: Some(WallTime(9)),
        sum: -1,
        previous: Some(text("0")),
        fields: None,
    };
    let counted = OperationResult { previous: None, fields: Some([41].into()), ..result.clone() };
    let counted = Register { results: vec![counted], ..Register::default() };
    let register =
        Register { ballot: BALLOT, revision: 1_000, results: vec![result], forgotten: 4, voter: Some(NodeId(7)) };
    // The field a=2, and a counter n=-2 in the format that only cluster version 3 wrote.
    let fields = "07010a000000000000000003000a00000000000000018100010101006101320a00000000000000028100010201006e180a00\
                  0000000000000200000000000000feffffffffffffff0a000000000000000304000104006f702d3185035558f2f6c455";
    let fields = decode_versions(&hex::decode(fields).unwrap()).unwrap();
    // The same key at cluster version 4, after a patch with a TTL has added 1 to m and removed n.
    let markers = "\
        0b020a0000000000000000030b000000000000000004000a00000000000000018100010101006101320b000000000000000181050302\
        01006d21040b000000000000000100000000000000010000000000000001000000000000000b00000000000000028005030301006e30\
        0000000000000000050000000000000002000000000000000a000000000000000200000000000000feffffffffffffff0b0000000000\
        0000038005030400090b0000000000000004100503015bc5bff682c91777";
    let markers = decode_versions(&hex::decode(markers).unwrap()).unwrap();
    // A sum of -300 in m, a restored count of 1 in n, and a TTL.
    let sums = "\
        09010a000000000000000004000a00000000000000018105020501006d0100d704000a00000000000000028105020501006e00000200\
        0a0000000000000003800502070509010a00000000000000010100d7040a0000000000000004000502";
    let sums = decode_versions(&hex::decode(sums).unwrap()).unwrap();
    let environment = WriteEnvironment::for_test(WallTime(6));
    let removals = sums.replace(dot(0xb, 1), Write::for_test(None, Supersedes::All), &environment).unwrap();
    vec![
        Sample::versions("empty", VersionSet::default()),
        Sample::versions("fields", fields),
        Sample::versions("markers", markers),
        Sample::versions("sums", sums),
        Sample::versions("removals", removals.created.versions),
        Sample::versions("two", two_versions()),
        Sample::versions("all", all),
        Sample::versions("register-counts", counted.into_versions(7, None, WallTime(1), None)),
        Sample::versions("register", register.into_versions(7, Some(text("-1")), WallTime(1), None)),
    ]
}

fn log_position(offset: u64) -> LogPosition {
    LogPosition { segment: SegmentName { boot: 2, index: 3 }, offset }
}

fn log_page() -> LogPage {
    let block = LogBlock { time: WallTime(1_728_000_000_000), end: log_position(340), keys: vec![key("cart:17")] };
    LogPage { is_lost: true, start: log_position(300), blocks: vec![block], has_more: true, end: None }
}

fn samples() -> Vec<Sample> {
    let groups = [handshakes(), requests(), responses(), errors(), peer_requests(), peer_responses(), stored()];
    groups.into_iter().flatten().collect()
}

#[test]
fn encoding_matches_golden_bytes() {
    let samples = samples();
    let lines: Vec<String> =
        samples.iter().map(|sample| format!("{} {}\n", sample.name, hex::encode(&sample.bytes))).collect();
    if std::env::var("SLOOP_GOLDEN").is_ok_and(|mode| mode == "write") {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/codec/tests/golden.txt"), lines.concat()).unwrap();
        return;
    }
    let golden: Vec<&str> = include_str!("golden.txt").lines().collect();
    assert_eq!(golden.len(), samples.len());
    for (sample, line) in samples.iter().zip(golden) {
        let (name, bytes) = line.split_once(' ').unwrap();
        assert_eq!((name, bytes), (sample.name.as_str(), hex::encode(&sample.bytes).as_str()));
        assert_eq!((sample.decode)(hex::decode(bytes).unwrap().into()), Decoded::Same, "{name}");
    }
}

#[test]
fn truncated_message_is_rejected_or_incomplete() {
    for sample in samples() {
        for length in 0..sample.bytes.len() {
            let decoded = (sample.decode)(sample.bytes.slice(..length));
            let name = &sample.name;
            assert!(matches!(decoded, Decoded::Incomplete | Decoded::Rejected), "{name}, {length} bytes: {decoded:?}");
        }
    }
}

/// The frame's length prefix is correct, but its body ends too early.
#[test]
fn truncated_body_is_rejected() {
    for sample in samples().into_iter().filter(Sample::is_frame) {
        for length in 13..sample.bytes.len() {
            let mut truncated = BytesMut::from(&sample.bytes[..length]);
            truncated[..4].copy_from_slice(&u32::try_from(length - 4).unwrap().to_le_bytes());
            assert_eq!((sample.decode)(truncated.freeze()), Decoded::Rejected, "{}, {length} bytes", sample.name);
        }
    }
}

#[test]
fn trailing_byte_is_rejected() {
    for sample in samples().into_iter().filter(Sample::is_frame) {
        let mut longer = BytesMut::from(&sample.bytes[..]);
        longer.extend_from_slice(&[0]);
        let length = u32::try_from(longer.len() - 4).unwrap();
        longer[..4].copy_from_slice(&length.to_le_bytes());
        assert_eq!((sample.decode)(longer.freeze()), Decoded::Rejected, "{}", sample.name);
    }
}
