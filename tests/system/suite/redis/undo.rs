//! Undoes a `FLUSHALL` with the commands of docs/operations/undo.md.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use system_tests::{Process, program};

use super::harness::{Client, connect, require_server};
use crate::archive::site::{Build, Incident, Site, entry, parse_writes};

#[test]
#[ignore = "second tier"]
fn a_flushall_is_undone_as_the_runbook_says() {
    let Some(()) = require_server() else { return };
    let mut site = Site::start(Build::Redis, 3);
    site.start_archiver();
    let (front_end, mut client) = start_front_end(&site);

    client.expect("SET greeting hello", "OK");
    let killed = site.kill_leader();
    client.expect("RPUSH queue a b", "2");
    site.kill_archiver();
    client.expect("SET session alive EX 100000", "OK");
    site.start_node(killed);
    site.start_archiver();
    site.nodes.cluster(&["wait"]).good();

    client.expect("FLUSHALL", "OK");
    client.expect("SET late write", "OK");
    site.flush();

    let since = site.writes("greeting")[0]["time"]
        .as_str()
        .unwrap()
        .to_owned();
    let mut incident = Incident {
        since,
        ..Incident::default()
    };
    let found = parse_writes(&site.follow(&incident.block("Redis", 0)));
    assert_eq!(found.len(), 1, "{found:?}");
    incident.bad_entry = entry(&found[0]);
    let fetched = site.follow(&incident.block("Redis", 1));
    assert!(fetched.contains("hello"), "{fetched}");
    client.expect("GET greeting", "nil");

    drop(front_end);
    let lost = site.roll_back(&incident);
    assert!(
        lost.iter()
            .any(|write| write["request"].to_string().contains("\"late\"")),
        "{lost:?}"
    );

    let (_front_end, mut client) = start_front_end(&site);
    client.expect("MGET greeting session late", "[hello alive nil]");
    client.expect("LRANGE queue 0 -1", "[a b]");
    assert!(client.call("TTL session").parse::<i64>().unwrap() > 0);
}

fn start_front_end(site: &Site) -> (Process, Client) {
    let mut command = Command::new(program());
    command
        .args(["redis", "--listen", "127.0.0.1:0", "--config"])
        .arg(site.nodes.path());
    let mut process = Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null())).unwrap();

    let ready = BufReader::new(process.take_stdout().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    (process, connect(ready.rsplit('/').next().unwrap()))
}
