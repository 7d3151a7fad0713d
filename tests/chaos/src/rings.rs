//! Counts the datagrams of `xdp` nodes, to prove that a run actually used their rings.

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
                .filter(|counter| counter.name.starts_with(&prefix))
                .map(|counter| counter.value)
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

/// The latest counters by PID. Misses processes that start and exit within one round.
#[derive(Clone, Debug, Default)]
pub struct Rings {
    received: BTreeMap<u32, Share>,
    transmitted: BTreeMap<u32, Share>,
}

impl Rings {
    /// Records a process's counters.
    pub fn record(&mut self, pid: u32, status: &StatusReport) {
        self.received
            .insert(pid, Share::of(status, "received_datagrams"));
        self.transmitted
            .insert(pid, Share::of(status, "transmitted_datagrams"));
    }

    /// Total received by all processes.
    pub fn received(&self) -> Share {
        self.received
            .values()
            .copied()
            .fold(Share::default(), Share::add)
    }

    /// Total transmitted by all processes.
    pub fn transmitted(&self) -> Share {
        self.transmitted
            .values()
            .copied()
            .fold(Share::default(), Share::add)
    }
}
