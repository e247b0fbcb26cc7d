//! Tests the files in `systemd/`, as far as that is possible without a running systemd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, request, run_as_root};
use crate::machine::require_root;

const UNITS: [&str; 2] = ["sloop.service", "sloop@.service"];

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../systemd").join(name)
}

#[test]
fn both_units_have_the_same_settings() {
    let [single, template] = UNITS.map(|name| fs::read_to_string(path(name)).unwrap());
    let instantiated =
        template.replace("/%i.toml", "/sloop.toml").replace("=sloop-%i", "=sloop").replace(" node %i", "");
    let settings = |text: &str| text.lines().skip(1).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(settings(&instantiated), settings(&single));
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_rates_the_units_as_safe() {
    for name in UNITS {
        let arguments = ["security", "--offline=true", "--no-pager", "--threshold=15"];
        Command::new("systemd-analyze").args(arguments).arg(path(name)).run().ok();
    }
}

#[test]
fn example_configuration_is_valid() {
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    let secret = dir.path().join("secret");
    fs::write(&token, "let-me-in\n").unwrap();
    fs::write(&secret, "open-sesame\n").unwrap();
    let unit_environment = [("SLOOP_TOKEN_FILE", &token), ("SLOOP_CLUSTER_SECRET_FILE", &secret)];
    sloop(&["config", "check", "--config"]).arg(path("sloop.toml")).envs(unit_environment).run().ok();
}

/// Emulates systemd: the node runs as its own user, which alone can read the copies of the secrets. The data directory
/// belongs to root, as it does after a restore.
#[test]
#[ignore = "needs root"]
fn unit_grants_access_to_root_owned_files() {
    require_root();
    let builder = NodeBuilder::new().unprivileged();
    builder.start_with(&["--cores", "1"]).put("k", "v");
    let data = builder.data_dir();
    let secrets = data.with_extension("secrets");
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
