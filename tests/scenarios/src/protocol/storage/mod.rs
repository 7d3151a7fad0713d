//! Crashes, snapshots, and disks that are slow, full, damaged or stale.

mod archives;
mod disks;
mod durability;
mod power_losses;
mod quota;
mod repairs;
mod restarts;
mod snapshots;
mod stale_stores;
mod tables;
