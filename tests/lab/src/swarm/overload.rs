//! A phase in which clients offer more than the cluster can handle. See
//! docs/internals/protocol/flow-control.md.
//!
//! It uses a new cluster without faults, so only the overload can explain a missing reply. A low
//! capacity keeps the phase short.
//!
//! | Step | Requirement |
//! |---|---|
//! | One client sends operations one at a time | It never pauses |
//! | That client submits a burst | It sends no more than a new client would |
//! | All clients offer a multiple of the peak | Replies continue, and goodput, latency and fairness settle within bounds |
//! | They offer at most a third of the peak | All followers catch up, and the cluster soon recovers |
//! | Throughout | The leader and all sessions survive, and no sent operation is reported as not executed |
//!
//! Most of these are bounds, which a run may miss without ending. It fails if the cluster never
//! recovers from the overload, or an operation has a wrong outcome.

use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::client::{Class, Route};
use r2p2::congestion::TARGET_DELAY;
use r2p2::wire::BUNDLE_MAX;

use crate::overload::{Experiment, Flow, Measurement, Pace, SHORT, Setup};
use simulator::checkers::Violation;
use simulator::recording::RecordingConfig;
use simulator::swarm::options::Sampler;
use simulator::swarm::{Options, STALL_LIMIT, Verdict};

/// Fraction of runs that include this phase, which costs as much as six ordinary runs.
const SHARE: f64 = 0.05;
/// Warm-up before the first measurement, to let the queues build up.
const ADAPTATION_MIN: Duration = Duration::from_millis(800);
/// Some interval must meet all bounds by this time. Many clients starting with full windows need
/// several decreases, each of which takes a round trip through the queue.
const ADAPTATION_MAX: Duration = Duration::from_secs(8);
/// Length of each measurement.
const INTERVAL: Duration = Duration::from_millis(600);
/// Far above the latency bound.
const CALL_TIMEOUT: Duration = Duration::from_millis(600);

/// Datagrams that a client may send before it notices an overload: an initial window of 32
/// requests, plus the retransmissions of one.
const FIRST_DATAGRAMS: u32 = 48;
const PACKET_BITS: u64 = 1500 * 8;
/// Expiry of the sessions that clients keep alive.
const SESSION_EXPIRY: Duration = Duration::from_secs(1);
/// Minimum goodput, as a fraction of the peak.
const GOODPUT_MIN: f64 = 0.5;
/// Minimum Jain's index. It's 0.5 if one of two clients starves.
const FAIRNESS_MIN: f64 = 0.55;
/// Link queueing that a client with a small window tolerates, on top of half its base round trip.
const JITTER: Duration = Duration::from_millis(8);
/// Longest time over which a client with a small window paces a request's packets.
const PACING_MAX: Duration = Duration::from_millis(20);
/// Time limit for recovery, once all followers have caught up.
const RECOVERY_MAX: Duration = Duration::from_secs(3);
/// Limit on a burst's operations in flight: 1.5 times the initial window.
const BURST_MAX: usize = 48;
/// Operations per second of the light second flow. Its requests are large if the main flow's are
/// small, and vice versa.
const SECOND_FLOW_RATE: f64 = 40.0;
/// A request size that takes three packets.
const LONG: usize = 3_000;

/// What limits a cluster's capacity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bottleneck {
    /// The service's time per request.
    Service(Duration),
    /// A node's CPU time per datagram.
    Cpu(Duration),
    /// The bandwidth of all links.
    Link {
        /// Bandwidth in Mbit/s.
        megabits: u64,
        /// How long a full queue takes to drain.
        queue: Duration,
        /// Request size in bytes.
        len: usize,
    },
}

/// Options of the overload phase. Mode, nodes and disks come from the enclosing run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Overload {
    /// What limits the capacity.
    pub bottleneck: Bottleneck,
    /// Number of clients. Reduced if the peak is below 6 operations per second per client.
    pub clients: usize,
    /// Offered load, as a multiple of the cluster's peak goodput.
    pub load: f64,
    /// Whether the requests read or write.
    pub class: Class,
    /// Whether to add a few requests of a very different size. Ignored with more than 8 clients.
    pub mixes_lengths: bool,
    /// One-way delay between the clients and the nodes.
    pub client_distance: Duration,
    /// One-way delay between the leader and its followers.
    pub follower_distance: Duration,
}

