//! `sloop serve`: runs a node until it is told to shut down.
//!
//! The main thread becomes the control thread. It binds the ports before it touches the data directory, so a second
//! process that was started by mistake changes nothing.

use std::backtrace::Backtrace;
use std::ffi::OsStr;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, absolute};
use std::sync::Arc;
use std::time::Duration;

use sloop_control::acceptor::Acceptor;
use sloop_control::cluster_snapshot::ClusterSnapshot;
use sloop_control::descriptors::ConnectionLimits;
use sloop_control::dialer;
use sloop_control::frontend::Frontend;
use sloop_control::gossip::Gossip;
use sloop_control::http::server;
use sloop_control::link_failures::LinkFailures;
use sloop_control::listener::{BindError, Listener};
use sloop_control::metrics::Metrics;
use sloop_control::node::{BenchRequest, Experiment, ExperimentLauncher, NodeContext, Phase, Workload};
use sloop_control::peer_slots::{DescriptorBudget, PeerSlots};
use sloop_control::pool::Pool;
use sloop_control::redis::{self, RedisPort};
use sloop_control::startup::{StartupConfig, StartupError, StartupPlan};
use sloop_control::systemd::Notifier;
use sloop_control::timeseries::TimeSeries;
use sloop_control::{gossip, health, http, listener, member_rpc, startup, timeseries};
use sloop_replication::ids::ClusterVersion;
use sloop_replication::membership::{BootInfo, MembershipConfig, NodeRejection};
use sloop_runtime::data_dir::cluster_file;
use sloop_runtime::data_dir::{NewIdentity, lacks_inodes};
use sloop_runtime::disk_threads::merkle_snapshot;
use sloop_runtime::entropy;
use sloop_runtime::metrics::heartbeat::{Heartbeats, WATCHDOG_INTERVAL};
use sloop_runtime::net::slots::ConnectionSlots;
use sloop_runtime::node::Node;
use sloop_runtime::node::config::NodeConfig;
use sloop_runtime::worker::event_loop::DRAIN_TIMEOUT;
use sloop_runtime::worker::handle::RESPONSE_GRACE;
use tokio::process::Command;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::command::{CliError, CommandOutput};
use super::config::{Config, Serve, try_claim_cpus};
use super::format;
use super::logging::{self, Logger};
use super::reload::Reloader;
use super::signals::{StopSignals, stop_on_stdin_eof};

/// Two threads to read the configuration and check for data, and three that a hung disk can occupy: one persists the
/// membership, and two measure the disk and the store.
const MAX_BLOCKING_THREADS: usize = 5;

/// Maximum time that startup waits for connections to the other nodes.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Polling interval while waiting for those connections.
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a node.
pub(super) fn run(flags: Serve) -> Result<CommandOutput, CliError> {
    if flags.exit_on_stdin_eof {
        stop_on_stdin_eof()?;
    }
    let config = flags.clone().config()?;
    let metrics = Arc::new(Metrics::new(env!("BUILD_COMMIT")));
    let logs = Logger::start(&config, metrics.log_lines_lost.clone())?;
    abort_on_panic(logs.clone());
    let (cores, memory) = (config.cores, format::bytes(config.memory));
    tracing::info!(cores, memory, cores_from = %config.origin("cores"), "sized the node");
    let reload = Reloader::new(flags, config.clone(), logs.clone(), Arc::clone(&metrics));
    let result = serve(config, metrics, reload);
    logs.flush();
    result
}

fn serve(config: Config, metrics: Arc<Metrics>, reload: Reloader) -> Result<CommandOutput, CliError> {
    let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(MAX_BLOCKING_THREADS).build()?;
    let result = runtime.block_on(run_control_thread(config, metrics, reload));
    // Do not wait for threads that are blocked in a DNS lookup.
    runtime.shutdown_background();
    result
}

/// Explains a failed start on a file system without inodes, for which the kernel reports "No space left on device".
fn with_inode_hint(error: CliError, data_dir: &Path) -> CliError {
    if !absolute(data_dir).is_ok_and(|path| lacks_inodes(&path)) {
        return error;
    }
    error.with_hint(format!("The file system of {} has no free inodes: delete some files on it", data_dir.display()))
}

