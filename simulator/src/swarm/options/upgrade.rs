use super::disks::DiskOptions;
use super::random::Sampler;

/// The rolling upgrade.
#[derive(Clone, PartialEq, Debug)]
pub struct UpgradeOptions {
    /// Nodes start with an old binary. See [`Options::upgrades`](super::Options::upgrades).
    pub is_wanted: bool,
    /// Some nodes are downgraded again.
    pub downgrades: bool,
    /// The operator holds the version change and releases it later.
    pub holds: bool,
    /// Durable nodes may all be upgraded together.
    pub at_once: bool,
    /// Both binaries have the same service and differ only in their format, as in an upgrade of
    /// HovercRaft alone. Needs
    /// [`Simulation::with_format_upgrades`](crate::check::Simulation::with_format_upgrades).
    pub only_format: bool,
}

impl UpgradeOptions {
    pub(super) fn generate(sampler: Sampler, disks: &DiskOptions) -> Self {
        Self {
            is_wanted: sampler.chance("upgrade", if disks.is_durable() { 0.3 } else { 0.15 }),
            downgrades: sampler.chance("downgrades", 0.6),
            holds: sampler.chance("holds", 0.3),
            at_once: sampler.chance("upgrade at once", 0.25),
            only_format: sampler.chance("only format", 0.25),
        }
    }
}
