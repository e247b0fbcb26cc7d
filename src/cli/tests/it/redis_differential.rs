//! Sends the same random commands to sloop and to `redis-server` (7.0 or later), and compares the replies.
//!
//! The replies do not depend on timing: each expiry is either in the past, or a whole number of [`TIME_STEP`]s after
//! the start of the test. Commands are pipelined, so the test also checks their order.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{SystemTime, UNIX_EPOCH};

use sloop_loadgen::workload::Rng;

use crate::harness::{NodeBuilder, TIMEOUT, eventually, strings};
use crate::machine::private_address;
use crate::redis_server::RedisServer;
use crate::settings::{seeded_rng, setting};

/// The resolution at which expiry times are compared, in seconds. The test takes far less than half of it.
const TIME_STEP: i64 = 5_000;

const KEYS: [&str; 20] = [
    "", " ", "a", "A", "ab", "abc", "b", "c", "d", "e", "=f", "db1/a", "{t}1", "{t}2", "k*", "k?", "[k]", "\r\n", "\0",
    "é",
];

const NUMBERS: [&str; 14] = [
    "0",
    "1",
    "7",
    "-3",
    "1000",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "01",
    "+1",
    "-0",
    " 1",
    "1.5",
    "",
];

const SCORES: [&str; 24] = [
    "0",
    "1",
    "1",
    "2",
    "2",
    "-3",
    "1.5",
    "0.1",
    "+.5",
    "7.",
    "1e3",
    "inf",
    "-inf",
    "+Infinity",
    "1800000000123456",
    "1800000000.123456",
    "9223372036854775807",
    "1e-7",
    "-1.5e300",
    "1e999",
    "nan",
    " 1",
    "(",
    "",
];

/// Binary fractions, whose sums have no rounding errors in Redis either.
const AMOUNTS: [&str; 10] = ["1", "-3", "0.5", "-.125", "2.5E2", "+1e9", "-0", "inf", "nan", "1 "];

const GLOBS: [&str; 10] = ["*", "a*", "?", "*b*", "[a-c]", "[^a]*", "k\\*", "{t}*", "*?c", "\\[k]"];

/// None of these fails after it has written, because only sloop would undo that write.
const SCRIPTS: [&str; 15] = [
    "return {redis.call('lpush', KEYS[1], ARGV[1], 1.5), redis.call('ltrim', KEYS[1], 0, 4), \
     redis.call('lindex', KEYS[1], 9), redis.call('rpop', KEYS[1], 1), redis.call('lpos', KEYS[1], ARGV[2])}",
    "return {redis.pcall('sadd', KEYS[1], ARGV[1]), redis.pcall('smismember', KEYS[1], ARGV[1], 'a'), \
     redis.pcall('lpop', KEYS[1], 2)}",
    "redis.call('zremrangebyscore', KEYS[1], '-inf', 0) \
     return redis.call('zcard', KEYS[1]) < 3 and redis.call('zadd', KEYS[1], 5 / 2, ARGV[1])",
    "return {redis.call('zrange', KEYS[1], 0, -1), redis.call('zscore', KEYS[1], 'none'), \
     redis.call('zrank', KEYS[1], 'a')}",
    "return {redis.pcall('append', KEYS[1], ARGV[1]), redis.pcall('zcount', KEYS[1], ARGV[2], 'inf')}",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
    "return redis.call('set', KEYS[1], ARGV[1], 'NX')",
    "return redis.call('incrby', KEYS[1], ARGV[2]) > 0",
    "return redis.pcall('getset', KEYS[1], 10 / 4)",
    "return {redis.pcall('hset', KEYS[1], unpack(ARGV)), redis.pcall('hgetall', KEYS[1])}",
    "return {redis.call('type', KEYS[1]), redis.call('mget', KEYS[1]), redis.call('exists', KEYS[1])}",
    "return redis.call('hmget', KEYS[1], 'a', 2 / 2, ARGV[1])",
    "return {1, 2.9, -2.9, true, false, {KEYS[1]}, tostring(10 / 2), string.format('%d %s', 7.5, 4 / 2), nil, 1}",
    "table.insert(ARGV, 1, KEYS[1]:sub(1, 0)) return {table.concat(ARGV, ','), math.max(#ARGV, 1)}",
    "return {redis.status_reply('fine'), redis.error_reply('MY error'), redis.error_reply('short')}",
];

