//! The web shop of apps/examples: three processes that each embed a node.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Json, Router, routing};
use hovercraft::config::Durability;
use hovercraft::{ClusterConfig, Position};
use r2p2::Address;
use serde_json::{Value, json};
use system_tests::nodes::Nodes;
use system_tests::{Finished, HANG, finish, program, root, unicast_config, until};

use crate::metrics::try_metrics;

const IDS: [u16; 3] = [1, 2, 3];
const TEA: u64 = 1_000_000;
const POSITION: &str = "shop-position";

#[test]
fn no_webhook_is_lost_when_each_process_is_killed() {
    let receiver = Receiver::start();
    let mut shop = Shop::start(&receiver.url);
    let web = shop.web.clone();
    shop.restock("tea", TEA);
    let load = Load::start(&web);

    for id in IDS {
        // Make the worker hold undelivered events. In one of the rounds, the victim is running it.
        receiver.start_refusing();
        shop.kill(id);
        receiver.accept();
        load.wait_for_more_orders();

        shop.serve(id);
        web.wait_until_ready(id);
        load.wait_for_more_orders();
    }
    let orders = load.finish();

    let count = orders.len() as u64;
    for id in IDS {
        until("the replica has all orders and an empty outbox", || {
            shop.metric(id, "shop_orders_total") == Some(count)
                && shop.metric(id, "shop_webhooks_pending") == Some(0)
        });
    }
    assert_eq!(receiver.orders(), orders);
    let stock = web.get(1, "/items/tea", &Position::default().to_string());
    assert_eq!(
        stock.body,
        json!({ "stock": TEA - count }),
        "each order takes exactly one item"
    );

    for id in IDS {
        shop.nodes.stop(id);
    }
}

#[test]
fn a_retry_holds_one_item_and_a_hold_expires() {
    let receiver = Receiver::start();
    let mut shop = Shop::start(&receiver.url);
    let web = shop.web.clone();
    shop.restock("pot", 2);

    let first = web.post(1, "/items/pot/holds", "first");
    let retry = web.post(2, "/items/pot/holds", "first");
    assert_eq!(first.status, 200);
    assert_eq!(retry.body, first.body);
    assert_eq!(
        web.get(3, "/items/pot", &retry.position).body,
        json!({ "stock": 1 })
    );
    assert_eq!(
        web.post(3, "/items/tea/holds", "first").status,
        400,
        "the key belongs to another request"
    );

    shop.nodes.stop(1);
    shop.configure("hold_seconds", 1.into());
    shop.serve(1);
    web.wait_until_ready(1);

    let brief = web.post(1, "/items/pot/holds", "brief");
    assert_eq!(brief.status, 200);
    until("the hold has expired", || {
        web.get(2, "/items/pot", &brief.position).body == json!({ "stock": 1 })
    });
    assert_eq!(
        web.post(3, &format!("/holds/{}/order", brief.body["hold"]), "late")
            .status,
        404
    );

    // The outbox is ordered, so a webhook for the refused order would have arrived first.
    let id = first.body["hold"].as_u64().unwrap();
    assert_eq!(
        web.post(3, &format!("/holds/{id}/order"), "in time").status,
        200
    );
    until("a webhook has arrived", || !receiver.orders().is_empty());
    assert_eq!(receiver.orders(), BTreeSet::from([id]));
}

#[test]
fn nodes_recover_when_idle_connections_have_used_up_all_file_descriptors() {
    const OPEN_FILES: usize = 128;

    let receiver = Receiver::start();
    let mut shop = Shop::start(&receiver.url);
    let web = shop.web.clone();
    for id in IDS {
        shop.nodes.stop(id);
        shop.serve_with_limit(id, OPEN_FILES);
        web.wait_until_ready(id);
    }
    shop.restock("tea", 1);

    let addresses = IDS.iter().flat_map(|id| [web.address(*id); OPEN_FILES]);
    let idle: Vec<_> = addresses
        .map(|address| TcpStream::connect(address).unwrap())
        .collect();
    until("a node has failed to save a checkpoint", || {
        shop.run(&[
            "cluster",
            "snapshot",
            "--config",
            "shop.toml",
            "--timeout",
            "1",
        ]);
        IDS.iter()
            .any(|id| shop.nodes.log(*id).contains("out of file descriptors"))
    });

    drop(idle);
    for id in IDS {
        web.wait_until_ready(id);
    }
    order_tea(&web, 1, 0);
}

/// The processes of the shop. They run in the directory that has their configuration and keys.
struct Shop {
    nodes: Nodes,
    web: Web,
    settings: toml::Table,
}

