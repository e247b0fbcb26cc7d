//! Tests of the encoding against the server's decoder and the Rust client.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use proptest::prelude::*;
use sloop_client::{Client, Operation};
use sloop_wire::handshake::{Limits, Welcome, encode_handshake_reply};
use sloop_wire::message::{QuorumReport, ReadResult, Sibling, WriteResult};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, WallTime};
use sloop_wire::{Frame, decode_request, encode_response, next_frame};

use super::*;
use crate::workload::KEY_BYTES;

const DOT: Dot = Dot { actor: ActorId(1), counter: 2 };

fn with_defaults() -> SloopCodec {
    SloopCodec::new(Token::default(), RequestConfig::default()).unwrap()
}

fn welcome() -> BytesMut {
    let handshake_reply = Ok(Welcome {
        version: 1,
        features: Features::default(),
        cluster: ClusterId(1),
        core: CoreId(0),
        cores: 1,
        salt: 0,
        partitions: 1_024,
        limits: Limits { request_bytes: 1_000, response_bytes: 1_000, in_flight: 10 },
        node: "node".to_owned(),
    });
    let mut encoded = BytesMut::new();
    encode_handshake_reply(&mut encoded, &handshake_reply);
    encoded
}

fn connected() -> SloopCodec {
    let mut codec = with_defaults();
    let encoded = welcome();
    assert_eq!(codec.open(&mut vec![]), HandshakeState::Pending);
    assert_eq!(codec.decode(&encoded[..encoded.len() - 1], &mut vec![]), Ok(None));
    let ready = Decoded { bytes: encoded.len(), message: Message::Ready };
    assert_eq!(codec.decode(&encoded, &mut vec![]), Ok(Some(ready)));
    codec
}

fn encode_frame(id: u64, response: ClientResponse) -> BytesMut {
    let mut encoded = BytesMut::new();
    encode_response(&mut encoded, CorrelationId(id), &response);
    encoded
}

fn found(siblings: usize) -> ClientResponse {
    let sibling = Sibling { field: None, dot: DOT, value: Value::default(), written_at: WallTime(1), expires_at: None };
    let context = Bytes::from_static(b"seen");
    let result = ReadResult {
        siblings: vec![sibling; siblings],
        context,
        quorum: QuorumReport::default(),
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    };
    ClientResponse::Single(Ok(Reply::Read(result)))
}

/// Decodes the requests in `out` as a node does.
fn decode_requests(out: &[u8]) -> Vec<(CorrelationId, ClientRequest)> {
    let mut bytes = BytesMut::from(out);
    let mut requests = vec![];
    let read = |frame: Frame<'_>| (frame.id, decode_request(frame).unwrap());
    while let Some(request) = next_frame(&mut bytes, usize::MAX, read).unwrap() {
        requests.push(request);
    }
    assert!(bytes.is_empty());
    requests
}

#[test]
fn progress_report_is_not_a_response() {
    let mut report = BytesMut::new();
    sloop_wire::transfer::encode_progress(&mut report, CorrelationId(1));
    let skipped = Decoded { bytes: report.len(), message: Message::Control };
    assert_eq!(connected().decode(&report, &mut vec![]), Ok(Some(skipped)));
}

fn ordinary_key() -> impl Strategy<Value = [u8; KEY_BYTES]> {
    any::<[u8; KEY_BYTES]>().prop_filter("linearizable", |key| key[0] != b'=')
}

