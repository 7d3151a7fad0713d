//! Clients of several front ends, and their rights.

use std::process::Command;

use system_tests::{Scratch, program, run, until};

use super::harness::{Cluster, connect};

#[test]
fn clients_of_two_front_ends_wait_for_each_other() {
    let Some(mut cluster) = Cluster::start(&[]) else { return };
    let (mut here, address) = (cluster.connect(), cluster.front_end(&[]));
    let [mut there, mut gone, mut waiter] = [(); 3].map(|()| connect(&address));
    gone.send("BLPOP jobs 0");
    until("one client waits", || there.info("blocked_clients") == 1);
    waiter.send("BLPOP other jobs 0");
    until("two clients wait", || there.info("blocked_clients") == 2);
    drop(gone);
    until("one client is left", || there.info("blocked_clients") == 1);
    here.expect("RPUSH jobs a b\nLRANGE jobs 0 -1", "[b]");
    assert_eq!(waiter.read(), "[jobs a]");
    waiter.expect("BLPOP other 0.01", "nil");

    for (change, result) in [("SET y 1", "[OK]"), ("SET x 1", "nil"), ("SETNX x 2", "[OK]"), ("FLUSHALL", "nil")] {
        there.expect("WATCH x", "OK");
        here.call(change);
        there.expect("MULTI\nSET z 1\nEXEC", result);
    }

    there.expect("SUBSCRIBE __keyevent@0__:expired", "[subscribe");
    here.expect("CONFIG SET notify-keyspace-events Ex\nSET lease 1 PX 10", "OK");
    assert_eq!(there.read(), "[message __keyevent@0__:expired lease]");
    here.expect("GET lease", "nil");
}

#[test]
fn a_user_has_the_rights_of_its_key() {
    let Some(mut cluster) = Cluster::start(&[]) else { return };
    let (scratch, secret) = (Scratch::new(), cluster.up.directory.join("run/key"));
    let [reader, writer] = [("reader", &["--read"][..]), ("default", &[])].map(|(name, rights)| {
        let file = scratch.path(name);
        run(["key", "client", name, "--cluster", secret.to_str().unwrap(), "--out", &file].iter().chain(rights)).good();
        (format!("--user={name}={file}"), run(["redis", "password", &file]).good().to_owned())
    });
    let front_end = cluster.front_end(&[&reader.0, &writer.0]);
    let mut client = connect(&front_end);
    client.expect("GET a", "NOAUTH");
    client.expect(&format!("AUTH {}", reader.1), "WRONGPASS");
    client.expect(&format!("AUTH {}\nSETRANGE long 530000 x\nSET a 1", writer.1), "OK");
    client.expect(&format!("HELLO 3 AUTH reader {}\nGET a", reader.1), "1");
    client.expect("GET long", "\0");
    for write in ["SET a 2", r#"SORT none "STORE\x00" a"#] {
        client.expect(write, "ERR not executed: the key of this client permits only reads");
    }
    // The running front end follows a replaced file, with its rights and its password.
    let (file, new) = (scratch.path("reader"), scratch.path("new"));
    run(["key", "client", "promoted", "--cluster", secret.to_str().unwrap(), "--out", &new]).good();
    let password = run(["redis", "password", &new]).good().to_owned();
    std::fs::rename(new, file).unwrap();
    until("the new password counts", || client.call(&format!("AUTH reader {password}")) == "OK");
    // A key of another name needs another session, which ends the connections that wait for a reply.
    until("the new key counts", || connect(&front_end).call(&format!("AUTH reader {password}\nSET a 2")) == "OK");
    client.expect("SET a 3", "OK");
    client.expect(&format!("AUTH reader {}", reader.1), "WRONGPASS");
    cluster.up.cluster(&["revoke", "promoted"]).good();
    assert!(client.call("GET a").contains("is revoked"));
    client.expect("RESET\nGET a", "NOAUTH");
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
