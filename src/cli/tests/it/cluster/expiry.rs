//! Values that expire while the clock of one node is an hour off. All nodes use the same cluster time, and free the
//! space without an operator.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sloop_client::{Client, ClientConfig};
use tokio::task::JoinSet;

use super::clients::runtime;
use super::test_cluster::{Fleet, Kind};
use crate::harness::{eventually, eventually_within};
use crate::settings::{seed, setting};

const SETTINGS: [&str; 4] = ["--tombstone-grace", "1s", "--anti-entropy-interval", "500ms"];

const TTL: Duration = Duration::from_secs(8);

/// Outlasts the test, but is shorter than the error of the wrong clock.
const LONG_TTL: Duration = Duration::from_secs(1_800);

/// Longest time until the space of expired values is free, on a busy machine.
const FREE_MAX: Duration = Duration::from_secs(120);

/// Writes in flight.
const AT_ONCE: usize = 16;

/// Compiles a library that changes the wall clock of a process.
fn wrong_clock(folder: PathBuf) -> String {
    let (source, library) = (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/cluster/clock.c"), folder.join("clock.so"));
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).args([source, "-ldl"]).status();
    assert!(built.expect("a C compiler, which the build needs too").success());
    library.to_str().expect("a plain path").to_owned()
}

#[expect(clippy::disallowed_methods, reason = "the test measures when values expire")]
fn wall_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

async fn client(fleet: &Fleet, at: usize) -> Client {
    let mut options = ClientConfig::new(fleet.address(at).to_string());
    // Send each request to this node, not to an owner of the key.
    options.routing = false;
    options.connect().await.expect("a ready node accepts connections")
}

fn name(number: usize) -> String {
    format!("session-{number}")
}

/// Writes sessions through all nodes, and returns when the first and the last of them expire.
async fn put_sessions(fleet: &Fleet, count: usize) -> (u64, u64) {
    let clients = [client(fleet, 0).await, client(fleet, 1).await, client(fleet, 2).await];
    let (mut writes, mut ends) = (JoinSet::new(), vec![]);
    for number in 0..count {
        let client = clients[number % 3].clone();
        writes.spawn(async move {
            let (before, value) = (wall_ms(), vec![b'.'; 1_000]);
            let written = client.put(name(number), value).ttl(TTL).await.unwrap();
            let expires_at = written.expires_at.expect("the value expires").0;
            let (earliest, latest) = (before + 6_000, wall_ms() + 10_000);
            assert!((earliest..latest).contains(&expires_at), "n{} is off: {expires_at}, {latest}", number % 3);
            expires_at
        });
        if writes.len() == AT_ONCE {
            ends.push(writes.join_next().await.expect("a write is in flight").unwrap());
        }
    }
    ends.extend(writes.join_all().await);
    (*ends.iter().min().unwrap(), *ends.iter().max().unwrap())
}

/// Sessions that a read through this node shows.
async fn shown(fleet: &Fleet, at: usize, count: usize) -> usize {
    let entries = client(fleet, at).await.get_many((0..count).map(name)).await;
    entries.into_iter().filter(|entry| !entry.as_ref().unwrap().is_absent()).count()
}

#[test]
#[ignore = "slow"]
fn sessions_end_on_all_nodes_at_once_with_one_clock_an_hour_off() {
    let count = usize::try_from(setting("SLOOP_TEST_EXPIRING_KEYS", 600)).unwrap();
    let mut fleet = Fleet::of_three(Kind::Plain, &SETTINGS);
    let library = wrong_clock(fleet.data_dir(2).parent().expect("a folder of its own").to_owned());
    fleet.stop(2);
    // A little more than an hour: the advice rounds down, and a measured offset can be a millisecond short.
    fleet.with_wrapper(2, &["env", &format!("LD_PRELOAD={library}"), "CLOCK_OFF=3700"]);
    fleet.start(2);
    fleet.see(3);
    let advice = || String::from_utf8(fleet.sloop(0, &["cluster", "status"]).stdout).unwrap();
    eventually_within(FREE_MAX, "the wrong clock is named", || advice().contains("The clock of n2 is 1.0 h ahead"));

    fleet.node(0).put("stays", "for ever");
    let runtime = runtime();
    // On a busy machine, the sessions may expire before they are read. This value must be visible however late it is.
    runtime.block_on(async { client(&fleet, 0).await.put("long", "session").ttl(LONG_TTL).await.unwrap() });
    let (first, last) = runtime.block_on(put_sessions(&fleet, count));
    let full = fleet.total("bytes");
    for at in 0..3 {
        let seen = runtime.block_on(shown(&fleet, at, count));
        let is_early = wall_ms() + 1_000 < first;
        assert!(seen == count || !is_early, "seed {}: n{at} shows {seen} of {count} before the first ends", seed());
        assert_eq!(fleet.node(at).values("long"), ["session"], "seed {}: on n{at}", seed());
    }
    fleet.node(0).delete("/kv/long").ok();
    // The cluster times of two nodes may differ by a second, and a reply takes some time.
    eventually("the last session expires", || last + 2_000 < wall_ms());
    for at in 0..3 {
        let seen = runtime.block_on(shown(&fleet, at, count));
        assert_eq!(seen, 0, "seed {}: n{at} shows sessions 2 s after the last has ended", seed());
    }
    eventually_within(FREE_MAX, "all keys but one are gone", || fleet.total("keys") == 3.0);
    eventually_within(FREE_MAX, "the space is free", || fleet.total("bytes") <= full / 4.0);
    fleet.converge(0);
    assert_eq!(fleet.node(2).local_versions("stays").len(), 1);
}
