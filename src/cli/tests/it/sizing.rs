//! Runs nodes with default settings on simulated machines, from the smallest to the largest.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Resource, getrlimit};
use sloop_client::Client;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::process::{self, NodeCommand, is_host_variable};
use tempfile::TempDir;

use crate::command::Run;
use crate::harness::{SLOOP, TIMEOUT, TestNode, eventually, strings};
use crate::machine::{self, runtime, temp_dir};
use crate::redis::RedisClient;
use crate::settings::seeded_rng;
use crate::torture::mount::Mount;

const MIB: u64 = 1_024 * 1_024;
const CLIENTS_PER_PORT: usize = 50;
const VALUE_BYTES: u64 = 256 * 1_024;

/// Hundreds of cores take minutes to start on a few real CPUs.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// A library that makes the C library report `CPUS` CPUs.
const FAKE_AFFINITY: &str = "
#include <string.h>
int sched_getaffinity(int pid, size_t size, unsigned char *mask) {
    memset(mask, 0, size);
    for (size_t cpu = 0; cpu < CPUS && cpu / 8 < size; cpu++) mask[cpu / 8] |= 1 << cpu % 8;
    return 0;
}";

#[derive(Clone, Copy, Debug)]
struct Resources {
    cpus: u16,
    memory_mib: u64,
    disk_mib: u64,
    descriptors: u64,
}

/// A simulated machine. Its disk and its limit on file descriptors are real, but its CPUs and memory are only reported.
struct Machine {
    resources: Resources,
    disk: Mount,
    wrapper: Vec<String>,
    _files: TempDir,
}

impl Machine {
    fn new(resources: Resources) -> Machine {
        machine::reserve();
        let files = temp_dir();
        let [source, library, meminfo] =
            ["cpus.c", "cpus.so", "meminfo"].map(|name| files.path().join(name).display().to_string());
        fs::write(&source, FAKE_AFFINITY).unwrap();
        let cpus = format!("-DCPUS={}", resources.cpus);
        Command::new("cc").args(["-shared", "-fPIC", &cpus, "-o", &library, &source]).run().ok();
        fs::write(&meminfo, format!("MemTotal: {} kB\n", resources.memory_mib * 1_024)).unwrap();
        let script = format!(
            "mount --bind '{meminfo}' /proc/meminfo && ulimit -n {} && LD_PRELOAD='{library}' exec \"$@\"",
            resources.descriptors
        );
        let wrapper = strings(&["unshare", "-m", "sh", "-c", &script, "sh"]);
        Machine { resources, disk: Mount::small(resources.disk_mib), wrapper, _files: files }
    }

    fn start(&self) -> TestNode {
        let any = "127.0.0.1:0";
        let data_dir = self.disk.path().join("data");
        let args = strings(&["--listen", any, "--http", any, "--redis", any, "--data-dir", data_dir.to_str().unwrap()]);
        let wrapper = self.wrapper.clone();
        let command = NodeCommand { wrapper, program: SLOOP.into(), args, env_filter: is_host_variable };
        let any = any.parse().unwrap();
        TestNode::spawn(&command, NodeAddrs { listen: any, http: any, redis: None })
            .wait_for_startup_within(START_TIMEOUT)
    }

    /// Returns the line of `sloop config show` for `cores`.
    fn cores_setting(&self) -> String {
        let mut command = process::command(&self.wrapper, SLOOP.as_ref(), is_host_variable);
        let shown = command.args(["config", "show"]).env("SLOOP_DATA_DIR", self.disk.path().join("data")).run().ok();
        shown.lines().find(|line| line.starts_with("cores = ")).unwrap().to_owned()
    }

    /// Asserts that the node serves clients on all ports, and stores a quarter of its disk or 1 GiB.
    fn assert_usable(&self, node: &TestNode) {
        serve_clients(node);
        let wanted = (self.resources.disk_mib / 4).min(1_024) * MIB;
        assert_eq!(store(node, wanted), wanted, "{:?}", self.resources);
        assert!(node.peak_rss() < self.resources.memory_mib * MIB, "{:?}", self.resources);
    }
}

