//! The options of `sloop bench`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use argh::FromArgs;
use bytesize::ByteSize;
use serde_json::{Value as Json, json};
use sloop_loadgen::driver::{Limit, LoadConfig};
use sloop_loadgen::sloop_codec::RequestConfig;
use sloop_loadgen::workload::{Distribution, MAX_KEYS, Properties, Workload};
use sloop_wire::handshake::Token;
use sloop_wire::limits::{MAX_TTL, MAX_VALUE_BYTES, MIN_TTL};
use sloop_wire::quorum::parse_quorum;

use crate::command::CliError;
use crate::files::read_text;
use crate::options::{ClientArgs, check_range, parse_bounded_duration, parse_choice, parse_duration_arg, token};

const MAX_WORKLOAD_BYTES: u64 = 1_024 * 1_024;

const DEFAULT_KEYS: u64 = 1_000_000;
const DEFAULT_VALUE_BYTES: usize = 100;
const DEFAULT_DURATION: Duration = Duration::from_secs(10);
const MAX_DURATION: Duration = Duration::from_secs(86_400);

/// The default warm-up. There is none by default if `--operations` limits the run.
const DEFAULT_WARMUP: Duration = Duration::from_secs(1);

/// Measure the throughput and latency of a running cluster. The benchmark uses only keys that start with ".sloop" or
/// "=.sloop", and does not delete them.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "bench", help_triggers("-h", "--help"))]
pub(crate) struct Bench {
    /// put, get, sessions, YCSB workload a, b, c, d or f, a YCSB properties file, or =get, =cas or =add on linearizable
    /// keys (default: put)
    #[argh(option, default = "String::from(\"put\")")]
    pub(super) workload: String,
    /// key distribution: uniform, zipfian, latest or recent (default: set by the workload)
    #[argh(option)]
    pub(super) distribution: Option<String>,
    /// number of keys (default: 1000000)
    #[argh(option)]
    pub(super) keys: Option<u64>,
    /// value size in bytes, or with a unit, such as 4KiB (default: 100)
    #[argh(option)]
    pub(super) value_size: Option<String>,
    /// time to live of each value, such as 1m (default: no expiry)
    #[argh(option)]
    pub(super) ttl: Option<String>,
    /// number of replicas that reads and writes wait for, or `local` (default: the cluster's R and W)
    #[argh(option, from_str_fn(parse_quorum))]
    pub(super) quorum: Option<u8>,
    /// number of connections, rounded up so that each thread has equally many to every core; the rounding adds no
    /// requests in flight (default: 64)
    #[argh(option, default = "64")]
    pub(super) connections: usize,
    /// requests in flight per connection, on average (default: 1)
    #[argh(option, default = "1")]
    pub(super) pipeline: u16,
    /// number of client threads (default: 1)
    #[argh(option, default = "1")]
    pub(super) threads: usize,
    /// duration of the measurement (default: 10s)
    #[argh(option)]
    pub(super) duration: Option<String>,
    /// number of operations to measure, instead of --duration
    #[argh(option)]
    pub(super) operations: Option<u64>,
    /// warm-up period before the measurement (default: 1s, or 0s with --operations)
    #[argh(option)]
    pub(super) warmup: Option<String>,
    /// target throughput in operations per second; latency is then measured from each operation's scheduled start
    /// (default: unlimited)
    #[argh(option)]
    pub(super) rate: Option<f64>,
    /// write every key before measuring; add --operations 0 to stop there
    #[argh(switch)]
    pub(super) preload: bool,
    /// omit the operation ids that the bundled clients attach to writes
    #[argh(switch)]
    pub(super) no_operation_ids: bool,
    /// spread the connections over --addr, instead of sending each request to the core that serves its key
    #[argh(switch)]
    pub(super) no_routing: bool,
    /// random seed; the same seed generates the same operations (default: 0)
    #[argh(option, default = "0")]
    pub(super) seed: u64,
    /// new file in which to record all operations for `sloop check`
    #[argh(option, from_str_fn(crate::options::parse_path))]
    pub(super) history: Option<String>,
    /// print the result as JSON
    #[argh(switch)]
    pub(super) json: bool,
    /// comma-separated node addresses (default: $SLOOP_ADDR, or 127.0.0.1:7600)
    #[argh(option)]
    pub(super) addr: Option<String>,
    /// authentication token (default: $SLOOP_TOKEN, or read from $SLOOP_TOKEN_FILE)
    #[argh(option)]
    pub(super) token: Option<String>,
    /// connect with TLS, trusting the CA certificate in this file (default: $SLOOP_TLS_CA)
    #[argh(option, from_str_fn(crate::options::parse_path))]
    pub(super) tls_ca: Option<PathBuf>,
}

