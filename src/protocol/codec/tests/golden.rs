//! Golden tests, which pin the encoding of every message. Changing the bytes in `golden.txt` requires a new version of
//! the protocol or of the storage format.
//!
//! `SLOOP_GOLDEN=write cargo test golden` regenerates the file.

use core::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use sloop_wire::handshake::{ConnectionKind, Features, HandshakeReply, Limits, SUPPORTED_VERSIONS, Token, Welcome};
use sloop_wire::message::{
    ContextError, Delete, Expiry, ListKeys, NodeInfo, Page, Precondition, RingMap, RingNode, SendTime, VersionInfo,
    VersionLimit, VersionList, WriteResult,
};
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::types::{ClusterId, CoreId, LengthError, NodeId, OperationId};
use smallvec::smallvec;

use super::*;
use crate::background_work::BackgroundWork;
use crate::causality::{
    CausalHistory, DotRange, Operation, OperationHash, ReplacedRetry, Replacement, Version, VersionExtras, VersionSet,
};
use crate::codec::peer::{
    MAX_PEER_FRAME_BYTES, PeerEnvelope, decode_peer_request, decode_peer_response, encode_peer_error,
    encode_peer_response,
};
use crate::io::SenderState;
use crate::merkle::{LeafIndex, LeafSet};
use crate::peer::{
    Compare, GcRequest, GcStep, List, Merge, Page as PulledPage, PeerRequest, PeerResponse, Pull, Rejection, TreeLevel,
};

const STAND: SenderState =
    SenderState { layout: LayoutId { number: 3, hash: 0x5eed }, reads_use_layout: true, gc_round: 2 };

/// Result of decoding some bytes.
#[derive(Debug, PartialEq)]
enum Decoded {
    Same,
    Other,
    More,
    Refused,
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
                Ok(Some(false)) => Decoded::Other,
                Ok(None) => Decoded::More,
                Err(_) => Decoded::Refused,
            }),
        }
    }

    fn handshake(name: &str, handshake: Handshake) -> Sample {
        let mut out = BytesMut::new();
        handshake.encode(&mut out);
        let decode = move |bytes: Bytes| Ok(Handshake::decode(&bytes)?.map(|(decoded, _)| decoded == handshake));
        Sample::new(format!("hello/{name}"), out, decode)
    }

    fn handshake_reply(name: &str, handshake_reply: HandshakeReply) -> Sample {
        let mut out = BytesMut::new();
        encode_handshake_reply(&mut out, &handshake_reply);
        let decode =
            move |bytes: Bytes| Ok(decode_handshake_reply(&bytes)?.map(|(decoded, _)| decoded == handshake_reply));
        Sample::new(format!("greeting/{name}"), out, decode)
    }

    fn call(name: &str, call: ClientRequest) -> Sample {
        Sample::new(format!("call/{name}"), call_frame(&call), move |bytes| {
            let decoded = next_frame(&mut BytesMut::from(bytes), MAX_REQUEST_FRAME_BYTES, decode_request)?;
            Ok(decoded.transpose()?.map(|decoded| decoded == call))
        })
    }

    fn answer(name: &str, answer: ClientResponse) -> Sample {
        Sample::new(format!("answer/{name}"), answer_frame(&answer), move |bytes| {
            let decoded = next_frame(&mut BytesMut::from(bytes), MAX_RESPONSE_FRAME_BYTES, decode_response)?;
            Ok(decoded.transpose()?.map(|decoded| decoded == answer))
        })
    }

    fn request(name: &str, request: PeerRequest) -> Sample {
        let question = PeerEnvelope { sender: STAND, timeout_ms: 1_500, request };
        Sample::new(format!("ask/{name}"), request_frame(&question), move |bytes| {
            let decoded = next_frame(&mut BytesMut::from(bytes), MAX_PEER_FRAME_BYTES, decode_peer_request)?;
            Ok(decoded.transpose()?.map(|decoded| decoded == question))
        })
    }

    fn response(name: &str, response: std::result::Result<PeerResponse, ServerError>) -> Sample {
        let mut out = BytesMut::new();
        match &response {
            Ok(response) => encode_peer_response(&mut out, CorrelationId(7), response, false),
            Err(failure) => encode_peer_error(&mut out, CorrelationId(7), failure),
        }
        Sample::new(format!("told/{name}"), out, move |bytes| {
            let decoded = next_frame(&mut BytesMut::from(bytes), MAX_PEER_FRAME_BYTES, decode_peer_response)?;
            Ok(decoded.transpose()?.map(|decoded| decoded == response))
        })
    }

    fn is_frame(&self) -> bool {
        ["call/", "answer/", "ask/", "told/"].iter().any(|kind| self.name.starts_with(kind))
    }

    fn part<T: PartialEq + 'static>(
        name: &str,
        part: T,
        put: fn(&mut BytesMut, &T),
        get: fn(&mut Reader) -> Result<T>,
    ) -> Sample {
        let mut out = BytesMut::new();
        put(&mut out, &part);
        Sample::new(name, out, move |bytes| {
            let mut reader = Reader::new(&bytes);
            let decoded = get(&mut reader)?;
            reader.finish()?;
            Ok(Some(decoded == part))
        })
    }
}

