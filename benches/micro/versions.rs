//! The versions of a key: applying a write, and merging the states of two replicas.

use divan::counter::BytesCount;
use divan::{Bencher, black_box};
use sloop_replication::causality::Supersedes;
use sloop_replication::causality::encoding::{decode_versions, encode_versions};

use crate::fixtures::{dot, siblings, write};

/// An actor that has written none of the siblings.
const OTHER: usize = 1_000;

/// Joins two version sets with this many siblings each. Half of the siblings are in both.
#[divan::bench(args = [1, 2, 8, 64])]
fn join(bencher: Bencher<'_, '_>, count: usize) {
    let local = siblings(0..count, 16);
    let other = siblings(count / 2..count + count / 2, 16);
    bencher.bench_local(|| black_box(&local).join(black_box(&other)));
}

/// Creates a version that replaces this many siblings, along with the new version set and its context.
#[divan::bench(args = [0, 1, 8, 64])]
fn create(bencher: Bencher<'_, '_>, count: usize) {
    let versions = siblings(0..count, 16);
    let writes = bencher.with_inputs(|| write(16, Supersedes::All));
    writes.bench_local_values(|write| black_box(&versions).create(dot(OTHER, 1), write).unwrap());
}

/// Merges into a replica the delta of a write that replaces this many siblings.
#[divan::bench(args = [0, 1, 8, 64])]
fn join_delta(bencher: Bencher<'_, '_>, count: usize) {
    let versions = siblings(0..count, 16);
    let created = versions.create(dot(OTHER, 1), write(16, Supersedes::All)).unwrap();
    bencher.bench_local(|| black_box(&versions).join(black_box(created.delta())));
}

/// Encodes this many siblings of 256 bytes, as for the log and the LSM tree.
#[divan::bench(args = [1, 8, 64])]
fn encode(bencher: Bencher<'_, '_>, count: usize) {
    let versions = siblings(0..count, 256);
    bencher
        .counter(BytesCount::new(encode_versions(&versions).len()))
        .bench_local(|| encode_versions(black_box(&versions)));
}

/// Decodes this many siblings of 256 bytes.
#[divan::bench(args = [1, 8, 64])]
fn decode(bencher: Bencher<'_, '_>, count: usize) {
    let encoded = encode_versions(&siblings(0..count, 256));
    bencher.counter(BytesCount::new(encoded.len())).bench_local(|| decode_versions(black_box(&encoded)).unwrap());
}
