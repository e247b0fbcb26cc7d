//! Starts nodes as child processes, and sends HTTP requests to them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use procfs::process::{FDTarget, Process};
use rustix::process::Signal;
use serde_json::{Value, json};
use sloop_admin_api::client::{Endpoint, Request, block_on};
use sloop_admin_api::metrics::Metrics;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::process::{NodeCommand, NodeProcess, is_host_variable};
use sloop_loadgen::now;
use sloop_replication::codec::members::{get_persisted_state, put_persisted_state};
use sloop_replication::membership::PersistedState;
use sloop_wire::codec::Reader;
use tempfile::TempDir;

use crate::command::Run;
use crate::machine::{self, is_root, temp_dir};

/// The binary under test.
pub(crate) const SLOOP: &str = env!("CARGO_BIN_EXE_sloop");

/// The default timeout of every wait. No step takes this long, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The endpoint of the Merkle tree snapshot, which is built from the LSM tree.
pub(crate) const MERKLE_TREE: &str = "/admin/anti-entropy/merkle-snapshot";

/// How often [`eventually`] polls its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A builder that can start a standalone node repeatedly on the same data directory.
pub(crate) struct NodeBuilder {
    temp_dir: Arc<TempDir>,
    data_dir: PathBuf,
    /// See [`NodeCommand::wrapper`].
    wrapper: Vec<String>,
}

/// A running node. Dropping it kills the process.
pub(crate) struct TestNode {
    process: NodeProcess,
    /// Keeps the directory of a [`NodeBuilder`] for as long as the node runs.
    _temp_dir: Option<Arc<TempDir>>,
    /// The address of the binary protocol.
    pub(crate) addr: SocketAddr,
    /// The address of the HTTP API.
    pub(crate) http: SocketAddr,
    redis: Option<SocketAddr>,
}

/// The exit status and the log of a node.
pub(crate) struct Exit {
    pub(crate) status: ExitStatus,
    pub(crate) stderr: String,
}

impl NodeBuilder {
    /// Creates a builder with a temporary data directory.
    pub(crate) fn new() -> NodeBuilder {
        machine::reserve();
        let temp_dir = Arc::new(temp_dir());
        NodeBuilder { data_dir: temp_dir.path().join("data"), temp_dir, wrapper: vec![] }
    }

    /// Creates a builder with this data directory.
    pub(crate) fn at(data_dir: PathBuf) -> NodeBuilder {
        NodeBuilder { data_dir, ..NodeBuilder::new() }
    }

