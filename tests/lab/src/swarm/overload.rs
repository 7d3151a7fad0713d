//! The last phase of some runs: clients offer more than a cluster can do
//! (docs/internals/protocol/flow-control.md).
//!
//! The phase has a new cluster without any fault, so the overload is the only reason for a missing
//! reply. Its capacity is low, which keeps the phase short.
//!
//! | step | the cluster and its clients must |
//! |---|---|
//! | a lone client sends one operation after the other | never pause |
//! | that client submits a burst | send no more than a new client would |
//! | all clients offer a multiple of the peak | keep answering, and bring goodput, latency and shares within bounds |
//! | they offer at most a third of the peak | bring all followers up to date, and then be back to normal soon |
//! | all steps | keep the leader and all sessions, and send no operation that ends as not executed |

use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::client::{Class, Route};
use r2p2::congestion::TARGET_DELAY;
use r2p2::wire::BUNDLE_MAX;

use crate::overload::{Experiment, Flow, Measurement, Pace, SHORT, Setup};
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::swarm::options::Draw;
use simulator::swarm::{Options, Verdict};

/// Share of the simulated runs that have the overload phase. The phase takes as long as six runs
/// without it.
const SHARE: f64 = 0.05;
/// Duration of the overload before its first interval. Queues need that long to reach their length.
const ADAPTATION_MIN: Duration = Duration::from_millis(800);
/// Time after which the overload phase fails, unless a measured interval has met all bounds. Many
/// clients that start with full windows need several decreases, and each takes a round trip through
/// their queue.
const ADAPTATION_MAX: Duration = Duration::from_secs(8);
/// Length of an interval that is measured.
const INTERVAL: Duration = Duration::from_millis(600);
/// Time after which clients give up. It is far above the bound for the latency.
const CALL_TIMEOUT: Duration = Duration::from_millis(600);

/// Number of datagrams that a client may send before it learns of an overload: its first window of
/// 32 requests, and the retransmissions of one request.
const FIRST_DATAGRAMS: u32 = 48;
const PACKET_BITS: u64 = 1500 * 8;
/// Expiry time of sessions that clients keep alive.
const OWN_EXPIRY: Duration = Duration::from_secs(1);
/// Minimum goodput, as a share of the peak.
const GOODPUT_MIN: f64 = 0.5;
/// Minimum of Jain's fairness index over the clients. If one of two clients starves, the index is
/// 0.5.
const FAIRNESS_MIN: f64 = 0.55;
/// Queue on a link that a client with a small window tolerates, beyond half of its base round trip.
const JITTER: Duration = Duration::from_millis(8);
/// Longest time over which a client with a small window spreads the packets of a request.
const PACING_MAX: Duration = Duration::from_millis(20);
/// Maximum time until the cluster is back to normal, once all followers have caught up.
const RECOVERY_MAX: Duration = Duration::from_secs(3);
/// Maximum number of a burst's operations in flight: one and a half times the initial window.
const BURST_MAX: usize = 48;
/// Rate of the additional light flow, in operations per second. Its requests are long if the
/// requests that overload the cluster are short, and vice versa.
const BESIDE_RATE: f64 = 40.0;
/// Length of a request of three packets, in bytes.
const LONG: usize = 3_000;

/// The part of a cluster that limits its capacity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bottleneck {
    /// The service needs this time for each request.
    Service(Duration),
    /// Each node needs this time for each datagram.
    Processor(Duration),
    /// All links are narrow.
    Link {
        /// Bandwidth in Mbit/s.
        megabits: u64,
        /// Time in which a full queue drains.
        queue: Duration,
        /// Length of the requests in bytes.
        len: usize,
    },
}

/// The options of the overload phase. The mode, the nodes and the disks come from the options of
/// the simulated run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Overload {
    /// The limit of the capacity.
    pub bottleneck: Bottleneck,
    /// Number of clients. The phase uses fewer if the peak goodput is below 6 operations per second
    /// for each client.
    pub clients: usize,
    /// Offered load, as a multiple of the cluster's peak goodput.
    pub load: f64,
    /// Whether the requests read or write.
    pub class: Class,
    /// Whether the clients also send a few long requests beside short ones, or the reverse. It has
    /// no effect with more than 8 clients.
    pub mixes_lengths: bool,
    /// One-way delay between the clients and the nodes.
    pub client_distance: Duration,
    /// One-way delay between the leader and its followers.
    pub follower_distance: Duration,
}

