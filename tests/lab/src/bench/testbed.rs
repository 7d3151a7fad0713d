//! A durable cluster whose nodes can each have their own memory limit and disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use emulated_disk::{Counters, Disk, DiskError, Speed, WriteCache};
use hovercraft_bench::cgroups::{Cgroup, Controller};
use hovercraft_bench::system::GroupArgs;
use hovercraft_commands::cluster_files::ClusterFiles;
use hovercraft_commands::local::LocalCluster;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::{Events, NodeCommand, Process};
use hovercraft_config::{ClientOptions, ClusterConfig};
use hovercraft_core::NodeId;
use hovercraft_measure::machine::disk_usage;
use hovercraft_platform::{child, process};

/// Longer than any recovery of the cluster.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Testbed {
    // Drop order matters: a cgroup can only be removed after its process has exited.
    cluster: LocalCluster,
    cgroups: BTreeMap<u16, Cgroup>,
    /// Mounted at the nodes' data directories. Empty if they use the machine's own disk.
    disks: BTreeMap<u16, Disk>,
    config_file: PathBuf,
    /// Removed with the cluster.
    scratch: PathBuf,
    /// Peak anonymous memory of any node, in bytes.
    memory_peak: u64,
}

impl Testbed {
    /// Starts a cluster, limiting each node to `limit` bytes of memory. With `disk_capacity`, each
    /// node gets an emulated disk, at unlimited speed. Returns `None` if interrupted.
    pub(super) fn start(
        service: &'static str,
        group: GroupArgs,
        limit: Option<(&Controller, u64)>,
        disk_capacity: Option<u64>,
        events: &Events,
    ) -> Result<Option<Self>, Failure> {
        let files = ClusterFiles::temporary()?;
        let config_file = files.config();
        let scratch = files.runtime_dir();
        let (mut config, ports) = group.config(None, &files)?;
        // Spinning would count as CPU time, and take it from other clusters and emulated disks.
        config.spin_us = 0;

        let mut disks = BTreeMap::new();
        if let Some(capacity) = disk_capacity {
            for node in &config.nodes {
                let disk = Disk::create(directory(&config, node.id), capacity, WriteCache::Durable);
                disks.insert(node.id, disk.map_err(disk_failure)?);
            }
        }

        let command = NodeCommand::ThisBinary(service);
        let mut testbed = Self {
            cluster: LocalCluster::start(config, Some(ports), files, command)?,
            cgroups: BTreeMap::new(),
            disks,
            config_file,
            scratch,
            memory_peak: 0,
        };
        if let Some((controller, bytes)) = limit {
            for (id, node) in &testbed.cluster.nodes {
                let cgroup = controller.limit_memory(node.pid(), Some(bytes))?;
                testbed.cgroups.insert(*id, cgroup);
            }
        }
        Ok(testbed.cluster.wait_ready(events)?.map(|_| testbed))
    }

    pub(super) const fn cluster(&self) -> &LocalCluster {
        &self.cluster
    }

    pub(super) fn client_options(&self) -> ClientOptions {
        ClientOptions {
            timeout: CALL_TIMEOUT,
            ..self.cluster.client_options()
        }
    }

    /// Returns a node's data directory.
    pub(super) fn directory(&self, id: u16) -> PathBuf {
        directory(&self.cluster.config, id)
    }

    /// Returns why the cluster isn't ready, or `None` if all nodes are.
    pub(super) fn unready(&self) -> Option<String> {
        let reports = self.cluster.reports();
        self.cluster.nodes.keys().find_map(|&id| {
            let reason = match reports.iter().find(|report| report.node == u32::from(id)) {
                Some(report) => report.unready()?,
                None => "it reports no status".to_owned(),
            };
            Some(format!("n{id} is not ready: {reason}"))
        })
    }

    /// Returns the lowest and highest applied index of the nodes, or `None` if one doesn't answer.
    pub(super) fn applied(&self) -> Option<RangeInclusive<u64>> {
        let reports = self.cluster.reports();
        if reports.len() < self.cluster.nodes.len() {
            return None;
        }
        let indexes = reports.iter().map(|report| report.applied);
        Some(indexes.clone().min()?..=indexes.max()?)
    }

    /// Samples the nodes' memory usage. Fails if one has exited; `when` completes that message.
    pub(super) fn watch(&mut self, when: &str) -> Result<(), Failure> {
        for node in self.cluster.nodes.values() {
            let memory = process::anonymous_memory(node.pid()).unwrap_or(0);
            self.memory_peak = self.memory_peak.max(memory);
        }
        self.cluster.expect_all_alive(when)
    }

