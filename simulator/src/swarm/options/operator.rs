//! Options for the commands of operators.

use std::fmt;

use super::cluster::has_changing_members;
use super::random::Draw;
use super::schedule::has_lasting_fault;

/// What the operator does during the faults.
#[derive(Clone, PartialEq, Debug)]
pub struct OperatorOptions {
    /// Whether nodes are added.
    pub joins: bool,
    /// Whether members are removed.
    pub leaves: bool,
    /// Whether members lose their state and return as another incarnation.
    pub replaces: bool,
    /// Whether leadership is transferred without a reason.
    pub transfers: bool,
    /// Whether the operator restarts all members one by one; see
    /// [`Options::restarts_nodes`](super::Options::restarts_nodes).
    pub restarts: bool,
    /// Whether the operator takes backups; see [`Options::backs_up`](super::Options::backs_up).
    pub backups: bool,
    /// Whether the operator runs an archiver; see [`Options::archives`](super::Options::archives).
    pub archives: bool,
    /// Whether the settings of the cluster change, and the configurations of nodes differ.
    pub settings: bool,
    /// Whether an operator asks nodes for snapshots.
    pub snapshot_commands: bool,
    /// Whether commands of an operator arrive after the cluster has moved on.
    pub late_commands: bool,
}

impl OperatorOptions {
    pub(super) fn draw(draw: Draw) -> Self {
        let members = has_changing_members(draw);
        let changes = |what: &str| members && draw.chance(what, 0.7);
        Self {
            joins: changes("joins"),
            leaves: changes("leaves"),
            replaces: changes("replaces"),
            transfers: changes("transfers"),
            // A run in which members change has no lasting fault.
            restarts: (members || !has_lasting_fault(draw)) && draw.chance("restarts", 0.2),
            backups: draw.chance("backups", 0.2),
            archives: draw.chance("operator archive", 0.15),
            settings: draw.chance("settings", 0.25),
            snapshot_commands: draw.chance("snapshot commands", 0.3),
            late_commands: draw.chance("late commands", 0.3),
        }
    }

    /// Leaves out the changes of members, leaders and settings, which need a log.
    pub(super) fn leave_out_changes(&mut self) {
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
