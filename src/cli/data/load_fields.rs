//! Restores the fields of a key.

use std::collections::BTreeMap;

use sloop_client::{Client, Entry, Error, Key, Result, ServerError};
use sloop_wire::limits::{MAX_FIELDS, MAX_FIELDS_BYTES};
use sloop_wire::message::{Expiry, FieldChange, Patch, Request, parse_integer};

use super::dump_format::SavedValue;
use super::retry::with_retries;

/// Replaces everything in `entry` with the fields among `values`. Returns how many of them have expired meanwhile.
///
/// A counter is set relative to the adds that the patch reads, so it needs a strict majority.
pub(super) async fn replace_with_fields(client: &Client, entry: &Entry, values: &[SavedValue]) -> Result<u64> {
    let majority = entry.quorum_report().n / 2 + 1;
    let delete_old = || with_retries(|| client.delete(entry.key()).context(entry));
    let mut expired = 0;
    for patch in patches(entry.key(), values)? {
        let send = |is_restore| client.raw_patch(Patch { is_restore, ..patch.clone() }).strict().quorum(majority);
        let mut written = with_retries(|| send(false)).await;
        if let Err(Error::Server(ServerError::VersionLimit(_))) = written {
            written = with_retries(|| send(true)).await;
            if let Err(Error::Server(ServerError::Forbidden { .. })) = written {
                // The new fields may fit without the old ones.
                delete_old().await?;
                written = with_retries(|| send(false)).await;
            }
        }
        match written {
            Ok(_) => {}
            Err(Error::Server(ServerError::AlreadyExpired { .. })) => expired += patch.changes.len() as u64,
            Err(error) => return Err(error),
        }
    }
    if !entry.is_absent() {
        delete_old().await?;
    }
    Ok(expired)
}

/// Packs the fields into valid patches. A patch has only one expiry, and cannot name a value and a counter alike.
fn patches(key: &Key, values: &[SavedValue]) -> Result<Vec<Patch>> {
    let mut groups: BTreeMap<_, Vec<Patch>> = BTreeMap::new();
    for SavedValue { field, value, expires_at } in values {
        let Some(field) = field else { continue };
        let change = if field.is_counter {
            let invalid =
                || ServerError::Malformed { reason: format!("the counter {:?} is not an integer", field.name) };
            FieldChange::SetCount(parse_integer(value.as_bytes()).ok_or_else(invalid)?)
        } else {
            FieldChange::Set(value.clone())
        };
        let bytes = field.name.len() + change.bytes();
        let change = (field.name.clone(), change);
        let group = groups.entry((field.is_counter, expires_at)).or_default();
        match group.last_mut() {
            Some(patch) if patch.changes.len() < MAX_FIELDS && patch.bytes() + bytes <= MAX_FIELDS_BYTES => {
                patch.changes.push(change)
            }
            _ => {
                let mut patch = Patch::new(key.clone(), vec![change]);
                patch.options.expiry = expires_at.map(Expiry::At);
                group.push(patch);
            }
        }
    }
    let patches = Vec::from_iter(groups.into_values().flatten());
    patches.iter().try_for_each(|patch| Request::Patch(patch.clone()).validate())?;
    Ok(patches)
}
