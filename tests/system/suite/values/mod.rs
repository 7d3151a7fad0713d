//! Values of many shapes come back unchanged, whichever way they take in and out of a cluster.

mod generate;
mod openapi;
#[path = "../../src/bin/jobs/values.rs"]
mod service;

use std::process::Command;

use hovercraft::client::{CallErrorKind, ClientOptions};
use hovercraft::service::NESTING_MAX;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use system_tests::{HANG, finish};

use self::service::{Lossy, Sample, ValuesClient, is_left_out};
use crate::archive::site::{Build, Site};
use crate::http::server::Server;

const SEED: u64 = 1;
const RANDOM_BATCHES: usize = 3;
/// How many values of each shape a batch has.
const ROUNDS: usize = 20;

/// A cluster that stores batches of samples, each under a new id.
struct Cluster {
    site: Site,
    client: ValuesClient,
    last_id: u32,
}

impl Cluster {
    fn start() -> Self {
        let site = Site::start(Build::Jobs("values"), 1);
        Self {
            client: connect(&site),
            site,
            last_id: 0,
        }
    }

    fn new_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_jobs"));
        command.env("JOBS_PROGRAM", "values");
        command.current_dir(self.site.path("")).args(arguments);
        command.arg("--config").arg(self.site.nodes.path());
        command
    }

    #[track_caller]
    fn run(&self, arguments: &[&str], input: &str) -> String {
        let finished = finish(self.command(arguments), input.as_bytes());
        finished.good().to_owned()
    }

    #[track_caller]
    fn call(&self, arguments: &[&str], input: &str) -> String {
        self.run(&[&["call", "--timeout=60"], arguments].concat(), input)
    }

    /// Checks the table and the plain field. The `Debug` forms are compared, because in them NaN
    /// equals itself and 0.0 differs from -0.0.
    #[track_caller]
    fn assert_stored(&mut self, id: u32, sent: &[Sample]) {
        for stored in [self.client.row(id), self.client.field(id)] {
            let stored = stored.unwrap();
            assert_eq!(stored.len(), sent.len());
            for (stored, sent) in stored.iter().zip(sent) {
                assert_eq!(format!("{stored:?}"), format!("{sent:?}"));
            }
        }
    }
}

fn connect(site: &Site) -> ValuesClient {
    let options = ClientOptions {
        timeout: HANG,
        ..site.nodes.config.client_options()
    };
    ValuesClient::connect(&options).unwrap()
}

#[track_caller]
fn post(server: &Server, method: &str, body: &str) -> String {
    let (status, reply) = server.send(&format!("POST /call/{method} HTTP/1.1"), body);
    assert_eq!(status, 200, "{reply}");
    reply
}

/// Each way in either carries the value, or refuses it and names its part.
fn send_lossy(cluster: &mut Cluster, server: &Server, port: u16) {
    let named = json!({"Named": {"port": port, "weight": 1}});
    for (lossy, json, name) in [
        (
            Lossy::Named { port, weight: 1 },
            named,
            "`Lossy::Named::port`",
        ),
        (
            Lossy::Unnamed(port, 1),
            json!({"Unnamed": [port, 1]}),
            "`Lossy::Unnamed`",
        ),
    ] {
        let typed = cluster.client.echo(lossy.clone());
        let call = finish(cluster.command(&["call", "echo", &json.to_string()]), b"");
        let body = json!({"lossy": json}).to_string();
        let (status, reply) = server.send("POST /call/echo HTTP/1.1", &body);

        if is_left_out(&port) {
            let error = typed.unwrap_err();
            assert_eq!((error.kind(), status), (CallErrorKind::InvalidRequest, 400));
            for why in [error.reason(), call.bad(2), &reply] {
                assert!(why.contains(name), "{why}");
            }
        } else {
            assert_eq!(typed.unwrap(), lossy);
            assert_eq!(call.json(), json);
            assert_eq!(serde_json::from_str::<Value>(&reply).unwrap(), json);
        }
    }
}

