//! The workloads of `sloop torture` for the Redis port: strings, hashes and leases in the default database.
//!
//! Each command or script has the effect of one request on one register, so that the checker needs no other model.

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

use super::expiring;
use super::registers::{THINK_TIME, choose_key, unique_number};
use crate::addrs::NodeAddrs;
use crate::redis_keys;
use crate::worker::Worker;

/// The timeout of one in four commands, which are thus abandoned at a paused node. The others outlast the node's own.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The numbers of commands that a step may send. The checker treats those of a pipeline as concurrent, so longer ones
/// would make a history too expensive to check.
const PIPELINE_LENGTHS: [usize; 6] = [1, 1, 1, 1, 2, 3];

/// The pause after a failure.
pub(super) const BACKOFF: Duration = Duration::from_millis(200);

/// How the errors begin that guarantee that nothing was written. On a busy machine, any script can run out of time.
const REJECTIONS: [&str; 2] = ["-TRYAGAIN ", "-UNSUPPORTED the script was stopped "];

/// The fields of each hash. A write that loses a concurrent write to the other field breaks that field's register.
pub(super) const FIELDS: [&str; 2] = ["a", "b"];

const IF_ABSENT: Condition = Condition::Revision(0);
const DELETE: Request = Request::Delete { condition: Condition::Exists };

const SWAP: &str = "local old = redis.call('GET', KEYS[1]); redis.call('SET', KEYS[1], ARGV[1]); return old";
const INCREMENT_TWICE: &str = "redis.call('INCR', KEYS[1]); return redis.call('INCR', KEYS[1])";
const ADD_TO_FIELD: &str = "local sum = tonumber(redis.call('HGET', KEYS[1], ARGV[1]) or 0) + tonumber(ARGV[2]); \
                            redis.call('HSET', KEYS[1], ARGV[1], sum); return sum";
const RENEW: &str = "redis.call('PEXPIRE', KEYS[1], ARGV[1]); return redis.call('GET', KEYS[1])";

/// The keys that a Redis client uses.
#[derive(Clone, Copy, Debug)]
pub enum RedisKeys {
    /// Strings without a TTL.
    Strings,
    /// Hashes without a TTL.
    Hashes,
    /// Strings whose TTL is set, renewed, shortened and removed.
    Leases,
}

/// A client that stays with one node for each generation of keys, so that both sides of a partition get commands.
pub(crate) struct Client {
    keys: RedisKeys,
    connection: Option<Connection>,
    /// The keys on which a write of this client has an unknown outcome, and which it only reads from then on. Each such
    /// write can double the cost of checking its key.
    uncertain_keys: BTreeSet<Key>,
}

impl Client {
    pub(crate) fn new(keys: RedisKeys) -> Client {
        Client { keys, connection: None, uncertain_keys: BTreeSet::new() }
    }

    /// Sends one command or a pipeline on one key, and never retries it.
    pub(super) async fn step(&mut self, worker: &mut Worker) {
        sleep(THINK_TIME).await;
        let mut connection = match self.connect(worker).await {
            Ok(connection) => connection,
            Err(error) => {
                worker.report_not_started(format!("cannot connect to the Redis port: {error}"));
                return sleep(BACKOFF).await;
            }
        };
        let limit = if worker.rng.below(4) == 0 { SHORT_TIMEOUT } else { worker.timeout() };
        let (name, writes) = self.choose_name(worker);
        let (mut calls, mut encoded) = (Vec::new(), String::new());
        for _ in 0..PIPELINE_LENGTHS[worker.rng.index(PIPELINE_LENGTHS.len())] {
            let (key, (args, request)) = self.choose_command(worker, &name, writes);
            let kind = if request == Request::Get { "get" } else { "put" };
            let op = worker.begin(&key, kind, Action::Call(request.clone()), 0);
            encoded += &encode(&args);
            calls.push((op, key, args.join(" "), request));
        }

        let mut replies = Vec::new();
        let failure = match timeout(limit, connection.call(&encoded, calls.len(), &mut replies)).await {
            Ok(result) => result.err().map(|error| error.to_string()).unwrap_or_default(),
            Err(_) => format!("no reply within {limit:?}"),
        };
        let mut has_failed = false;
        for (index, (op, key, command, request)) in calls.into_iter().enumerate() {
            let text = replies.get(index);
            if let Some(reply) = text.and_then(|text| parse_reply(&request, text)) {
                worker.end_call(&op, reply);
                continue;
            }
            if let Some(text) = text.filter(|text| !is_rejection(text) && !text.starts_with("-UNCERTAIN ")) {
                worker.report_invalid_response(format!("{} replied {text:?} to {command}", connection.address));
            }
            let error = text.cloned().unwrap_or_else(|| format!("{command}: {failure}"));
            let may_have_written = request != Request::Get && !is_rejection(&error);
            if may_have_written {
                self.uncertain_keys.insert(key);
            }
            worker.record_failure(&op, may_have_written, error);
            has_failed = true;
        }
        if has_failed {
            drop(connection);
            return sleep(BACKOFF).await;
        }
        self.connection = Some(connection);
    }

