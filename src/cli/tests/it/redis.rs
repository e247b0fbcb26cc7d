//! Redis connections to a single node: commands, pipelining, limits and malformed input.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use crate::harness::{NodeBuilder, TIMEOUT, TestNode};

/// A minimal Redis client, which renders replies as text: `OK`, `-ERR ..`, `:1`, `nil`, `value` or `[a b]`.
pub(crate) struct RedisClient<T = TcpStream>(BufReader<T>);

impl RedisClient {
    pub(crate) fn connect(address: SocketAddr) -> RedisClient {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_write_timeout(Some(TIMEOUT)).unwrap();
        RedisClient::new(socket)
    }
}

impl<T: Read + Write> RedisClient<T> {
    pub(crate) fn new(stream: T) -> RedisClient<T> {
        RedisClient(BufReader::new(stream))
    }

    /// Runs one command, whose arguments are separated by spaces.
    pub(crate) fn call(&mut self, command: &str) -> String {
        self.send([command]);
        self.reply()
    }

    /// Runs a script on the key `k`.
    pub(crate) fn eval(&mut self, source: &str) -> String {
        self.call(&format!("EVAL {} 1 k", source.replace(' ', "\t")))
    }

    /// Writes all commands before it reads the first reply.
    pub(crate) fn pipeline<S: AsRef<str>>(&mut self, commands: impl IntoIterator<Item = S>) -> Vec<String> {
        (0..self.send(commands)).map(|_| self.reply()).collect()
    }

    /// Sends commands in one write, and returns their number.
    fn send<S: AsRef<str>>(&mut self, commands: impl IntoIterator<Item = S>) -> usize {
        let mut encoded = Vec::new();
        let mut count = 0;
        for command in commands {
            let args: Vec<&str> = command.as_ref().split(' ').collect();
            write!(encoded, "*{}\r\n", args.len()).unwrap();
            for arg in args {
                write!(encoded, "${}\r\n{arg}\r\n", arg.len()).unwrap();
            }
            count += 1;
        }
        self.write(&encoded);
        count
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
    }

    pub(crate) fn reply(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.0.read_line(&mut line).unwrap(), 0, "the node closed the connection");
        let line = line.trim_end();
        match line.split_at(1) {
            ("+", text) => text.to_owned(),
            ("$", "-1") => "nil".to_owned(),
            ("*", "-1") => line.to_owned(),
            ("$", length) => {
                let mut bytes = vec![0; length.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                bytes.truncate(bytes.len() - 2);
                String::from_utf8(bytes).unwrap()
            }
            (marker @ ("*" | "%"), length) => {
                let count = length.parse::<usize>().unwrap() * if marker == "%" { 2 } else { 1 };
                format!("[{}]", (0..count).map(|_| self.reply()).collect::<Vec<_>>().join(" "))
            }
            _ => line.to_owned(),
        }
    }

    /// Sends the commands as one pipeline, and checks their replies. `..` ends the expected start of a reply.
    pub(crate) fn check(&mut self, script: &[(&str, &str)]) {
        let replies = self.pipeline(script.iter().map(|(command, _)| command));
        for ((command, expected), reply) in script.iter().zip(replies) {
            let is_match = expected.strip_suffix("..").map_or(reply == *expected, |start| reply.starts_with(start));
            assert!(is_match, "{command}: expected {expected}, got {reply}");
        }
    }

    pub(crate) fn is_closed(&mut self) -> bool {
        self.0.fill_buf().unwrap().is_empty()
    }
}

pub(crate) fn start() -> (TestNode, RedisClient) {
    let node = NodeBuilder::new().start_with(&["--redis", "127.0.0.1:0", "--partitions", "64"]);
    let client = RedisClient::connect(node.redis());
    (node, client)
}

#[test]
fn pipelined_commands_behave_as_if_sequential() {
    let (node, mut client) = start();
    client.check(&[
        ("SET a 1 EX 1000", "OK"),
        ("PING", "PONG"),
        ("INCRBY a 41", ":42"),
        ("PERSIST a", ":1"),
        ("TTL a", ":-1"),
        ("SET a 2 NX", "nil"),
        ("MSET b 1 c 2 b 3", "OK"),
        ("MGET a b missing b", "[42 3 nil 3]"),
        ("EXISTS b b missing", ":2"),
        ("DEL b b c", ":2"),
        ("SELECT 100", "-ERR DB index is out of range.."),
        ("SELECT 3", "OK"),
        ("GET a", "nil"),
        ("SET a other", "OK"),
        ("XADD s * f v", "-UNSUPPORTED .."),
        ("FCALL x 0", "-UNSUPPORTED .."),
        ("GET b", "nil"),
        ("HELLO 3", "[server sloop version 7.2.0 proto :3 .."),
        ("GET b", "_"),
        ("AUTH secret", "-ERR AUTH <password> called without any password.."),
        ("QUIT", "OK"),
    ]);
    assert!(client.is_closed());
    assert_eq!([node.values("=db0/a"), node.values("=db3/a")], [["42"], ["other"]]);
    assert_eq!(node.metric("sloop_redis_rejected_total"), 2.0);
    assert_eq!(node.metrics().sum_where("sloop_redis_rejected_total", "command=\"xadd\""), 1.0);
    node.wait_for_log("lacks the command 'XADD'");
}

