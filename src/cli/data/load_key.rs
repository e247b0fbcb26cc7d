//! Gives one key the values that a dump has for it, in a single write.

use std::time::{Duration, UNIX_EPOCH};

use sloop_client::{Client, Entry, Error, Key, Operation, OperationId, ReplicaState, Result, ServerError, WriteResult};
use sloop_wire::message::{KeyCopy, Patch, SavedValue};
use sloop_wire::types::WallTime;

use super::dump_format;
use super::retry::{Retries, with_retries};

/// What a load has done to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Unchanged,
    Created,
    Replaced,
    Deleted,
}

/// Replaces the values of a key with the unexpired ones among `values`, and returns how many have expired. The cluster
/// decides that, because the local clock may be wrong. With `keep`, a key that has a value is left alone.
pub(super) async fn load_key(
    client: &Client,
    key: &Key,
    mut values: Vec<SavedValue>,
    keep: bool,
    is_likely_absent: bool,
) -> Result<(Effect, u64)> {
    if is_likely_absent
        && key.is_linearizable()
        && let [saved] = &values[..]
    {
        match send(None, || put(client, key, saved).if_absent()).await {
            Ok(()) => return Ok((Effect::Created, 0)),
            Err(Error::Server(ServerError::PreconditionFailed { .. } | ServerError::AlreadyExpired { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    // The sort is stable, so siblings keep their order.
    values.sort_by(|left, right| left.field.cmp(&right.field));
    let mut expired = 0;
    let mut entry = with_retries(|| client.get(key)).await?;
    loop {
        if (keep && !entry.is_absent()) || dump_format::values(&entry) == values {
            return Ok((Effect::Unchanged, expired));
        }
        match write(client, &entry, &values).await {
            Ok(()) if values.is_empty() => return Ok((Effect::Deleted, expired)),
            Ok(()) => return Ok((if entry.is_absent() { Effect::Created } else { Effect::Replaced }, expired)),
            Err(Error::Server(ServerError::AlreadyExpired { now, .. })) if has_expired(&values, now) => {
                expired += remove_expired(&mut values, now);
            }
            // A linearizable key has changed since the read, perhaps through an earlier attempt.
            Err(Error::Server(ServerError::PreconditionFailed { .. })) => {
                entry = with_retries(|| client.get(key)).await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns for each of `keys`, which belong to one partition, whether a replica has any version of it. Fails unless a
/// majority of them responds.
pub(super) async fn have_versions(client: &Client, keys: &[Key]) -> Result<Vec<bool>> {
    let has_versions = |replicas: Vec<ReplicaState>| {
        let (copies, failures): (Vec<_>, Vec<_>) = replicas.into_iter().map(|it| it.versions).partition(Result::is_ok);
        if copies.len() <= failures.len() {
            failures.into_iter().try_for_each(|failure| failure.map(drop))?;
        }
        Ok(copies.iter().flatten().any(|copy| !copy.versions.is_empty()))
    };
    client.replica_states_in_partition(keys).await?.into_iter().map(has_versions).collect()
}

fn has_expired(values: &[SavedValue], now: WallTime) -> bool {
    values.iter().any(|saved| saved.expires_at.is_some_and(|time| time <= now))
}

/// Removes the values that have expired by `now`, and returns their number.
fn remove_expired(values: &mut Vec<SavedValue>, now: WallTime) -> u64 {
    let has_passed = |time: Option<WallTime>| time.is_some_and(|time| time <= now);
    let is_key_expired = has_passed(dump_format::fields_expire_at(values));
    let is_expired = |saved: &mut SavedValue| has_passed(saved.expires_at) || (is_key_expired && saved.field.is_some());
    values.extract_if(.., is_expired).filter(|saved| !saved.is_key_ttl()).count() as u64
}

/// Replaces what `entry` has with `values`.
async fn write(client: &Client, entry: &Entry, values: &[SavedValue]) -> Result<()> {
    let key = entry.key();
    let copy = || KeyCopy { context: entry.reply().context.clone(), values: values.to_vec() };
    // The ID depends only on the write and on what it replaces, so a late write of a killed load is deduplicated. On a
    // linearizable key, the condition of the write does that.
    let id = (!key.is_linearizable())
        .then(|| OperationId::new(format!("load-{:016x}", copy().digest())).expect("it has fewer than 64 bytes"));
    match values {
        [] => send(id, || client.delete(key).context(entry)).await,
        [saved @ SavedValue { field: None, .. }] => send(id, || put(client, key, saved).context(entry)).await,
        _ => {
            let patch = Patch { copy: Some(Box::new(copy())), ..Patch::new(key.clone(), vec![]) };
            let restore = |is_restore| client.raw_patch(Patch { is_restore, ..patch.clone() });
            match send(id.clone(), || restore(false)).await {
                // Only a key that concurrent writes had pushed over the limits needs the admin permission.
                Err(limit @ Error::Server(ServerError::VersionLimit(_))) => {
                    let is_forbidden = |error: &Error| matches!(error, Error::Server(ServerError::Forbidden { .. }));
                    send(id, || restore(true)).await.map_err(|error| if is_forbidden(&error) { limit } else { error })
                }
                result => result,
            }
        }
    }
}

fn put(client: &Client, key: &Key, saved: &SavedValue) -> Operation<WriteResult> {
    let put = client.put_encoded(key, saved.value.clone());
    match saved.expires_at {
        Some(time) => put.expires_at(UNIX_EPOCH + Duration::from_millis(time.0)),
        None => put,
    }
}

/// Repeats a write until it is acknowledged. It is strict, because the next load of the key must be able to read it.
async fn send(id: Option<OperationId>, write: impl Fn() -> Operation<WriteResult>) -> Result<()> {
    let mut retries = Retries::default();
    loop {
        let attempt = match &id {
            Some(id) if retries.has_retried() => write().operation_id(id.clone()).retry(),
            Some(id) => write().operation_id(id.clone()),
            None => write(),
        };
        match attempt.strict().await {
            Ok(_) => return Ok(()),
            Err(error) => retries.wait(error).await?,
        }
    }
}
