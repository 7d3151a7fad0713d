//! Simulated operators, who change members, programs and settings and take backups during the
//! faults.

pub mod archives;
pub mod backups;
pub(super) mod disk_space;
pub mod late_commands;
pub mod membership;
pub(super) mod quota;
mod recipes;
pub(super) mod rollout;
pub(super) mod settings;
