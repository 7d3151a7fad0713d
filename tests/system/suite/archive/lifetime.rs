//! A cluster lives through a key rotation, an upgrade and the replacement of all its nodes.
//!
//! A writer, an outbox worker, an archiver and a metrics scraper run throughout. None of them is
//! restarted, and their configuration lists only the first three nodes.

#[path = "../../src/bin/jobs/shop.rs"]
mod shop;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft::feed::{Consumer, Cursor, Page, Start};
use hovercraft::{CallError, Client};
use hovercraft_config::ClusterConfig;
use r2p2::Address;
use serde_json::json;
use system_tests::{run, unicast_config, until};

use self::shop::{Change, Reply, Request};
use super::site::{Build, Site};
use crate::metrics::{another_user, free_tcp_ports};

type Shop = shop::Shop<1>;

#[test]
#[ignore = "second tier"]
fn clients_and_tools_outlive_a_rotation_an_upgrade_and_all_nodes() {
    let endpoints: [Address; 7] = free_tcp_ports();
    let archiver_metrics = endpoints[6];
    let mut config = unicast_config(6);
    config.client.operation_timeout_ms = 60_000;
    for (node, metrics) in config.nodes.iter_mut().zip(endpoints) {
        node.join = node.id > 3;
        node.metrics = Some(metrics);
    }
    let mut site = Site::with_config(Build::Jobs("shop"), config);
    let key = site.nodes.config.key_file.clone().unwrap();
    issue_credentials(&site);
    let first_token = fs::read_to_string(site.path("token")).unwrap();

    let first_nodes = site.path("first-nodes.toml");
    fs::write(&first_nodes, initial_config(&site, key.clone()).to_toml()).unwrap();
    site.start_archiver_with(&first_nodes, &["--metrics", &archiver_metrics.to_string()]);
    let writer = start_writer(connect(&site, "web"));
    let mailer = start_mailer(connect(&site, "mailer"));
    let scraper = start_scraper(endpoints, site.path("token"));
    let await_progress = || {
        writer.await_progress();
        mailer.await_progress();
        scraper.await_progress();
    };
    await_progress();

    // The recipe in docs/operations/keys.md#rotating-the-cluster-key.
    for step in ["add", "use", "drop"] {
        if step == "drop" {
            issue_credentials(&site);
            await_progress();
        }
        run(["key", "replace", step, "--cluster", key.to_str().unwrap()]).good();
        restart_nodes(&mut site);
        await_progress();
    }

    site.build = Build::Jobs("shop-2");
    restart_nodes(&mut site);
    until("version 2 is active", || {
        site.run(&["cluster", "upgrade", "--json"]).json()["active_version"] == 2
    });
    await_progress();

    for old in 1..=3 {
        site.start_node(old + 3);
        until("the new node is a voter", || {
            site.nodes.role(old + 3).as_deref() == Some("voter")
        });
        await_progress();
        site.nodes.remove(old);
        await_progress();
    }

    // Every order was delivered once, and the service still accepts the mailer's acknowledgements.
    let ordered = writer.finish();
    let mut operator = Client::<Shop>::connect(&site.nodes.config.client_options()).unwrap();
    let mut read = |after| read_page(&mut operator, after).unwrap();
    let mut end = Cursor::default();
    until("the outbox has been trimmed to the last order", || {
        if let Page::Trimmed { oldest } = read(Cursor::default()) {
            end = oldest;
        }
        end.number() >= ordered.len() as u64
    });
    assert_eq!(mailer.finish(), ordered);

    // Only the new nodes can supply the base for one more version.
    let bases = site.archiver_log().matches("base backup written").count();
    site.build = Build::Jobs("shop-3");
    restart_nodes(&mut site);
    site.await_archiver("base backup written", bases + 1);
    assert_eq!(BTreeSet::from_iter(scraper.finish()), endpoints.into());
    let stale_scrapes =
        [endpoints[5], archiver_metrics].map(|at| another_user::get(at, "metrics", &first_token));

    // The new key alone recovers the latest state.
    site.stop_archiver();
    assert!(!site.archiver_log().contains("gap in the archive"));
    site.replay("end", "recovered", &[]).good();
    assert_eq!(
        site.read("recovered", json!({ "Events": end })),
        json!({ "Page": { "Events": { "entries": [], "head": end } } })
    );

    prerequisites::require!(
        "root",
        prerequisites::holds(
            another_user::is_available(),
            "a process's own user needs no metrics token, and only root can change its user"
        )
    );
    assert_eq!(stale_scrapes.map(Result::unwrap), [401, 401]);
}

