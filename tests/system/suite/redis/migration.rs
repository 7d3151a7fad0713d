//! Import and export, and upgrading Redis with them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::{env, fs};

use r2p2::Instant;
use r2p2_udp::Clock;
use serde_json::{Value, json};
use system_tests::{Finished, Process, Scratch, finish, program, run, until};

use super::harness::{Client, Cluster, Plain, ask_server, connect, installed};

/// Creates every kind of data that an RDB file can hold. The list is incompressible, so the file
/// spans several chunks.
const FILL: &str = r##"EVAL "for n=1,20000 do redis.call('rpush', 'long', redis.sha1hex(n)) end" 0
RPUSH jobs first second
SET later 1 PXAT 4000000000000
XADD stream 1-1 a b
XGROUP CREATE stream group 0
XREADGROUP GROUP group worker STREAMS stream >
FUNCTION LOAD "#!lua name=library\nredis.register_function('seven', function() return 7 end)"
SELECT 15
HSET hash a b
SELECT 0"##;

#[track_caller]
fn expect_filled(client: &mut Client) {
    client.expect("LLEN long", "20000");
    client.expect("PEXPIRETIME later", "4000000000000");
    client.expect("XPENDING stream group", "[1 1-1 1-1 [[worker 1]]]");
    client.expect("FCALL seven 0", "7");
    client.expect("SELECT 15\nHGET hash a", "b");
    client.expect("SELECT 0", "OK");
}

fn command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command
        .arg("redis")
        .args(arguments)
        .arg("--config")
        .arg(cluster.up.config_path());
    command
}

fn redis(cluster: &Cluster, arguments: &[&str]) -> Finished {
    finish(command(cluster, arguments), b"")
}

/// Takes a snapshot on all nodes and restarts the leader, which has to restore it. Returns the
/// process ids of all nodes.
fn restart_leader(cluster: &mut Cluster) -> Vec<u32> {
    cluster.up.cluster(&["snapshot"]).good();
    let leader = cluster.up.leader();
    cluster.up.kill(leader);
    let restarted = cluster.restart(leader);
    cluster
        .up
        .ids()
        .into_iter()
        .map(|id| {
            if id == leader {
                restarted
            } else {
                cluster.up.pid(id)
            }
        })
        .collect()
}

#[track_caller]
fn await_digest(nodes: &[u32], digest: &str) {
    // The module would reject this command inside a write.
    until("all nodes have the data", || {
        nodes
            .iter()
            .all(|node| ask_server(*node, "hc.enter 1 0 0\nDEBUG DIGEST") == digest)
    });
}

#[test]
fn backups_in_earlier_formats_are_restored_with_their_scripts() {
    // The samples are from x86-64, so nodes on any other architecture refuse them.
    if env::consts::ARCH != "x86_64" {
        return;
    }
    let Some(()) = super::harness::require_server() else {
        return;
    };
    for sample in ["earlier-backups.tar.gz", "00f63028-redis.tar.gz"] {
        let (_scratch, config) = crate::samples::restore_earlier_backup(sample, "redis");
        let Some(cluster) = Cluster::start(&["--config", &config]) else {
            return;
        };
        let mut client = cluster.connect();
        client.expect("GET greeting", "hello");
        client.expect("EVALSHA 59b6ab2fbe0ee4b25733de0f62e6cda4899ef8e9 0", "7");
    }
}

