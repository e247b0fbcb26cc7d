//! A network for faults that only the kernel can inject. Each node has a network namespace. Needs root.
//!
//! ```text
//!   n0 eth0 ─┐
//!   n1 eth0 ─┼─ bridge, 198.18.x.254: the address of the tests
//!   n2 eth0 ─┘
//! ```

use std::net::{IpAddr, Ipv4Addr};
use std::process::{Command, Stdio};

use crate::harness::run_as_root;

/// Three network namespaces and a bridge. Dropping it deletes them.
pub(super) struct Namespaces {
    /// The prefix of all interface and namespace names.
    prefix: String,
    /// The x in 198.18.x.y. This range is reserved for network tests (RFC 2544).
    subnet: u8,
}

impl Namespaces {
    /// Creates the network. `id` distinguishes the tests of one process.
    pub(super) fn new(id: u32) -> Namespaces {
        let pid = std::process::id();
        let network = Namespaces { prefix: format!("sl{}{id}", pid % 1_000_000), subnet: (pid * 8 + id) as u8 };
        let prefix = &network.prefix;
        ip(&format!("link add {prefix}b type bridge"));
        ip(&format!("addr add 198.18.{}.254/24 dev {prefix}b", network.subnet));
        ip(&format!("link set {prefix}b up"));
        for node in 0..3 {
            let namespace = network.namespace(node);
            ip(&format!("netns add {namespace}"));
            ip(&format!("link add {prefix}v{node} type veth peer name eth0 netns {namespace}"));
            ip(&format!("link set {prefix}v{node} master {prefix}b up"));
            ip(&format!("-n {namespace} addr add {}/24 dev eth0", network.address(node)));
            // With segmentation offload, a veth pair would pass large packets regardless of its MTU.
            ip(&format!("-n {namespace} link set eth0 gso_max_segs 1 up"));
            ip(&format!("-n {namespace} link set lo up"));
        }
        network
    }

    pub(super) fn namespace(&self, node: u8) -> String {
        format!("{}n{node}", self.prefix)
    }

    pub(super) fn address(&self, node: u8) -> IpAddr {
        Ipv4Addr::new(198, 18, self.subnet, node + 1).into()
    }

    /// Sets the MTU of a node's port on the bridge. The node still assumes 1,500, so larger packets are silently lost.
    pub(super) fn set_mtu(&self, node: u8, mtu: u16) {
        ip(&format!("link set {}v{node} mtu {mtu}", self.prefix));
    }

    /// Adds or deletes rules that drop a node's TCP packets from and to port 7600. UDP is not affected.
    pub(super) fn set_tcp_blocked(&self, node: u8, is_blocked: bool) {
        let verb = if is_blocked { "add" } else { "del" };
        for port in ["sport", "dport"] {
            ip(&format!("-n {} rule {verb} ipproto tcp {port} 7600 blackhole", self.namespace(node)));
        }
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for node in 0..3 {
            // After a failed test, a running node keeps its namespace alive, but loses its link.
            delete("link", &format!("{}v{node}", self.prefix));
            delete("netns", &self.namespace(node));
        }
        delete("link", &format!("{}b", self.prefix));
    }
}

fn ip(args: &str) {
    run_as_root(&["ip"].into_iter().chain(args.split(' ')).collect::<Vec<_>>());
}

fn delete(kind: &str, name: &str) {
    // This fails if the network was not created completely.
    let _ = Command::new("ip").args([kind, "del", name]).stdout(Stdio::null()).stderr(Stdio::null()).status();
}
