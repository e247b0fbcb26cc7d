//! Redis clients of different nodes that race for the same keys.

use std::thread;

use super::test_cluster::TestCluster;
use crate::redis::RedisClient;

const CLIENTS: usize = 6;

/// Lets each client try to take each name, and increment one counter after each attempt.
fn race(names: usize) {
    let cluster = TestCluster::new(3, &["--redis", "127.0.0.1:0"]);
    let connect = |index: usize| RedisClient::connect(cluster.node(index % 3).redis());
    let run = |index: usize, mut client: RedisClient| {
        let attempt = |name| client.pipeline([format!("SET name{name} {index} NX"), "INCR counter".to_owned()]);
        (0..names).map(attempt).collect::<Vec<_>>()
    };
    let replies = thread::scope(|scope| {
        let clients: [RedisClient; CLIENTS] = std::array::from_fn(connect);
        let racers: Vec<_> =
            (0..).zip(clients).map(|(index, client)| scope.spawn(move || run(index, client))).collect();
        racers.into_iter().map(|racer| racer.join().unwrap()).collect::<Vec<_>>()
    });

    let winners = connect(0).pipeline((0..names).map(|name| format!("GET name{name}")));
    let mut sums = vec![];
    for (index, attempts) in replies.iter().enumerate() {
        for (name, attempt) in attempts.iter().enumerate() {
            let expected = if winners[name] == index.to_string() { "OK" } else { "nil" };
            assert_eq!(attempt[0], expected, "client {index} for name {name} of client {}", winners[name]);
            sums.push(attempt[1][1..].parse::<usize>().unwrap_or_else(|_| panic!("INCR failed: {}", attempt[1])));
        }
    }
    assert!(!winners.contains(&"nil".to_owned()));
    sums.sort_unstable();
    assert!(sums.iter().copied().eq(1..=CLIENTS * names), "{sums:?}");
}

#[test]
fn races_have_one_winner_and_exact_sum() {
    race(50);
}

#[test]
#[ignore = "slow"]
fn long_races_have_one_winner_and_exact_sum() {
    race(2_000);
}

#[test]
fn token_is_redeemed_once() {
    const TOKENS: usize = 50;
    let cluster = TestCluster::new(3, &["--redis", "127.0.0.1:0"]);
    let mut clients = [0, 1, 2].map(|index| RedisClient::connect(cluster.node(index).redis()));
    for token in 0..TOKENS {
        assert_eq!(clients[0].call(&format!("SET {token} valid")), "OK");
        for client in &mut clients {
            client.pipeline(["MULTI", &format!("GET {token}"), &format!("DEL {token}")]);
        }
        let mut replies = thread::scope(|scope| {
            clients.each_mut().map(|client| scope.spawn(|| client.call("EXEC"))).map(|racer| racer.join().unwrap())
        });
        replies.sort();
        assert_eq!(replies, ["[nil :0]", "[nil :0]", "[valid :1]"]);
    }
}
