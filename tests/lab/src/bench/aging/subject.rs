//! A cluster that ages under one workload.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_bench::cgroups::Controller;
use hovercraft_bench::system::GroupArgs;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::disk_usage;
use hovercraft_platform::process;

use super::chore::Chore;
use super::load::Load;
use super::report::{History, Sample};
use super::workload::{Shape, Workload};
use crate::bench::testbed::{Backup, Testbed};

pub(super) struct Subject {
    // Drop order matters: the load and the backup must end before their cluster.
    load: Load,
    backup: Option<Backup>,
    testbed: Testbed,
    /// Each node's CPU time at the last sample.
    cpu_times: BTreeMap<u16, Duration>,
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
        let Some(testbed) = Testbed::start(workload.service(), group, limit, None, events)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            load: Load::start(workload, shape, testbed.client_options()),
            backup: None,
            testbed,
            cpu_times: BTreeMap::new(),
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
        self.testbed
            .watch(&format!("under the {workload} workload"))?;
        self.load.check()?;
        if let Some(backup) = &mut self.backup
            && backup.poll()?
        {
            self.backup = None;
            self.history.count(Chore::Backup);
        }
        Ok(())
    }

    /// Starts a chore, or returns `false` if the previous one hasn't finished.
    pub(super) fn start_chore(&mut self, chore: Chore, node: u16) -> Result<bool, Failure> {
        if !self.is_settled() {
            return Ok(false);
        }
        match chore {
            Chore::Backup => {
                self.backup = Some(self.testbed.start_backup()?);
                return Ok(true);
            }
            Chore::Restart => self.testbed.crash(node)?,
            Chore::Replace => self.testbed.erase(node)?,
        }
        self.testbed.restart(node)?;
        self.cpu_times.remove(&node);
        self.history.count(chore);
        Ok(true)
    }

    /// Whether all nodes are ready and no backup is running.
    pub(super) fn is_settled(&self) -> bool {
        self.testbed.unready().is_none() && self.backup.is_none()
    }

    /// Records a sample for the interval that ends at `elapsed`.
    pub(super) fn sample(&mut self, elapsed: Duration) {
        let mut cpu_time = Duration::ZERO;
        let mut disk = 0;
        for (id, node) in &self.testbed.cluster().nodes {
            if let Ok(total) = process::cpu_time(node.pid()) {
                let previous = self.cpu_times.insert(*id, total).unwrap_or_default();
                cpu_time += total.saturating_sub(previous);
            }
            disk = disk.max(disk_usage(&self.testbed.directory(*id)));
        }

        let tally = self.load.take_tally();
        let sample = Sample {
            at_s: elapsed.as_secs_f64(),
            operations: tally.latencies.count(),
            failed: tally.failed,
            cpu_us: cpu_time.as_secs_f64() * 1e6 / self.testbed.cluster().nodes.len() as f64,
            p99_ms: tally.latencies.quantile(0.99).as_secs_f64() * 1e3,
            memory_bytes: self.testbed.take_memory_peak(),
            disk_bytes: disk,
        };
        self.history.push(sample, tally.first_error);
    }
}
