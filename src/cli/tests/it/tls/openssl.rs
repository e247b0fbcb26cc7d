//! Tests with certificates and keys that OpenSSL generates.

use std::process::Command;

use super::{Certificates, as_strs};
use crate::command::{Run, sloop};
use crate::harness::NodeBuilder;

/// Defines `leaf NAME ISSUER EXTENSIONS [KEY OPTIONS]`, and creates a root, an intermediate and a valid node.
const PRELUDE: &str = r#"
set -e
EC='-newkey ec -pkeyopt ec_paramgen_curve:P-256'
SAN='subjectAltName=IP:127.0.0.1'
leaf() {
    printf "$3\n" >$1.ext
    openssl req -new ${4:-$EC} -nodes -subj /CN=$1 -keyout $1-key.pem -out $1.csr
    openssl x509 -req -in $1.csr -CA $2.pem -CAkey $2-key.pem -days 90 -extfile $1.ext -out $1.pem $DIGEST
}
openssl req -x509 $EC -nodes -subj /CN=root -days 90 -keyout root-key.pem -out root.pem
leaf middle root basicConstraints=CA:TRUE
leaf good root $SAN
"#;

/// Runs a shell script in a new directory.
fn generate(script: &str) -> Certificates {
    let certificates = Certificates::new(&["n1"]);
    Command::new("sh").args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&certificates.dir).run().ok();
    certificates
}

#[test]
#[ignore = "needs openssl"]
fn self_signed_certificates_work_as_in_curl() {
    let certificates = generate(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=127.0.0.1 -keyout bare-key.pem -out bare.pem
         openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -addext $SAN -keyout named-key.pem -out named.pem
         cat bare.pem named.pem >ca.pem",
    );
    for name in ["bare", "named"] {
        let node = NodeBuilder::new().start_with(&as_strs(&certificates.flags_with_ca(name)));
        certificates.run(node.addr, &["put", "k", "v"]).ok();
        certificates.run_http(&node, &["cluster", "status"]).ok();
        let untrusted = Certificates::new(&["n1"]).run(node.addr, &["get", "k"]).error();
        assert!(untrusted.contains("is self-signed") && !untrusted.contains("sloop dev"), "{untrusted}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn errors_diagnose_invalid_certificates_and_keys() {
    let certificates = generate(
        r#"
        openssl pkcs8 -topk8 -in good-key.pem -passout pass:secret -out pkcs8.enc
        openssl ec -in good-key.pem -aes128 -passout pass:secret -out legacy.enc
        openssl ec -in good-key.pem -out legacy.pem
        openssl pkey -in good-key.pem -outform DER -out key.der
        openssl pkey -in good-key.pem -pubout -out public.pem
        openssl x509 -in good.pem -outform DER -out good.der
        openssl x509 -in good.pem -trustout -out trusted.pem
        openssl crl2pkcs7 -nocrl -certfile good.pem -out good.p7b
        openssl pkcs12 -export -in good.pem -inkey good-key.pem -passout pass: -out good.p12
        openssl base64 -A -in good.pem -out good.b64
        head -n 3 good.pem >cut.pem
        tr '\n' ' ' <good.pem >line.pem
        : >empty.pem
        { printf '\357\273\277'; sed 's/$/\r/' good.pem; } >windows.pem
        leaf client root "$SAN\nextendedKeyUsage=clientAuth"
        leaf authority root "$SAN\nbasicConstraints=CA:TRUE"
        leaf small root $SAN '-newkey rsa:1024'
        leaf p521 root $SAN '-newkey ec -pkeyopt ec_paramgen_curve:P-521'
        leaf k1 root $SAN '-newkey ec -pkeyopt ec_paramgen_curve:secp256k1'
        leaf ed448 root $SAN '-newkey ed448'
        DIGEST=-sha1; leaf sha1 root $SAN; DIGEST=
        leaf weak root basicConstraints=CA:TRUE '-newkey rsa:1024'
        leaf under weak $SAN; cat weak.pem >>under.pem
        leaf deep middle $SAN
        cat deep.pem middle.pem >chain.pem
        cat middle.pem deep.pem >reversed.pem
        "#,
    );
    std::fs::write(certificates.file("v1.pem"), include_str!("version-1.pem")).unwrap();
    let check = |certificate: &str, key: &str| {
        let files = [("SLOOP_TLS_CERT", certificate), ("SLOOP_TLS_KEY", key), ("SLOOP_TLS_CA", "root.pem")];
        sloop(&["config", "check"]).current_dir(&certificates.dir).envs(files).run()
    };
    for (certificate, key) in
        [("good.pem", "legacy.pem"), ("chain.pem", "deep-key.pem"), ("windows.pem", "good-key.pem")]
    {
        check(certificate, key).ok();
    }
    let mut failures = vec![];
    for (certificate, key, cause) in [
        ("good.pem", "pkcs8.enc", "encrypted with a passphrase"),
        ("good.pem", "legacy.enc", "encrypted with a passphrase"),
        ("good.pem", "key.der", "a private key in binary DER"),
        ("good.pem", "public.pem", "only a public key"),
        ("good.pem", "good.p12", "PKCS#12"),
        ("good.pem", "deep-key.pem", "not the key of the certificate"),
        ("good.pem", "p521-key.pem", "unsupported type"),
        ("good-key.pem", "good.pem", "swapped"),
        ("good.der", "good-key.pem", "a certificate in binary DER"),
        ("good.p12", "good-key.pem", "PKCS#12"),
        ("good.p7b", "good-key.pem", "PKCS#7"),
        ("good.csr", "good-key.pem", "signing request"),
        ("good.b64", "good-key.pem", "base64 once more"),
        ("trusted.pem", "good-key.pem", "trust settings"),
        ("cut.pem", "good-key.pem", "truncated"),
        ("line.pem", "good-key.pem", "line breaks"),
        ("empty.pem", "good-key.pem", "is empty"),
        ("v1.pem", "good-key.pem", "version 1"),
        ("client.pem", "client-key.pem", "serverAuth"),
        ("authority.pem", "authority-key.pem", "marked as a CA"),
        ("small.pem", "small-key.pem", "an RSA key of 1024 bits"),
        ("p521.pem", "p521-key.pem", "curve P-521"),
        ("k1.pem", "k1-key.pem", "curve secp256k1"),
        ("ed448.pem", "ed448-key.pem", "Ed448"),
        ("sha1.pem", "sha1-key.pem", "SHA-1"),
        ("under.pem", "under-key.pem", "the CA \"weak\", which has an RSA key of 1024 bits"),
        ("deep.pem", "deep-key.pem", "intermediate certificate is missing"),
        ("reversed.pem", "deep-key.pem", "wrong order"),
    ] {
        let error = check(certificate, key).stderr;
        if !error.contains(cause) {
            failures.push(format!("{certificate} with {key} does not say {cause:?}: {error}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.concat());
}
