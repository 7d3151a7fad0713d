//! Replicas must stay identical while nodes and their Redis servers die.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use history::History;
use history::linearizability::BUDGET_DEFAULT;
use history::linearizability::kv::{self, Op, Ret};
use r2p2_udp::Clock;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use system_tests::{Scratch, signal, until};

use super::harness::{Client, Cluster, ask_server, connect, kill_server};

#[test]
#[ignore = "second tier"]
fn histories_under_chaos_are_linearizable_and_have_no_errors() {
    let Some(mut cluster) = Cluster::start(&["--drop", "2%"]) else {
        return;
    };
    let second = cluster.front_end(&[]);
    let clock = Clock::new();
    let answered = Arc::new(AtomicU64::new(0));
    let clients = [0, 1, 2, 3, 4, 5].map(|number| {
        let mut client = if number % 2 == 0 {
            cluster.connect()
        } else {
            connect(&second)
        };
        let answered = Arc::downgrade(&answered);
        thread::spawn(move || {
            let mut history = History::new();
            let mut rng = SmallRng::seed_from_u64(number);
            while let Some(count) = answered
                .upgrade()
                .map(|count| count.fetch_add(1, Ordering::Relaxed))
            {
                let began = clock.now();
                let (op, ret) = operate(
                    &mut client,
                    format!("k{}", count / 1000 + count % 3),
                    &mut rng,
                );
                let ticket = history.call(number, began, op);
                history.ret(ticket, clock.now(), ret);
            }
            history
        })
    });

    let await_progress = || {
        for _ in 0..10 {
            let goal = answered.load(Ordering::Relaxed) + 20;
            until("the clients get replies", || {
                answered.load(Ordering::Relaxed) >= goal
            });
        }
    };

    await_progress();
    cluster.kill_servers();
    await_progress();
    let paused = cluster.up.pid(cluster.up.leader());
    for step in [libc::SIGSTOP, libc::SIGCONT] {
        signal(paused, step);
        await_progress();
    }
    let leader = cluster.up.leader();
    cluster.up.kill(leader);
    await_progress();
    let restarted = cluster.restart(leader);
    until("the node has data again", || {
        ask_server(restarted, "EXISTS k1") == "1"
    });
    await_progress();

    drop(answered);
    let mut history = History::new();
    for client in clients {
        history.append(client.join().unwrap());
    }
    let report = kv::check(&history, BUDGET_DEFAULT);
    assert!(report.verdict.is_linearizable(), "{report:?}");
    assert_eq!(cluster.count("node.states_diverged"), 0);
}

/// Reads, writes or increments a key. Increments use a command, a script or a `WATCH` loop.
fn operate(client: &mut Client, key: String, rng: &mut SmallRng) -> (Op, Ret) {
    let sum = match rng.random_range(0..6) {
        0 | 1 => {
            let value = client.call(&format!("GET {key}"));
            return (
                Op::get(key),
                Ret::Value((value != "nil").then(|| value.into())),
            );
        }
        2 => {
            let value = rng.random::<u32>().to_string();
            client.expect(&format!("SET {key} {value}"), "OK");
            return (Op::set(key, value), Ret::Stored);
        }
        3 => client.call(&format!("INCR {key}")),
        4 => client.call(&format!(
            r#"EVAL "return redis.call('incr', KEYS[1])" 1 {key}"#
        )),
        _ => loop {
            let next = client
                .call(&format!("WATCH {key}\nGET {key}"))
                .replace("nil", "0")
                .parse::<i64>()
                .unwrap()
                + 1;
            if client.call(&format!("MULTI\nSET {key} {next}\nEXEC")) != "nil" {
                break next.to_string();
            }
        },
    };
    (Op::incr(key, 1), Ret::Number(sum.parse().expect(&sum)))
}