    /// Runs the node as an unprivileged user, even if the tests run as root.
    pub(crate) fn unprivileged(self) -> NodeBuilder {
        if is_root() {
            fs::set_permissions(self.temp_dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
        }
        self.with_wrapper(&unprivileged_wrapper())
    }

    /// Runs the node under another command, which gets the node's command line as its last arguments and must `exec`
    /// it.
    pub(crate) fn with_wrapper(mut self, wrapper: &[&str]) -> NodeBuilder {
        self.wrapper.extend(strings(wrapper));
        self
    }

    pub(crate) fn with_data_dir(self, data_dir: &Path) -> NodeBuilder {
        NodeBuilder { data_dir: data_dir.to_owned(), ..self }
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Starts a node with the default flags, and waits until it is ready.
    pub(crate) fn start(&self) -> TestNode {
        self.start_with(&[])
    }

    /// Starts a node, and waits until it is ready.
    pub(crate) fn start_with(&self, flags: &[&str]) -> TestNode {
        self.spawn_with_defaults(flags).wait_for_startup()
    }

    /// Starts a node, and waits until it is ready or has exited.
    pub(crate) fn try_start(&self, flags: &[&str]) -> Result<TestNode, Exit> {
        self.spawn_with_defaults(flags).try_wait_for_startup(TIMEOUT)
    }

    /// Starts a node, and asserts that it fails to start.
    pub(crate) fn expect_failure(&self, flags: &[&str]) -> Exit {
        self.spawn_with_defaults(flags).wait()
    }

    /// Starts a node, and kills it after `delay`.
    pub(crate) fn kill_during_startup(&self, delay: Duration) {
        let node = self.spawn_with_defaults(&["--cores", "1"]);
        sleep(delay);
        node.kill();
    }

    /// Starts a node with this HTTP address, without waiting until it is ready.
    pub(crate) fn spawn(&self, http: SocketAddr, flags: &[&str]) -> TestNode {
        let node = self.spawn_with_defaults(&[flags, &["--http", &http.to_string()]].concat());
        TestNode { http, ..node }
    }

    fn spawn_with_defaults(&self, flags: &[&str]) -> TestNode {
        let any_port = "127.0.0.1:0";
        let mut args = vec![];
        if !flags.contains(&"--pin") {
            args.push("--no-pin");
        }
        let defaults = [("--cores", "2"), ("--memory", "512MiB"), ("--listen", any_port), ("--http", any_port)];
        for (flag, default) in defaults {
            if !flags.contains(&flag) {
                args.extend([flag, default]);
            }
        }
        args.extend(["--data-dir", self.data_dir.to_str().unwrap()]);
        args.extend(flags);
        let args = strings(&args);
        let wrapper = self.wrapper.clone();
        let command = NodeCommand { wrapper, program: SLOOP.into(), args, env_filter: is_host_variable };
        let any_port = any_port.parse().unwrap();
        let node = TestNode::spawn(&command, NodeAddrs { listen: any_port, http: any_port, redis: None });
        TestNode { _temp_dir: Some(Arc::clone(&self.temp_dir)), ..node }
    }
}

impl TestNode {
    /// Starts a node without waiting until it is ready.
    ///
    /// If `SLOOP_TEST_LOGS` names a directory, the logs are stored there, numbered in the order of the starts.
    pub(crate) fn spawn(command: &NodeCommand, addrs: NodeAddrs) -> TestNode {
        static STARTS: AtomicU32 = AtomicU32::new(0);
        // The process and its supervisor keep the log file open, so it outlives this directory.
        let temp_dir = temp_dir();
        let dir = std::env::var_os("SLOOP_TEST_LOGS").map_or_else(|| temp_dir.path().to_owned(), PathBuf::from);
        let log_path = dir.join(format!("{:04}.log", STARTS.fetch_add(1, Ordering::Relaxed)));
        let process = NodeProcess::spawn(command, Some(&log_path)).expect("the binary starts");
        TestNode { process, _temp_dir: None, addr: addrs.listen, http: addrs.http, redis: addrs.redis }
    }

    /// Waits until the node serves clients.
    pub(crate) fn wait_for_startup(self) -> TestNode {
        self.wait_for_startup_within(TIMEOUT)
    }

    pub(crate) fn wait_for_startup_within(self, timeout: Duration) -> TestNode {
        self.try_wait_for_startup(timeout).unwrap_or_else(|exit| panic!("the node failed to start: {}", exit.stderr))
    }

    fn try_wait_for_startup(mut self, timeout: Duration) -> Result<TestNode, Exit> {
        let started = now();
        loop {
            let is_running = self.is_running();
            if let Some(addrs) = self.process.poll_ready().unwrap() {
                return Ok(TestNode { addr: addrs.listen, http: addrs.http, redis: addrs.redis, ..self });
            }
            if !is_running || started.elapsed() > timeout {
                return Err(self.kill());
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Returns the address of the Redis protocol.
    pub(crate) fn redis(&self) -> SocketAddr {
        self.redis.expect("the node was started with --redis")
    }

    /// Kills the node with SIGKILL.
    pub(crate) fn kill(self) -> Exit {
        self.signal(Signal::KILL);
        self.wait()
    }

    /// Stops the node with SIGTERM, as systemd does.
    pub(crate) fn terminate(self) -> Exit {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Waits for the node to exit.
    pub(crate) fn wait(mut self) -> Exit {
        eventually("the node exits", || !self.is_running());
        Exit { status: self.process.try_wait().unwrap().expect("the node has exited"), stderr: self.log() }
    }

    /// Sends a signal. After SIGSTOP, waits until all threads have stopped, since on a busy machine some keep serving.
    pub(crate) fn signal(&self, signal: Signal) {
        self.process.signal(signal);
        if signal == Signal::STOP {
            eventually("the node is paused", || {
                let mut threads = self.procfs().tasks().unwrap().flatten().flat_map(|task| task.stat());
                threads.all(|stat| stat.state == 'T')
            });
        }
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }

    /// Prints the exit status and the log of a node that has exited, which a failed request would not explain.
    pub(crate) fn report_exit(&mut self) {
        if let (Ok(Some(status)), Ok(log)) = (self.process.try_wait(), self.process.log_tail(16 * 1_024)) {
            eprintln!("the node at {} has exited ({status}):\n{log}", self.http);
        }
    }

    /// Waits until the node has logged `text`.
    pub(crate) fn wait_for_log(&self, text: &str) {
        eventually(&format!("the node logs {text:?}"), || self.log().contains(text));
    }

    fn log(&self) -> String {
        self.process.log_tail(u64::MAX).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Reply {
        request(self.http, "GET", path, &[], b"")
    }

    pub(crate) fn delete(&self, path: &str) -> Reply {
        request(self.http, "DELETE", path, &[], b"")
    }

    /// Puts a value, and returns the response. The write must succeed.
    pub(crate) fn put(&self, key: &str, value: &str) -> Value {
        self.put_json(key, &json!({"valueBase64": base64(value)})).ok()
    }

    pub(crate) fn put_json(&self, key: &str, body: &Value) -> Reply {
        request(self.http, "PUT", &format!("/kv/{key}"), &[], body.to_string().as_bytes())
    }

    pub(crate) fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Reply {
        request(self.http, method, path, headers, body)
    }

    /// Returns the values of all siblings of a key, sorted.
    pub(crate) fn values(&self, key: &str) -> Vec<String> {
        let reply = self.get(&format!("/kv/{key}"));
        if reply.status == 404 {
            return vec![];
        }
        let found = reply.ok();
        let siblings = found["siblings"].as_array().expect("a list of siblings");
        let mut values: Vec<String> = siblings.iter().map(|sibling| unbase64(&sibling["valueBase64"])).collect();
        values.sort();
        values
    }

    /// Returns the versions of a key that this node stores, including tombstones.
    pub(crate) fn local_versions(&self, key: &str) -> Vec<Value> {
        let response = self.get(&format!("/debug/siblings/{key}")).ok();
        response["siblings"].as_array().expect("a list of versions").clone()
    }

    /// Flushes all data to the LSM tree.
    pub(crate) fn flush(&self) {
        self.get(MERKLE_TREE).ok();
    }

    /// Returns the sum of all series of a metric.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        self.metrics().sum(name)
    }

    pub(crate) fn metrics(&self) -> Metrics {
        scrape(self.http).expect("the node serves its metrics")
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.get("/health/ready").status == 200
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the resident set size in bytes.
    pub(crate) fn rss(&self) -> u64 {
        self.procfs().status().unwrap().vmrss.expect("the node is running") * 1_024
    }

    /// Returns the peak resident set size in bytes.
    pub(crate) fn peak_rss(&self) -> u64 {
        self.procfs().status().unwrap().vmhwm.expect("the node is running") * 1_024
    }

    /// Returns the number of bytes that the node has read from files, including those in the page cache.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.procfs().io().unwrap().rchar
    }

    /// Returns the number of open sockets.
    pub(crate) fn sockets(&self) -> usize {
        self.descriptors().filter(|target| matches!(target, FDTarget::Socket(_))).count()
    }

    /// Returns the paths of all open files.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = String> {
        self.descriptors().filter_map(|target| match target {
            FDTarget::Path(path) => Some(path.display().to_string()),
            _ => None,
        })
    }

    fn descriptors(&self) -> impl Iterator<Item = FDTarget> {
        // Descriptors that are closed in the meantime are skipped.
        self.procfs().fd().unwrap().flatten().map(|descriptor| descriptor.target)
    }

    /// Returns the user and system CPU time so far.
    pub(crate) fn cpu(&self) -> Duration {
        let stat = self.procfs().stat().unwrap();
        Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second())
    }

    fn procfs(&self) -> Process {
        self.process.procfs().expect("the node is running")
    }
}

/// Scrapes the metrics of a node. Returns `None` if it does not respond.
pub(crate) fn scrape(http: SocketAddr) -> Option<Metrics> {
    block_on(Endpoint::new(http).metrics(TIMEOUT)).ok()
}

/// An HTTP response. Header names are in lower case.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts that the status is 200, and parses the body.
    pub(crate) fn ok(&self) -> Value {
        assert_eq!(self.status, 200, "{}", String::from_utf8_lossy(&self.body));
        self.json()
    }

    /// Returns the error message in the body.
    pub(crate) fn error(&self) -> String {
        self.json()["error"].as_str().unwrap_or_else(|| panic!("no error in {self:?}")).to_owned()
    }
}

/// Sends a request on a new connection.
pub(crate) fn request(to: SocketAddr, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Reply {
    let mut request = Request::builder().method(method).uri(path).header("Connection", "close");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let endpoint = Endpoint { max_response_bytes: usize::MAX, ..Endpoint::new(to) };
    let response = block_on(endpoint.send(request, body.to_vec().into(), TIMEOUT))
        .unwrap_or_else(|error| panic!("{method} {path} at {to}: {error:?}"));
    let headers =
        response.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap_or_default().to_owned()));
    Reply { status: response.status.as_u16(), headers: headers.collect(), body: response.body.into() }
}

/// Sends raw bytes, such as a malformed request, on a new connection, and reads the response.
pub(crate) fn exchange(to: SocketAddr, bytes: &[u8]) -> Reply {
    try_exchange(to, bytes).expect("the node responds")
}

/// Like [`exchange`], but returns `None` if there is no response.
pub(crate) fn try_exchange(to: SocketAddr, bytes: &[u8]) -> Option<Reply> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // A node may reject a request before it has read the whole body.
    let _ = stream.write_all(bytes);
    let mut received = vec![];
    let _ = stream.read_to_end(&mut received);
    let head_len = received.windows(4).position(|window| window == b"\r\n\r\n")?;
    let mut lines = std::str::from_utf8(&received[..head_len]).unwrap().lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("a status line");
    let headers = lines.filter_map(|line| line.split_once(':'));
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())).collect();
    Some(Reply { status, headers, body: received[head_len + 4..].to_vec() })
}