    /// Returns the name of a random Redis key, and whether the step may write it.
    fn choose_name(&self, worker: &mut Worker) -> (String, bool) {
        match self.keys {
            RedisKeys::Strings => (format!("key-{}", choose_key(worker)), true),
            RedisKeys::Hashes => (hash_name(worker), true),
            RedisKeys::Leases => {
                let (index, is_write) = expiring::choose_access(worker);
                (format!("lease-{index}"), is_write)
            }
        }
    }

    /// Returns a random register of a Redis key, and a command on it.
    fn choose_command(&self, worker: &mut Worker, name: &str, may_write: bool) -> (Key, Command) {
        let (key, read, write) = match self.keys {
            RedisKeys::Strings => (redis_keys::string(name), format!("GET {name}"), write_string(worker, name)),
            RedisKeys::Hashes => {
                let field = FIELDS[worker.rng.index(FIELDS.len())];
                (redis_keys::field(name, field), format!("HGET {name} {field}"), write_field(worker, name, field))
            }
            RedisKeys::Leases => (redis_keys::string(name), format!("GET {name}"), write_lease(worker, name)),
        };
        let is_write = may_write && worker.rng.below(10) < 7 && !self.uncertain_keys.contains(&key);
        (key, if is_write { write } else { (words(&read), Request::Get) })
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

/// Returns the name of a random hash.
pub(super) fn hash_name(worker: &mut Worker) -> String {
    format!("hash-{}", choose_key(worker))
}

/// A command, and the request that stands for it in the history.
type Command = (Vec<String>, Request);

fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

fn encode(command: &[String]) -> String {
    let args: Vec<String> = command.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
    format!("*{}\r\n{}", args.len(), args.concat())
}

/// Returns the command that runs a script. `args` are the key and the arguments, separated by spaces.
fn eval(script: &str, args: &str) -> Vec<String> {
    [words("EVAL"), vec![script.to_owned()], words("1"), words(args)].concat()
}

fn put(value: String, condition: Condition, ttl_ms: Option<u64>) -> Request {
    Request::Put { value, condition, ttl_ms, keeps_ttl: false }
}

fn add(delta: i64) -> Request {
    Request::Add { delta, condition: Condition::Always, ttl_ms: None }
}

fn write_string(worker: &mut Worker, name: &str) -> Command {
    let value = unique_number(worker);
    match worker.rng.below(9) {
        0 => (words(&format!("SET {name} {value}")), put(value, Condition::Always, None)),
        1..3 => (words(&format!("SETNX {name} {value}")), put(value, IF_ABSENT, None)),
        3 => (words(&format!("DEL {name}")), DELETE),
        4 => (eval(SWAP, &format!("{name} {value}")), put(value, Condition::Always, None)),
        5 => (eval(INCREMENT_TWICE, name), add(2)),
        _ => (words(&format!("INCR {name}")), add(1)),
    }
}

fn write_field(worker: &mut Worker, name: &str, field: &str) -> Command {
    let value = unique_number(worker);
    match worker.rng.below(6) {
        0 => (words(&format!("HSET {name} {field} {value}")), put(value, Condition::Always, None)),
        1 => (words(&format!("HSETNX {name} {field} {value}")), put(value, IF_ABSENT, None)),
        2 => (words(&format!("HDEL {name} {field}")), DELETE),
        3 => (eval(ADD_TO_FIELD, &format!("{name} {field} 2")), add(2)),
        _ => (words(&format!("HINCRBY {name} {field} 1")), add(1)),
    }
}

fn write_lease(worker: &mut Worker, name: &str) -> Command {
    let value = unique_number(worker);
    let ttl_ms = expiring::choose_ttl_ms(worker);
    match worker.rng.below(10) {
        0..2 => (words(&format!("SET {name} {value} PX {ttl_ms}")), put(value, Condition::Always, Some(ttl_ms))),
        2..4 => (words(&format!("SET {name} {value} NX PX {ttl_ms}")), put(value, IF_ABSENT, Some(ttl_ms))),
        4..7 => (words(&format!("PEXPIRE {name} {ttl_ms}")), Request::Touch { ttl_ms: Some(ttl_ms) }),
        7 => (eval(RENEW, &format!("{name} {ttl_ms}")), Request::Touch { ttl_ms: Some(ttl_ms) }),
        // The reply to PERSIST does not tell a missing key from one without a TTL.
        8 => (words(&format!("GETEX {name} PERSIST")), Request::Touch { ttl_ms: None }),
        _ => (
            words(&format!("SET {name} {value} KEEPTTL")),
            Request::Put { value, condition: Condition::Always, ttl_ms: None, keeps_ttl: true },
        ),
    }
}

fn is_rejection(reply: &str) -> bool {
    REJECTIONS.iter().any(|start| reply.starts_with(start))
}

/// Translates a reply. Returns `None` if it is an error, or does not fit the request.
fn parse_reply(request: &Request, text: &str) -> Option<Reply> {
    let bulk = || Some(text.strip_prefix('$')?.split_once("\r\n")?.1.to_owned());
    let written = |value| Reply::Written { revision: 0, value };
    Some(match (request, text) {
        (Request::Get, "$-1") => Reply::Read { value: None, revision: 0 },
        (Request::Get, _) => Reply::Found { value: Some(bulk()?) },
        (Request::Add { .. }, _) => written(Some(text.strip_prefix(':')?.to_owned())),
        (Request::Put { condition: IF_ABSENT, .. }, ":0" | "$-1") => Reply::Found { value: None },
        (Request::Delete { .. } | Request::Touch { .. }, ":0" | "$-1") => Reply::Refused { revision: 0 },
        (_, "+OK" | ":0" | ":1" | "$-1") => written(None),
        _ => written(Some(bulk()?)),
    })
}

struct Connection {
    address: SocketAddr,
    stream: BufReader<TcpStream>,
}

impl Connection {
    /// Sends `count` encoded commands at once, and appends their replies as they arrive.
    async fn call(&mut self, commands: &str, count: usize, replies: &mut Vec<String>) -> io::Result<()> {
        self.stream.write_all(commands.as_bytes()).await?;
        for _ in 0..count {
            replies.push(self.read_reply().await?);
        }
        Ok(())
    }

    /// Returns a reply without its final line break.
    async fn read_reply(&mut self) -> io::Result<String> {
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

#[cfg(test)]
mod tests {
    use sloop_checker::linearizable::{Operation, check};

    use super::*;

    /// Asserts that the commands, which start at the given second, are linearizable only without the last one.
    #[track_caller]
    fn assert_last_violates(commands: &[(u64, Request, &str)]) {
        let mut operations = vec![];
        for (second, request, text) in commands {
            let start = second * 1_000_000;
            let reply = Some(parse_reply(request, text).unwrap());
            operations.push(Operation { start, end: start + 1, request: request.clone(), reply });
        }
        let expiry_error = sloop_checker::Timeline::default().expiry_error();
        assert_eq!(check(&operations[..commands.len() - 1], expiry_error), Ok(()));
        assert!(check(&operations, expiry_error).is_err());
    }

    fn set(value: &str, ttl_ms: Option<u64>) -> Request {
        put(value.to_owned(), Condition::Always, ttl_ms)
    }

    #[test]
    fn wrong_expiry_is_a_violation() {
        let lease = || (0, set("1", Some(6_000)), "+OK");
        let found = |second| (second, Request::Get, "$1\r\n1");
        let gone = |second| (second, Request::Get, "$-1");
        let touch = |ttl_ms, reply| (1, Request::Touch { ttl_ms }, reply);
        assert_last_violates(&[lease(), gone(3)]);
        assert_last_violates(&[lease(), found(8), found(9)]);
        assert_last_violates(&[lease(), gone(5), found(6)]);
        assert_last_violates(&[lease(), touch(Some(50), ":0")]);
        assert_last_violates(&[lease(), touch(Some(50), ":1"), found(4)]);
        assert_last_violates(&[lease(), touch(Some(60_000), ":1"), gone(9)]);
        assert_last_violates(&[lease(), touch(None, "$1\r\n1"), gone(100)]);
        assert_last_violates(&[lease(), (3, put("2".to_owned(), IF_ABSENT, Some(50)), "+OK")]);
    }

    #[test]
    fn wrong_result_of_a_script_or_hash_command_is_a_violation() {
        let first = || (0, set("1", None), ":1");
        assert_last_violates(&[first(), (1, set("2", None), "$1\r\n1"), (2, set("3", None), "$1\r\n1")]);
        assert_last_violates(&[first(), (1, add(2), ":3"), (2, add(2), ":4")]);
        assert_last_violates(&[first(), (1, DELETE, ":1"), (2, DELETE, ":0"), (3, DELETE, ":1")]);
        assert_eq!(parse_reply(&set("1", None), "-WRONGTYPE"), None);
    }
}