#[test]
fn pipelined_and_shared_writes_survive_the_end_of_servers_and_a_restart() {
    let scratch = Scratch::new();
    let options = ["--data", &scratch.path("data"), "--durability", "os"];
    let Some(mut cluster) = Cluster::start(&options) else {
        return;
    };
    let [mut client, mut other] = [(); 2].map(|()| cluster.connect());
    let assign =
        |value: usize| format!("SET a old\nMSET b 1 c {value}\nSET b {value}\nSET a {value}");
    other.expect("SELECT 3", "OK");

    for round in 0..8 {
        client.expect("DEL a\nRPUSH a 1\nEXPIRE a 9000\nWATCH c", "OK");
        if round == 3 {
            cluster.kill_servers();
        }
        other.expect(&assign(round + 10), "OK");
        client.expect(&assign(round), "OK");
        client.expect("MULTI\nDEL a\nEXEC", "nil");
        client.expect(
            "MULTI\nMGET a b c\nTTL a\nEXEC",
            &format!("[[{round} {round} {round}] -1]"),
        );
        other.expect("GET a", &(round + 10).to_string());
    }
    client.expect(&(assign(1) + "\nMSET a 1 b"), "ERR wrong number");
    client.expect(&(assign(1) + "\nSET a 2 NX"), "nil");

    // The paused front end sees all these commands at once, so they share system calls and an
    // entry.
    let mut crowd: Vec<_> = (0..70).map(|_| cluster.connect()).collect();
    let front_end = cluster.up.ready["front_end"]["pid"].as_u64().unwrap() as u32;
    let mut call_all = |command: fn(usize) -> String| {
        signal(front_end, libc::SIGSTOP);
        for (at, client) in crowd.iter_mut().enumerate() {
            client.send(&command(at));
        }
        signal(front_end, libc::SIGCONT);
        crowd.iter_mut().map(Client::read).collect::<Vec<_>>()
    };
    client.expect(&format!("SET long {}", "x".repeat(20_000)), "OK");
    assert_eq!(
        call_all(|at| format!("SET k{at} v{}", "x".repeat(4 * at * at))),
        ["OK"; 70]
    );

    client.expect(&assign(99), "OK");
    cluster.up.cluster(&["snapshot"]).good();
    cluster.up.kill(1);
    let restarted = cluster.restart(1);
    client.expect("INCR round", "1");
    until("the node has caught up", || {
        ask_server(restarted, "GET round") == "1"
    });
    assert_eq!(ask_server(restarted, "GET a"), "99");
    assert!(
        call_all(|at| format!("GET k{at}"))
            .iter()
            .map(String::len)
            .eq((0..70).map(|at| 1 + 4 * at * at))
    );

    other.expect(
        "CONFIG SET notify-keyspace-events K$\nSUBSCRIBE __keyspace@0__:c",
        "[subscribe",
    );
    client.expect(&assign(1), "OK");
    assert_eq!(other.read(), "[message __keyspace@0__:c set]");
}

/// Leaves oversized hash tables, whose layout changes when they are reloaded.
const FILL: &str = "for n = 1, 3000 do redis.call('sadd', 'big', 'm' .. n) redis.call('sadd', \
                    'set', n) redis.call('hset', 'hash', n, n) redis.call('zadd', 'zset', n / 10, \
                    n) end for n = 60, 3000 do redis.call('srem', 'set', n) redis.call('hdel', \
                    'hash', n) redis.call('zrem', 'zset', n) end for n = 900, 3000 do \
                    redis.call('srem', 'big', 'm' .. n) end";

/// Stores a command's reply, so that any difference shows up in the data.
const RECORD: &str =
    "return redis.call('rpush', 'replies', cjson.encode(redis.call(unpack(ARGV))), math.random())";

const UNORDERED: &str = "SPOP big, SPOP big 70, SPOP set 2, SRANDMEMBER big -3, SMEMBERS set, \
                         SUNION set big, HGETALL hash, HVALS hash, HRANDFIELD hash 3 WITHVALUES, \
                         ZRANDMEMBER zset 3 WITHSCORES, SSCAN big 0, ZSCAN zset 0, SCAN 0, KEYS \
                         *, RANDOMKEY, SORT set BY none* ALPHA, TIME, XADD stream * a 1, PEXPIRE \
                         set 9000000, PTTL set";

