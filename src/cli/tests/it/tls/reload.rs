//! A running node reloads its certificate.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::{Certificates, done, words};
use crate::harness::{Home, eventually};

/// An HTTP connection over TLS, for one request after the other.
struct Connection(StreamOwned<ClientConnection, TcpStream>);

impl Connection {
    fn open(to: SocketAddr, certificates: &Certificates) -> Connection {
        let mut roots = RootCertStore::empty();
        roots.add(certificate(certificates, "ca")).unwrap();
        #[expect(deprecated, reason = "there is only one provider")]
        let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let client = ClientConnection::new(Arc::new(config), to.ip().into()).unwrap();
        let mut connection = Connection(StreamOwned::new(client, TcpStream::connect(to).unwrap()));
        connection.request();
        connection
    }

    /// Sends a request that has a response without a body.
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

    /// The node's certificate on this connection.
    fn certificate(&self) -> CertificateDer<'static> {
        self.0.conn.peer_certificates().unwrap()[0].clone().into_owned()
    }
}

fn certificate(certificates: &Certificates, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_file(certificates.file(&format!("{name}.pem"))).unwrap()
}

#[test]
fn new_connections_get_a_renewed_certificate_and_old_ones_stay_open() {
    let (home, certificates) = (Home::new(), Certificates::new(&["n1"]));
    let node = home.start_with(&words(&certificates.flags("n1")));
    let before = certificate(&certificates, "n1");
    let mut old = Connection::open(node.http, &certificates);
    assert_eq!(old.certificate(), before);

    certificates.add(&["n1"]);
    let renewed = certificate(&certificates, "n1");
    assert_ne!(renewed, before);
    assert_eq!(Connection::open(node.http, &certificates).certificate(), before, "the node has not read it yet");
    node.signal(Signal::HUP);
    eventually("new connections get the renewed certificate", || {
        Connection::open(node.http, &certificates).certificate() == renewed
    });
    old.request();
    assert_eq!(old.certificate(), before);
    let status = done(&certificates.run_http(&node, &["cluster", "status"]));
    assert!(status.contains("CERTIFICATE EXPIRES") && status.contains("in 36"), "{status}");
}
