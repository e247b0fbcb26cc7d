//! `/admin/experiments`: load tests and lab experiments that the dashboard can start. They are disabled unless the
//! `experiments` setting is on, so that one click cannot overload a production cluster.

use std::net::SocketAddr;
use std::process::{Output, Stdio};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use sloop_replication::ring::{Liveness, View};
use sloop_runtime::clock::Clock;
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::access::{AuthorizedRequest, Requester, bearer_token};
use super::{ApiError, AppState, Result, request, response};
use crate::node::{BenchRequest, Experiment, ExperimentLauncher, MAX_RATE, MAX_SECONDS};

/// Number of recent runs that are retained.
const MAX_RUNS: usize = 20;

#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ExperimentRun {
    /// Sequence number on this node, starting at 1.
    id: u64,
    /// The parameters of a load test. Absent for a lab experiment.
    #[serde(flatten)]
    load: Option<BenchRequest>,
    /// Name of the lab experiment, or null for a load test.
    job: Option<String>,
    /// In milliseconds since the Unix epoch.
    started_at: u64,
    /// Null while the experiment is running.
    ended_at: Option<u64>,
    /// Result of a load test. Null while it is running, and if it was stopped or failed.
    result: Option<BenchResult>,
    /// Assertions of a lab experiment. Empty while it is running, and for a load test.
    assertions: Vec<AssertionResult>,
    /// Path of a lab experiment's report on this node's machine.
    report: Option<String>,
    /// Why there is no result.
    failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct AssertionResult {
    /// What the assertion requires.
    description: String,
    passed: bool,
    /// What was measured.
    detail: String,
}

/// The output of `sloop lab run --json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct LabResult {
    assertions: Vec<AssertionResult>,
    report: String,
}

/// The result of a finished experiment.
enum Outcome {
    Load(BenchResult),
    Lab(LabResult),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct BenchResult {
    /// Requests per second.
    throughput: f64,
    /// Number of failed requests.
    errors: u64,
    /// p99 read latency in milliseconds, or null if there were no reads.
    read_p99: Option<f64>,
    /// p99 write latency in milliseconds, or null if there were no writes.
    write_p99: Option<f64>,
}

/// The experiments of a node. Only one runs at a time.
pub(super) struct Experiments {
    clock: Clock,
    runs: watch::Sender<Runs>,
    /// Runs the tasks that own the processes. Unlike a front-end thread, it drops them when the node stops.
    control_thread: Handle,
}

#[derive(Default)]
struct Runs {
    /// The retained runs, newest first.
    retained_runs: Vec<ExperimentRun>,
    /// The task that waits for the latest experiment's process to exit.
    task: Option<AbortHandle>,
}

impl Runs {
    fn running(&mut self) -> Option<&mut ExperimentRun> {
        self.retained_runs.first_mut().filter(|run| run.ended_at.is_none())
    }
}

impl Experiments {
    /// Must be called on the control thread.
    pub(super) fn new() -> Arc<Experiments> {
        Arc::new(Experiments {
            clock: Clock::start(),
            runs: watch::Sender::default(),
            control_thread: Handle::current(),
        })
    }

    fn json(&self) -> Response {
        response::json(&self.runs.borrow().retained_runs)
    }

    /// Starts an experiment with its command. Fails if another one is running.
    fn try_start(self: &Arc<Self>, experiment: &Experiment, command: Command) -> Result<()> {
        let (load, job) = match experiment {
            Experiment::Bench(load) => (Some(*load), None),
            Experiment::Lab(job) => (None, Some(job.clone())),
        };
        let record = ExperimentRun { load, job, started_at: self.clock.now().wall.0, ..ExperimentRun::default() };
        let is_started = self.runs.send_if_modified(|runs| {
            let is_idle = runs.running().is_none();
            if is_idle {
                let id = runs.retained_runs.first().map_or(1, |last| last.id + 1);
                runs.retained_runs.insert(0, ExperimentRun { id, ..record });
                runs.retained_runs.truncate(MAX_RUNS);
                let experiments = Arc::clone(self);
                let task = self.control_thread.spawn(async move { experiments.finish(run(command).await) });
                runs.task = Some(task.abort_handle());
            }
            is_idle
        });
        if is_started { Ok(()) } else { Err(ApiError::ExperimentRunning) }
    }

