//! Tests that a running node reloads its certificate.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConnection, StreamOwned};

use super::{Certificates, as_strs};
use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, eventually};

/// A persistent HTTPS connection.
struct Connection(StreamOwned<ClientConnection, TcpStream>);

impl Connection {
    fn open(address: SocketAddr, certificates: &Certificates) -> Connection {
        let mut connection = Connection(certificates.connect(address));
        connection.request();
        connection
    }

    /// Sends a HEAD request and reads the response.
    fn request(&mut self) {
        self.0.write_all(b"HEAD /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut response = vec![];
        while !response.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            self.0.read_exact(&mut byte).expect("the connection is open");
            response.extend(byte);
        }
        assert!(response.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&response));
    }

    /// Returns the certificate that the node presented on this connection.
    fn certificate(&self) -> CertificateDer<'static> {
        self.0.conn.peer_certificates().unwrap()[0].clone().into_owned()
    }
}

fn certificate(certificates: &Certificates, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(certificates.file(&format!("{name}.pem"))).unwrap()
}

#[test]
fn certificate_renewal_keeps_connections_open() {
    let certificates = Certificates::new(&["n1"]);
    let node = NodeBuilder::new().start_with(&as_strs(&certificates.flags("n1")));
    let before = certificate(&certificates, "n1");
    let mut old = Connection::open(node.http, &certificates);
    assert_eq!(old.certificate(), before);

    certificates.add(&["n1"]);
    let renewed = certificate(&certificates, "n1");
    assert_ne!(renewed, before);
    eventually("new connections get the renewed certificate", || {
        Connection::open(node.http, &certificates).certificate() == renewed
    });
    old.request();
    assert_eq!(old.certificate(), before);
    let status = certificates.run_http(&node, &["cluster", "status"]).ok();
    assert!(status.contains("CERTIFICATE EXPIRES") && status.contains("in 36"), "{status}");
}

/// Kubernetes mounts each file as a symlink into `..data`, and swaps that link. Other tools replace one file at a time.
#[test]
fn reload_follows_symlinks_and_waits_for_key() {
    let certificates = Certificates::new(&["n1", "n2"]);
    let file = |name: &str| certificates.file(name);
    let publish = |version: &str, certificate: &str, key: &str| {
        fs::create_dir(file(version)).unwrap();
        fs::copy(file(certificate), file(&format!("{version}/tls.pem"))).unwrap();
        fs::copy(file(key), file(&format!("{version}/tls-key.pem"))).unwrap();
        symlink(version, file("..next")).unwrap();
        fs::rename(file("..next"), file("..data")).unwrap();
    };
    publish("..1", "n1.pem", "n1-key.pem");
    for name in ["tls.pem", "tls-key.pem"] {
        symlink(format!("..data/{name}"), file(name)).unwrap();
    }
    let node = NodeBuilder::new().start_with(&as_strs(&certificates.flags("tls")));
    let served = || Connection::open(node.http, &certificates).certificate();

    publish("..2", "n2.pem", "n1-key.pem");
    node.wait_for_log("it is not the key of the certificate");
    assert_eq!(served(), certificate(&certificates, "n1"));
    publish("..3", "n2.pem", "n2-key.pem");
    eventually("the new certificate is served", || served() == certificate(&certificates, "n2"));
    assert_eq!(node.metric("sloop_config_last_reload_successful"), 1.0);
}

#[test]
fn expiring_certificate_logs_a_warning() {
    let certificates = Certificates::new(&["n1"]);
    sloop(&["tls", "init", &certificates.file(""), "n1", "--valid", "10days"]).run().ok();
    NodeBuilder::new()
        .start_with(&as_strs(&certificates.flags("n1")))
        .wait_for_log("the node's certificate \"n1\" expires in ");
}
