//! Remembers why connections to other nodes have failed, so that findings can give the cause.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use rustix::io::Errno;
use sloop_wire::message::ServerError;
use sloop_wire::types::{CoreId, NodeId};
use tokio::sync::watch;

use super::handshake::ConnectionError;

const RAISE_OWN_LIMIT: &str =
    "Raise this node's limit on open files (ulimit -n, LimitNOFILE). Its log names the limit.";
const CHECK_CERTIFICATES: &str = "Check that both nodes have valid certificates from the same CA, and correct clocks.";
const READ_PEER_LOG: &str = "Look for the reason in the log of the other node.";

/// Why a link is down, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LinkFailure {
    /// A clause in which "it" is the other node.
    pub cause: String,
    pub advice: &'static str,
}

impl LinkFailure {
    fn of(error: &ConnectionError) -> LinkFailure {
        let known = |cause: &str, advice| LinkFailure { cause: cause.to_owned(), advice };
        let advice = match error {
            ConnectionError::NotAdmitted(_) => {
                return known("this node has too few file descriptors for the links", RAISE_OWN_LIMIT);
            }
            ConnectionError::Rejected(ServerError::TooManyConnections { .. }) => {
                let advice = "Raise the other node's limit on open files (ulimit -n, LimitNOFILE). Its log names the \
                              limit.";
                return known("it has too few file descriptors for the links", advice);
            }
            ConnectionError::Io(error) if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) => {
                "Raise the limit on open files of this node (ulimit -n, LimitNOFILE) or its machine (fs.file-max)."
            }
            ConnectionError::Io(error) if error.kind() == ErrorKind::ConnectionRefused => {
                "Check that its `advertise` address leads to the TCP port of its `listen`, and that the port is open."
            }
            ConnectionError::Io(error) if error.kind() == ErrorKind::InvalidData => CHECK_CERTIFICATES,
            ConnectionError::Io(error)
                if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) =>
            {
                return known("the connection was closed during the handshake", READ_PEER_LOG);
            }
            ConnectionError::Io(_) => "Check the route to its address, and the firewall for the TCP port of `listen`.",
            ConnectionError::Timeout(_) => {
                "Check the firewall for the TCP port of `listen`, and the packet size (MTU) between the nodes."
            }
            ConnectionError::Tls(_)
            | ConnectionError::TlsRequired
            | ConnectionError::Rejected(ServerError::Forbidden { .. }) => CHECK_CERTIFICATES,
            ConnectionError::AuthenticationFailed => "Check that both nodes have the same cluster secret.",
            ConnectionError::Wire(_) | ConnectionError::ClusterMismatch { .. } | ConnectionError::UnexpectedNode(_) => {
                "Check that its `advertise` address leads to it, and not to another process."
            }
            ConnectionError::UnexpectedShard { .. } => "Wait a few seconds: it has restarted with other cores.",
            ConnectionError::Rejected(_) | ConnectionError::Standalone | ConnectionError::Stopping => READ_PEER_LOG,
        };
        LinkFailure { cause: error.to_string(), advice }
    }
}

/// The failure of each link's last connection attempt. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct LinkFailures(watch::Sender<BTreeMap<(NodeId, CoreId), LinkFailure>>);

impl LinkFailures {
    /// Records the result of an attempt to connect the local worker `core` to `node`.
    pub(crate) fn record(&self, node: NodeId, core: CoreId, error: Option<&ConnectionError>) {
        self.0.send_modify(|failures| match error {
            Some(error) => drop(failures.insert((node, core), LinkFailure::of(error))),
            None => drop(failures.remove(&(node, core))),
        });
    }

    /// Returns why a link to `node` is down. If no attempt has failed, the link was lost after its handshake.
    pub(crate) fn get(&self, node: NodeId) -> LinkFailure {
        let failures = self.0.borrow();
        match failures.range((node, CoreId(0))..=(node, CoreId(u16::MAX))).next() {
            Some((_, failure)) => failure.clone(),
            None => LinkFailure {
                cause: "a connection was lost".to_owned(),
                advice: "If this lasts, look for the reason in the logs of both nodes.",
            },
        }
    }
}
