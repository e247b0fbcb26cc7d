//! `sloop dev`: runs a cluster of real nodes on this machine, with one command.
//!
//! Each node is a child process with its own ports and its own directory under `--data-dir`. Ctrl-C reaches only
//! `sloop dev`, which then shuts the nodes down. They also shut down if it is killed; see [`sloop_harness::process`].

mod plan;
mod logs;

use std::net::SocketAddr;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;
use serde_json::{Value as Json, json};
use sloop_admin_api::cluster::{ClusterStatus, MemberState};
use sloop_admin_api::health::Goal;
use sloop_harness::local::{LocalCluster, LocalNode};
use sloop_harness::process::{NodeProcess, is_clean_exit};
use sloop_runtime::data_dir::migrate;
use tokio::process::ChildStderr;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub(crate) use self::plan::Dev;
use self::plan::Plan;
use super::cluster::status::summary;
use super::command::{CliError, CommandOutput, PROGRESS_INTERVAL, block_on, print_stdout};
use super::format::shell_quote;
use super::http::{AdminClient, GET_TIMEOUT, POLL_INTERVAL};
use super::signals::StopSignals;
use super::wait::poll_cluster;

impl Dev {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        let plan = Plan::new(self)?;
        plan.check_ports()?;
        let Plan { cluster, lost_members, token } = plan;
        std::fs::create_dir_all(&cluster.config.dir).map_err(CliError::for_path(&cluster.config.dir))?;
        for node in &cluster.nodes {
            migrate(&node.data_dir)?;
        }
        let next_progress = Instant::now() + PROGRESS_INTERVAL;
        block_on(
            DevCluster { cluster, token, log_forwarders: JoinSet::new(), is_stopping: Arc::default(), next_progress }
                .run(&lost_members),
        )
    }
}

/// Prints a message. The nodes keep running even if standard output is full or closed.
fn print(text: &str) {
    let _ = print_stdout(text.as_bytes());
}

struct DevCluster {
    cluster: LocalCluster,
    token: Option<String>,
    log_forwarders: JoinSet<()>,
    is_stopping: Arc<AtomicBool>,
    /// When to print the next message about what startup is waiting for.
    next_progress: Instant,
}

impl DevCluster {
    /// Runs the nodes until all of them have exited or a signal arrives. `lost_members` is [`Plan::lost_members`].
    async fn run(mut self, lost_members: &[usize]) -> Result<CommandOutput, CliError> {
        let mut signals = StopSignals::listen()?;
        let started = tokio::select! {
            started = self.start(lost_members) => started,
            () = signals.next() => return self.shut_down(signals).await,
        };
        match started {
            Ok(status) => print(&self.ready_message(&status)),
            Err(error) => {
                // Errors during this shutdown are a consequence of the startup error, so they are ignored.
                let _ = self.shut_down(signals).await;
                return Err(error);
            }
        }
        while self.processes().next().is_some() {
            tokio::select! {
                exit = self.next_exit() => {
                    let (index, status) = exit?;
                    print(&self.exit_message(index, status));
                }
                () = signals.next() => return self.shut_down(signals).await,
            }
        }
        Err(CliError::failure("all nodes have stopped"))
    }

    /// Starts all nodes, and waits until they have formed a cluster.
    ///
    /// Members that have lost their data directories are replaced, so that they copy their data from the others.
    async fn start(&mut self, lost_members: &[usize]) -> Result<ClusterStatus, CliError> {
        let intact: Vec<usize> = (0..self.cluster.nodes.len()).filter(|index| !lost_members.contains(index)).collect();
        self.start_nodes(&intact)?;
        if !lost_members.is_empty() {
            let via = *intact.first().expect("a lost node is known from the data of another one");
            for &index in lost_members {
                let name = self.cluster.nodes[index].name.clone();
                print(&format!("the data directory of {name} is gone: the other nodes restore its data\n"));
                self.cluster_command(via, "replace", &json!({"node": name})).await?;
            }
            self.start_nodes(lost_members)?;
            self.cluster_command(via, "commit", &json!({})).await?;
        }
        loop {
            match self.check_ready().await? {
                Ok(status) => return Ok(status),
                Err(reason) => self.wait_before_retry(&reason).await?,
            }
        }
    }

    fn start_nodes(&mut self, indexes: &[usize]) -> Result<(), CliError> {
        let width = self.cluster.nodes.iter().map(|node| node.name.len()).max().unwrap_or(0);
        for &index in indexes {
            let log = self.cluster.start(index)?.take_stderr().expect("the node has no log file");
            let name = format!("{:<width$}", self.cluster.nodes[index].name);
            self.log_forwarders.spawn(logs::forward(
                index,
                name,
                ChildStderr::from_std(log)?,
                Arc::clone(&self.is_stopping),
            ));
        }
        Ok(())
    }

    /// Sends an admin command to the node `via`, and retries until the node accepts it.
    async fn cluster_command(&mut self, via: usize, command: &str, body: &Json) -> Result<(), CliError> {
        let client = self.admin_client(&self.cluster.nodes[via]);
        while let Err(error) = client.post(&format!("/admin/cluster/{command}"), body).await {
            self.wait_before_retry(&error.message).await?;
        }
        Ok(())
    }

    fn admin_client(&self, node: &LocalNode) -> AdminClient {
        AdminClient::plaintext(node.addrs.http.to_string(), self.token.clone())
    }

