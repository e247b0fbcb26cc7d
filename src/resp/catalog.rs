//! The commands that Redis 7.2 has, whether or not sloop supports them. They decide how a command is rejected.

use crate::error::{Error, quote};

const NAMES: &str = "\
    acl append asking auth bgrewriteaof bgsave bitcount bitfield bitfield_ro bitop bitpos blmove blmpop blpop brpop \
    brpoplpush bzmpop bzpopmax bzpopmin client cluster command config copy dbsize debug decr decrby del discard dump \
    echo eval eval_ro evalsha evalsha_ro exec exists expire expireat expiretime failover fcall fcall_ro flushall \
    flushdb function geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro \
    geosearch geosearchstore get getbit getdel getex getrange getset hdel hello hexists hget hgetall hincrby \
    hincrbyfloat hkeys hlen hmget hmset hrandfield hscan hset hsetnx hstrlen hvals incr incrby incrbyfloat info keys \
    lastsave latency lcs lindex linsert llen lmove lmpop lolwut lpop lpos lpush lpushx lrange lrem lset ltrim memory \
    mget migrate module monitor move mset msetnx multi object persist pexpire pexpireat pexpiretime pfadd pfcount \
    pfdebug pfmerge pfselftest ping psetex psubscribe psync pttl publish pubsub punsubscribe quit randomkey readonly \
    readwrite rename renamenx replconf replicaof reset restore restore-asking role rpop rpoplpush rpush rpushx sadd \
    save scan scard script sdiff sdiffstore select set setbit setex setnx setrange shutdown sinter sintercard \
    sinterstore sismember slaveof slowlog smembers smismember smove sort sort_ro spop spublish srandmember srem \
    sscan ssubscribe strlen subscribe substr sunion sunionstore sunsubscribe swapdb sync time touch ttl type unlink \
    unsubscribe unwatch wait waitaof watch xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread \
    xreadgroup xrevrange xsetid xtrim zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore \
    zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem \
    zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore \
    zunion zunionstore";

/// The subcommands of all commands that have any, except [`PROBES`].
const SUBCOMMANDS: &[(&str, &str)] = &[
    ("function", "delete dump flush help kill list load restore stats"),
    ("latency", "doctor graph help histogram history latest reset"),
    ("memory", "doctor help malloc-stats purge stats usage"),
    ("object", "encoding freq help idletime refcount"),
    ("pubsub", "channels help numpat numsub shardchannels shardnumsub"),
    ("script", "debug exists flush help kill load"),
    ("slowlog", "get help len reset"),
    ("xgroup", "create createconsumer delconsumer destroy help setid"),
    ("xinfo", "consumers groups help stream"),
];

/// The commands with which libraries set up a connection or find out what a server can do. They fall back if the reply
/// is that of an older Redis.
const PROBES: &[&str] = &["acl", "asking", "client", "cluster", "command", "config", "module", "reset", "role"];

/// Returns the names of all commands in lower case, without subcommands.
pub fn redis_commands() -> impl Iterator<Item = &'static str> {
    NAMES.split(' ')
}

/// Looks up a name in any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static str> {
    redis_commands().find(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Returns the reply to a command that sloop lacks.
#[cold]
pub(crate) fn reject<'a>(mut args: impl Iterator<Item = &'a [u8]>) -> Error {
    let command = args.next().unwrap_or_default();
    let Some(name) = find(command) else { return Error::unknown_command(&quote(command)) };
    let subcommand = args.next().unwrap_or_default();
    let both = format!("{} {}", quote(command), quote(subcommand));
    if let Some(equivalent) = equivalent(name, subcommand) {
        return Error::unsupported(format!("sloop lacks the command '{}', but {equivalent}", both.trim_end()));
    }
    let lacks = |what: &str| Error::unsupported(format!("sloop lacks the command '{what}'"));
    match SUBCOMMANDS.iter().find(|(container, _)| *container == name) {
        Some((_, known)) if known.split(' ').any(|known| subcommand.eq_ignore_ascii_case(known.as_bytes())) => {
            lacks(&both)
        }
        None if !PROBES.contains(&name) => lacks(&quote(command)),
        _ => Error::unknown_command(both.trim_end()),
    }
}

/// Returns what sloop has in place of a command with which operators inspect Redis.
fn equivalent(name: &str, subcommand: &[u8]) -> Option<&'static str> {
    match name {
        "client" if subcommand.eq_ignore_ascii_case(b"list") => {
            Some("`sloop cluster connections` lists a node's clients")
        }
        "slowlog" => Some("a node logs the requests that exceed its slow_request_threshold"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parser::Args;
    use crate::table::CommandId;

    fn reply(line: &str) -> Option<String> {
        let args = Args::new(line.as_bytes(), line.split(' ').count());
        CommandId::of(&args).check(&args).err().map(|error| error.to_string())
    }

    #[test]
    fn every_supported_command_is_one_of_redis() {
        for id in CommandId::all().filter(|id| id.is_supported()) {
            assert!(find(id.name().split('|').next().unwrap().as_bytes()).is_some(), "{}", id.name());
        }
    }

    #[test]
    fn commands_for_operators_name_the_equivalent() {
        for (line, equivalent) in [
            ("CLIENT LIST", "`sloop cluster connections`"),
            ("client list TYPE normal", "`sloop cluster connections`"),
            ("SLOWLOG GET 10", "slow_request_threshold"),
        ] {
            let reply = reply(line).unwrap();
            assert!(reply.starts_with("UNSUPPORTED ") && reply.contains(equivalent), "{reply}");
        }
    }

    #[test]
    fn only_probes_and_names_that_redis_lacks_are_unknown() {
        for name in redis_commands().filter(|name| !PROBES.contains(name)) {
            let subcommands = SUBCOMMANDS.iter().find(|(container, _)| *container == name);
            for argument in subcommands.map_or("k", |(_, known)| known).split(' ') {
                let reply = reply(&format!("{} {argument}", name.to_uppercase())).unwrap_or_default();
                assert!(!reply.starts_with("ERR unknown"), "{reply}");
            }
        }
        for line in ["DELEX", "CLIENT MAINT_NOTIFICATIONS", "CLUSTER SLOTS", "COMMAND INFO", "ROLE", "OBJECT COLOR"] {
            assert!(reply(line).unwrap().starts_with(&format!("ERR unknown command '{line}'")), "{line}");
        }
    }
}
