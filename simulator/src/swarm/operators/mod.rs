//! Simulated operators that change members, binaries and settings, and take backups, while faults
//! are active.

pub mod archives;
pub mod backups;
pub(super) mod disk_space;
pub mod late_commands;
pub mod membership;
pub(super) mod quota;
mod recipes;
pub(super) mod rollout;
pub(super) mod settings;
