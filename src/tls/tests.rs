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
struct Made {
    dir: TempDir,
}

impl Made {
    fn new(names: &[&str], valid: Duration) -> Made {
        let (dir, authority) = (tempfile::tempdir().unwrap(), CertificateAuthority::generate().unwrap());
        let (own, node) = (authority.self_signed().unwrap(), authority.issue(names, valid).unwrap());
        for (name, text) in [("ca", &own.certificate), ("node", &node.certificate), ("key", &node.key)] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        Made { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn identity(&self, ca: Option<PathBuf>) -> ServerTls {
        ServerTls::load(&TlsFiles { certificate: self.path("node"), key: self.path("key"), ca }).unwrap()
    }

    fn trust(&self) -> ClientTls {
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
async fn greet(trust: &ClientTls, address: &str, identity: &ServerTls) -> (io::Result<Socket>, io::Result<Socket>) {
    let (client, node) = pair().await;
    let accept = async {
        assert!(is_tls(&node).await.unwrap());
        identity.accept_client(node, || ()).await
    };
    tokio::join!(trust.connect(address, client), accept)
}

/// Returns the error with which a client rejects a node.
async fn refusal(trust: &ClientTls, address: &str, identity: &ServerTls) -> String {
    greet(trust, address, identity).await.0.unwrap_err().to_string()
}

#[tokio::test]
async fn the_key_exchange_uses_a_cheap_group() {
    let made = Made::new(&["n1"], DAY);
    let (_client, node) = greet(&made.trust(), "n1:7600", &made.identity(None)).await;
    let Ok(Transport::Tls(stream)) = node else { panic!("{node:?}") };
    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519);
}

#[tokio::test]
async fn a_client_accepts_a_node_under_the_names_of_its_certificate() {
    let made = Made::new(&["n1", "10.0.0.5"], DAY);
    let (trust, identity) = (made.trust(), made.identity(None));
    for address in ["n1:7600", "10.0.0.5:7600", "localhost:7600", "[::1]:7600"] {
        let (client, node) = greet(&trust, address, &identity).await;
        let (mut client, mut node) = (client.unwrap(), node.unwrap());
        client.write_all(b"hello").await.unwrap();
        client.flush().await.unwrap();
        let mut received = [0; 5];
        node.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"hello");
    }

    let wrong = refusal(&trust, "n2:7600", &identity).await;
    assert_eq!(wrong, "TLS error: its certificate is for n1, 10.0.0.5, localhost, 127.0.0.1, ::1, and not for n2");
    let known = trust.for_hosts(["n1:7600"]);
    assert!(greet(&known, "10.0.0.9:7600", &identity).await.0.is_ok(), "the client was told this address by a node");
}

#[tokio::test]
async fn a_client_refuses_a_certificate_of_another_ca() {
    let (made, other) = (Made::new(&["n1"], DAY), Made::new(&["n1"], DAY));
    let refused = refusal(&other.trust(), "n1:7600", &made.identity(None)).await;
    assert_eq!(refused, format!("{ERROR_PREFIX}{UNKNOWN_ISSUER}"));
}

#[tokio::test]
async fn a_server_without_tls_is_recognised() {
    let made = Made::new(&["n1"], DAY);
    let (client, mut server) = pair().await;
    server.write_all(b"SLOP").await.unwrap();
    let error = made.trust().connect("n1:7600", client).await.unwrap_err();
    assert_eq!(error.to_string(), "TLS error: it does not speak TLS");
}

#[tokio::test]
async fn an_oversized_handshake_is_reported_and_an_ordinary_one_is_not() {
    let made = Made::new(&["n1"], DAY);
    let (trust, identity) = (made.trust(), made.identity(None));
    let (client, node) = pair().await;
    let accept = identity.accept_client(node, || panic!("the handshake is small"));
    tokio::try_join!(trust.connect("n1:7600", client), accept).unwrap();

    // A record of 16,000 bytes that starts a ClientHello of 61,440.
    let (mut client, node) = pair().await;
    client.write_all(&[&[22, 3, 3, 0x3e, 0x80, 1, 0, 0xf0, 0][..], &[0; 9_000]].concat()).await.unwrap();
    client.shutdown().await.unwrap();
    let (report, reported) = std::sync::mpsc::channel();
    identity.accept_client(node, move || report.send(()).unwrap()).await.unwrap_err();
    assert_eq!(reported.try_recv(), Ok(()));
}

/// Returns a `ClientHello` that offers only TLS 1.2 (RFC 5246, §7.4.1.2).
fn hello_of_tls_1_2() -> Vec<u8> {
    let suites = [0, 2, 0xc0, 0x2b];
    let signatures = [0, 8, 0, 13, 0, 4, 0, 2, 4, 3];
    let body = [&[3, 3][..], &[7; 32], &[0], &suites, &[1, 0], &signatures].concat();
    let length = u8::try_from(body.len()).unwrap();
    [&[FIRST_BYTE, 3, 1, 0, length + 4, 1, 0, 0, length][..], &body].concat()
}

#[tokio::test]
async fn clients_and_nodes_that_only_speak_tls_1_2_are_refused() {
    let made = Made::new(&["n1"], DAY);
    let identity = made.identity(Some(made.path("ca")));
    for is_node in [false, true] {
        let (mut old, node) = pair().await;
        old.write_all(&hello_of_tls_1_2()).await.unwrap();
        let accepted =
            if is_node { identity.accept_node(node, || ()).await } else { identity.accept_client(node, || ()).await };
        assert_eq!(accepted.unwrap_err().to_string(), "it does not support TLS 1.3");
        let mut received = vec![];
        old.read_to_end(&mut received).await.unwrap();
        // A fatal alert: protocol_version.
        assert!(received.starts_with(&[0x15, 3, 3, 0, 2, 2, 70]), "{received:?}");
    }
}

#[test]
fn the_time_at_which_a_certificate_expires_is_known() {
    #[expect(clippy::disallowed_methods, reason = "certificates are valid by the time of the world")]
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let before = now();
    let expires_at = Made::new(&["n1"], DAY).identity(None).expires_at;
    assert!((before + 86_400..=now() + 86_400).contains(&expires_at), "{expires_at}");
}

#[test]
fn files_that_do_not_belong_together_are_named() {
    let (made, other) = (Made::new(&["n1"], DAY), Made::new(&["n1"], DAY));
    let load = |certificate: &Path, key: &Path, ca: Option<PathBuf>| {
        let files = TlsFiles { certificate: certificate.to_owned(), key: key.to_owned(), ca };
        ServerTls::load(&files).unwrap_err()
    };
    let (node, key) = (made.path("node"), made.path("key"));
    assert_eq!(load(&node, &other.path("key"), None).path, other.path("key"));
    assert!(load(&key, &key, None).reason.starts_with("it has no certificate in PEM format. It holds a private key"));
    assert!(load(&node, &node, None).reason.starts_with("it has no private key"));
    let foreign = load(&node, &key, Some(other.path("ca")));
    assert!(foreign.reason.ends_with(UNKNOWN_ISSUER), "{foreign}");
    assert!(load(&made.path("nothing"), &key, None).reason.contains("No such file"));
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

impl Made {
    fn of(ca: &str, node: &str, key: &KeyPair) -> Made {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("ca", ca), ("node", node), ("key", &key.serialize_pem())] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        Made { dir }
    }

    /// Issues a chain whose leaf, intermediate and root expire in these numbers of days. The CA file also holds two
    /// expired certificates that do not matter: an unrelated one, and an earlier one of the root.
    fn chain([leaf, middle, root]: [i64; 3]) -> Made {
        let [leaf_key, middle_key, root_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let (middle, root) = (params("middle", true, middle), params("root", true, root));
        let chain = [
            params("n1", false, leaf).signed_by(&leaf_key, &Issuer::from_params(&middle, &middle_key)),
            middle.signed_by(&middle_key, &Issuer::from_params(&root, &root_key)),
        ];
        let cas = [params("other", true, -50), params("root", true, -50), root].map(|ca| ca.self_signed(&root_key));
        Made::of(&cas.map(|ca| ca.unwrap().pem()).concat(), &chain.map(|link| link.unwrap().pem()).concat(), &leaf_key)
    }
}

#[test]
fn expiry_covers_the_leaf_the_intermediates_and_the_ca() {
    let identity = |days| {
        let made = Made::chain(days);
        made.identity(Some(made.path("ca")))
    };
    assert_eq!(identity([90, 80, 70]).warning(), None);
    let names = ["node's certificate \"n1\"", "intermediate certificate \"middle\"", "CA certificate \"root\""];
    for (index, name) in names.into_iter().enumerate() {
        let mut days = [90; 3];
        days[index] = 10;
        let expiring = identity(days);
        assert!((9 * DAY..=10 * DAY).contains(&expiring.time_left()), "{name}");
        assert!(expiring.warning().unwrap().starts_with(&format!("the {name} expires in ")), "{name}");
        assert_eq!(expiring.problem(), None);
        days[index] = -3;
        assert_eq!(identity(days).problem(), Some(format!("the {name} expired 3 days ago: renew it")));
    }
}

#[tokio::test]
async fn a_self_signed_certificate_is_trusted_only_for_its_name_and_while_it_is_valid() {
    let self_signed = |name: &str, days| {
        let key = KeyPair::generate().unwrap();
        let certificate = params(name, true, days).self_signed(&key).unwrap().pem();
        Made::of(&certificate, &certificate, &key)
    };
    let made = self_signed("n1", 30);
    let (trust, identity) = (made.trust(), made.identity(Some(made.path("ca"))));
    assert!(greet(&trust, "n1:7600", &identity).await.0.is_ok());
    assert!(meet(&identity, &identity).await.1.is_ok());
    assert!(refusal(&trust, "n2:7600", &identity).await.ends_with("is for n1, and not for n2"));
    let impostor = self_signed("n1", 30).identity(None);
    assert!(refusal(&trust, "n1:7600", &impostor).await.contains("is self-signed, and not in the given CA file"));

    let expired = self_signed("n1", -3);
    assert!(refusal(&expired.trust(), "n1:7600", &expired.identity(None)).await.contains("expired 3 days ago"));
    let wildcard = self_signed("*.example.com", 30);
    for (host, is_accepted) in [("a.example.com:1", true), ("a.b.example.com:1", false), ("example.com:1", false)] {
        assert_eq!(greet(&wildcard.trust(), host, &wildcard.identity(None)).await.0.is_ok(), is_accepted, "{host}");
    }
}

#[tokio::test]
async fn a_pinned_leaf_certificate_cannot_sign_for_other_hosts() {
    let [pinned_key, forged_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let pinned = params("n1", false, 30);
    let pinned_pem = pinned.self_signed(&pinned_key).unwrap().pem();
    let made = Made::of(&pinned_pem, &pinned_pem, &pinned_key);
    assert!(greet(&made.trust(), "n1:7600", &made.identity(Some(made.path("ca")))).await.0.is_ok());

    let mut forged = params("n2", false, 30);
    forged.subject_alt_names.push(rcgen::SanType::DnsName("n2".try_into().unwrap()));
    let forged = forged.signed_by(&forged_key, &Issuer::from_params(&pinned, &pinned_key)).unwrap();
    let impostor = Made::of(&pinned_pem, &forged.pem(), &forged_key).identity(None);
    let refused = refusal(&made.trust(), "n2:7600", &impostor).await;
    assert!(refused.contains("is issued by \"n1\", which is not marked as a CA"), "{refused}");
}

#[tokio::test]
async fn a_client_names_an_expired_intermediate_and_a_missing_subject_alt_name() {
    for (days, cause) in [([9, -3, 9], "\"middle\", which has expired"), ([9, 9, 9], "has no subjectAltName")] {
        let made = Made::chain(days);
        let refused = refusal(&made.trust(), "n1:7600", &made.identity(None)).await;
        assert!(refused.contains(cause), "{refused}");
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
async fn meet(dialer: &ServerTls, acceptor: &ServerTls) -> (io::Result<Socket>, io::Result<Socket>) {
    let (one, other) = pair().await;
    tokio::join!(dialer.connect_node(one), acceptor.accept_node(other, || ()))
}

#[tokio::test]
async fn nodes_share_a_channel_that_nobody_else_has() {
    let (made, other) = (Made::new(&["n1"], DAY), Made::new(&["n2"], DAY));
    // Without a CA, the cluster secret decides: its proof covers the channel.
    let (dialer, acceptor) = (made.identity(None), other.identity(None));
    let (one, two) = (meet(&dialer, &acceptor).await, meet(&dialer, &acceptor).await);
    let channel = |socket: io::Result<Socket>| socket.unwrap().channel_binding().unwrap();
    let (one, two) = ((channel(one.0), channel(one.1)), (channel(two.0), channel(two.1)));
    assert!(one.0.len() == 32 && one.0 == one.1 && two.0 == two.1 && one.0 != two.0);
}

#[tokio::test]
async fn nodes_with_a_ca_refuse_certificates_of_another_one() {
    let (made, other) = (Made::new(&["n1"], DAY), Made::new(&["n2"], DAY));
    let (ours, foreign) = (made.identity(Some(made.path("ca"))), other.identity(None));
    let (dialed, accepted) = meet(&ours, &ours).await;
    assert!(dialed.is_ok() && accepted.is_ok());

    let (dialed, _) = meet(&ours, &foreign).await;
    assert_eq!(dialed.unwrap_err().to_string(), UNKNOWN_ISSUER);
    let (dialed, accepted) = meet(&foreign, &ours).await;
    assert_eq!(accepted.unwrap_err().to_string(), UNKNOWN_ISSUER);
    // In TLS 1.3 the dialer sends its certificate last, so it learns of the rejection on its next read.
    let error = dialed.unwrap().read(&mut [0]).await.unwrap_err();
    assert!(error.to_string().contains("UnknownCA") || error.to_string().contains("reset"), "{error}");
}

/// Returns the sans-I/O sessions at both ends of an established connection.
async fn sessions() -> (Session, Session) {
    let made = Made::new(&["n1"], DAY);
    let (client, node) = greet(&made.trust(), "n1:7600", &made.identity(None)).await;
    let session = |socket: io::Result<Socket>| *socket.unwrap().into_parts().1.unwrap();
    (session(client), session(node))
}

#[tokio::test]
async fn a_session_takes_bytes_in_any_pieces() {
    let (mut client, mut node) = sessions().await;
    let sent: Vec<u8> = (0..100_000u32).map(|at| at as u8).collect();
    let (mut sealed, mut received, mut at) = (vec![], BytesMut::new(), 0);
    while at < sent.len() {
        at += client.encrypt(&sent[at..]).unwrap();
        assert!(client.flush(&mut sealed).unwrap());
    }
    client.close();
    client.flush(&mut sealed).unwrap();
    for piece in sealed.chunks(777) {
        assert!(!node.peer_has_closed());
        node.decrypt(piece, &mut received).unwrap();
    }
    assert!(node.peer_has_closed() && received == sent);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn noise_ends_a_session_without_harm(noise in prop::collection::vec(any::<u8>(), 1..40_000)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (_, mut node) = runtime.block_on(sessions());
        let mut received = BytesMut::new();
        // Most noise fails immediately. The rest is buffered as an incomplete record.
        let _ = node.decrypt(&noise, &mut received);
        prop_assert!(received.is_empty());
    }
}
