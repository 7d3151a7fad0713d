//! The `Node` handle: restarts after failures, its futures, and shutdown.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{self, Waker};
use std::thread;

use bytes::Bytes;
use hovercraft::config::{Durability, FanOut};
use hovercraft::node::{NodeErrorKind, Role};
use hovercraft::service::{BoxError, Reply, StateMachine, stop_node};
use hovercraft::{
    Class, Client, ClusterConfig, Context, Node, NodeError, NodeId, QueryContext, Service, Table,
};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_runtime::node::block_on;
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Runtime};

use crate::harness::{Cluster, GUARD, TempDir, config, counter, number};
use crate::ledger::Ledger;

#[test]
fn a_node_repairs_its_damaged_tables() {
    let mut cluster = Cluster::with_service(3, durable, Shelf::default);
    let mut client = Client::<Shelf>::connect(&cluster.options()).unwrap();
    assert_eq!(client.call(&Request::Fill).unwrap(), ROWS);
    let filled = cluster
        .statuses()
        .iter()
        .map(|status| status.applied)
        .max()
        .unwrap();
    cluster.until(|| cluster.status(2).applied >= filled);

    let checkpoints = || counter(&cluster.status(2), "node.checkpoints_saved");
    let before = checkpoints();
    let mut operator = Operator::connect(&cluster.options()).unwrap();
    operator
        .command_to(
            cluster.config.nodes[2].requests,
            &AdminCommand::Snapshot(0),
            GUARD,
        )
        .unwrap();
    cluster.until(|| checkpoints() > before);

    cluster.stop(2);
    damage_a_row(&cluster.config.node_dir(NodeId(3)).unwrap());
    cluster.restart(2);
    assert_eq!(client.call(&Request::Count).unwrap(), ROWS);
    cluster.until(|| cluster.node(2).restarts() > 0);
    assert_eq!(
        cluster.node(2).last_error().unwrap().kind(),
        NodeErrorKind::Damaged
    );
    cluster.until(|| cluster.node(2).is_ready());

    // A majority now needs the repaired node.
    cluster.stop(0);
    assert_eq!(client.call(&Request::Count).unwrap(), ROWS);
    assert_eq!(counter(&cluster.status(2), "node.states_diverged"), 0);
    cluster.until(|| {
        cluster
            .node(2)
            .blocking_read_stale(&Request::Len)
            .is_ok_and(|rows| rows == ROWS)
    });
}

#[test]
fn clones_role_changes_and_health_checks_outlive_restarts() {
    let fails = Arc::new(AtomicBool::new(false));
    // Holding this lock blocks a restart. Setting it to `true` makes the next start panic.
    let next_start = Arc::new(Mutex::new(false));
    let new = {
        let fails = Arc::clone(&fails);
        let next_start = Arc::clone(&next_start);
        move || {
            let panics = std::mem::take(&mut *next_start.lock().unwrap());
            assert!(!panics, "requested by the test");
            Fragile {
                count: 0,
                fails: Arc::clone(&fails),
            }
        }
    };
    let with_metrics = |config: &mut ClusterConfig| {
        durable(config);
        config.nodes[0].metrics = Some("127.0.0.1:0".parse().unwrap());
    };
    let cluster = Cluster::with_service(1, with_metrics, new);
    let node = cluster.node(0).clone();
    let mut roles = node.role_changes();
    assert!(roles.any(|role| role == Role::Leader));
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"count")), 1);

    let mut held = next_start.lock().unwrap();
    fails.store(true, Ordering::SeqCst);
    let call = thread::spawn(move || number(client.call(b"count")));
    assert_eq!(roles.next(), Some(Role::Follower));
    cluster.until(|| node.restarts() == 1);
    let error = node.last_error().unwrap();
    assert!(
        error.kind() == NodeErrorKind::Service && error.to_string().contains("a secret"),
        "{error}"
    );
    assert!(node.is_live() && !node.is_ready() && !node.is_leader());
    let reason = "it is restarting after a failure: service failure";
    assert_eq!(node.unready_reason().unwrap(), reason);
    assert!(get(&node, "/livez").starts_with("HTTP/1.1 200 "));
    let unready = get(&node, "/readyz");
    assert!(
        unready.starts_with("HTTP/1.1 503 ") && unready.ends_with(&format!("{reason}\n")),
        "{unready}"
    );

    *held = true;
    drop(held);
    assert_eq!(call.join().unwrap(), 2, "the write is executed once");
    assert!(roles.any(|role| role == Role::Leader));
    node.blocking_ready().unwrap();
    assert_eq!(node.last_error().unwrap().kind(), NodeErrorKind::Panicked);
    assert_eq!(counter(&cluster.status(0), "supervisor.restarts"), 2);

    node.blocking_shutdown().unwrap();
    assert_eq!(roles.next(), None);
}

