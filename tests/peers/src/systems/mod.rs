//! The systems under comparison.

pub mod etcd;
pub mod hiqlite;
pub mod hovercraft;
pub mod redis;
pub mod typed;

use clap::ValueEnum;
use serde::Serialize;

use crate::load::Operation;

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum System {
    /// HovercRaft's bundled key-value store.
    Hovercraft,
    /// A HovercRaft service with typed methods and a table.
    Typed,
    /// One Redis server, without replication.
    Redis,
    Etcd,
    Hiqlite,
}

/// The failures that an acknowledged write survives. Only equal levels are compared.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// The failure of one node.
    Memory,
    /// A crash of all processes, but not power loss.
    Os,
    /// Power loss of all machines.
    Sync,
}

impl Durability {
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Os => "os",
            Self::Sync => "sync",
        }
    }
}

/// How the load reaches a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// The system's client with its defaults, in a separate process.
    Remote,
    /// HovercRaft's client, with one request per operation.
    Unbundled,
    /// hiqlite's client, inside the leader's process.
    InLeader,
}

/// A row of a table.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
pub struct Case {
    pub system: System,
    pub durability: Durability,
    pub access: Access,
    pub operation: Operation,
}

impl Case {
    /// Returns the cases for one cluster, or none if the system doesn't offer this durability.
    pub fn all(system: System, durability: Durability) -> Vec<Self> {
        let accesses: &[Access] = match (system, durability) {
            (System::Hovercraft, _) => &[Access::Remote, Access::Unbundled],
            (System::Typed, _) | (System::Redis, Durability::Sync) => &[Access::Remote],
            (System::Redis, _) => &[],
            (System::Etcd, Durability::Memory) => &[],
            (System::Etcd, _) => &[Access::Remote],
            (System::Hiqlite, _) => &[Access::Remote, Access::InLeader],
        };

        let mut cases = Vec::new();
        for operation in Operation::ALL {
            cases.extend(accesses.iter().map(|&access| Self {
                system,
                durability,
                access,
                operation,
            }));
        }
        // The writes already show the effect of bundles.
        cases.retain(|case| (case.access, case.operation) != (Access::Unbundled, Operation::Read));
        cases
    }

    /// hiqlite's cache reads from a replica without consulting a quorum.
    pub fn is_linearizable(&self) -> bool {
        (self.system, self.durability, self.operation)
            != (System::Hiqlite, Durability::Memory, Operation::Read)
    }

    pub fn name(&self) -> String {
        let system = match (self.system, self.durability) {
            (System::Hovercraft, _) => "HovercRaft",
            (System::Typed, _) => "HovercRaft, typed service",
            (System::Redis, _) => "Redis (not replicated)",
            (System::Etcd, Durability::Sync) => "etcd",
            (System::Etcd, _) => "etcd without fsync",
            (System::Hiqlite, Durability::Memory) => "hiqlite cache",
            (System::Hiqlite, _) => "hiqlite SQLite",
        };
        let access = match self.access {
            Access::Remote => "",
            Access::Unbundled => ", no bundles",
            Access::InLeader => ", in the leader",
        };
        let caveat = if self.is_linearizable() {
            ""
        } else {
            " (not linearizable)"
        };
        format!("{system}{access}{caveat}")
    }
}