/// Writes or replaces the clients' key files and the metrics token.
fn issue_credentials(site: &Site) {
    let key = site.nodes.config.key_file.as_ref().unwrap();
    let script = r#"
        for name in web mailer; do
            "$BINARY" key client $name --cluster "$KEY" --out new.key
            mv new.key $name.key
        done
        "$BINARY" key metrics --cluster "$KEY" > new.token
        mv new.token token"#;
    site.bash(script, &[("KEY", key.to_str().unwrap())]).good();
}

fn initial_config(site: &Site, key_file: PathBuf) -> ClusterConfig {
    let mut config = site.nodes.config.clone();
    config.nodes.truncate(3);
    config.key_file = Some(key_file);
    config
}

fn connect(site: &Site, name: &str) -> Client<Shop> {
    let config = initial_config(site, site.path(&format!("{name}.key")));
    Client::connect(&config.client_options()).unwrap()
}

fn restart_nodes(site: &mut Site) {
    for id in 1..=6 {
        if site.nodes.is_running(id) {
            site.nodes.stop(id);
            site.start_node(id);
            site.nodes.cluster(&["wait"]).good();
        }
    }
}

fn read_page(client: &mut Client<Shop>, after: Cursor) -> Result<Page<Change>, CallError> {
    match client.call(&Request::Events(after))? {
        Reply::Page(page) => Ok(page),
        Reply::Done => panic!("the reply has no page"),
    }
}

/// Places new orders, and keeps retrying the very first one. Collects the items.
fn start_writer(mut client: Client<Shop>) -> Routine<String> {
    let mut count = 0;
    Routine::start(move || {
        count += 1;
        let new_item = count.to_string();
        for item in [&new_item, "1"] {
            let order = Request::Order { item: item.into() };
            client.call_idempotent(item, &order).unwrap();
        }
        vec![new_item]
    })
}

/// Drains the outbox. Collects the items.
fn start_mailer(client: Client<Shop>) -> Routine<String> {
    let mut consumer = Consumer::new(client, Start::Outbox, read_page).stop_at_head();
    Routine::start(move || {
        let Some(batch) = consumer.next().transpose().unwrap() else {
            return Vec::new();
        };
        consumer
            .client_mut()
            .call(&Request::Ack(batch.cursor))
            .unwrap();
        let events = batch.entries.into_iter().map(|entry| entry.event);
        events.map(|Change::Ordered { item }| item).collect()
    })
}

/// Scrapes the running processes, reading the token each time as Prometheus does. Collects the
/// endpoints that served their metrics.
fn start_scraper(endpoints: [Address; 7], token_file: PathBuf) -> Routine<Address> {
    Routine::start(move || {
        let serves_metrics = |endpoint: &Address| {
            let token = fs::read_to_string(&token_file).unwrap();
            let status = another_user::get(*endpoint, "metrics", &token).ok();
            assert_ne!(status, Some(401), "{endpoint} has refused the token");
            status == Some(200)
        };
        endpoints.into_iter().filter(serves_metrics).collect()
    })
}

/// A thread that repeats a step and collects its results, until it's finished or dropped.
struct Routine<T> {
    results: Arc<Mutex<Vec<T>>>,
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl<T: Send + 'static> Routine<T> {
    fn start(mut step: impl FnMut() -> Vec<T> + Send + 'static) -> Self {
        let results = Arc::new(Mutex::new(Vec::new()));
        let collected = Arc::clone(&results);
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let pause = Duration::from_millis(50);
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let new = step();
                collected.lock().unwrap().extend(new);
            }
        });
        Self {
            results,
            stop,
            thread,
        }
    }

    /// Waits until a step that starts after this call has had a result.
    #[track_caller]
    fn await_progress(&self) {
        let count = || self.results.lock().unwrap().len();
        for _ in 0..2 {
            let before = count();
            until("the thread makes progress", || {
                assert!(!self.thread.is_finished(), "the thread has failed");
                count() > before
            });
        }
    }

    fn finish(self) -> Vec<T> {
        drop(self.stop);
        self.thread.join().unwrap();
        std::mem::take(&mut self.results.lock().unwrap())
    }
}
