//! Starts nodes as child processes, and sends HTTP requests to them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use sloop_admin::client::{Endpoint, Request, block_on};
use sloop_admin::metrics::Metrics;
use tempfile::TempDir;
use tokio::sync::watch;

use crate::machine::{self, is_root};

/// Longest time that a test waits for anything. No step takes this long, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Path of the Merkle tree, which is built from the LSM tree.
pub(crate) const MERKLE_TREE: &str = "/admin/anti-entropy/merkle-snapshot";

/// A data directory, and how its nodes are started. It stays when a node ends.
pub(crate) struct NodeBuilder {
    folder: TempDir,
    data: PathBuf,
    /// A command that starts the nodes, with its arguments. Empty: nodes are started directly.
    wrapper: Vec<String>,
    /// The binary of its nodes.
    pub(crate) program: String,
}

/// The binary that is tested.
pub(crate) const SLOOP: &str = env!("CARGO_BIN_EXE_sloop");

/// A running node. Dropping it kills the process.
pub(crate) struct TestNode {
    child: Child,
    /// Address of the binary protocol.
    pub(crate) addr: SocketAddr,
    /// Address of the HTTP API.
    pub(crate) http: SocketAddr,
    stderr: Option<Stderr>,
}

/// The standard error of a node, which a thread collects.
struct Stderr {
    bytes: watch::Receiver<Vec<u8>>,
    reader: JoinHandle<()>,
}

/// How a node ended.
pub(crate) struct Exit {
    pub(crate) status: ExitStatus,
    /// The output on standard error.
    pub(crate) stderr: String,
}

impl NodeBuilder {
    pub(crate) fn new() -> NodeBuilder {
        machine::reserve();
        let folder = folder();
        NodeBuilder { data: folder.path().join("data"), folder, wrapper: vec![], program: SLOOP.to_owned() }
    }

    /// Uses an existing data directory.
    pub(crate) fn at(data: PathBuf) -> NodeBuilder {
        NodeBuilder::new().with_data_dir(&data)
    }

    /// Runs the nodes as an ordinary user: as "nobody", if root runs the tests.
    pub(crate) fn unprivileged(self) -> NodeBuilder {
        if !is_root() {
            return self;
        }
        fs::set_permissions(self.folder.path(), fs::Permissions::from_mode(0o777)).expect("a new folder");
        // Other users may not be allowed to read the folder of the binary. This capability lets "nobody" read all
        // files.
        let reads = ["--inh-caps", "+dac_read_search", "--ambient-caps", "+dac_read_search"];
        self.with_wrapper(&["setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups"]).with_wrapper(&reads)
    }

    /// Starts the nodes with this command. It gets the command of the node as its last arguments, and must `exec` it.
    pub(crate) fn with_wrapper(mut self, wrapper: &[&str]) -> NodeBuilder {
        self.wrapper.extend(wrapper.iter().map(|&word| word.to_owned()));
        self
    }

    /// Uses another data directory.
    pub(crate) fn with_data_dir(self, data: &Path) -> NodeBuilder {
        NodeBuilder { data: data.to_owned(), ..self }
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.data.clone()
    }

    pub(crate) fn start(&self) -> TestNode {
        self.start_with(&["--cores", "2"])
    }

    /// Starts a node, and waits until it is ready.
    pub(crate) fn start_with(&self, flags: &[&str]) -> TestNode {
        match self.try_start(flags) {
            Ok(node) => node,
            Err(ended) => panic!("the node did not become ready: {}", ended.stderr),
        }
    }

    /// Starts a node, and kills it after this time.
    pub(crate) fn kill_start(&self, after: Duration) {
        let mut child = self.command(&["--cores", "1"]).stdout(Stdio::null()).spawn().expect("the binary starts");
        #[expect(clippy::disallowed_methods, reason = "the test varies the time of the kill")]
        std::thread::sleep(after);
        child.kill().expect("a child can be killed");
        child.wait().expect("a child can be waited for");
    }