#[test]
fn a_node_that_fails_at_every_start_can_be_stopped() {
    let fails = Arc::new(AtomicBool::new(false));
    let new = {
        let fails = Arc::clone(&fails);
        let has_started = AtomicBool::new(false);
        move || {
            assert!(
                !has_started.swap(true, Ordering::SeqCst),
                "requested by the test"
            );
            Fragile {
                count: 0,
                fails: Arc::clone(&fails),
            }
        }
    };
    let cluster = Cluster::with_service(1, durable, new);
    fails.store(true, Ordering::SeqCst);
    let mut client = cluster.pipelined();
    client.submit(b"count").unwrap();
    cluster.until(|| {
        client.wait(GUARD / 10_000).unwrap();
        cluster.node(0).restarts() >= 2
    });

    // This fails if the stop request happens to coincide with a failing start.
    _ = cluster.node(0).blocking_shutdown();
    assert!(!cluster.node(0).is_live());
    assert_eq!(
        cluster.node(0).last_error().unwrap().kind(),
        NodeErrorKind::Panicked
    );
}

#[test]
fn an_incompatible_build_stops_and_every_waiter_gets_the_error() {
    let mut cluster = Cluster::start(3, durable);
    assert_eq!(number(cluster.client().call(b"add a 1")), 1);
    cluster.converge();
    for node in 0..3 {
        cluster.stop(node);
    }
    fs::remove_dir_all(cluster.config.node_dir(NodeId(3)).unwrap()).unwrap();

    // The node can't know that it has the wrong service until its peers are running.
    let node = Node::spawn(&cluster.config, NodeId(3), "other", Ledger::default).unwrap();
    cluster.until(|| {
        node.unready_reason()
            .unwrap()
            .contains("waiting for its cluster to add it")
    });

    type Wait = fn(&Node<Ledger>) -> Result<(), NodeError>;
    let waits: [Wait; 4] = [
        Node::blocking_ready,
        Node::blocking_stopped,
        |node| runtime().block_on(node.ready()),
        |node| runtime().block_on(node.stopped()),
    ];
    let waiters = waits.map(|wait| {
        let node = node.clone();
        thread::spawn(move || wait(&node))
    });
    for node in 0..2 {
        cluster.restart(node);
    }

    for waiter in waiters {
        let error = waiter.join().unwrap().unwrap_err();
        assert!(
            error.kind() == NodeErrorKind::Incompatible && error.to_string().contains("ledger"),
            "{error}"
        );
    }
    assert_eq!(
        node.blocking_shutdown().unwrap_err().kind(),
        NodeErrorKind::Incompatible
    );
    assert!(node.restarts() == 0 && !node.is_live());
}

