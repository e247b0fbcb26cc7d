//! `sloop serve`: runs a node until it is told to stop.
//!
//! The main thread becomes the control thread. It opens the ports before it touches the data directory, so a second
//! sloop that was started by mistake changes nothing.

use std::backtrace::Backtrace;
use std::ffi::OsStr;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, absolute};
use std::sync::Arc;
use std::time::Duration;

use sloop_control::acceptor::Acceptor;
use sloop_control::cluster_snapshot::ClusterSnapshot;
use sloop_control::dialer::Dialer;
use sloop_control::gossip::Gossip;
use sloop_control::http::server;
use sloop_control::listener::Listener;
use sloop_control::metrics::Metrics;
use sloop_control::node::{BenchRequest, Experiment, ExperimentLauncher, NodeContext as Shown, Phase, Workload};
use sloop_control::startup::{StartupConfig, StartupError, StartupPlan};
use sloop_control::systemd::Notifier;
use sloop_control::timeseries::TimeSeries;
use sloop_control::{gossip, http, listener, member_rpc, readiness, startup, timeseries};
use sloop_protocol::membership::{BootInfo, MembershipConfig, NodeRejection};
use sloop_runtime::clients::access::Guard;
use sloop_runtime::clients::slots::Slots;
use sloop_runtime::core::executor::DRAIN_MAX;
use sloop_runtime::disk::trees;
use sloop_runtime::entropy;
use sloop_runtime::metrics::heartbeat::{Heartbeats, LATE_PERIOD};
use sloop_runtime::start::config::NodeConfig;
use sloop_runtime::start::node::Node;
use sloop_runtime::storage::data_dir::NewIdentity;
use sloop_runtime::storage::data_dir::cluster_file;
use sloop_wire::handshake::SUPPORTED_VERSIONS;
use tokio::process::Command;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::command::{CliError, CommandOutput};
use super::config::{Config, Serve, try_claim_cpus};
use super::logging::{self, Logger};
use super::reload::Reloader;
use super::signals::{StopSignals, stop_on_stdin_eof};

/// Threads for slow HTTP work: converting large values to and from JSON.
const BLOCKING_THREADS_MAX: usize = 2;

/// A node waits at most this long for links to the other nodes. It checks in the same interval.
const LINKED_MAX: Duration = Duration::from_secs(1);
const LINKED_LOOK: Duration = Duration::from_millis(10);

/// Runs a node.
pub(super) fn run(flags: Serve) -> Result<CommandOutput, CliError> {
    if flags.exit_on_stdin_eof {
        stop_on_stdin_eof()?;
    }
    let config = flags.clone().config()?;
    let metrics = Arc::new(Metrics::new(env!("BUILD_COMMIT")));
    let logs = Logger::start(&config, metrics.log_lines_lost.clone())?;
    abort_on_panic(logs.clone());
    let reload = Reloader::new(flags, config.clone(), logs.clone(), Arc::clone(&metrics));
    let ended = serve(config, metrics, reload);
    logs.flush();
    ended
}

fn serve(config: Config, metrics: Arc<Metrics>, reload: Reloader) -> Result<CommandOutput, CliError> {
    let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).build()?;
    let ended = runtime.block_on(live(config, metrics, reload));
    // Do not wait for threads that still wait for a DNS server.
    runtime.shutdown_background();
    ended
}