/// The commands, where the lower-case words stand for random arguments. Repetitions make a command more frequent.
const TEMPLATES: &[&str] = &[
    "GET key",
    "GET key",
    "MGET keys",
    "EXISTS keys",
    "TOUCH keys",
    "STRLEN key",
    "TYPE key",
    "TTL key",
    "PTTL key",
    "EXPIRETIME key",
    "PEXPIRETIME key",
    "SET key value",
    "SET key value set-option",
    "SET key value set-option set-option",
    "SET key value set-option set-option set-option",
    "SETEX key ex value",
    "PSETEX key px value",
    "MSET key value key value key value",
    "SETNX key value",
    "GETSET key value",
    "GETDEL key",
    "GETEX key getex-option",
    "GETEX key getex-option getex-option",
    "DEL keys",
    "UNLINK key",
    "EXPIRE key ex",
    "EXPIRE key ex condition",
    "PEXPIRE key px condition condition",
    "EXPIREAT key exat condition",
    "PEXPIREAT key pxat condition",
    "PERSIST key",
    "INCR key",
    "DECR key",
    "INCRBY key number",
    "DECRBY key number",
    "GETRANGE key number number",
    "HSET key field value",
    "HSET key field value field value",
    "HMSET key field value",
    "HSETNX key field value",
    "HINCRBY key field number",
    "HDEL key field field",
    "HGET key field",
    "HMGET key field field",
    "HGETALL key",
    "HEXISTS key field",
    "HLEN key",
    "HKEYS key",
    "HVALS key",
    "HSCAN key 0",
    "HSCAN key 0 MATCH field",
    "HSTRLEN key field",
    "HINCRBYFLOAT key SUM amount",
    "INCRBYFLOAT SUM amount",
    "INCRBYFLOAT z x",
    "APPEND key value",
    "SETRANGE key rank value",
    "SUBSTR key rank rank",
    "ZADD zset score field",
    "ZADD zset 1 field 2 field 2 field",
    "ZADD zset score field score field",
    "ZADD zset zadd-option score field",
    "ZADD zset zadd-option zadd-option score field",
    "ZADD zset zadd-option CH score field score field",
    "ZINCRBY zset score field",
    "ZREM zset field field",
    "ZREMRANGEBYSCORE zset bound bound",
    "ZREMRANGEBYRANK zset rank rank",
    "ZPOPMIN zset",
    "ZPOPMAX zset rank",
    "ZCARD zset",
    "ZCOUNT zset bound bound",
    "ZSCORE zset field",
    "ZMSCORE zset field field",
    "ZRANK zset field",
    "ZREVRANK zset field",
    "ZRANK zset field WITHSCORE",
    "ZRANGE zset 0 -1 WITHSCORES",
    "ZRANGE zset rank rank range-option",
    "ZRANGE zset bound bound BYSCORE range-option range-option",
    "ZREVRANGE zset rank rank",
    "ZRANGEBYSCORE zset bound bound range-option",
    "ZREVRANGEBYSCORE zset inf bound range-option",
    "ZSCAN zset 0 MATCH field",
    "LPUSH list field",
    "LPUSH list field number field",
    "RPUSH list number",
    "RPUSH list field field field",
    "LPUSHX list field field",
    "RPUSHX list field",
    "LPOP list",
    "RPOP list",
    "LPOP list rank",
    "RPOP list rank",
    "LMPOP 1 list end",
    "LMPOP 1 list end COUNT rank",
    "LMOVE list same end end",
    "RPOPLPUSH list same",
    "LSET list rank field",
    "LINSERT list side field number",
    "LREM list rank field",
    "LTRIM list rank rank",
    "LTRIM list 1 -2",
    "LLEN list",
    "LINDEX list rank",
    "LRANGE list 0 -1",
    "LRANGE list rank rank",
    "LPOS list field",
    "LPOS list field lpos-option lpos-option",
    "SADD set field",
    "SADD set number number field",
    "SREM set field number",
    "SCARD set",
    "SISMEMBER set field",
    "SMISMEMBER set field number field",
    "SMEMBERS set",
    "SSCAN set 0 COUNT 9999 MATCH glob",
    "SMOVE set same field",
    "SINTERCARD 1 set LIMIT rank",
    "EVAL script 1 key value number",
    "EVAL script 1 key value number",
    "EVAL script 1 key value number",
    "EVAL_RO script 1 key value number",
    "EVALSHA 0000000000000000000000000000000000000000 0",
    "SCRIPT LOAD script",
    "PING",
    "ECHO value",
    "CLIENT GETNAME",
    "CLIENT SETNAME number",
    "SELECT db",
    "MULTI",
    "EXEC",
    "EXEC",
    "DISCARD",
];

