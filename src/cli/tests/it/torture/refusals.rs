//! A node that refuses requests tells its operator why.

use sloop_client::Client;
use sloop_wire::limits::MAX_VALUE_BYTES;

use super::idle_clients::send_and_never_read;
use crate::harness::{NodeBuilder, eventually};
use crate::machine::runtime;

#[test]
fn metric_and_log_name_the_cause_of_a_refusal() {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--memory", "96MiB"]);
    let runtime = runtime();
    let client = runtime.block_on(Client::connect(node.addr.to_string())).unwrap();
    runtime.block_on(async { client.put("large", vec![b'v'; MAX_VALUE_BYTES]).await.unwrap() });

    let mut never_reading = Vec::new();
    eventually("a read is refused", || {
        never_reading.push(runtime.block_on(send_and_never_read(node.addr, 1)));
        node.metrics().sum_where("sloop_refusals_total", r#"cause="response_memory""#) > 0.0
    });
    node.wait_for_log("requests are refused as overloaded (response_memory: ");
}
