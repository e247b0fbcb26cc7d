use std::path::{Path, PathBuf};
use std::time::Duration;

use argh::FromArgs;
use proptest::prelude::*;
use sloop_replication::ring::ReplicationConfig;
use sloop_runtime::net::auth::TokenHash;

use super::host::{Disk, Host, ThreadLimit};
use super::settings::SETTINGS;
use super::*;

fn host() -> Host {
    Host {
        hostname: "alder".to_owned(),
        cpus: 8,
        cores: 8,
        memory: 16 << 30,
        disk: Disk { size: 1 << 40, free: 1 << 40, previous_cores: None },
        descriptors: 65_536,
        threads: ThreadLimit { count: u64::MAX, source: "ulimit -u" },
    }
}

fn from_file_on(host: &Host, text: &str) -> Result<Config, CliError> {
    let mut layers = Layers::default();
    layers.add_toml("s.toml".as_ref(), text)?;
    Config::resolve(&layers, host)
}

fn from_file(text: &str) -> Result<Config, CliError> {
    from_file_on(&host(), text)
}

fn error_message(text: &str) -> String {
    from_file(text).unwrap_err().message
}

fn flag_error(setting: &'static str, text: &str) -> String {
    let mut layers = Layers::default();
    layers.add_flag(setting, text.to_owned());
    Config::resolve(&layers, &host()).unwrap_err().message
}

#[test]
fn defaults_listen_on_loopback() {
    let config = from_file("").unwrap();
    assert_eq!(config.name, "alder");
    assert_eq!(config.data_dir, PathBuf::from("./sloop-data"));
    assert_eq!(config.listen.to_string(), "127.0.0.1:7600");
    assert_eq!(config.http.to_string(), "127.0.0.1:7601");
    assert_eq!((config.cores, config.pin), (8, true));
    assert_eq!(config.memory, 2 << 30);
    assert_eq!(config.token, None);
}

#[test]
fn default_memory_is_capped_at_half() {
    assert_eq!(from_file_on(&Host { memory: 1 << 30, ..host() }, "").unwrap().memory, 512 << 20);
}

#[test]
fn cores_and_memory_derive_from_each_other() {
    let on = |host: &Host, text: &str| from_file_on(host, text).map(|config| (config.cores, config.memory)).unwrap();
    assert_eq!(on(&host(), "memory = '200MiB'"), (2, 200 << 20), "the memory limits the number of cores");
    assert_eq!(on(&Host { cores: 32, memory: 256 << 30, ..host() }, ""), (32, 6 << 30), "as much as they need");
    assert_eq!(on(&Host { memory: 512 << 20, ..host() }, ""), (2, 256 << 20));
    assert_eq!(on(&Host { memory: 100 << 20, ..host() }, ""), (1, 96 << 20));
}

#[test]
fn pins_only_when_using_all_cpus() {
    let pins = |host: &Host, text: &str| from_file_on(host, text).unwrap().pin;
    assert!(pins(&host(), ""));
    assert!(!pins(&host(), "cores = 7"), "other processes may use any CPU");
    let half_a_core = Host { cores: 1, ..host() };
    assert!(!pins(&half_a_core, "") && !pins(&half_a_core, "cores = 8"));
    assert!(pins(&half_a_core, "pin = true"));
}

#[test]
fn invalid_hostname_falls_back_to_node() {
    let host = Host { hostname: "böse kiste".to_owned(), ..host() };
    assert_eq!(from_file_on(&host, "").unwrap().name, "node");
}

#[test]
fn hosts_include_hostname_and_advertised_name() {
    assert_eq!(from_file("advertise = '127.0.0.1:7600'").unwrap().hosts, ["alder"]);
    assert_eq!(from_file("advertise = 'n1.example.com:7600'").unwrap().hosts, ["n1.example.com", "alder"]);
}

#[test]
fn listen_addresses_need_no_dns() {
    let config = from_file("listen = '[::1]:7600'\nhttp = 'localhost:7602'").unwrap();
    assert_eq!((config.listen, config.http), (([0, 0, 0, 0, 0, 0, 0, 1], 7600).into(), ([127, 0, 0, 1], 7602).into()));
    assert!(error_message("listen = 'n1.example.com:7600'").contains("Set host names in advertise"));
}

