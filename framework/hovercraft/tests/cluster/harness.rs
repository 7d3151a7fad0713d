//! A cluster whose nodes are threads of the test process.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft::Node;
use hovercraft::service::IntoStateMachine;
use hovercraft_config::keys::create_cluster;
use hovercraft_config::{ClientOptions, ClusterConfig, FanOut, LocalPorts, Threads};
use hovercraft_control::admin::{self, Operator, StatusError};
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use hovercraft_runtime::client::{CallError, CallErrorKind, Client, Executed, PipelinedClient};
use r2p2_udp::Clock;

use crate::ledger::Ledger;

/// Fails a test that would otherwise hang. No test comes close to it.
pub(crate) const GUARD: Duration = Duration::from_secs(120);

type Spawn<S> = dyn Fn(&ClusterConfig, NodeId) -> Node<S> + Send + Sync;

/// An in-process cluster, whose nodes stop on drop.
pub(crate) struct Cluster<S = Ledger> {
    pub(crate) config: ClusterConfig,
    pub(crate) nodes: Vec<Option<Node<S>>>,
    spawn: Box<Spawn<S>>,
    _directory: TempDir,
    clock: Clock,
}

impl Cluster {
    pub(crate) fn start(nodes: usize, adapt: impl FnOnce(&mut ClusterConfig)) -> Self {
        Self::with_service(nodes, adapt, Ledger::default)
    }

    pub(crate) fn start_unicast(nodes: usize) -> Self {
        Self::start(nodes, |config| config.fan_out = FanOut::Unicast)
    }

    pub(crate) fn start_multicast(
        nodes: usize,
        adapt: impl FnOnce(&mut ClusterConfig),
    ) -> Option<Self> {
        prerequisites::check("multicast", config(nodes).probe_multicast())?;
        Some(Self::start(nodes, adapt))
    }
}

impl<S> Cluster<S> {
    pub(crate) fn with_service<Kind>(
        nodes: usize,
        adapt: impl FnOnce(&mut ClusterConfig),
        service: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self
    where
        S: IntoStateMachine<Kind>,
    {
        let directory = TempDir::new();
        let mut config = config(nodes);
        config.threads = Threads::One;
        config.client.operation_timeout_ms = GUARD.as_millis() as u64;
        config.runtime_dir = Some(directory.0.clone());
        let key = directory.0.join("cluster.key");
        create_cluster(&key).unwrap();
        config.key_file = Some(key);
        adapt(&mut config);

        let service = Arc::new(service);
        let spawn: Box<Spawn<S>> = Box::new(move |config, id| {
            let service = Arc::clone(&service);
            Node::spawn(config, id, "ledger", move || service()).unwrap()
        });
        let nodes = config
            .nodes
            .iter()
            .map(|entry| Some(spawn(&config, entry.node())))
            .collect();
        hovercraft::init(&config, GUARD).unwrap();
        Self {
            nodes,
            config,
            spawn,
            _directory: directory,
            clock: Clock::new(),
        }
    }

    pub(crate) fn restart(&mut self, node: usize) {
        self.nodes[node] = Some((self.spawn)(&self.config, self.config.nodes[node].node()));
    }

    pub(crate) fn node(&self, node: usize) -> &Node<S> {
        self.nodes[node].as_ref().expect("the node is running")
    }

    pub(crate) fn options(&self) -> ClientOptions {
        self.config.client_options()
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(&self.options()).unwrap()
    }

    pub(crate) fn pipelined(&self) -> PipelinedClient {
        PipelinedClient::connect(&self.options()).unwrap()
    }

    pub(crate) fn status(&self, node: usize) -> StatusReport {
        let id = NodeId(self.config.nodes[node].id);
        loop {
            match admin::status(&self.options(), id) {
                // A status spans several packets. If one is lost, the retry gets a newer report,
                // and the client may mix packets from both.
                Err(StatusError::Unreadable { .. }) if self.config.faults.any() => self.guard(),
                status => return status.unwrap(),
            }
        }
    }

    /// Returns the status of each running node.
    pub(crate) fn statuses(&self) -> Vec<StatusReport> {
        (0..self.nodes.len())
            .filter(|node| self.nodes[*node].is_some())
            .map(|node| self.status(node))
            .collect()
    }

    /// Returns each voter's id and incarnation, or nothing during a membership change.
    pub(crate) fn voters(&self) -> Vec<(u16, u32)> {
        let mut operator = Operator::connect(&self.options()).unwrap();
        let membership = operator
            .members(Duration::from_secs(10))
            .unwrap()
            .membership;
        let voters = membership
            .incoming()
            .map(|id| (id.node().0, id.incarnation().0))
            .collect();
        if membership.is_joint() {
            Vec::new()
        } else {
            voters
        }
    }

    /// Returns the index of the running leader with the highest term.
    pub(crate) fn leader(&self) -> usize {
        let mut found = None;
        self.until(|| {
            let leaders = self
                .statuses()
                .into_iter()
                .filter(|status| status.role == "leader");
            found = leaders
                .max_by_key(|status| status.term)
                .map(|status| status.node);
            found.is_some()
        });
        found.unwrap() as usize - 1
    }

    /// Waits until all running nodes have applied the same entries, and checks that their states
    /// match.
    pub(crate) fn converge(&self) {
        self.until(|| {
            let statuses = self.statuses();
            let first = &statuses[0];
            let is_level = statuses
                .iter()
                .all(|status| status.applied == first.applied && status.last == first.applied);
            if is_level {
                assert!(
                    statuses
                        .iter()
                        .all(|status| status.state_hash == first.state_hash),
                    "states differ"
                );
                assert!(first.state_hash.is_some());
            }
            is_level
        });
    }

    pub(crate) fn stop(&mut self, node: usize) {
        let node = self.nodes[node].take().expect("the node is running");
        node.blocking_shutdown().unwrap();
        assert!(
            node.last_error().is_none(),
            "a restart has hidden a failure: {:?}",
            node.last_error()
        );
    }

    pub(crate) fn until(&self, mut condition: impl FnMut() -> bool) {
        while !condition() {
            self.guard();
        }
    }

    pub(crate) fn guard(&self) {
        assert!(
            self.clock.now().since(r2p2::Instant::ZERO) < GUARD,
            "the test makes no progress"
        );
    }
}

/// Returns the configuration of an in-memory cluster on free ports.
pub(crate) fn config(nodes: usize) -> ClusterConfig {
    let ports = LocalPorts::free(nodes).expect("this machine has free ports");
    ClusterConfig {
        durability: Some(hovercraft::config::Durability::Memory),
        ..ClusterConfig::local(nodes, &ports)
    }
}

pub(crate) fn counter(status: &StatusReport, name: &str) -> u64 {
    let found = status.counters.iter().find(|counter| counter.name == name);
    found
        .unwrap_or_else(|| panic!("the status has no counter {name}"))
        .value
}

#[track_caller]
pub(crate) fn number(reply: Result<Bytes, CallError>) -> u64 {
    std::str::from_utf8(&reply.unwrap())
        .unwrap()
        .parse()
        .unwrap()
}

#[track_caller]
pub(crate) fn failure<T: Debug>(result: Result<T, CallError>) -> (CallErrorKind, Executed) {
    let error = result.unwrap_err();
    (error.kind(), error.executed())
}

/// A directory that is removed on drop.
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = format!(
            "hovercraft-test-{}-{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).unwrap();
        Self(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