/// The control thread, from the first socket to the end of the node.
async fn live(mut config: Config, metrics: Arc<Metrics>, reload: Reloader) -> Result<CommandOutput, CliError> {
    // From here on, SIGHUP does not end the process. The node handles it once it serves.
    let hangups = signal(SignalKind::hangup())?;
    let limits = listener::raise_descriptor_limit(config.max_connections, config.memory);
    let (binary, web) = (listener::bind("listen", config.listen)?, listener::bind("http", config.http)?);
    // The system may have chosen the ports.
    let addresses = (binary.local_addr()?, web.local_addr()?);
    let sockets = (binary, gossip::bind(addresses.0)?);
    if !config.origins.contains_key("name") {
        // The host may have a new name since the node joined its cluster. The node keeps its old name.
        config.name = startup::stored_node_name(&config.data_dir)?.unwrap_or(config.name);
    }
    if config.pin && !config.origins.contains_key("pin") && !try_claim_cpus() {
        tracing::info!("another node keeps its cores on the CPUs of this machine, so this one does not (pin)");
        config.pin = false;
    }
    // From here on, the node answers health checks.
    let front = Front::new();
    let http_requests = server::spawn(
        Listener::new(web, limits.http)?,
        front.routers.subscribe(),
        reload.tls.subscribe(),
        config.http_idle_timeout,
    );
    let mut signals = StopSignals::listen()?;
    // Waiting for a cluster and recovery may both take long. The same signals end them, even if this is process 1, for
    // which the kernel has no default action.
    let Started { node, binary, shown, past, gossip, membership_config } = tokio::select! {
        started = start(&config, sockets, addresses, &reload, &metrics, &front) => started?,
        () = signals.next() => {
            tracing::info!("stopped before the start was complete");
            return Ok(CommandOutput::default());
        }
    };
    tokio::spawn(wake_late_cores(node.heartbeats()));
    let data_dir = absolute(&config.data_dir)?;
    let ready = ready(&config, addresses, &data_dir);
    let acceptor = Acceptor::new(shown.clone(), Slots::new(config.cores, limits.clients));
    let (dialer, dial_requests) = (Dialer::new(&shown), node.dial_requests());
    let notify = Notifier::from_env();
    let mut membership = Gossip::start(gossip, membership_config)?;
    let binary = Listener::new(binary, limits.binary)?;
    let opening = async {
        wait_for_first_members(&shown, &front).await;
        wait_for_links(&shown).await;
        front.open(http::router(shown.clone()));
        logging::announce(&ready);
        notify.ready();
    };
    let serving = async {
        // Without a view, the cores would consider themselves the whole cluster.
        let mut members = shown.snapshot.clone();
        member_rpc.wait_for(|shown| shown.view.is_some()).await.expect("the membership task runs as long as this one");
        // None of these futures can fail, so no error is lost here.
        tokio::join!(
            acceptor.serve(binary),
            opening,
            metrics.watch_disk(data_dir, node.lsm().space()),
            metrics.watch_store(shown.store_health.clone()),
            timeseries::record(shown.snapshot.clone(), Arc::clone(shown.metrics.recorder()), past),
            notify.run_watchdog(Arc::clone(&shown.heartbeats)),
            reload.run(hangups, shown.snapshot.clone()),
        )
    };
    let stopping = async {
        signals.next().await;
        notify.stopping();
        if signals.is_terminated {
            front.drain(config.drain_period, &http_requests, &mut signals).await;
        }
    };
    let refusal = tokio::select! {
        (never, ..) = serving => match never {},
        () = dialer.serve(dial_requests) => return Err(CliError::failure("all cores have ended by themselves")),
        refusal = membership.run() => {
            notify.stopping();
            Some(refusal)
        }
        () = stopping => None,
    };
    membership.leave();
    front.close(Phase::Stopping);
    stop(node, signals).await?;
    refusal.map_or(Ok(CommandOutput::default()), |refusal| Err(refused(refusal)))
}

/// What clients and health checks see of the node's start and stop.
struct Front {
    routers: watch::Sender<http::Router>,
    /// `None` from the end of the start to the beginning of the stop.
    phase: watch::Sender<Option<Phase>>,
}

impl Front {
    fn new() -> Front {
        let phase = Phase::Joining;
        Front { routers: watch::Sender::new(http::unready(phase)), phase: watch::Sender::new(Some(phase)) }
    }

    /// Answers only health checks, with this reason.
    fn close(&self, phase: Phase) {
        self.phase.send_replace(Some(phase));
        drop(self.routers.send_replace(http::unready(phase)));
    }