#[test]
fn flags_override_environment_overrides_file() {
    let mut layers = Layers::default();
    layers.add_flag("cores", "1".to_owned());
    layers.add_environment([("SLOOP_CORES".to_owned(), "2".to_owned()), ("SLOOP_NAME".to_owned(), "env".to_owned())]);
    layers.add_toml("s.toml".as_ref(), "cores = 3\nname = 'file'\npin = false\n").unwrap();

    let config = Config::resolve(&layers, &host()).unwrap();

    assert_eq!((config.cores, config.name.as_str(), config.pin), (1, "env", false));
    let origin = |name| config.origins[name].to_string();
    assert_eq!(origin("cores"), "flag --cores");
    assert_eq!(origin("name"), "environment SLOOP_NAME");
    assert_eq!(origin("pin"), "s.toml line 3");
}

/// Otherwise every restart would stage the empty zone, and undo `sloop cluster zone` at the next commit.
#[test]
fn zone_from_unset_variables_is_no_zone() {
    for (text, expected) in [("", None), ("/", None), ("/a", Some("/a")), ("eu/a", Some("eu/a"))] {
        let mut layers = Layers::default();
        layers.add_environment([("SLOOP_ZONE".to_owned(), text.to_owned())]);
        assert_eq!(Config::resolve(&layers, &host()).unwrap().zone.as_deref(), expected);
    }
}

#[test]
fn variables_of_a_kubernetes_service_are_ignored() {
    let warnings = |variables: &[(&str, &str)]| {
        let mut layers = Layers::default();
        layers.add_environment(variables.iter().map(|(name, text)| (format!("SLOOP_{name}"), (*text).to_owned())));
        Config::resolve(&layers, &host()).unwrap().warnings()
    };
    let service = [
        ("SERVICE_HOST", "10.0.0.11"),
        ("SERVICE_PORT", "7600"),
        ("SERVICE_PORT_HTTP", "7601"),
        ("PORT", "tcp://10.0.0.11:7600"),
        ("PORT_7600_TCP", "tcp://10.0.0.11:7600"),
        ("PORT_7600_TCP_PROTO", "tcp"),
        ("PORT_7600_TCP_PORT", "7600"),
        ("PORT_7600_TCP_ADDR", "10.0.0.11"),
        ("PEERS_SERVICE_HOST", "10.0.0.12"),
        ("PEERS_PORT", "udp://10.0.0.12:7600"),
    ];
    assert_eq!(warnings(&service), [""; 0]);
    assert_eq!(warnings(&[("PORT", "7600"), ("HOST", "alder")]).len(), 2, "these were set by hand");
}

#[test]
fn join_and_bootstrap_are_mutually_exclusive() {
    let error = error_message("bootstrap = true\njoin = '10.0.0.5:7600'");
    assert!(error.contains("bootstrap") && error.contains("join is also set"), "{error}");
    assert!(from_file("bootstrap = true\njoin = ''").unwrap().bootstrap, "`config show` prints an empty join");
}

#[test]
fn units_are_parsed_and_formatted() {
    let config = from_file("memory = '192MiB'\nidle_timeout = '1m 30s'\n").unwrap();
    assert_eq!(config.memory, 192 << 20);
    assert_eq!(config.idle_timeout, Duration::from_secs(90));
    let encoded = |name| Setting::named(name).unwrap().toml_value(&config).unwrap();
    assert_eq!(encoded("memory"), "\"192MiB\"");
    assert_eq!(encoded("idle_timeout"), "\"1m 30s\"");
    assert_eq!(from_file("memory = 268435456").unwrap().memory, 256 << 20);
}

#[test]
fn parses_background_intervals_and_rates() {
    let defaults = from_file("").unwrap();
    assert!(!defaults.auto_join);
    let default_rate = |cores: u16| from_file(&format!("cores = {cores}")).unwrap().background_rate;
    assert_eq!([1, 4, 16].map(default_rate), [64 << 20, 64 << 20, 256 << 20]);
    assert_eq!(defaults.anti_entropy_interval, Duration::from_secs(5));
    assert_eq!(defaults.latency_objective, Duration::from_millis(20));
    assert_eq!(defaults.scrub_interval, Some(Duration::from_secs(604_800)));
    assert_eq!(from_file("scrub_interval = 'never'").unwrap().scrub_interval, None);
    assert_eq!(from_file("latency_objective = '100ms'").unwrap().latency_objective, Duration::from_millis(100));
    assert_eq!(defaults.tombstone_grace, Duration::from_secs(3_600));
    let given = "auto_join = true\nbackground_rate = '1MiB'\nanti_entropy_interval = '200ms'\ntombstone_grace = '2s'\n";
    let given = from_file(given).unwrap();
    assert_eq!((given.auto_join, given.background_rate), (true, 1 << 20));
    assert_eq!(
        (given.anti_entropy_interval, given.tombstone_grace),
        (Duration::from_millis(200), Duration::from_secs(2))
    );
    assert_eq!(
        error_message("background_rate = '1KiB'"),
        "background_rate: 1KiB per second is too low: set at least 64KiB (s.toml line 1)"
    );
}

