//! TLS for clients, commands and nodes.

mod clients;
mod nodes;
mod openssl;
mod reload;

use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::harness::TestNode;

/// A folder with a CA and certificates.
pub(crate) struct Certificates {
    dir: TempDir,
}

impl Certificates {
    /// Creates a CA and certificates for these nodes with `sloop tls init`.
    pub(crate) fn new(nodes: &[&str]) -> Certificates {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let certificates = Certificates { dir };
        certificates.add(nodes);
        certificates
    }

    /// Creates certificates for more nodes, or new ones for the same nodes.
    fn add(&self, nodes: &[&str]) {
        done(&sloop(&[&["tls", "init", self.dir.path().to_str().unwrap()], nodes].concat()));
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    /// The flags of a node with a certificate.
    pub(crate) fn flags(&self, node: &str) -> Vec<String> {
        let files = [("--tls-cert", format!("{node}.pem")), ("--tls-key", format!("{node}-key.pem"))];
        files.into_iter().flat_map(|(flag, file)| [flag.to_owned(), self.file(&file)]).collect()
    }

    /// The flags of a node that also checks the certificates of other nodes.
    fn flags_with_ca(&self, node: &str) -> Vec<String> {
        [self.flags(node), vec!["--tls-ca".to_owned(), self.file("ca.pem")]].concat()
    }

    /// Runs a command that uses the binary protocol over TLS.
    fn run(&self, binary: SocketAddr, arguments: &[&str]) -> Output {
        let (address, ca) = (binary.to_string(), self.file("ca.pem"));
        sloop(&[arguments, &["--addr", &address, "--tls-ca", &ca]].concat())
    }

    /// Runs a command that uses the HTTP API over TLS.
    fn run_http(&self, node: &TestNode, arguments: &[&str]) -> Output {
        let (address, ca) = (format!("https://{}", node.http), self.file("ca.pem"));
        sloop(&[arguments, &["--http", &address, "--tls-ca", &ca]].concat())
    }
}

fn sloop(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    command.args(arguments).env_remove("SLOOP_TOKEN").env_remove("SLOOP_TLS_CA").stdin(Stdio::null());
    command.output().expect("the binary starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The output of a command, which must succeed.
fn done(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    text(&output.stdout)
}

/// The error message of a command, which must fail.
fn refused(output: &Output) -> String {
    assert_ne!(output.status.code(), Some(0), "{}", text(&output.stdout));
    text(&output.stderr)
}

pub(crate) fn words(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}