pub(crate) fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

pub(crate) fn unbase64(value: &Value) -> String {
    let text = value.as_str().unwrap_or_else(|| panic!("{value} is not base64"));
    String::from_utf8(STANDARD.decode(text).expect("base64")).expect("the tests write text")
}

/// Polls a condition until it holds. Fails after [`TIMEOUT`].
#[track_caller]
pub(crate) fn eventually(description: &str, condition: impl FnMut() -> bool) {
    eventually_within(TIMEOUT, description, condition);
}

/// Polls a condition until it holds. Fails after `timeout`, and warns if a slower machine might not make it.
#[track_caller]
pub(crate) fn eventually_within(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    let started = now();
    while !condition() {
        assert!(started.elapsed() < timeout, "timed out after {timeout:?} waiting until {description}");
        sleep(POLL_INTERVAL);
    }
    let waited = started.elapsed();
    if waited > timeout / 2 {
        // `eprintln!` would show nothing for a test that passes.
        let place = std::panic::Location::caller();
        _ = writeln!(std::io::stderr(), "warning: {place} waited {waited:.0?} of {timeout:?} until {description}");
    }
}

/// Sleeps, for example for the duration of a fault. Use [`eventually`] to wait for a condition.
pub(crate) fn sleep(duration: Duration) {
    #[expect(clippy::disallowed_methods, reason = "the tests run in real time")]
    std::thread::sleep(duration);
}