#[test]
fn unknown_setting_reports_line_and_suggestion() {
    assert_eq!(
        error_message("name = 'a'\n\nmemroy = '1GiB'\n"),
        "s.toml line 3: unknown setting \"memroy\": did you mean \"memory\"?"
    );
}

#[test]
fn invalid_value_reports_its_origin() {
    assert_eq!(error_message("\ncores = 0"), "cores: \"0\" is not an integer from 1 to 1024 (s.toml line 2)");
    assert_eq!(
        error_message("memory = '1MiB'"),
        "memory: 1MiB is not enough for cores = 1: set at least 96MiB, or fewer cores (s.toml line 1)"
    );
    assert_eq!(
        error_message("memory = 'lots'"),
        "memory: \"lots\" is not a size such as \"64MiB\" or \"2GiB\" (s.toml line 1)"
    );
    assert_eq!(error_message("pin = 'yes'"), "pin: \"yes\" is neither true nor false (s.toml line 1)");
    assert_eq!(error_message("listen = [1]"), "listen: it takes one value, not an array (s.toml line 1)");
    assert!(error_message("listen = 'here'").starts_with("listen: \"here\" is not an IP address with a port"));
    assert!(error_message("idle_timeout = '0s'").contains("the duration must be greater than 0"));
    assert!(error_message("log_level = 'infoo'").contains("is not one of error, warn"));
    assert!(error_message("name = 'a b'").contains("is not a name"));
}

#[test]
fn listeners_must_have_distinct_addresses() {
    assert_eq!(
        error_message("listen = '127.0.0.1:7601'"),
        "http: 127.0.0.1:7601 is also the address of the binary protocol (default)"
    );
    assert!(from_file("listen = '127.0.0.1:0'\nhttp = '127.0.0.1:0'").is_ok());
}

#[test]
fn invalid_toml_reports_line_number() {
    assert!(error_message("name = 'a'\ncores = = 1\n").starts_with("s.toml line 2: "));
}

#[test]
fn exposed_node_needs_token_or_insecure() {
    let error = error_message("http = '0.0.0.0:7601'");
    assert!(error.contains("--insecure") && error.contains("token_file"), "{error}");
    assert!(from_file("http = '0.0.0.0:7601'\ninsecure = true").is_ok());
    let exposed = "listen = '[::]:7600'\nadvertise = '10.0.0.5:7600'";
    let error = error_message(&format!("{exposed}\ntoken = 'token-0123456789'"));
    assert!(error.contains("--insecure") && error.contains("cluster_secret_file"), "{error}");
    assert!(from_file(&format!("{exposed}\ntoken = 'token-0123456789'\ncluster_secret = '0123456789abcdef'")).is_ok());
}

#[test]
fn exposed_node_rejects_weak_token() {
    let exposed = from_file("http = '0.0.0.0:7601'\ntoken = 'token-0123456789'").unwrap();
    for weak in ["a", "0123456789abcde", "aaaaaaaaaaaaaaaaaaaa"] {
        for port in ["http", "redis"] {
            let file = format!("{port} = '0.0.0.0:7609'\ntoken = '{weak}'");
            assert!(error_message(&file).starts_with("token is too short"), "{file}");
            assert!(from_file(&format!("{file}\ninsecure = true")).is_ok());
        }
        let local = from_file(&format!("token = '{weak}'")).unwrap();
        assert!(local.check_authentication(&exposed).is_err(), "a reload keeps the addresses");
    }
}