/// Runs the control thread, from binding the ports until shutdown.
async fn run_control_thread(
    mut config: Config,
    metrics: Arc<Metrics>,
    reload: Reloader,
) -> Result<CommandOutput, CliError> {
    // From here on, SIGHUP does not kill the process. It is handled once the node is serving.
    let hangups = signal(SignalKind::hangup())?;
    let limits = ConnectionLimits::of_process(config.max_connections, config.memory, config.cores)?;
    let budget = DescriptorBudget::of_process(config.max_connections, &limits);
    let (binary, http_listener) = (listener::bind("listen", config.listen)?, listener::bind("http", config.http)?);
    let redis_port = config.redis.map(RedisPort::bind).transpose()?;
    // With port 0, the operating system has chosen the actual port.
    let addresses = (binary.local_addr()?, http_listener.local_addr()?);
    let sockets = (binary, gossip::bind(addresses.0)?);
    if !config.origins.contains_key("name") {
        // The host name may have changed since the node joined its cluster, but the node's name must not.
        config.name = startup::stored_node_name(&config.data_dir)?.unwrap_or(config.name);
    }
    if config.pin && !config.origins.contains_key("pin") && !try_claim_cpus() {
        tracing::info!("another node has pinned its workers to the CPUs of this machine, so this one does not (pin)");
        config.pin = false;
    }
    // From here on, the node answers health checks.
    let gate = HttpGate::new();
    let frontend = Frontend::start(limits.frontend_threads)?;
    let http_listener = Listener::new(http_listener, limits.http, &frontend)?;
    let http_pool = http_listener.pool.clone();
    server::spawn(http_listener, gate.routers.subscribe(), reload.tls.subscribe(), config.http_idle_timeout);
    let mut signals = StopSignals::listen()?;
    // Waiting for a cluster and crash recovery can both take a long time. Handle signals during that time as well,
    // because the kernel applies no default action for PID 1, as in a container.
    let Started { node, binary, context, time_series, gossip, membership_config } = tokio::select! {
        started = start(&config, sockets, addresses, budget, &reload, &metrics, &gate) => {
            started.map_err(|error| with_inode_hint(error, &config.data_dir))?
        }
        () = signals.next() => {
            tracing::info!("stopped before startup was complete");
            return Ok(CommandOutput::default());
        }
    };
    tokio::spawn(wake_stalled_workers(Arc::clone(&node.heartbeats)));
    let data_dir = absolute(&config.data_dir)?;
    let ready = ready_line(&config, addresses, redis_port.as_ref(), &data_dir);
    let acceptor = Acceptor::new(context.clone(), ConnectionSlots::new(config.cores, limits.clients));
    let notify = Notifier::from_env();
    let mut membership = Gossip::start(gossip, context.clone(), membership_config)?;
    let binary = Listener::new(binary, limits.binary, &frontend)?;
    let (redis_acceptor, pool) = (acceptor.clone(), binary.pool.clone());
    let opening = async {
        wait_for_first_members(&context, &gate).await;
        wait_for_links(&context).await;
        let redis_listener = redis_port.map(|port| port.listen(&pool)).transpose()?;
        gate.open(http::router(context.clone()));
        logging::announce(&ready);
        notify.ready();
        if let Some(listener) = redis_listener {
            match redis::serve(redis_acceptor, listener).await {}
        }
        Ok::<(), BindError>(())
    };
    let serving = async {
        // Without a view, the shards would act as a single-node cluster.
        let mut members = context.snapshot.clone();
        members
            .wait_for(|snapshot| snapshot.view.is_some())
            .await
            .expect("the membership task runs as long as this one");
        // None of these futures can fail, so no error is lost here.
        let tasks = async {
            tokio::join!(
                acceptor.serve(binary),
                metrics.watch_disk(data_dir, node.lsm.space()),
                metrics.watch_change_log(node.change_log()),
                metrics.watch_lsm(node.lsm_stats_reader()),
                metrics.watch_store(context.store_health.clone()),
                // The cost of these two grows with the cores and the members, so they must not delay gossip.
                frontend.run(timeseries::record(context.snapshot.clone(), Arc::clone(metrics.recorder()), time_series)),
                frontend.run(health::monitor::run(context.clone())),
                notify.run_watchdog(Arc::clone(&context.heartbeats)),
                reload.run(hangups, context.snapshot.clone()),
            )
        };
        tokio::select! {
            (never, ..) = tasks => match never {},
            Err(error) = opening => error,
        }
    };
    let stopping = async {
        signals.next().await;
        notify.stopping();
        if signals.is_terminated {
            gate.drain(config.drain_period, &http_pool, &mut signals).await;
        }
        tokio::select! {
            // The lock is never released, so that no further add starts.
            lock = context.claimed_adds.write() => std::mem::forget(lock),
            () = sleep(DRAIN_TIMEOUT) => {}
            () = signals.wait_for_second_signal() => {}
        }
    };
    let rejection = tokio::select! {
        error = serving => return Err(error.into()),
        () = dialer::serve(context.clone(), node.dial_requests.clone(), frontend.clone()) => {
            return Err(CliError::failure("all workers have exited unexpectedly"));
        }
        rejection = membership.run() => {
            notify.stopping();
            Some(rejection)
        }
        () = stopping => None,
    };
    membership.leave();
    gate.close(Phase::Stopping);
    stop(node, signals).await?;
    // The front-end threads may still be sending the workers' last responses.
    let _ = timeout(RESPONSE_GRACE, http_pool.wait_for_requests()).await;
    rejection.map_or(Ok(CommandOutput::default()), |rejection| Err(rejection_error(rejection)))
}

