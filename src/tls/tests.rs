//! Handshakes over real sockets, with certificates from a test CA.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::BytesMut;
use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::UnixTime;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::ca::CertificateAuthority;
use super::certificate::Certificate;
use super::*;

const DAY: Duration = Duration::from_secs(86_400);

const UNKNOWN_ISSUER: &str =
    "its certificate is not signed by the given CA, or an intermediate certificate is missing from tls_cert";

/// A temporary directory with a CA file, and a node's certificate and key.
struct TestPki {
    dir: TempDir,
}

impl TestPki {
    fn new(names: &[&str], validity: Duration) -> TestPki {
        let ca = CertificateAuthority::generate().unwrap();
        let node = ca.issue(names, validity).unwrap();
        TestPki::from_pem(&ca.self_signed().unwrap().certificate, &node.certificate, &node.key)
    }

    fn from_pem(ca: &str, node: &str, key: &str) -> TestPki {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("ca", ca), ("node", node), ("key", key)] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        TestPki { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn server_tls(&self, ca: Option<PathBuf>) -> ServerTls {
        ServerTls::load(&TlsFiles { certificate: self.path("node"), key: self.path("key"), ca }).unwrap()
    }

    fn client_tls(&self) -> ClientTls {
        ClientTls::load(&self.path("ca")).unwrap()
    }
}

/// Returns both ends of a TCP connection.
async fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (one, other) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (one.unwrap(), other.unwrap().0)
}

/// Returns the results of a handshake on the client and on the node.
async fn client_handshake(
    client_tls: &ClientTls,
    address: &str,
    server_tls: &ServerTls,
) -> (io::Result<Socket>, io::Result<Socket>) {
    let (client, node) = pair().await;
    let accept = async {
        assert!(is_tls(&node).await.unwrap());
        server_tls.accept_client(node, || ()).await
    };
    tokio::join!(client_tls.connect(address, client), accept)
}

/// Returns the error with which a client rejects a node.
async fn client_error(client_tls: &ClientTls, address: &str, server_tls: &ServerTls) -> String {
    client_handshake(client_tls, address, server_tls).await.0.unwrap_err().to_string()
}

#[tokio::test]
async fn the_key_exchange_uses_a_cheap_group() {
    let pki = TestPki::new(&["n1"], DAY);
    let (_client, node) = client_handshake(&pki.client_tls(), "n1:7600", &pki.server_tls(None)).await;
    let Ok(Transport::Tls(stream)) = node else { panic!("{node:?}") };
    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519);
}

#[tokio::test]
async fn client_accepts_only_names_in_the_certificate() {
    let pki = TestPki::new(&["n1", "10.0.0.5"], DAY);
    let client_tls = pki.client_tls();
    let server_tls = pki.server_tls(None);
    for address in ["n1:7600", "10.0.0.5:7600", "localhost:7600", "[::1]:7600"] {
        let (client, node) = client_handshake(&client_tls, address, &server_tls).await;
        let mut client = client.unwrap();
        let mut node = node.unwrap();
        client.write_all(b"hello").await.unwrap();
        client.flush().await.unwrap();
        let mut received = [0; 5];
        node.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"hello");
    }

    let error = client_error(&client_tls, "n2:7600", &server_tls).await;
    assert_eq!(error, "TLS error: its certificate is for n1, 10.0.0.5, localhost, 127.0.0.1, ::1, and not for n2");
    let known = client_tls.for_hosts(["n1:7600"]);
    assert!(client_handshake(&known, "10.0.0.9:7600", &server_tls).await.0.is_ok(), "a discovered address");
}

#[tokio::test]
async fn client_rejects_certificate_from_another_ca() {
    let pki = TestPki::new(&["n1"], DAY);
    let other = TestPki::new(&["n1"], DAY);
    let error = client_error(&other.client_tls(), "n1:7600", &pki.server_tls(None)).await;
    assert_eq!(error, format!("TLS error: {UNKNOWN_ISSUER}"));
}

#[tokio::test]
async fn plaintext_server_is_recognized() {
    let pki = TestPki::new(&["n1"], DAY);
    let (client, mut server) = pair().await;
    server.write_all(b"SLOP").await.unwrap();
    let error = pki.client_tls().connect("n1:7600", client).await.unwrap_err();
    assert_eq!(error.to_string(), "TLS error: it does not speak TLS");
}

