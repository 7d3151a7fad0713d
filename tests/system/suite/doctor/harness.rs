//! A lightly loaded three-node cluster, with assertions on its alerts and findings.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, thread};

use hovercraft::service::{Bytes, Reply, StateMachine};
use hovercraft::{Class, Context, QueryContext};
use hovercraft_config::{ClusterConfig, Durability, Threads};
use hovercraft_core::service::BoxError;
use hovercraft_kv::Request;
use hovercraft_runtime::client::PipelinedClient;
use serde_json::Value;
use system_tests::nodes::Nodes;
use system_tests::{fresh_directory, local_config, run, until};

use super::prometheus::{firing, scrape};
use crate::metrics::{free_tcp_ports, has_promtool};

type SharedFault = Arc<Mutex<Option<Fault>>>;

pub(super) struct MonitoredCluster {
    /// Sets the number of operations in flight. Dropping it stops the load.
    load: Sender<usize>,
    /// The nodes that run in this process.
    threads: Vec<(hovercraft::Node<FaultyService>, SharedFault)>,
    /// Alerts are only checked if promtool is installed.
    checks_alerts: bool,
    pub(super) nodes: Nodes,
}

impl MonitoredCluster {
    /// Starts a healthy cluster of durable processes.
    pub(super) fn of_processes() -> Self {
        let mut cluster = Self::new(Durability::Sync);
        cluster.nodes.start_each(1..=3);
        cluster.wait_until_healthy();
        cluster
    }

    /// Starts a healthy in-process cluster whose service supports fault injection.
    pub(super) fn of_threads() -> Self {
        let mut cluster = Self::new(Durability::Memory);
        for entry in &cluster.nodes.config.nodes {
            let fault = Arc::default();
            let shared = Arc::clone(&fault);
            let new = move || FaultyService {
                count: 0,
                fault: Arc::clone(&shared),
            };
            let node = hovercraft::Node::spawn(&cluster.nodes.config, entry.node(), "faulty", new)
                .unwrap();
            cluster.threads.push((node, fault));
        }
        cluster.nodes.init(&[]).good();
        cluster.wait_until_healthy();
        cluster
    }

    fn new(durability: Durability) -> Self {
        let mut config = local_config(3);
        config.durability = Some(durability);
        config.threads = Threads::Two;
        config.spin_us = 0;
        // The real disk may be slow or full, and the machine busy.
        config.data_dir =
            Some(PathBuf::from("/dev/shm").join(fresh_directory().file_name().unwrap()));
        config.timing.tick_ms = 20;
        config.telemetry.slow_operation_ms = 500;
        for (entry, address) in config.nodes.iter_mut().zip(free_tcp_ports::<3>()) {
            entry.metrics = Some(address);
        }
        let nodes = Nodes::new(config);

        let mut client: PipelinedClient =
            PipelinedClient::connect(&nodes.config.client_options()).unwrap();
        let (load, changes) = mpsc::channel();
        let mut in_flight = 2;
        let request = Request::Incr {
            key: "pulse".into(),
            delta: 1,
        }
        .encode();
        thread::spawn(move || {
            loop {
                match changes.recv_timeout(Duration::from_millis(10)) {
                    Err(RecvTimeoutError::Disconnected) => return,
                    changed => in_flight = changed.unwrap_or(in_flight),
                }
                while client.outstanding() < in_flight && client.submit(&request).is_ok() {}
                client.poll().expect("the socket works");
            }
        });

        Self {
            load,
            threads: Vec::new(),
            checks_alerts: has_promtool(),
            nodes,
        }
    }

    pub(super) fn keep_in_flight(&self, operations: usize) {
        self.load.send(operations).expect("the load runs");
    }

    pub(super) fn inject(&self, ids: &[usize], fault: Fault) {
        for id in ids {
            *self.threads[id - 1].1.lock().unwrap() = Some(fault);
        }
    }

