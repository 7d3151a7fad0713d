//! Generates each round's faults from the seed and the round number.
//!
//! Every kind of fault has its own random stream, so omitting one doesn't change the others. A
//! round only uses some of the kinds (swarm testing), because frequent ones would otherwise hide
//! rare combinations.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use hovercraft_config::Durability;
use rand::RngExt;
use rand::rngs::SmallRng;
use simulator::streams::stream;

use super::links::Cast;
use super::setup::{Host, Setup};

/// Longest pause that a leader must survive without an election, as is normal on a busy machine.
pub const PAUSE_SURVIVED: Duration = Duration::from_millis(30);

/// Kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[expect(missing_docs, reason = "documented on `Fault`")]
pub enum Kind {
    Kill,
    KillAll,
    Restart,
    Wipe,
    Pause,
    Hog,
    Loss,
    Partition,
    Slow,
    Move,
    Transfer,
    Replace,
    Snapshot,
    Aggregator,
    Gateway,
    PowerCut,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 16] = [
        Self::Kill,
        Self::KillAll,
        Self::Restart,
        Self::Wipe,
        Self::Pause,
        Self::Hog,
        Self::Loss,
        Self::Partition,
        Self::Slow,
        Self::Move,
        Self::Transfer,
        Self::Replace,
        Self::Snapshot,
        Self::Aggregator,
        Self::Gateway,
        Self::PowerCut,
    ];

    /// Name in reports and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::KillAll => "kill-all",
            Self::Restart => "restart",
            Self::Wipe => "wipe",
            Self::Pause => "pause",
            Self::Hog => "hog",
            Self::Loss => "loss",
            Self::Partition => "partition",
            Self::Slow => "slow",
            Self::Move => "move",
            Self::Transfer => "transfer",
            Self::Replace => "replace",
            Self::Snapshot => "snapshot",
            Self::Aggregator => "aggregator",
            Self::Gateway => "gateway",
            Self::PowerCut => "power-cut",
        }
    }

    /// Whether this kind of fault applies to the cluster.
    pub fn happens_to(self, setup: &Setup) -> bool {
        match self {
            Self::Aggregator => setup.roles().contains(&Host::Aggregator),
            Self::Gateway => setup.roles().contains(&Host::Gateway),
            Self::PowerCut => setup.has_power_cuts(),
            _ => true,
        }
    }

    /// Returns the kind with this name.
    ///
    /// # Errors
    /// Lists the valid names if `name` isn't one of them.
    pub fn parse(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == name);
        found.ok_or_else(|| format!("expected one of {}", Self::ALL.map(Self::name).join(", ")))
    }

    /// Range from which a round picks the mean interval between such faults.
    fn interval_ms(self) -> RangeInclusive<u64> {
        match self {
            Self::KillAll | Self::Replace => 6_000..=12_000,
            Self::Wipe | Self::Restart | Self::Move | Self::Hog => 3_000..=8_000,
            Self::Kill
            | Self::Pause
            | Self::Loss
            | Self::Partition
            | Self::Slow
            | Self::Aggregator
            | Self::Gateway => 800..=4_000,
            Self::Transfer | Self::Snapshot => 1_000..=5_000,
            // Most of these are ignored, because the previous one is still waiting for its moment.
            Self::PowerCut => 200..=400,
        }
    }
}

/// The node that a fault hits, resolved at injection time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The current leader, or the first running node if there is no leader.
    Leader,
    /// An index into the running nodes, modulo their count.
    Any(u16),
}

/// Direction in which datagrams are lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Datagrams to the node.
    In,
    /// Datagrams from the node.
    Out,
    /// Both directions.
    Both,
}

/// The hosts on the other side of a cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Between {
    /// All other nodes.
    Nodes,
    /// The clients.
    Clients,
    /// All other hosts.
    All,
}

/// A kind of work that a power cut can interrupt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Moment {
    /// Writing its changed rows to the tables.
    Checkpoint,
    /// Merging table files.
    Merge,
    /// Receiving a snapshot that will replace its tables.
    Transfer,
    /// Loading its data after a start.
    Recovery,
}

impl Moment {
    /// All moments.
    pub const ALL: [Self; 4] = [
        Self::Checkpoint,
        Self::Merge,
        Self::Transfer,
        Self::Recovery,
    ];

    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Checkpoint => "checkpoint",
            Self::Merge => "merge",
            Self::Transfer => "transfer",
            Self::Recovery => "recovery",
        }
    }

    /// Whether cuts aim at this moment. Without `sync`, a node gives up its data after a cut, so it
    /// has no tables to recover or replace.
    pub fn happens_to(self, setup: &Setup) -> bool {
        setup.durability == Durability::Sync || matches!(self, Self::Checkpoint | Self::Merge)
    }

    /// Roughly how long the moment lasts.
    fn span_ms(self) -> u64 {
        match self {
            Self::Checkpoint | Self::Merge => 50,
            Self::Transfer => 1_000,
            Self::Recovery => 150,
        }
    }
}

