//! A cluster that ages under one workload.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use hovercraft_bench::cgroups::{Cgroup, Controller};
use hovercraft_bench::system::GroupArgs;
use hovercraft_commands::cluster_files::ClusterFiles;
use hovercraft_commands::local::LocalCluster;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::{Events, NodeCommand, Process};
use hovercraft_config::ClientOptions;
use hovercraft_core::NodeId;
use hovercraft_measure::machine::disk_usage;
use hovercraft_platform::{child, process};

use super::chore::Chore;
use super::load::Load;
use super::report::{History, Sample};
use super::workload::{Shape, Workload};

/// Longer than any recovery of the cluster.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Subject {
    // Drop order matters: a cgroup can only be removed after its process has exited.
    load: Load,
    backup: Option<Process>,
    cluster: LocalCluster,
    cgroups: BTreeMap<u16, Cgroup>,
    config_file: PathBuf,
    /// Each node's CPU time at the last sample.
    cpu_times: BTreeMap<u16, Duration>,
    /// Peak anonymous memory of any node since the last sample, in bytes.
    memory_peak: u64,
    history: History,
}

impl Subject {
    /// Starts a cluster and its load, limiting each node to `limit` bytes of memory. Returns `None`
    /// if interrupted.
    pub(super) fn start(
        workload: Workload,
        shape: Shape,
        group: GroupArgs,
        limit: Option<(&Controller, u64)>,
        events: &Events,
    ) -> Result<Option<Self>, Failure> {
        let files = ClusterFiles::temporary()?;
        let config_file = files.config();
        let (mut config, ports) = group.config(None, &files)?;
        // Spinning would count as CPU time, and the clusters share the machine.
        config.spin_us = 0;

        let mut cgroups = BTreeMap::new();
        let mut cluster = LocalCluster::start(
            config,
            Some(ports),
            files,
            NodeCommand::ThisBinary(workload.service()),
        )?;
        if let Some((controller, bytes)) = limit {
            for (id, node) in &cluster.nodes {
                cgroups.insert(*id, controller.limit_memory(node.pid(), Some(bytes))?);
            }
        }
        if cluster.wait_ready(events)?.is_none() {
            return Ok(None);
        }

        let load = Load::start(
            workload,
            shape,
            ClientOptions {
                timeout: CALL_TIMEOUT,
                ..cluster.client_options()
            },
        );
        Ok(Some(Self {
            load,
            backup: None,
            cluster,
            cgroups,
            config_file,
            cpu_times: BTreeMap::new(),
            memory_peak: 0,
            history: History::new(workload),
        }))
    }

    /// Progress of the fill, from 0 to 1.
    pub(super) fn filled(&self) -> f64 {
        self.load.filled()
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    /// Records the nodes' memory usage. Fails if a node, the load or a backup has failed.
    pub(super) fn watch(&mut self) -> Result<(), Failure> {
        let workload = self.history.workload();
        self.cluster
            .expect_all_alive(&format!("under the {workload} workload"))?;
        self.load.check()?;
        for node in self.cluster.nodes.values() {
            let memory = process::anonymous_memory(node.pid()).unwrap_or(0);
            self.memory_peak = self.memory_peak.max(memory);
        }

        let Some(status) = self.backup.as_mut().and_then(Process::status) else {
            return Ok(());
        };
        self.backup = None;
        if !status.success() {
            return Err(Failure::new(format!(
                "the backup of the {workload} workload failed with {status}"
            )));
        }
        self.history.count(Chore::Backup);
        fs::remove_dir_all(self.backup_directory())
            .map_err(|error| Failure::new(format!("cannot remove a backup: {error}")))
    }

    /// Starts a chore, or returns `false` if the previous one hasn't finished.
    pub(super) fn start_chore(&mut self, chore: Chore, node: u16) -> Result<bool, Failure> {
        if !self.is_settled() {
            return Ok(false);
        }
        match chore {
            Chore::Backup => self.start_backup()?,
            Chore::Restart | Chore::Replace => self.restart(node, chore)?,
        }
        Ok(true)
    }

    /// Whether all nodes are ready and no backup is running.
    pub(super) fn is_settled(&self) -> bool {
        let reports = self.cluster.reports();
        let are_ready = reports.len() == self.cluster.nodes.len()
            && reports.iter().all(|report| report.unready().is_none());
        are_ready && self.backup.is_none()
    }

    fn start_backup(&mut self) -> Result<(), Failure> {
        let mut command = child::current_exe_command();
        command
            .args(["cluster", "backup"])
            .arg(self.backup_directory())
            .arg("--config")
            .arg(&self.config_file);
        let backup = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))
            .map_err(|error| Failure::new(format!("cannot start a backup: {error}")))?;
        self.backup = Some(backup);
        Ok(())
    }

    fn backup_directory(&self) -> PathBuf {
        self.config_file.with_file_name("backup")
    }

    fn restart(&mut self, id: u16, chore: Chore) -> Result<(), Failure> {
        if let Some(node) = self.cluster.nodes.get_mut(&id) {
            node.kill();
        }
        self.cpu_times.remove(&id);
        if let Chore::Replace = chore {
            let directory = self
                .cluster
                .config
                .node_dir(NodeId(id))
                .map_err(Failure::usage)?;
            fs::remove_dir_all(&directory).map_err(|error| {
                Failure::new(format!("cannot remove {}: {error}", directory.display()))
            })?;
        }

        self.cluster.start_missing_nodes()?;
        self.history.count(chore);
        if let Some(cgroup) = self.cgroups.get(&id) {
            cgroup.add_process(self.cluster.nodes[&id].pid())?;
        }
        Ok(())
    }

    /// Records a sample for the interval that ends at `elapsed`.
    pub(super) fn sample(&mut self, elapsed: Duration) {
        let mut cpu_time = Duration::ZERO;
        let mut disk = 0;
        for (id, node) in &self.cluster.nodes {
            if let Ok(total) = process::cpu_time(node.pid()) {
                let previous = self.cpu_times.insert(*id, total).unwrap_or_default();
                cpu_time += total.saturating_sub(previous);
            }
            if let Ok(directory) = self.cluster.config.node_dir(NodeId(*id)) {
                disk = disk.max(disk_usage(&directory));
            }
        }

        let tally = self.load.take_tally();
        self.history.push(Sample {
            at_s: elapsed.as_secs_f64(),
            operations: tally.latencies.count(),
            failed: tally.failed,
            cpu_us: cpu_time.as_secs_f64() * 1e6 / self.cluster.nodes.len() as f64,
            p99_ms: tally.latencies.quantile(0.99).as_secs_f64() * 1e3,
            memory_bytes: std::mem::take(&mut self.memory_peak),
            disk_bytes: disk,
        });
    }
}