#[tokio::test]
async fn only_oversized_handshakes_report_large_input() {
    let pki = TestPki::new(&["n1"], DAY);
    let client_tls = pki.client_tls();
    let server_tls = pki.server_tls(None);
    let (client, node) = pair().await;
    let accept = server_tls.accept_client(node, || panic!("the handshake is small"));
    tokio::try_join!(client_tls.connect("n1:7600", client), accept).unwrap();

    // A 16,000-byte record that holds the start of a 61,440-byte ClientHello.
    let (mut client, node) = pair().await;
    client.write_all(&[&[22, 3, 3, 0x3e, 0x80, 1, 0, 0xf0, 0][..], &[0; 9_000]].concat()).await.unwrap();
    client.shutdown().await.unwrap();
    let (report, reported) = std::sync::mpsc::channel();
    server_tls.accept_client(node, move || report.send(()).unwrap()).await.unwrap_err();
    assert_eq!(reported.try_recv(), Ok(()));
}

/// Returns a `ClientHello` that offers only TLS 1.2 (RFC 5246, §7.4.1.2).
fn tls12_client_hello() -> Vec<u8> {
    let suites = [0, 2, 0xc0, 0x2b];
    let signatures = [0, 8, 0, 13, 0, 4, 0, 2, 4, 3];
    let body = [&[3, 3][..], &[7; 32], &[0], &suites, &[1, 0], &signatures].concat();
    let length = u8::try_from(body.len()).unwrap();
    [&[FIRST_BYTE, 3, 1, 0, length + 4, 1, 0, 0, length][..], &body].concat()
}

#[tokio::test]
async fn tls12_clients_and_nodes_are_rejected() {
    let pki = TestPki::new(&["n1"], DAY);
    let server_tls = pki.server_tls(Some(pki.path("ca")));
    for is_node in [false, true] {
        let (mut old, node) = pair().await;
        old.write_all(&tls12_client_hello()).await.unwrap();
        let accepted = if is_node {
            server_tls.accept_node(node, || ()).await
        } else {
            server_tls.accept_client(node, || ()).await
        };
        assert_eq!(accepted.unwrap_err().to_string(), "it does not support TLS 1.3");
        let mut received = vec![];
        old.read_to_end(&mut received).await.unwrap();
        // A fatal alert: protocol_version.
        assert!(received.starts_with(&[0x15, 3, 3, 0, 2, 2, 70]), "{received:?}");
    }
}

#[test]
fn expiry_time_matches_the_certificate() {
    let now = || UnixTime::now().as_secs();
    let before = now();
    let expires_at = TestPki::new(&["n1"], DAY).server_tls(None).expires_at;
    assert!((before + 86_400..=now() + 86_400).contains(&expires_at), "{expires_at}");
}

#[test]
fn files_are_read_as_editors_save_them() {
    let encodings: [fn(String) -> Vec<u8>; 3] = [
        String::into_bytes,
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for encode in encodings {
        let pki = TestPki::new(&["n1"], DAY);
        for path in ["ca", "node", "key"].map(|name| pki.path(name)) {
            let text = std::fs::read_to_string(&path).unwrap().replace('\n', "\r\n");
            std::fs::write(path, encode(format!("\u{feff}{text}"))).unwrap();
        }
        let files = TlsFiles { certificate: pki.path("node"), key: pki.path("key"), ca: Some(pki.path("ca")) };
        assert_eq!(ServerTls::load(&files).err().map(|error| error.reason), None);
    }
}

#[test]
fn load_errors_name_the_file_and_cause() {
    let pki = TestPki::new(&["n1"], DAY);
    let other = TestPki::new(&["n1"], DAY);
    let load = |certificate: &Path, key: &Path, ca: Option<PathBuf>| {
        let files = TlsFiles { certificate: certificate.to_owned(), key: key.to_owned(), ca };
        ServerTls::load(&files).unwrap_err()
    };
    let node = pki.path("node");
    let key = pki.path("key");
    assert_eq!(load(&node, &other.path("key"), None).path, other.path("key"));
    assert!(load(&key, &key, None).reason.starts_with("it has no certificate in PEM format. It holds a private key"));
    assert!(load(&node, &node, None).reason.starts_with("it has no private key"));
    let foreign = load(&node, &key, Some(other.path("ca")));
    assert!(foreign.reason.ends_with(UNKNOWN_ISSUER), "{foreign}");
    assert!(load(&pki.path("nothing"), &key, None).reason.contains("No such file"));
    let endless = load(Path::new("/dev/zero"), &key, None);
    assert!(endless.reason.contains("more than 1048576 bytes"), "{endless}");
}

/// Returns the parameters of a certificate with this common name that expires in `days`, which may be negative.
fn params(name: &str, is_ca: bool, days: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };
    let seconds = UnixTime::now().as_secs().strict_add_signed(days * 86_400);
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    params
}