    /// Starts a node. If it ends instead, returns its exit status and output.
    pub(crate) fn try_start(&self, flags: &[&str]) -> Result<TestNode, Exit> {
        let mut child = self.command(flags).stdout(Stdio::piped()).spawn().expect("the binary starts");
        let stderr = Stderr::collect(&mut child);
        let lines = read_lines(child.stdout.take().expect("piped"));
        let silence = loop {
            // If a test redirects the log to standard output, warnings may precede the line with the addresses.
            match lines.recv_timeout(TIMEOUT).map(|line| addresses(&line)) {
                Ok(Some((addr, http))) => return Ok(TestNode { child, addr, http, stderr: Some(stderr) }),
                Ok(None) => {}
                Err(silence) => break silence,
            }
        };
        if silence == RecvTimeoutError::Timeout {
            child.kill().expect("a child can be killed");
        }
        Err(Exit { status: wait(&mut child), stderr: stderr.finish() })
    }

    /// Starts a node with this HTTP address, and does not wait until it is ready.
    pub(crate) fn spawn(&self, http: SocketAddr, flags: &[&str]) -> TestNode {
        let address = http.to_string();
        let flags = [flags, &["--http", &address]].concat();
        let mut child = self.command(&flags).stdout(Stdio::null()).spawn().expect("the binary starts");
        let stderr = Stderr::collect(&mut child);
        TestNode { child, addr: ([127, 0, 0, 1], 0).into(), http, stderr: Some(stderr) }
    }

    /// Starts a node that must refuse to start. Returns its exit status and output.
    pub(crate) fn expect_failure(&self, flags: &[&str]) -> Exit {
        let mut child = self.command(flags).stdout(Stdio::null()).spawn().expect("the binary starts");
        let stderr = Stderr::collect(&mut child);
        let status = wait(&mut child);
        Exit { status, stderr: stderr.finish() }
    }

    fn command(&self, flags: &[&str]) -> Command {
        let mut command = self.sloop();
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("SLOOP_") && name != "SLOOP_IO_BACKEND" {
                command.env_remove(name);
            }
        }
        command.arg("serve").env("SLOOP_DRAIN_PERIOD", "0s");
        if !flags.contains(&"--pin") {
            command.arg("--no-pin");
        }
        let defaults =
            [("--cores", "2"), ("--memory", "512MiB"), ("--listen", "127.0.0.1:0"), ("--http", "127.0.0.1:0")];
        for (flag, value) in defaults {
            if !flags.contains(&flag) {
                command.args([flag, value]);
            }
        }
        command.arg("--data-dir").arg(self.data_dir()).args(flags);
        command.current_dir(self.folder.path()).stdin(Stdio::null()).stderr(Stdio::piped());
        command
    }

    fn sloop(&self) -> Command {
        let Some((wrapper, arguments)) = self.wrapper.split_first() else { return Command::new(&self.program) };
        let mut command = Command::new(wrapper);
        command.args(arguments).arg(&self.program);
        command
    }
}

/// Parses the binary and HTTP addresses from the line that a node prints when it is ready.
fn addresses(line: &str) -> Option<(SocketAddr, SocketAddr)> {
    let after = |mark: &str| line.split(mark).nth(1)?.split([',', ' ']).next()?.parse().ok();
    Some((after("clients on ")?, after("http on http://")?))
}

