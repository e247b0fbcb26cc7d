//! The files in `systemd/`, as far as they can be tested without a running systemd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::{NodeBuilder, request, run_as_root};
use crate::machine::require_root;

const UNITS: [&str; 2] = ["sloop.service", "sloop@.service"];

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../systemd").join(name)
}

#[test]
fn both_units_have_the_same_settings() {
    let [alone, of_several] = UNITS.map(|name| fs::read_to_string(path(name)).unwrap());
    let same = of_several.replace("/%i.toml", "/sloop.toml").replace("=sloop-%i", "=sloop").replace(" node %i", "");
    let settings = |text: &str| text.lines().skip(1).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(settings(&same), settings(&alone));
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_rates_the_units_as_safe() {
    for name in UNITS {
        let rated = Command::new("systemd-analyze")
            .args(["security", "--offline=true", "--no-pager", "--threshold=15"])
            .arg(path(name))
            .output()
            .expect("systemd-analyze is installed (Debian: systemd)");
        assert!(rated.status.success(), "{name}: {}", String::from_utf8_lossy(&rated.stdout));
    }
}

#[test]
fn the_example_configuration_is_valid() {
    let folder = tempfile::tempdir().unwrap();
    let (token, secret) = (folder.path().join("token"), folder.path().join("secret"));
    fs::write(&token, "let-me-in\n").unwrap();
    fs::write(&secret, "open-sesame\n").unwrap();
    let checked = Command::new(env!("CARGO_BIN_EXE_sloop"))
        .args(["config", "check", "--config"])
        .arg(path("sloop.toml"))
        // The units set these variables.
        .env("SLOOP_TOKEN_FILE", &token)
        .env("SLOOP_CLUSTER_SECRET_FILE", &secret)
        .output()
        .unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}

/// The test does what systemd does: the node runs as its own user, and only this user can read the copies of the
/// secrets. Root has restored the data directory.
#[test]
#[ignore = "needs root"]
fn the_unit_gives_its_node_access_to_secrets_and_data_of_root() {
    require_root();
    let builder = NodeBuilder::new().unprivileged();
    builder.start_with(&["--cores", "1"]).put("k", "v");
    let (data, secrets) = (builder.data_dir(), builder.data_dir().with_extension("secrets"));
    run_as_root(&["chown", "--recursive", "root:", data.to_str().unwrap()]);
    assert!(builder.expect_failure(&["--cores", "1"]).stderr.contains("ermission denied"));

    let unit = fs::read_to_string(path("sloop.service")).unwrap();
    let values = |name: &str| unit.lines().filter_map(|line| line.strip_prefix(name)).collect::<Vec<_>>();
    fs::create_dir(&secrets).unwrap();
    for credential in values("LoadCredential=") {
        let (name, _) = credential.split_once(':').unwrap();
        fs::write(secrets.join(name), format!("{name}-of-the-cluster")).unwrap();
    }
    run_as_root(&["chown", "--recursive", "nobody:", secrets.to_str().unwrap()]);
    run_as_root(&["chmod", "--recursive", "u=rX,go=", secrets.to_str().unwrap()]);
    for command in values("ExecStartPre=+") {
        let command = command.replace("${STATE_DIRECTORY}", data.to_str().unwrap()).replace("sloop:", "nobody:");
        run_as_root(&command.split(' ').collect::<Vec<_>>());
    }
    let variables = values("Environment=").join(" ").replace("%d", secrets.to_str().unwrap());
    let environment = [&["env"], &variables.split(' ').collect::<Vec<_>>()[..]].concat();
    let node = builder.with_wrapper(&environment).start_with(&["--cores", "1"]);
    assert_eq!(request(node.http, "GET", "/kv/k", &[], b"").status, 401);
    let token = [("Authorization", "Bearer token-of-the-cluster")];
    assert_eq!(request(node.http, "GET", "/kv/k", &token, b"").status, 200);
}