#[test]
#[ignore = "second tier"]
fn a_replica_from_a_snapshot_stays_equal_to_the_others() {
    let scratch = Scratch::new();
    let Some(mut cluster) =
        Cluster::start(&["--data", &scratch.path("data"), "--durability", "os"])
    else {
        return;
    };
    let [mut client, mut waiter, mut listener] = [(); 3].map(|()| cluster.connect());
    client.expect(
        &format!("CONFIG SET stream-node-max-entries 7\nEVAL \"{FILL}\" 0"),
        "nil",
    );
    let script = client.call(&format!("SCRIPT LOAD \"{RECORD}\""));
    let record_all = |client: &mut Client| {
        for command in UNORDERED.split(", ").chain(["PUBLISH news 1"]) {
            let reply = client.call(&format!("EVALSHA {script} 0 {command}"));
            assert!(reply.parse::<u64>().is_ok(), "{command}: {reply}");
        }
    };

    listener.expect("PSUBSCRIBE n*", "[psubscribe");
    waiter.send("BLMOVE jobs taken LEFT LEFT 0");
    until("the client waits", || client.info("blocked_clients") == 1);
    record_all(&mut client);

    cluster.up.cluster(&["snapshot"]).good();
    cluster.up.kill(1);
    let nodes = [cluster.restart(1), cluster.up.pid(2), cluster.up.pid(3)];
    record_all(&mut client);
    client.expect("RPUSH jobs job", "1");
    assert_eq!(
        [waiter.read(), listener.read()],
        ["job", "[pmessage n* news 1]"]
    );

    let expect_equal = |client: &mut Client| {
        let round = client.call("INCR round");
        until("the nodes have caught up", || {
            nodes
                .iter()
                .all(|node| ask_server(*node, "GET round") == round)
        });
        for command in ["DEBUG DIGEST", "CONFIG GET stream-node-max-entries"] {
            // Inside a write, the module would refuse these.
            let replies = BTreeSet::from(
                nodes.map(|node| ask_server(node, &format!("hc.enter 1 0 0\n{command}"))),
            );
            assert!(
                replies.len() == 1 && !replies.iter().any(|reply| reply.starts_with("ERR")),
                "{replies:?}"
            );
        }
    };
    expect_equal(&mut client);
    kill_server(nodes[0]);
    record_all(&mut client);
    expect_equal(&mut client);
    assert_eq!(cluster.count("node.states_diverged"), 0);

    // A cursor must mean the same on all nodes. COUNT is large because a page stops after 10 ×
    // COUNT buckets, and SPOP has emptied runs of several hundred.
    let pages = nodes.map(|node| ask_server(node, "hc.enter 1 0 0\nSSCAN big 0 COUNT 150"));
    let first = pages[1]
        .split([' ', '['])
        .find(|word| word.starts_with('m'))
        .unwrap();
    assert!(
        pages
            .iter()
            .all(|page| page.split([' ', '[', ']']).any(|word| word == first)),
        "{pages:?}"
    );
}

#[test]
fn expired_keys_that_only_some_replicas_have_removed_count_as_no_misses() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut client = connect(&cluster.front_end(&["--enable-debug-command"]));
    client.expect(
        "DEBUG SET-ACTIVE-EXPIRE 0\nSET gone 1 PX 1\nSET kept 1",
        "OK",
    );
    let expires = client.call("EVAL \"return redis.call('time')[1]\" 0");
    until("a second has passed", || {
        !client.call("TIME").contains(&expires)
    });
    client.expect(
        "EVAL \"redis.call('get', 'kept') return redis.call('scan', 0, 'type', 'hash')\" 0",
        "[0 []]",
    );
    assert_eq!(
        [client.info("keyspace_hits"), client.info("keyspace_misses")],
        [1, 0]
    );
    assert!(
        client
            .call("MULTI\nPING\nINFO stats\nEXEC")
            .contains("keyspace_hits:1\r\nkeyspace_misses:0")
    );
}

#[test]
fn a_damaged_value_is_found_by_its_digest_and_repaired() {
    let Some(cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut client = cluster.connect();
    let node = cluster.up.pid(2);
    client.expect("HSET hash a right", "1");
    until("the node has the value", || {
        ask_server(node, "HGET hash a") == "right"
    });
    ask_server(node, "HSET hash a wrong");
    until("the node is repaired", || {
        // This write gives the same reply on all nodes.
        client.call("HSET hash b 1");
        ask_server(node, "HGET hash a") == "right"
    });
}