fn dot(actor: u64, counter: u64) -> Dot {
    Dot { actor: ActorId(actor), counter }
}

fn text(value: &'static str) -> Value {
    Value::new(value).unwrap()
}

fn id() -> Option<OperationId> {
    Some(OperationId::new("op-1").unwrap())
}

fn terms() -> RequestOptions {
    RequestOptions {
        quorum: 2,
        strict: true,
        retry: true,
        timeout_ms: 1_500,
        max_staleness_ms: Some(250),
        send_time: None,
        expiry: None,
        replica_names: false,
    }
}

fn ring_map(owners: Option<Vec<u16>>) -> RingMap {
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
        replicas: owners,
    }
}

fn level() -> QuorumReport {
    QuorumReport {
        n: 3,
        required: 2,
        replicas: 2,
        fallbacks: 1,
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
        Sample::handshake_reply("refusal", Err(ServerError::Unauthorized)),
    ]
}

fn calls() -> Vec<Sample> {
    let get = Request::Get(Get { key: key("cart:17"), options: terms(), after: None });
    let sent = Some(SendTime { sent_at_ms: 70_000, max_delay_ms: 50 });
    let get_after = Request::Get(Get {
        key: key("cart:17"),
        options: RequestOptions { send_time: sent, ..terms() },
        after: Some(Bytes::from_static(b"token")),
    });
    let get_names = Request::Get(Get {
        key: key("cart:17"),
        options: RequestOptions { replica_names: true, ..RequestOptions::default() },
        after: None,
    });
    let put = |causality, operation| {
        Request::Put(Put {
            key: key("cart:17"),
            value: text("two apples"),
            mode: causality,
            operation,
            options: RequestOptions::default(),
        })
    };
    let expiring = |expiry| {
        let mut request = put(WriteMode::Blind, None);
        request.options_mut().unwrap().expiry = Some(expiry);
        request
    };
    let delete = Request::Delete(Delete {
        key: key("cart:17"),
        mode: WriteMode::Context(Bytes::from_static(b"token")),
        operation: id(),
        options: RequestOptions { max_staleness_ms: None, ..terms() },
    });
    let keys = |after| {
        let (partition, prefix) = (Partition(484), Bytes::from_static(b"cart:"));
        Request::ListKeys(ListKeys {
            partition,
            prefix,
            after,
            limit: 100,
            options: RequestOptions { max_staleness_ms: None, ..terms() },
        })
    };
    vec![
        Sample::call("get", ClientRequest::Single(get.clone())),
        Sample::call("get-after", ClientRequest::Single(get_after)),
        Sample::call("get-names", ClientRequest::Single(get_names)),
        Sample::call("put-blind", ClientRequest::Single(put(WriteMode::Blind, None))),
        Sample::call("put-sibling", ClientRequest::Single(put(WriteMode::Sibling, id()))),
        Sample::call(
            "put-if-unchanged",
            ClientRequest::Single(put(WriteMode::Unchanged(Bytes::from_static(b"token")), None)),
        ),
        Sample::call("put-if-absent", ClientRequest::Single(put(WriteMode::Absent, None))),
        Sample::call("put-ttl", ClientRequest::Single(expiring(Expiry::After(1_800_000)))),
        Sample::call("put-expiry", ClientRequest::Single(expiring(Expiry::At(WallTime(1_728_001_800_000))))),
        Sample::call("delete-context", ClientRequest::Single(delete)),
        Sample::call("siblings", ClientRequest::Single(Request::Siblings(key("cart:17")))),
        Sample::call("keys-first", ClientRequest::Single(keys(None))),
        Sample::call("keys-next", ClientRequest::Single(keys(Some(key("cart:17"))))),
        Sample::call("many", ClientRequest::Batch(vec![get, put(WriteMode::Blind, None)])),
        Sample::call("ping", ClientRequest::Ping),
        Sample::call("info", ClientRequest::Info),
        Sample::call("ring", ClientRequest::Ring { known: LayoutId { number: 3, hash: 0x5eed } }),
    ]
}

