//! `sloop dev`: a cluster of real nodes on this machine, in one command.
//!
//! Each node is a process of this binary, with its own ports and its own directory below `--data-dir`. The nodes are in
//! process groups of their own, so Ctrl-C reaches only `sloop dev`, which then stops all nodes. Each node also stops
//! when its standard input ends, which happens however `sloop dev` ends.

mod plan;
mod nodes;

use std::time::Duration;

use serde_json::{Value as Json, json};
use sloop_admin::cluster::{ClusterStatus, MemberState};
use tokio::time::{Instant, sleep};

use self::nodes::{Ended, Nodes};
pub(crate) use self::plan::Dev;
use self::plan::{Plan, Planned};
use super::cluster::status::{advice, summary};
use super::command::{CliError, CommandOutput, block_on, print_stdout};
use super::format::shell_quote;
use super::http::{AdminClient, GET_TIMEOUT};
use super::signals::StopSignals;

/// Time between two checks of nodes that start.
const PERIOD: Duration = Duration::from_millis(100);

/// How often `sloop dev` prints what it is waiting for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl Dev {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        let plan = Plan::of(self)?;
        plan.check_ports()?;
        std::fs::create_dir_all(&plan.data_dir).map_err(CliError::for_path(&plan.data_dir))?;
        block_on(plan.supervise())
    }
}

/// Prints what happens. If standard output is full or gone, the nodes go on all the same.
fn print(text: &str) {
    let _ = print_stdout(text.as_bytes());
}

/// Pauses between checks of starting nodes, and prints the progress.
struct Polling {
    progress_at: Instant,
}

impl Polling {
    fn begin() -> Polling {
        Polling { progress_at: Instant::now() + PROGRESS_INTERVAL }
    }

    async fn next(&mut self, reason: &str) {
        if self.progress_at <= Instant::now() {
            print(&format!("waiting: {reason}\n"));
            self.progress_at += PROGRESS_INTERVAL;
        }
        sleep(PERIOD).await;
    }
}

impl Plan {
    /// Runs the nodes until all of them have ended, or a signal stops them.
    async fn supervise(self) -> Result<CommandOutput, CliError> {
        let mut stop = StopSignals::listen()?;
        let mut nodes = Nodes::default();
        let started = tokio::select! {
            started = self.start(&mut nodes) => Some(started?),
            () = stop.next() => None,
        };
        match started {
            Some(Ok(cluster)) => print(&self.ready_message(&cluster, &nodes)),
            None => return self.stop(nodes, stop).await,
            Some(Err(Ended { at, how, .. })) => {
                // If other nodes end with an error now, this one is the cause.
                let _ = self.stop(nodes, stop).await;
                let name = &self.nodes[at].name;
                return Err(CliError::failure(format!("{name} did not start ({how}): see its log above")));
            }
        }
        loop {
            tokio::select! {
                Ended { at, how, .. } = nodes.next_end() => {
                    print(&self.exit_message(at, &how));
                    if nodes.running() == 0 {
                        return Err(CliError::failure("all nodes have stopped"));
                    }
                }
                () = stop.next() => return self.stop(nodes, stop).await,
            }
        }
    }

    /// Starts all nodes, and waits until they are one cluster or one of them has ended. Members whose data directories
    /// are lost are replaced: the others restore their data.
    async fn start(&self, nodes: &mut Nodes) -> Result<Result<ClusterStatus, Ended>, CliError> {
        nodes.start(self, (0..self.nodes.len()).filter(|at| !self.lost.contains(at)))?;
        if !self.lost.is_empty() {
            if let Err(ended) = unless_one_ends(nodes, self.stage_replacements()).await? {
                return Ok(Err(ended));
            }
            nodes.start(self, self.lost.iter().copied())?;
            if let Err(ended) = unless_one_ends(nodes, self.send_order("commit", &json!({}))).await? {
                return Ok(Err(ended));
            }
        }
        unless_one_ends(nodes, self.ready()).await
    }

    async fn stage_replacements(&self) -> Result<(), CliError> {
        for name in self.lost.iter().map(|at| &self.nodes[*at].name) {
            print(&format!("the data directory of {name} is gone: the other nodes restore its data\n"));
            self.send_order("replace", &json!({"node": name})).await?;
        }
        Ok(())
    }

    /// Sends an order to the first node that has its data, and repeats the order while the node refuses it.
    async fn send_order(&self, order: &str, body: &Json) -> Result<(), CliError> {
        let mut others = self.nodes.iter().enumerate().filter(|(at, _)| !self.lost.contains(at));
        let (_, node) = others.next().expect("a lost node is known from the data of another one");
        let mut polling = Polling::begin();
        while let Err(refused) = self.api(node).post::<Json>(&format!("/admin/cluster/{order}"), body).await {
            polling.next(&refused.message).await;
        }
        Ok(())
    }

    fn api(&self, node: &Planned) -> AdminClient {
        AdminClient { address: node.http.to_string(), token: self.token.clone(), trust: None }
    }

