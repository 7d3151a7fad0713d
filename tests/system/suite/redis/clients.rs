//! Clients of multiple front ends, and their permissions.

use std::process::Command;

use system_tests::{Scratch, program, run, until};

use super::harness::{Cluster, connect};

#[test]
fn clients_of_two_front_ends_wait_for_each_other() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut here = cluster.connect();
    let address = cluster.front_end(&[]);
    let [mut there, mut gone, mut waiter] = [(); 3].map(|()| connect(&address));
    gone.send("BLPOP jobs 0");
    until("one client waits", || there.info("blocked_clients") == 1);
    waiter.send("BLPOP other jobs 0");
    until("two clients wait", || there.info("blocked_clients") == 2);
    drop(gone);
    until("one client is left", || there.info("blocked_clients") == 1);
    here.expect("RPUSH jobs a b", "2");
    assert_eq!(waiter.read(), "[jobs a]");
    here.expect("LRANGE jobs 0 -1", "[b]");
    waiter.expect("BLPOP other 0.01", "nil");

    for (change, result) in [
        ("SET y 1", "[OK]"),
        ("SET x 1", "nil"),
        ("SETNX x 2", "[OK]"),
        ("FLUSHALL", "nil"),
    ] {
        there.expect("WATCH x", "OK");
        here.call(change);
        there.expect("MULTI\nSET z 1\nEXEC", result);
    }

    there.expect("SUBSCRIBE __keyevent@0__:expired", "[subscribe");
    here.expect(
        "CONFIG SET notify-keyspace-events Ex\nSET lease 1 PX 10",
        "OK",
    );
    assert_eq!(there.read(), "[message __keyevent@0__:expired lease]");
    here.expect("GET lease", "nil");

    // A key created before the setting was enabled. On a slow machine it may expire too early.
    for millis in [200, 2000, 20_000] {
        here.expect(
            &format!("CONFIG SET notify-keyspace-events ''\nSET older 1 PX {millis}"),
            "OK",
        );
        if here.call("CONFIG SET notify-keyspace-events Ex\nEXISTS older") == "1" {
            break;
        }
    }
    assert_eq!(there.read(), "[message __keyevent@0__:expired older]");
}

#[test]
fn a_user_has_the_permissions_of_its_key() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let scratch = Scratch::new();
    let [reader, writer] =
        [("reader", &["--read"][..]), ("default", &[])].map(|(name, permissions)| {
            let file = cluster.key(&scratch, name, permissions);
            (
                format!("--user={name}={file}"),
                run(["redis", "password", &file]).good().to_owned(),
            )
        });
    let front_end = cluster.front_end(&[&reader.0, &writer.0, "--enable-debug-command"]);

    let mut client = connect(&front_end);
    client.expect("GET a", "NOAUTH");
    client.expect(&format!("AUTH {}", reader.1), "WRONGPASS");
    client.expect(
        &format!("AUTH {}\nSETRANGE long 530000 x\nSET a 1", writer.1),
        "OK",
    );
    client.expect(&format!("HELLO 3 AUTH reader {}\nGET a", reader.1), "1");
    client.expect("GET long", "\0");
    for write in [
        "SET a 2",
        r#"SORT none "STORE\x00" a"#,
        "CONFIG SET busy-reply-threshold 1",
        "CONFIG RESETSTAT",
    ] {
        client.expect(write, "ERR not executed: this client's key is read-only");
    }
    client.expect("DEBUG SLEEP 0.9", "ERR DEBUG command not allowed");

    // The running front end picks up a replaced key file, including its permissions and password.
    let file = scratch.path("reader");
    let new = cluster.key(&scratch, "promoted", &[]);
    let password = run(["redis", "password", &new]).good().to_owned();
    std::fs::rename(new, file).unwrap();
    until("the new password is accepted", || {
        client.call(&format!("AUTH reader {password}")) == "OK"
    });

    // A differently named key needs a new session, which closes connections awaiting a reply.
    until("the new key is in use", || {
        connect(&front_end).call(&format!("AUTH reader {password}\nSET a 2")) == "OK"
    });
    client.expect("SET a 3", "OK");
    client.expect(&format!("AUTH reader {}", reader.1), "WRONGPASS");

    cluster.up.cluster(&["revoke", "promoted"]).good();
    assert!(client.call("GET a").contains("is revoked"));
    client.expect("RESET\nGET a", "NOAUTH");
    client.expect(&format!("AUTH {}\nINFO server", writer.1), "# Server");
}

#[test]
fn the_counters_of_info_describe_the_service_whichever_server_and_front_end_answer() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut clients = [cluster.connect(), connect(&cluster.front_end(&[]))];
    clients[0].expect("SET a 1", "OK");
    for round in 1..=6 {
        if round == 4 {
            cluster.kill_servers();
        }
        let client = &mut clients[round as usize % 2];
        client.expect(r#"EVAL "return redis.call('get', 'a')" 0"#, "1");
        client.expect("MGET a none\nLLEN a", "WRONGTYPE");
        let seen = ["keyspace_hits", "keyspace_misses", "total_error_replies"]
            .map(|name| client.info(name));
        assert_eq!(seen, [3 * round, round, round]);
    }
    let commands = clients[1].call("INFO commandstats");
    assert!(
        commands.contains("cmdstat_get:calls=6,") && !commands.contains("hc."),
        "{commands}"
    );
}

#[test]
fn scripts_scan_in_pages_and_see_no_address() {
    let Some(cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let mut client = cluster.connect();
    client.expect(
        "EVAL \"for n = 1, 3000 do redis.call('set', 'k' .. n, n) \
         redis.call('hset', 'h', 'k' .. n, n) end\" 0",
        "nil",
    );
    // The cursor passes through a Lua number, and the table shrinks during the scan.
    let sweep = |scan: &str, delete: &str, width: usize| {
        format!(
            "EVAL \"local at, sum, longest = 0, 0, 0 repeat local page = redis.call({scan}, at, \
             'match', 'k*', 'count', 50) at, longest = tonumber(page[1]), math.max(longest, \
             #page[2] / {width}) for n = 1, #page[2], {width} do sum = sum + redis.call({delete}, \
             page[2][n]) end until at == 0 return {{sum, longest <= 51}}\" 0"
        )
    };
    client.expect(&sweep("'scan'", "'del'", 1), "[3000 1]");
    client.expect(&sweep("'hscan', 'h'", "'hdel', 'h'", 2), "[3000 1]");
    client.expect(
        r#"EVAL "return tostring({}) .. ' ' .. tostring(tostring)" 0"#,
        "table: hidden function: hidden",
    );
}

#[test]
fn without_a_server_the_message_says_what_to_install() {
    let scratch = Scratch::new();
    let up = Command::new(program())
        .args(["up", "--app", "redis", "--dir", &scratch.path("up")])
        .env("PATH", "/none")
        .output();
    assert!(String::from_utf8_lossy(&up.unwrap().stderr).contains("apt install redis-server"));
}
