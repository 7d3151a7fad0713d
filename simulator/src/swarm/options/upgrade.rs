//! Options of a rolling upgrade.

use super::disks::DiskOptions;
use super::random::Draw;

/// The rolling upgrade.
#[derive(Clone, PartialEq, Debug)]
pub struct UpgradeOptions {
    /// Whether the nodes begin with an old program and get the new one; see
    /// [`Options::upgrades`](super::Options::upgrades).
    pub is_wanted: bool,
    /// Whether nodes go back to the old program during an upgrade.
    pub downgrades: bool,
    /// Whether the operator holds back the switch to the new service version, and releases it
    /// later.
    pub holds: bool,
    /// Whether durable nodes may get the new program all at once.
    pub at_once: bool,
}

impl UpgradeOptions {
    pub(super) fn draw(draw: Draw, disks: &DiskOptions) -> Self {
        Self {
            is_wanted: draw.chance("upgrade", if disks.is_durable() { 0.3 } else { 0.15 }),
            downgrades: draw.chance("downgrades", 0.6),
            holds: draw.chance("holds", 0.3),
            at_once: draw.chance("upgrade at once", 0.25),
        }
    }
}
