//! TLS for clients, commands and nodes.

mod clients;
mod nodes;
mod openssl;
mod reload;

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::command::{Finished, Run, sloop};
use crate::harness::{TIMEOUT, TestNode};
use crate::machine::temp_dir;

/// A directory with a CA and node certificates.
pub(crate) struct Certificates {
    dir: TempDir,
}

impl Certificates {
    /// Creates a CA and certificates for these nodes with `sloop tls init`.
    pub(crate) fn new(nodes: &[&str]) -> Certificates {
        let certificates = Certificates { dir: temp_dir() };
        certificates.add(nodes);
        certificates
    }

    /// Issues certificates for more nodes, or renews those of existing ones.
    fn add(&self, nodes: &[&str]) {
        sloop(&["tls", "init", &self.file("")]).args(nodes).run().ok();
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    /// Returns the flags that give a node its certificate.
    pub(crate) fn flags(&self, node: &str) -> Vec<String> {
        let files = [("--tls-cert", format!("{node}.pem")), ("--tls-key", format!("{node}-key.pem"))];
        files.into_iter().flat_map(|(flag, file)| [flag.to_owned(), self.file(&file)]).collect()
    }

    /// Returns the flags for a node that also verifies the certificates of its peers.
    fn flags_with_ca(&self, node: &str) -> Vec<String> {
        [self.flags(node), vec!["--tls-ca".to_owned(), self.file("ca.pem")]].concat()
    }

    /// Opens a TLS connection that trusts the CA. The first read or write runs the handshake.
    pub(crate) fn connect(&self, address: SocketAddr) -> StreamOwned<ClientConnection, TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.file("ca.pem")).unwrap()).unwrap();
        #[expect(deprecated, reason = "there is only one provider")]
        let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        StreamOwned::new(ClientConnection::new(Arc::new(config), address.ip().into()).unwrap(), socket)
    }

    /// Returns a command that uses the binary protocol over TLS.
    fn command(&self, address: SocketAddr, arguments: &[&str]) -> Command {
        let mut command = sloop(arguments);
        command.args(["--addr", &address.to_string(), "--tls-ca", &self.file("ca.pem")]);
        command
    }

    fn run(&self, address: SocketAddr, arguments: &[&str]) -> Finished {
        self.command(address, arguments).run()
    }

    /// Runs a command that uses the HTTP API over TLS.
    fn run_http(&self, node: &TestNode, arguments: &[&str]) -> Finished {
        sloop(arguments).args(["--http", &format!("https://{}", node.http), "--tls-ca", &self.file("ca.pem")]).run()
    }
}

pub(crate) fn as_strs(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}