impl Overload {
    /// Draws the options, if the run has this phase.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        let distance = |name: &str, length: &str| {
            if draw.chance(name, 0.2) {
                draw.micros(length, 1_000..=8_000)
            } else {
                Duration::ZERO
            }
        };
        draw.chance("overload", SHARE).then(|| Self {
            bottleneck: match draw.range("bottleneck", 0..3) {
                0 => Bottleneck::Service(draw.micros("overloaded service", 800..=1_800)),
                1 => Bottleneck::Processor(draw.micros("overloaded processor", 150..=250)),
                _ => Bottleneck::Link {
                    // On slower links a full packet alone takes longer than the target delay.
                    megabits: draw.range("narrow link", 20..=30),
                    queue: draw.micros("narrow queue", 20_000..=200_000),
                    len: *draw.pick("narrow requests", &[1_200, 4_000, 12_000]),
                },
            },
            clients: *draw.pick("overloading clients", &[1, 2, 8, 32, 150]),
            load: *draw.pick("load", &[1.5, 3.0, 10.0]),
            class: if draw.chance("overloading reads", 0.2) {
                Class::Read
            } else {
                Class::Write
            },
            mixes_lengths: draw.chance("mixed lengths", 0.5),
            client_distance: distance("distant clients", "distance of clients"),
            follower_distance: distance("distant followers", "distance of followers"),
        })
    }

    /// Puts clients and followers next to the leader.
    pub(super) fn remove_distances(&mut self) {
        (self.client_distance, self.follower_distance) = (Duration::ZERO, Duration::ZERO);
    }

    /// Replaces narrow links by a slow service.
    pub(super) fn widen_links(&mut self) {
        if let Bottleneck::Link { .. } = self.bottleneck {
            self.bottleneck = Bottleneck::Service(Duration::from_millis(1));
        }
    }

    /// Returns the cluster of this phase in a run with these options.
    fn setup(&self, options: &Options) -> Setup {
        let mut setup = Setup::new(options.seed, self.clients, Duration::ZERO);
        (setup.client_distance, setup.follower_distance) =
            (self.client_distance, self.follower_distance);
        let has_log = options.cluster.mode != Mode::Unreplicated;
        (setup.class, setup.datagram_time) = (self.class, Duration::ZERO);
        // In mode `raft` the first full link is that from the leader to its followers. No window
        // limits the bytes on it, so sessions may expire behind the bodies of ordered entries.
        let is_narrow = matches!(self.bottleneck, Bottleneck::Link { .. });
        let mode = if is_narrow && options.cluster.mode == Mode::Raft {
            Mode::Hovercraft
        } else {
            options.cluster.mode
        };
        let world = &mut setup.world;
        (world.checks, world.collect, world.unicast) = (true, true, options.network.unicast);
        world.nodes = if has_log {
            options.cluster.nodes.min(3)
        } else {
            1
        };
        if world.nodes == 1 {
            setup.follower_distance = Duration::ZERO;
        }
        (world.node.mode, world.aggregators) = (mode, options.cluster.aggregators().min(1));
        (world.node.durable, world.disk) = (
            options.disks.is_durable(),
            options.disks.speed.unwrap_or_default(),
        );
        world.client.timeout = CALL_TIMEOUT;
        // As in the shipped clients. In mode `raft` only the leader would execute the single reads
        // of a light load, and a third of the peak of three nodes is all that it can do.
        world.client.direct_reads = options.clients.direct_reads && mode != Mode::Raft;
        if options.clients.bundles.is_some() {
            world.client.bundle_max = BUNDLE_MAX.into();
        }
        world.client.single_reads_to_group = true;
        world.client.session_expiry = (has_log && self.clients <= 32).then_some(OWN_EXPIRY);
        if !mode.is_spread() {
            world.client.fan_out = Route::Sticky;
        }
        match self.bottleneck {
            // The nodes share the reads, which would triple the work of the simulator.
            Bottleneck::Service(time) if setup.class == Class::Read => {
                setup.service_time = time * 2
            }
            Bottleneck::Service(time) => setup.service_time = time,
            Bottleneck::Processor(time) => (setup.datagram_time, world.read_at_once) = (time, 8),
            Bottleneck::Link {
                megabits,
                queue,
                len,
            } => {
                world.network.bandwidth = Some(megabits * 1_000_000);
                world.network.queue_max = (queue.as_micros() as u64 * megabits / 8) as usize;
                setup.len = len;
            }
        }
        setup
    }

    /// Returns the least time that the bottleneck needs for one operation, roughly.
    fn operation_time(&self) -> Duration {
        match self.bottleneck {
            Bottleneck::Service(time) => time,
            Bottleneck::Processor(time) => time * 3,
            Bottleneck::Link { megabits, len, .. } => {
                Duration::from_micros(len as u64 * 8 / megabits)
            }
        }
    }

    /// Measures the peak goodput, in operations per second, with one client whose fixed window just
    /// fills the cluster.
    ///
    /// That client has no congestion control, so a bug in congestion control cannot lower the
    /// bounds. It also does not bundle operations, because a light load could not form bundles.
    fn peak(&self, setup: &Setup) -> f64 {
        let mut setup = setup.clone();
        (
            setup.world.clients,
            setup.world.checks,
            setup.world.client.congestion_control,
        ) = (1, false, false);
        setup.world.client.bundle_max = 1;
        // Retransmissions of requests that only wait would lower the peak.
        (
            setup.world.client.retransmit_min,
            setup.world.client.retransmit_max,
        ) = (CALL_TIMEOUT, CALL_TIMEOUT);
        let round_trip = setup.idle_latency(setup.len) + TARGET_DELAY;
        let flows = [setup.flow(Pace::InFlight(
            round_trip.div_duration_f64(self.operation_time()) as usize + 1,
        ))];
        let mut experiment = Experiment::new(&setup);
        experiment.offer(&flows, round_trip * 3);
        let span = experiment.offer(&flows, (round_trip * 5).max(self.operation_time() * 40));
        experiment.measure(&span, 0).goodput().max(1.0)
    }

    /// Executes the phase. Its cluster stays in `slot`, also after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<Experiment>,
    ) -> Verdict {
        let mut setup = self.setup(options);
        let peak = self.peak(&setup);
        (setup.world.clients, setup.world.recording) =
            (self.clients.min(peak as usize / 6).max(1), recording);
        let experiment = slot.insert(Experiment::new(&setup));
        let result =
            begin_calmly(experiment, &setup).and_then(|()| self.overload(experiment, &setup, peak));
        if let Some(violation) = experiment.world().observer().violation() {
            return Verdict::Safety(violation.clone());
        }
        if let Some(what) = experiment.sent_but_not_executed() {
            return Verdict::Safety(Violation::InvalidReply { what });
        }
        let result = match (experiment.elections(), experiment.expired_sessions()) {
            (0, 0) => result,
            (terms, sessions) => Err(format!(
                "{terms} terms have begun, and {sessions} sessions have expired"
            )),
        };
        result.map_or_else(
            |what| Verdict::Liveness(format!("in the overload phase, {what}")),
            |()| Verdict::Clean,
        )
    }

    /// Offers the overload, and then a light load.
    fn overload(
        &self,
        experiment: &mut Experiment,
        setup: &Setup,
        peak: f64,
    ) -> Result<(), String> {
        let mut flows = vec![setup.flow(Pace::Rate(peak * self.load))];
        if self.mixes_lengths && setup.world.clients <= 8 {
            flows.push(Flow {
                len: if setup.len < LONG { LONG } else { SHORT },
                ..setup.flow(Pace::Rate(BESIDE_RATE))
            });
        }
        let began = experiment.offer(&flows, ADAPTATION_MIN).start;
        let end = began + ADAPTATION_MAX;
        // The datagrams from before the first signal must pass the bottleneck, also those that are
        // given up. No socket drops any, so a node also reads about two copies of each.
        let datagram_time = match self.bottleneck {
            Bottleneck::Link { megabits, .. } => Duration::from_micros(PACKET_BITS / megabits),
            Bottleneck::Service(_) | Bottleneck::Processor(_) => setup.datagram_time * 3,
        };
        let is_read_at =
            began + CALL_TIMEOUT + datagram_time * FIRST_DATAGRAMS * setup.world.clients as u32;
        loop {
            let span = experiment.offer(&flows, INTERVAL);
            let beside = flows.get(1).map(|_| experiment.measure(&span, 1));
            let measured = experiment.measure(&span, 0);
            require(measured.answered() > 0 || span.end < is_read_at, || {
                format!("no operation is answered for {INTERVAL:?}: {measured}")
            })?;
            match self.judge(setup, peak, &measured, beside) {
                Ok(()) => break,
                Err(_) if span.end < end && experiment.world().observer().violation().is_none() => {
                }
                Err(what) => return Err(format!("after {ADAPTATION_MAX:?} {what}: {measured}")),
            }
        }
        let light = setup.flow(Pace::Rate(self.light(peak)));
        let prompt = setup.prompt() + self.operation_time() * 4;
        // A follower must first fetch what a full link has dropped
        // (docs/internals/protocol/loss.md#lost-or-reordered-append).
        // That may be most of the overload's requests.
        require(experiment.catch_up(&light, ADAPTATION_MAX), || {
            format!("a follower has not caught up {ADAPTATION_MAX:?} after the overload")
        })?;
        let recovery = experiment.recover(&light, prompt, RECOVERY_MAX);
        require(recovery.is_some(), || {
            format!("a light load is not answered within {prompt:?} after {RECOVERY_MAX:?}")
        })
    }

    /// Returns a light load, in operations per second, for a cluster whose peak goodput is `peak`.
    /// At the peak, operations share datagrams. At a low rate each operation costs the leader up to
    /// six datagrams.
    fn light(&self, peak: f64) -> f64 {
        match self.bottleneck {
            Bottleneck::Processor(time) => (peak / 3.0).min(1.0 / (time * 9).as_secs_f64()),
            Bottleneck::Service(_) | Bottleneck::Link { .. } => peak / 3.0,
        }
    }

    /// Returns the bound for the 90th percentile of the latency.
    fn latency_max(&self, setup: &Setup) -> Duration {
        let bound =
            TARGET_DELAY * 20 + setup.idle_latency(setup.len) * 2 + self.operation_time() * 20;
        if !matches!(self.bottleneck, Bottleneck::Link { .. }) {
            return bound;
        }
        // Clients take some queue on a link for jitter, and so let it stand
        // (docs/internals/protocol/flow-control.md). A request, its entry and the acknowledgement
        // each pass that queue.
        let half_of_base = setup.client_distance + setup.follower_distance;
        let tolerated = half_of_base + JITTER;
        // The latency counts from the first packet, and the leader needs the last one.
        let paced = if setup.len < LONG {
            Duration::ZERO
        } else {
            PACING_MAX
        };
        bound + tolerated * 3 + paced
    }

    /// Checks the goodput, latency and fairness of the flow that overloads the cluster. Also checks
    /// that the second flow, `beside`, gets replies.
    fn judge(
        &self,
        setup: &Setup,
        peak: f64,
        measured: &Measurement,
        beside: Option<Measurement>,
    ) -> Result<(), String> {
        require(beside.is_none_or(|beside| beside.answered() > 0), || {
            "requests of the other length starve".to_owned()
        })?;
        require(measured.goodput() >= peak * GOODPUT_MIN, || {
            format!("the goodput is far below the peak of {peak:.0}/s")
        })?;
        let bound = self.latency_max(setup);
        require(measured.latency(0.9) <= bound, || {
            format!("a tenth of the sent operations take over {bound:.1?}")
        })?;
        // With few replies for each client, the shares are chance.
        let is_chance = measured.answered() < 10 * setup.world.clients as u64;
        // Each client has its own estimate of the empty path, and the highest one wins most of a
        // link.
        let is_link = matches!(self.bottleneck, Bottleneck::Link { .. });
        require(
            is_chance || is_link || measured.fairness() >= FAIRNESS_MIN,
            || "equal clients get unequal shares".to_owned(),
        )
    }
}

