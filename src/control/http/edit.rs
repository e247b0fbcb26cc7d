//! Atomic edits of a linearizable key: `POST /kv/{key}?add=1` and `POST /kv/{key}?touch=30m`.

use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;
use sloop_wire::message::{Change, Edit, Reply, Request, TouchCondition, WriteMode};

use super::access::AuthorizedRequest;
use super::request::{self, WriteOptions};
use super::{ApiError, Result, kv, response};

/// The parameters that only an edit has.
const PARAMETERS: [&str; 2] = ["add", "touch"];

pub(super) async fn post(
    AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest,
    body: Body,
) -> Result {
    let edit = parse(&uri, &headers)?;
    if body.size_hint().lower() > 0 {
        return Err(ApiError::malformed("an edit has no body: to write a value, use PUT"));
    }
    let is_add = matches!(edit.change, Change::Add(_));
    match kv::send_write(&state, &requester, Request::Edit(edit)).await? {
        Reply::Edit(edited) => Ok(response::edit_response(&edited, is_add)),
        other => unreachable!("unexpected reply to an edit: {other:?}"),
    }
}

fn parse(uri: &Uri, headers: &HeaderMap) -> Result<Edit> {
    let key = request::key(uri, "/kv/")?;
    let WriteOptions { mode: WriteMode::Blind, operation } = request::write_headers(&key, headers)? else {
        return Err(ApiError::malformed("an edit applies to the current value: omit the context or precondition"));
    };
    let (own, others): (Vec<_>, Vec<_>) = request::parameters(uri).partition(|(name, _)| PARAMETERS.contains(name));
    let mut options = request::options_among(others, headers, "w", "add, touch, ")?;
    let mut changes = Vec::new();
    for (name, value) in own {
        let value = percent_decode_str(value).decode_utf8_lossy();
        if name == "add" {
            changes.push(Change::Add(request::integer(name, &value)?));
        } else if options.expiry.is_some() {
            return Err(ApiError::malformed("touch is the new time to live: send no other expiry"));
        } else {
            options.expiry = if value == "never" { None } else { Some(request::ttl(name, &value)?) };
            changes.push(Change::Touch(TouchCondition::Always));
        }
    }
    let Ok([change]) = <[Change; 1]>::try_from(changes) else {
        return Err(ApiError::malformed("a POST needs one of ?add=NUMBER and ?touch=TTL: to write a value, use PUT"));
    };
    Ok(Edit { operation, options, ..Edit::new(key, change) })
}