    /// Records the outcome of the running experiment, if there is one, and ends it.
    fn finish(&self, outcome: Result<Outcome, String>) {
        let now = self.clock.now().wall.0;
        self.runs.send_modify(|runs| {
            // Aborting the task kills the process if it is still running.
            if let Some(task) = runs.task.take() {
                task.abort();
            }
            let Some(run) = runs.running() else { return };
            run.ended_at = Some(now);
            match outcome {
                Ok(Outcome::Load(result)) => run.result = Some(result),
                Ok(Outcome::Lab(LabResult { assertions, report })) => {
                    run.assertions = assertions;
                    run.report = Some(report);
                }
                Err(failure) => run.failure = Some(failure),
            }
        });
    }
}

pub(super) async fn list(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    launcher(&state)?;
    Ok(state.experiments.json())
}

pub(super) async fn start(
    AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest,
    body: Body,
) -> Result {
    request::require_empty_query(&uri)?;
    launcher(&state)?;
    let (body, _permit) = request::body(&headers, body, &requester.budget(&state.request_memory)).await?;
    let load: BenchRequest = request::arguments(&body, r#"{"workload": "a", "rate": 500, "seconds": 60}"#)?;
    check_range("rate", load.rate, MAX_RATE)?;
    check_range("seconds", load.seconds, MAX_SECONDS)?;
    launch(&state, &requester, &headers, &Experiment::Bench(load))
}

/// Runs a lab experiment against this cluster.
pub(super) async fn start_job(
    AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest,
    Path(job): Path<String>,
) -> Result {
    request::require_empty_query(&uri)?;
    let is_plain = |job: &str| job.starts_with(|c: char| c.is_ascii_lowercase()) && !job.contains(['/', '.']);
    if !is_plain(&job) {
        return Err(ApiError::malformed(format!("{job:?} is not a valid experiment name, such as ycsb")));
    }
    launch(&state, &requester, &headers, &Experiment::Lab(job))
}

fn launch(state: &AppState, requester: &Requester, headers: &HeaderMap, experiment: &Experiment) -> Result {
    let launcher = launcher(state)?;
    let view = state.view()?;
    let command = launcher(experiment, &addresses(&view), bearer_token(headers));
    let started = state.experiments.try_start(experiment, command);
    requester.audit("start an experiment", &started);
    started?;
    Ok(state.experiments.json())
}

/// Stops the running experiment, if there is one.
pub(super) async fn stop(AuthorizedRequest { state, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let enabled = launcher(&state);
    requester.audit("stop the experiment", &enabled);
    enabled?;
    state.experiments.finish(Err("stopped".to_owned()));
    Ok(state.experiments.json())
}

fn launcher(state: &AppState) -> Result<&ExperimentLauncher> {
    state.node.experiments.as_ref().ok_or(ApiError::ExperimentsDisabled)
}

fn check_range(name: &str, value: u32, max: u32) -> Result<()> {
    if (1..=max).contains(&value) {
        return Ok(());
    }
    Err(ApiError::malformed(format!("{name}: {value} is not an integer from 1 to {max}")))
}

/// Returns the addresses of the nodes in the layout that are up.
fn addresses(view: &View) -> Vec<SocketAddr> {
    let up = view.members.iter().filter(|member| member.liveness == Liveness::Up && view.layout.contains(member.node));
    up.map(|member| member.address).collect()
}

async fn run(mut command: Command) -> Result<Outcome, String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| format!("the experiment did not start: {error}"))?;
    parse_output(&output).ok_or_else(|| match String::from_utf8_lossy(&output.stderr).trim() {
        "" => format!("the experiment ended without a result: {}", output.status),
        message => message.to_owned(),
    })
}

/// Parses the output of an experiment's process, which prints a result even if some requests or assertions failed.
fn parse_output(output: &Output) -> Option<Outcome> {
    let json: Json = serde_json::from_slice(&output.stdout).ok()?;
    if json.get("assertions").is_some() {
        return serde_json::from_value(json).ok().map(Outcome::Lab);
    }
    let millis = |path| json.pointer(path).and_then(Json::as_f64).map(|micros| micros / 1_000.0);
    Some(Outcome::Load(BenchResult {
        throughput: json["throughput"].as_f64()?,
        errors: json["errors"].as_u64()?,
        read_p99: millis("/latencies/get/p99_us"),
        write_p99: millis("/latencies/put/p99_us"),
    }))
}