impl fmt::Display for Overload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            bottleneck,
            clients,
            load,
            class,
            mixes_lengths,
            client_distance,
            follower_distance,
        } = self;
        write!(
            f,
            "{load} times the peak from up to {clients} clients, {class:?}, limited by \
             {bottleneck:?}, mixed lengths {mixes_lengths}; clients {client_distance:?} away, \
             followers {follower_distance:?}"
        )
    }
}

/// Lets one client send short requests one by one, and then a burst.
fn begin_calmly(experiment: &mut Experiment, setup: &Setup) -> Result<(), String> {
    let flow = |in_flight| {
        [Flow {
            clients: 0..1,
            len: SHORT,
            ..setup.flow(Pace::InFlight(in_flight))
        }]
    };
    let longest_hold = |experiment: &mut Experiment| {
        let span = experiment.offer(&flow(1), setup.idle_latency(SHORT) * 40);
        experiment.measure(&span, 0).longest_hold()
    };
    // The idle clients send their keep-alives together, which keeps a slow leader busy for up to 8
    // ms. The client may meet that queue, so a pause counts only if it also occurs without them.
    if !longest_hold(experiment).is_zero() {
        let mut alone = setup.clone();
        (alone.world.clients, alone.world.recording) = (1, None);
        let held = longest_hold(&mut Experiment::new(&alone));
        require(held.is_zero(), || {
            format!("a lone client with one operation in flight pauses for {held:?}")
        })?;
    }
    experiment.offer(&flow(BURST_MAX + 1), Duration::ZERO);
    let client = experiment.world().client(0).core();
    let sent = client.outstanding() - client.held();
    require(sent <= BURST_MAX, || {
        format!("a client that has had one operation in flight sends {sent} at once")
    })
}

fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}
