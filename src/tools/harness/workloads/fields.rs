//! The workload of `sloop torture` for fields.
//!
//! The number of a key decides what it gets. Odd keys have only counters, whose backups are checked. Every third key
//! has a TTL, and every eighth exceeds 32 KiB.

use std::sync::atomic::{AtomicU32, Ordering};

use sloop_checker::Patch;
use sloop_client::Key;
use tokio::time::sleep;

use super::expiring::choose_ttl_ms;
use super::registers::THINK_TIME;
use crate::worker::{Worker, WriteContext};

/// All clients move on to the next key after this many patches.
const PATCHES_PER_KEY: u32 = 10 * Patch::MAX_ADDS;

/// Number of recent keys that are read. The checker can only catch a late expiry in a key that is left alone.
const KEYS_READ: u64 = 16;

/// Number of large fields, and the size of each.
const LARGE_FIELDS: usize = 24;
const LARGE_FIELD_BYTES: usize = 1_500;

/// Patches the current key, or reads a recent one and sometimes deletes it. `patches` is shared.
pub(super) async fn step(worker: &mut Worker, patches: &AtomicU32) {
    sleep(THINK_TIME).await;
    let key = |index: u32| Key::new(format!("fields-{index}")).expect("the key is short");
    if worker.rng.below(2) == 0 {
        let age = if worker.rng.below(2) == 0 { 0 } else { worker.rng.below(KEYS_READ) as u32 };
        let key = key((patches.load(Ordering::Relaxed) / PATCHES_PER_KEY).saturating_sub(age));
        if let Ok((_, context)) = worker.read(&key).await
            && worker.rng.below(200) == 0
        {
            let context = if worker.rng.below(2) == 0 { context } else { WriteContext::BLIND };
            let _ = worker.write(&key, None, context).await;
        }
        return;
    }
    let sequence = patches.fetch_add(1, Ordering::Relaxed);
    let index = sequence / PATCHES_PER_KEY;
    let changes_ttl = index.is_multiple_of(3) && worker.rng.below(8) == 0;
    let has_changes = !changes_ttl || worker.rng.below(4) > 0;
    let mut patch = if has_changes { random_changes(worker, sequence) } else { Patch::default() };
    if changes_ttl {
        patch.clear_ttl = worker.rng.below(8) == 0;
        patch.key_ttl_ms = (!patch.clear_ttl).then(|| choose_ttl_ms(worker));
    }
    let _ = worker.patch(&key(index), patch).await;
}

fn random_changes(worker: &mut Worker, sequence: u32) -> Patch {
    let index = sequence / PATCHES_PER_KEY;
    let mut patch = Patch::default();
    if index.is_multiple_of(2) {
        let names = [&["a"][..], &["b"], &["x", "y"]][worker.rng.index(3)].iter().map(ToString::to_string);
        if worker.rng.below(3) == 0 {
            patch.remove.extend(names);
        } else {
            patch.set.extend(names.map(|name| (name, worker.unique_id())));
        }
    }
    if index.is_multiple_of(8) && worker.rng.below(10) == 0 {
        let value = format!("{:<LARGE_FIELD_BYTES$}", worker.unique_id());
        patch.set.extend((0..LARGE_FIELDS).map(|i| (format!("large{i}"), value.clone())));
    }
    let (counter, amount) = Patch::nth_add(sequence);
    if worker.rng.below(12) == 0 {
        patch.remove.insert(counter);
    } else if !index.is_multiple_of(2) || worker.rng.below(2) == 0 {
        patch.add.insert(counter, amount);
    }
    patch
}
