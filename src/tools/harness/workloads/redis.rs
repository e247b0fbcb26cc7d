//! The workload of `sloop torture` for the Redis port: `GET`, `SET`, `SETNX`, `DEL` and `INCR` on the default database.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use sloop_checker::Action;
use sloop_checker::linearizable::{Condition, Reply, Request};
use sloop_client::Key;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::registers::{THINK_TIME, choose_key, unique_number};
use crate::addrs::NodeAddrs;
use crate::worker::Worker;

/// The timeout of one in four commands, which are thus abandoned at a paused node. The others outlast the node's own.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a failure.
const BACKOFF: Duration = Duration::from_millis(200);

/// A client that stays with one node for each generation of keys, so that both sides of a partition get commands.
#[derive(Default)]
pub(crate) struct Client {
    connection: Option<Connection>,
    /// The keys on which a write of this client has an unknown outcome, and which it only reads from then on. Each such
    /// write can double the cost of checking its key.
    uncertain_keys: BTreeSet<u64>,
}

impl Client {
    /// Sends one command, and never retries it.
    pub(super) async fn step(&mut self, worker: &mut Worker) {
        sleep(THINK_TIME).await;
        let mut connection = match self.connect(worker).await {
            Ok(connection) => connection,
            Err(error) => {
                worker.report_not_started(format!("cannot connect to the Redis port: {error}"));
                return sleep(BACKOFF).await;
            }
        };
        let index = choose_key(worker);
        let name = format!("key-{index}");
        let (command, request) = choose_command(worker, &name, self.uncertain_keys.contains(&index));
        let limit = if worker.rng.below(4) == 0 { SHORT_TIMEOUT } else { worker.timeout() };
        let key = Key::new(format!("=db0/{name}")).expect("the key is short");
        let is_write = request != Request::Get;

        let op = worker.begin(&key, if is_write { "put" } else { "get" }, Action::Call(request.clone()), 0);
        let error = match timeout(limit, connection.call(&command)).await {
            Ok(Ok(text)) => {
                if let Some(reply) = parse_reply(&request, &text) {
                    self.connection = Some(connection);
                    return worker.end_call(&op, reply);
                }
                if !text.starts_with("-TRYAGAIN ") && !text.starts_with("-UNCERTAIN ") {
                    worker.report_invalid_response(format!("{} replied {text:?} to {command}", connection.address));
                }
                text
            }
            Ok(Err(error)) => format!("{command}: {error}"),
            Err(_) => format!("{command}: no reply within {limit:?}"),
        };
        drop(connection);
        let may_have_written = is_write && !error.starts_with("-TRYAGAIN ");
        if may_have_written {
            self.uncertain_keys.insert(index);
        }
        worker.record_failure(&op, may_have_written, error);
        sleep(BACKOFF).await;
    }

    /// Takes the connection to the client's current node, or opens one.
    async fn connect(&mut self, worker: &Worker) -> io::Result<Connection> {
        // The list starts at a different node for each worker.
        let nodes = &worker.config.nodes;
        let node: SocketAddr = nodes[worker.generation() as usize % nodes.len()].parse().map_err(io::Error::other)?;
        let address = NodeAddrs::on(node.ip()).with_redis().redis.expect("the Redis port is enabled");
        match self.connection.take() {
            Some(connection) if connection.address == address => Ok(connection),
            _ => {
                let stream = timeout(SHORT_TIMEOUT, TcpStream::connect(address)).await??;
                Ok(Connection { address, stream: BufReader::new(stream) })
            }
        }
    }
}

/// Returns a random command on the key `name`, and the request that stands for it in the history.
fn choose_command(worker: &mut Worker, name: &str, is_read_only: bool) -> (String, Request) {
    let value = unique_number(worker);
    let put = |condition| Request::Put { value: value.clone(), condition, ttl_ms: None, keeps_ttl: false };
    match if is_read_only { 0 } else { worker.rng.below(10) } {
        0..3 => (format!("GET {name}"), Request::Get),
        3 => (format!("SET {name} {value}"), put(Condition::Always)),
        4..6 => (format!("SETNX {name} {value}"), put(Condition::Revision(0))),
        6 => (format!("DEL {name}"), Request::Delete { condition: Condition::Exists }),
        _ => (format!("INCR {name}"), Request::Add { delta: 1, ttl_ms: None }),
    }
}

/// Translates a reply. Returns `None` if it is an error, or does not fit the request.
fn parse_reply(request: &Request, text: &str) -> Option<Reply> {
    Some(match (request, text) {
        (Request::Get, "$-1") => Reply::Read { value: None, revision: 0 },
        (Request::Get, _) => Reply::Found { value: Some(text.strip_prefix('$')?.split_once("\r\n")?.1.to_owned()) },
        (Request::Put { condition: Condition::Always, .. }, "+OK")
        | (Request::Put { condition: Condition::Revision(0), .. } | Request::Delete { .. }, ":1") => {
            Reply::Written { revision: 0, value: None }
        }
        (Request::Put { condition: Condition::Revision(0), .. }, ":0") => Reply::Found { value: None },
        (Request::Delete { .. }, ":0") => Reply::Refused { revision: 0 },
        (Request::Add { .. }, _) => Reply::Written { revision: 0, value: Some(text.strip_prefix(':')?.to_owned()) },
        _ => return None,
    })
}

struct Connection {
    address: SocketAddr,
    stream: BufReader<TcpStream>,
}

impl Connection {
    /// Sends a command whose arguments are separated by spaces, and returns the reply without its final line break.
    async fn call(&mut self, command: &str) -> io::Result<String> {
        let args: Vec<String> = command.split(' ').map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
        self.stream.write_all(format!("*{}\r\n{}", args.len(), args.concat()).as_bytes()).await?;
        let line = self.read_line().await?;
        if line.starts_with('$') && line != "$-1" {
            // All values are numbers, so they contain no line break.
            return Ok(format!("{line}\r\n{}", self.read_line().await?));
        }
        Ok(line)
    }

    async fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).await?;
        Ok(line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?.to_owned())
    }
}
