//! Tests of clients and commands that connect to a node over TLS.

use std::fs;

use super::{Certificates, as_strs};
use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, eventually};

#[test]
fn commands_read_and_write_over_tls() {
    let certificates = Certificates::new(&["n1"]);
    let node = NodeBuilder::new().start_with(&as_strs(&certificates.flags("n1")));
    let run = |arguments: &[&str]| certificates.run(node.addr, arguments).ok();
    run(&["put", "greeting", "hello"]);
    assert_eq!(run(&["get", "greeting"]).trim_end(), "hello");

    // This value is larger than all buffers between client and node.
    let large = certificates.file("large");
    let bytes: Vec<u8> = (0..9_000_000u32).map(|i| (i % 251) as u8).collect();
    fs::write(&large, &bytes).unwrap();
    run(&["put", "large", "--file", &large]);
    assert!(certificates.command(node.addr, &["get", "large"]).output().unwrap().stdout.starts_with(&bytes));

    let bench = ["bench", "--workload", "a", "--keys", "100", "--operations", "3000", "--connections", "8"];
    run(&[&bench[..], &["--pipeline", "4", "--preload"]].concat());
    assert!(certificates.run_http(&node, &["cluster", "status"]).ok().contains("127.0.0.1"));

    let plain = node.run(&["get", "greeting"]).ok();
    assert_eq!(plain.trim_end(), "hello", "the node also accepts clients without TLS");
    assert_eq!(node.values("greeting"), ["hello"]);
}

#[test]
fn client_explains_certificate_mismatch() {
    let certificates = Certificates::new(&["n1"]);
    let elsewhere = ["--listen", "127.0.0.2:0", "--insecure"];
    let node = NodeBuilder::new().start_with(&[&as_strs(&certificates.flags("n1"))[..], &elsewhere].concat());
    let name = certificates.run(node.addr, &["get", "k"]).error();
    assert!(name.contains("its certificate is for n1, localhost") && name.contains("and not for 127.0.0.2"), "{name}");
    assert!(!name.contains("sloop dev"), "a node is running: {name}");
    let untrusted = Certificates::new(&["n1"]).run_http(&node, &["cluster", "status"]).error();
    assert!(untrusted.contains("its certificate is not signed by the given CA"), "{untrusted}");

    let plain = NodeBuilder::new().start_with(&["--cores", "1"]);
    let plain = certificates.run(plain.addr, &["get", "k"]).error();
    assert!(plain.contains("it does not speak TLS"), "{plain}");
}

#[test]
fn expired_certificate_is_rejected() {
    let certificates = Certificates::new(&["n1"]);
    sloop(&["tls", "init", &certificates.file(""), "n1", "--valid", "1s"]).run().ok();
    let node = NodeBuilder::new().start_with(&as_strs(&certificates.flags("n1")));
    eventually("the certificate expires", || {
        certificates.run(node.addr, &["get", "k"]).stderr.contains("its certificate expired")
    });
    node.wait_for_log("the node's certificate \"n1\" expired");
}

#[test]
#[ignore = "needs curl"]
fn expired_certificate_fails_readiness_when_tls_required() {
    let certificates = Certificates::new(&["n1"]);
    sloop(&["tls", "init", &certificates.file(""), "n1", "--valid", "1s"]).run().ok();
    let node = NodeBuilder::new().start_with(&[as_strs(&certificates.flags("n1")), vec!["--tls-required"]].concat());
    let url = format!("https://{}/health/ready", node.http);
    eventually("the readiness check fails", || {
        let arguments = ["--silent", "--insecure", "--noproxy", "*", "--write-out", "%{http_code}", &url];
        let response = std::process::Command::new("curl").args(arguments).run().stdout;
        response.contains("certificate_invalid") && response.ends_with("503")
    });
}

#[test]
fn tls_init_reuses_ca_and_reports_errors() {
    let certificates = Certificates::new(&["n1,10.0.0.5", "n2"]);
    let ca = fs::read(certificates.file("ca.pem")).unwrap();
    let first = fs::read(certificates.file("n1.pem")).unwrap();
    certificates.add(&["n1,10.0.0.5", "n3"]);
    assert_eq!(fs::read(certificates.file("ca.pem")).unwrap(), ca);
    assert_ne!(fs::read(certificates.file("n1.pem")).unwrap(), first, "the certificate is new");
    for node in ["n1", "n2", "n3"] {
        let flags = certificates.flags_with_ca(node);
        let environment = flags.chunks(2).map(|pair| (pair[0][2..].replace('-', "_").to_uppercase(), &pair[1]));
        let check =
            sloop(&["config", "check"]).envs(environment.map(|(name, file)| (format!("SLOOP_{name}"), file))).run();
        assert_eq!(check.ok().trim_end(), "the configuration is valid");
    }

    let dir = certificates.file("");
    assert!(sloop(&["tls", "init", &dir, "n1,a b"]).run().error().contains("\"a b\" is neither a host name nor an IP"));
    fs::remove_file(certificates.file("ca-key.pem")).unwrap();
    assert!(sloop(&["tls", "init", &dir, "n4"]).run().error().contains("has no key next to it"));
}

#[test]
fn rust_client_takes_its_ca_from_memory() {
    let certificates = Certificates::new(&["n1,127.0.0.1"]);
    let node = NodeBuilder::new().start_with(&as_strs(&certificates.flags("n1")));
    let connect = |pem_file: String| {
        let mut config = sloop_client::ClientConfig::new(node.addr.to_string());
        config.set_tls_ca_pem(fs::read(pem_file).unwrap())?;
        crate::machine::runtime().block_on(async { config.connect().await?.ping().await })
    };
    connect(certificates.file("ca.pem")).unwrap();

    let other = Certificates::new(&["n2"]);
    let error = connect(other.file("ca.pem")).unwrap_err().to_string();
    assert!(error.contains("is not signed by the given CA"), "{error}");
    let error = connect(certificates.file("n1-key.pem")).unwrap_err().to_string();
    assert!(error.starts_with("cannot load the CA certificates: it has no certificate in PEM format"), "{error}");
}