#[test]
fn multi_runs_queued_commands_only_on_exec() {
    let (_node, mut client) = start();
    client.check(&[
        ("EXEC", "-ERR EXEC without MULTI"),
        ("MULTI", "OK"),
        ("SET a x", "QUEUED"),
        ("MULTI", "-ERR MULTI calls can not be nested"),
        ("INCR a", "QUEUED"),
        ("MGET a b", "QUEUED"),
        ("EXEC", "[OK -ERR value is not an integer or out of range [x nil]]"),
        ("MULTI", "OK"),
        ("DBSIZE", "QUEUED"),
        ("EXEC", "[:1]"),
        ("MULTI", "OK"),
        ("SELECT 1", "QUEUED"),
        ("DISCARD", "OK"),
        ("MULTI", "OK"),
        ("DEL a", "QUEUED"),
        ("XADD a * f v", "-UNSUPPORTED .."),
        ("EXEC", "-EXECABORT .."),
        ("MULTI", "OK"),
        ("EXEC", "[]"),
        ("GET a", "x"),
    ]);
}

#[test]
fn listings_see_only_their_own_database() {
    let (node, mut client) = start();
    let others = ["=dbase", "db0/ordinary"];
    for key in others {
        node.put(key, "not a Redis key");
    }
    let keys: BTreeSet<String> =
        (0..1_200).map(|i| format!("{{tag}}{i}")).chain((0..50).map(|i| i.to_string())).collect();
    assert_eq!(client.call(&format!("MSET {} v", Vec::from_iter(keys.clone()).join(" v "))), "OK");
    client.check(&[("SELECT 1", "OK"), ("SET 7 v", "OK"), ("KEYS *", "[7]"), ("SELECT 0", "OK"), ("DBSIZE", ":1250")]);

    let mut cursor = "0".to_owned();
    let mut scanned = vec![];
    let mut calls = 0;
    while calls == 0 || cursor != "0" {
        let reply = client.call(&format!("SCAN {cursor}"));
        let mut words = reply.split(['[', ']', ' ']).filter(|word| !word.is_empty()).map(str::to_owned);
        cursor = words.next().unwrap();
        scanned.extend(words);
        calls += 1;
    }
    scanned.sort();
    assert!(calls > 2 && scanned == Vec::from_iter(keys), "{calls} calls returned {scanned:?}");

    client.check(&[
        ("SCAN 0 MATCH {tag}119[9] COUNT 5000", "[0 [{tag}1199]]"),
        ("SCAN 99999999999", "[0 []]"),
        ("FLUSHDB", "OK"),
        ("SET after v", "OK"),
        ("KEYS *", "[after]"),
        ("SELECT 1", "OK"),
        ("GET 7", "v"),
        ("FLUSHALL", "OK"),
        ("GET 7", "nil"),
    ]);
    assert!(node.values("=db0/after").is_empty());
    assert_eq!(others.map(|key| node.values(key)), [["not a Redis key"]; 2]);
}

#[test]
fn client_may_write_everything_before_it_reads() {
    let (_node, mut client) = start();
    let sets = client.pipeline((0..3_000).map(|i| format!("SET {i} {i}")));
    assert!(sets.iter().all(|reply| reply == "OK"));
    let gets = client.pipeline((0..3_000).map(|i| format!("GET {i}")));
    assert_eq!(gets, (0..3_000).map(|i| i.to_string()).collect::<Vec<_>>());

    // The commands and the replies each exceed what the sockets can buffer.
    let text = "x".repeat(10_000);
    let echoes = client.pipeline(vec![format!("ECHO {text}"); 1_600]);
    assert!(echoes.iter().all(|reply| *reply == text));
}

#[test]
fn large_values_get_backpressure_instead_of_errors() {
    let (_node, mut client) = start();
    let value = "v".repeat(3_000_000);
    assert_eq!(client.call(&format!("MSET 0 {value} 1 {value} 2 {value}")), "OK");
    assert_eq!(client.pipeline((3..8).map(|i| format!("SET {i} {value} EX 1000"))), ["OK"; 5]);
    assert!(client.pipeline((0..16).map(|i| format!("GET {}", i % 8))).iter().all(|reply| *reply == value));
    assert!(client.call("MGET 0 7") == format!("[{value} {value}]"));
    // 60 MB exceed the memory for buffers, which is a tenth of a core's.
    assert!(client.call(&format!("MGET{}", " 0 1 2 3".repeat(5))).starts_with("-TRYAGAIN "));
    assert_eq!(client.call("PING"), "PONG");
}

#[test]
fn connection_closes_only_after_earlier_replies() {
    let (node, mut client) = start();
    client.send(["SET a 1", "MULTI", "INCR a", "INCR a", "EXEC"]);
    client.0.get_ref().shutdown(Shutdown::Write).unwrap();
    assert_eq!([(); 5].map(|()| client.reply()), ["OK", "OK", "QUEUED", "QUEUED", "[:2 :3]"]);
    assert!(client.is_closed());

    for malformed in ["POST / HTTP/1.1\r\n", "*1\r\n$999999999\r\n", "*1\r\n*1\r\n", "*1\r\n$1\r\nabc\r\n"] {
        let mut client = RedisClient::connect(node.redis());
        client.write(format!("*2\r\n$6\r\nGETDEL\r\n$1\r\nb\r\n{malformed}").as_bytes());
        assert_eq!(client.reply(), "nil");
        assert!(client.reply().starts_with("-ERR Protocol error: "), "{malformed:?}");
        assert!(client.is_closed());
    }

    let mut idle = RedisClient::connect(node.redis());
    assert_eq!(idle.call("GET a"), "3");
    assert!(node.terminate().status.success());
    assert!(idle.is_closed());
}
