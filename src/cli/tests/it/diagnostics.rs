//! What a node reports about its clients, and the settings that an operator changes while it runs.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;
use sloop_wire::ring::Ring;
use sloop_wire::types::Key;

use crate::harness::{NodeBuilder, eventually};

#[test]
fn slow_requests_name_their_client_after_a_reload() {
    let builder = NodeBuilder::new();
    let [config, delay] = ["toml", "delay"].map(|name| builder.data_dir().with_extension(name));
    fs::write(&config, "slow_request_threshold = 'never'").unwrap();
    fs::write(&delay, "30").unwrap();
    let files = ["--config", config.to_str().unwrap(), "--disk-delay", delay.to_str().unwrap()];
    let node = builder
        .start_with(&[&files[..], &["--redis", "127.0.0.1:0", "--token", "secret", "--partitions", "64"]].concat());
    let ring = Ring::new(64);
    let metrics = || {
        let reply = node.request("GET", "/metrics", &[("Authorization", "Bearer secret")], b"");
        String::from_utf8(reply.body).unwrap()
    };
    node.run(&["put", "unlogged-key", "v", "--token", "secret"]).ok();

    fs::write(&config, "slow_request_threshold = '20ms'\nbackground_rate = '1MiB'").unwrap();
    node.signal(Signal::HUP);
    eventually("all cores have the new rate", || {
        let text = metrics();
        let gauges = text.lines().filter(|line| line.starts_with("sloop_background_rate_bytes"));
        gauges.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>() <= 1 << 20
    });

    for key in ["session:SECRET", "=session:SECRET"] {
        node.run(&["put", key, "v", "--token", "secret"]).ok();
        node.request("DELETE", &format!("/kv/{key}"), &[("Authorization", "Bearer secret")], b"").ok();
        for (kind, protocol) in [("put", "binary"), ("delete", "http")] {
            let (partition, bytes) = (ring.partition(&Key::new(key).unwrap()).0, key.len());
            let key = format!("partition={partition} key_bytes={bytes}");
            node.wait_for_log(&format!(r#"kind="{kind}" {key} protocol="{protocol}" token="default" from=127."#));
        }
    }
    let mut redis = TcpStream::connect(node.redis()).unwrap();
    redis.write_all(b"*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n").unwrap();
    let mut replies = [0; 10];
    redis.read_exact(&mut replies).unwrap();
    assert_eq!(&replies, b"+OK\r\n+OK\r\n");
    let from = redis.local_addr().unwrap();
    node.wait_for_log(&format!(r#"key_bytes=6 protocol="redis" token="default" from={from} latency_ms="#));
    assert!(metrics().contains("sloop_token_requests_total{token=\"default\"} "));
    let connections = node.run(&["cluster", "connections", "--token", "secret"]).ok();
    assert!(connections.contains(&format!("{from}  redis     default  0")), "{connections}");
    let log = node.kill().stderr;
    assert!(!log.contains("key_bytes=12") && !log.contains("SECRET") && !log.contains("Restart the node"), "{log}");
}
