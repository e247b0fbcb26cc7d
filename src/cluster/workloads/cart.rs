//! Shopping carts, the example of the Dynamo paper: several clients add items to the same carts, and remove them.
//!
//! A cart is a list of changes: `+item` for an added item, `-item id` for a removed one. `id` is unique, so all written
//! values are different. Siblings are merged to the union of their changes, so no item is added twice, and no removed
//! item returns. Each client checks every cart that it reads: the client's own changes must be there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sloop_checker::Replaces;
use sloop_client::{Entry, Key, Value, WriteMode};

use crate::worker::Worker;

/// A cart with this many changes is full, and clients begin a new one.
const CHANGES_MAX: usize = 200;

/// The settings of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct Carts {
    pub count: u64,
    /// The prefix of all keys.
    pub prefix: String,
    /// Whether a read must show all earlier writes of the same client, because R + W > N.
    pub is_checked: bool,
}

pub(crate) struct Client {
    carts: Arc<Carts>,
    /// By the number of the cart.
    known: BTreeMap<u64, Known>,
}

/// What a client knows about a cart.
#[derive(Default)]
struct Known {
    /// Number of full carts before this one.
    full: u32,
    /// Changes that were acknowledged to this client.
    written: BTreeSet<String>,
}

impl Client {
    pub(crate) fn new(carts: &Arc<Carts>) -> Client {
        Client { carts: Arc::clone(carts), known: BTreeMap::new() }
    }

    pub(super) async fn step(&mut self, worker: &mut Worker) -> bool {
        let cart = worker.random.below(self.carts.count);
        let known = self.known.entry(cart).or_default();
        let key = Key::new(format!("{}{cart}.{}", self.carts.prefix, known.full)).expect("it is short");
        let Some((name, entry)) = worker.read(key.clone()).await else { return true };
        let mut changes = merged(&entry);
        if let Some(lost) = known.written.iter().find(|change| !changes.contains(*change))
            && self.carts.is_checked
        {
            worker.report_wrong_response(format!("{key} has lost {lost}, whose write was acknowledged"));
            return true;
        }
        if CHANGES_MAX <= changes.len() {
            *known = Known { full: known.full + 1, written: BTreeSet::new() };
            return true;
        }
        let change = next_change(worker, &changes);
        changes.insert(change.clone());
        let value = Value::new(changes.into_iter().collect::<Vec<_>>().join("\n")).expect("carts are small");
        let replaces = (Replaces::Context(name), WriteMode::from(&entry));
        if let Some((_, written)) = worker.write(key, Some(value), replaces).await
            && written.quorum.required <= written.quorum.replicas
        {
            // A read need not show a write that only fallbacks have stored.
            known.written.insert(change);
        }
        true
    }
}

/// Removes an item, or adds a new one.
fn next_change(worker: &mut Worker, changes: &BTreeSet<String>) -> String {
    let gone: BTreeSet<&str> =
        changes.iter().filter_map(|change| change.strip_prefix('-')?.split_once(' ')).map(|(item, _id)| item).collect();
    let is_there = |item: &&str| !gone.contains(*item);
    let there: Vec<&str> = changes.iter().filter_map(|change| change.strip_prefix('+')).filter(is_there).collect();
    if !there.is_empty() && worker.random.below(3) == 0 {
        format!("-{} {}", there[worker.random.index(there.len())], worker.unique_id())
    } else {
        format!("+{}", worker.unique_id())
    }
}

fn merged(entry: &Entry) -> BTreeSet<String> {
    let lines =
        |value: &Value| String::from_utf8_lossy(value.as_bytes()).lines().map(str::to_owned).collect::<Vec<_>>();
    entry.siblings().iter().flat_map(|sibling| lines(&sibling.value)).collect()
}