/// The parsed options.
#[derive(Clone, Debug)]
pub(super) struct BenchConfig {
    pub(super) workload: Workload,
    /// The load generator's configuration. The node addresses are filled in later.
    pub(super) load: LoadConfig,
    pub(super) requests: RequestConfig,
    /// Properties of the workload file that have no effect.
    pub(super) ignored: Vec<String>,
}

impl Bench {
    /// Parses all options except the connection options. Command-line options override the workload file.
    pub(super) fn config(&self) -> Result<BenchConfig, CliError> {
        let named = Workload::named(&self.workload, self.keys.unwrap_or(DEFAULT_KEYS), DEFAULT_VALUE_BYTES);
        let (workload, operations, rate, ignored) = match self.linearizable_workload()?.or(named) {
            Some(named) => (named, None, None, vec![]),
            None => {
                let Properties { mix, distribution, keys, value_bytes, operations, rate, ignored } =
                    properties(&self.workload)?;
                let name = self.workload.clone();
                let keys = self.keys.or(keys).unwrap_or(DEFAULT_KEYS);
                (Workload { name, mix, distribution, keys, value_bytes }, operations, rate, ignored)
            }
        };
        let limit = self.limit(operations)?;
        let workload = self.apply_overrides(workload)?;
        let load = self.load_config(limit, self.rate.or(rate))?;
        let quorum = self.quorum.unwrap_or(0);
        let requests = RequestConfig {
            read_quorum: quorum,
            write_quorum: quorum,
            operation_ids: !self.no_operation_ids,
            ttl: self.ttl()?,
            ..RequestConfig::default()
        };
        Ok(BenchConfig { workload, load, requests, ignored })
    }

    fn linearizable_workload(&self) -> Result<Option<Workload>, CliError> {
        let name = &self.workload;
        let workload = Workload::linearizable(name, self.connections.max(1), DEFAULT_VALUE_BYTES);
        let conflicts = [
            ("--keys", self.keys.is_some()),
            ("--distribution", self.distribution.is_some()),
            ("--pipeline", self.pipeline > 1),
            ("--history", self.history.is_some()),
            ("--preload", self.preload && name == "=add"),
        ];
        match conflicts.into_iter().find(|(_, is_set)| *is_set) {
            Some((option, _)) if workload.is_some() => {
                Err(CliError::usage(format!("{option} does not apply to --workload {name}: omit it")))
            }
            _ => Ok(workload),
        }
    }