/// Runs a setup command that needs root and must succeed.
pub(crate) fn run_as_root(command: &[&str]) {
    machine::require_root();
    Command::new(command[0]).args(&command[1..]).run().ok();
}

/// Returns a wrapper command that runs a node as "nobody" if the tests run as root.
pub(crate) fn unprivileged_wrapper() -> Vec<&'static str> {
    if !is_root() {
        return vec![];
    }
    // The capability lets "nobody" read the binary, wherever it is.
    "setpriv --reuid 65534 --regid 65534 --clear-groups --inh-caps +dac_read_search --ambient-caps +dac_read_search"
        .split(' ')
        .collect()
}

/// Lists the files in a directory recursively, in sorted order.
pub(crate) fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = vec![];
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(list_files(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

/// Copies a directory recursively.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    Command::new("cp").arg("-RT").args([from, to]).run().ok();
}

/// Lowers the cluster version in the member table of a data directory from the latest to one before the sixth.
pub(crate) fn set_cluster_version(data_dir: &Path, version: u16) {
    // After the header, the cluster id, the context key, the number of partitions and the node id.
    const OFFSET: usize = 12 + 16 + 16 + 2 + 8;
    let path = data_dir.join("cluster");
    let mut bytes = fs::read(&path).unwrap();
    // Those versions lack the two empty lists that end the table. The two optional layouts follow them.
    let state = get_persisted_state(&mut Reader::new(&bytes[12..])).unwrap();
    let mut without_layouts = BytesMut::new();
    put_persisted_state(&mut without_layouts, &PersistedState { layout: None, pending: None, ..state });
    let table_end = 12 + without_layouts.len() - 2;
    assert!(bytes.drain(table_end - 8..table_end).all(|byte| byte == 0));
    bytes[OFFSET..OFFSET + 2].copy_from_slice(&version.to_le_bytes());
    let end = bytes.len() - 4;
    let checksum = crc32c::crc32c(&bytes[..end]);
    bytes[end..].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&path, bytes).unwrap();
}

pub(crate) fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}