    /// Returns the most anonymous memory that [`Self::watch`] has seen since the last call.
    pub(super) fn take_memory_peak(&mut self) -> u64 {
        std::mem::take(&mut self.memory_peak)
    }

    /// Returns the peak memory of any node including its page cache, if a cgroup records it.
    pub(super) fn memory_peak_with_cache(&self) -> Option<u64> {
        self.cgroups.values().filter_map(Cgroup::peak_memory).max()
    }

    pub(super) fn set_disk_speed(&self, speed: Speed) {
        for disk in self.disks.values() {
            disk.set_speed(speed);
        }
    }

    /// Returns the counters of each emulated disk, by node.
    pub(super) fn disk_counters(&self) -> BTreeMap<u16, Counters> {
        let disks = self.disks.iter();
        disks.map(|(id, disk)| (*id, disk.counters())).collect()
    }

    /// Kills a node. An emulated disk also loses power, and with it its page cache.
    pub(super) fn crash(&mut self, id: u16) -> Result<(), Failure> {
        self.kill(id);
        if let Some(disk) = self.disks.get_mut(&id) {
            // The seed doesn't matter without a volatile write cache.
            disk.cut_power(0).map_err(disk_failure)?;
            disk.power_on().map_err(disk_failure)?;
        }
        Ok(())
    }

    /// Kills a node and deletes its data.
    pub(super) fn erase(&mut self, id: u16) -> Result<(), Failure> {
        self.kill(id);
        let directory = self.directory(id);
        remove_contents(&directory)
            .map_err(|error| Failure::new(format!("cannot empty {}: {error}", directory.display())))
    }

    /// Starts a node again after [`Self::crash`] or [`Self::erase`].
    pub(super) fn restart(&mut self, id: u16) -> Result<(), Failure> {
        self.cluster.start_missing_nodes()?;
        match self.cgroups.get(&id) {
            Some(cgroup) => cgroup.add_process(self.cluster.nodes[&id].pid()),
            None => Ok(()),
        }
    }

    fn kill(&mut self, id: u16) {
        if let Some(node) = self.cluster.nodes.get_mut(&id) {
            node.kill();
        }
    }

    /// Starts `hovercraft cluster backup`, into a directory on the machine's own disk.
    pub(super) fn start_backup(&self) -> Result<Backup, Failure> {
        let directory = self.scratch.join("backup");
        let log = self.scratch.join("backup.log");
        let mut command = child::current_exe_command();
        command.args(["cluster", "backup"]).arg(&directory);
        command.arg("--config").arg(&self.config_file);
        let process = File::create(&log)
            .and_then(|log| Process::spawn(command.stdout(Stdio::null()).stderr(log)))
            .map_err(|error| Failure::new(format!("cannot start a backup: {error}")))?;
        Ok(Backup {
            process,
            directory,
            log,
        })
    }
}

impl Drop for Testbed {
    /// Unmounts the disks first, because the cluster can't remove a directory with mounts in it.
    fn drop(&mut self) {
        self.set_disk_speed(Speed::UNLIMITED);
        self.cluster.nodes.clear();
        self.disks.clear();
    }
}

/// A running backup. Dropping it deletes its files.
pub(super) struct Backup {
    process: Process,
    directory: PathBuf,
    log: PathBuf,
}

impl Backup {
    /// Returns whether the backup is complete.
    pub(super) fn poll(&mut self) -> Result<bool, Failure> {
        match self.process.status() {
            None => Ok(false),
            Some(status) if status.success() => Ok(true),
            Some(status) => {
                let log = fs::read_to_string(&self.log).unwrap_or_default();
                Err(Failure::new(format!("a backup failed with {status}"))
                    .means(format!("It printed:\n{}", log.trim_end())))
            }
        }
    }

    pub(super) fn bytes_written(&self) -> u64 {
        disk_usage(&self.directory)
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.process.kill();
        _ = fs::remove_dir_all(&self.directory);
    }
}

fn directory(config: &ClusterConfig, id: u16) -> PathBuf {
    config.node_dir(NodeId(id)).expect("the nodes are durable")
}

/// Keeps the directory itself, which may be a mount point.
fn remove_contents(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn disk_failure(error: DiskError) -> Failure {
    match error {
        DiskError::Missing(_) => {
            Failure::new(error).todo("Provide that, or use this machine's own disk: --disk local.")
        }
        _ => Failure::new(error),
    }
}