    /// Begins to serve clients.
    fn open(&self, router: http::Router) {
        self.phase.send_replace(None);
        drop(self.routers.send_replace(router));
    }

    /// Fails the readiness check, but serves until `period` has passed or another signal arrives. Then waits for the
    /// HTTP requests in progress. Does nothing if the node has never served.
    async fn drain(&self, period: Duration, requests: &watch::Sender<()>, signals: &mut StopSignals) {
        if period.is_zero() || self.phase.borrow().is_some() {
            return;
        }
        tracing::info!(?period, "draining: the node is not ready, but still serves; a second signal ends the drain");
        self.phase.send_replace(Some(Phase::Draining));
        self.routers.send_modify(|router| *router = http::draining(router.clone()));
        signals.sleep(period).await;
        tokio::select! {
            () = requests.closed() => {}
            () = signals.sleep(DRAIN_MAX) => {}
        }
    }
}

/// A started node, and the parts of the control thread that serve it.
struct Started {
    node: Node,
    binary: TcpListener,
    shown: Shown,
    past: watch::Sender<TimeSeries>,
    gossip: gossip::GossipContext,
    membership_config: MembershipConfig,
}

/// Decides how the node starts, starts it, and connects the parts of the control thread.
async fn start(
    config: &Config,
    (binary, socket): (TcpListener, UdpSocket),
    (listen, http): (SocketAddr, SocketAddr),
    reload: &Reloader,
    metrics: &Arc<Metrics>,
    front: &Front,
) -> Result<Started, CliError> {
    let (address, advertise) =
        startup::resolve_advertised_address(config.advertise.as_ref(), listen, &config.data_dir).await?;
    let wants = wants(config, address, http, reload);
    // The names in `join` and `advertise` are resolved again while members are missing.
    let (settled, join) = startup::plan(&wants, (&binary, &socket)).await.map_err(|error| match error {
        StartupError::Rejected(refusal) => refused(refusal),
        error => error.into(),
    })?;
    front.close(Phase::Recovering);
    let (node_config, of_node) =
        (node_config(config, settled.data_dir_ids, reload.guard.subscribe()), Arc::clone(metrics));
    let node =
        on_thread("start", move || Node::start(&node_config, |core| of_node.worker(core)).map_err(CliError::from))
            .await??;
    metrics.set_io_backend(node.io_backend());
    front.close(Phase::Connecting);

    // Through these channels, orders and messages reach the membership, and all parts see its members.
    let (messages, received) = member_rpc::message_channel();
    let (orders, ordered) = member_rpc::command_channel();
    let (show, members) = watch::channel(ClusterSnapshot::default());
    let (past, history) = watch::channel(TimeSeries::default());
    let (cluster, data_dir) = (node.info().cluster, node.data_dir().to_owned());
    let party = startup::local_identity(&wants, Some(cluster));
    let (lsm, ring) = (node.lsm(), node.ring());
    let (store, scrubs) = node.store();
    let shown = Shown {
        name: config.name.as_str().into(),
        cluster,
        ring,
        cores: node.cores(),
        hosts: config.hosts.as_slice().into(),
        listen,
        workers: node.door(),
        clock: node.clock(),
        heartbeats: node.heartbeats(),
        phase: front.phase.subscribe(),
        metrics: Arc::clone(metrics),
        authenticator: reload.guard.subscribe(),
        identity: party.clone(),
        messages,
        admin_commands: orders,
        background_rate: config.background_rate,
        memory: config.memory,
        snapshot: member_rpc,
        time_series: timeseries,
        experiments: config.experiments.then(load_source),
        status: Arc::new(node.holdings()),
        store_health: store,
        maintenance: scrubs,
        build_merkle_tree: Arc::new(move |range| trees::begin(&lsm, ring, range)),
    };
    let membership_config = membership_config(config, &node, &wants, settled, join.addresses());
    let gossip = gossip::GossipContext {
        socket,
        identity: party,
        join,
        advertise,
        cluster,
        clock: node.clock(),
        workers: node.door(),
        heartbeats: node.heartbeats(),
        notices: node.notices(),
        messages: received,
        persist: Arc::new(move |durable| cluster_file::write(&data_dir, durable).map_err(|error| error.to_string())),
        admin_commands: ordered,
        is_empty: Arc::new(node.emptiness()),
        metrics: Arc::clone(metrics),
        snapshot: show,
    };
    Ok(Started { node, binary, shown, past, gossip, membership_config })
}

