//! Processes with different numbers of workers.

use hovercraft_core::applier::ApplierConfig;
use rand::seq::IndexedRandom;

use super::World;
use super::host::Running;
use crate::checkers;
use crate::streams::stream;
use crate::workers::Twin;

impl World {
    /// Lets the workers of all nodes finish, and compares their states with those of one thread.
    pub fn finish_workers(&mut self) {
        let mut running = self.hosts.iter_mut().filter_map(|host| host.running.as_mut());
        if let Err(violation) = running.try_for_each(Running::finish_workers) {
            self.report(violation);
        }
    }

    /// Draws the workers of a new process.
    pub(super) fn new_twin(&self, config: &ApplierConfig) -> Option<Twin> {
        let id = config.me.0;
        let mut rng = stream(self.config.seed, "workers", u64::from(id) << 32 | self.host(id).process);
        let workers = *[0, 0, 0, 0, 1, 2, 6, 62].choose(&mut rng).filter(|count| self.config.workers && **count > 0)?;
        let mut service = (self.make_service)(0);
        service.partitions()?;
        Some(Twin::new(service, ApplierConfig { workers, ..config.clone() }, rng))
    }
}

impl Running {
    pub(super) fn finish_workers(&mut self) -> checkers::Result {
        self.twin.as_mut().map_or(Ok(()), |twin| twin.catch_up(&self.applier))
    }
}
