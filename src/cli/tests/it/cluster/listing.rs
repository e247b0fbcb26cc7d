//! Key listings while nodes fail and clients write.

use std::net::SocketAddr;

use sloop_client::Client;

use super::bulk::{delete_all, put_all};
use super::test_cluster::TestCluster;
use crate::machine::runtime;

#[test]
#[ignore = "slow"]
fn listing_is_complete_despite_a_node_failure() {
    let mut cluster = TestCluster::new(5, &[]);
    let addresses = cluster.addresses();
    let keys = (0..3_000).map(|i| format!("live/{i:05}"));
    let deleted = (0..200).map(|i| format!("deleted/{i}"));
    put_all(&addresses, keys.clone().chain(deleted.clone()), 10);
    // A fallback may have acknowledged a write in place of a slow replica.
    cluster.wait_for_convergence(0);
    delete_all(&addresses, deleted);
    cluster.wait_for_convergence(0);

    runtime().block_on(async {
        let client = Client::connect(addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>()).await.unwrap();
        let mut listing = client.list("");
        let mut listed = vec![];
        let mut pages = 0;
        while let Some(page) = listing.next_page().await.unwrap() {
            listed.extend(page.iter().map(|key| String::from_utf8(key.as_bytes().to_vec()).unwrap()));
            pages += 1;
            client.put(format!("new/{pages}"), "1").await.unwrap();
            if pages == 300 {
                cluster.kill(4);
            }
        }
        assert!(pages > 600, "the node was killed in the first half of {pages} pages");
        listed.retain(|key| !key.starts_with("new/"));
        listed.sort();
        assert_eq!(listed, keys.collect::<Vec<_>>());
    });
}