/// Runs `sloop bench` or `sloop lab` from the same binary.
fn load_source() -> ExperimentLauncher {
    Arc::new(|experiment, addresses, token| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let mut command = Command::new("/proc/self/exe");
        match experiment {
            Experiment::Bench(load) => bench(&mut command, load),
            Experiment::Lab(job) => {
                command.args(["lab", "run", job, "--quick", "--json", "--results"]);
                command.arg(std::env::temp_dir().join("sloop-experiments"));
            }
        }
        command.args(["--addr", &addresses.join(",")]);
        if let Some(token) = token {
            command.env("SLOOP_TOKEN", OsStr::from_bytes(token));
        }
        command
    })
}

fn bench(command: &mut Command, load: &BenchRequest) {
    let workload = match load.workload {
        Workload::A => "a",
        Workload::B => "b",
        Workload::Get => "get",
        Workload::Put => "put",
    };
    let (rate, duration) = (load.rate.to_string(), format!("{}s", load.seconds));
    command.args(["bench", "--workload", workload, "--rate", &rate, "--duration", &duration]);
    command.args(["--keys", "20000", "--connections", "12", "--json"]);
}

/// The message of a node that begins to serve.
fn ready(Config { name, cores, .. }: &Config, (listen, http): (SocketAddr, SocketAddr), data_dir: &Path) -> String {
    format!(
        "sloop {} \"{name}\" is ready: clients on {listen}, http on http://{http}, {cores} {}, data in {}",
        env!("CARGO_PKG_VERSION"),
        if *cores == 1 { "core" } else { "cores" },
        data_dir.display(),
    )
}

/// Finishes the requests in flight, then stops the node. A second signal ends it at once.
async fn stop(node: Node, mut signals: StopSignals) -> Result<(), CliError> {
    tracing::info!("stopping after the requests in flight; another signal stops the node at once");
    // When its last user is gone, fjall waits for its compaction, which takes minutes on a busy machine. The end of the
    // process ends it too, and nothing is lost. So one user stays.
    std::mem::forget(node.lsm());
    tokio::select! {
        stopped = on_thread("stop", move || node.stop().map_err(CliError::from)) => stopped?,
        () = signals.second() => Err(CliError::failure("stopped at once by a second signal")),
    }
}

/// Explains why the node cannot continue in its cluster.
fn refused(refusal: NodeRejection) -> CliError {
    match refusal {
        NodeRejection::Left { .. } | NodeRejection::Removed { .. } => CliError::not_a_member(refusal),
        refusal => refusal.into(),
    }
}

/// Waits until every node of the first layout has started. This only takes time while a new cluster bootstraps.
async fn wait_for_first_members(shown: &Shown, front: &Front) {
    let mut members = shown.snapshot.clone();
    let mut logged = Vec::new();
    loop {
        let rows = Arc::clone(&member_rpc.borrow_and_update().members);
        let missing = rows.iter().filter(|row| !row.has_started() && !row.is_removed());
        let missing: Vec<String> = missing.map(|row| row.name.to_string()).collect();
        if missing.is_empty() {
            return;
        }
        if missing != logged {
            tracing::info!(missing = missing.join(", "), "the new cluster serves when all of its nodes have started");
            front.close(Phase::Bootstrapping);
            logged = missing;
        }
        member_rpc.changed().await.expect("the membership task runs as long as this one");
    }
}