    /// Sleeps briefly during startup, and prints `reason` from time to time. Fails if a node has exited.
    async fn wait_before_retry(&mut self, reason: &str) -> Result<(), CliError> {
        if let Some((index, status, _)) = self.cluster.reap()? {
            let name = &self.cluster.nodes[index].name;
            return Err(CliError::failure(format!("{name} did not start ({status}): see its log above")));
        }
        if Instant::now() >= self.next_progress {
            print(&format!("waiting: {reason}\n"));
            self.next_progress += PROGRESS_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Returns the cluster's status if every node is serving and sees all nodes as members, or else the reason why not.
    /// New nodes become members only after they have copied their partitions.
    ///
    /// # Errors
    /// Fails if a node rejects the request for its status, because waiting would not help.
    async fn check_ready(&self) -> Result<Result<ClusterStatus, String>, CliError> {
        let mut statuses = vec![];
        for node in &self.cluster.nodes {
            let status = match poll_cluster(&self.admin_client(node), GET_TIMEOUT).await? {
                Ok(status) => status,
                Err(error) => return Ok(Err(format!("{}: {}", node.name, error.message))),
            };
            for other in &self.cluster.nodes {
                if status.node(&other.name).is_none_or(|member| member.state != MemberState::Member) {
                    return Ok(Err(format!("{} does not see {} as a member yet", node.name, other.name)));
                }
            }
            if let Some(finding) = status.health.blocker(Goal::Ready) {
                return Ok(Err(finding.to_string()));
            }
            statuses.push(status);
        }
        Ok(Ok(statuses.swap_remove(0)))
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut NodeProcess> {
        self.cluster.nodes.iter_mut().filter_map(|node| node.process.as_mut())
    }

    /// Waits for a node to exit, and returns its index and exit status.
    async fn next_exit(&mut self) -> Result<(usize, ExitStatus), CliError> {
        loop {
            if let Some((index, status, _)) = self.cluster.reap()? {
                return Ok((index, status));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Shuts all nodes down. Another signal kills them.
    async fn shut_down(mut self, mut signals: StopSignals) -> Result<CommandOutput, CliError> {
        self.is_stopping.store(true, Ordering::Relaxed);
        for process in self.processes() {
            process.close_stdin();
        }
        let mut unclean = vec![];
        while self.processes().next().is_some() {
            tokio::select! {
                exit = self.next_exit() => {
                    let (index, status) = exit?;
                    if !is_clean_exit(status) {
                        unclean.push(format!("{} ({status})", self.cluster.nodes[index].name));
                    }
                }
                () = signals.next() => {
                    for process in self.processes() {
                        process.signal(Signal::KILL);
                    }
                }
            }
        }
        self.log_forwarders.join_all().await;
        if !unclean.is_empty() {
            return Err(CliError::failure(format!("not stopped cleanly: {}", unclean.join(", "))));
        }
        Ok(CommandOutput::from("all nodes have stopped\n".to_owned()))
    }

    /// Describes the running cluster, and suggests commands to try.
    fn ready_message(&self, status: &ClusterStatus) -> String {
        let nodes = &self.cluster.nodes;
        let subject = if nodes.len() == 1 { "1 node is".to_owned() } else { format!("{} nodes are", nodes.len()) };
        let mut text = format!("{subject} ready: {}, data in {}\n", summary(status), self.cluster.config.dir.display());
        for node @ LocalNode { name, addrs, .. } in nodes {
            let (listen, http, redis) = (addrs.listen, addrs.http, redis_address(node));
            text += &format!("  {name}  clients {listen}  http://{http}  redis://{redis}  process {}\n", pid(node));
        }
        let (first, last) = (&nodes[0], &nodes[nodes.len() - 1]);
        text += &format!("Dashboard: http://{0}\nMetrics:   http://{0}/metrics\n", first.addrs.http);
        for finding in &status.health.findings {
            text += &format!("{finding}\n");
        }
        let sloop = program();
        let mut examples = vec![
            (format!("{sloop} put greeting hello --addr {}", first.addrs.listen), format!("on {}", first.name)),
            (format!("{sloop} get greeting --addr {}", last.addrs.listen), format!("on {}", last.name)),
            (format!("{sloop} cluster status --http {}", first.addrs.http), "the nodes and their data".to_owned()),
            (format!("redis-cli -p {} incr visits", redis_address(first).port()), "with a Redis client".to_owned()),
        ];
        if let [_, second, _, ..] = &nodes[..] {
            examples
                .push((format!("kill -9 {}", pid(second)), format!("kills {}; put and get still work", second.name)));
        }
        let width = examples.iter().map(|(command, _)| command.chars().count()).max().unwrap_or(0);
        text += "Try in another terminal:\n";
        for (command, comment) in examples {
            text += &format!("  {command:<width$}  # {comment}\n");
        }
        text + "Ctrl-C stops all nodes; the same command starts them again on the same data.\n"
    }

    /// Reports that a node has exited, and how to restart it.
    fn exit_message(&self, index: usize, status: ExitStatus) -> String {
        let args: Vec<String> = self.cluster.node_command(index).args.iter().map(|arg| shell_quote(arg)).collect();
        format!(
            "{} has stopped ({status}). The other nodes keep running. To restart it, run in another terminal:\n  {} \
             serve {}\n",
            self.cluster.nodes[index].name,
            program(),
            args.join(" ")
        )
    }
}

fn redis_address(node: &LocalNode) -> SocketAddr {
    node.addrs.redis.expect("the plan gives every node a Redis port")
}

fn pid(node: &LocalNode) -> u32 {
    node.process.as_ref().expect("the startup fails if a node has been reaped").id()
}

/// Returns how to invoke this program from any directory: by its name if it was found in `PATH`, or else by its
/// absolute path.
fn program() -> String {
    let invoked_as = std::env::args().next().unwrap_or_else(|| "sloop".to_owned());
    match std::path::absolute(&invoked_as) {
        Ok(path) if invoked_as.contains('/') => shell_quote(&path.display().to_string()),
        _ => shell_quote(&invoked_as),
    }
}