impl TestPki {
    /// Issues a chain whose leaf, intermediate and root expire in the given numbers of days. The CA file also holds two
    /// expired certificates that must be ignored: an unrelated one, and an earlier certificate of the same root.
    fn chain([leaf, middle, root]: [i64; 3]) -> TestPki {
        let [leaf_key, middle_key, root_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let middle = params("middle", true, middle);
        let root = params("root", true, root);
        let chain = [
            params("n1", false, leaf).signed_by(&leaf_key, &Issuer::from_params(&middle, &middle_key)),
            middle.signed_by(&middle_key, &Issuer::from_params(&root, &root_key)),
        ];
        let cas = [params("other", true, -50), params("root", true, -50), root].map(|ca| ca.self_signed(&root_key));
        let cas = cas.map(|ca| ca.unwrap().pem()).concat();
        let chain = chain.map(|certificate| certificate.unwrap().pem()).concat();
        TestPki::from_pem(&cas, &chain, &leaf_key.serialize_pem())
    }
}

#[test]
fn expiry_covers_leaf_intermediates_and_ca() {
    let server_tls = |days| {
        let pki = TestPki::chain(days);
        pki.server_tls(Some(pki.path("ca")))
    };
    assert_eq!(server_tls([90, 80, 70]).warning(), None);
    let names = ["node's certificate \"n1\"", "intermediate certificate \"middle\"", "CA certificate \"root\""];
    for (index, name) in names.into_iter().enumerate() {
        let mut days = [90; 3];
        days[index] = 10;
        let expiring = server_tls(days);
        assert!((9 * DAY..=10 * DAY).contains(&expiring.time_left()), "{name}");
        assert!(expiring.warning().unwrap().starts_with(&format!("the {name} expires in ")), "{name}");
        assert_eq!(expiring.problem(), None);
        days[index] = -3;
        assert_eq!(server_tls(days).problem(), Some(format!("the {name} expired 3 days ago: renew it")));
    }
}

#[tokio::test]
async fn pinned_certificate_needs_right_name_and_validity() {
    let self_signed = |name: &str, days| {
        let key = KeyPair::generate().unwrap();
        let certificate = params(name, true, days).self_signed(&key).unwrap().pem();
        TestPki::from_pem(&certificate, &certificate, &key.serialize_pem())
    };
    let pki = self_signed("n1", 30);
    let client_tls = pki.client_tls();
    let server_tls = pki.server_tls(Some(pki.path("ca")));
    assert!(client_handshake(&client_tls, "n1:7600", &server_tls).await.0.is_ok());
    assert!(node_handshake(&server_tls, &server_tls).await.1.is_ok());
    assert!(client_error(&client_tls, "n2:7600", &server_tls).await.ends_with("is for n1, and not for n2"));
    let impostor = self_signed("n1", 30).server_tls(None);
    assert!(
        client_error(&client_tls, "n1:7600", &impostor).await.contains("is self-signed, and not in the given CA file")
    );

    let expired = self_signed("n1", -3);
    assert!(
        client_error(&expired.client_tls(), "n1:7600", &expired.server_tls(None)).await.contains("expired 3 days ago")
    );
    let wildcard = self_signed("*.example.com", 30);
    for (host, is_accepted) in [("a.example.com:1", true), ("a.b.example.com:1", false), ("example.com:1", false)] {
        assert_eq!(
            client_handshake(&wildcard.client_tls(), host, &wildcard.server_tls(None)).await.0.is_ok(),
            is_accepted,
            "{host}"
        );
    }
}

#[tokio::test]
async fn pinned_leaf_cannot_sign_for_other_hosts() {
    let [pinned_key, forged_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let pinned = params("n1", false, 30);
    let pinned_pem = pinned.self_signed(&pinned_key).unwrap().pem();
    let pki = TestPki::from_pem(&pinned_pem, &pinned_pem, &pinned_key.serialize_pem());
    assert!(client_handshake(&pki.client_tls(), "n1:7600", &pki.server_tls(Some(pki.path("ca")))).await.0.is_ok());

    let mut forged = params("n2", false, 30);
    forged.subject_alt_names.push(rcgen::SanType::DnsName("n2".try_into().unwrap()));
    let forged = forged.signed_by(&forged_key, &Issuer::from_params(&pinned, &pinned_key)).unwrap();
    let impostor = TestPki::from_pem(&pinned_pem, &forged.pem(), &forged_key.serialize_pem()).server_tls(None);
    let error = client_error(&pki.client_tls(), "n2:7600", &impostor).await;
    assert!(error.contains("is issued by \"n1\", which is not marked as a CA"), "{error}");
}

#[tokio::test]
async fn client_explains_expired_intermediate_and_missing_san() {
    for (days, cause) in [([9, -3, 9], "\"middle\", which has expired"), ([9, 9, 9], "has no subjectAltName")] {
        let pki = TestPki::chain(days);
        let error = client_error(&pki.client_tls(), "n1:7600", &pki.server_tls(None)).await;
        assert!(error.contains(cause), "{error}");
    }
}

/// Nodes parse the certificates of unauthenticated peers to explain why they reject them.
#[test]
fn parsing_a_corrupt_certificate_does_not_panic() {
    let mut params = params("n1", true, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
    assert!(Certificate::parse(&der).is_some());
    for index in 0..der.len() {
        assert!(Certificate::parse(&der[..index]).is_none());
        for byte in [0, 1, 0x1f, b'-', b'0', b'9', 0x7f, 0x80, 0x88, 0xff] {
            let mut corrupt = der.clone();
            corrupt[index] = byte;
            Certificate::parse(&corrupt);
        }
    }
}

/// Returns the results of a handshake between two nodes, on the dialer and on the acceptor.
async fn node_handshake(dialer: &ServerTls, acceptor: &ServerTls) -> (io::Result<Socket>, io::Result<Socket>) {
    let (one, other) = pair().await;
    tokio::join!(dialer.connect_node(one), acceptor.accept_node(other, || ()))
}

#[tokio::test]
async fn channel_binding_is_shared_and_unique() {
    // Without a CA, nodes authenticate with the cluster secret, whose MAC covers the channel binding.
    let dialer = TestPki::new(&["n1"], DAY).server_tls(None);
    let acceptor = TestPki::new(&["n2"], DAY).server_tls(None);
    let mut bindings = vec![];
    for _ in 0..2 {
        let (dialed, accepted) = node_handshake(&dialer, &acceptor).await;
        let binding = dialed.unwrap().channel_binding().unwrap();
        assert_eq!(binding.len(), 32);
        assert_eq!(binding, accepted.unwrap().channel_binding().unwrap());
        bindings.push(binding);
    }
    assert_ne!(bindings[0], bindings[1]);
}

#[tokio::test]
async fn nodes_reject_certificates_from_another_ca() {
    let pki = TestPki::new(&["n1"], DAY);
    let other = TestPki::new(&["n2"], DAY);
    let ours = pki.server_tls(Some(pki.path("ca")));
    let foreign = other.server_tls(None);
    let (dialed, accepted) = node_handshake(&ours, &ours).await;
    assert!(dialed.is_ok() && accepted.is_ok());

    let (dialed, _) = node_handshake(&ours, &foreign).await;
    assert_eq!(dialed.unwrap_err().to_string(), UNKNOWN_ISSUER);
    let (dialed, accepted) = node_handshake(&foreign, &ours).await;
    assert_eq!(accepted.unwrap_err().to_string(), UNKNOWN_ISSUER);
    // In TLS 1.3 the dialer sends its certificate last, so it learns of the rejection on its next read.
    let error = dialed.unwrap().read(&mut [0]).await.unwrap_err();
    assert!(error.to_string().contains("UnknownCA") || error.to_string().contains("reset"), "{error}");
}

/// Returns the sans-I/O sessions at both ends of an established connection.
async fn sessions() -> (Session, Session) {
    let pki = TestPki::new(&["n1"], DAY);
    let (client, node) = client_handshake(&pki.client_tls(), "n1:7600", &pki.server_tls(None)).await;
    let session = |socket: io::Result<Socket>| *socket.unwrap().into_parts().1.unwrap();
    (session(client), session(node))
}

#[tokio::test]
async fn session_decrypts_arbitrary_chunks() {
    let (mut client, mut node) = sessions().await;
    let sent: Vec<u8> = (0..100_000u32).map(|i| i as u8).collect();
    let mut ciphertext = vec![];
    let mut received = BytesMut::new();
    let mut offset = 0;
    while offset < sent.len() {
        offset += client.encrypt(&sent[offset..]).unwrap();
        assert!(client.flush(&mut ciphertext).unwrap());
    }
    client.close();
    client.flush(&mut ciphertext).unwrap();
    for chunk in ciphertext.chunks(777) {
        assert!(!node.peer_has_closed());
        node.decrypt(chunk, &mut received).unwrap();
    }
    assert!(node.peer_has_closed() && received == sent);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn random_input_yields_no_plaintext(noise in prop::collection::vec(any::<u8>(), 1..40_000)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (_, mut node) = runtime.block_on(sessions());
        let mut received = BytesMut::new();
        // Most noise fails immediately. The rest is buffered as an incomplete record.
        let _ = node.decrypt(&noise, &mut received);
        prop_assert!(received.is_empty());
    }
}