/// The commands that would have a random reply, or a second key, with an argument more or less. The set `one` has at
/// most one member.
const EXACT_TEMPLATES: &[&str] = &[
    "SPOP set all-or-none",
    "SRANDMEMBER set all-or-none",
    "SADD one x",
    "SPOP one",
    "SRANDMEMBER one",
    "SRANDMEMBER one -3",
    "SUNION set",
    "SINTER set",
    "SDIFF set",
];

/// The commands between WATCH and MULTI. None computes the value that its key already has, which only Redis would count
/// as a change.
const WHILE_WATCHING: &[&str] = &[
    "GET key",
    "SET key value",
    "SET key value NX",
    "SET key value XX",
    "DEL key",
    "DEL key",
    "GETDEL key",
    "INCR key",
    "EXPIRE key ex",
    "PERSIST key",
    "HSETNX key field value",
    "HDEL key field",
    "ZADD key score field",
    "ZREM key field",
    "RPUSH key field",
    "LPOP key",
    "SADD key field",
    "SREM key field",
    "WATCH key",
    "UNWATCH",
    "EXEC",
    "DISCARD",
];

struct Generator {
    rng: Rng,
    /// When the test started, in seconds since 1970.
    start: i64,
    /// The number of the last relative expiry.
    ttl_number: i64,
    is_before_7_2: bool,
    /// The key of all commands, in a pipeline on one key or a transaction that watches it.
    only_key: Option<&'static str>,
}

