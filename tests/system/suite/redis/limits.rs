//! Bad input, and the limits of the service.

use system_tests::until;

use super::harness::{CLOSED, Cluster, ask_server, connect, kill_server};

#[test]
fn bad_input_gets_the_replies_of_redis() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    for (input, error) in [
        ("*2\r\n$3\r\nGET\r\n$16777216", "invalid bulk length"),
        ("*2\r\n$3\r\nGET\r\n$01", "invalid bulk length"),
        ("*2\r\n$3\r\nGET\r\n$1\r\nk12", "invalid CRLF"),
        ("*2\r\n$3\r\nGET\r\n$1\r_k", "invalid CRLF"),
        ("*9999999999", "invalid multibulk length"),
        ("GET \"a", "unbalanced quotes"),
        ("POST / HTTP/1.1\r\nFLUSHALL", "does not speak HTTP"),
        ("SET /key HTTP/1.1\r\nFLUSHALL", "does not speak HTTP"),
        ("\x16\x03\x01\r\nFLUSHALL", "does not speak HTTP or TLS"),
    ] {
        let mut client = cluster.connect();
        client.send(input);
        assert!(client.read().contains(error), "{input}");
        assert_eq!(client.read(), CLOSED);
    }

    cluster
        .connect()
        .expect("DEBUG SLEEP 0", "ERR DEBUG command not allowed");
    let mut client = connect(&cluster.front_end(&["--enable-debug-command"]));
    client.expect("REPLICAOF a 1", "ERR 'replicaof' is not supported: ");
    for setting in [
        "dir /",
        "appendonly yes",
        "maxmemory-policy allkeys-lru",
        "slowlog-max-len 5",
    ] {
        client.expect(
            &format!("CONFIG SET {setting}"),
            "ERR 'config|set' is not supported for",
        );
    }
    client.expect(
        "SRANDMEMBER a -4000000000",
        "ERR 'srandmember' is not supported",
    );
    client.expect(
        "HRANDFIELD a -9223372036854775807",
        "ERR 'hrandfield' is not supported",
    );
    client.expect(
        r#"EVAL "return redis.call('srandmember', 'a', '-4000000000')" 0"#,
        "ERR value is out of range",
    );
    client.expect("CONFIG GET appendonly", "[appendonly no]");

    client.expect("DEBUG SET-DISABLE-DENY-SCRIPTS 1", "OK");
    for denied in "CONFIG SET maxmemory 1, SHUTDOWN, SUBSCRIBE a, SCRIPT FLUSH, DEBUG RELOAD \
                   NOSAVE, WAIT 1 0"
        .split(", ")
    {
        let reply = client.call(&format!(
            r#"EVAL "return redis.call(unpack(ARGV))" 0 {denied}"#
        ));
        assert!(
            reply.contains("not allowed from script"),
            "{denied}: {reply}"
        );
    }

    client.expect("DEBUG SLEEP 0", "OK");
    client.expect("MULTI\nSET a 1\nDEBUG SLEEP 0\nEXEC", "[OK ERR");
    client.expect("DEBUG SLEEP 1", "ERR 'debug|sleep' is not supported");
    client.expect("hc.enter 1 1 1", "ERR unknown command");
    client.expect(
        r#"EVAL "return redis.call('info')" 0"#,
        "ERR 'info' command is not allowed",
    );
    client.expect(
        "MULTI\nSET a 1\nINFO\nEXEC",
        "[OK ERR 'info' command is not allowed",
    );
    client.expect(
        r#"EVAL 'return redis.call("hc.write", "spop", "a")' 0"#,
        "ERR Unknown Redis command",
    );

    let endless = r#"EVAL "while true do redis.pcall('eval', '', 0) for n = 1, 1e5 do end end" 0"#;
    let reply = client.call(&format!("MULTI\n{endless}\n{endless}\nEXEC"));
    assert_eq!(reply.matches("Script killed").count(), 2, "{reply}");
    client.expect("GET a", "1");
}

