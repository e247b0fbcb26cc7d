//! Listings while nodes fail and clients write.

use std::net::SocketAddr;

use sloop_client::Client;

use super::clients::{self, delete_all, put_all};
use super::test_cluster::{Fleet, Kind};
use crate::settings::seed;

const KEYS: u64 = 3_000;

#[test]
#[ignore = "slow"]
fn a_listing_shows_every_key_once_although_a_node_is_killed() {
    let mut fleet = Fleet::of(5, Kind::Plain, &[]);
    let addresses: Vec<SocketAddr> = (0..5).map(|at| fleet.address(at)).collect();
    let still = |key: u64| format!("still/{key:05}");
    clients::runtime().block_on(async {
        put_all(&addresses, 0..KEYS, still, 10).await;
        put_all(&addresses, 0..200, |key| format!("gone/{key}"), 10).await;
        delete_all(&addresses, 0..200, |key| format!("gone/{key}")).await;

        let client = Client::connect(addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>()).await.unwrap();
        let (mut listing, mut listed, mut pages) = (client.list(""), Vec::new(), 0);
        while let Some(page) = listing.next_page().await.unwrap_or_else(|error| panic!("seed {}: {error}", seed())) {
            listed.extend(page.iter().map(|key| String::from_utf8(key.as_bytes().to_vec()).unwrap()));
            pages += 1;
            client.put(format!("new/{pages}"), "1").await.unwrap();
            if pages == 300 {
                fleet.kill(4);
            }
        }
        assert!(pages > 600, "the node was killed in the middle of {pages} pages");
        listed.retain(|key| !key.starts_with("new/"));
        listed.sort();
        assert_eq!(listed, (0..KEYS).map(still).collect::<Vec<_>>(), "seed {}", seed());
    });
}
