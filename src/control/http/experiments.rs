//! `/admin/experiments`: load tests, and experiments of the lab, that the dashboard starts and shows. The setting
//! `experiments` must allow them, so that nobody can load a production cluster with a click.

use std::net::SocketAddr;
use std::process::{Output, Stdio};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use sloop_protocol::ring::{Liveness, View};
use sloop_runtime::clock::Clock;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::access::{AuthorizedRequest, Requester, bearer};
use super::{ApiError, AppState, Result, request, response};
use crate::node::{BenchRequest, Experiment, ExperimentLauncher, MAX_RATE, MAX_SECONDS};

/// Experiments that are remembered.
const MAX_RUNS: usize = 20;

#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ExperimentRun {
    /// Counts the experiments of this node, from 1.
    id: u64,
    /// The load; null for an experiment of the lab.
    #[serde(flatten)]
    load: Option<BenchRequest>,
    /// The name of an experiment of the lab; null for a load.
    job: Option<String>,
    /// In milliseconds since 1970.
    started_at: u64,
    /// Null while the load runs.
    ended_at: Option<u64>,
    /// What came of it; null while the load runs, and if it was stopped or failed.
    result: Option<BenchResult>,
    /// What was checked; empty while the experiment runs, and for a load.
    claims: Vec<AssertionResult>,
    /// The report of an experiment of the lab: a file on the machine of this node.
    report: Option<String>,
    /// Why there is no result.
    failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct AssertionResult {
    /// The claim in words.
    that: String,
    /// Whether it holds.
    holds: bool,
    /// What was measured.
    found: String,
}

/// What `sloop lab run --json` prints.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct LabResult {
    claims: Vec<AssertionResult>,
    report: String,
}

/// What came of an experiment.
enum Outcome {
    Load(BenchResult),
    Lab(LabResult),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct BenchResult {
    /// Requests a second.
    throughput: f64,
    /// Requests that failed.
    errors: u64,
    /// Milliseconds within which 99 % of the reads were done; null if there were none.
    read_p99: Option<f64>,
    /// Milliseconds within which 99 % of the writes were done; null if there were none.
    write_p99: Option<f64>,
}

/// The experiments of a node. Only one runs at a time.
pub(super) struct Experiments {
    clock: Clock,
    runs: watch::Sender<Runs>,
}

#[derive(Default)]
struct Runs {
    /// The newest first.
    all: Vec<ExperimentRun>,
    /// The task that waits for the newest process.
    task: Option<AbortHandle>,
}

impl Runs {
    fn running(&mut self) -> Option<&mut ExperimentRun> {
        self.all.first_mut().filter(|run| run.ended_at.is_none())
    }
}

impl Experiments {
    pub(super) fn new() -> Arc<Experiments> {
        Arc::new(Experiments { clock: Clock::start(), runs: watch::Sender::default() })
    }

    fn json(&self) -> Response {
        response::json(&self.runs.borrow().all)
    }

    /// Adds an experiment, unless another one is running.
    fn try_start(&self, experiment: &Experiment) -> Result<()> {
        let (load, job) = match experiment {
            Experiment::Bench(load) => (Some(*load), None),
            Experiment::Lab(job) => (None, Some(job.clone())),
        };
        let run = ExperimentRun { load, job, started_at: self.clock.now().wall.0, ..ExperimentRun::default() };
        let is_begun = self.runs.send_if_modified(|runs| {
            let is_free = runs.running().is_none();
            if is_free {
                let id = runs.all.first().map_or(1, |last| last.id + 1);
                runs.all.insert(0, ExperimentRun { id, ..run });
                runs.all.truncate(MAX_RUNS);
            }
            is_free
        });
        if is_begun { Ok(()) } else { Err(ApiError::ExperimentRunning) }
    }

    /// The running experiment has ended.
    fn finish(&self, ended: Result<Outcome, String>) {
        let now = self.clock.now().wall.0;
        self.runs.send_modify(|runs| {
            let Some(run) = runs.running() else { return };
            run.ended_at = Some(now);
            match ended {
                Ok(Outcome::Load(result)) => run.result = Some(result),
                Ok(Outcome::Lab(LabResult { claims, report })) => (run.claims, run.report) = (claims, Some(report)),
                Err(failure) => run.failure = Some(failure),
            }
        });
    }
}

pub(super) async fn list(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    launcher(&api)?;
    Ok(api.experiments.json())
}

pub(super) async fn start(
    AuthorizedRequest { state: api, requester, uri, headers }: AuthorizedRequest,
    body: Body,
) -> Result {
    request::no_query(&uri)?;
    launcher(&api)?;
    let (body, _taken) = request::body(&headers, body, &requester.budget(&api.request_memory)).await?;
    let load: BenchRequest = request::arguments(&body, r#"{"workload": "a", "rate": 500, "seconds": 60}"#)?;
    check_range("rate", load.rate, MAX_RATE)?;
    check_range("seconds", load.seconds, MAX_SECONDS)?;
    launch(&api, &requester, &headers, &Experiment::Bench(load))
}

/// Runs an experiment of the lab on this cluster.
pub(super) async fn start_job(
    AuthorizedRequest { state: api, requester, uri, headers }: AuthorizedRequest,
    Path(job): Path<String>,
) -> Result {
    request::no_query(&uri)?;
    let is_plain = |job: &str| job.starts_with(|c: char| c.is_ascii_lowercase()) && !job.contains(['/', '.']);
    if !is_plain(&job) {
        return Err(ApiError::malformed(format!("{job:?} is no name of an experiment, such as ycsb")));
    }
    launch(&api, &requester, &headers, &Experiment::Lab(job))
}

fn launch(api: &AppState, requester: &Requester, headers: &HeaderMap, experiment: &Experiment) -> Result {
    let source = launcher(api)?;
    let view = api.view()?;
    let experiments = Arc::clone(&api.experiments);
    let begun = experiments.try_start(experiment);
    requester.audit("start an experiment", &begun);
    begun?;
    let command = source(experiment, &addresses(&view), bearer(headers));
    let work = tokio::spawn(async move { experiments.finish(run(command).await) });
    api.experiments.runs.send_modify(|runs| runs.task = Some(work.abort_handle()));
    Ok(api.experiments.json())
}

/// Stops the running experiment, if there is one.
pub(super) async fn stop(AuthorizedRequest { state: api, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let source = launcher(&api);
    requester.audit("stop the experiment", &source);
    source?;
    // This kills the process if it is still running.
    api.experiments.runs.borrow().task.iter().for_each(AbortHandle::abort);
    api.experiments.finish(Err("stopped".to_owned()));
    Ok(api.experiments.json())
}

fn launcher(api: &AppState) -> Result<&ExperimentLauncher> {
    api.node.experiments.as_ref().ok_or(ApiError::ExperimentsDisabled)
}

fn check_range(name: &str, found: u32, max: u32) -> Result<()> {
    if (1..=max).contains(&found) {
        return Ok(());
    }
    Err(ApiError::malformed(format!("{name}: {found} is not a whole number from 1 to {max}")))
}

/// Addresses of the nodes that respond and own data.
fn addresses(view: &View) -> Vec<SocketAddr> {
    let is_owner = |node| view.layout.nodes().binary_search_by_key(&node, |row| row.id).is_ok();
    let up = view.members.iter().filter(|member| member.liveness == Liveness::Up && is_owner(member.node));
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

/// The output of the process. It has a result even if some requests failed, or a claim does not hold.
fn parse_output(output: &Output) -> Option<Outcome> {
    let json: Json = serde_json::from_slice(&output.stdout).ok()?;
    if json.get("claims").is_some() {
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