#[test]
fn limits_refuse_a_write_before_it_is_executed() {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let mut client = cluster.connect();
    client.expect("SETRANGE long 17000000 x\nGETDEL long", "ERR not executed");
    client.expect("GET long", "ERR the reply is longer");
    client.expect("STRLEN long", "17000001");

    let mut limited = connect(&cluster.front_end(&["--max-memory", "15000000"]));
    limited.expect("SET a 1", "OOM");
    limited.expect(r#"EVAL "return redis.call('set', 'a', 1)" 0"#, "OOM");
    client.expect(r#"EVAL "return redis.call('set', 'other', 1)" 0"#, "OK");
    limited.expect(
        "CONFIG SET maxmemory 1gb\nCONFIG GET maxmemory",
        "[maxmemory 15000000]",
    );
    limited.expect(r#"EVAL "return redis.call('del', 'long', 'a')" 0"#, "1");
    until("memory is available again", || {
        limited.call("SET a 1") == "OK"
    });

    client.expect("CONFIG SET maxmemory 1\nSET a 2", "OOM");
    client.expect("CONFIG SET maxmemory 0", "OK");

    // The service remembers 2^18 changes.
    let change = |count| format!(r#"EVAL "for n = 1, {count} do redis.call('incr', 'b') end" 0"#);
    client.expect(
        &format!("WATCH a\n{}\nMULTI\nGET a\nEXEC", change(1 << 18)),
        "[1]",
    );
    client.expect(
        &format!("WATCH a\n{}\nMULTI\nGET a\nEXEC", change((1 << 18) + 1)),
        "nil",
    );
}

#[test]
#[ignore = "second tier"]
fn a_script_or_transaction_whose_reply_is_too_long_has_no_effect() {
    let Some(cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let mut client = cluster.connect();
    client.expect("SETRANGE long 34000000 x", "34000001");
    let server = client.info("process_id");
    client.expect(
        r#"EVAL "return redis.call('get', 'long')" 0"#,
        "ERR not executed",
    );
    assert_eq!(
        client.info("process_id"),
        server,
        "a script that only reads needs no undo"
    );

    client.expect(
        "MULTI\nINCR count\nGET long\nSELECT 1\nEXEC",
        "ERR not executed",
    );

    let script = client.call(r#"SCRIPT LOAD "return redis.call('getdel', 'long')""#);
    client.send(&format!("INCR count\nEVALSHA {script} 0\nINCR count"));
    let replies = [(); 3].map(|()| client.read());
    assert!(
        replies[0] == "1" && replies[1].starts_with("ERR not executed") && replies[2] == "2",
        "{replies:?}"
    );

    kill_server(cluster.up.pid(1));
    client.expect("MULTI\nSTRLEN long\nGET count\nEXEC", "[34000001 2]");
}

#[test]
fn too_many_messages_close_their_subscribers_and_no_other_client() {
    let Some(cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let [mut client, mut waiter, mut listener] = [(); 3].map(|()| cluster.connect());
    listener.expect("SUBSCRIBE news", "[subscribe");
    waiter.send("BLPOP jobs 0");
    until("the client waits", || client.info("blocked_clients") == 1);
    let script = "redis.call('publish', 'news', redis.call('get', 'long')) return \
                  redis.call('rpush', 'jobs', 'a')";
    client.expect(
        &format!("SETRANGE long {} x\nEVAL \"{script}\" 0", 24 << 20),
        "1",
    );
    assert!(waiter.read() == "[jobs a]" && listener.read() == CLOSED);
    assert_eq!(client.info("evicted_clients"), 1);
}

#[test]
#[ignore = "second tier"]
fn pops_whose_replies_exceed_an_entry_lose_nothing() {
    const LEN: usize = 2_200_000;
    let Some(cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let mut client = cluster.connect();
    client.send(&format!(
        "*3\r\n$3\r\nSET\r\n$1\r\na\r\n${LEN}\r\n{}",
        "x".repeat(LEN)
    ));
    assert_eq!(client.read(), "OK");
    assert!(client.call("GET a") == "x".repeat(LEN));

    client.expect(
        r#"EVAL "for n = 1, 16 do redis.call('rpush', 'jobs', redis.call('get', 'a')) end" 0"#,
        "nil",
    );
    client.expect("MULTI\nLPOP jobs 16\nEXEC", "ERR not executed");

    let server = client.info("process_id");
    client.send(&"LMOVE jobs taken LEFT LEFT\n".repeat(16));
    for _ in 0..16 {
        assert_eq!(client.read().len(), LEN);
    }
    assert_eq!(client.info("process_id"), server, "no write was undone");

    // The last waiter has to be served by a later entry.
    let mut waiters = [(); 5].map(|()| cluster.connect());
    for waiter in &mut waiters {
        waiter.send("BLMOVE jobs done LEFT LEFT 0");
    }
    until("the clients wait", || client.info("blocked_clients") == 5);
    client.expect("RENAME taken jobs", "OK");
    for waiter in &mut waiters {
        assert_eq!(waiter.read().len(), LEN);
    }
}

#[test]
#[ignore = "second tier"]
fn the_last_500_scripts_of_eval_are_kept_alike_by_old_and_new_servers() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut client = cluster.connect();
    let mut sha = |text: &str| {
        client.call(&format!(
            r#"EVAL "return redis.sha1hex(ARGV[1])" 0 "return {text}""#
        ))
    };
    let [loaded, used, read, last_gone, first_kept] =
        ["'loaded'", "'used'", "'read'", "1101", "1102"].map(&mut sha);
    client.expect(
        "EVAL \"return 'loaded'\" 0\nSCRIPT LOAD \"return 'loaded'\"",
        &loaded,
    );
    client.expect("EVAL \"return 'used'\" 0\nEVAL \"return 'read'\" 0", "read");
    for hundred in 0..16 {
        client.expect(&format!("EVALSHA {used} 0"), "used");
        client.call(&format!("EVALSHA_RO {read} 0"));
        client.call(
            &(1..=100)
                .map(|n| format!("EVAL \"return {}\" 0\n", 100 * hundred + n))
                .collect::<String>(),
        );
    }

    // Node 1 restarts from a snapshot, while the other servers still cache evicted scripts.
    cluster.up.cluster(&["snapshot"]).good();
    cluster.up.kill(1);
    cluster.restart(1);
    kill_server(cluster.up.pid(2));
    let exists = format!(
        "SCRIPT EXISTS {loaded} {used} {read} {last_gone} {}",
        first_kept.to_uppercase()
    );
    for _ in 0..20 {
        client.expect(&exists, "[1 1 0 0 1]");
        client.expect(&format!("EVALSHA {last_gone} 0"), "NOSCRIPT");
        client.expect(
            &format!("MULTI\nEVALSHA_RO {last_gone} 0\nEXEC"),
            "[NOSCRIPT",
        );
    }

    assert_eq!(client.info("number_of_cached_scripts"), 501);
    let held = ask_server(cluster.up.pid(3), "hc.enter 1 0 0\nINFO memory");
    let held = held.lines().find_map(|line| {
        line.strip_prefix("number_of_cached_scripts:")?
            .parse::<u32>()
            .ok()
    });
    assert!((502..=1003).contains(&held.unwrap()), "{held:?}");
    client.expect(&format!("EVAL \"return 1101\" 0\n{exists}"), "[1 1 0 1 0]");
    assert_eq!(cluster.count("node.states_diverged"), 0);
}