impl Shop {
    /// Follows the instructions in the example, but with free ports.
    fn start(webhook: &str) -> Self {
        let listeners = [(); 6].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let ports = listeners.map(|listener| listener.local_addr().unwrap().port());
        let (web_ports, metrics_ports) = ports.split_at(3);
        let mut config = ClusterConfig {
            durability: Some(Durability::Sync),
            ..unicast_config(3)
        };
        for (entry, port) in config.nodes.iter_mut().zip(metrics_ports) {
            entry.metrics = Some(Address::v4(Ipv4Addr::LOCALHOST, *port));
        }

        let example = fs::read_to_string(root().join("apps/examples/shop.toml")).unwrap();
        ClusterConfig::parse(&example).expect("the example's configuration is valid");
        let nodes = Nodes::new(config).without_init();
        let cluster: toml::Table = nodes.config.to_toml().parse().unwrap();
        let mut shop = Self {
            nodes,
            web: Web::new(web_ports),
            settings: example.parse().unwrap(),
        };
        shop.configure("webhook", webhook.into());
        shop.configure("hovercraft", cluster.into());

        let cluster_key = shop
            .nodes
            .config
            .key_file
            .as_deref()
            .and_then(Path::to_str)
            .unwrap();
        shop.run(&["key", "client", "web", "--cluster", cluster_key])
            .good();
        for id in IDS {
            shop.serve(id);
        }
        shop.run(&[
            "cluster",
            "init",
            "--config",
            "shop.toml",
            "--timeout",
            "30",
        ])
        .good();
        for id in IDS {
            shop.web.wait_until_ready(id);
        }
        shop
    }

    /// Sets a top-level configuration key for processes started later.
    fn configure(&mut self, key: &str, value: toml::Value) {
        self.settings.insert(key.to_owned(), value);
        fs::write(
            self.nodes.directory().join("shop.toml"),
            self.settings.to_string(),
        )
        .unwrap();
    }

    fn binary() -> PathBuf {
        program().with_file_name("shop-under-test")
    }

    fn command(&self, binary: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(binary);
        command
            .current_dir(self.nodes.directory())
            .env("NO_PROXY", "127.0.0.1")
            .env("no_proxy", "127.0.0.1");
        command
    }

    fn run(&self, args: &[&str]) -> Finished {
        let mut command = self.command(Self::binary());
        command.args(args);
        finish(command, b"")
    }

    fn serve(&mut self, id: u16) {
        self.launch(id, self.command(Self::binary()));
    }

    /// Like `serve`, with a hard limit on open files.
    fn serve_with_limit(&mut self, id: u16, open_files: usize) {
        let mut shell = self.command("sh");
        shell
            .args(["-c", &format!("ulimit -n {open_files}; exec \"$0\" \"$@\"")])
            .arg(Self::binary());
        self.launch(id, shell);
    }

    fn launch(&mut self, id: u16, mut command: Command) {
        command.args([
            "serve",
            "--id",
            &id.to_string(),
            "--listen",
            self.web.address(id),
        ]);
        self.nodes.launch(id, &mut command);
    }

    fn kill(&mut self, id: u16) {
        self.nodes.signal(id, libc::SIGKILL);
        self.nodes.wait_for_exit(id);
    }

    fn restock(&self, item: &str, count: u64) {
        let request = json!({ "Restock": { "item": item, "count": count } }).to_string();
        let reply = self
            .run(&["call", "--config", "shop.toml", &request])
            .json();
        assert_eq!(reply, json!({ "Restock": { "Ok": count } }));
    }

    fn metric(&self, id: u16, name: &str) -> Option<u64> {
        let address = self.nodes.config.nodes[usize::from(id) - 1].metrics?;
        let text = try_metrics(address).ok()?;
        let line = text.lines().find(|line| line.starts_with(name))?;
        line.rsplit(' ').next()?.parse().ok()
    }
}

/// A customer's view of the shop.
#[derive(Clone)]
struct Web {
    http: ureq::Agent,
    addresses: Vec<String>,
}

struct Answer {
    status: u16,
    /// `Null` if the body is not JSON.
    body: Value,
    position: String,
}

type HttpResult = Result<ureq::http::Response<ureq::Body>, ureq::Error>;

impl Web {
    fn new(ports: &[u16]) -> Self {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .timeout_global(Some(HANG));
        let addresses = ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect();
        Self {
            http: config.build().new_agent(),
            addresses,
        }
    }

    fn address(&self, id: u16) -> &str {
        &self.addresses[usize::from(id) - 1]
    }

    fn wait_until_ready(&self, id: u16) {
        let url = format!("http://{}/ready", self.address(id));
        until("the process is ready", || {
            self.http
                .get(&url)
                .call()
                .is_ok_and(|response| response.status() == 200)
        });
    }

    fn get(&self, first: u16, path: &str, position: &str) -> Answer {
        self.retry(first, path, |url| {
            self.http.get(url).header(POSITION, position).call()
        })
    }

    fn post(&self, first: u16, path: &str, key: &str) -> Answer {
        self.retry(first, path, |url| {
            self.http
                .post(url)
                .header("idempotency-key", key)
                .send_empty()
        })
    }