proptest! {
    #[test]
    fn node_decodes_the_requests(
        requests in prop::collection::vec(
            (0..9u16, ordinary_key(), prop::option::of(prop::collection::vec(any::<u8>(), 0..40)),
            prop::option::of(prop::collection::vec(any::<u8>(), 0..9)), any::<u32>()), 1..40),
        operation_ids: bool,
    ) {
        let options = RequestConfig { operation_ids, ..RequestConfig::default() };
        let mut codec = SloopCodec::new(Token::default(), options).unwrap();
        let mut out = vec![];
        let mut expected = vec![];
        let prefix = codec.operation_ids.as_ref().map(|ids| ids.prefix.escape_ascii().to_string());
        let mut counts = 0u64..;
        for (slot, key, value, context, at_ms) in &requests {
            let request = match value {
                None => KeyRequest::Get { key },
                Some(value) => KeyRequest::Put { key, value, context: context.as_deref() },
            };
            codec.encode(Slot(*slot), request, codec.epoch + Duration::from_millis((*at_ms).into()), &mut out);
            let send_time = Some(SendTime { sent_at_ms: *at_ms, max_delay_ms: 0 });
            let options = RequestOptions { timeout_ms: 4_500, send_time, ..RequestOptions::default() };
            let key = Key::new(key).unwrap();
            let request = match value {
                None => Request::Get(Get { key, options, after: None }),
                Some(value) => Request::Put(Put {
                    key,
                    value: Value::new(value.clone()).unwrap(),
                    mode: match context {
                        None => WriteMode::Blind,
                        Some(context) => WriteMode::Context(context.clone().into()),
                    },
                    operation: prefix.as_ref().map(|prefix| {
                        OperationId::new(format!("{prefix}{:x}", counts.next().unwrap())).unwrap()
                    }),
                    options,
                }),
            };
            expected.push((CorrelationId(u64::from(*slot) + 1), ClientRequest::Single(request)));
        }
        prop_assert_eq!(decode_requests(&out), expected);
    }
}

/// Acts as a node that completes the handshake and then stays unresponsive. Returns the socket, the handshake bytes and
/// the first key request.
fn capture(listener: &TcpListener) -> (TcpStream, Vec<u8>, Request) {
    let (mut socket, _) = listener.accept().unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut byte = [0];
    let mut handshake = vec![];
    while Handshake::decode(&handshake).unwrap().is_none() {
        socket.read_exact(&mut byte).unwrap();
        handshake.push(byte[0]);
    }
    socket.write_all(&welcome()).unwrap();
    let mut received = BytesMut::new();
    loop {
        socket.read_exact(&mut byte).unwrap();
        received.extend_from_slice(&byte);
        if let Some(Ok(ClientRequest::Single(request))) = next_frame(&mut received, usize::MAX, decode_request).unwrap()
        {
            return (socket, handshake, request);
        }
    }
}

/// Replaces each hexadecimal digit of the operation id, which is random, with a zero.
fn mask_operation_id(request: &mut Request) {
    if let Some(Some(id)) = request.operation_mut() {
        let mask = |byte: &u8| if byte.is_ascii_hexdigit() { b'0' } else { *byte };
        *id = OperationId::new(id.as_bytes().iter().map(mask).collect::<Vec<u8>>()).unwrap();
    }
}

/// Checks that `codec` encodes `request` exactly as a Rust client with default options encodes `operation`.
async fn assert_matches_client<T: 'static>(
    mut codec: SloopCodec,
    request: KeyRequest<'_>,
    operation: impl Fn(&Client) -> Operation<T>,
) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // Tokio's paused clock stands still while a blocking task runs, so the client's times are exact.
    let node = tokio::task::spawn_blocking(move || capture(&listener));
    let client = Client::connect(address).await.unwrap();
    let (_socket, handshake, mut expected) = tokio::select! {
        biased;
        captured = node => captured.unwrap(),
        _ = operation(&client).into_future() => panic!("the operation ended without a response"),
    };
    // The client sets this to the time after which it will hedge.
    expected.options_mut().unwrap().send_time.as_mut().unwrap().max_delay_ms = 0;
    // The generator makes one attempt, so it skips the client's search for a majority.
    if let Some(options) = expected.options_mut().filter(|options| options.strict) {
        options.strict = false;
        options.timeout_ms *= 4;
    }

    let mut out = vec![];
    codec.open(&mut out);
    assert_eq!(out, handshake);
    out.clear();
    codec.encode(Slot(0), request, codec.epoch, &mut out);
    let Some((_, ClientRequest::Single(mut actual))) = decode_requests(&out).pop() else {
        panic!("not a single request: {out:?}")
    };
    mask_operation_id(&mut actual);
    mask_operation_id(&mut expected);
    assert_eq!(actual, expected);
}