/// Runs a command that prepares a test. It needs root, and must succeed.
pub(crate) fn run_as_root(command: &[&str]) {
    machine::require_root();
    let ran = Command::new(command[0]).args(&command[1..]).stdin(Stdio::null()).output();
    let why = match ran {
        Ok(output) if output.status.success() => return,
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    panic!("{}: {}", command.join(" "), why.trim_end());
}

fn folder() -> TempDir {
    let folder = tempfile::Builder::new().prefix("node-").tempdir_in(env!("CARGO_TARGET_TMPDIR"));
    folder.expect("a folder for the node")
}

impl TestNode {
    /// Kills the node with SIGKILL.
    pub(crate) fn kill(mut self) -> Exit {
        self.child.kill().expect("a child can be killed");
        self.end()
    }

    /// Stops the node with SIGTERM, as systemd does.
    pub(crate) fn terminate(mut self) -> Exit {
        self.signal(Signal::TERM);
        self.end()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("a child can be signalled");
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("the state of a child can be read").is_none()
    }

    /// Waits until the node has logged this text.
    pub(crate) fn wait_for_log(&self, text: &str) {
        let stderr = self.stderr.as_ref().expect("the node has not ended");
        eventually(&format!("the node logs {text:?}"), || stderr.text().contains(text));
    }

    fn end(&mut self) -> Exit {
        let status = wait(&mut self.child);
        let stderr = self.stderr.take().expect("a node ends once");
        Exit { status, stderr: stderr.finish() }
    }

    pub(crate) fn get(&self, path: &str) -> Reply {
        request(self.http, "GET", path, &[], b"")
    }

    pub(crate) fn delete(&self, path: &str) -> Reply {
        request(self.http, "DELETE", path, &[], b"")
    }

    /// A PUT with a JSON body.
    pub(crate) fn put(&self, key: &str, value: &str) -> Value {
        self.put_json(key, &json!({"valueBase64": base64(value)})).ok()
    }

    pub(crate) fn put_json(&self, key: &str, body: &Value) -> Reply {
        request(self.http, "PUT", &format!("/kv/{key}"), &[], body.to_string().as_bytes())
    }

    pub(crate) fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Reply {
        request(self.http, method, path, headers, body)
    }

    /// All values of a key, sorted.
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

    /// The node's own copies of a key, with tombstones.
    pub(crate) fn local_versions(&self, key: &str) -> Vec<Value> {
        let copies = self.get(&format!("/debug/siblings/{key}")).ok();
        copies["siblings"].as_array().expect("a list of copies").clone()
    }

    /// Flushes all data to the LSM tree.
    pub(crate) fn flush(&self) {
        self.get(MERKLE_TREE).ok();
    }

    /// The sum of a metric over its labels.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        scrape(self.http).expect("the node shows its metrics").sum(name)
    }

    /// Resident memory of the process in bytes.
    pub(crate) fn rss(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Largest resident memory since the start, in bytes.
    pub(crate) fn peak_rss(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).expect("the node runs");
        let resident = status.lines().find_map(|line| line.strip_prefix(field)).expect("the status has this field");
        let kib: u64 = resident.trim().trim_end_matches(" kB").parse().expect("a number of KiB");
        kib * 1_024
    }

    /// Number of open sockets of the process.
    pub(crate) fn sockets(&self) -> usize {
        self.descriptors().filter(|target| target.starts_with("socket:")).count()
    }

    /// What each open file descriptor of the process refers to.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = String> {
        let open = fs::read_dir(format!("/proc/{}/fd", self.child.id())).expect("the node runs");
        // The process may close one meanwhile.
        let targets = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        targets.map(|target| target.to_string_lossy().into_owned())
    }

    /// CPU time of the process.
    pub(crate) fn cpu(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).expect("the node runs");
        let behind_name = stat.rsplit_once(") ").expect("a name in brackets").1;
        // Fields 14 and 15 of proc_pid_stat(5). Field 3 is the first one after the name.
        let ticks: u64 =
            behind_name.split(' ').skip(11).take(2).map(|field| field.parse::<u64>().expect("ticks")).sum();
        // The unit is always 10 ms.
        Duration::from_millis(10 * ticks)
    }
}

/// Scrapes the metrics of a node. Returns `None` if it does not respond.
pub(crate) fn scrape(http: SocketAddr) -> Option<Metrics> {
    block_on(Endpoint::new(http).metrics(TIMEOUT)).ok()
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // The node may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The response to an HTTP request.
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

    /// The body. The status must be 200.
    pub(crate) fn ok(&self) -> Value {
        assert_eq!(self.status, 200, "{}", String::from_utf8_lossy(&self.body));
        self.json()
    }

    /// The error message in the body.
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
    let response = block_on(endpoint.send(request, body.to_vec().into(), TIMEOUT)).expect("the node responds");
    let headers =
        response.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap_or_default().to_owned()));
    Reply { status: response.status.as_u16(), headers: headers.collect(), body: response.body.into() }
}

