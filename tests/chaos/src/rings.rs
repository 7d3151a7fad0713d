//! Counts the datagrams of the nodes with the `xdp` datapath, to prove that a run has used their
//! rings.

use std::collections::BTreeMap;

use hovercraft_core::node::StatusReport;

/// Datagrams in one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Share {
    /// Datagrams that went through a ring.
    pub ring: u64,
    /// Datagrams that went through a ring or a socket.
    pub all: u64,
}

impl Share {
    fn of(status: &StatusReport, counter: &str) -> Self {
        let sum = |prefix: String| {
            status
                .counters
                .iter()
                .filter(|it| it.name.starts_with(&prefix))
                .map(|it| it.value)
                .sum::<u64>()
        };
        Self {
            ring: sum(format!("socket.ring_{counter}.")),
            all: sum(format!("socket.{counter}.")),
        }
    }

    fn add(self, other: Self) -> Self {
        Self {
            ring: self.ring + other.ring,
            all: self.all + other.all,
        }
    }
}

/// The last counters of each process. One that starts and ends within a round is missing.
#[derive(Clone, Debug, Default)]
pub struct Rings {
    received: BTreeMap<u32, Share>,
    transmitted: BTreeMap<u32, Share>,
}

impl Rings {
    /// Records the status of the process with this id.
    pub fn record(&mut self, pid: u32, status: &StatusReport) {
        self.received
            .insert(pid, Share::of(status, "received_datagrams"));
        self.transmitted
            .insert(pid, Share::of(status, "transmitted_datagrams"));
    }

    /// The datagrams that all processes have received.
    pub fn received(&self) -> Share {
        self.received
            .values()
            .copied()
            .fold(Share::default(), Share::add)
    }

    /// The datagrams that all processes have transmitted.
    pub fn transmitted(&self) -> Share {
        self.transmitted
            .values()
            .copied()
            .fold(Share::default(), Share::add)
    }
}
