//! The experiments behind figures 7 to 13 of the paper, and their published results.
//!
//! Source: Kogias and Bugnion, "HovercRaft", EuroSys 2020, §7. Rates are in thousands of requests
//! per second. From a graph, we take the highest rate with a p99 of at most 500 µs.

use hovercraft_bench::workload::WorkloadOptions;
use hovercraft_commands::args::ModeArg::{self, Hovercraft, HovercraftPlusPlus, Raft};
use hovercraft_core::in_flight::repliers::ReplierChoice;
use hovercraft_measure::service_time::ServiceTime;
use serde::Serialize;

use super::preset::{Bottleneck, LONG_REPLIES, ONE_US, Preset, SHORT_WRITES, synthetic};

/// One load in a figure, and the rates reported for it.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) figure: u8,
    pub(super) preset: Preset,
    pub(super) source: Source,
    /// Rate of the unreplicated server.
    pub(super) server_rate: f64,
    pub(super) points: &'static [Point],
    /// How our experiment differs from the paper's.
    pub(super) deviation: &'static str,
}

/// Where in the paper a rate comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Source {
    Text,
    /// Accurate to about 1 %.
    Graph,
}

/// A cluster configuration and its published rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) mode: ModeArg,
    pub(super) nodes: u16,
    pub(super) replier_choice: ReplierChoice,
    pub(super) rate: f64,
}

const fn point(mode: ModeArg, nodes: u16, rate: f64) -> Point {
    Point {
        mode,
        nodes,
        replier_choice: ReplierChoice::Jbsq,
        rate,
    }
}

/// The load in figures 11 and 12, with a mean service time of 10 µs.
const MIXED_READS: Preset = Preset {
    name: "75 % reads",
    operations: synthetic(
        24,
        8,
        ServiceTime::Bimodal {
            us: 5.26,
            long_us: 52.6,
            share: 0.1,
        },
        0.75,
    ),
    ..SHORT_WRITES
};

const fn requests_of(name: &'static str, request_size: usize) -> Preset {
    Preset {
        name,
        operations: synthetic(request_size, 8, ONE_US, 0.0),
        ..SHORT_WRITES
    }
}

const SHARED_REPLIES: &str =
    "All nodes reply, except in raft mode. In the paper only the leader does.";

pub(super) static EXPERIMENTS: [Published; 8] = [
    Published {
        figure: 7,
        preset: SHORT_WRITES,
        source: Source::Graph,
        server_rate: 986.0,
        points: &[
            point(Raft, 3, 985.0),
            point(Hovercraft, 3, 987.0),
            point(HovercraftPlusPlus, 3, 984.0),
        ],
        deviation: "Only the ends of the curves are compared; `hovercraft bench curve` measures \
                    latencies. All nodes reply, except in raft mode.",
    },
    Published {
        figure: 8,
        preset: requests_of("requests of 64 B", 64),
        source: Source::Graph,
        server_rate: 984.0,
        points: &[
            point(Raft, 3, 966.0),
            point(Hovercraft, 3, 985.0),
            point(HovercraftPlusPlus, 3, 987.0),
        ],
        deviation: SHARED_REPLIES,
    },
    Published {
        figure: 8,
        preset: requests_of("requests of 512 B", 512),
        source: Source::Graph,
        server_rate: 993.0,
        points: &[
            point(Raft, 3, 509.0),
            point(Hovercraft, 3, 985.0),
            point(HovercraftPlusPlus, 3, 982.0),
        ],
        deviation: SHARED_REPLIES,
    },
    Published {
        figure: 9,
        preset: SHORT_WRITES,
        source: Source::Graph,
        // Figure 9 has no unreplicated server, so use figure 7, which has the same load.
        server_rate: 986.0,
        points: &[
            point(Raft, 3, 985.0),
            point(Raft, 5, 861.0),
            point(Raft, 7, 659.0),
            point(Raft, 9, 559.0),
            point(Hovercraft, 3, 987.0),
            point(Hovercraft, 5, 985.0),
            point(Hovercraft, 7, 860.0),
            point(Hovercraft, 9, 786.0),
            point(HovercraftPlusPlus, 3, 984.0),
            point(HovercraftPlusPlus, 5, 985.0),
            point(HovercraftPlusPlus, 7, 981.0),
            point(HovercraftPlusPlus, 9, 986.0),
        ],
        deviation: "All nodes reply, except in raft mode. In hovercraft mode the leader \
                    multicasts its Appends; in the paper it sends one to each follower.",
    },
    Published {
        figure: 10,
        preset: LONG_REPLIES,
        source: Source::Graph,
        server_rate: 184.0,
        points: &[
            point(HovercraftPlusPlus, 3, 534.0),
            point(HovercraftPlusPlus, 5, 711.0),
        ],
        deviation: "The repliers' queues have their default bound, not 128.",
    },
    Published {
        figure: 11,
        preset: MIXED_READS,
        source: Source::Graph,
        server_rate: 80.0,
        points: &[
            point(HovercraftPlusPlus, 3, 170.0),
            Point {
                replier_choice: ReplierChoice::Random,
                ..point(HovercraftPlusPlus, 3, 155.0)
            },
        ],
        deviation: "The highest rates do not show the shorter tail of JBSQ; `hovercraft bench \
                    curve` measures tails.",
    },
    Published {
        figure: 12,
        preset: MIXED_READS,
        source: Source::Text,
        // Stated in the text for figure 11, which has the same load.
        server_rate: 100.0,
        points: &[
            point(HovercraftPlusPlus, 2, 160.0),
            point(HovercraftPlusPlus, 3, 200.0),
        ],
        deviation: "No leader is killed: clusters of 3 and 2 nodes give the capacity before and \
                    after the failure. `hovercraft bench failover` measures the outage.",
    },
    Published {
        figure: 13,
        preset: Preset {
            name: "YCSB-E",
            workload: "ycsb-e",
            // Our scans return ten times as many records, so smaller ones keep the replies the same
            // size.
            operations: {
                let mut options = WorkloadOptions::DEFAULT.with_value_size(100);
                options.records = 10_000;
                options
            },
            bottleneck: Bottleneck::Cpu,
        },
        source: Source::Graph,
        server_rate: 35.0,
        points: &[
            point(HovercraftPlusPlus, 3, 83.0),
            point(HovercraftPlusPlus, 5, 112.0),
            point(HovercraftPlusPlus, 7, 143.0),
        ],
        deviation: "The key-value store scans up to 100 records of 100 B, in place of Redis with \
                    10 of 1 kB. `hovercraft redis bench` runs Redis.",
    },
];
