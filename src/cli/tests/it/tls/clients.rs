//! Clients and commands that connect to a node with a certificate.

use std::fs;

use super::{Certificates, done, refused, sloop, text, words};
use crate::harness::{NodeBuilder, eventually};

#[test]
fn commands_read_and_write_over_tls() {
    let (builder, certificates) = (NodeBuilder::new(), Certificates::new(&["n1"]));
    let node = builder.start_with(&words(&certificates.flags("n1")));
    let run = |arguments: &[&str]| done(&certificates.run(node.addr, arguments));
    run(&["put", "greeting", "hello"]);
    assert_eq!(run(&["get", "greeting"]).trim_end(), "hello");

    // This value is larger than all buffers between client and node.
    let (large, back) = (certificates.file("large"), certificates.file("back"));
    let bytes: Vec<u8> = (0..9_000_000u32).map(|at| (at % 251) as u8).collect();
    fs::write(&large, &bytes).unwrap();
    run(&["put", "large", "--file", &large]);
    fs::write(&back, certificates.run(node.addr, &["get", "large"]).stdout).unwrap();
    assert!(fs::read(&back).unwrap().starts_with(&bytes));

    let bench = ["bench", "--workload", "a", "--keys", "100", "--operations", "3000", "--connections", "8"];
    run(&[&bench[..], &["--pipeline", "4", "--preload"]].concat());
    assert!(done(&certificates.run_http(&node, &["cluster", "status"])).contains("127.0.0.1"));

    let plain = done(&sloop(&["get", "greeting", "--addr", &node.addr.to_string()]));
    assert_eq!(plain.trim_end(), "hello", "the node also accepts clients without TLS");
    assert_eq!(node.values("greeting"), ["hello"]);
}

#[test]
fn a_client_refuses_a_node_and_names_what_does_not_match() {
    let (builder, certificates) = (NodeBuilder::new(), Certificates::new(&["n1"]));
    let elsewhere = ["--listen", "127.0.0.2:0", "--insecure"];
    let node = builder.start_with(&[&words(&certificates.flags("n1"))[..], &elsewhere].concat());
    let name = refused(&certificates.run(node.addr, &["get", "k"]));
    assert!(name.contains("its certificate is for n1, localhost") && name.contains("and not for 127.0.0.2"), "{name}");
    assert!(!name.contains("sloop dev"), "a node is running: {name}");
    let stranger = refused(&Certificates::new(&["n1"]).run_http(&node, &["cluster", "status"]));
    assert!(stranger.contains("its certificate is not signed by the given CA"), "{stranger}");

    let plain = NodeBuilder::new().start_with(&["--cores", "1"]);
    let plain = refused(&certificates.run(plain.addr, &["get", "k"]));
    assert!(plain.contains("it does not speak TLS"), "{plain}");
}

#[test]
fn an_expired_certificate_is_refused() {
    let (builder, certificates) = (NodeBuilder::new(), Certificates::new(&["n1"]));
    let dir = certificates.file("");
    done(&sloop(&["tls", "init", &dir, "n1", "--valid", "1s"]));
    let node = builder.start_with(&words(&certificates.flags("n1")));
    eventually("the certificate expires", || {
        let output = certificates.run(node.addr, &["get", "k"]);
        text(&output.stderr).contains("its certificate expired")
    });
    node.wait_for_log("the node's certificate \"n1\" expired");
}

#[test]
#[ignore = "needs curl"]
fn a_node_that_requires_tls_is_not_ready_with_an_expired_certificate() {
    let (builder, certificates) = (NodeBuilder::new(), Certificates::new(&["n1"]));
    done(&sloop(&["tls", "init", &certificates.file(""), "n1", "--valid", "1s"]));
    let node = builder.start_with(&[words(&certificates.flags("n1")), vec!["--tls-required"]].concat());
    let url = format!("https://{}/health/ready", node.http);
    eventually("the readiness check fails", || {
        let arguments = ["--silent", "--insecure", "--noproxy", "*", "--write-out", "%{http_code}", &url];
        let output = std::process::Command::new("curl").args(arguments).output().expect("this test needs curl");
        let response = text(&output.stdout);
        response.contains("certificate_invalid") && response.ends_with("503")
    });
}

#[test]
fn tls_init_keeps_its_ca_and_says_what_it_cannot_do() {
    let certificates = Certificates::new(&["n1,10.0.0.5", "n2"]);
    let (ca, first) = (fs::read(certificates.file("ca.pem")).unwrap(), fs::read(certificates.file("n1.pem")).unwrap());
    certificates.add(&["n1,10.0.0.5", "n3"]);
    assert_eq!(fs::read(certificates.file("ca.pem")).unwrap(), ca);
    assert_ne!(fs::read(certificates.file("n1.pem")).unwrap(), first, "the certificate is new");
    for node in ["n1", "n2", "n3"] {
        let flags = certificates.flags_with_ca(node);
        let environment = flags.chunks(2).map(|pair| (pair[0][2..].replace('-', "_").to_uppercase(), &pair[1]));
        let mut check = std::process::Command::new(env!("CARGO_BIN_EXE_sloop"));
        check.args(["config", "check"]).envs(environment.map(|(name, file)| (format!("SLOOP_{name}"), file)));
        assert_eq!(done(&check.output().unwrap()).trim_end(), "the configuration is valid");
    }

    let dir = certificates.file("");
    assert!(refused(&sloop(&["tls", "init", &dir, "n1,a b"])).contains("\"a b\" is neither a host name nor an IP"));
    fs::remove_file(certificates.file("ca-key.pem")).unwrap();
    assert!(refused(&sloop(&["tls", "init", &dir, "n4"])).contains("has no key beside it"));
}