/// How many nodes lose power together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scope {
    /// A single node.
    One,
    /// Just over half of them.
    Majority,
    /// All of them, so that no peer remembers what a disk has lost.
    All,
}

impl Scope {
    /// All scopes.
    pub const ALL: [Self; 3] = [Self::One, Self::Majority, Self::All];

    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Majority => "majority",
            Self::All => "all",
        }
    }

    /// Whether the cluster is specified to survive such a cut.
    pub fn happens_to(self, setup: &Setup) -> bool {
        setup.durability == Durability::Sync || self == Self::One
    }

    /// How many of `nodes` lose power.
    pub fn count_of(self, nodes: usize) -> usize {
        match self {
            Self::One => 1,
            Self::Majority => nodes / 2 + 1,
            Self::All => nodes,
        }
    }

    /// Returns the widest scope that `count` of `nodes` amount to.
    pub fn of(count: usize, nodes: usize) -> Self {
        let is_reached = |scope: &Self| count >= scope.count_of(nodes);
        Self::ALL.into_iter().rfind(is_reached).unwrap_or(Self::One)
    }
}

/// Machines lose power, and boot again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PowerCut {
    /// The node whose moment the cut waits for.
    pub target: Target,
    /// Which other nodes lose power with it.
    pub scope: Scope,
    /// The moment to wait for, if any.
    pub aim: Option<Moment>,
    /// How far into that moment the cut should land.
    pub delay: Duration,
    /// Delay before the restart.
    pub down: Duration,
    /// Decides which unflushed writes are lost.
    pub seed: u64,
}

/// A fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// SIGKILL, followed by a restart.
    Kill {
        /// Affected node.
        target: Target,
        /// Delay before the restart.
        down: Duration,
    },
    /// SIGKILL for all nodes. Skipped in memory mode, where it would lose the data.
    KillAll {
        /// Delay before the restart.
        down: Duration,
    },
    /// SIGTERM, followed by a restart.
    Restart {
        /// Affected node.
        target: Target,
    },
    /// Kills the node and deletes its data, so that it has to rejoin.
    Wipe {
        /// Affected node.
        target: Target,
        /// Delay before the restart.
        down: Duration,
    },
    /// SIGSTOP, and later SIGCONT.
    Pause {
        /// Affected node.
        target: Target,
        /// Duration of the pause.
        span: Duration,
    },
    /// Processes that compete for the CPU.
    Hog {
        /// Number of processes.
        count: u16,
        /// Whether they fork constantly, which also keeps the kernel busy.
        forks: bool,
        /// Duration.
        span: Duration,
    },
    /// Some datagrams are lost, or all of them ([`Kind::Partition`]).
    Cut {
        /// Affected node.
        target: Target,
        /// Hosts on the other side.
        between: Between,
        /// Direction.
        direction: Direction,
        /// Affected datagrams.
        cast: Cast,
        /// Loss in percent.
        percent: u8,
        /// Duration.
        span: Duration,
    },
    /// Datagrams that the node sends are delayed.
    Slow {
        /// Affected node.
        target: Target,
        /// Maximum delay.
        delay: Duration,
        /// Duration.
        span: Duration,
    },
    /// A running node gets a new interface and address, and its host name is updated.
    Move {
        /// Affected node.
        target: Target,
    },
    /// Leader transfer.
    Transfer {
        /// The new leader; `None` leaves the choice to the cluster.
        to: Option<Target>,
    },
    /// A spare node joins, and another node is removed.
    Replace {
        /// The node to remove.
        target: Target,
        /// Whether to run `cluster add` before starting the new node.
        announced: bool,
    },
    /// All nodes take a snapshot.
    Snapshot,
    /// A fault in the aggregator or gateway.
    Role {
        /// Affected process.
        role: Host,
        /// The fault.
        role_fault: RoleFault,
    },
    /// A power cut.
    PowerCut(PowerCut),
}

/// A fault in a process without durable state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoleFault {
    /// SIGKILL, followed by a restart.
    Kill {
        /// Delay before the restart.
        down: Duration,
    },
    /// SIGTERM, followed by a restart.
    Restart,
    /// SIGSTOP, and later SIGCONT.
    Pause {
        /// Duration of the pause.
        span: Duration,
    },
    /// Some or all datagrams to or from the process are lost.
    Cut {
        /// Direction.
        direction: Direction,
        /// Affected datagrams.
        cast: Cast,
        /// Loss in percent.
        percent: u8,
        /// Duration.
        span: Duration,
    },
}