/// Sends any bytes on a new connection, and reads the response.
pub(crate) fn exchange(to: SocketAddr, bytes: &[u8]) -> Reply {
    try_exchange(to, bytes).expect("the node answers")
}

/// Like [`exchange`], but returns `None` without a response.
pub(crate) fn try_exchange(to: SocketAddr, bytes: &[u8]) -> Option<Reply> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).expect("a limit above zero");
    // A node may refuse a request before it has read the whole body.
    let _ = stream.write_all(bytes);
    let mut received = vec![];
    let _ = stream.read_to_end(&mut received);
    let end = received.windows(4).position(|four| four == b"\r\n\r\n")?;
    let head = String::from_utf8(received[..end].to_vec()).expect("a head is text");
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("a status line");
    let header = |line: &str| line.split_once(':').map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()));
    let headers: BTreeMap<String, String> = lines.filter_map(header).collect();
    let body = received.split_off(end + 4);
    Some(Reply { status, headers, body })
}

pub(crate) fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

pub(crate) fn unbase64(value: &Value) -> String {
    let text = value.as_str().unwrap_or_else(|| panic!("{value} is not base64"));
    String::from_utf8(STANDARD.decode(text).expect("base64")).expect("the tests write text")
}

/// Waits until a condition holds.
pub(crate) fn eventually(what: &str, holds: impl FnMut() -> bool) {
    eventually_within(TIMEOUT, what, holds);
}

/// Waits until a condition holds, for this time at most.
#[expect(clippy::disallowed_methods, reason = "a limit needs a clock")]
pub(crate) fn eventually_within(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < limit, "{what}: not within {limit:?}");
        #[expect(clippy::disallowed_methods, reason = "a pause between two checks of the condition")]
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Every file below a folder.
pub(crate) fn list_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = vec![];
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("a readable folder").path();
        if path.is_dir() { found.extend(list_files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn wait(child: &mut Child) -> ExitStatus {
    let mut status = None;
    eventually("the node stops", || {
        status = child.try_wait().expect("the state of a child can be read");
        status.is_some()
    });
    status.expect("the node has ended")
}

impl Stderr {
    #[expect(clippy::disallowed_methods, reason = "a thread reads the pipe, or the child would block")]
    fn collect(child: &mut Child) -> Stderr {
        let mut pipe = child.stderr.take().expect("piped");
        let (sender, bytes) = watch::channel(vec![]);
        let reader = std::thread::spawn(move || {
            let (mut log, mut part) = (log(), [0; 4_096]);
            while let Ok(read @ 1..) = pipe.read(&mut part) {
                sender.send_modify(|bytes| bytes.extend_from_slice(&part[..read]));
                if let Some(log) = &mut log {
                    log.write_all(&part[..read]).expect("the folder has room");
                }
            }
        });
        Stderr { bytes, reader }
    }

    /// Returns the output so far.
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.borrow()).into_owned()
    }

    /// Returns the complete output of a node that has exited.
    fn finish(self) -> String {
        self.reader.join().expect("a reader does not panic");
        String::from_utf8_lossy(&self.bytes.borrow()).into_owned()
    }
}

/// A file for the log of a node, in the folder that `SLOOP_TEST_LOGS` names. The names have the order of the starts.
fn log() -> Option<fs::File> {
    static STARTS: AtomicU32 = AtomicU32::new(0);
    let folder = std::env::var_os("SLOOP_TEST_LOGS")?;
    let name = format!("{:04}.log", STARTS.fetch_add(1, Ordering::Relaxed));
    Some(fs::File::create(Path::new(&folder).join(name)).expect("the folder exists"))
}

#[expect(clippy::disallowed_methods, reason = "a thread reads the pipe, or the child would block")]
fn read_lines(from: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            // The test needs only the line with the addresses. Later ones are read so that the node does not block.
            let _ = sender.send(line);
        }
    });
    lines
}