    /// Waits until each node serves, and sees all nodes as members. If the cluster had data before, new nodes have
    /// copied their share by then. Fails if a node refuses to report its state, because waiting would not help.
    async fn ready(&self) -> Result<ClusterStatus, CliError> {
        let mut polling = Polling::begin();
        loop {
            let mut seen = vec![];
            for node in &self.nodes {
                seen.push(self.seen_by(node).await?);
            }
            match seen.into_iter().collect::<Result<Vec<ClusterStatus>, String>>() {
                Ok(mut clusters) => return Ok(clusters.swap_remove(0)),
                Err(reason) => polling.next(&reason).await,
            }
        }
    }

    /// The cluster as a node sees it, or why the node is not ready.
    async fn seen_by(&self, node: &Planned) -> Result<Result<ClusterStatus, String>, CliError> {
        let cluster = match super::wait::poll_cluster(&self.api(node), GET_TIMEOUT).await? {
            Ok(cluster) => cluster,
            Err(reason) => return Ok(Err(format!("{}: {reason}", node.name))),
        };
        let lacks = |other: &&Planned| cluster.node(&other.name).is_none_or(|seen| seen.state != MemberState::Member);
        Ok(match self.nodes.iter().find(lacks) {
            Some(absent) => Err(format!("{} does not see {} as a member yet", node.name, absent.name)),
            None => super::wait::not_ready(&cluster).map_or(Ok(cluster), Err),
        })
    }

    /// Stops all nodes. A second signal ends them at once.
    async fn stop(&self, mut nodes: Nodes, mut stop: StopSignals) -> Result<CommandOutput, CliError> {
        nodes.stop();
        let mut unclean = vec![];
        while 0 < nodes.running() {
            tokio::select! {
                Ended { at, how, is_clean } = nodes.next_end() => {
                    if !is_clean {
                        unclean.push(format!("{} ({how})", self.nodes[at].name));
                    }
                }
                () = stop.next() => nodes.kill(),
            }
        }
        nodes.finish_output().await;
        if !unclean.is_empty() {
            return Err(CliError::failure(format!("not stopped cleanly: {}", unclean.join(", "))));
        }
        Ok(CommandOutput::from("all nodes have stopped\n".to_owned()))
    }

    /// Describes the running cluster, and what to try next.
    fn ready_message(&self, cluster: &ClusterStatus, nodes: &Nodes) -> String {
        let count = self.nodes.len();
        let are = if count == 1 { "1 node is".to_owned() } else { format!("{count} nodes are") };
        let mut words = format!("{are} ready: {}, data in {}\n", summary(cluster), self.data_dir.display());
        for (at, Planned { name, binary, http, .. }) in self.nodes.iter().enumerate() {
            words += &format!("  {name}  clients {binary}  http://{http}  process {}\n", nodes.pid(at));
        }
        words += &format!("Dashboard: http://{0}\nMetrics:   http://{0}/metrics\n", self.nodes[0].http);
        for line in advice(cluster) {
            words += &format!("{line}\n");
        }
        let (sloop, first, last) = (program(), &self.nodes[0], &self.nodes[count - 1]);
        let mut lines = vec![
            (format!("{sloop} put greeting hello --addr {}", first.binary), format!("on {}", first.name)),
            (format!("{sloop} get greeting --addr {}", last.binary), format!("on {}", last.name)),
            (format!("{sloop} cluster status --http {}", first.http), "the nodes and their data".to_owned()),
        ];
        if 2 < count {
            let what = format!("kills {}; put and get still work", self.nodes[1].name);
            lines.push((format!("kill -9 {}", nodes.pid(1)), what));
        }
        let width = lines.iter().map(|(line, _)| line.chars().count()).max().unwrap_or(0);
        let lines: String = lines.into_iter().map(|(line, what)| format!("  {line:<width$}  # {what}\n")).collect();
        let end = "Ctrl-C stops all nodes; the same command starts them again on the same data.";
        format!("{words}Try in another terminal:\n{lines}{end}\n")
    }

    /// Reports that a node has exited by itself, and how to start it again.
    fn exit_message(&self, at: usize, how: &str) -> String {
        let again: Vec<String> = self.arguments(at).iter().map(|argument| shell_quote(argument)).collect();
        format!(
            "{} has stopped ({how}). The other nodes go on. To start it again, run in another terminal:\n  {} serve \
             {}\n",
            self.nodes[at].name,
            program(),
            again.join(" ")
        )
    }
}

/// Returns a command that runs this program from any directory: its name if it was found in `PATH`, or else its
/// absolute path.
fn program() -> String {
    let called = std::env::args().next().unwrap_or_else(|| "sloop".to_owned());
    match std::path::absolute(&called) {
        Ok(path) if called.contains('/') => shell_quote(&path.display().to_string()),
        _ => shell_quote(&called),
    }
}

/// The result of a wait, or the node that ended before.
async fn unless_one_ends<T>(
    nodes: &mut Nodes,
    wait: impl Future<Output = Result<T, CliError>>,
) -> Result<Result<T, Ended>, CliError> {
    tokio::select! {
        done = wait => done.map(Ok),
        ended = nodes.next_end() => Ok(Err(ended)),
    }
}
