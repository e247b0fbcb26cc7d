//! Nodes that know each other by host name, while name servers do not respond. Needs root.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use sloop_cluster::addrs::NodeAddrs;
use tempfile::TempDir;

use super::{agree, flags, now, secret, together};
use crate::harness::{NodeBuilder, SLOOP, TestNode, eventually};
use crate::machine::require_root;
use crate::timing::Timing;

const NAMES: [&str; 3] = ["n0", "n1", "n2"];

/// Longest time of a restart. One that waits for a name server takes more than 10 s.
const RESTART_MAX: Duration = Duration::from_secs(8);

/// The name resolution of three nodes: a hosts file, and a name server that never responds.
struct Hosts {
    folder: TempDir,
    _silent_server: UdpSocket,
}

impl Hosts {
    fn new() -> Hosts {
        require_root();
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder for the files");
        let server = SocketAddr::new(NodeAddrs::find().unwrap().node().ip(), 53);
        fs::write(folder.path().join("resolv.conf"), format!("nameserver {}\n", server.ip())).unwrap();
        let hosts = Hosts { folder, _silent_server: UdpSocket::bind(server).unwrap() };
        hosts.forget();
        hosts
    }

    fn wrapper(&self) -> [&str; 6] {
        let mount = "mount --bind \"$0/hosts\" /etc/hosts && mount --bind \"$0/resolv.conf\" /etc/resolv.conf && \
                     exec \"$@\"";
        let folder = self.folder.path().to_str().expect("a UTF-8 path");
        ["unshare", "--mount", "sh", "-c", mount, folder]
    }

    fn builders(&self) -> [NodeBuilder; 3] {
        NAMES.map(|_| NodeBuilder::new().with_wrapper(&self.wrapper()))
    }

    /// Writes the addresses of the nodes to the hosts file.
    fn write(&self, places: &[NodeAddrs; 3]) {
        let line = |(name, place): (&str, &NodeAddrs)| format!("{} {name}.sloop\n", place.node().ip());
        let lines: String = NAMES.into_iter().zip(places).map(line).collect();
        // The file is mounted, so it must not be replaced by a new file.
        fs::write(self.file(), lines).unwrap();
    }

    /// Empties the hosts file.
    fn forget(&self) {
        fs::write(self.file(), "").unwrap();
    }

    fn file(&self) -> std::path::PathBuf {
        Path::join(self.folder.path(), "hosts")
    }
}

fn start(builder: &NodeBuilder, name: &str, place: NodeAddrs) -> TestNode {
    let join = NAMES.map(|name| format!("{name}.sloop:7600")).join(",");
    let (listen, http, own) = (place.node().to_string(), place.http().to_string(), format!("{name}.sloop:7600"));
    let secret = secret();
    let mut flags = flags(name, &listen, &join, &secret);
    flags.extend(["--http", &http, "--advertise", &own]);
    builder.start_with(&flags)
}

fn places() -> [NodeAddrs; 3] {
    NAMES.map(|_| NodeAddrs::find().unwrap())
}

#[test]
#[ignore = "needs root"]
fn nodes_restart_without_dns_and_find_each_other_once_it_has_their_new_addresses() {
    restart_without_dns(Timing::Unchecked);
}

#[test]
#[ignore = "needs root"]
fn commands_get_past_a_paused_node_behind_a_name_with_several_addresses() {
    let hosts = Hosts::new();
    let builders = [(); 2].map(|()| NodeBuilder::new());
    let places = [(); 2].map(|()| NodeAddrs::find().unwrap());
    fs::write(hosts.file(), places.map(|place| format!("{} all.sloop\n", place.node().ip())).concat()).unwrap();
    let nodes = [0, 1].map(|i| {
        let (listen, http) = (places[i].node().to_string(), places[i].http().to_string());
        builders[i].start_with(&["--cores", "1", "--listen", &listen, "--http", &http, "--token", "secret"])
    });
    // The resolver chooses the order of the addresses, so each node is paused in turn.
    for node in &nodes {
        node.signal(Signal::STOP);
        for arguments in ["put k v --addr all.sloop:7600", "cluster status --http all.sloop:7601"] {
            let [program, wrapper @ ..] = hosts.wrapper();
            let mut command = Command::new(program);
            command.args(wrapper).arg(SLOOP).args(arguments.split(' ')).env("SLOOP_TOKEN", "secret");
            let output = command.output().unwrap();
            assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        }
        node.signal(Signal::CONT);
    }
}

#[test]
#[ignore = "timing"]
fn a_restart_does_not_wait_for_dns() {
    restart_without_dns(Timing::Checked);
}

fn restart_without_dns(timing: Timing) {
    let hosts = Hosts::new();
    let (builders, old) = (hosts.builders(), places());
    hosts.write(&old);
    let [first, second, third] = together(|at| start(&builders[at], NAMES[at], old[at]));
    eventually("all agree", || agree(&[&first, &second, &third], 3.0));

    hosts.forget();
    let begun = now();
    assert_eq!(first.terminate().status.code(), Some(0));
    let first = start(&builders[0], NAMES[0], old[0]);
    timing.assert_below("a restart", begun.elapsed(), RESTART_MAX);
    eventually("all agree again", || agree(&[&first, &second, &third], 3.0));

    for node in [first, second, third] {
        assert_eq!(node.terminate().status.code(), Some(0));
    }
    let new = places();
    let nodes = together(|at| start(&builders[at], NAMES[at], new[at]));
    assert!(!agree(&nodes.each_ref(), 3.0), "the nodes do not know the new addresses yet");
    hosts.write(&new);
    eventually("all agree at their new addresses", || agree(&nodes.each_ref(), 3.0));
}
