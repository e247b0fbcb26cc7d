//! Encodes messages of the binary protocol, for tests that control exactly what is sent and when.

use bytes::BytesMut;
use sloop_wire::handshake::{ConnectionKind, Features, SUPPORTED_VERSIONS, Token};
use sloop_wire::message::{ClientRequest, Get, Put, Request, RequestOptions, WriteMode};
use sloop_wire::types::{Key, Value};
use sloop_wire::{CorrelationId, Handshake, encode_request};

/// Encodes a client's handshake.
pub(crate) fn client_handshake(token: &str) -> BytesMut {
    handshake(ConnectionKind::Client, Features::default(), token)
}

pub(super) fn handshake(kind: ConnectionKind, features: Features, token: &str) -> BytesMut {
    let token = Token::new(token.to_owned()).unwrap();
    let mut out = BytesMut::new();
    Handshake { versions: SUPPORTED_VERSIONS, features, kind, core: None, token }.encode(&mut out);
    out
}

/// Encodes a request `count` times, with consecutive correlation IDs.
pub(crate) fn frames(request: &ClientRequest, count: u64) -> BytesMut {
    let mut out = BytesMut::new();
    for id in 1..=count {
        encode_request(&mut out, CorrelationId(id), request).unwrap();
    }
    out
}

/// Returns a get of the key "large".
pub(super) fn get(options: RequestOptions) -> ClientRequest {
    ClientRequest::Single(Request::Get(Get { key: Key::new("large").unwrap(), options, after: None }))
}

/// Returns a put of the key "large", with a value of this size.
pub(super) fn put(bytes: usize, options: RequestOptions) -> ClientRequest {
    let key = Key::new("large").unwrap();
    let value = Value::new(vec![b'v'; bytes]).unwrap();
    ClientRequest::Single(Request::Put(Put { key, value, mode: WriteMode::Blind, operation: None, options }))
}