    fn ttl(&self) -> Result<Option<Duration>, CliError> {
        let Some(text) = &self.ttl else { return Ok(None) };
        let ttl = parse_duration_arg("--ttl", text)?;
        if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
            return Err(CliError::usage(format!("--ttl {text}: choose 1 ms to 100 years")));
        }
        Ok(Some(ttl))
    }

    fn apply_overrides(&self, mut workload: Workload) -> Result<Workload, CliError> {
        check_range("--keys", workload.keys, 1, MAX_KEYS)?;
        if let Some(text) = &self.value_size {
            workload.value_bytes = value_size(text)?;
        }
        if let Some(name) = &self.distribution {
            workload.distribution = parse_choice("--distribution", name, Distribution::NAMES)?;
        }
        Ok(workload)
    }

    fn limit(&self, from_file: Option<u64>) -> Result<Limit, CliError> {
        match (&self.duration, self.operations) {
            (Some(_), Some(_)) => Err(CliError::usage("--duration and --operations: choose one")),
            (Some(duration), None) => Ok(Limit::Time(parse_bounded_duration("--duration", duration, MAX_DURATION)?)),
            (None, operations) => match operations.or(from_file) {
                Some(operations) => Ok(Limit::Operations(operations)),
                None => Ok(Limit::Time(DEFAULT_DURATION)),
            },
        }
    }

    fn load_config(&self, limit: Limit, rate: Option<f64>) -> Result<LoadConfig, CliError> {
        check_range("--threads", self.threads as u64, 1, 256)?;
        check_range("--connections", self.connections as u64, self.threads as u64, 60_000)?;
        check_range("--pipeline", self.pipeline.into(), 1, 10_000)?;
        if let Some(rate) = rate
            && !(0.001..=1e9).contains(&rate)
        {
            return Err(CliError::usage(format!("--rate {rate}: choose 0.001 to 1000000000 operations per second")));
        }
        let warmup = match &self.warmup {
            Some(warmup) => parse_bounded_duration("--warmup", warmup, MAX_DURATION)?,
            None if matches!(limit, Limit::Time(_)) => DEFAULT_WARMUP,
            None => Duration::ZERO,
        };
        Ok(LoadConfig { pipeline: self.pipeline, warmup, rate, ..LoadConfig::new(vec![], self.connections, limit) })
    }

    pub(super) fn token(&self) -> Result<Token, CliError> {
        Token::new(token(self.token.clone())?.unwrap_or_default()).map_err(CliError::usage)
    }

    /// Returns the connection options.
    pub(super) fn client_args(&self) -> ClientArgs {
        ClientArgs { addr: self.addr.clone(), token: self.token.clone(), tls_ca: self.tls_ca.clone(), deadline: None }
    }

    /// Returns the configuration of the run, for the JSON output.
    pub(super) fn config_json(&self, config: &BenchConfig) -> Json {
        let BenchConfig { workload, load, requests, .. } = config;
        json!({
            "workload": workload.name,
            "distribution": workload.distribution.name(),
            "keys": workload.keys,
            "value_bytes": workload.value_bytes,
            "connections": load.connections,
            "pipeline": load.pipeline,
            "routing": !self.no_routing,
            "threads": self.threads,
            "rate": load.rate,
            "warmup": load.warmup.as_secs_f64(),
            "operation_ids": requests.operation_ids,
            "ttl": requests.ttl.map(|ttl| ttl.as_secs_f64()),
            "quorum": self.quorum.map(sloop_admin_api::quorum::DefaultQuorum),
            "seed": self.seed,
        })
    }
}

fn properties(path: &str) -> Result<Properties, CliError> {
    let text = read_text(Path::new(path), MAX_WORKLOAD_BYTES).map_err(|error| {
        let names = Workload::names().chain(["=get", "=cas", "=add"]).collect::<Vec<_>>().join(", ");
        CliError::usage(format!("--workload {path}: choose {names}, or a file with YCSB's properties: {error}"))
    })?;
    Properties::parse(&text).map_err(|error| CliError::usage(format!("--workload {path}: {error}")))
}