impl Overload {
    /// Generates the options, if the run includes this phase.
    pub(super) fn draw(draw: Sampler) -> Option<Self> {
        if !draw.chance("overload", SHARE) {
            return None;
        }

        let distance = |name: &str, length: &str| {
            if draw.chance(name, 0.2) {
                draw.micros(length, 1_000..=8_000)
            } else {
                Duration::ZERO
            }
        };
        Some(Self {
            bottleneck: match draw.range("bottleneck", 0..3) {
                0 => Bottleneck::Service(draw.micros("overloaded service", 800..=1_800)),
                1 => Bottleneck::Cpu(draw.micros("overloaded processor", 150..=250)),
                _ => Bottleneck::Link {
                    // On slower links, even one full packet exceeds the target delay.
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

    /// Moves clients and followers next to the leader.
    pub(super) fn remove_distances(&mut self) {
        self.client_distance = Duration::ZERO;
        self.follower_distance = Duration::ZERO;
    }

    /// Replaces narrow links with a slow service.
    pub(super) fn widen_links(&mut self) {
        if let Bottleneck::Link { .. } = self.bottleneck {
            self.bottleneck = Bottleneck::Service(Duration::from_millis(1));
        }
    }

    fn setup(&self, options: &Options) -> Setup {
        let mut setup = Setup::new(options.seed, self.clients, Duration::ZERO);
        setup.client_distance = self.client_distance;
        setup.follower_distance = self.follower_distance;
        setup.class = self.class;
        setup.datagram_time = Duration::ZERO;

        let has_log = options.cluster.mode != Mode::Unreplicated;
        // In `raft` mode, the leader's link to its followers fills up first. No window limits the
        // bytes on it, so sessions could expire while stuck behind request bodies.
        let is_narrow = matches!(self.bottleneck, Bottleneck::Link { .. });
        let mode = if is_narrow && options.cluster.mode == Mode::Raft {
            Mode::Hovercraft
        } else {
            options.cluster.mode
        };

        let world = &mut setup.world;
        world.checks = true;
        world.collect = true;
        world.unicast = options.network.unicast;
        world.nodes = if has_log {
            options.cluster.nodes.min(3)
        } else {
            1
        };
        if world.nodes == 1 {
            setup.follower_distance = Duration::ZERO;
        }
        world.node.mode = mode;
        world.aggregators = options.cluster.aggregators().min(1);
        world.node.durable = options.disks.is_durable();
        world.disk = options.disks.speed.unwrap_or_default();
        world.client.timeout = CALL_TIMEOUT;
        // Like production clients, except in `raft` mode: there the leader alone would execute a
        // light load's reads, and a third of the three nodes' peak would saturate it.
        world.client.direct_reads = options.clients.direct_reads && mode != Mode::Raft;
        if options.clients.bundles.is_some() {
            world.client.bundle_max = BUNDLE_MAX.into();
        }
        world.client.single_reads_to_group = true;
        if has_log && self.clients <= 32 {
            world.client.session_expiry = Some(SESSION_EXPIRY);
        }
        if !mode.is_spread() {
            world.client.fan_out = Route::Sticky;
        }

        match self.bottleneck {
            // The nodes share the reads, which would triple the simulator's work.
            Bottleneck::Service(time) if setup.class == Class::Read => {
                setup.service_time = time * 2
            }
            Bottleneck::Service(time) => setup.service_time = time,
            Bottleneck::Cpu(time) => {
                setup.datagram_time = time;
                world.read_batch_max = 8;
            }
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

    /// Returns a rough lower bound on the bottleneck's time per operation.
    fn operation_time(&self) -> Duration {
        match self.bottleneck {
            Bottleneck::Service(time) => time,
            Bottleneck::Cpu(time) => time * 3,
            Bottleneck::Link { megabits, len, .. } => {
                Duration::from_micros(len as u64 * 8 / megabits)
            }
        }
    }

    /// Measures the peak goodput with one client, whose fixed window just saturates the cluster.
    ///
    /// Congestion control is off so that a bug in it can't lower the bounds. Bundles are off
    /// because a light load couldn't form them.
    fn peak(&self, setup: &Setup) -> f64 {
        let mut setup = setup.clone();
        setup.world.clients = 1;
        setup.world.checks = false;
        setup.world.client.congestion_control = false;
        setup.world.client.bundle_max = 1;
        // Retransmitting requests that are merely queued would lower the peak.
        setup.world.client.retransmit_min = CALL_TIMEOUT;
        setup.world.client.retransmit_max = CALL_TIMEOUT;

        let round_trip = setup.idle_latency(setup.len) + TARGET_DELAY;
        let window = round_trip.div_duration_f64(self.operation_time()) as usize + 1;
        let flows = [setup.flow(Pace::InFlight(window))];
        let mut experiment = Experiment::new(&setup);
        experiment.offer(&flows, round_trip * 3);
        let span = experiment.offer(&flows, (round_trip * 5).max(self.operation_time() * 40));
        experiment.measure(&span, 0).goodput().max(1.0)
    }

    /// Runs the phase. Its cluster is stored in `slot`, so that it's still available after a panic.
    pub(super) fn run(
        &self,
        options: &Options,
        recording: Option<RecordingConfig>,
        slot: &mut Option<Experiment>,
    ) -> Verdict {
        let mut setup = self.setup(options);
        let peak = self.peak(&setup);
        setup.world.clients = self.clients.min(peak as usize / 6).max(1);
        setup.world.recording = recording;
        let experiment = slot.insert(Experiment::new(&setup));
        if let Err(what) = check_single_client(experiment, &setup) {
            return Verdict::Liveness(format!("in the overload phase, {what}"));
        }
        if let Err(what) = self.overload(experiment, &setup, peak) {
            miss_bound(experiment, &what);
        }
        let result = self.recover(experiment, &setup, peak);

        if let Some(violation) = experiment.world().observer().violation() {
            return Verdict::Safety(violation.clone());
        }
        if let Some(what) = experiment.sent_but_not_executed() {
            return Verdict::Safety(Violation::InvalidReply { what });
        }

        let terms = experiment.elections();
        let sessions = experiment.expired_sessions();
        if terms > 0 || sessions > 0 {
            let what = format!("there were {terms} new terms and {sessions} expired sessions");
            miss_bound(experiment, &what);
        }
        match result {
            Ok(()) => Verdict::Clean,
            Err(what) => Verdict::Liveness(format!("in the overload phase, {what}")),
        }
    }

    /// Offers the overload until an interval meets all bounds, or describes the one that it misses.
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
                ..setup.flow(Pace::Rate(SECOND_FLOW_RATE))
            });
        }

        let start = experiment.offer(&flows, ADAPTATION_MIN).start;
        let deadline = start + ADAPTATION_MAX;
        // Everything sent before the first congestion signal has to pass the bottleneck, even after
        // it timed out. Sockets never drop, so a node also reads about two retransmissions of each.
        let datagram_time = match self.bottleneck {
            Bottleneck::Link { megabits, .. } => Duration::from_micros(PACKET_BITS / megabits),
            Bottleneck::Service(_) | Bottleneck::Cpu(_) => setup.datagram_time * 3,
        };
        let drained_at =
            start + CALL_TIMEOUT + datagram_time * FIRST_DATAGRAMS * setup.world.clients as u32;

        loop {
            let span = experiment.offer(&flows, INTERVAL);
            let measured = experiment.measure(&span, 0);
            if measured.answered() == 0 && span.end >= drained_at {
                return Err(format!(
                    "no operation is answered for {INTERVAL:?} ({measured})"
                ));
            }

            let is_starved = flows.len() > 1 && experiment.measure(&span, 1).answered() == 0;
            let result = if is_starved {
                Err("requests of the other size starve".to_owned())
            } else {
                self.check_bounds(setup, peak, &measured)
            };
            let Err(what) = result else {
                return Ok(());
            };
            if span.end >= deadline || experiment.world().observer().violation().is_some() {
                return Err(format!("after {ADAPTATION_MAX:?} {what} ({measured})"));
            }
        }
    }

    /// Offers a light load after the overload. Fails if the cluster never recovers.
    fn recover(&self, experiment: &mut Experiment, setup: &Setup, peak: f64) -> Result<(), String> {
        // Followers first have to fetch what a full link dropped, which may be most of the
        // requests.
        let light = setup.flow(Pace::Rate(self.light_rate(peak)));
        if !experiment.catch_up(&light, ADAPTATION_MAX) {
            let what = |limit| format!("a follower has not caught up {limit:?} after the overload");
            miss_bound(experiment, &what(ADAPTATION_MAX));
            if !experiment.catch_up(&light, STALL_LIMIT) {
                return Err(what(STALL_LIMIT));
            }
        }

        let prompt = setup.prompt() + self.operation_time() * 4;
        if experiment.recover(&light, prompt, RECOVERY_MAX).is_none() {
            let what =
                format!("a light load is not answered within {prompt:?} after {RECOVERY_MAX:?}");
            miss_bound(experiment, &what);
            // Slow replies only miss the bound, but calls that keep timing out are a collapse.
            if experiment
                .recover(&light, CALL_TIMEOUT, STALL_LIMIT)
                .is_none()
            {
                return Err(format!(
                    "a light load still times out after {STALL_LIMIT:?}"
                ));
            }
        }
        Ok(())
    }

    /// Returns a rate that the cluster handles easily. Operations share datagrams at the peak, but
    /// at a low rate each costs the leader up to six.
    fn light_rate(&self, peak: f64) -> f64 {
        match self.bottleneck {
            Bottleneck::Cpu(time) => (peak / 3.0).min(1.0 / (time * 9).as_secs_f64()),
            Bottleneck::Service(_) | Bottleneck::Link { .. } => peak / 3.0,
        }
    }

    /// Returns the bound on the p90 latency.
    fn latency_max(&self, setup: &Setup) -> Duration {
        let bound =
            TARGET_DELAY * 20 + setup.idle_latency(setup.len) * 2 + self.operation_time() * 20;
        if !matches!(self.bottleneck, Bottleneck::Link { .. }) {
            return bound;
        }

        // Clients mistake some link queueing for jitter and leave it standing. The request, its
        // entry and the acknowledgement each wait in that queue.
        let half_of_base = setup.client_distance + setup.follower_distance;
        let tolerated = half_of_base + JITTER;
        // Latency counts from the first packet, but the leader needs the last.
        let paced = if setup.len < LONG {
            Duration::ZERO
        } else {
            PACING_MAX
        };
        bound + tolerated * 3 + paced
    }

    /// Checks the main flow's goodput, latency and fairness.
    fn check_bounds(&self, setup: &Setup, peak: f64, measured: &Measurement) -> Result<(), String> {
        if measured.goodput() < peak * GOODPUT_MIN {
            return Err(format!("the goodput is far below the peak of {peak:.0}/s"));
        }
        let bound = self.latency_max(setup);
        if measured.flight_time(0.9) > bound {
            return Err(format!(
                "a tenth of the sent operations take over {bound:.1?}"
            ));
        }

        // With few replies per client, fairness is just noise.
        let is_noise = measured.answered() < 10 * setup.world.clients as u64;
        // Each client estimates the base round trip itself, and the highest estimate wins most of a
        // link.
        let is_link = matches!(self.bottleneck, Bottleneck::Link { .. });
        if !is_noise && !is_link && measured.fairness() < FAIRNESS_MIN {
            return Err("equal clients get unequal shares".to_owned());
        }
        Ok(())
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

fn miss_bound(experiment: &mut Experiment, what: &str) {
    let what = format!("in the overload phase, {what}");
    experiment.world_mut().miss_bound(what);
}

/// Has one client send small requests one at a time, and then a burst. Fails if the client
/// exceeds its limit on bursts.
fn check_single_client(experiment: &mut Experiment, setup: &Setup) -> Result<(), String> {
    let flow = |in_flight| {
        [Flow {
            clients: 0..1,
            len: SHORT,
            ..setup.flow(Pace::InFlight(in_flight))
        }]
    };
    let span = experiment.offer(&flow(1), setup.idle_latency(SHORT) * 40);
    let held = experiment.measure(&span, 0).longest_hold();
    if !held.is_zero() {
        let what = format!("a single client with one operation in flight pauses for {held:?}");
        miss_bound(experiment, &what);
    }

    experiment.offer(&flow(BURST_MAX + 1), Duration::ZERO);
    let client = experiment.world().client(0).core();
    let sent = client.outstanding() - client.held();
    if sent > BURST_MAX {
        return Err(format!(
            "a client that has had one operation in flight sends {sent} at once"
        ));
    }
    Ok(())
}
