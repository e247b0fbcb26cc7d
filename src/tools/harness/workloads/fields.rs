//! The workload of `sloop torture` for fields. Keys with an odd number have only counters, whose backups are checked.

use std::sync::atomic::{AtomicU32, Ordering};

use sloop_checker::Patch;
use sloop_client::Key;
use tokio::time::sleep;

use super::registers::THINK_TIME;
use crate::worker::Worker;

/// All clients move on to the next key after this many patches.
const PATCHES_PER_KEY: u32 = 10 * Patch::MAX_ADDS;

/// Patches the current key, or reads a recent one and sometimes deletes what it has read. `patches` is shared.
pub(super) async fn step(worker: &mut Worker, patches: &AtomicU32) {
    sleep(THINK_TIME).await;
    let key = |index: u32| Key::new(format!("fields-{index}")).expect("the key is short");
    if worker.rng.below(2) == 0 {
        let key = key((patches.load(Ordering::Relaxed) / PATCHES_PER_KEY).saturating_sub(worker.rng.below(2) as u32));
        if let Ok((_, context)) = worker.read(&key).await
            && worker.rng.below(200) == 0
        {
            let _ = worker.write(&key, None, context).await;
        }
        return;
    }
    let sequence = patches.fetch_add(1, Ordering::Relaxed);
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
    if !index.is_multiple_of(2) || worker.rng.below(2) == 0 {
        patch.add.extend([Patch::nth_add(sequence)]);
    }
    let _ = worker.patch(&key(index), patch).await;
}
