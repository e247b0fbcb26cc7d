//! Restores the fields of a key.

use std::collections::BTreeMap;

use sloop_client::{Client, Entry, Error, Result, ServerError};
use sloop_wire::limits::{MAX_FIELDS, MAX_FIELDS_BYTES};
use sloop_wire::message::{Expiry, FieldChange, Patch, PatchTtl, Request, parse_integer};
use sloop_wire::types::WallTime;

use super::dump_format::{SavedValue, fields_expire_at};
use super::retry::with_retries;

/// Replaces everything in `entry` with the fields among `values`. Returns how many of them have expired meanwhile.
///
/// A counter is set relative to the adds that the patch reads, so it needs a strict majority.
pub(super) async fn replace_with_fields(client: &Client, entry: &Entry, values: &[SavedValue]) -> Result<u64> {
    let majority = entry.quorum_report().n / 2 + 1;
    let delete_old = || with_retries(|| client.delete(entry.key()).context(entry).strict().quorum(majority));
    let apply = async |patch: &Patch| {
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
            Ok(_) => Ok(0),
            Err(Error::Server(ServerError::AlreadyExpired { .. })) => Ok(patch.changes.len() as u64),
            Err(error) => Err(error),
        }
    };
    let patches = patches(entry, values)?;
    let mut expired = 0;
    for patch in &patches {
        expired += apply(patch).await?;
    }
    if !entry.is_absent() || entry.fields_expire_at().is_some() {
        delete_old().await?;
        // A coordinator that had missed the patches has reset the old counters, and the latest reset wins.
        for patch in patches.iter().filter(|patch| matches!(patch.changes[..], [(_, FieldChange::SetCount(_)), ..])) {
            apply(patch).await?;
        }
    }
    Ok(expired)
}

/// Packs the fields into valid patches. A patch has only one expiry, and cannot name a value and a counter alike.
fn patches(entry: &Entry, values: &[SavedValue]) -> Result<Vec<Patch>> {
    let key_expiry = fields_expire_at(values);
    // Every patch has an expiry if the key does, so that none can start the key again after it has expired.
    let new_patch = |changes, own_expiry: Option<WallTime>| {
        let mut patch = Patch::new(entry.key().clone(), changes);
        patch.ttl = if own_expiry.is_some() { PatchTtl::PerField } else { PatchTtl::Key };
        patch.options.expiry = own_expiry.or(key_expiry).map(Expiry::At);
        patch
    };
    let mut groups: BTreeMap<_, Vec<Patch>> = BTreeMap::new();
    // The first patch replaces the old TTL, before the new fields can expire with it.
    if key_expiry.is_some() {
        groups.insert((false, None), vec![new_patch(vec![], None)]);
    } else if entry.fields_expire_at().is_some() {
        groups.insert((false, None), vec![Patch { ttl: PatchTtl::Clear, ..new_patch(vec![], None) }]);
    }
    for SavedValue { field, value, expires_at } in values.iter().filter(|saved| !saved.is_key_ttl()) {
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
        let group = groups.entry((field.is_counter, *expires_at)).or_default();
        match group.last_mut() {
            Some(patch) if patch.changes.len() < MAX_FIELDS && patch.bytes() + bytes <= MAX_FIELDS_BYTES => {
                patch.changes.push(change)
            }
            _ => group.push(new_patch(vec![change], *expires_at)),
        }
    }
    let patches = Vec::from_iter(groups.into_values().flatten());
    patches.iter().try_for_each(|patch| Request::Patch(patch.clone()).validate())?;
    Ok(patches)
}
