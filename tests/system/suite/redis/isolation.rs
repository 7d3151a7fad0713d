//! A fuzzer in which one user sends hostile arguments and scripts while another checks its own
//! replies. `.ci/full redis` also runs it against newer servers.

use std::thread;

use lab::fuzz::with_seeds;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use system_tests::{Scratch, run};

use super::harness::{Client, Cluster, connect};

/// Fragments of RESP replies, escaped for an inline command.
const PIECES: &str =
    r"\r\n \r\n \r\n \r \n \x00 +OK -ERR :777 $-1 $0 $16 $99999 *2 *-1 %9223372036854775807 _ x";

/// `@` is replaced by hostile text, and `~` by hostile text that Redis unquotes itself. Most of
/// these commands are known to echo it in some version.
const COMMANDS: &str = r##"FUNCTION LIST "@"
FUNCTION LIST LIBRARYNAME "@" "@"
FUNCTION LOAD "#!lua \"~\"\nreturn 1"
FUNCTION LOAD "#!\"~\" name=x\nreturn 1"
FUNCTION LOAD "#!lua name=failing\nerror('~')"
FUNCTION DELETE "@"
FUNCTION RESTORE "@" "@"
FUNCTION FLUSH "@"
FCALL fail 0 "@"
FCALL_RO fail 0 "@"
SCRIPT LOAD "#!\"~\"\nreturn 1"
SCRIPT FLUSH "@"
EVAL "#!lua flags=\"~\"\nreturn 1" 0
EVAL "error(ARGV[1])" 0 "@"
EVAL_RO "error({err=ARGV[1]})" 0 "@"
EVAL "redis.call('incr', 'own') error({err=ARGV[1]})" 0 "@"
EVAL "return {{err=ARGV[1]}, {ok=ARGV[1]}, {big_number=ARGV[1]}, ARGV[1]}" 0 "@"
EVAL "return {verbatim_string={format=ARGV[1], string=ARGV[1]}}" 0 "@"
EVAL "return redis.pcall('xreadgroup', 'group', ARGV[1], 'c', 'streams', ARGV[1], '>')" 0 "@"
EVALSHA_RO "@" 0
COMMAND LIST FILTERBY "@" "@"
LATENCY GRAPH "@"
MEMORY "@"
CONFIG SET notify-keyspace-events "?@"
XREADGROUP GROUP "@" c BLOCK 1 STREAMS "@" >
XGROUP CREATE "@" "@" "@"
EXPIRE own 1 "@"
ECHO "@"
SET "@" "@""##;

/// Commands into which the fuzzer puts hostile arguments at random.
const NAMES: &str = "BITFIELD BITOP COPY GEOADD GEORADIUS GEOSEARCH GETEX HSCAN LCS LMPOP LPOS \
                     OBJECT PFCOUNT RESTORE SCAN SINTERCARD SLOWLOG SORT XADD XAUTOCLAIM XCLAIM \
                     XINFO XPENDING XTRIM ZADD ZRANGE ZUNIONSTORE";

fn hostile(rng: &mut SmallRng) -> String {
    let pieces: Vec<_> = PIECES.split(' ').collect();
    let text: String = (0..rng.random_range(1..20))
        .map(|_| *pieces.choose(rng).unwrap())
        .collect();
    if rng.random_bool(0.3) {
        let arguments = (0..rng.random_range(1..8))
            .map(|_| *["own", "1", "\"@\"", "\"@\""].choose(rng).unwrap());
        let arguments = Vec::from_iter(arguments).join(" ").replace('@', &text);
        return format!(
            "{} {arguments}",
            Vec::from_iter(NAMES.split_whitespace())
                .choose(rng)
                .unwrap()
        );
    }
    Vec::from_iter(COMMANDS.lines())
        .choose(rng)
        .unwrap()
        .replace('~', &text.replace('\\', r"\\"))
        .replace('@', &text)
}

/// Sends hostile pipelines and transactions. Each command must get exactly one reply.
fn attack(client: &mut Client, rng: &mut SmallRng) {
    for round in 0..40 {
        let commands = Vec::from_iter((0..rng.random_range(1..5)).map(|_| hostile(rng))).join("\n");
        let commands = if rng.random_bool(0.3) {
            format!("MULTI\n{commands}\nECHO inner\nEXEC")
        } else {
            commands
        };
        let all = format!(
            "HELLO {}\n{commands}\nECHO end{round}",
            rng.random_range(2..=3)
        );
        client.send(&all);
        let replies: Vec<_> = all.lines().map(|_| client.read()).collect();
        let [.., last, end] = &replies[..] else {
            unreachable!()
        };
        assert!(
            *end == format!("end{round}") && !replies.concat().contains("malformed"),
            "{all}: {replies:?}"
        );
        assert!(
            !commands.ends_with("EXEC") || !last.starts_with('[') || last.ends_with(" inner]"),
            "{all}: {last}"
        );
    }
}

#[test]
fn hostile_arguments_and_scripts_change_no_reply_of_another_user() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let scratch = Scratch::new();
    let users = [
        ("victim", &[][..]),
        ("writer", &[]),
        ("reader", &["--read"]),
    ]
    .map(|(name, permissions)| (name, cluster.key(&scratch, name, permissions)));
    let options = users
        .each_ref()
        .map(|(name, key)| format!("--user={name}={key}"));
    let address = cluster.front_end(&options.each_ref().map(String::as_str));
    let log_in = |user: usize| {
        let mut client = connect(&address);
        let (name, key) = &users[user];
        client.expect(
            &format!("AUTH {name} {}", run(["redis", "password", key]).good()),
            "OK",
        );
        client
    };

    let mut victim = log_in(0);
    let fail =
        "function_name='fail', callback=function(_, a) error({err=a[1]}) end, flags={'no-writes'}";
    victim.expect(
        &format!(r##"FUNCTION LOAD "#!lua name=library\nredis.register_function{{{fail}}}""##),
        "library",
    );

    thread::scope(|scope| {
        let attacker = scope.spawn(|| {
            with_seeds(10, |seed| {
                attack(
                    &mut log_in(1 + seed as usize % 2),
                    &mut SmallRng::seed_from_u64(seed),
                )
            });
        });
        for count in (1..).take_while(|_| !attacker.is_finished()) {
            assert_eq!(
                [victim.call("INCR count"), victim.call("GET count")],
                [(); 2].map(|()| count.to_string())
            );
        }
    });

    victim.expect("SLOWLOG GET", "[]");
    assert_eq!(cluster.count("node.states_diverged"), 0);
}

#[test]
fn a_script_that_crashes_the_servers_gets_an_error_and_has_no_effect() {
    let Some(cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut client = cluster.connect();
    // The pattern overflows the stack in every known version.
    let script = "EVAL \"redis.call('incr', 'n') \
                  string.find(string.rep('a', 1e6), string.rep('a?', 1e6))\" 0";
    client.send(&format!(
        "HELLO 3\nINCR n\n{script}\nINCR n\nMULTI\nINCR n\n{script}\nEXEC\nINCR n"
    ));
    let replies = [(); 9].map(|()| client.read().chars().take(3).collect::<String>());
    assert_eq!(
        replies[1..],
        ["1", "ERR", "2", "OK", "QUE", "QUE", "ERR", "3"]
    );
    for _ in 0..20 {
        cluster.connect().expect("GET n", "3");
    }
    assert_eq!(cluster.count("node.states_diverged"), 0);
}