fn answers() -> Vec<Sample> {
    let context = Bytes::from_static(b"token");
    let found = Reply::Read(ReadResult {
        siblings: vec![Sibling {
            dot: dot(0xa, 7),
            value: text("two apples"),
            written_at: WallTime(1_728_000_000_000),
            expires_at: Some(WallTime(1_728_001_800_000)),
        }],
        context: context.clone(),
        quorum: level(),
        replica_names: vec![],
    });
    let absent = Reply::Read(ReadResult {
        siblings: vec![],
        context: Bytes::new(),
        quorum: QuorumReport::default(),
        replica_names: vec![],
    });
    let named = Reply::Read(ReadResult {
        siblings: vec![],
        context: Bytes::new(),
        quorum: level(),
        replica_names: ["node-a", "node-c"].map(str::to_owned).to_vec(),
    });
    let written = Reply::Write(WriteResult {
        dot: dot(0xa, 8),
        context: context.clone(),
        superseded: smallvec![dot(0xa, 7), dot(0xb, 1)],
        written_at: WallTime(1_728_000_000_001),
        expires_at: None,
        deduplicated: true,
        incomplete: false,
        quorum: level(),
    });
    let copy = |counter, value, operation| VersionInfo {
        dot: dot(0xa, counter),
        node: "node-a".to_owned(),
        value,
        written_at: WallTime(1_728_000_000_002),
        expires_at: None,
        operation,
    };
    let copies = Reply::Siblings(VersionList {
        versions: vec![copy(8, Some(text("two apples")), id()), copy(9, None, None)],
        context,
    });
    let page = |next| Reply::Keys(Page { keys: vec![key("cart:17"), key("cart:4")], next, quorum: level() });
    let info = NodeInfo {
        name: "node-a".to_owned(),
        version: "0.1.0".to_owned(),
        cluster: ClusterId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
        cores: 4,
        core: CoreId(1),
        salt: 0x0102_0304_0506_0708,
        partitions: 1_024,
        uptime_ms: 86_400_000,
    };
    vec![
        Sample::answer("found", ClientResponse::Single(Ok(found))),
        Sample::answer("found-absent", ClientResponse::Single(Ok(absent.clone()))),
        Sample::answer("found-names", ClientResponse::Single(Ok(named))),
        Sample::answer("written", ClientResponse::Single(Ok(written.clone()))),
        Sample::answer("copies", ClientResponse::Single(Ok(copies))),
        Sample::answer("page", ClientResponse::Single(Ok(page(Some(key("cart:5")))))),
        Sample::answer("page-last", ClientResponse::Single(Ok(page(None)))),
        Sample::answer("many", ClientResponse::Batch(vec![Ok(absent), Ok(written), Err(ServerError::DiskFull)])),
        Sample::answer("pong", ClientResponse::Pong),
        Sample::answer("info", ClientResponse::Info(info)),
        Sample::answer("ring", ClientResponse::Ring(ring_map(Some(vec![1, 0, 0, 1])))),
        Sample::answer("ring-known", ClientResponse::Ring(ring_map(None))),
    ]
}

