//! A phase in which a follower misses megabytes of data and catches up over a slow or distant link.
//!
//! The other phases move too little data to expose a window that doesn't grow, or data that's sent
//! twice. See docs/internals/protocol/loss.md#lost-or-reordered-append and
//! docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins.
//!
//! | Step | Budget |
//! |---|---|
//! | A client writes to a healthy cluster | Bytes and datagrams per write; see [`Meter`] |
//! | A follower is away while the client keeps writing | |
//! | The follower returns | Bytes and datagrams for what it missed; [time](CatchUp::time_max) |
//! | Durable nodes restart | Memory |

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::message::PIECE_LEN;
use hovercraft_core::service::BoxError;
use hovercraft_core::snapshot::CHUNK_LEN;
use hovercraft_core::{Class, Context, LogIndex, Mode, QueryContext, Reply, StateMachine};
use r2p2::client::{Outcome, Route};
use rand::RngExt;

use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::streams::stream;
use simulator::swarm::options::Sampler;
use simulator::swarm::phases::budget::Meter;
use simulator::swarm::{Options, STALL_LIMIT, StallTimer, Verdict};
use simulator::{NetworkConfig, Party, World, WorldConfig};

/// Fraction of runs that include this phase.
const SHARE: f64 = 0.1;
/// Writes in flight.
const PIPELINE: usize = 10;
/// Maximum number of missed writes.
const WRITES_MAX: usize = 1_500;
/// Entries that a durable node keeps in memory. It reads older ones from the WAL.
const RETAINED: usize = 400;
/// Entries that a node keeps if the follower should need a snapshot.
const RETAINED_BEFORE_SNAPSHOT: usize = 50;
/// Lower bound on a full datagram's payload, for estimating the datagrams per piece.
const PAYLOAD_MIN: usize = 1_200;
/// Initial window of a catch-up transfer, in bytes.
const INITIAL_WINDOW: f64 = 65_536.0;
/// Round trips besides the transfer itself: the anti-replay challenge, a PeerHello, a heartbeat,
/// finding the end of the log, the snapshot offer, and the last piece.
const SETUP_ROUND_TRIPS: f64 = 6.0;
/// A follower retransmits its PeerHello after 100 ms, and a heartbeat follows.
const STARTUP_TIME: Duration = Duration::from_millis(110);
/// Longest pause after a lost Append or an unanswered Fetch.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(256);
/// How often the nodes hash their replicated state, in log time.
const HASH_INTERVAL: Duration = Duration::from_millis(250);
/// How much slower than its window and link allow a transfer may be.
const SLACK: f64 = 1.25;

/// What a follower is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Missed {
    /// Log entries and their bodies.
    Entries,
    /// Only the bodies.
    Bodies,
    /// Entries that the leader has already compacted into a snapshot.
    Snapshot,
}

/// Options of the catch-up phase. Mode, durability, multicast and encryption come from the
/// enclosing run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CatchUp {
    /// What the follower misses.
    pub missed: Missed,
    /// How many bytes it misses.
    pub bytes: usize,
    /// Size of a write in bytes.
    pub len: usize,
    /// One-way delay between the follower and the other nodes.
    pub distance: Duration,
    /// Bandwidth of all links in Mbit/s.
    pub megabits: u64,
    /// Fraction of datagrams to the follower that are lost.
    pub loss: f64,
}

type Result<T = ()> = std::result::Result<T, Verdict>;

/// The data that a follower has to receive.
struct Backlog {
    pieces: usize,
    piece_len: usize,
}

impl CatchUp {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        if !draw.chance("catch-up", SHARE) {
            return None;
        }

