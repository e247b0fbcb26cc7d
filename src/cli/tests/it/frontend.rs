//! HTTP requests and handshakes are spread over the front-end threads.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use procfs::process::Process;

use crate::harness::{NodeBuilder, TestNode};
use crate::redis::RedisClient;
use crate::tls::{Certificates, as_strs};
use crate::torture::raw::client_handshake;

const CORES: usize = 3;

/// Number of connections for each port.
const CONNECTIONS: usize = 10 * CORES;

/// Returns how many times each thread has been scheduled, by name. Unlike CPU time, that has a lower bound on any
/// machine.
fn times_scheduled(node: &TestNode) -> BTreeMap<String, u64> {
    let tasks = Process::new(node.pid().cast_signed()).unwrap().tasks().unwrap().flatten();
    // Threads that exit in the meantime are skipped.
    tasks.filter_map(|task| Some((task.stat().ok()?.comm, task.schedstat().ok()?.pcount))).collect()
}

#[test]
fn connections_of_every_port_are_spread_over_the_threads() {
    let certificates = Certificates::new(&["n1,127.0.0.1"]);
    let flags = ["--cores", &CORES.to_string(), "--redis", "127.0.0.1:0", "--partitions", "16"];
    let node = NodeBuilder::new().start_with(&[&flags[..], &as_strs(&certificates.flags("n1"))].concat());
    let http = || assert_eq!(node.get("/kv/missing").status, 404);
    let redis = || assert_eq!(RedisClient::new(certificates.connect(node.redis())).call("PING"), "PONG");
    let binary = || {
        let mut socket = certificates.connect(node.addr);
        socket.write_all(&client_handshake("")).unwrap();
        socket.read_exact(&mut [0]).unwrap();
    };
    let ports: [(&str, &dyn Fn()); 3] = [("HTTP", &http), ("Redis", &redis), ("binary", &binary)];

    for (port, connect) in ports {
        let before = times_scheduled(&node);
        for _ in 0..CONNECTIONS {
            connect();
        }
        let after = times_scheduled(&node);

        for thread in (0..CORES).map(|index| format!("frontend-{index}")) {
            assert!(after.get(&thread) > before.get(&thread), "{thread} has not served the {port} port");
        }
    }
}
