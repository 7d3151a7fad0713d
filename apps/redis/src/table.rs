//! The commands of Redis 7.0. Built in, so that front ends, nodes and the module all agree.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::LazyLock;

/// Limits the count in commands like `SRANDMEMBER`. More wouldn't fit in a reply, and would only
/// exhaust the server's memory.
pub(crate) const DRAWS_MAX: i64 = 3_000_000;
pub(crate) const TOO_MANY_DRAWS: &str =
    "value is out of range: the reply would be too long; request less at a time";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A read whose reply is the same on all replicas.
    Read,
    /// A read that depends on hash table order or randomness. Inside a write, the module
    /// substitutes a deterministic version.
    Unordered,
    /// A read that describes one server process, and so can't be part of a write.
    Process,
    Write,
    /// A write that may add data, and is rejected at the memory limit.
    Grow,
    Script,
    /// A write that may block, such as `BLPOP`.
    Blocking,
    Subscription,
    /// Changes a replicated setting.
    Setting,
    /// Executed by the front end.
    Connection,
    /// Only has subcommands.
    Container,
    /// Unsupported, for the given reason.
    Refused(&'static str),
}

impl Kind {
    pub(crate) fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::Unordered | Self::Process)
    }
}

#[derive(Debug)]
pub(crate) struct Spec {
    /// In lower case, such as `get` or `config|get`.
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// Number of arguments, including the name. A negative number is a minimum.
    arity: isize,
    has_subcommands: bool,
}

impl Spec {
    pub(crate) fn find(name: &[u8], second: Option<&[u8]>) -> Option<&'static Self> {
        let spec = lookup(&[name])?;
        if name.contains(&b'|') {
            return None;
        }

        match second {
            Some(second) if spec.has_subcommands => lookup(&[name, b"|", second]).or(Some(spec)),
            _ => Some(spec),
        }
    }

    pub(crate) fn accepts(&self, arguments: usize) -> bool {
        arguments == self.arity.unsigned_abs()
            || (self.arity < 0 && arguments > self.arity.unsigned_abs())
    }
}

/// Compares as Redis does, ignoring case and stopping at a zero byte. Otherwise `SORT … "STORE\0"`
/// would pass as a read and change one replica.
pub(crate) fn is_keyword(argument: &[u8], keyword: &str) -> bool {
    match argument.split_at_checked(keyword.len()) {
        Some((word, [] | [0, ..])) => word.eq_ignore_ascii_case(keyword.as_bytes()),
        _ => false,
    }
}

fn lookup(pieces: &[&[u8]]) -> Option<&'static Spec> {
    let mut name = [0; 32];
    let mut len = 0;
    for piece in pieces {
        name.get_mut(len..len + piece.len())?.copy_from_slice(piece);
        len += piece.len();
    }
    name[..len].make_ascii_lowercase();
    SPECS.get(&name[..len])
}

/// FNV-1a. The table is fixed, so collision attacks don't matter.
#[derive(Default)]
struct NameHasher(u64);

impl Hasher for NameHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        });
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

static SPECS: LazyLock<HashMap<&[u8], Spec, BuildHasherDefault<NameHasher>>> =
    LazyLock::new(|| {
        let mut specs = HashMap::default();
        for &(kind, rows) in ROWS {
            for row in rows.split_whitespace() {
                let (name, arity) = row.rsplit_once(':').unwrap_or((row, "-1"));
                let arity = arity.parse().expect("a number follows the colon");
                let spec = Spec {
                    name,
                    kind,
                    arity,
                    has_subcommands: false,
                };
                specs.insert(name.as_bytes(), spec);
            }
        }

        // A command with subcommands is a container, unless it has a row of its own.
        for (name, _) in ROWS
            .iter()
            .flat_map(|(_, rows)| rows.split_whitespace())
            .filter_map(|row| row.split_once('|'))
        {
            let container = Spec {
                name,
                kind: Kind::Container,
                arity: -2,
                has_subcommands: true,
            };
            specs
                .entry(name.as_bytes())
                .or_insert(container)
                .has_subcommands = true;
        }
        specs
    });