impl Generator {
    fn one_in(&mut self, n: u64) -> bool {
        self.rng.below(n) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.rng.index(items.len())]
    }

    /// Returns a time that is invalid, past or distant. Relative times do not repeat, and differ from all absolute
    /// ones, because comparing two that are equal with GT or LT would depend on timing.
    fn time(&mut self, is_absolute: bool, per_second: i64) -> String {
        if self.one_in(6) {
            let overflow =
                if is_absolute && per_second == 1_000 { "9223372036854775808" } else { "9223372036854775807" };
            return self.pick(&["0", "-1", "-9223372036854775808", overflow, "x", "1.5"]).to_owned();
        }
        self.ttl_number = (self.ttl_number + 185_417) % 300_007;
        let seconds = if is_absolute {
            self.start + TIME_STEP * self.pick(&[-1_001, 1, 100_001, 300_001, 500_001])
        } else {
            TIME_STEP * 2 * (1 + self.ttl_number)
        };
        (seconds * per_second).to_string()
    }

    fn expand(&mut self, template: &str, args: &mut Vec<String>) {
        for word in template.split(' ') {
            let choices: &[&str] = match word {
                "keys" => &["key", "key key", "key key key key key"],
                "value" => &["number", "number", "key"],
                "set-option" => &["NX", "XX", "GET", "GET", "KEEPTTL", "getex-option", "getex-option"],
                "getex-option" => &["EX ex", "PX px", "EXAT exat", "PXAT pxat", "PERSIST"],
                "condition" => &["NX", "XX", "GT", "LT"],
                "zset" | "list" | "set" if self.only_key.is_some() => &["key"],
                "list" => &["l", "l", "l", "key"],
                "set" => &["s", "s", "s", "key"],
                "end" => &["LEFT", "LEFT", "RIGHT", "RIGHT", "UP"],
                "side" => &["BEFORE", "BEFORE", "AFTER", "AFTER", "LEFT"],
                "lpos-option" => &["RANK rank", "COUNT rank", "MAXLEN rank"],
                "sort-option" => &["ASC", "DESC", "LIMIT rank rank"],
                "all-or-none" => &["9999", "0", "0", "x"],
                "same" => {
                    args.push(args[1].clone());
                    continue;
                }
                "zset" => &["z", "z", "z", "key"],
                "zadd-option" => &["NX", "XX", "GT", "LT", "CH", "INCR"],
                "range-option" => &["WITHSCORES", "WITHSCORES", "REV", "LIMIT rank rank", "LIMIT 1 2"],
                "bound" => &["score", "score", "(score", "-inf", "+inf"],
                "rank" => &["0", "0", "1", "2", "9", "-1", "-1", "-2", "-9", "1.5", "4000000000"],
                "db" => &["0", "0", "1", "15", "16", "-1"],
                _ => {
                    args.push(self.argument(word));
                    continue;
                }
            };
            let choice = self.pick(choices);
            self.expand(choice, args);
        }
    }

    fn argument(&mut self, word: &str) -> String {
        match word {
            "key" => self.only_key.unwrap_or_else(|| self.pick(&KEYS)).to_owned(),
            "field" => self.pick(&["a", "b", "1", "", "?"]).to_owned(),
            "glob" => self.pick(&GLOBS).to_owned(),
            "script" => self.pick(&SCRIPTS).to_owned(),
            "number" => self.pick(&NUMBERS).to_owned(),
            "score" => self.pick(&SCORES).to_owned(),
            "(score" => format!("({}", self.pick(&SCORES)),
            "amount" => self.pick(&AMOUNTS).to_owned(),
            "ex" | "exat" => self.time(word == "exat", 1),
            "px" | "pxat" => self.time(word == "pxat", 1_000),
            _ if self.one_in(4) => word.to_lowercase(),
            _ => word.to_owned(),
        }
    }

    /// Returns a WATCH, commands that may change its key, and a transaction of random commands on that key.
    fn watched_transaction(&mut self) -> Vec<Vec<String>> {
        let key = self.pick(&["a", "b", "z"]);
        // Redis keeps an expired key until a command looks at it.
        let mut templates = vec!["EXISTS key", "WATCH key"];
        for _ in 0..self.rng.below(3) {
            templates.push(self.pick(WHILE_WATCHING));
        }
        templates.push("MULTI");
        for _ in 0..self.rng.below(5) {
            let template = self.pick(TEMPLATES);
            if template.split(' ').any(|word| ["key", "keys", "zset", "list", "set"].contains(&word))
                && !template.contains("RANK")
            {
                templates.push(template);
            }
        }
        templates.push(self.pick(&["PING", "PING", "UNWATCH", "WATCH key", "GET"]));
        templates.push(self.pick(&["EXEC", "EXEC", "EXEC", "DISCARD"]));
        templates.push("TYPE key");
        self.only_key = Some(key);
        let mut commands = vec![Vec::new(); templates.len()];
        for (template, args) in templates.iter().zip(&mut commands) {
            self.expand(template, args);
        }
        self.only_key = None;
        commands
    }

    /// Returns commands on a collection with about as many entries as its encoding for small ones can have.
    fn large_collection(&mut self) -> Vec<Vec<String>> {
        let (kind, add, width) =
            self.pick(&[("hash", "HSET", 2), ("zset", "ZADD", 2), ("list", "LPUSH", 1), ("set", "SADD", 1)]);
        let mut fill = strings(&[add, "large"]);
        fill.extend((0..width * self.pick(&[1_023, 1_024, 1_025, 1_100])).map(|i| (i / width).to_string()));
        let is_of_kind = |template: &&str| {
            template.split(' ').any(|word| word == kind) || (kind == "hash" && template.starts_with('H'))
        };
        let templates = Vec::from_iter(TEMPLATES.iter().chain(EXACT_TEMPLATES).copied().filter(is_of_kind));
        let mut commands = vec![fill];
        self.only_key = Some("large");
        while commands.len() < 30 {
            let (template, mut args) = (self.pick(&templates), Vec::new());
            self.expand(template, &mut args);
            if !(self.is_before_7_2 && template.ends_with("WITHSCORE")) {
                commands.push(args);
            }
        }
        commands.push(strings(&["DEL", "large"]));
        commands
    }

    /// Returns a pipeline of commands, which ends outside a MULTI.
    fn pipeline(&mut self) -> Vec<Vec<String>> {
        let mut commands: Vec<Vec<String>> = Vec::new();
        self.only_key = self.pick(&[None, None, Some("a"), Some("z")]);
        for _ in 0..self.pick(&[1, 10, 100, 200]) {
            let mut args = Vec::new();
            let is_exact = self.one_in(20);
            let template = self.pick(if is_exact { EXACT_TEMPLATES } else { TEMPLATES });
            self.expand(template, &mut args);
            // Redis has an error of its own for an EXEC with arguments.
            if template != "EXEC" && !is_exact && self.one_in(30) {
                if args.len() > 1 && self.one_in(2) {
                    args.pop();
                } else {
                    args.push("extra".to_owned());
                }
            }
            // In a transaction, sloop rejects an unknown script as soon as it is queued.
            let bare_names = commands.iter().filter(|args| args.len() == 1).map(|args| args[0].to_uppercase());
            let boundary = bare_names.rev().find(|name| ["MULTI", "EXEC", "DISCARD"].contains(&name.as_str()));
            if template.starts_with("EVALSHA") && boundary.is_some_and(|name| name == "MULTI") {
                continue;
            }
            // Redis 7.2 has added an option to these.
            if !(self.is_before_7_2 && template.contains("RANK zset field") && args.len() > 3) {
                commands.push(args);
            }
        }
        commands.push(strings(&["EXEC"]));
        for _ in 0..3 {
            commands.extend(self.watched_transaction());
        }
        // SORT of Redis 7.0 takes the `errno` of an earlier overflow for its own. Parsing a valid score resets that.
        for template in ["ZADD none XX 1 a", "SORT l sort-option", "SORT_RO s sort-option sort-option"] {
            let mut args = Vec::new();
            self.expand(template, &mut args);
            commands.push(args);
        }
        if self.one_in(4) {
            commands.extend(self.large_collection());
        }
        commands.push(strings(&["RENAME", self.pick(&KEYS), self.pick(&KEYS)]));
        // Redis counts an expired key until a command looks at it.
        commands.push(strings(&[&["EXISTS"], &KEYS[..]].concat()));
        let glob = self.pick(&GLOBS);
        commands.push(match self.rng.below(16) {
            0 => strings(&["FLUSHDB"]),
            1 => strings(&["FLUSHALL", "async"]),
            2 => strings(&["HELLO", "2"]),
            3 => strings(&["HELLO", "3"]),
            4..8 => strings(&["DBSIZE"]),
            8..12 => strings(&["KEYS", glob]),
            12..14 => {
                strings(&["SCAN", "0", "TYPE", self.pick(&["hash", "string", "zset", "list", "set"]), "COUNT", "1000"])
            }
            _ => strings(&["SCAN", "0", "MATCH", glob, "COUNT", "1000"]),
        });
        commands
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reply {
    Integer(i64),
    Bulk(String),
    /// An array or a map, with its header.
    Aggregate(String, Vec<Reply>),
    /// A simple string, an error or a null.
    Line(String),
}

impl Reply {
    /// Removes what may differ between the servers: the elapsed time, the order of listings and sets, the server's
    /// name, and where a script has failed.
    fn normalize(&mut self, command: &[String], generator: &Generator) {
        let start = generator.start;
        let steps = |seconds: i64| (seconds + TIME_STEP / 2) / TIME_STEP;
        match (&*command[0].to_uppercase(), self) {
            ("TTL", Reply::Integer(time @ 0..)) => *time = steps(*time),
            ("PTTL", Reply::Integer(time @ 0..)) => *time = steps(*time / 1_000),
            ("EXPIRETIME", Reply::Integer(time @ 0..)) => *time = steps(*time - start),
            ("PEXPIRETIME", Reply::Integer(time @ 0..)) => *time = steps(*time / 1_000 - start),
            (
                "KEYS" | "SMEMBERS" | "SPOP" | "SRANDMEMBER" | "SUNION" | "SINTER" | "SDIFF",
                Reply::Aggregate(_, names),
            ) => {
                names.sort();
            }
            ("SCAN" | "SSCAN", Reply::Aggregate(_, parts)) => parts[1].normalize(&strings(&["KEYS"]), generator),
            ("EVAL" | "EVAL_RO", Reply::Line(error)) => error.truncate(error.find(" script: ").unwrap_or(error.len())),
            ("HELLO", Reply::Aggregate(_, fields)) => fields.clear(),
            (name, reply) if name.starts_with('Z') && generator.is_before_7_2 => reply.reprint_scores(),
            _ => {}
        }
    }

    /// Prints all numbers in one way, because Redis 7.0 prints scores with more digits than later versions.
    fn reprint_scores(&mut self) {
        match self {
            Reply::Integer(_) => {}
            Reply::Aggregate(_, elements) => elements.iter_mut().for_each(Reply::reprint_scores),
            Reply::Bulk(text) | Reply::Line(text) => {
                let number = text.trim_start_matches(',').trim_end_matches("\\r\\n");
                if let Ok(score) = number.parse::<f64>() {
                    *text = text.replace(number, &score.to_string());
                }
            }
        }
    }
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(addr: SocketAddr) -> Connection {
        eventually("the server accepts connections", || TcpStream::connect(addr).is_ok());
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Connection(BufReader::new(stream))
    }

    /// Sends a pipeline, and returns its normalized replies.
    fn run(&mut self, commands: &[Vec<String>], generator: &Generator) -> Vec<Reply> {
        let mut encoded = String::new();
        for args in commands {
            encoded += &format!("*{}\r\n", args.len());
            encoded.extend(args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())));
        }
        self.0.get_mut().write_all(encoded.as_bytes()).unwrap();
        let mut queued = Vec::new();
        let mut replies = Vec::new();
        for command in commands {
            let mut reply = self.read();
            match &mut reply {
                Reply::Line(line) if line == "+QUEUED" => queued.push(command),
                Reply::Aggregate(_, results) if command[0].eq_ignore_ascii_case("EXEC") => {
                    for (result, command) in results.iter_mut().rev().zip(queued.iter().rev()) {
                        result.normalize(command, generator);
                    }
                }
                reply => reply.normalize(command, generator),
            }
            replies.push(reply);
        }
        replies
    }

    fn read(&mut self) -> Reply {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let line = line.strip_suffix("\r\n").expect("the server sends a reply").to_owned();
        match (&line[..1], line[1..].parse::<i64>()) {
            (":", Ok(number)) => Reply::Integer(number),
            ("$", Ok(len @ 0..)) => {
                let mut bytes = Vec::new();
                self.0.by_ref().take(len as u64 + 2).read_to_end(&mut bytes).unwrap();
                Reply::Bulk(bytes.escape_ascii().to_string())
            }
            ("*" | "~", Ok(len @ 0..)) => Reply::Aggregate(line, (0..len).map(|_| self.read()).collect()),
            ("%", Ok(len)) => Reply::Aggregate(line, (0..2 * len).map(|_| self.read()).collect()),
            _ => Reply::Line(line),
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn random_commands_get_the_replies_of_redis() {
    let redis_addr = private_address();
    // These encodings keep the order of large collections, and scan them in one page.
    let options = ["--hash-max-listpack-entries", "9999", "--zset-max-listpack-entries", "9999"];
    let _redis = RedisServer::start(redis_addr, &options);
    let node = NodeBuilder::new().start_with(&["--redis", "127.0.0.1:0", "--partitions", "16"]);
    let (mut redis, mut sloop) = (Connection::open(redis_addr), Connection::open(node.redis()));
    #[expect(clippy::disallowed_methods, reason = "absolute expiry times have to be in the future")]
    let start = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().cast_signed();
    let mut generator = Generator { rng: seeded_rng(), start, ttl_number: 0, is_before_7_2: false, only_key: None };
    let info = redis.run(&[strings(&["INFO", "server"])], &generator);
    generator.is_before_7_2 = matches!(&info[0], Reply::Bulk(text) if text.contains("redis_version:7.0."));
    let mut sent = 0;
    while sent < setting("SLOOP_TEST_REDIS_COMMANDS", 10_000) {
        let commands = generator.pipeline();
        let (expected, found) = (redis.run(&commands, &generator), sloop.run(&commands, &generator));
        for (i, (expected, found)) in expected.iter().zip(&found).enumerate() {
            assert_eq!(
                found,
                expected,
                "command {} was {:?}, after {:?}",
                sent + i as u64,
                commands[i],
                &commands[..i]
            );
        }
        sent += commands.len() as u64;
    }
}