#[test]
fn rejects_weak_or_reused_cluster_secret() {
    let public = "listen = '10.0.0.5:7600'\ntoken = 'token-0123456789'";
    for weak in ["a", "0123456789abcde", "aaaaaaaaaaaaaaaaaaaa"] {
        assert!(error_message(&format!("{public}\ncluster_secret = '{weak}'")).contains("guessed offline"), "{weak}");
        assert!(from_file(&format!("cluster_secret = '{weak}'")).is_ok(), "only this machine reaches the node");
    }
    assert!(
        error_message("http = '10.0.0.5:7601'\ntoken = 'token-0123456789'\ncluster_secret = 'a'")
            .contains("guessed offline")
    );
    let second = format!("{public}\ncluster_secret = '0123456789abcdef'\naccepted_secret");
    assert!(error_message(&format!("{second} = 'a'")).starts_with("accepted_secret is too short"));
    assert!(
        error_message(&format!("{second} = 'token-0123456789'")).starts_with("accepted_secret is the same as token")
    );
    assert!(from_file(&format!("{second} = 'token-0123456789'\ninsecure = true")).is_ok(), "a rotation needs this");
    assert!(error_message("token = 'a'\ncluster_secret = 'a'").starts_with("cluster_secret is the same as token"));

    let acl = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(acl.path(), format!("shop sha256:{} read cart:", hex::encode(TokenHash::of(b"a").0))).unwrap();
    for setting in ["token", "cluster_secret", "accepted_secret"] {
        let error = error_message(&format!("acl_file = {:?}\n{setting} = 'a'", acl.path()));
        assert!(error.starts_with(&format!("{setting} is the same as the token \"shop\"")), "{error}");
    }
}

#[test]
fn lists_can_be_arrays() {
    let config = from_file("join = ['a:1', 'b:2']\nlog_level = ['info', 'sloop_runtime=debug']").unwrap();
    assert_eq!(config.join, ["a:1", "b:2"]);
    assert_eq!(config.log_level, "info,sloop_runtime=debug");
    assert!(from_file("\u{feff}join = []\r\n").unwrap().join.is_empty());
    assert_eq!(error_message("join = ['a:1', 2]"), "join: every item of the array must be a string (s.toml line 1)");
}

#[test]
fn reload_cannot_disable_authentication_when_exposed() {
    let local = from_file("listen = '127.0.0.1:7600'").unwrap();
    assert!(local.check_authentication(&local).is_ok());
    let exposed = from_file("listen = '10.0.0.5:7600'\ninsecure = true").unwrap();
    let error = local.check_authentication(&exposed).unwrap_err().message;
    assert!(error.contains("10.0.0.5:7600"), "{error}");
}

#[test]
fn redis_port_is_optional_and_protected() {
    assert_eq!(from_file("").unwrap().redis, None);
    assert_eq!(from_file("redis = 'localhost:6379'").unwrap().redis, Some(([127, 0, 0, 1], 6379).into()));
    let error = error_message("redis = '0.0.0.0:7602'");
    assert!(error.contains("reach redis = \"0.0.0.0:7602\", and there is no authentication token"), "{error}");
    assert!(from_file("redis = '0.0.0.0:7602'\ntoken = 'token-0123456789'").is_ok());
    assert!(from_file("redis = '0.0.0.0:7602'\ninsecure = true").is_ok());
    assert!(error_message("redis = '127.0.0.1:7601'").starts_with("redis: 127.0.0.1:7601 is also the address of HTTP"));
}

#[test]
fn the_advertised_address_must_be_reachable() {
    let error = error_message("listen = '0.0.0.0:7600'\ninsecure = true");
    assert!(error.contains("advertise"), "{error}");
    assert!(error_message("advertise = '0.0.0.0:7600'").contains("other nodes cannot reach"));
    assert!(from_file("listen = '0.0.0.0:7600'\nadvertise = '10.0.0.5:7600'\ninsecure = true").is_ok());
}

#[test]
fn join_takes_comma_separated_addresses() {
    let config = from_file("join = 'a:7600, 10.0.0.5:7600,'").unwrap();
    assert_eq!(config.join, ["a:7600", "10.0.0.5:7600"]);
    assert!(error_message("join = 'a'").contains("is not an address"));
    assert!(from_file("join = ''").unwrap().join.is_empty());
    for empty in ["", ","] {
        assert_eq!(
            flag_error("join", empty),
            "join: it is empty: give the addresses of other nodes, or omit it to bootstrap a cluster (flag --join)"
        );
    }
}