#[tokio::test(start_paused = true)]
async fn default_requests_match_the_rust_client() {
    let key = b"user000000000007";
    let [value, context]: [&[u8]; 2] = [b"value", b"seen"];
    assert_matches_client(with_defaults(), KeyRequest::Get { key }, |client| client.get(key)).await;
    assert_matches_client(with_defaults(), KeyRequest::Delete { key }, |client| client.delete(key)).await;
    let put = KeyRequest::Put { key, value, context: None };
    assert_matches_client(with_defaults(), put, |client| client.put(key, value)).await;
    let put = KeyRequest::Put { key, value, context: Some(context) };
    let mode = WriteMode::Context(context.into());
    assert_matches_client(with_defaults(), put, |client| client.put(key, value).context(mode.clone())).await;
}

#[tokio::test(start_paused = true)]
async fn ttl_applies_only_to_puts() {
    let key = b"user000000000007";
    let value = &b"value"[..];
    let ttl = Duration::from_secs(60);
    let codec =
        SloopCodec::new(Token::default(), RequestConfig { ttl: Some(ttl), ..RequestConfig::default() }).unwrap();
    let put = KeyRequest::Put { key, value, context: None };
    assert_matches_client(codec.clone(), put, |client| client.put(key, value).ttl(ttl)).await;
    assert_matches_client(codec.clone(), KeyRequest::Get { key }, |client| client.get(key)).await;
    assert_matches_client(codec, KeyRequest::Delete { key }, |client| client.delete(key)).await;
}

#[test]
fn operation_ids_differ_between_connections_and_runs() {
    let first = with_defaults();
    let ids = [first.clone(), first, with_defaults()].map(|mut codec| {
        let put = KeyRequest::Put { key: &[b'k'; KEY_BYTES], value: b"", context: None };
        let mut out = vec![];
        codec.encode(Slot(0), put, codec.epoch, &mut out);
        out
    });
    assert!(ids[0] != ids[1] && ids[0] != ids[2] && ids[1] != ids[2], "{ids:?}");
}

#[test]
fn responses_are_decoded_in_any_order() {
    let mut codec = connected();
    let written = WriteResult::default();
    let busy = ServerError::Overloaded { retry_after_ms: 5, cause: None };
    let error = RequestError::retryable("overloaded", busy.to_string());
    let responses = [
        (8, found(2), Outcome::Found { context: b"seen" }),
        (1, ClientResponse::Single(Ok(Reply::Write(written))), Outcome::Written),
        (5, found(0), Outcome::Absent),
        (2, ClientResponse::Single(Err(busy)), Outcome::Failed(error)),
    ];
    for (id, reply, outcome) in responses {
        let encoded = encode_frame(id, reply);
        let slot = Slot(id as u16 - 1);
        let decoded = Decoded { bytes: encoded.len(), message: Message::Response { slot, outcome } };
        assert_eq!(codec.decode(&encoded, &mut vec![]), Ok(Some(decoded)));
    }
}

#[test]
fn connection_errors_have_a_reason() {
    let rejected = decode_error(|out| encode_handshake_reply(out, &Err(ServerError::Unauthorized)), with_defaults());
    assert_eq!(rejected.kind, "unauthorized");
    let not_sloop = decode_error(|out| out.extend_from_slice(b"HTTP/1.1 400"), with_defaults());
    assert!(not_sloop.message.contains("not a sloop handshake"), "{not_sloop:?}");
    let closing = encode_frame(0, ClientResponse::Single(Err(ServerError::ShuttingDown)));
    let closing = decode_error(|out| out.extend_from_slice(&closing), connected());
    assert_eq!(closing.kind, "shutting down");
    for unexpected in
        [encode_frame(1, ClientResponse::Pong), encode_frame(0, found(1)), encode_frame(1 << 20, found(1))]
    {
        let unexpected = decode_error(|out| out.extend_from_slice(&unexpected), connected());
        assert_eq!(unexpected.kind, "malformed response");
    }
}

fn decode_error(encode: impl FnOnce(&mut BytesMut), mut codec: SloopCodec) -> RequestError {
    let mut encoded = BytesMut::new();
    encode(&mut encoded);
    codec.decode(&encoded, &mut vec![]).unwrap_err()
}
