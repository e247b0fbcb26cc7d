//! Nodes that know each other by host name, while the name server does not respond. Needs root.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::process::{command, is_host_variable};
use sloop_loadgen::now;
use tempfile::TempDir;

use super::test_cluster::TestCluster;
use crate::command::{Finished, Run};
use crate::harness::{SLOOP, eventually, strings};
use crate::machine::{private_address, require_root, temp_dir};
use crate::timing::Timing;

/// Maximum duration of a restart. A restart that waited for the name server would take more than 10 s.
const MAX_RESTART_TIME: Duration = Duration::from_secs(8);

/// Private name resolution: a hosts file, and a name server that never responds.
struct Resolver {
    dir: TempDir,
    _name_server: UdpSocket,
}

impl Resolver {
    fn new() -> Resolver {
        require_root();
        let ip = private_address().ip();
        let resolver = Resolver { dir: temp_dir(), _name_server: UdpSocket::bind((ip, 53)).unwrap() };
        fs::write(resolver.dir.path().join("resolv.conf"), format!("nameserver {ip}\n")).unwrap();
        resolver
    }

    /// Returns a wrapper for commands that use this name resolution.
    fn wrapper(&self) -> Vec<String> {
        let script = "mount --bind \"$0/hosts\" /etc/hosts && mount --bind \"$0/resolv.conf\" /etc/resolv.conf && \
                      exec \"$@\"";
        strings(&["unshare", "--mount", "sh", "-c", script, self.dir.path().to_str().unwrap()])
    }

    /// Overwrites the hosts file in place, because it is bind-mounted.
    fn set_hosts(&self, hosts: &str) {
        fs::write(self.dir.path().join("hosts"), hosts).unwrap();
    }

    /// Makes `n0.sloop` and so on resolve to the current addresses of the nodes.
    fn publish(&self, cluster: &TestCluster) {
        let lines = cluster.local.nodes.iter().map(|node| format!("{} {}.sloop\n", node.addrs.listen.ip(), node.name));
        self.set_hosts(&lines.collect::<String>());
    }
}

#[test]
#[ignore = "needs root"]
fn commands_fail_over_between_resolved_addresses() {
    let resolver = Resolver::new();
    let mut clusters = [(); 2].map(|()| TestCluster::empty(&["--token", "secret"]));
    for cluster in &mut clusters {
        cluster.add();
    }
    let nodes = clusters.each_ref().map(|cluster| cluster.node(0));
    resolver.set_hosts(&nodes.map(|node| format!("{} all.sloop\n", node.addr.ip())).concat());
    // The resolver chooses the order of the addresses, so each node is paused in turn.
    for node in nodes {
        node.signal(Signal::STOP);
        for args in ["put k v --addr all.sloop:7600", "cluster status --http all.sloop:7601"] {
            let mut command = command(&resolver.wrapper(), Path::new(SLOOP), is_host_variable);
            command.args(args.split(' ')).env("SLOOP_TOKEN", "secret").run().ok();
        }
        node.signal(Signal::CONT);
    }
}

#[test]
#[ignore = "needs root"]
fn commands_do_not_wait_for_the_name_server() {
    let resolver = Resolver::new();
    resolver.set_hosts("");
    let commands = [
        "get k --addr n1.test:7600 --deadline 100ms",
        "put k v --addr n1.test:7600,n2.test:7600 --deadline 100ms",
        "cluster status --http n1.test:7601",
        "wait --for ready --timeout 1s --http n1.test:7601",
        "bench --addr n1.test:7600",
    ];
    let children = commands.map(|args| {
        let mut command = command(&resolver.wrapper(), Path::new(SLOOP), is_host_variable);
        // A lookup then takes longer than the test waits.
        command.env("RES_OPTIONS", "timeout:30 attempts:5");
        command.args(args.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    for mut child in children {
        eventually("the command exits", || child.try_wait().unwrap().is_some());
        let error = Finished::wait(child).error();
        assert!(error.contains("could not be resolved: no response from the name server"), "{error}");
        assert!(!error.contains("sloop dev"), "{error}");
    }
}

#[test]
#[ignore = "needs root"]
fn nodes_survive_dns_outage_and_address_change() {
    restart_without_dns(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn restart_does_not_wait_for_dns() {
    restart_without_dns(Timing::Checked);
}

fn restart_without_dns(timing: Timing) {
    let resolver = Resolver::new();
    let mut cluster = TestCluster::empty(&[]);
    let hosts = ["n0.sloop:7600", "n1.sloop:7600", "n2.sloop:7600"];
    cluster.local.config.seeds = Some(strings(&hosts));
    for host in hosts {
        let node = cluster.add_stopped();
        node.wrapper = resolver.wrapper();
        node.flags = strings(&["--advertise", host]);
    }
    resolver.publish(&cluster);
    cluster.start_all();
    cluster.wait_until_stable();

    resolver.set_hosts("");
    let started = now();
    cluster.stop(0);
    cluster.start(0);
    timing.assert_below("a restart", started.elapsed(), MAX_RESTART_TIME);
    cluster.wait_until_stable();

    for index in 0..3 {
        cluster.stop(index);
        cluster.local.nodes[index].addrs = NodeAddrs::allocate().unwrap();
    }
    cluster.start_all();
    assert!(!cluster.is_stable(), "the nodes do not know the new addresses yet");
    resolver.publish(&cluster);
    cluster.wait_until_stable();
}