#[test]
fn a_future_can_move_between_executors() {
    let directory = TempDir::new();
    let config = uninitialized(&directory);
    let first = runtime();
    let node = first
        .block_on(async { Node::spawn(&config, NodeId(1), "ledger", Ledger::default) })
        .unwrap();
    let mut ready = pin!(node.ready());
    first.block_on(async {
        tokio::select! {
            biased;
            result = &mut ready => panic!("ready without a cluster: {result:?}"),
            () = async {} => {}
        }
    });
    drop(first);

    thread::scope(|scope| {
        scope.spawn(|| hovercraft::init(&config, GUARD).unwrap());
        block_on(ready).unwrap();
    });

    let second = Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();
    let clone = node.clone();
    let stopped = second.spawn(async move { clone.stopped().await });
    block_on(node.shutdown()).unwrap();
    second.block_on(stopped).unwrap().unwrap();
    assert_eq!(
        node.blocking_ready().unwrap_err().kind(),
        NodeErrorKind::Stopped
    );
}

#[test]
fn dropping_the_last_clone_stops_the_node() {
    let directory = TempDir::new();
    let config = uninitialized(&directory);
    let node = Node::spawn(&config, NodeId(1), "ledger", Ledger::default).unwrap();
    let mut roles = node.role_changes();
    let clone = node.clone();
    drop(node);
    hovercraft::init(&config, GUARD).unwrap();
    assert!(
        pin!(clone.stopped())
            .poll(&mut task::Context::from_waker(Waker::noop()))
            .is_pending()
    );

    drop(clone);
    UdpSocket::bind(config.nodes[0].requests).unwrap();
    assert_eq!(roles.next(), None);
}

/// The handle's traits don't depend on those of the service.
const _: fn() = || {
    fn is_handle<T: Clone + Send + Sync + std::fmt::Debug>() {}
    is_handle::<Node<std::rc::Rc<Ledger>>>();
    is_handle::<NodeError>();
};

fn durable(config: &mut ClusterConfig) {
    config.fan_out = FanOut::Unicast;
    config.durability = Some(Durability::Os);
    config.data_dir.clone_from(&config.runtime_dir);
}

fn uninitialized(directory: &TempDir) -> ClusterConfig {
    ClusterConfig {
        fan_out: FanOut::Unicast,
        runtime_dir: Some(directory.0.clone()),
        ..config(1)
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().build().unwrap()
}

/// Returns the HTTP response of the node's metrics server.
fn get<S>(node: &Node<S>, path: &str) -> String {
    let mut stream = TcpStream::connect(node.metrics_address().unwrap()).unwrap();
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes())
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Flips a byte in the middle of the largest table file, far from anything read at startup.
fn damage_a_row(node_dir: &Path) {
    let entries = |directory: PathBuf| {
        fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let tables = entries(node_dir.join("snapshots"))
        .filter(|path| path.extension().is_some_and(|end| end == "tables"));
    let largest = tables
        .flat_map(entries)
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap();
    let bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    fs::File::options()
        .write(true)
        .open(largest)
        .unwrap()
        .write_all_at(&[!bytes[middle]], middle as u64)
        .unwrap();
}

const ROWS: u64 = 500;

#[derive(Default, Serialize, Deserialize)]
struct Shelf {
    rows: Table<u64, String>,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Fill,
    /// A write, so that every node reads all rows.
    Count,
    Len,
}

impl Service for Shelf {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Len) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u64 {
        if matches!(request, Request::Fill) {
            for key in 0..ROWS {
                self.rows.put(&key, &format!("{key:01000}"));
            }
        }
        self.rows.iter().count() as u64
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        self.rows.len()
    }
}

/// A counter that stops its node on the first write after `fails` is set.
struct Fragile {
    count: u64,
    fails: Arc<AtomicBool>,
}

impl StateMachine for Fragile {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        if self.fails.swap(false, Ordering::SeqCst) {
            stop_node("a secret");
        }
        self.count += 1;
        reply.write(self.count.to_string().as_bytes());
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        self.count.to_be_bytes().to_vec()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.count = u64::from_be_bytes(snapshot.try_into()?);
        Ok(())
    }
}