/// Switches the HTTP routes and the readiness phase as the node starts, drains and stops.
struct HttpGate {
    routers: watch::Sender<http::Router>,
    /// `None` while the node is serving normally.
    phase: watch::Sender<Option<Phase>>,
}

impl HttpGate {
    fn new() -> HttpGate {
        let phase = Phase::Joining;
        HttpGate { routers: watch::Sender::new(http::unready_router(phase)), phase: watch::Sender::new(Some(phase)) }
    }

    /// Serves only health checks, which report this phase.
    fn close(&self, phase: Phase) {
        self.phase.send_replace(Some(phase));
        drop(self.routers.send_replace(http::unready_router(phase)));
    }

    /// Starts serving clients.
    fn open(&self, router: http::Router) {
        self.phase.send_replace(None);
        drop(self.routers.send_replace(router));
    }

    /// Fails the readiness check, but serves until `period` has passed or another signal arrives. Then waits for the
    /// HTTP requests in progress. Does nothing if the node has never served.
    async fn drain(&self, period: Duration, pool: &Pool, signals: &mut StopSignals) {
        if period.is_zero() || self.phase.borrow().is_some() {
            return;
        }
        tracing::info!(?period, "draining: the node is not ready, but still serves; a second signal ends the drain");
        self.phase.send_replace(Some(Phase::Draining));
        self.routers.send_modify(http::Router::close_connections);
        signals.sleep(period).await;
        tokio::select! {
            () = pool.wait_for_requests() => {}
            () = signals.sleep(DRAIN_TIMEOUT) => {}
        }
    }
}

/// A started node, and the parts of the control thread that serve it.
struct Started {
    node: Node,
    binary: TcpListener,
    context: NodeContext,
    time_series: watch::Sender<TimeSeries>,
    gossip: gossip::GossipContext,
    membership_config: MembershipConfig,
}