    /// Tries each process in turn, like a load balancer, until one gives a final answer.
    fn retry(&self, first: u16, path: &str, send: impl Fn(&str) -> HttpResult) -> Answer {
        let mut id = first;
        let mut answer = None;
        until("a process answers", || {
            let response = send(&format!("http://{}{path}", self.address(id)));
            answer = Answer::read(response).filter(|answer| !matches!(answer.status, 503 | 504));
            id = next_process(id);
            answer.is_some()
        });
        answer.unwrap()
    }
}

impl Answer {
    fn read(response: HttpResult) -> Option<Self> {
        let mut response = response.ok()?;
        let body = response.body_mut().read_to_string().ok()?;
        let position = response
            .headers()
            .get(POSITION)
            .map_or("", |value| value.to_str().unwrap());
        Some(Self {
            status: response.status().as_u16(),
            body: serde_json::from_str(&body).unwrap_or_default(),
            position: position.to_owned(),
        })
    }
}

fn next_process(id: u16) -> u16 {
    id % 3 + 1
}

/// One customer per process, each ordering tea in a loop and checking that it sees its own order.
struct Load {
    progress: Arc<LoadState>,
    customers: Vec<JoinHandle<Vec<u64>>>,
}

#[derive(Default)]
struct LoadState {
    orders: AtomicU64,
    is_stopping: AtomicBool,
}

impl Load {
    fn start(web: &Web) -> Self {
        let progress = Arc::new(LoadState::default());
        let customers = IDS.map(|home| {
            let web = web.clone();
            let progress = Arc::clone(&progress);
            thread::spawn(move || {
                let mut orders = Vec::new();
                while !progress.is_stopping.load(Ordering::Relaxed) {
                    orders.push(order_tea(&web, home, orders.len()));
                    progress.orders.fetch_add(1, Ordering::Relaxed);
                }
                orders
            })
        });
        Self {
            progress,
            customers: customers.into(),
        }
    }

    fn wait_for_more_orders(&self) {
        let target = self.progress.orders.load(Ordering::Relaxed) + 20;
        until("more orders are acknowledged", || {
            assert!(
                !self.customers.iter().any(JoinHandle::is_finished),
                "a customer has failed"
            );
            self.progress.orders.load(Ordering::Relaxed) >= target
        });
    }

    /// Returns the ids of all acknowledged orders.
    fn finish(mut self) -> BTreeSet<u64> {
        self.progress.is_stopping.store(true, Ordering::Relaxed);
        self.customers
            .drain(..)
            .flat_map(|customer| customer.join().expect("the customer has not failed"))
            .collect()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.progress.is_stopping.store(true, Ordering::Relaxed);
    }
}

fn order_tea(web: &Web, home: u16, number: usize) -> u64 {
    let held = web.post(home, "/items/tea/holds", &format!("hold-{home}-{number}"));
    assert_eq!(held.status, 200);
    let id = held.body["hold"].as_u64().unwrap();

    let ordered = web.post(home, &format!("/holds/{id}/order"), &format!("order-{id}"));
    assert_eq!(ordered.status, 200);

    let seen = web.get(
        next_process(home),
        &format!("/orders/{id}"),
        &ordered.position,
    );
    assert_eq!(
        seen.body,
        json!({ "order": { "id": id, "item": "tea" } }),
        "status {}",
        seen.status
    );
    id
}

/// The server that receives webhooks. It stops on drop.
struct Receiver {
    url: String,
    inbox: Arc<Mutex<Inbox>>,
    _runtime: tokio::runtime::Runtime,
}

#[derive(Default)]
struct Inbox {
    orders: BTreeSet<u64>,
    /// `Some(count)` while webhooks are being refused.
    refused: Option<u32>,
}

impl Receiver {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let url = format!("http://{}/orders", listener.local_addr().unwrap());

        let inbox = Arc::new(Mutex::new(Inbox::default()));
        let router = Router::new()
            .route("/orders", routing::post(receive))
            .with_state(Arc::clone(&inbox));
        runtime.spawn(async move { axum::serve(listener, router).await });
        Self {
            url,
            inbox,
            _runtime: runtime,
        }
    }

    /// Starts refusing webhooks, and waits until the worker has one to retry.
    fn start_refusing(&self) {
        self.inbox.lock().unwrap().refused = Some(0);
        until("a webhook was refused", || {
            self.inbox.lock().unwrap().refused != Some(0)
        });
    }

    fn accept(&self) {
        self.inbox.lock().unwrap().refused = None;
    }

    fn orders(&self) -> BTreeSet<u64> {
        self.inbox.lock().unwrap().orders.clone()
    }
}

async fn receive(State(inbox): State<Arc<Mutex<Inbox>>>, Json(order): Json<Value>) -> StatusCode {
    let mut inbox = inbox.lock().unwrap();
    if let Some(refused) = &mut inbox.refused {
        *refused += 1;
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    inbox.orders.insert(order["id"].as_u64().unwrap());
    StatusCode::OK
}
