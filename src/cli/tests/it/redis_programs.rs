//! Scripts and hashes, where they differ from those of Redis. `redis_differential.rs` covers the rest.

use crate::redis::start;

#[test]
fn failed_script_writes_nothing() {
    let (_node, mut client) = start();
    for (rest, expected) in [
        ("error('no')", "-ERR user_script:1: no"),
        ("redis.call('incr', KEYS[1])", "-ERR value is not an integer"),
        ("redis.pcall('get', 'other')", "-UNSUPPORTED a script can use only KEYS[1]"),
        ("redis.pcall('del', KEYS[1], 'other')", "-UNSUPPORTED a script can use only KEYS[1]"),
        ("redis.pcall('flushall')", "-UNSUPPORTED scripts cannot call 'flushall'"),
        ("cjson.encode(1)", "-UNSUPPORTED scripts cannot use 'cjson'"),
        ("pcall(redis.call, 'get', 'other')", "-UNSUPPORTED a script can use only KEYS[1]"),
        ("KEYS[1]:match('k')", "-UNSUPPORTED scripts cannot use 'string.match'"),
        ("local t = {} for i = 60, 0, -1 do t[1 << i] = 1 end table.insert(t, 1, 1) error()", "-"),
        ("return math.max('a', 'b')", "-ERR "),
        ("error(table.concat({1, 10 / 2, 'a'}, ','), 0)", "-ERR 1,5,a"),
        ("while true do end", "-UNSUPPORTED the script was stopped"),
        ("while true do redis.pcall('get') end", "-UNSUPPORTED the script was stopped"),
        ("local function f() return 1 + f() end f()", "-UNSUPPORTED "),
        ("local s = 'x' while true do s = s .. s end", "-UNSUPPORTED "),
        ("local t = {} t[1] = t return t", "-UNSUPPORTED a reply can nest"),
        ("local t = {} for i = 1, 30 do t = {t, t} end return t", "-UNSUPPORTED the script was stopped"),
    ] {
        let reply = client.eval(&format!("redis.call('set', KEYS[1], 'v'); {rest}"));
        assert!(reply.starts_with(expected), "{rest}: {reply}");
        assert_eq!(client.call("GET k"), "nil", "{rest}");
    }
    client.check(&[("EVAL return 2 a b", "-UNSUPPORTED .."), ("EVAL_RO redis.call('del','k') 1 k", "-ERR Write ..")]);
}

#[test]
fn script_that_uses_up_its_share_gets_its_own_error() {
    let (_node, mut client) = start();
    let reply = client.eval("local s = '\\0' for i = 1, 20 do s = s .. s end while s <= s do end");
    assert!(reply.starts_with("-UNSUPPORTED the script was stopped"), "{reply}");
}

#[test]
fn exec_that_takes_too_long_leaves_its_key_alone() {
    let (_node, mut client) = start();
    let scripts = ["EVAL for\ti=1,500\tdo\tend 1 k"; 5_000];
    let reply = client.pipeline([&["MULTI", "SET k v"][..], &scripts, &["EXEC"]].concat()).pop().unwrap();
    assert!(reply.starts_with("-EXECABORT ") && reply.contains("take too long"), "{reply}");
    assert_eq!(client.call("GET k"), "nil");
}

#[test]
fn script_leaves_no_state() {
    let (_node, mut client) = start();
    for source in ["x = 1", "math.pi = 3", "redis.call = nil", "table.insert(math, 1)", "string.x = 1"] {
        assert!(client.eval(source).contains("readonly table"), "{source}");
    }
    for _ in 0..2 {
        assert_eq!(client.eval("local found = type(1) _ENV = {} return found"), "number");
    }
}

#[test]
fn exec_runs_the_scripts_that_were_known_when_they_were_queued() {
    let (_node, mut client) = start();
    let increment = format!("EVALSHA {} 1 k", client.call("SCRIPT LOAD return(redis.call('incr',KEYS[1]))"));
    let replies = client.pipeline(["MULTI", &increment, "SCRIPT FLUSH", &increment, "GET k", "EXEC", &increment]);
    assert_eq!(replies[5..], ["[:1 OK :2 2]", "-NOSCRIPT No matching script. Please use EVAL."]);
}

#[test]
fn large_hash_keeps_its_expiry_when_renamed() {
    let (_node, mut client) = start();
    let fields: Vec<String> = (0..1_024).map(|field| format!("{field} v")).collect();
    client.check(&[
        (&format!("HSET h {}", fields.join(" ")), ":1024"),
        ("HSET h 0 new extra v", ":1"),
        ("EXPIREAT h 4000000000", ":1"),
        ("GETDEL h", "-WRONGTYPE .."),
        ("RENAME h g", "OK"),
        ("RENAME h g", "-ERR no such key"),
        ("HMGET g 0 extra", "[new v]"),
        ("EXPIRETIME g", ":4000000000"),
        ("SET s v", "OK"),
        ("SCAN 0 TYPE hash", "[0 [g]]"),
    ]);
}

#[test]
fn script_that_a_node_cannot_have_aborts_its_transaction() {
    let (_node, mut client) = start();
    let unknown = format!("EVALSHA {} 1 k", "0".repeat(40));
    let too_long = format!("SCRIPT LOAD {}", "-".repeat(20_000));
    for (command, error) in [(&*unknown, "-NOSCRIPT .."), (&*too_long, "-UNSUPPORTED ..")] {
        client.check(&[("MULTI", "OK"), ("SET k 1", "QUEUED"), (command, error), ("EXEC", "-EXECABORT ..")]);
        client.check(&[("EXISTS k", ":0")]);
    }
}