fn failures() -> Vec<Sample> {
    let length = |what, bytes, min, max| ServerError::Length(LengthError { what, bytes, min, max });
    let guard_refused = |guard, is_retry| ServerError::PreconditionFailed {
        precondition: guard,
        is_retry,
        context: Bytes::from_static(b"token"),
    };
    let all = [
        ("malformed", ServerError::Malformed { reason: "kind of call: unknown tag 9".to_owned() }),
        ("key-length", length("key", 1_025, 1, 1_024)),
        ("value-length", length("value", 10_485_761, 0, 10_485_760)),
        ("operation-length", length("operation id", 65, 1, 64)),
        ("key-reserved", ServerError::ReservedKey),
        (
            "expired",
            ServerError::AlreadyExpired { expires_at: WallTime(1_728_001_800), now: WallTime(1_728_000_000_000) },
        ),
        ("context-damaged", ContextError::Corrupt { bytes: 5 }.into()),
        ("context-format", ContextError::Format { format: 2 }.into()),
        ("context-other-cluster", ContextError::WrongCluster.into()),
        ("context-other-key", ContextError::WrongKey.into()),
        ("set-siblings", VersionLimit::Siblings { siblings: 101, max: 100 }.into()),
        ("set-bytes", VersionLimit::Bytes { bytes: 16_777_217, max: 16_777_216 }.into()),
        ("set-clock", VersionLimit::Clock { entries: 4_097, max: 4_096 }.into()),
        ("operation-reused", ServerError::OperationReused),
        ("quorum-impossible", ServerError::QuorumImpossible { requested: 4, replication_factor: 3 }),
        ("guard-refused", guard_refused(Precondition::Absent, false)),
        ("guard-refused-retry", guard_refused(Precondition::Unchanged, true)),
        ("unauthorized", ServerError::Unauthorized),
        ("version", ServerError::UnsupportedVersion { min: 1, max: 1 }),
        (
            "forbidden",
            ServerError::Forbidden { reason: "the token \"shop\" does not have the right \"write\"".to_owned() },
        ),
        ("overloaded", ServerError::Overloaded { retry_after_ms: 50 }),
        ("disk-full", ServerError::DiskFull),
        ("stopping", ServerError::ShuttingDown),
        ("too-late", ServerError::TooLate { waited_ms: 800 }),
        ("too-stale", ServerError::TooStale { max_staleness_ms: 500, staleness_ms: Some(2_300) }),
        ("unproven", ServerError::TooStale { max_staleness_ms: 500, staleness_ms: None }),
        ("behind-context", ServerError::BehindContext { responded: 2, replicas: 3 }),
        ("connections", ServerError::TooManyConnections { open: 1_024, max: 1_024 }),
        ("guard-unchecked", ServerError::PreconditionUnchecked { needed: 2, got: 1 }),
        ("quorum-not-met", ServerError::QuorumNotMet { needed: 2, got: 1 }),
        ("writes-stopped", ServerError::WalFailed { core: CoreId(1) }),
        ("unreadable", ServerError::Unreadable { reason: "checksum of 0001.sst".to_owned() }),
        ("reply-too-large", ServerError::ReplyTooLarge { bytes: 70_000_000, max: 67_108_864 }),
    ];
    let sample = |(name, failure)| Sample::answer(&format!("failure-{name}"), ClientResponse::Single(Err(failure)));
    all.into_iter().map(sample).collect()
}

