//! A phase of some runs: a follower of a new cluster misses megabytes, and catches up over a long
//! or narrow path (docs/internals/protocol/loss.md#missing-body,
//! docs/internals/protocol/loss.md#lost-or-reordered-append,
//! docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! The other phases move too little data to show a window that does not grow, or data that is sent
//! twice.
//!
//! | step | budget |
//! |---|---|
//! | a client writes, and all nodes are there | bytes and datagrams for each write; see [`Meter`] |
//! | a follower is absent, and the client writes on | |
//! | the follower returns | bytes and datagrams for what it has missed; [time](CatchUp::time_max) |
//! | durable nodes restart | memory |

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::message::PIECE_LEN;
use hovercraft_core::service::BoxError;
use hovercraft_core::snapshot::CHUNK_LEN;
use hovercraft_core::{Class, Context, Mode, QueryContext, Reply, StateMachine};
use r2p2::client::{Outcome, Route};
use rand::Rng;

use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::options::Draw;
use simulator::swarm::phases::budget::Meter;
use simulator::swarm::{Options, Verdict};
use simulator::{NetworkConfig, Party, World, WorldConfig};

/// Share of the randomized simulation runs that include the catch-up phase.
const SHARE: f64 = 0.1;
/// Number of writes that the client has in flight.
const PIPELINE: usize = 10;
/// Maximum number of missed writes.
const WRITES_MAX: usize = 1_500;
/// Number of entries that a durable node keeps in memory. It reads older entries from its journal
/// (write-ahead log).
const RETAINED: usize = 400;
/// Number of entries that a node keeps in runs where the follower must catch up from a snapshot.
const RETAINED_BEFORE_SNAPSHOT: usize = 50;
/// Minimum payload of a datagram in bytes, used to estimate how many datagrams a piece of a
/// transfer takes.
const PAYLOAD_MIN: usize = 1_200;
/// Initial window of a catch-up transfer: the bytes that it has in flight at first
/// (docs/internals/protocol/loss.md#lost-or-reordered-append).
const FIRST_WINDOW: f64 = 65_536.0;
/// Number of round trips that a catch-up needs in addition to the data transfer. They are for the
/// challenge against replayed packets, a PeerHello, a heartbeat, finding the log's end, the
/// snapshot offer, and the last piece.
const PREPARATIONS: f64 = 6.0;
/// Time until the transfer begins: a follower retransmits its PeerHello after 100 ms, and a
/// heartbeat follows.
const BEGUN_WITHIN: Duration = Duration::from_millis(110);
/// Longest pause after a lost Append or a fetch without a reply.
const RETRIED_WITHIN: Duration = Duration::from_millis(256);
/// Interval, in log time, at which the nodes hash their replicated state.
const HASHED_EVERY: Duration = Duration::from_millis(250);
/// Factor by which a transfer may be slower than its window and its link permit.
const SLACK: f64 = 1.25;
/// Time after which a step counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(20);

/// The data that a follower lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Missed {
    /// The follower lacks log entries and their request bodies.
    Entries,
    /// The follower has received the log entries, but lacks their request bodies.
    Bodies,
    /// The follower lacks entries that the leader has already replaced with a snapshot.
    Snapshot,
}

/// Options of the catch-up phase, in which a follower misses data and then catches up. The
/// replication mode, disks, multicast and packet encryption are those of the enclosing run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CatchUp {
    /// The kind of data that the follower lacks.
    pub missed: Missed,
    /// Amount of data that the follower misses, in bytes.
    pub bytes: usize,
    /// Length of a write in bytes.
    pub len: usize,
    /// One-way delay between the follower and the other nodes.
    pub distance: Duration,
    /// Bandwidth of all links in Mbit/s.
    pub megabits: u64,
    /// Share of the datagrams to the follower that are lost.
    pub loss: f64,
}

type Result<T = ()> = std::result::Result<T, Verdict>;