impl Fault {
    /// How long the fault may cause a leader change, or `None` if it must not cause one.
    ///
    /// The window of an operator command is extended for as long as the command runs, and
    /// that of a power cut starts again when it happens.
    pub fn leader_change_window(&self) -> Option<Duration> {
        match *self {
            Self::Kill { down, .. } | Self::KillAll { down } | Self::Wipe { down, .. } => {
                Some(down)
            }
            Self::Pause { span, .. } if span <= PAUSE_SURVIVED => None,
            Self::Pause { span, .. } | Self::Cut { span, .. } => Some(span),
            Self::Restart { .. }
            | Self::Move { .. }
            | Self::Transfer { .. }
            | Self::Replace { .. }
            | Self::PowerCut(_) => Some(Duration::ZERO),
            Self::Hog { .. } | Self::Slow { .. } | Self::Snapshot | Self::Role { .. } => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A scheduled fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timed {
    /// Time since the start of the round.
    pub at: Duration,
    /// Kind of the fault.
    pub kind: Kind,
    /// The fault.
    pub fault: Fault,
}

/// Returns a round's faults in chronological order.
///
/// Each kind in `wanted` occurs in half of the rounds, or in all of them if `always` is set.
pub fn round(
    seed: u64,
    number: u64,
    length: Duration,
    wanted: &[Kind],
    always: bool,
) -> Vec<Timed> {
    let mut faults = Vec::new();
    for &kind in wanted {
        let mut rng = stream(seed, kind.name(), number);
        if !rng.random_bool(0.5) && !always {
            continue;
        }

        let interval = rng.random_range(kind.interval_ms());
        let mut at = rng.random_range(0..=interval);
        while u128::from(at) < length.as_millis() {
            faults.push(Timed {
                at: Duration::from_millis(at),
                kind,
                fault: generate(kind, &mut rng),
            });
            at += rng.random_range(interval / 2..=interval * 3 / 2);
        }
    }

    faults.sort_by_key(|timed| (timed.at, timed.kind));
    faults
}

fn generate(kind: Kind, rng: &mut SmallRng) -> Fault {
    match kind {
        Kind::Kill => Fault::Kill {
            target: target(rng),
            down: random_ms(rng, 50, 3_000),
        },
        Kind::KillAll => Fault::KillAll {
            down: random_ms(rng, 50, 1_500),
        },
        Kind::Move => Fault::Move {
            target: target(rng),
        },
        Kind::Restart => Fault::Restart {
            target: target(rng),
        },
        Kind::Wipe => Fault::Wipe {
            target: target(rng),
            down: random_ms(rng, 50, 2_000),
        },
        // Half of the pauses are short: about one election timeout at most.
        Kind::Pause => {
            let short: bool = rng.random();
            let span = if short {
                random_ms(rng, 5, 120)
            } else {
                random_ms(rng, 200, 4_000)
            };
            Fault::Pause {
                target: target(rng),
                span,
            }
        }
        Kind::Hog => Fault::Hog {
            count: rng.random_range(1..=16),
            forks: rng.random(),
            span: random_ms(rng, 500, 12_000),
        },
        Kind::Loss => cut(rng, |rng| rng.random_range(1..=40)),
        Kind::Partition => cut(rng, |_| 100),
        Kind::Slow => Fault::Slow {
            target: target(rng),
            delay: random_ms(rng, 1, 60),
            span: random_ms(rng, 500, 4_000),
        },
        Kind::Transfer => {
            let unspecified: bool = rng.random();
            let to = if unspecified {
                None
            } else {
                Some(Target::Any(rng.random()))
            };
            Fault::Transfer { to }
        }
        Kind::Replace => Fault::Replace {
            target: target(rng),
            announced: rng.random(),
        },
        Kind::Snapshot => Fault::Snapshot,
        Kind::Aggregator => Fault::Role {
            role: Host::Aggregator,
            role_fault: role_fault(rng),
        },
        Kind::Gateway => Fault::Role {
            role: Host::Gateway,
            role_fault: role_fault(rng),
        },
        Kind::PowerCut => Fault::PowerCut(power_cut(rng)),
    }
}

fn power_cut(rng: &mut SmallRng) -> PowerCut {
    // One cut in five is not aimed.
    let aim = Moment::ALL.get(rng.random_range(0..=Moment::ALL.len()));
    PowerCut {
        target: target(rng),
        scope: [Scope::One, Scope::Majority, Scope::All, Scope::All][rng.random_range(0..4)],
        aim: aim.copied(),
        delay: random_ms(rng, 0, aim.map_or(0, |moment| moment.span_ms())),
        down: random_ms(rng, 0, 200),
        seed: rng.random(),
    }
}

fn role_fault(rng: &mut SmallRng) -> RoleFault {
    match rng.random_range(0..4) {
        0 => RoleFault::Kill {
            down: random_ms(rng, 0, 3_000),
        },
        1 => RoleFault::Restart,
        2 => RoleFault::Pause {
            span: random_ms(rng, 1, 3_000),
        },
        _ => RoleFault::Cut {
            direction: direction(rng),
            cast: cast(rng),
            percent: if rng.random() {
                100
            } else {
                rng.random_range(1..=40)
            },
            span: random_ms(rng, 100, 4_000),
        },
    }
}

fn direction(rng: &mut SmallRng) -> Direction {
    [Direction::In, Direction::Out, Direction::Both][rng.random_range(0..3)]
}

fn cast(rng: &mut SmallRng) -> Cast {
    [Cast::Multicast, Cast::Unicast, Cast::Any][rng.random_range(0..3)]
}

fn target(rng: &mut SmallRng) -> Target {
    if rng.random_bool(0.4) {
        Target::Leader
    } else {
        Target::Any(rng.random())
    }
}

fn random_ms(rng: &mut SmallRng, min: u64, max: u64) -> Duration {
    Duration::from_millis(rng.random_range(min..=max))
}

fn cut(rng: &mut SmallRng, percent: impl Fn(&mut SmallRng) -> u8) -> Fault {
    Fault::Cut {
        target: target(rng),
        between: [
            Between::Nodes,
            Between::Nodes,
            Between::Clients,
            Between::All,
        ][rng.random_range(0..4)],
        direction: direction(rng),
        cast: cast(rng),
        percent: percent(rng),
        span: random_ms(rng, 100, 4_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(20);

    #[test]
    fn seed_and_round_determine_the_schedule() {
        let one = round(7, 3, LENGTH, &Kind::ALL, false);
        assert_eq!(one, round(7, 3, LENGTH, &Kind::ALL, false));
        assert_ne!(one, round(7, 4, LENGTH, &Kind::ALL, false));
        assert_ne!(one, round(8, 3, LENGTH, &Kind::ALL, false));
    }

    #[test]
    fn omitting_a_kind_does_not_change_the_others() {
        for number in 0..20 {
            let all = round(7, number, LENGTH, &Kind::ALL, false);
            for kind in Kind::ALL {
                let others: Vec<_> = Kind::ALL
                    .into_iter()
                    .filter(|other| *other != kind)
                    .collect();
                let without = round(7, number, LENGTH, &others, false);
                assert!(all.iter().filter(|timed| timed.kind != kind).eq(&without));
            }
        }
    }

    #[test]
    fn faults_are_ordered_lie_within_the_round_and_cover_all_kinds() {
        let mut seen = std::collections::BTreeSet::new();
        for number in 0..20 {
            let all = round(1, number, LENGTH, &Kind::ALL, false);
            assert!(all.is_sorted_by_key(|timed| timed.at));
            assert!(all.iter().all(|timed| timed.at < LENGTH));
            seen.extend(all.iter().map(|timed| timed.kind));
        }
        assert_eq!(seen, Kind::ALL.into());
    }

    #[test]
    fn always_puts_the_wanted_kinds_into_every_round() {
        for number in 0..20 {
            let all = round(2, number, LENGTH, &[Kind::Hog], true);
            assert!(!all.is_empty() && all.iter().all(|timed| timed.kind == Kind::Hog));
        }
    }

    #[test]
    fn only_serious_faults_may_change_the_leader() {
        let target = Target::Leader;
        let pause = |ms| {
            Fault::Pause {
                target,
                span: Duration::from_millis(ms),
            }
            .leader_change_window()
        };
        assert_eq!(
            (pause(30), pause(31)),
            (None, Some(Duration::from_millis(31)))
        );
        let count = 16;
        let span = LENGTH;
        assert_eq!(
            Fault::Hog {
                count,
                forks: true,
                span
            }
            .leader_change_window(),
            None
        );
        assert_eq!(
            Fault::Role {
                role: Host::Aggregator,
                role_fault: RoleFault::Kill { down: span }
            }
            .leader_change_window(),
            None
        );
        assert_eq!(
            Fault::Kill { target, down: span }.leader_change_window(),
            Some(span)
        );
    }

    #[test]
    fn kinds_are_parsed_from_their_names() {
        for kind in Kind::ALL {
            assert_eq!(Kind::parse(kind.name()), Ok(kind));
        }
        assert!(Kind::parse("earthquake").is_err_and(|names| names.contains("kill-all")));
    }
}
