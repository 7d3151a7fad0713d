use std::fmt;

use super::cluster::has_changing_members;
use super::random::Sampler;
use super::schedule::has_lasting_fault;

/// Operator activity during the faults.
#[derive(Clone, PartialEq, Debug)]
pub struct OperatorOptions {
    /// Nodes are added.
    pub joins: bool,
    /// Members are removed.
    pub leaves: bool,
    /// Members lose their state and return as a new incarnation.
    pub replaces: bool,
    /// Leadership is transferred at random.
    pub transfers: bool,
    /// Rolling restarts. See [`Options::restarts_nodes`](super::Options::restarts_nodes).
    pub restarts: bool,
    /// Backups are taken. Requires a log.
    pub backups: bool,
    /// An archiver runs. Requires a log.
    pub archives: bool,
    /// Cluster settings change, and node configurations differ.
    pub settings: bool,
    /// Nodes are asked for snapshots.
    pub snapshot_commands: bool,
    /// Admin commands arrive after the cluster has moved on.
    pub late_commands: bool,
}

impl OperatorOptions {
    pub(super) fn generate(sampler: Sampler) -> Self {
        let has_changes = has_changing_members(sampler);
        let enables = |what: &str| has_changes && sampler.chance(what, 0.7);
        Self {
            joins: enables("joins"),
            leaves: enables("leaves"),
            replaces: enables("replaces"),
            transfers: enables("transfers"),
            // Membership changes would rule out the lasting fault.
            restarts: (has_changes || !has_lasting_fault(sampler))
                && sampler.chance("restarts", 0.2),
            backups: sampler.chance("backups", 0.2),
            archives: sampler.chance("operator archive", 0.15),
            settings: sampler.chance("settings", 0.25),
            snapshot_commands: sampler.chance("snapshot commands", 0.3),
            late_commands: sampler.chance("late commands", 0.3),
        }
    }

    pub(super) fn disable_commands_needing_log(&mut self) {
        self.joins = false;
        self.leaves = false;
        self.replaces = false;
        self.transfers = false;
        self.settings = false;
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>, spares: u16) -> fmt::Result {
        writeln!(
            f,
            "members    {spares} spare hosts; joins {}, leaves {}, replacements {}, leader \
             transfers {}",
            self.joins, self.leaves, self.replaces, self.transfers
        )
    }
}