/// Waits until the cores have links to the other nodes. Earlier, they would find no quorum. Nodes that start together
/// wait for each other here, so this never takes long.
async fn wait_for_links(shown: &Shown) {
    let linked = async {
        while !readiness::are_links_settled(shown) {
            sleep(LINKED_LOOK).await;
        }
    };
    if timeout(LINKED_MAX, linked).await.is_err() {
        tracing::warn!("serving, but some nodes cannot be reached: see `sloop cluster status`");
    }
}

/// Wakes cores that sleep although they have work, until the process ends. A stopping node needs its cores, too.
async fn wake_late_cores(heartbeats: Arc<Heartbeats>) {
    loop {
        sleep(LATE_PERIOD).await;
        heartbeats.wake_late();
    }
}

/// The settings that decide how the node starts.
fn wants(config: &Config, address: SocketAddr, web: SocketAddr, reload: &Reloader) -> StartupConfig {
    // If HTTP listens on all addresses, this one works too.
    let http = if web.ip().is_unspecified() { SocketAddr::new(address.ip(), web.port()) } else { web };
    StartupConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        join: config.join.clone(),
        found: config.found,
        address,
        has_new_port: config.listen.port() == 0,
        http,
        cores: config.cores,
        zone: config.zone.clone(),
        weight: config.weight,
        replication: config.replication,
        secret: reload.cluster_secret.subscribe(),
        tls: reload.tls.subscribe(),
        versions: config.test_options.versions.unwrap_or(SUPPORTED_VERSIONS),
    }
}

fn membership_config(
    config: &Config,
    node: &Node,
    wants: &StartupConfig,
    settled: StartupPlan,
    seeds: Vec<SocketAddr>,
) -> MembershipConfig {
    let identity = node.identity();
    MembershipConfig {
        cluster: identity.cluster,
        context_key: identity.context_key,
        partitions: identity.partitions,
        name: config.name.as_str().into(),
        data_dir_id: identity.data_dir_id,
        boot: BootInfo {
            count: identity.boot_count,
            id: identity.boot_id,
            address_version: 0,
            address: wants.address,
            http: wants.http,
            shard_map: node.cores(),
        },
        zone: config.zone.as_deref().map(Arc::from),
        weight: config.weight,
        persisted: settled.state,
        replication: config.replication,
        auto_join: config.auto_join,
        seeds,
        seed: entropy::word(),
    }
}

fn node_config(config: &Config, founding: NewIdentity, guard: watch::Receiver<Guard>) -> NodeConfig {
    NodeConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        founding,
        cores: config.cores,
        pin: config.pin,
        io_backend: config.io_backend,
        memory: config.memory,
        guard,
        idle_max: config.idle_timeout,
        background_rate: config.background_rate,
        latency_objective: config.latency_objective,
        scrub_interval: config.scrub_interval,
        anti_entropy_interval: config.anti_entropy_interval,
        repair_order: config.test_options.repair_order,
        keeps_hints: !config.test_options.no_hints,
        disk_delay: config.test_options.disk_delay.clone(),
        hedge_percent: config.hedge_percent,
        tombstone_grace: config.tombstone_grace,
    }
}

/// Runs slow work on its own thread, while the control thread continues to respond.
async fn on_thread<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<T, CliError> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // If nobody waits any more, the process is ending.
        let _ = done.send(work());
    })?;
    Ok(result.await?)
}

/// Ends the process after a panic in any thread: half a node must not go on. This is safe because acknowledged writes
/// are in the log.
fn abort_on_panic(logs: Logger) {
    std::panic::set_hook(Box::new(move |panic| {
        // The default panic message would block if nobody reads standard error.
        let stack = Backtrace::force_capture();
        tracing::error!(%panic, "bug in sloop: the node stops. Acknowledged writes are safe in its log\n{stack}");
        logs.flush();
        std::process::abort();
    }));
}