/// Connects clients to all three ports, and sends requests through each while all are connected.
fn serve_clients(node: &TestNode) {
    let runtime = runtime();
    let mut clients = vec![];
    for _ in 0..CLIENTS_PER_PORT {
        let binary = runtime.block_on(Client::connect(node.addr.to_string())).unwrap();
        let http = TcpStream::connect(node.http).unwrap();
        http.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut client = (binary, RedisClient::connect(node.redis()), BufReader::new(http));
        assert!(head(&mut client.2, "/kv/missing").starts_with("HTTP/1.1 404"));
        clients.push(client);
    }
    for (i, (binary, redis, http)) in clients.iter_mut().enumerate() {
        runtime.block_on(binary.put(format!("client{i}"), "value").into_future()).unwrap();
        assert_eq!(redis.call(&format!("SET client{i} value")), "OK");
        assert!(head(http, &format!("/kv/client{i}")).starts_with("HTTP/1.1 200"));
    }
}

/// Sends a HEAD request on an open connection, and returns the response.
fn head(connection: &mut BufReader<TcpStream>, path: &str) -> String {
    connection.get_mut().write_all(format!("HEAD {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        assert!(connection.read_line(&mut response).unwrap() > 0, "the node has closed the connection");
    }
    response
}

/// Puts incompressible values until there are `bytes` of them or the disk is full. Returns how many bytes it has put.
fn store(node: &TestNode, bytes: u64) -> u64 {
    let mut rng = seeded_rng();
    let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let raw = [("Content-Type", "application/octet-stream")];
    let mut stored = 0;
    while stored < bytes {
        let mut status = 0;
        // While the disk is slow, some writes are rejected as overloaded.
        eventually("the node admits a write", || {
            status = node.request("PUT", &format!("/kv/{stored}"), &raw, &value).status;
            status != 503
        });
        if status == 507 {
            break;
        }
        assert_eq!(status, 200);
        stored += VALUE_BYTES;
    }
    stored
}

#[test]
#[ignore = "needs root"]
fn large_host_with_small_disk_is_usable_and_restarts_when_full() {
    let machine = Machine::new(Resources { cpus: 256, memory_mib: 256 << 10, disk_mib: 512, descriptors: 1_024 });
    let node = machine.start();
    machine.assert_usable(&node);
    let setting = machine.cores_setting();
    assert!(setting.contains("decided by the disk size"), "{setting}");
    assert!(node.kill().stderr.contains("decided by the disk size"));

    machine.disk.fill();
    assert_eq!(machine.cores_setting(), setting);
    assert_eq!(machine.start().values("client0"), ["value"]);
}

#[test]
#[ignore = "needs root"]
fn large_host_with_few_descriptors_keeps_its_cores_on_a_full_disk() {
    let machine = Machine::new(Resources { cpus: 256, memory_mib: 256 << 10, disk_mib: 2_048, descriptors: 1_024 });
    let node = machine.start();
    serve_clients(&node);
    let setting = machine.cores_setting();
    assert!(setting.starts_with("cores = 3 ") && setting.contains("1024 open files"), "{setting}");
    node.kill();

    let free = statvfs(machine.disk.path()).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
    let filler = fs::File::create(machine.disk.path().join("filler")).unwrap();
    fallocate(&filler, FallocateFlags::empty(), 0, free - MIB).unwrap();
    assert!(machine.cores_setting().starts_with("cores = 3 "));
    assert_eq!(machine.start().values("client0"), ["value"]);
}

/// Tests the extremes of CPUs, memory and file descriptors on a disk of this size.
fn assert_usable_at_corners(disk_mib: u64) {
    // Even root may be unable to raise the hard limit.
    let most_descriptors = getrlimit(Resource::Nofile).maximum.unwrap().min(65_536);
    for cpus in [256, 1] {
        for memory_mib in [256 << 10, 256] {
            for descriptors in [most_descriptors, 1_024] {
                let machine = Machine::new(Resources { cpus, memory_mib, disk_mib, descriptors });
                println!("{:?}: {}", machine.resources, machine.cores_setting());
                machine.assert_usable(&machine.start());
            }
        }
    }
}

#[test]
#[ignore = "stress"]
fn every_corner_is_usable_on_a_small_disk() {
    assert_usable_at_corners(512);
}

#[test]
#[ignore = "stress"]
fn every_corner_is_usable_on_a_large_disk() {
    // This is enough for 256 cores. The image is sparse.
    assert_usable_at_corners(80 << 10);
}
