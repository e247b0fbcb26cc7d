//! How soon the other nodes detect a paused node, and how soon requests succeed after a node was killed.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use sloop_client::Client;
use tokio::runtime::Builder;

use super::{agree, now, start, three};
use crate::harness::{NodeBuilder, TestNode, eventually, scrape};
use crate::settings::setting;
use crate::timing::Timing;

/// Twice the documented time, for busy machines.
const DOWN_MAX: Duration = Duration::from_secs(4);

/// Longest time of a request after a node was killed: ten times the documented time.
const WAIT_MAX: Duration = Duration::from_secs(1);

fn rounds() -> u64 {
    setting("SLOOP_TEST_CLUSTER_ROUNDS", 2)
}

fn knows_one_down(node: &TestNode) -> bool {
    let metrics = scrape(node.http).expect("the node answers");
    metrics.sum_where("sloop_members", "liveness=\"down\"") == 1.0
}

#[test]
fn a_silent_node_is_known_to_be_down() {
    pause_nodes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_silent_node_is_known_to_be_down_within_two_seconds() {
    pause_nodes(Timing::Checked);
}

fn pause_nodes(timing: Timing) {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let nodes = three(&builders);
    let mut took = vec![];
    for round in 0..rounds() {
        let victim = usize::try_from(round % 3).unwrap();
        let others: Vec<&TestNode> = (0..3).filter(|node| *node != victim).map(|node| &nodes[node]).collect();
        nodes[victim].signal(Signal::STOP);
        let begun = now();
        let mut known: [Option<Duration>; 2] = [None; 2];
        eventually("the others know", || {
            for (known, node) in known.iter_mut().zip(&others) {
                *known = known.or_else(|| knows_one_down(node).then(|| begun.elapsed()));
            }
            known.iter().all(Option::is_some)
        });
        nodes[victim].signal(Signal::CONT);
        took.extend(known.into_iter().flatten());
        eventually("all agree again", || agree(&nodes.each_ref(), 3.0));
    }
    took.sort_unstable();
    let (least, median, most) = (took[0], took[took.len() / 2], took[took.len() - 1]);
    println!("a silent node is known to be down after {least:.2?} to {most:.2?}, median {median:.2?}, {}", took.len());
    timing.assert_below("failure detection", most, DOWN_MAX);
}

#[test]
fn requests_succeed_after_a_node_is_killed() {
    kill_between_requests(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn requests_succeed_at_once_after_a_node_is_killed() {
    kill_between_requests(Timing::Checked);
}

fn kill_between_requests(timing: Timing) {
    let builders = [NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()];
    let [first, mut victim, third] = three(&builders);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let client = |node: &TestNode| runtime.block_on(Client::connect(node.addr.to_string())).unwrap();
    let clients = [client(&first), client(&third)];
    for round in 0..rounds() {
        let address = victim.addr.to_string();
        let warm = runtime.block_on(calls(&clients, &format!("warm-{round}"), Duration::from_millis(500)));
        victim.kill();
        let (count, most) = runtime.block_on(calls(&clients, &format!("cold-{round}"), Duration::from_secs(1)));
        println!("the slowest of {count} calls after a kill: {most:.1?}; before it, of {}: {:.1?}", warm.0, warm.1);
        timing.assert_below("a request after a kill", most, WAIT_MAX);
        victim = start(&builders[1], "n1", &address, "");
        eventually("all agree again", || agree(&[&first, &victim, &third], 3.0));
    }
}

/// Writes and reads keys one after the other, through both nodes in turn. Returns the number of requests, which must
/// all succeed, and the time of the slowest one.
async fn calls(clients: &[Client; 2], prefix: &str, time: Duration) -> (usize, Duration) {
    let (begun, mut took) = (now(), vec![]);
    let mut time_of = |sent: Instant| took.push(sent.elapsed());
    for number in 0.. {
        if number >= clients.len() && begun.elapsed() > time {
            break;
        }
        let (client, key) = (&clients[number % 2], format!("{prefix}-{number}"));
        let sent = now();
        client.put(&key, "value").await.expect("two nodes suffice");
        time_of(sent);
        let sent = now();
        let entry = client.get(&key).await.expect("two nodes suffice");
        time_of(sent);
        assert_eq!(entry.siblings().len(), 1, "{key}");
    }
    (took.len(), took.into_iter().max().unwrap())
}