    /// Blocks the service on all nodes until the result is dropped.
    pub(super) fn hang(&self) -> Vec<MutexGuard<'_, Option<Fault>>> {
        self.threads
            .iter()
            .map(|(_, fault)| fault.lock().unwrap())
            .collect()
    }

    /// Restarts n3 under a wrapper command, with a modified configuration.
    pub(super) fn restart_n3(
        &mut self,
        wrapper: &[OsString],
        change: impl FnOnce(&mut ClusterConfig),
    ) {
        let mut config = self.nodes.config.clone();
        let path = self.nodes.directory().join("n3.toml");
        change(&mut config);
        fs::write(&path, config.to_toml()).unwrap();
        self.nodes.stop(3);
        self.nodes.start_by(3, wrapper, &path);
    }

    pub(super) fn wait_until_healthy(&self) {
        self.nodes.cluster(&["wait", "--timeout", "60"]).good();
        self.diagnose_until(
            "the cluster is healthy",
            "all nodes keep up",
            BTreeSet::is_empty,
        );
    }

    /// Waits for the finding `cause`. `detail` must appear in the output of `doctor`.
    pub(super) fn expect_finding(&self, cause: &str, detail: &str, consequences: &[&str]) {
        self.diagnose_until(cause, detail, |found| {
            found.contains(cause)
                && found
                    .iter()
                    .all(|name| name == cause || consequences.contains(&name.as_str()))
        });
    }

    /// Polls `doctor` until both its findings and the alerts are as expected.
    fn diagnose_until(
        &self,
        what: &str,
        detail: &str,
        are_right: impl Fn(&BTreeSet<String>) -> bool,
    ) {
        let path = self.nodes.path();
        until(what, || {
            let before = scrape(&self.nodes.config);
            let doctor = run([
                "doctor",
                "--json",
                "--watch",
                "0.5",
                "--config",
                path.to_str().unwrap(),
            ]);
            let after = scrape(&self.nodes.config);
            let report = &serde_json::from_str::<Value>(&doctor.stdout)
                .expect("`doctor` prints JSON")["cluster"];
            eprintln!("doctor: {report}");

            let problems = report.as_array().unwrap().iter().filter(|finding| {
                matches!(finding["severity"].as_str(), Some("critical" | "warning"))
            });
            let mut causes: BTreeSet<_> = problems
                .map(|finding| finding["check"].as_str().unwrap().to_owned())
                .collect();
            assert!(causes.is_empty() || doctor.code == Some(1), "{doctor:?}");

            // Overload is only advice for `doctor`, but it does have an alert.
            let overload = report
                .as_array()
                .unwrap()
                .iter()
                .find(|finding| finding["check"] == "Overloaded");
            assert!(
                overload.is_none_or(|finding| finding["severity"] == "advice"),
                "{report}"
            );
            causes.extend(overload.map(|_| "Overloaded".to_owned()));

            are_right(&causes)
                && report.to_string().contains(detail)
                && (!self.checks_alerts
                    || are_right(&firing(&before, &after, self.nodes.directory())))
        });
    }
}

impl Drop for MonitoredCluster {
    fn drop(&mut self) {
        self.nodes.kill_all();
        if let Some(directory) = &self.nodes.config.data_dir {
            _ = fs::remove_dir_all(directory);
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    Slow,
    Miscounts,
    Panics,
}

/// Counts requests.
struct FaultyService {
    count: u64,
    fault: Arc<Mutex<Option<Fault>>>,
}

impl StateMachine for FaultyService {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "simulates a slow service without taking CPU time from other tests"
    )]
    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {
        self.count += 1;
        let fault = *self.fault.lock().unwrap();
        match fault {
            None => {}
            Some(Fault::Slow) => thread::sleep(Duration::from_millis(1)),
            Some(Fault::Miscounts) => self.count += 1,
            Some(Fault::Panics) => panic!("this panic is part of the test"),
        }
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn state_hash(&self) -> Option<u64> {
        Some(self.count)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.count.to_be_bytes().into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.count = u64::from_be_bytes(snapshot.try_into().map_err(|_| "not a count")?);
        Ok(())
    }
}