fn operation() -> Operation {
    Operation::new(id().unwrap(), 0x1122_3344_5566_7788)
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

fn requests() -> Vec<Sample> {
    let merge_after = |stands_for, replaced: &[Replacement]| {
        let set = Arc::new(two_versions());
        PeerRequest::Merge(Merge {
            key: key("cart:17"),
            versions: set,
            hint_for: stands_for,
            replaced: replaced.into(),
            wants_report: false,
        })
    };
    let merge = |stands_for| merge_after(stands_for, &[]);
    let fetch = |known| PeerRequest::Fetch { key: key("cart:17"), known };
    let get = Request::Get(Get { key: key("cart:17"), options: terms(), after: None });
    let prefix = Bytes::from_static(b"cart:");
    let list = List { partition: Partition(484), prefix, after: Some(key("cart:17")), limit: 100 };
    vec![
        Sample::request("merge", merge(None)),
        Sample::request("merge-stands-for", merge(Some(NodeId(0xd)))),
        Sample::request("merge-replaced", merge_after(None, &[replacement()])),
        Sample::request("fetch", fetch(None)),
        Sample::request("fetch-known", fetch(Some(0x1234))),
        Sample::request("recall", PeerRequest::FindOperation { key: key("cart:17"), operation: operation().hash() }),
        Sample::request("forward", PeerRequest::Forward(Box::new(get))),
        Sample::request("list", PeerRequest::List(Box::new(list))),
    ]
}

fn requests_of_trees() -> Vec<Sample> {
    let partitions = [3, 4, 17].map(Partition);
    let compare = |level| PeerRequest::Compare(Compare { partitions: partitions.into(), level, digest: 0x1234 });
    let pull = |after: Option<&str>, through: Option<&str>, known: &[u64], work| {
        let leaves: LeafSet = [0, 63].map(LeafIndex).into_iter().collect();
        let (after, through) = (after.map(key), through.map(key));
        PeerRequest::Pull(Box::new(Pull { partition: Partition(5), leaves, after, through, known: known.into(), work }))
    };
    let collect = |step| PeerRequest::Gc(Box::new(GcRequest { partition: Partition(5), round: 9, step }));
    vec![
        Sample::request("compare", compare(TreeLevel::Root)),
        Sample::request("compare-leaves", compare(TreeLevel::Leaves)),
        Sample::request("pull", pull(None, None, &[], BackgroundWork::Repair)),
        Sample::request("pull-within", pull(Some("cart:17"), Some("cart:18"), &[1, 2], BackgroundWork::Cleanup)),
        Sample::request("collect-agree", collect(GcStep::Agree(vec![(key("cart:17"), 0x1234)]))),
        Sample::request("collect-drain", collect(GcStep::Drain)),
        Sample::request("collect-retire", collect(GcStep::Hide(vec![true, false, true]))),
        Sample::request("collect-forget", collect(GcStep::Purge(vec![false; 9]))),
    ]
}

fn responses_of_trees() -> Vec<Sample> {
    let pulled = (key("cart:17"), Arc::new(two_versions()));
    let page = |sets, met, next: Option<&str>, pause_ms| {
        Ok(PeerResponse::Page(Box::new(PulledPage { entries: sets, matched: met, next: next.map(key), pause_ms })))
    };
    vec![
        Sample::response("digests", Ok(PeerResponse::Digests(vec![1, 0x1234]))),
        Sample::response("page-empty", page(vec![], vec![], None, 0)),
        Sample::response("page", page(vec![pulled], vec![true, false], Some("cart:17"), 250)),
        Sample::response("collected", Ok(PeerResponse::Gc(vec![true]))),
        Sample::response("refused-round", Ok(PeerResponse::Rejected(Rejection::StaleRound(7)))),
        Sample::response("refused-hollow", Ok(PeerResponse::Rejected(Rejection::NoData))),
    ]
}

fn response() -> Vec<Sample> {
    let set = || Some(Arc::new(two_versions()));
    let refused =
        |name: &str, refused| Sample::response(&format!("refused-{name}"), Ok(PeerResponse::Rejected(refused)));
    vec![
        Sample::response("stored", Ok(PeerResponse::Stored)),
        Sample::response("same", Ok(PeerResponse::DigestMatch)),
        Sample::response("set", Ok(PeerResponse::Versions(set()))),
        Sample::response("set-none", Ok(PeerResponse::Versions(None))),
        Sample::response("report", Ok(PeerResponse::Report(set()))),
        Sample::response(
            "replaced",
            Ok(PeerResponse::Replaced { versions: Arc::new(two_versions()), replaced: [replacement()].into() }),
        ),
        Sample::response("outcome", Ok(PeerResponse::Outcome(Box::new(Err(ServerError::DiskFull))))),
        refused("layout", Rejection::LayoutMismatch(LayoutId { number: 4, hash: 0xfeed })),
        refused("overloaded", Rejection::Overloaded),
        refused("disk-full", Rejection::DiskFull),
        refused("writes-stopped", Rejection::WalFailed),
        refused("hints-full", Rejection::HintsFull),
        refused("unreadable", Rejection::Unreadable),
        refused("undecodable", Rejection::Undecodable),
        refused("stopping", Rejection::ShuttingDown),
        refused("too-late", Rejection::Timeout),
        Sample::response(
            "misunderstood",
            Err(ServerError::Malformed { reason: "kind of ask: unknown tag 47".to_owned() }),
        ),
    ]
}

fn stored() -> Vec<Sample> {
    let mut history: CausalHistory = [dot(0xa, 9), dot(0xb, 1)].into_iter().collect();
    history.insert(DotRange { after: 3, ..DotRange::single(dot(0xc, 4)) });
    history.mark_replaced([ReplacedRetry { operation: OperationHash(0x1234), logical_time: 6 }]);
    let extras = VersionExtras {
        expires_at: Some(WallTime(1_728_000_600_000)),
        operation: Some(operation()),
        is_retry: true,
        replaced: smallvec![OperationHash(0x1234), OperationHash(0x5678)],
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
    vec![
        Sample::part("set/empty", VersionSet::default(), put_versions, get_versions),
        Sample::part("set/two", two_versions(), put_versions, get_versions),
        Sample::part("set/all", all, put_versions, get_versions),
    ]
}

fn samples() -> Vec<Sample> {
    [
        handshakes(),
        calls(),
        answers(),
        failures(),
        requests(),
        requests_of_trees(),
        response(),
        responses_of_trees(),
        stored(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[test]
fn golden_bytes_stay_the_same_and_stay_readable() {
    let samples = samples();
    let lines: Vec<String> =
        samples.iter().map(|sample| format!("{} {}\n", sample.name, hex::encode(&sample.bytes))).collect();
    if std::env::var("SLOOP_GOLDEN").is_ok_and(|wish| wish == "write") {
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
fn what_is_cut_at_any_byte_is_refused_or_waits_for_more() {
    for sample in samples() {
        for length in 0..sample.bytes.len() {
            let decoded = (sample.decode)(sample.bytes.slice(..length));
            assert!(
                matches!(decoded, Decoded::More | Decoded::Refused),
                "{} cut at {length} of {}: {decoded:?}",
                sample.name,
                sample.bytes.len()
            );
        }
    }
}

/// The frame's length prefix is correct, but its body ends too early.
#[test]
fn a_body_that_is_cut_at_any_byte_is_refused() {
    for sample in samples().into_iter().filter(Sample::is_frame) {
        for length in 13..sample.bytes.len() {
            let mut cut = BytesMut::from(&sample.bytes[..length]);
            cut[..4].copy_from_slice(&u32::try_from(length - 4).unwrap().to_le_bytes());
            assert_eq!((sample.decode)(cut.freeze()), Decoded::Refused, "{} cut at {length}", sample.name);
        }
    }
}

#[test]
fn a_byte_too_many_is_refused() {
    for sample in samples().into_iter().filter(Sample::is_frame) {
        let mut longer = BytesMut::from(&sample.bytes[..]);
        longer.extend_from_slice(&[0]);
        let length = u32::try_from(longer.len() - 4).unwrap();
        longer[..4].copy_from_slice(&length.to_le_bytes());
        assert_eq!((sample.decode)(longer.freeze()), Decoded::Refused, "{}", sample.name);
    }
}