#[test]
fn quorums_default_to_majority() {
    assert_eq!(from_file("").unwrap().replication, ReplicationConfig { n: 3, r: 2, w: 2 });
    assert_eq!(from_file("replicas = 5\nread_quorum = 1").unwrap().replication, ReplicationConfig { n: 5, r: 1, w: 3 });
    assert_eq!(from_file("write_quorum = 'local'").unwrap().replication.w, sloop_wire::quorum::LOCAL_QUORUM);
    assert!(error_message("replicas = 2\nwrite_quorum = 3").contains("1 to 2"));
}

#[test]
fn partitions_are_a_power_of_two() {
    assert_eq!(from_file("").unwrap().partitions, 1_024);
    assert_eq!(from_file("partitions = 4096").unwrap().partitions, 4_096);
    for invalid in [0, 8, 1_000, 32_768, 65_536] {
        let error = error_message(&format!("partitions = {invalid}"));
        assert!(error.contains("is not a power of two from 16 to 16384"), "{error}");
    }
}

#[test]
fn token_file_is_read_but_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    std::fs::write(&path, "sesame\n").unwrap();

    let config = from_file(&format!("token_file = '{}'", path.display())).unwrap();

    assert_eq!(config.token.as_ref().unwrap().reveal(), "sesame");
    assert!(!format!("{config:?}").contains("sesame"));
    assert!(!format!("{:?}", config.effective_settings().collect::<Vec<_>>()).contains("sesame"));
    assert!(error_message("token = 'a'\ntoken_file = 'b'").contains("keep one"));
    assert!(error_message("token_file = '/nowhere/token'").contains("/nowhere/token: No such file"));
    for secret in ["hunter2", "/Hunter2", "a/Hunter2"] {
        let error = error_message(&format!("token_file = '{secret}'"));
        assert!(error.contains("may be the secret itself") && !error.contains(secret), "{error}");
    }
    assert!(error_message("token = 'two words'").contains("visible ASCII"));
}

#[test]
fn unknown_variable_causes_a_warning() {
    let mut layers = Layers::default();
    layers.add_environment([
        ("SLOOP_CORE".to_owned(), "2".to_owned()),
        ("SLOOP_ADDR".to_owned(), "127.0.0.1:1".to_owned()),
        ("HOME".to_owned(), "/".to_owned()),
    ]);
    assert_eq!(layers.warnings, ["the environment variable SLOOP_CORE is not a setting: did you mean SLOOP_CORES?"]);
}

#[test]
fn printed_configuration_round_trips() {
    let config = from_file("cores = 3\nmemory = '650MiB'\nlog_format = 'json'\nname = 'x'\n").unwrap();
    let printed: String = config
        .effective_settings()
        .filter_map(|(setting, value, _)| Some(format!("{} = {}\n", setting.name, value?)))
        .collect();
    let again = from_file(&printed).unwrap();
    assert_eq!(Config { origins: config.origins.clone(), ..again }, config);
}

#[test]
fn rejects_more_memory_than_available() {
    let error = flag_error("memory", "17GiB");
    assert!(error.contains("17GiB is more than this process may use: 16GiB"), "{error}");
}

#[test]
fn rejects_endless_file() {
    let error = Layers::default().add_file(Path::new("/dev/zero")).unwrap_err().message;
    assert!(error.contains("more than 1048576 bytes"), "{error}");
    let error = flag_error("token_file", "/dev/zero");
    assert!(error.contains("more than 4096 bytes"), "{error}");
}

fn serve(words: &[&str]) -> Result<Serve, argh::EarlyExit> {
    Serve::from_args(&["sloop", "serve"], words)
}

#[test]
fn help_lists_every_setting() {
    let help = serve(&["--help"]).unwrap_err().output;
    let words: Vec<&str> = help.split_whitespace().collect();
    for setting in SETTINGS {
        assert!(words.contains(&&*setting.option()), "{}", setting.name);
        let about: Vec<&str> = setting.help.split_whitespace().collect();
        assert!(words.windows(about.len()).any(|window| window == about), "{}", setting.name);
    }
}

#[test]
fn parses_options_and_switches() {
    let words = ["--name", "n1", "--no-pin", "--auto-join", "--insecure", "--data-dir", "--odd"];
    let config = serve(&words).unwrap().config().unwrap();
    assert_eq!((&*config.name, config.pin, config.auto_join, config.insecure), ("n1", false, true, true));
    assert_eq!(config.data_dir, PathBuf::from("--odd"));
}