/// Finds or bootstraps the cluster, starts the node, and wires up the tasks of the control thread.
async fn start(
    config: &Config,
    (binary, socket): (TcpListener, UdpSocket),
    (listen, http): (SocketAddr, SocketAddr),
    budget: DescriptorBudget,
    reload: &Reloader,
    metrics: &Arc<Metrics>,
    gate: &HttpGate,
) -> Result<Started, CliError> {
    let (address, advertise) =
        startup::resolve_advertised_address(config.advertise.as_ref(), listen, &config.data_dir).await?;
    let startup = startup_config(config, address, http, reload);
    // The names in `join` and `advertise` are resolved again while members are missing.
    let (plan, join) = startup::plan(&startup, (&binary, &socket)).await.map_err(|error| match error {
        StartupError::Rejected(rejection) => rejection_error(rejection),
        error => error.into(),
    })?;
    gate.close(Phase::Recovering);
    let (node_config, node_metrics) = (node_config(config, plan.data_dir_ids, reload), Arc::clone(metrics));
    let node =
        on_thread("start", move || Node::start(&node_config, |core| node_metrics.worker(core)).map_err(CliError::from))
            .await??;
    metrics.set_io_backend(node.io_backend);
    if config.origins.contains_key("partitions") && config.partitions != node.ring.partitions() {
        tracing::warn!(
            "partitions = {} is ignored: the cluster was created with {} partitions, and that number cannot change",
            config.partitions,
            node.ring.partitions()
        );
    }
    gate.close(Phase::Connecting);

    // Admin commands and messages reach the membership task through these channels, and it publishes the members.
    let (messages, received) = member_rpc::message_channel();
    let (orders, admin_requests) = member_rpc::command_channel();
    let (publish, members) = watch::channel(ClusterSnapshot::default());
    let (time_series, history) = watch::channel(TimeSeries::default());
    let (cluster, data_dir) = (node.info.cluster, node.data_dir().to_owned());
    let membership_config = membership_config(config, &node, &startup, plan, join.addresses());
    let mut identity = startup::local_identity(&startup, Some(cluster));
    identity.boot_id = membership_config.boot.id;
    let (lsm, ring) = (node.lsm.clone(), node.ring);
    let context = NodeContext {
        name: config.name.as_str().into(),
        cluster,
        ring,
        cores: node.cores,
        hosts: (!config.http.ip().to_canonical().is_loopback())
            .then(|| config.hosts.iter().cloned().chain([config.name.to_string()]).collect()),
        listen,
        workers: node.handle(),
        clock: node.clock,
        heartbeats: Arc::clone(&node.heartbeats),
        is_last_resort: Arc::default(),
        assessment: Arc::default(),
        phase: gate.phase.subscribe(),
        claimed_adds: Arc::default(),
        metrics: Arc::clone(metrics),
        authenticator: reload.authenticator_sender.subscribe(),
        identity,
        peer_slots: PeerSlots::new(config.cores, budget, members.clone()),
        link_failures: LinkFailures::default(),
        messages,
        admin_commands: orders,
        tunables: reload.tunables.subscribe(),
        memory: config.memory,
        keeps_change_log: node.change_log().is_some(),
        snapshot: members,
        time_series: history,
        experiments: config.experiments.then(experiment_launcher),
        status: Arc::new(node.status_reader()),
        store_health: node.maintenance.health.clone(),
        maintenance: node.maintenance.commands.clone(),
        build_merkle_tree: Arc::new(move |range| merkle_snapshot::spawn_build(&lsm, ring, range)),
    };
    let gossip = gossip::GossipContext {
        socket,
        join,
        advertise,
        notices: node.notices.clone(),
        messages: received,
        persist: Arc::new(move |durable| cluster_file::write(&data_dir, durable).map_err(|error| error.to_string())),
        admin_commands: admin_requests,
        is_empty: Arc::new(node.emptiness_reader()),
        snapshot: publish,
    };
    Ok(Started { node, binary, context, time_series, gossip, membership_config })
}