/// Commands as `name:arity`, or just `name` for any number of arguments.
const ROWS: &[(Kind, &str)] = &[
    (
        Kind::Read,
        "bitcount:-2 bitfield_ro:-2 bitpos:-3 echo:2 evalsha_ro:-3 exists:-2 expiretime:2 \
         fcall_ro:-3 geodist:-4
         geohash:-2 geopos:-2 georadius_ro:-6 georadiusbymember_ro:-5 geosearch:-7 get:2 getbit:3 \
         getrange:4
         hexists:3 hget:3 hlen:2 hmget:-3 hstrlen:3 lcs:-3 lindex:3 llen:2 lpos:-3 lrange:4 \
         mget:-2 pexpiretime:2
         ping pttl:2 pubsub|channels:-2 pubsub|numpat:2 pubsub|numsub:-2 pubsub|shardchannels:-2
         pubsub|shardnumsub:-2 scard:2 script|exists:-3 sintercard:-3 sismember:3 smismember:-3 \
         strlen:2 substr:4
         time:1 ttl:2 type:2 xinfo|consumers:4 xinfo|groups:3 xinfo|stream:-3 xlen:2 xpending:-3 \
         xrange:-4
         xrevrange:-4 zcard:2 zcount:4 zdiff:-3 zinter:-3 zintercard:-3 zlexcount:4 zmscore:-3 \
         zrange:-4
         zrangebylex:-4 zrangebyscore:-4 zrank:-3 zrevrange:-4 zrevrangebylex:-4 \
         zrevrangebyscore:-4 zrevrank:-3
         zscore:3 zunion:-3 debug|protocol:3",
    ),
    (
        Kind::Unordered,
        "dbsize:1 hgetall:2 hkeys:2 hrandfield:-2 hscan:-3 hvals:2 keys:2 randomkey:1 scan:-2 \
         sdiff:-2 sinter:-2
         smembers:2 sort_ro:-2 srandmember:-2 sscan:-3 sunion:-2 zrandmember:-2 zscan:-3",
    ),
    (
        Kind::Process,
        "command config|get:-3 debug|digest debug|digest-value debug|htstats debug|htstats-key \
         debug|object dump:2
         function|dump:2 function|list:-2 function|stats:2 info lastsave:1 latency:-2 lolwut \
         memory:-2 module|list:2
         object:-2 pfselftest:1 slowlog:-2 acl|help:2 client|help:2 config|help:2 debug|help:2
         function|help:2 module|help:2 pubsub|help:2 script|help:2 xgroup|help:2 xinfo|help:2 \
         debug|sleep:3",
    ),
    (
        Kind::Write,
        "debug|reload:2 del:-2 expire:-3 expireat:-3 flushall flushdb function|delete:3
         function|flush:-2 getdel:2 getex:-2 hdel:-3 lmpop:-4 lpop:-2 lrem:4 ltrim:4 move:3 \
         persist:2 pexpire:-3
         pexpireat:-3 pfcount:-2 publish:3 rename:3 renamenx:3 rpop:-2 script|flush:-2 \
         slowlog|reset:2 smove:4
         spop:-2 spublish:3 srem:-3 swapdb:3 touch:-2 unlink:-2 xack:-4 xautoclaim:-6 xclaim:-6 \
         xdel:-3
         xgroup|delconsumer:5 xgroup|destroy:4 xgroup|setid:-5 xtrim:-4 zmpop:-4 zpopmax:-2 \
         zpopmin:-2 zrem:-3
         zremrangebylex:4 zremrangebyrank:4 zremrangebyscore:4",
    ),
    (
        Kind::Grow,
        "append:3 bitfield:-2 bitop:-4 copy:-3 decr:2 decrby:3 function|load:-3 \
         function|restore:-3 geoadd:-5
         georadius:-6 georadiusbymember:-5 geosearchstore:-8 getset:3 hincrby:4 hincrbyfloat:4 \
         hmset:-4 hset:-4
         hsetnx:4 incr:2 incrby:3 incrbyfloat:3 linsert:5 lmove:5 lpush:-3 lpushx:-3 lset:4 \
         mset:-3 msetnx:-3
         pfadd:-2 pfdebug:3 pfmerge:-2 psetex:4 restore:-4 rpoplpush:3 rpush:-3 rpushx:-3 sadd:-3 \
         script|load:3
         sdiffstore:-3 set:-3 setbit:4 setex:4 setnx:3 setrange:4 sinterstore:-3 sort:-2 \
         sunionstore:-3 xadd:-5
         xgroup|create:-5 xgroup|createconsumer:5 xsetid:-3 zadd:-4 zdiffstore:-4 zincrby:4 \
         zinterstore:-4
         zrangestore:-5 zunionstore:-4",
    ),
    // `EVAL_RO` adds its script to the cache.
    (Kind::Script, "eval:-3 eval_ro:-3 evalsha:-3 fcall:-3"),
    (
        Kind::Blocking,
        "blmove:6 blmpop:-5 blpop:-3 brpop:-3 brpoplpush:4 bzmpop:-5 bzpopmax:-3 bzpopmin:-3 \
         xread:-4 xreadgroup:-7",
    ),
    (
        Kind::Subscription,
        "psubscribe:-2 punsubscribe ssubscribe:-2 subscribe:-2 sunsubscribe unsubscribe",
    ),
    (
        Kind::Setting,
        "config|resetstat:2 config|set:-4 debug|quicklist-packed-threshold:3 \
         debug|set-active-expire:3
         debug|set-disable-deny-scripts:3",
    ),
    (
        Kind::Connection,
        "acl|whoami:2 auth:-2 client|getname:2 client|id:2 client|info:2 client|kill:-3 \
         client|list:-2
         client|reply:3 client|setinfo:4 client|setname:3 client|unblock:-3 discard:1 exec:1 \
         function|kill:2 hello
         multi:1 quit reset:1 role:1 script|kill:2 sentinel:-2 select:2 unwatch:1 wait:3 watch:-2",
    ),
    (
        Kind::Refused("the nodes replicate the data themselves, and each has all keys"),
        "asking cluster failover psync readonly readwrite replconf replicaof restore-asking \
         slaveof sync",
    ),
    (
        Kind::Refused("the nodes store the data; see `durability` and `hovercraft cluster backup`"),
        "bgrewriteaof bgsave config|rewrite save",
    ),
    (
        Kind::Refused("the keys of the cluster decide the rights of a user"),
        "acl",
    ),
    (
        Kind::Refused("this port does not speak HTTP"),
        "post host::-1",
    ),
    (
        Kind::Refused("every replica would connect to the target; use DUMP and RESTORE"),
        "migrate",
    ),
    (
        Kind::Refused("it could stop a replica or make it differ"),
        "debug module script|debug shutdown",
    ),
    (
        Kind::Refused("no process sees the commands of all clients"),
        "client|caching client|getredir client|pause client|tracking client|trackinginfo \
         client|unpause monitor",
    ),
    (
        Kind::Refused("the memory limit of the front end holds for every connection"),
        "client|no-evict",
    ),
];