        let missed = &[
            Missed::Entries,
            Missed::Entries,
            Missed::Bodies,
            Missed::Snapshot,
        ];
        Some(Self {
            missed: *draw.pick("missed", missed),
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

    /// Runs the phase. Its world is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<World>,
    ) -> Verdict {
        // In `raft` mode, entries always come with their bodies.
        let mut phase = *self;
        if phase.missed == Missed::Bodies && !options.cluster.mode.is_spread() {
            phase.missed = Missed::Entries;
        }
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

        match world.observer().violation() {
            Some(violation) => Verdict::Safety(violation.clone()),
            None => result.err().unwrap_or(Verdict::Clean),
        }
    }

    fn world(&self, options: &Options) -> WorldConfig {
        let mut config = WorldConfig::new(options.seed, 3);
        config.collect = true;
        config.unicast = options.network.unicast;
        config.seals = options.security.seals;
        // Leave safety to the other phases, because its checks would dominate the cost of this one.
        config.checks = false;
        config.loopback = false;
        config.network.in_order = true;
        config.client.congestion_control = false;
        config.node.mode = if options.cluster.mode == Mode::Unreplicated {
            Mode::Hovercraft
        } else {
            options.cluster.mode
        };
        config.node.durable = options.disks.is_durable();
        config.aggregators = options.cluster.aggregators().min(1);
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

        // The first writes open a session and find the leader.
        write(world, PIPELINE, 0)?;
        self.check_healthy(world)?;

        let backlog = self.miss(world, leader, follower)?;
        let commit = world
            .node(leader)
            .map_or(0, |node| node.consensus().commit());
        self.reconnect(world, follower, seed);
        let meter = Meter::start(world);
        self.await_catch_up(world, follower, commit, &backlog)?;

        let retry_min = world.config().node.limits.fetch.retry_min;
        let pieces = backlog.pieces + self.retransmissions(&backlog, retry_min);
        let what = format!("a cluster in which n{follower} catches up ({self})");
        if let Err(excess) = meter.check_transfer(world, &what, pieces, backlog.piece_len) {
            world.miss_bound(excess);
        }

        if world.config().node.durable {
            // Exercise the memory checker during startup.
            world.node_mut(leader).kill();
            world.node_mut(leader).start();
        }
        Ok(())
    }

    /// Checks the traffic per write while all nodes are up.
    fn check_healthy(&self, world: &mut World) -> Result {
        let meter = Meter::start(world);
        let count = (100_000 / self.len).clamp(1, 3 * PIPELINE);
        write(world, count, self.len)?;

        let writes = vec![(self.len, 0); count];
        if let Err(excess) = meter.check(world, "a new cluster", &writes, false) {
            world.miss_bound(excess);
        }
        Ok(())
    }

    /// Reconnects the follower over this phase's link.
    fn reconnect(&self, world: &mut World, follower: u16, seed: u64) {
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
        world
            .network_mut()
            .lose_when(move |flight| flight.to == Party::Node(follower) && rng.random_bool(loss));
    }

    fn await_catch_up(
        &self,
        world: &mut World,
        follower: u16,
        commit: LogIndex,
        backlog: &Backlog,
    ) -> Result {
        let timer = StallTimer::start(world, self.time_max(backlog.pieces * backlog.piece_len));
        if world.node(follower).is_none() {
            world.node_mut(follower).start();
        }

        let what = format!("n{follower} has not caught up over its link ({self})");
        let unfinished = |world: &World| {
            let node = world.node(follower);
            node.is_none_or(|node| node.applied() < commit)
                .then(|| what.clone())
        };
        timer.wait(world, unfinished).map_err(Verdict::Liveness)
    }

    /// Makes the follower miss data while the client writes.
    fn miss(&self, world: &mut World, leader: u16, follower: u16) -> Result<Backlog> {
        let party = Party::Node(follower);
        match self.missed {
            Missed::Bodies => {
                _ = world.network_mut().lose_when(move |flight| {
                    flight.to == party && flight.what == "request"
                        || flight.from == party && flight.what == "fetch"
                })
            }
            _ if world.config().node.durable => world.node_mut(follower).kill(),
            _ => world.network_mut().isolate(follower, &[]),
        }

        // Wait until the leader stops choosing the silent follower as a replier.
        world.run_for(world.config().node.timing.fresh);
        let count = (self.bytes / self.len).min(WRITES_MAX);
        let backlog = if self.missed == Missed::Snapshot {
            write(world, 2 * RETAINED_BEFORE_SNAPSHOT, 0)?;
            world.node_mut(leader).take_snapshot();
            Backlog {
                pieces: self.bytes.div_ceil(CHUNK_LEN),
                piece_len: CHUNK_LEN,
            }
        } else {
            write(world, count, self.len)?;
            let pieces = self.len.div_ceil(PIECE_LEN);
            // The leader sends small bodies to a follower that's out of step, which also fetches
            // them.
            let copies = if self.missed == Missed::Bodies && pieces == 1 {
                2
            } else {
                1
            };
            Backlog {
                pieces: copies * count * pieces,
                piece_len: self.len / pieces + ENTRY_LEN,
            }
        };

        // Let the nodes store a state hash, up to which a restart may compact the log.
        if world.config().node.durable {
            world.run_for(HASH_INTERVAL);
            write(world, 1, 0)?;
        }
        world.run_for(world.config().node.timing.fresh);
        Ok(backlog)
    }

    /// Returns how many pieces may be retransmitted.
    ///
    /// A lost datagram costs its whole piece. A follower that pulls its data also keeps
    /// re-requesting the first window, until its timeout has doubled from `retry_min` past the
    /// round-trip time.
    fn retransmissions(&self, backlog: &Backlog, retry_min: Duration) -> usize {
        let lost = self.loss * (backlog.pieces * backlog.piece_len.div_ceil(PAYLOAD_MIN)) as f64;
        let pulls = self.missed != Missed::Entries || self.len > PIECE_LEN;
        let timeouts = if pulls {
            (1.0 + (2 * self.distance).div_duration_f64(retry_min)).log2()
        } else {
            0.0
        };
        (lost + timeouts * INITIAL_WINDOW / backlog.piece_len as f64).ceil() as usize
    }

    /// Returns the time limit for catching up on `bytes`.
    ///
    /// The window doubles every round trip until the link is full. After a loss, a small window
    /// only grows by an eighth of the initial window per round trip, so `n` round trips carry
    /// `n² / 16` initial windows.
    fn time_max(&self, bytes: usize) -> Duration {
        let windows = bytes as f64 / INITIAL_WINDOW;
        let growth = if self.loss > 0.0 {
            4.0 * windows.sqrt()
        } else {
            (1.0 + windows).log2()
        };
        let on_link = Duration::from_secs_f64(8.0 * bytes as f64 / (self.megabits as f64 * 1e6));
        let pause = if self.loss > 0.0 || self.missed == Missed::Bodies {
            RETRY_PAUSE_MAX
        } else {
            Duration::ZERO
        };

        let round_trips = (2 * self.distance).mul_f64(SETUP_ROUND_TRIPS + growth);
        STARTUP_TIME + pause + (round_trips + on_link).mul_f64(SLACK)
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
        if !world.run_until(STALL_LIMIT, |world| world.clients().has_completions()) {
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

/// A service with a constant state of the given size, which ignores all writes.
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
