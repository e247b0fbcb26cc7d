//! A separate network for three nodes: each has a network namespace, and a bridge connects them. Needs root.
//!
//! ```text
//!   n0 eth0 ─┐
//!   n1 eth0 ─┼─ bridge, 198.18.x.254: the address of the tests
//!   n2 eth0 ─┘
//! ```
//! To cut a link in one direction, the sender gets a wrong link-layer address for the receiver. Its packets are lost
//! without an error.

use std::process::{Command, Stdio};

use crate::harness::{NodeBuilder, run_as_root};

/// An unused link-layer address.
const NOBODY: &str = "02:00:00:00:00:fe";

/// The network. Dropping it deletes the network.
pub(super) struct Net {
    mark: String,
    /// The third part of the addresses, 198.18.x.y. This range is for network tests (RFC 2544).
    subnet: u32,
}

impl Net {
    /// Creates a network for three nodes. `number` distinguishes the tests of one run.
    pub(super) fn for_three(number: u32) -> Net {
        let process = std::process::id();
        let net = Net { mark: format!("sl{}{number}", process % 1_000_000), subnet: (process * 8 + number) % 256 };
        net.build();
        net
    }

    fn build(&self) {
        let bridge = self.bridge();
        let here = format!("198.18.{}.254/24", self.subnet);
        run_as_root(&["ip", "link", "add", &bridge, "type", "bridge"]);
        run_as_root(&["ip", "addr", "add", &here, "dev", &bridge]);
        run_as_root(&["ip", "link", "set", &bridge, "up"]);
        (0..3).for_each(|node| self.add(node));
    }

    fn add(&self, node: usize) {
        let (space, bridge, end) = (self.space(node), self.bridge(), self.end(node));
        let address = format!("{}/24", self.address(node));
        run_as_root(&["ip", "netns", "add", &space]);
        run_as_root(&["ip", "link", "add", &end, "type", "veth", "peer", "name", "eth0", "netns", &space]);
        run_as_root(&["ip", "link", "set", &end, "master", &bridge, "up"]);
        run_as_root(&["ip", "-n", &space, "addr", "add", &address, "dev", "eth0"]);
        // With segmentation offload, a veth pair would pass large packets whatever its MTU.
        run_as_root(&["ip", "-n", &space, "link", "set", "eth0", "gso_max_segs", "1", "up"]);
        run_as_root(&["ip", "-n", &space, "link", "set", "lo", "up"]);
    }

    fn bridge(&self) -> String {
        format!("{}b", self.mark)
    }

    fn space(&self, node: usize) -> String {
        format!("{}n{node}", self.mark)
    }

    fn end(&self, node: usize) -> String {
        format!("{}v{node}", self.mark)
    }

    pub(super) fn address(&self, node: usize) -> String {
        format!("198.18.{}.{}", self.subnet, node + 1)
    }

    /// A data directory whose nodes run on this network.
    pub(super) fn builder(&self, node: usize) -> NodeBuilder {
        NodeBuilder::new().with_wrapper(&["ip", "netns", "exec", &self.space(node)])
    }

    /// Drops everything that one node sends to another.
    pub(super) fn cut(&self, from: usize, to: usize) {
        let (space, to) = (self.space(from), self.address(to));
        run_as_root(&[
            "ip",
            "-n",
            &space,
            "neigh",
            "replace",
            &to,
            "lladdr",
            NOBODY,
            "nud",
            "permanent",
            "dev",
            "eth0",
        ]);
    }

    /// Sets the MTU of a node's port on the bridge. The node still assumes 1,500, so larger packets are lost silently.
    pub(super) fn set_mtu(&self, node: usize, mtu: u16) {
        run_as_root(&["ip", "link", "set", &self.end(node), "mtu", &mtu.to_string()]);
    }

    /// Adds (`"add"`) or deletes (`"del"`) rules that drop a node's TCP packets from and to port 7600. UDP passes.
    pub(super) fn block_tcp(&self, node: usize, verb: &str) {
        for port in ["sport", "dport"] {
            run_as_root(&["ip", "-n", &self.space(node), "rule", verb, "ipproto", "tcp", port, "7600", "blackhole"]);
        }
    }

    /// Ends [`Net::cut`].
    pub(super) fn heal(&self, from: usize, to: usize) {
        run_as_root(&["ip", "-n", &self.space(from), "neigh", "del", &self.address(to), "dev", "eth0"]);
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for node in 0..3 {
            // After a failed test, a running node keeps its namespace alive, but loses its link.
            ip(&["link", "del", &self.end(node)]);
            ip(&["netns", "del", &self.space(node)]);
        }
        ip(&["link", "del", &self.bridge()]);
    }
}

fn ip(arguments: &[&str]) {
    // The command fails if the network was not created completely.
    let _ = Command::new("ip").args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).status();
}