fn value_size(text: &str) -> Result<usize, CliError> {
    let invalid = |error: String| CliError::usage(format!("--value-size {text}: {error}"));
    let size: ByteSize = text.parse().map_err(invalid)?;
    check_range("--value-size", size.as_u64(), 0, MAX_VALUE_BYTES as u64)?;
    Ok(size.as_u64() as usize)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn parse(args: &[&str]) -> Result<BenchConfig, CliError> {
        Bench::from_args(&["sloop", "bench"], args).expect("the options exist").config()
    }

    #[test]
    fn all_options_have_defaults() {
        let BenchConfig { workload, load, .. } = parse(&[]).unwrap();
        assert_eq!((workload.name.as_str(), workload.keys, workload.value_bytes), ("put", 1_000_000, 100));
        assert_eq!((load.connections, load.pipeline, load.rate), (64, 1, None));
        assert_eq!((load.warmup, load.limit), (Duration::from_secs(1), Limit::Time(Duration::from_secs(10))));
    }

    #[test]
    fn options_change_the_workload_and_the_limit() {
        let args = ["--workload", "a", "--distribution", "latest", "--keys", "7", "--value-size", "4KiB"];
        let BenchConfig { workload, load, .. } = parse(&[&args[..], &["--operations", "5"]].concat()).unwrap();
        assert_eq!((workload.distribution, workload.keys, workload.value_bytes), (Distribution::Latest, 7, 4_096));
        assert_eq!((load.warmup, load.limit), (Duration::ZERO, Limit::Operations(5)));
    }

    #[test]
    fn request_options_default_to_client_defaults() {
        assert_eq!(parse(&[]).unwrap().requests, RequestConfig::default());
        let requests = parse(&["--no-operation-ids", "--ttl", "1m"]).unwrap().requests;
        assert_eq!((requests.operation_ids, requests.ttl), (false, Some(Duration::from_secs(60))));
    }

    #[test]
    fn options_override_the_workload_file() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let text =
            "recordcount=50\noperationcount=60\nfieldcount=1\nrequestdistribution=zipfian\ntarget=9\nthreadcount=3";
        file.write_all(text.as_bytes()).unwrap();
        let path = file.path().to_str().unwrap();
        let BenchConfig { workload, load, ignored, .. } = parse(&["--workload", path]).unwrap();
        assert_eq!((workload.distribution, workload.keys, workload.value_bytes), (Distribution::Zipfian, 50, 100));
        assert_eq!((load.rate, load.limit), (Some(9.0), Limit::Operations(60)));
        assert_eq!(ignored, ["threadcount"]);

        let args = ["--workload", path, "--keys", "8", "--duration", "2s", "--rate", "10", "--value-size", "1"];
        let BenchConfig { workload, load, .. } = parse(&args).unwrap();
        assert_eq!((workload.keys, workload.value_bytes), (8, 1));
        assert_eq!((load.rate, load.limit), (Some(10.0), Limit::Time(Duration::from_secs(2))));
    }

    #[test]
    fn invalid_options_are_usage_errors() {
        let cases: [(&[&str], &str); 12] = [
            (&["--workload", "=cas", "--pipeline", "2"], "--pipeline does not apply to --workload =cas"),
            (&["--workload", "e"], "--workload e: choose put, get, a, b, c, d, f, sessions, =get, =cas, =add, or"),
            (&["--distribution", "even"], "--distribution even: choose uniform, zipfian, latest"),
            (&["--ttl", "0ms"], "--ttl 0ms: choose 1 ms to 100 years"),
            (&["--keys", "0"], "--keys 0: choose 1 to 500000000000"),
            (&["--value-size", "11MiB"], "--value-size 11534336: choose 0 to 10485760"),
            (&["--value-size", "much"], "--value-size much: "),
            (&["--duration", "1s", "--operations", "1"], "--duration and --operations: choose one"),
            (&["--duration", "2days"], "--duration 2days: at most 1day"),
            (&["--connections", "3", "--threads", "4"], "--connections 3: choose 4 to 60000"),
            (&["--pipeline", "0"], "--pipeline 0: choose 1 to 10000"),
            (&["--rate", "0"], "--rate 0: choose 0.001 to 1000000000 operations per second"),
        ];
        for (args, message) in cases {
            let error = parse(args).unwrap_err();
            assert!(error.message.starts_with(message) && error.code == 2, "{args:?}: {error:?}");
        }
    }
}