impl CatchUp {
    /// Draws the options, if the run has this phase.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("catch-up", SHARE).then(|| Self {
            missed: *draw.pick(
                "missed",
                &[
                    Missed::Entries,
                    Missed::Entries,
                    Missed::Bodies,
                    Missed::Snapshot,
                ],
            ),
            bytes: draw.range("missed bytes", 300_000..=2_000_000),
            len: *draw.pick("missed writes", &[600, 1_000, 1_000, 4_000, 30_000]),
            distance: draw.micros("distance to catch up", 100..=40_000),
            megabits: *draw.pick("link to catch up", &[20, 100, 1_000, 1_000]),
            loss: if draw.chance("lossy catch-up", 0.3) {
                0.01
            } else {
                0.0
            },
        })
    }

    /// Executes the catch-up phase. Its simulated world is stored in `slot`, so that it remains
    /// available even after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        // In mode `raft` a follower gets no entry without its body.
        let is_spread = options.cluster.mode.is_spread();
        let phase = Self {
            missed: if self.missed == Missed::Bodies && !is_spread {
                Missed::Entries
            } else {
                self.missed
            },
            ..*self
        };
        let state_len = if phase.missed == Missed::Snapshot {
            self.bytes
        } else {
            0
        };
        let config = WorldConfig {
            recording,
            ..phase.world(options)
        };
        let world = slot.insert(World::new(config, move || Ballast(state_len)));
        let result = phase.steps(world, options.seed);
        world
            .observer()
            .violation()
            .cloned()
            .map(Verdict::Safety)
            .or(result.err())
            .unwrap_or(Verdict::Clean)
    }

    fn world(&self, options: &Options) -> WorldConfig {
        let mut config = WorldConfig::new(options.seed, 3);
        (config.collect, config.unicast, config.seals) =
            (true, options.network.unicast, options.security.seals);
        // The other phases check safety, which would cost more here than all else.
        config.checks = false;
        (
            config.loopback,
            config.network.in_order,
            config.client.congestion_control,
        ) = (false, true, false);
        config.node.mode = if options.cluster.mode == Mode::Unreplicated {
            Mode::Hovercraft
        } else {
            options.cluster.mode
        };
        (config.node.durable, config.aggregators) = (
            options.disks.is_durable(),
            options.cluster.aggregators().min(1),
        );
        if self.missed == Missed::Snapshot {
            config.node.limits.retention.entries_max = RETAINED_BEFORE_SNAPSHOT;
        } else if config.node.durable {
            config.node.limits.retention.entries_max = RETAINED;
        }
        if !config.node.mode.is_spread() {
            config.client.fan_out = Route::Sticky;
        }
        config
    }

    fn steps(&self, world: &mut World, seed: u64) -> Result {
        let leader = world.elect();
        let follower = leader % 3 + 1;
        let is_durable = world.config().node.durable;
        // The first writes open a session, and find the leader.
        write(world, PIPELINE, 0)?;
        let meter = Meter::start(world);
        let refused = refused_unproved(world);
        let count = (100_000 / self.len).clamp(1, 3 * PIPELINE);
        write(world, count, self.len)?;
        // The aggregator and the followers may first meet during these writes. A packet that is
        // refused for want of a proof is lost, so the client may have to retransmit
        // (docs/internals/protocol/keys.md).
        if refused_unproved(world) == refused {
            meter
                .check(
                    world,
                    "a healthy cluster",
                    &vec![(self.len, 0); count],
                    false,
                )
                .map_err(Verdict::Safety)?;
        }

        let (count, len) = self.miss(world, leader, follower)?;
        let goal = world
            .node(leader)
            .map_or(0, |node| node.consensus().commit());
        world.network_mut().heal();
        world
            .network_mut()
            .set_distance(Party::Node(follower), self.distance);
        let network = NetworkConfig {
            bandwidth: Some(self.megabits * 1_000_000),
            ..world.config().network
        };
        world.network_mut().set_config(network);
        let mut rng = stream(seed, "loss in catch-up", 0);
        let loss = self.loss;
        let is_first_lost = Rc::new(Cell::new(false));
        let noted = Rc::clone(&is_first_lost);
        let mut long_messages = 0_u32;
        let lacks_entries = self.missed == Missed::Entries;
        world.network_mut().lose_when(move |flight| {
            let is_lost = flight.to == Party::Node(follower) && rng.random_bool(loss);
            let is_fragment = flight.what == "fragment";
            let is_long = flight.packet.len() > PAYLOAD_MIN / 2;
            let begins_long = flight.to == Party::Node(follower) && is_long && !is_fragment;
            long_messages += u32::from(begins_long);
            // The first Append is lost with any of its datagrams.
            if is_lost && long_messages == 1 && (begins_long || is_fragment && lacks_entries) {
                noted.set(true);
            }
            is_lost
        });
        let meter = Meter::start(world);
        let begun = world.now();
        if world.node(follower).is_none() {
            world.node_mut(follower).start();
        }
        world.run_until(STALLED_AFTER, |world| {
            world
                .node(follower)
                .is_some_and(|node| node.applied() >= goal)
        });
        let took = world.now().since(begun);
        let time_max = self.time_max(count * len);
        if took > time_max {
            return Err(Verdict::Liveness(format!(
                "n{follower} needs {took:?} to catch up, but may take {time_max:?}: {self}"
            )));
        }
        let what = format!("a cluster in which n{follower} catches up ({self})");
        let mut pieces =
            count + self.repeated(count, len, world.config().node.limits.fetch.retry_min);
        // A follower keeps no Appends behind a gap before its log has matched
        // (docs/internals/protocol/loss.md#lost-or-reordered-append). The leader learns that after
        // two more round trips, and then repeats all three windows.
        if is_first_lost.get() {
            pieces += (7.0 * FIRST_WINDOW / len as f64) as usize;
        }
        meter
            .check_transfer(world, &what, pieces, len)
            .map_err(Verdict::Safety)?;
        if is_durable {
            // The checker of memory watches the start.
            world.node_mut(leader).kill();
            world.node_mut(leader).start();
        }
        Ok(())
    }

    /// Makes the follower miss data while the client writes. Returns the number of pieces in which
    /// the follower will receive that data, and the length of a piece in bytes.
    fn miss(&self, world: &mut World, leader: u16, follower: u16) -> Result<(usize, usize)> {
        let me = Party::Node(follower);
        match self.missed {
            Missed::Bodies => {
                _ = world.network_mut().lose_when(move |flight| {
                    flight.to == me && flight.what == "request"
                        || flight.from == me && flight.what == "fetch"
                })
            }
            _ if world.config().node.durable => world.node_mut(follower).kill(),
            _ => world.network_mut().isolate(follower, &[]),
        }
        // The leader chooses no replier that has been silent for so long.
        world.run_for(world.config().node.timing.fresh);
        let count = (self.bytes / self.len).min(WRITES_MAX);
        let pieces = if self.missed == Missed::Snapshot {
            write(world, 2 * RETAINED_BEFORE_SNAPSHOT, 0)?;
            world.node_mut(leader).take_snapshot();
            (self.bytes.div_ceil(CHUNK_LEN), CHUNK_LEN)
        } else {
            write(world, count, self.len)?;
            let pieces = self.len.div_ceil(PIECE_LEN);
            // The leader sends short bodies to a follower that is out of step, which also fetches
            // them.
            let copies = if self.missed == Missed::Bodies && pieces == 1 {
                2
            } else {
                1
            };
            (copies * count * pieces, self.len / pieces + ENTRY_LEN)
        };
        // Nodes store a hash of their state, up to which a restart may compact the log.
        if world.config().node.durable {
            world.run_for(HASHED_EVERY);
            write(world, 1, 0)?;
        }
        world.run_for(world.config().node.timing.fresh);
        Ok(pieces)
    }

    /// Returns how many of `count` pieces of `len` bytes may be retransmitted.
    ///
    /// A lost datagram loses its whole piece. A follower that pulls its data also requests its
    /// first window again, until a timeout that doubles from `retry_min` exceeds the round trip.
    fn repeated(&self, count: usize, len: usize, retry_min: Duration) -> usize {
        let lost = self.loss * (count * len.div_ceil(PAYLOAD_MIN)) as f64;
        let asks = self.missed != Missed::Entries || self.len > PIECE_LEN;
        let timeouts = if asks {
            (1.0 + (2 * self.distance).div_duration_f64(retry_min)).log2()
        } else {
            0.0
        };
        (lost + timeouts * FIRST_WINDOW / len as f64).ceil() as usize
    }

    /// Returns the time limit for a follower to catch up on `bytes` bytes.
    ///
    /// The window doubles with each round trip, until the link is full. After a loss, a small
    /// window grows by an eighth of the initial window per round trip. So `n` round trips carry
    /// `n² / 16` initial windows.
    fn time_max(&self, bytes: usize) -> Duration {
        let windows = bytes as f64 / FIRST_WINDOW;
        let growth = if self.loss > 0.0 {
            4.0 * windows.sqrt()
        } else {
            (1.0 + windows).log2()
        };
        let on_link = Duration::from_secs_f64(8.0 * bytes as f64 / (self.megabits as f64 * 1e6));
        let pause = if self.loss > 0.0 || self.missed == Missed::Bodies {
            RETRIED_WITHIN
        } else {
            Duration::ZERO
        };
        BEGUN_WITHIN
            + pause
            + ((2 * self.distance).mul_f64(PREPARATIONS + growth) + on_link).mul_f64(SLACK)
    }
}