/// Returns a function that builds the command line of `sloop bench` or `sloop lab` for the dashboard.
fn experiment_launcher() -> ExperimentLauncher {
    Arc::new(|experiment, addresses, token| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let mut command = super::tether::command();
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

/// Formats the line that announces that the node is ready.
fn ready_line(
    Config { name, cores, tls, .. }: &Config,
    (listen, http): (SocketAddr, SocketAddr),
    redis: Option<&RedisPort>,
    data_dir: &Path,
) -> String {
    let redis = redis.map_or(String::new(), |port| format!(", redis on {}", port.address));
    let scheme = if tls.is_required { "https" } else { "http" };
    format!(
        "sloop {} \"{name}\" is ready: clients on {listen}, http on {scheme}://{http}{redis}, {cores} {}, data in {}",
        env!("CARGO_PKG_VERSION"),
        if *cores == 1 { "core" } else { "cores" },
        data_dir.display(),
    )
}

/// Shuts the node down gracefully, after the requests in flight. A second signal exits immediately.
async fn stop(node: Node, mut signals: StopSignals) -> Result<(), CliError> {
    tracing::info!("stopping after the requests in flight; another signal stops the node immediately");
    // Dropping the last handle makes fjall wait for its compaction, which can take minutes. Exiting in the middle of
    // one is safe, so leak a handle.
    std::mem::forget(node.lsm.clone());
    tokio::select! {
        stopped = on_thread("stop", move || node.stop().map_err(CliError::from)) => stopped?,
        () = signals.wait_for_second_signal() => Err(CliError::failure("stopped immediately by a second signal")),
    }
}

/// Converts the reason why the cluster rejects this node into an error with the right exit code.
fn rejection_error(rejection: NodeRejection) -> CliError {
    match rejection {
        NodeRejection::Left { .. } | NodeRejection::Removed { .. } => CliError::not_a_member(rejection),
        rejection => rejection.into(),
    }
}

/// Waits until every node of the first layout has started. This only takes time while a new cluster bootstraps.
async fn wait_for_first_members(context: &NodeContext, gate: &HttpGate) {
    let mut members = context.snapshot.clone();
    let mut logged = Vec::new();
    loop {
        let rows = Arc::clone(&members.borrow_and_update().members);
        let missing = rows.iter().filter(|row| !row.has_booted() && !row.is_removed());
        let missing: Vec<String> = missing.map(|row| row.name.to_string()).collect();
        if missing.is_empty() {
            return;
        }
        if missing != logged {
            tracing::info!(
                missing = missing.join(", "),
                "the new cluster will serve requests once all of its nodes have started"
            );
            gate.close(Phase::Bootstrapping);
            logged = missing;
        }
        members.changed().await.expect("the membership task runs as long as this one");
    }
}

/// Waits until the workers are connected to the other nodes, so that the first requests find a quorum. Nodes that start
/// together wait for each other here, so the wait is short.
async fn wait_for_links(context: &NodeContext) {
    let linked = async {
        while !health::readiness::are_links_settled(context) {
            sleep(CONNECT_POLL_INTERVAL).await;
        }
    };
    let mut linked = std::pin::pin!(linked);
    if timeout(PEER_CONNECT_TIMEOUT, &mut linked).await.is_ok() {
        return;
    }
    // Gossip has measured the round trips by now. A connection takes four of them with TLS.
    let rtt = context.snapshot.borrow().view.as_ref().map_or(Duration::ZERO, |view| view.max_rtt());
    if timeout(4 * rtt, linked).await.is_err() {
        tracing::warn!("serving, but some nodes cannot be reached: see `sloop cluster status`");
    }
}

/// Periodically wakes workers that are asleep although they have work. This keeps running during shutdown, which also
/// needs the workers.
async fn wake_stalled_workers(heartbeats: Arc<Heartbeats>) {
    loop {
        sleep(WATCHDOG_INTERVAL).await;
        heartbeats.wake_stalled();
    }
}

/// Collects the settings that determine how the node starts.
fn startup_config(config: &Config, address: SocketAddr, bound: SocketAddr, reload: &Reloader) -> StartupConfig {
    // If HTTP listens on all interfaces, advertise it at the node's advertised IP address.
    let http = if bound.ip().is_unspecified() { SocketAddr::new(address.ip(), bound.port()) } else { bound };
    StartupConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        join: config.join.clone(),
        bootstrap: config.bootstrap,
        force_new_cluster: config.force_new_cluster.clone(),
        address,
        has_ephemeral_port: config.listen.port() == 0,
        http,
        cores: config.cores,
        zone: config.zone.clone(),
        weight: config.weight,
        partitions: config.partitions,
        replication: config.replication,
        secret: reload.cluster_secret.subscribe(),
        tls: reload.tls.subscribe(),
    }
}

fn membership_config(
    config: &Config,
    node: &Node,
    startup: &StartupConfig,
    plan: StartupPlan,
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
            address: startup.address,
            http: startup.http,
            shard_map: node.cores,
            max_version: ClusterVersion::LATEST,
        },
        zone: config.zone.as_deref().map(Arc::from),
        weight: config.weight,
        persisted: Some(plan.state),
        replication: config.replication,
        auto_join: config.auto_join,
        announces_slowness: !config.test_options.no_sac,
        seeds,
        seed: entropy::random_u64(),
    }
}

fn node_config(config: &Config, identity: NewIdentity, reload: &Reloader) -> NodeConfig {
    NodeConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        bootstrap: identity,
        cores: config.cores,
        pin: config.pin,
        io_backend: config.io_backend,
        memory: config.memory,
        authenticator: reload.authenticator_sender.subscribe(),
        idle_timeout: config.idle_timeout,
        tunables: reload.tunables.subscribe(),
        latency_objective: config.latency_objective,
        scrub_interval: config.scrub_interval,
        anti_entropy_interval: config.anti_entropy_interval,
        repair_order: config.test_options.repair_order,
        hinted_handoff: !config.test_options.no_hints,
        disk_delay: config.test_options.disk_delay.clone(),
        hedge_percent: config.hedge_percent,
        avoids_slow_nodes: !config.test_options.no_sac,
        tombstone_grace: config.tombstone_grace,
        change_retention: config.change_retention,
    }
}

/// Runs blocking work on its own thread, so that the control thread stays responsive.
async fn on_thread<T: Send + 'static>(name: &str, work: impl FnOnce() -> T + Send + 'static) -> Result<T, CliError> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // If the receiver is gone, the process is exiting.
        let _ = done.send(work());
    })?;
    Ok(result.await?)
}

/// Aborts the process after a panic in any thread, because a partly working node is worse than a dead one. Acknowledged
/// writes are safe in the WAL.
fn abort_on_panic(logs: Logger) {
    std::panic::set_hook(Box::new(move |panic| {
        // The default panic message would block if nobody reads standard error.
        let stack = Backtrace::force_capture();
        tracing::error!(%panic, "bug in sloop: the node stops. Acknowledged writes are safe in its log\n{stack}");
        logs.flush();
        std::process::abort();
    }));
}
