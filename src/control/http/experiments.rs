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

use super::access::{CheckedRequest, Requester, bearer};
use super::{Api, Refusal, Result, reply, request};
use crate::node::{Experiment, Load, LoadSource, RATE_MAX, SECONDS_MAX};

/// Experiments that are remembered.
const RUNS_MAX: usize = 20;

#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Experiment", rename_all = "camelCase")]
pub(super) struct RunJson {
    /// Counts the experiments of this node, from 1.
    id: u64,
    /// The load; null for an experiment of the lab.
    #[serde(flatten)]
    load: Option<Load>,
    /// The name of an experiment of the lab; null for a load.
    job: Option<String>,
    /// In milliseconds since 1970.
    started_at: u64,
    /// Null while the load runs.
    ended_at: Option<u64>,
    /// What came of it; null while the load runs, and if it was stopped or failed.
    result: Option<ResultJson>,
    /// What was checked; empty while the experiment runs, and for a load.
    claims: Vec<ClaimJson>,
    /// The report of an experiment of the lab: a file on the machine of this node.
    report: Option<String>,
    /// Why there is no result.
    failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Claim")]
struct ClaimJson {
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
    claims: Vec<ClaimJson>,
    report: String,
}

/// What came of an experiment.
enum Ended {
    Load(ResultJson),
    Lab(LabResult),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Result", rename_all = "camelCase")]
struct ResultJson {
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
    all: Vec<RunJson>,
    /// The task that waits for the newest process.
    work: Option<AbortHandle>,
}

impl Runs {
    fn running(&mut self) -> Option<&mut RunJson> {
        self.all.first_mut().filter(|run| run.ended_at.is_none())
    }
}

impl Experiments {
    pub(super) fn new() -> Arc<Experiments> {
        Arc::new(Experiments { clock: Clock::start(), runs: watch::Sender::default() })
    }

    fn json(&self) -> Response {
        reply::json(&self.runs.borrow().all)
    }

    /// Adds an experiment, unless another one is running.
    fn begin(&self, experiment: &Experiment) -> Result<()> {
        let (load, job) = match experiment {
            Experiment::Load(load) => (Some(*load), None),
            Experiment::Lab(job) => (None, Some(job.clone())),
        };
        let run = RunJson { load, job, started_at: self.clock.now().wall.0, ..RunJson::default() };
        let is_begun = self.runs.send_if_modified(|runs| {
            let is_free = runs.running().is_none();
            if is_free {
                let id = runs.all.first().map_or(1, |last| last.id + 1);
                runs.all.insert(0, RunJson { id, ..run });
                runs.all.truncate(RUNS_MAX);
            }
            is_free
        });
        if is_begun { Ok(()) } else { Err(Refusal::Experimenting) }
    }

    /// The running experiment has ended.
    fn end(&self, ended: Result<Ended, String>) {
        let now = self.clock.now().wall.0;
        self.runs.send_modify(|runs| {
            let Some(run) = runs.running() else { return };
            run.ended_at = Some(now);
            match ended {
                Ok(Ended::Load(result)) => run.result = Some(result),
                Ok(Ended::Lab(LabResult { claims, report })) => (run.claims, run.report) = (claims, Some(report)),
                Err(failure) => run.failure = Some(failure),
            }
        });
    }
}

pub(super) async fn list(CheckedRequest { api, uri, .. }: CheckedRequest) -> Result {
    request::no_query(&uri)?;
    source(&api)?;
    Ok(api.experiments.json())
}

pub(super) async fn start(CheckedRequest { api, requester, uri, headers }: CheckedRequest, body: Body) -> Result {
    request::no_query(&uri)?;
    source(&api)?;
    let (body, _taken) = request::body(&headers, body, &requester.share(&api.bodies)).await?;
    let load: Load = request::arguments(&body, r#"{"workload": "a", "rate": 500, "seconds": 60}"#)?;
    within("rate", load.rate, RATE_MAX)?;
    within("seconds", load.seconds, SECONDS_MAX)?;
    begin(&api, &requester, &headers, &Experiment::Load(load))
}

/// Runs an experiment of the lab on this cluster.
pub(super) async fn start_job(
    CheckedRequest { api, requester, uri, headers }: CheckedRequest,
    Path(job): Path<String>,
) -> Result {
    request::no_query(&uri)?;
    let is_plain = |job: &str| job.starts_with(|c: char| c.is_ascii_lowercase()) && !job.contains(['/', '.']);
    if !is_plain(&job) {
        return Err(Refusal::malformed(format!("{job:?} is no name of an experiment, such as ycsb")));
    }
    begin(&api, &requester, &headers, &Experiment::Lab(job))
}

fn begin(api: &Api, requester: &Requester, headers: &HeaderMap, experiment: &Experiment) -> Result {
    let source = source(api)?;
    let view = api.view()?;
    let experiments = Arc::clone(&api.experiments);
    let begun = experiments.begin(experiment);
    requester.log_order("start an experiment", &begun);
    begun?;
    let command = source(experiment, &addresses(&view), bearer(headers));
    let work = tokio::spawn(async move { experiments.end(run(command).await) });
    api.experiments.runs.send_modify(|runs| runs.work = Some(work.abort_handle()));
    Ok(api.experiments.json())
}

/// Stops the running experiment, if there is one.
pub(super) async fn stop(CheckedRequest { api, requester, uri, .. }: CheckedRequest) -> Result {
    request::no_query(&uri)?;
    let source = source(&api);
    requester.log_order("stop the experiment", &source);
    source?;
    // This kills the process if it is still running.
    api.experiments.runs.borrow().work.iter().for_each(AbortHandle::abort);
    api.experiments.end(Err("stopped".to_owned()));
    Ok(api.experiments.json())
}

fn source(api: &Api) -> Result<&LoadSource> {
    api.node.experiments.as_ref().ok_or(Refusal::NoExperiments)
}

fn within(name: &str, found: u32, max: u32) -> Result<()> {
    if (1..=max).contains(&found) {
        return Ok(());
    }
    Err(Refusal::malformed(format!("{name}: {found} is not a whole number from 1 to {max}")))
}

/// Addresses of the nodes that respond and own data.
fn addresses(view: &View) -> Vec<SocketAddr> {
    let is_owner = |node| view.layout.nodes().binary_search_by_key(&node, |row| row.id).is_ok();
    let up = view.members.iter().filter(|member| member.liveness == Liveness::Up && is_owner(member.node));
    up.map(|member| member.address).collect()
}

async fn run(mut command: Command) -> Result<Ended, String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| format!("the experiment did not start: {error}"))?;
    result(&output).ok_or_else(|| match String::from_utf8_lossy(&output.stderr).trim() {
        "" => format!("the experiment ended without a result: {}", output.status),
        message => message.to_owned(),
    })
}

/// The output of the process. It has a result even if some requests failed, or a claim does not hold.
fn result(output: &Output) -> Option<Ended> {
    let json: Json = serde_json::from_slice(&output.stdout).ok()?;
    if json.get("claims").is_some() {
        return serde_json::from_value(json).ok().map(Ended::Lab);
    }
    let millis = |path| json.pointer(path).and_then(Json::as_f64).map(|micros| micros / 1_000.0);
    Some(Ended::Load(ResultJson {
        throughput: json["throughput"].as_f64()?,
        errors: json["errors"].as_u64()?,
        read_p99: millis("/latencies/get/p99_us"),
        write_p99: millis("/latencies/put/p99_us"),
    }))
}