#[test]
fn unknown_option_suggests_closest() {
    let error = |words: &[&str]| serve(words).unwrap_err().output;
    assert_eq!(error(&["--memroy", "1GiB"]), "unknown option --memroy: did you mean --memory?\n");
    assert_eq!(error(&["--name"]), "--name needs a value\n");
    assert_eq!(error(&["--pin", "--no-pin"]), "pin is given twice\n");
}

/// Generates TOML values of all the types that settings have.
fn any_value() -> impl Strategy<Value = String> {
    prop_oneof![
        (0_u64..70_000).prop_map(|number| number.to_string()),
        any::<bool>().prop_map(|flag| flag.to_string()),
        "[0-9]{1,3}(ms|s|m|h|KiB|MiB|GiB)".prop_map(|quantity| format!("'{quantity}'")),
        "[a-z0-9.:/,-]{0,12}".prop_map(|text| format!("'{text}'")),
        "\\PC{0,8}",
    ]
}

#[test]
fn origin_of_default_cores_names_the_limit() {
    let origin = |text| from_file(text).unwrap().origin("cores").to_string();
    assert_eq!(origin("memory = '200MiB'"), "default, decided by the memory setting of 200MiB");
    assert_eq!(origin("cores = 2"), "s.toml line 1");
}

proptest! {
    /// Secrets are left out, because their files would be read.
    #[test]
    fn any_valid_file_round_trips(
        lines in proptest::collection::btree_map(0..SETTINGS.len(), any_value(), 0..5)
    ) {
        let is_secret = |i: &usize| matches!(SETTINGS[*i].value, super::settings::Value::Secret);
        let lines = lines.iter().filter(|(i, _)| !is_secret(i));
        let text: String = lines.map(|(i, value)| format!("{} = {value}\n", SETTINGS[*i].name)).collect();
        if let Ok(config) = from_file(&text) {
            let printed = |config: &Config| -> Vec<(&str, String)> {
                config.effective_settings().filter_map(|(setting, value, _)| Some((setting.name, value?))).collect()
            };
            let file: String = printed(&config).iter().map(|(name, value)| format!("{name} = {value}\n")).collect();
            let again = from_file(&file).expect("what is shown can be used as a file");
            prop_assert_eq!(printed(&again), printed(&config), "{}", file);
        }
    }
}

#[test]
fn weak_settings_cause_warnings() {
    let warnings = |flags: &str| {
        let serve = Serve::from_args(&["serve"], &Vec::from_iter(flags.split(' '))).unwrap();
        Config { host_warnings: vec![], ..serve.config().unwrap() }.warnings().join("\n")
    };
    for flags in ["--token a", "--replicas 1", "--read-quorum local --write-quorum local", "--experiments"] {
        assert_eq!(warnings(flags), "", "{flags}");
    }
    for (flags, expected) in [
        ("--http 0.0.0.0:1 --insecure --token a", "token is easy to guess"),
        ("--redis 0.0.0.0:1 --insecure --token aaaaaaaaaaaaaaaaaaaa", "token is easy to guess"),
        ("--http 0.0.0.0:1 --insecure --token a", "in the command line"),
        ("--http 0.0.0.0:1 --insecure --token a", "not encrypted"),
        ("--http 0.0.0.0:1 --insecure --token a --experiments", "load tests"),
        ("--http 0.0.0.0:1 --insecure", "anyone may read"),
        ("--listen 10.0.0.1:1 --insecure --token a", "pose as nodes"),
        ("--listen 10.0.0.1:1 --insecure --cluster-secret a", "cluster_secret is easy to guess"),
        ("--cluster-secret a --accepted-secret b", "once the rotation"),
        ("--replicas 1 --join a:1", "loses keys"),
        ("--write-quorum 1 --read-quorum 3", "lose acknowledged writes"),
        ("--read-quorum 1", "miss acknowledged writes"),
        ("--scrub-interval never", "corruption"),
        ("--no-hints", "--no-hints"),
        ("--fifo-repairs", "--fifo-repairs"),
        ("--no-sac", "--no-sac"),
        ("--disk-delay file", "--disk-delay"),
    ] {
        assert!(warnings(flags).contains(expected), "{flags}: {}", warnings(flags));
    }
}