#[test]
fn a_lost_key_is_read_from_a_backup_beside_the_running_cluster() {
    let Some(cluster) = Cluster::start(&[]) else {
        return;
    };
    let scratch = Scratch::new();
    let backup = scratch.path("backup");
    let config = cluster.up.config_path().to_string_lossy().into_owned();
    let of_backup =
        |request: &str| run(["call", "--config", &config, "--backup", &backup, request]);
    let of_cluster = |request: &str| {
        run([
            "call",
            "--config",
            &config,
            "--timeout=30",
            "--app=redis",
            request,
        ])
    };

    let mut client = cluster.connect();
    client.expect(
        "SELECT 3\nSET greeting hello\nSELECT 0\nHSET user:7 name Ada",
        "1",
    );
    cluster.up.cluster(&["backup", &backup]).good();
    client.expect("FLUSHALL", "OK");

    assert_eq!(
        of_backup(r#"["HGETALL", "user:7"]"#).json(),
        json!(["name", "Ada"])
    );
    assert_eq!(
        of_backup(r#"{"db": 3, "command": "GET greeting"}"#).json(),
        json!("hello")
    );
    assert!(
        of_backup("DEL user:7")
            .bad(2)
            .contains("only answers the reads")
    );
    assert_eq!(of_cluster("EXISTS user:7").json(), json!(0));

    let dump = of_backup("DUMP user:7").json();
    assert_eq!(
        of_cluster(&json!(["RESTORE", "user:7", 0, dump]).to_string()).json(),
        json!("OK")
    );
    client.expect("HGET user:7 name", "Ada");
}

#[test]
fn a_file_comes_in_whole_or_not_at_all_and_goes_out_again() {
    let scratch = Scratch::new();
    let Some(mut cluster) =
        Cluster::start(&["--data", &scratch.path("data"), "--durability", "os"])
    else {
        return;
    };
    let plain = Plain::start(&scratch, "in.rdb");
    let path = scratch.path("in.rdb");
    plain.connect().expect(&format!("{FILL}\nSAVE"), "OK");
    let file = fs::read(&path).unwrap();
    let [mut client, mut waiter, mut watcher] = [(); 3].map(|()| cluster.connect());

    let damaged = scratch.path("damaged.rdb");
    let config = scratch.path("writer.toml");
    fs::write(&damaged, &file[..file.len() - 100]).unwrap();
    assert!(
        redis(&cluster, &["import", &damaged])
            .bad(1)
            .contains("failed to load")
    );
    client.expect("DBSIZE", "0");
    until("clients may write", || {
        client.call("SELECT 9\nSET a 1") == "OK"
    });
    assert!(
        redis(&cluster, &["import", &path])
            .bad(1)
            .contains("the cluster has data")
    );
    client.expect("FLUSHALL\nSELECT 0", "OK");

    let key = cluster.key(&scratch, "writer", &[]);
    let mut of_writer = cluster.up.config();
    of_writer.key_file = Some(key.clone().into());
    fs::write(&config, of_writer.to_toml()).unwrap();
    assert!(
        run(["redis", "import", &path, "--config", &config])
            .bad(1)
            .contains("operator permission")
    );
    assert!(
        run(["redis", "export", &damaged, "--config", &config])
            .bad(1)
            .contains("operat")
    );
    let mut writer = connect(&cluster.front_end(&[&format!("--user=default={key}")]));
    writer.expect(
        &format!(
            "AUTH {}\nREPLCONF rdb-only 1\nSYNC",
            run(["redis", "password", &key]).good()
        ),
        "ERR no export",
    );

    waiter.send("BLMOVE jobs jobs LEFT LEFT 0");
    until("the client waits", || client.info("blocked_clients") == 1);
    watcher.expect("WATCH absent", "OK");
    let mut importer =
        Process::spawn(command(&cluster, &["import", "/dev/stdin"]).stdin(Stdio::piped())).unwrap();
    let mut pipe = importer.take_stdin().unwrap();
    let (first, second) = file.split_at(file.len() / 2);
    // The pipe buffers less than a chunk, so the cluster has received some once this returns.
    pipe.write_all(first).unwrap();
    client.expect("GET a\nSET a 1", "READONLY");
    let nodes = restart_leader(&mut cluster);
    client.expect("MULTI\nSET a 1\nEXEC", "EXECABORT");
    client.expect("DBSIZE", "0");

    pipe.write_all(second).unwrap();
    drop(pipe);
    assert!(importer.wait().unwrap().success());
    assert_eq!(waiter.read(), "first");
    watcher.expect("MULTI\nSET a 1\nEXEC", "nil");

    expect_filled(&mut client);
    let digest = plain.connect().call("DEBUG DIGEST");
    await_digest(&nodes, &digest);

    let refused = redis(&cluster, &["export", &config]);
    assert!(refused.bad(2).contains("not an RDB file"), "{refused:?}");
    redis(&cluster, &["export", &scratch.path("export.rdb")]).good();
    let mut cli = installed("cli");
    let address = cluster.up.ready["front_end"]["address"].as_str().unwrap();
    cli.args([
        "-u",
        &format!("redis://{address}"),
        "--rdb",
        &scratch.path("sync.rdb"),
    ]);
    finish(cli, b"").good();
    for file in ["export.rdb", "sync.rdb"] {
        let loaded = Plain::start(&scratch, file);
        loaded.connect().expect("DEBUG DIGEST", &digest);
        expect_filled(&mut loaded.connect());
    }
    client.expect("SYNC", "ERR 'sync' is not supported");
    assert_eq!(cluster.count("node.states_diverged"), 0);
}

#[test]
#[ignore = "second tier"]
fn a_copy_follows_its_source_through_failures_and_takes_writes_when_it_is_finished() {
    let scratch = Scratch::new();
    let Some(mut cluster) =
        Cluster::start(&["--data", &scratch.path("data"), "--durability", "os"])
    else {
        return;
    };
    let plain = Plain::start(&scratch, "source.rdb");
    let password = scratch.path("password");
    let mut source = plain.connect();
    let [mut client, mut waiter, mut listener] = [(); 3].map(|()| cluster.connect());
    source.expect(
        &format!("{FILL}\nACL SETUSER mover on >secret +psync +replconf +info +time"),
        "OK",
    );
    let follow = [
        "import",
        "--follow",
        &plain.address,
        "--source-user",
        "mover",
        "--source-password",
        &password,
    ];

    fs::write(&password, "wrong\n").unwrap();
    fs::set_permissions(&password, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(redis(&cluster, &follow).bad(2).contains("chmod 600"));
    fs::set_permissions(&password, fs::Permissions::from_mode(0o600)).unwrap();
    assert!(redis(&cluster, &follow).bad(1).contains("WRONGPASS"));
    fs::write(&password, "secret\n").unwrap();

    let start = |cluster: &Cluster| Process::spawn(&mut command(cluster, &follow)).unwrap();
    let mut round = 0;
    let mut catch_up = |source: &mut Client, client: &mut Client| {
        round += 1;
        source.expect(&format!("SET round {round}"), "OK");
        until("the cluster has caught up", || {
            client.call("GET round") == round.to_string()
        });
    };

    listener.expect(
        "CONFIG SET notify-keyspace-events Ex\nSUBSCRIBE __keyevent@0__:expired",
        "[subscribe",
    );
    waiter.send("BLMOVE jobs jobs LEFT LEFT 0");
    until("the client waits", || client.info("blocked_clients") == 1);
    let mut importer = start(&cluster);
    catch_up(&mut source, &mut client);
    client.expect("LPOP jobs", "READONLY");
    // The source replicates this as a `SET` whose value exceeds the maximum request size.
    source.expect(
        "SETRANGE zeros 17000000 x\nEVAL \"redis.call('set', 'wide', redis.call('get', \
         'zeros'))\" 0",
        "nil",
    );
    source.expect(
        "DEL zeros\nMULTI\nSELECT 3\nSADD set a b c\nSPOP set\nSELECT 0\nEXEC\nWAIT 1 0",
        "1",
    );
    client.expect("STRLEN wide", "17000001");
    source.expect(
        "DEL wide\nXADD log MAXLEN ~ 1 LIMIT 100 * a b\nXGROUP CREATE log group 0",
        "OK",
    );
    source.expect("CLIENT KILL TYPE replica", "1");
    catch_up(&mut source, &mut client);

    // These keys reach the cluster long after their original expiry time.
    importer.kill();
    // A delivery time is only copied once the cluster's clock, which may lag, has passed it.
    source.expect("XREADGROUP GROUP group worker STREAMS log >", "[[log");
    source.expect(
        "MULTI\nSET kept 1 PX 2\nPERSIST kept\nSET gone 1 PX 500\nEXEC",
        "[OK 1 OK]",
    );
    let nodes = restart_leader(&mut cluster);
    until("the key has expired", || source.call("EXISTS gone") == "0");
    client.expect("SET a 1", "READONLY");
    assert!(
        redis(&cluster, &["import", &password])
            .bad(1)
            .contains("not an RDB file")
    );

    let mut importer = start(&cluster);
    catch_up(&mut source, &mut client);
    client.expect("MGET kept gone", "[1 nil]");
    // Redis 7.0 doesn't replicate `entries-read`, so compare only the pending entries.
    let delivery = |client: &mut Client| {
        client
            .call("XINFO STREAM log FULL")
            .split(" pending ")
            .nth(1)
            .map(|it| it.split(" consumers ").next().unwrap().to_owned())
            .unwrap()
    };
    assert_eq!(delivery(&mut client), delivery(&mut source));
    await_digest(&nodes, &source.call("DEBUG DIGEST"));
    assert_eq!(source.info("sync_full"), 1);

    // The source loses its replication history and does a full resync, this time from disk.
    source.expect(
        "CONFIG SET repl-diskless-sync no\nDEBUG SET-ACTIVE-EXPIRE 0\nDEBUG CHANGE-REPL-ID",
        "OK",
    );
    assert!(
        !importer.wait().unwrap().success(),
        "only an operator replaces the copy by another history"
    );
    source.expect("SET soon 1 PX 3000", "OK");
    let mut importer = start(&cluster);
    catch_up(&mut source, &mut client);
    assert_eq!(client.info("blocked_clients"), 1);
    let was_imported = client.call("EXISTS soon") == "1";

    source.expect(
        "SET last 1\nCONFIG SET min-replicas-to-write 99\nINCR last",
        "NOREPLICAS",
    );
    importer.signal(libc::SIGINT);
    assert!(importer.wait().unwrap().success());
    client.expect("INCR last", "2");
    assert_eq!(waiter.read(), "first");
    expect_filled(&mut client);
    // On a very slow machine, the key expires before the file arrives.
    until("its expiry is notified", || {
        !was_imported || listener.read().contains("soon")
    });
    assert!(
        redis(&cluster, &follow)
            .bad(1)
            .contains("the cluster has data")
    );
    source.expect("CONFIG SET min-replicas-to-write 0", "OK");

    // An importer that was replaced while unresponsive must not take over again.
    client.expect("FLUSHALL\nFUNCTION FLUSH", "OK");
    let mut replaced = start(&cluster);
    catch_up(&mut source, &mut client);
    replaced.signal(libc::SIGSTOP);
    source.expect("CLIENT KILL TYPE replica", "1");
    let mut successor = start(&cluster);
    catch_up(&mut source, &mut client);
    replaced.signal(libc::SIGCONT);
    assert!(!replaced.wait().unwrap().success());
    successor.signal(libc::SIGINT);
    assert!(successor.wait().unwrap().success());

    // After a failover, the old master may be missing writes.
    let other = Plain::start(&scratch, "replica.rdb");
    let mut replica = other.connect();
    let master = plain.address.replace(':', " ");
    replica.expect(
        &format!("ACL SETUSER mover on >secret +info\nREPLICAOF {master}"),
        "OK",
    );
    until("the source has a replica", || {
        replica
            .call("INFO replication")
            .contains("master_link_status:up")
    });
    client.expect("FLUSHALL\nFUNCTION FLUSH", "OK");
    let mut importer = start(&cluster);
    catch_up(&mut source, &mut client);
    replica.expect("REPLICAOF NO ONE", "OK");
    until("only the importer is left", || {
        source.info("connected_slaves") == 1
    });
    importer.signal(libc::SIGINT);
    assert!(!importer.wait().unwrap().success());
    redis(&cluster, &["import", "--abort"]).good();

    // With no importer running, an operator can abort or finish the copy.
    for (decision, keys) in [("--abort", "0"), ("--finish", "1")] {
        client.expect("FLUSHALL\nFUNCTION FLUSH", "OK");
        let mut importer = start(&cluster);
        catch_up(&mut source, &mut client);
        importer.kill();
        redis(&cluster, &["import", decision]).good();
        client.expect("DEL round", keys);
    }
    assert_eq!(cluster.count("node.states_diverged"), 0);
}

/// Follows docs/guide/redis/moving.md. `NEW_REDIS` may point to a directory with a newer
/// `redis-server`.
#[test]
fn export_and_import_upgrade_redis_without_losing_a_write() {
    let Some(old) = Cluster::start(&[]) else {
        return;
    };
    let scratch = Scratch::new();
    let paths = env::var_os("PATH").unwrap_or_default();
    let paths = env::var_os("NEW_REDIS")
        .map(Into::into)
        .into_iter()
        .chain(env::split_paths(&paths));
    let mut up = Command::new(program());
    up.args([
        "up",
        "--app",
        "redis",
        "--memory",
        "--json",
        "--dir",
        &scratch.path("new"),
    ])
    .env("PATH", env::join_paths(paths).unwrap());
    let mut new = Process::spawn(up.stdout(Stdio::piped()).stderr(Stdio::null())).unwrap();
    let mut lines = BufReader::new(new.take_stdout().unwrap()).lines();
    let ready: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();

    let mut client = old.connect();
    client.expect(&format!("{FILL}\nINCR writes"), "1");

    let clock = Clock::new();
    let file = scratch.path("dump.rdb");
    redis(&old, &["export", &file]).good();
    run([
        "redis",
        "import",
        &file,
        "--config",
        ready["config"].as_str().unwrap(),
    ])
    .good();
    let mut client = connect(ready["front_end"]["address"].as_str().unwrap());
    client.expect("INCR writes", "2");
    client.expect(
        "XADD new MAXLEN ~ 5 IDMP producer 1 * a b",
        "ERR IDMP is not supported",
    );
    client.expect("XADD new MAXLEN 5 1-1 idmp *", "1-1");
    println!("the pause lasted {:?}", clock.now().since(Instant::ZERO));
    expect_filled(&mut client);
}
