//! The cost of encoding and decoding client requests and responses.

use bytes::{Bytes, BytesMut};
use divan::counter::{BytesCount, ItemsCount};
use divan::{Bencher, black_box};
use sloop_wire::frame::MAX_REQUEST_FRAME_BYTES;
use sloop_wire::message::{ClientRequest, ClientResponse, QuorumReport, ReadResult, Reply, Sibling, WriteResult};
use sloop_wire::types::WallTime;
use sloop_wire::{CorrelationId, Frame, decode_request, decode_response, encode_request, encode_response, next_frame};

use crate::fixtures::{self, VALUE_BYTES, dot, key, value};

/// Number of requests in one read from a busy connection.
const FRAMES: usize = 128;

const WRITTEN_AT: WallTime = WallTime(1_728_000_000_000);
const CONTEXT: Bytes = Bytes::from_static(&[7; 37]);
const QUORUM: QuorumReport = QuorumReport {
    n: 1,
    required: 1,
    replicas: 1,
    fallbacks: 0,
    zones: 0,
    hedged: false,
    degraded: false,
    staleness_ms: Some(0),
    behind_context: false,
    saturated: false,
};

fn get() -> ClientRequest {
    ClientRequest::Single(fixtures::get(key(17)))
}

fn put(bytes: usize) -> ClientRequest {
    ClientRequest::Single(fixtures::put(key(17), bytes, 1_000_000))
}

fn found(bytes: usize) -> ClientResponse {
    let sibling =
        Sibling { field: None, dot: dot(0, 7), value: value(bytes), written_at: WRITTEN_AT, expires_at: None };
    let result = ReadResult {
        siblings: vec![sibling],
        context: CONTEXT,
        quorum: QUORUM,
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    };
    ClientResponse::Single(Ok(Reply::Read(result)))
}

fn written() -> ClientResponse {
    let written = WriteResult {
        dot: dot(0, 7),
        context: CONTEXT,
        superseded: [dot(0, 6)].into(),
        written_at: WRITTEN_AT,
        quorum: QUORUM,
        ..WriteResult::default()
    };
    ClientResponse::Single(Ok(Reply::Write(written)))
}

fn encoded_request(request: &ClientRequest) -> Bytes {
    let mut out = BytesMut::new();
    encode_request(&mut out, CorrelationId(7), request).unwrap();
    out.freeze()
}

fn encoded_response(response: &ClientResponse) -> Bytes {
    let mut out = BytesMut::new();
    encode_response(&mut out, CorrelationId(7), response);
    out.freeze()
}

/// Splits the bytes of one read into frames.
#[divan::bench]
fn split_frames(bencher: Bencher<'_, '_>) {
    let read: Vec<u8> = (0..FRAMES).flat_map(|_| encoded_request(&put(256)).to_vec()).collect();
    let counted = bencher.counter(ItemsCount::new(FRAMES)).with_inputs(|| BytesMut::from(&read[..]));
    counted.bench_local_refs(|read| {
        while let Some(id) = next_frame(read, MAX_REQUEST_FRAME_BYTES, |frame| black_box(frame).id).unwrap() {
            black_box(id);
        }
    });
}

/// Decodes a read.
#[divan::bench]
fn decode_get(bencher: Bencher<'_, '_>) {
    let encoded = encoded_request(&get());
    bencher.bench_local(|| decode_request(Frame::owned(black_box(&encoded))).unwrap());
}

/// Decodes a write with this many bytes.
#[divan::bench(args = VALUE_BYTES)]
fn decode_put(bencher: Bencher<'_, '_>, bytes: usize) {
    let encoded = encoded_request(&put(bytes));
    let counted = bencher.counter(BytesCount::new(bytes));
    counted.bench_local(|| decode_request(Frame::owned(black_box(&encoded))).unwrap());
}

/// Encodes a read, as a client does.
#[divan::bench]
fn encode_get(bencher: Bencher<'_, '_>) {
    let request = get();
    bencher
        .with_inputs(|| BytesMut::with_capacity(256))
        .bench_local_refs(|out| encode_request(out, CorrelationId(7), &request));
}

/// Encodes a write with this many bytes, as a client does.
#[divan::bench(args = VALUE_BYTES)]
fn encode_put(bencher: Bencher<'_, '_>, bytes: usize) {
    let request = put(bytes);
    let out = || BytesMut::with_capacity(bytes + 256);
    let output = bencher.counter(BytesCount::new(bytes)).with_inputs(out);
    output.bench_local_refs(|out| encode_request(out, CorrelationId(7), &request));
}

/// Encodes the response to a read, with a value of this many bytes.
#[divan::bench(args = VALUE_BYTES)]
fn encode_found(bencher: Bencher<'_, '_>, bytes: usize) {
    let response = found(bytes);
    let out = || BytesMut::with_capacity(bytes + 256);
    let output = bencher.counter(BytesCount::new(bytes)).with_inputs(out);
    output.bench_local_refs(|out| encode_response(out, CorrelationId(7), &response));
}

/// Encodes the response to a write.
#[divan::bench]
fn encode_written(bencher: Bencher<'_, '_>) {
    let response = written();
    bencher
        .with_inputs(|| BytesMut::with_capacity(256))
        .bench_local_refs(|out| encode_response(out, CorrelationId(7), &response));
}

/// Decodes the response to a read, with a value of this many bytes, as a client does.
#[divan::bench(args = VALUE_BYTES)]
fn decode_found(bencher: Bencher<'_, '_>, bytes: usize) {
    let encoded = encoded_response(&found(bytes));
    let counted = bencher.counter(BytesCount::new(bytes));
    counted.bench_local(|| decode_response(Frame::owned(black_box(&encoded))).unwrap());
}

/// Decodes the response to a write, as a client does.
#[divan::bench]
fn decode_written(bencher: Bencher<'_, '_>) {
    let encoded = encoded_response(&written());
    bencher.bench_local(|| decode_response(Frame::owned(black_box(&encoded))).unwrap());
}