#[test]
fn a_value_comes_back_unchanged_through_every_door() {
    let rng = &mut SmallRng::seed_from_u64(SEED);
    let mut batches = vec![Vec::new(); RANDOM_BATCHES];
    for batch in &mut batches {
        batch.extend((0..ROUNDS).flat_map(|_| generate::one_of_each(rng)));
    }
    // The request, the list and the sample are levels too.
    batches.push(vec![Sample::Nested(generate::tree(NESTING_MAX - 3))]);

    let mut cluster = Cluster::start();
    cluster.site.start_archiver();
    let server = Server::run(cluster.command(&["http", "--listen=127.0.0.1:0", "--timeout=60"]));
    let (_, api) = server.send("GET /openapi.json HTTP/1.1", "");
    let api: Value = serde_json::from_str(&api).unwrap();

    let port = rng.random_range(1000..u16::MAX);
    for port in [port, port + 1] {
        send_lossy(&mut cluster, &server, port);
    }

    // Every way out must give the same JSON, and every way in must turn that into the same value.
    let mut stored = Vec::new();
    for (number, batch) in batches.iter().enumerate() {
        let id = cluster.new_id();
        cluster.client.put(id, batch.clone()).unwrap();
        cluster.assert_stored(id, batch);

        let json = post(&server, "row", &format!(r#"{{"id": {id}}}"#));
        assert_eq!(cluster.call(&["field", &id.to_string()], ""), json);
        let announce = format!(r#"{{"Announce": {{"id": {id}}}}}"#);
        let (_, mut stream) = server.begin("POST /events HTTP/1.1", &announce);
        assert_eq!(stream.next_text().0, "reply");
        assert_eq!(stream.next_text().2, json);

        // The last batch is too deep for `serde_json`.
        if number < RANDOM_BATCHES {
            openapi::assert_describes(&api, "row", &serde_json::from_str(&json).unwrap());
        }

        let copies = [(); 3].map(|()| cluster.new_id());
        let arguments = |id: u32| format!(r#"{{"id":{id},"samples":{json}}}"#);
        post(&server, "put", &arguments(copies[0]));
        cluster.call(
            &["put", &format!("samples={json}"), &copies[1].to_string()],
            "",
        );
        let file = format!("\u{feff}{{\"Put\": {}}}\r\n", arguments(copies[2]));
        cluster.call(&["-"], &file);
        for copy in copies {
            cluster.assert_stored(copy, batch);
        }

        stored.push((id, batch, json));
    }

    cluster.site.stop_archiver();
    let log = cluster.run(&["cluster", "log", "archive", "--until=end"], "");
    for (id, batch, _) in &stored {
        let start = format!(r#""request":{{"Put":{{"id":{id},"#);
        let line = log.lines().find_map(|line| line.split_once(&start));
        let (rest, _) = line.unwrap().1.rsplit_once(r#","reply":"#).unwrap();
        let copy = cluster.new_id();
        cluster.call(&["-"], &format!(r#"{{"Put":{{"id":{copy},{rest}"#));
        cluster.assert_stored(copy, batch);
    }

    cluster.run(&["cluster", "backup", "backup"], "");
    for (id, _, json) in &stored {
        for method in ["row", "field"] {
            let arguments = [method, &id.to_string(), "--backup=backup"];
            assert_eq!(cluster.call(&arguments, ""), *json);
        }
    }

    // The backup is a copy of the node's latest snapshot, so the node restarts from that.
    cluster.site.nodes.stop(1);
    cluster.site.start_node(1);
    cluster.client = connect(&cluster.site);
    for (id, batch, _) in stored {
        cluster.assert_stored(id, batch);
    }
    let log = cluster.site.nodes.log(1);
    let loaded = log.lines().rfind(|it| it.contains("loaded the stored log"));
    assert!(!loaded.unwrap().ends_with("snapshot=0"), "{log}");
}
