//! Shopping carts, the running example of the Dynamo paper: several clients add and remove items in the same carts.
//!
//! A cart is a grow-only set of changes, `+item` for an addition and `-item id` for a removal, where the unique `id`
//! makes all written values distinct. Siblings merge to the union of their changes, so no item is added twice and no
//! removed item reappears. Each client also checks that it reads its own writes.
//!
//! Carts with a TTL have fields instead. Each belongs to one client, which fills it, and checks out or abandons it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_checker::Patch;
use sloop_client::{Entry, Key, Value};

use crate::worker::Worker;

/// A cart with this many changes is full, and clients move on to a new key.
const MAX_CHANGES: usize = 200;

/// The configuration of a group of shopping cart clients.
#[derive(Clone, Debug, PartialEq)]
pub struct Carts {
    pub count: u64,
    /// The prefix of all keys.
    pub prefix: String,
    /// Whether to check read-your-writes, which holds if R + W > N.
    pub is_checked: bool,
    /// The time to live of a cart after its last change.
    pub ttl: Option<Duration>,
}

pub(crate) struct Client {
    config: Arc<Carts>,
    /// The client's view of each cart, by index.
    carts: BTreeMap<u64, CartState>,
}

#[derive(Default)]
struct CartState {
    /// Number of times that the cart has filled up. It is part of the key.
    generation: u32,
    /// The changes of this client that were acknowledged.
    acknowledged: BTreeSet<String>,
    /// Number of steps taken with a cart that has fields.
    steps: u32,
}

impl Client {
    pub(crate) fn new(config: &Arc<Carts>) -> Client {
        Client { config: Arc::clone(config), carts: BTreeMap::new() }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) {
        let index = worker.rng.below(self.config.count);
        let cart = self.carts.entry(index).or_default();
        if let Some(ttl) = self.config.ttl {
            let key = format!("{}{}.{index}.{}", self.config.prefix, worker.id(), cart.generation);
            cart.steps += 1;
            if !shop(worker, &Key::new(key).expect("the key is short"), ttl, cart.steps).await {
                *cart = CartState { generation: cart.generation + 1, ..CartState::default() };
            }
            return;
        }
        let key = Key::new(format!("{}{index}.{}", self.config.prefix, cart.generation)).expect("the key is short");
        let Ok((entry, context)) = worker.read(&key).await else { return };
        let mut changes = merge_siblings(&entry);
        if self.config.is_checked
            && let Some(lost) = cart.acknowledged.difference(&changes).next()
        {
            return worker.report_invalid_response(format!("{key} has lost the acknowledged change {lost}"));
        }
        if changes.len() >= MAX_CHANGES {
            cart.generation += 1;
            cart.acknowledged.clear();
            return;
        }
        let change = next_change(worker, &changes);
        changes.insert(change.clone());
        let value = Value::new(Vec::from_iter(changes).join("\n")).expect("carts are small");
        // A read may miss a write that needed fallbacks to reach its quorum.
        if let Ok((written, _)) = worker.write(&key, Some(value), context).await
            && written.quorum.replicas >= written.quorum.required
        {
            cart.acknowledged.insert(change);
        }
    }
}

/// Takes the next step with a cart that has fields. Returns whether the customer continues shopping.
async fn shop(worker: &mut Worker, key: &Key, ttl: Duration, step: u32) -> bool {
    let (counter, amount) = Patch::nth_add(step);
    let item = format!("item-{}", worker.rng.below(8));
    let mut patch = Patch { key_ttl_ms: u64::try_from(ttl.as_millis()).ok(), ..Patch::default() };
    let choice = worker.rng.below(10);
    match choice {
        0 => {
            if let Ok((_, context)) = worker.read(key).await {
                let _ = worker.write(key, None, context).await;
            }
            return false;
        }
        1 => patch.remove.extend([item, counter]),
        _ => {
            patch.set.insert(item, worker.unique_id());
            patch.add.insert(counter, amount);
        }
    }
    let _ = worker.patch(key, patch).await;
    choice < 9
}

/// Returns a change that removes an item or adds a new one.
fn next_change(worker: &mut Worker, changes: &BTreeSet<String>) -> String {
    let removals = changes.iter().filter_map(|change| change.strip_prefix('-')?.split_once(' '));
    let removed: BTreeSet<&str> = removals.map(|(item, _id)| item).collect();
    let added = changes.iter().filter_map(|change| change.strip_prefix('+'));
    let items: Vec<&str> = added.filter(|item| !removed.contains(item)).collect();
    if !items.is_empty() && worker.rng.below(3) == 0 {
        format!("-{} {}", items[worker.rng.index(items.len())], worker.unique_id())
    } else {
        format!("+{}", worker.unique_id())
    }
}

fn merge_siblings(entry: &Entry) -> BTreeSet<String> {
    let mut changes = BTreeSet::new();
    for sibling in entry.siblings() {
        changes.extend(String::from_utf8_lossy(sibling.value.as_bytes()).lines().map(str::to_owned));
    }
    changes
}