impl fmt::Display for CatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            missed,
            bytes,
            len,
            distance,
            megabits,
            loss,
        } = self;
        write!(
            f,
            "{missed:?} of {bytes} B missed, writes of {len} B, {distance:?} away, {megabits} \
             Mbit/s, loss {loss}"
        )
    }
}

/// Returns the number of packets that the nodes and the aggregator have refused, because their
/// sender had not proved itself yet.
fn refused_unproved(world: &World) -> u64 {
    let Some(seals) = world.seals() else { return 0 };
    let parties = (1..=world.hosts())
        .map(Party::Node)
        .chain((0..world.config().aggregators).map(Party::Aggregator));
    parties
        .filter_map(|party| seals.counters(party))
        .map(|counters| counters.packets_refused_unproved)
        .sum()
}

/// Executes `count` writes of `len` bytes.
fn write(world: &mut World, count: usize, len: usize) -> Result {
    let body = Bytes::from(vec![7; len]);
    let mut submitted = 0;
    let mut answered = 0;
    while answered < count {
        while submitted < count.min(answered + PIPELINE) {
            world.client_mut(0).submit(Class::Write, body.clone());
            submitted += 1;
        }
        if !world.run_until(STALLED_AFTER, |world| world.clients().has_completions()) {
            return Err(Verdict::Liveness(format!(
                "a majority answers no write of {len} bytes"
            )));
        }
        for (_, completion) in world.client_mut(0).take_completions() {
            answered += 1;
            if !matches!(completion.outcome, Outcome::Ok(_)) {
                let what = format!(
                    "a write of {len} bytes has ended as {:?}",
                    completion.outcome
                );
                return Err(Verdict::Safety(Violation::InvalidReply { what }));
            }
        }
    }
    Ok(())
}

/// A test service that accepts any write. Its state never changes, and has the given number of
/// bytes.
struct Ballast(usize);

impl StateMachine for Ballast {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn state_hash(&self) -> Option<u64> {
        Some(self.0 as u64)
    }

    fn snapshot(&self) -> Vec<u8> {
        vec![1; self.0]
    }

    fn restore(&mut self, snapshot: &[u8]) -> std::result::Result<(), BoxError> {
        self.0 = snapshot.len();
        Ok(())
    }
}
