//! Traffic budgets for a fault-free cluster.
//!
//! The budgets derive from docs/internals/protocol/normal-case.md. A multicast counts once.

use std::ops::{Add, Mul};
use std::time::Duration;

use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::message::ENVELOPE_LEN;
use hovercraft_core::{LogIndex, Mode, Timing};
use r2p2::Instant;
use r2p2::wire::{HEADER_LEN, SEAL_LEN};

use crate::World;
use crate::swarm::timing::StallTimer;
use crate::world::{Sent, Traffic};

/// Allowance for imprecise timers, and for timeouts that fire just before the reply arrives.
const SLACK: f64 = 1.25;
/// Interval of state hashes, and of announcements to a gateway or router.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
const KEEP_ALIVES_PER_EXPIRY: u32 = 4;
/// Size of a message without payload: header, envelope and a dozen numbers.
const EMPTY_MESSAGE_LEN: usize = HEADER_LEN + ENVELOPE_LEN + 12 * 8;
const BYTES_PER_MEMBER: usize = 64;

const IDLE_MEASUREMENT_TICKS: u32 = 50;
/// Bound on the time for traffic to fall to the idle level. A follower may wait 7 s for a snapshot.
const IDLE_BOUND: Duration = Duration::from_secs(8);

/// Runs until the traffic has fallen to the idle level. Fails if it never does.
pub(super) fn await_idle(world: &mut World, is_impaired: bool) -> Result<(), String> {
    let timer = StallTimer::start(world, IDLE_BOUND);
    loop {
        let meter = Meter::start(world);
        world.run_for(world.config().node.timing.tick * IDLE_MEASUREMENT_TICKS);
        match meter.check(world, "an idle cluster", &[], is_impaired) {
            Ok(()) => return Ok(()),
            Err(excess) => timer.check(world, &excess)?,
        }
    }
}

/// An operation's request and reply sizes, in bytes.
pub type Lengths = (usize, usize);

/// Checks a cluster's traffic against a budget.
pub struct Meter {
    // Counter values at the start.
    since: Instant,
    sent: Sent,
    traffic: Traffic,
    last: LogIndex,
    messages: u64,
    probes: Vec<u64>,
    forwarded_operations: Vec<Lengths>,
}

impl Meter {
    /// Starts measuring.
    pub fn start(world: &World) -> Self {
        Self {
            since: world.now(),
            sent: world.network().sent(),
            traffic: world.network().traffic().clone(),
            last: last_index(world),
            messages: events_sent(world),
            probes: probes(world).collect(),
            forwarded_operations: Vec::new(),
        }
    }

    /// Budgets for a logged operation that was sent to only one node, so that the others fetch its
    /// body.
    pub(super) fn allow_forward_ids(&mut self, lengths: Lengths) {
        self.forwarded_operations.push(lengths);
    }

    pub(super) fn sent(&self, world: &World) -> Sent {
        let now = world.network().sent();
        Sent {
            datagrams: now.datagrams - self.sent.datagrams,
            bytes: now.bytes - self.sent.bytes,
        }
    }

    /// Fails if the traffic since the start, during which clients ran `operations`, exceeds the
    /// budget.
    ///
    /// `what` describes the cluster in the error. Set `is_impaired` under a lasting fault, when
    /// any follower may need unicast copies.
    pub fn check(
        &self,
        world: &World,
        what: &str,
        operations: &[Lengths],
        is_impaired: bool,
    ) -> Result<(), String> {
        // A client without operations must not probe.
        let probing = if operations.is_empty() {
            0
        } else {
            self.probing_clients(world)
        };
        let prices = Prices::of(world, is_impaired, probing);

        let mut work = Cost::default();
        for &lengths in operations {
            work = work + prices.operation(lengths);
        }
        for &lengths in &self.forwarded_operations {
            work = work + prices.forward_ids(lengths);
        }
        if prices.mode == Mode::Unreplicated || prices.members <= 1.0 {
            // Without followers, an entry's price doesn't cover the request that opens a session.
            let other_entries =
                last_index(world).saturating_sub(self.last + operations.len() as u64);
            work = work + prices.session_update() * other_entries as f64;
        }
        self.check_budget(world, what, work, &prices)
    }

    /// Fails if the traffic since the start exceeds the budget for one node sending another `count`
    /// pieces of `len` bytes. The receiver may report each piece as received, stored and applied.
    pub fn check_transfer(
        &self,
        world: &World,
        what: &str,
        count: usize,
        len: usize,
    ) -> Result<(), String> {
        let prices = Prices::of(world, true, self.probing_clients(world));
        let per_piece = prices.message(len) + prices.message(0) * 3.0;
        self.check_budget(world, what, per_piece * count as f64, &prices)
    }

    fn probing_clients(&self, world: &World) -> usize {
        probes(world)
            .zip(&self.probes)
            .filter(|(now, before)| now > *before)
            .count()
    }

    /// Counts a multicast once per receiver.
    fn sent_by_kind(&self, world: &World) -> impl Iterator<Item = (&'static str, u64)> {
        let kinds = world.network().traffic().iter().zip(self.traffic.iter());
        kinds.map(|((kind, now), (_, before))| (kind, now.sent - before.sent))
    }

    fn check_budget(
        &self,
        world: &World,
        what: &str,
        work: Cost,
        prices: &Prices,
    ) -> Result<(), String> {
        let time = world.now().since(self.since);
        let sent = self.sent(world);
        let entries = last_index(world).saturating_sub(self.last);
        let messages = events_sent(world).saturating_sub(self.messages);

        // Budget only for the state hashes actually sent, so that an unused allowance can't hide
        // other traffic.
        let (_, hashes) = self
            .sent_by_kind(world)
            .find(|(kind, _)| *kind == "state_hash")
            .expect("`Traffic` has this kind");
        let hashes = prices.message(0) * prices.hashes_max(time, entries).min(hashes as f64);
        let log = prices.entry() * entries as f64 + hashes;
        let events = prices.event() * messages as f64;
        let budget = (prices.idle(time) + prices.probes(time) + log + events + work) * SLACK;
        if sent.datagrams as f64 <= budget.datagrams && sent.bytes as f64 <= budget.bytes {
            return Ok(());
        }

        let kinds = self.sent_by_kind(world).filter(|(_, count)| *count > 0);
        let kinds: Vec<String> = kinds
            .map(|(kind, count)| format!("{count} {kind}"))
            .collect();
        Err(format!(
            "{what} sends {} datagrams with {} bytes in {time:?} and for {entries} entries, \
             but needs at most {:.0} with {:.0} bytes; the receivers get {}",
            sent.datagrams,
            sent.bytes,
            budget.datagrams,
            budget.bytes,
            kinds.join(", ")
        ))
    }
}

fn last_index(world: &World) -> LogIndex {
    let nodes = (1..=world.hosts()).filter_map(|id| world.node(id));
    nodes
        .map(|node| node.consensus().log().last().max(node.applied()))
        .max()
        .unwrap_or(0)
}

fn events_sent(world: &World) -> u64 {
    (1..=world.hosts())
        .filter_map(|id| world.applier(id))
        .map(|applier| applier.counters().messages_sent)
        .sum()
}

fn probes(world: &World) -> impl Iterator<Item = u64> {
    world
        .clients()
        .iter()
        .map(|client| client.counters().probes_sent)
}

/// Returns how often a periodic timer can fire within `time`, given that clocks run up to 10% fast
/// and it may fire at the very start.
fn firings_max(time: Duration, every: Duration) -> f64 {
    (1.1 * time.div_duration_f64(every)).ceil()
}

#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    datagrams: f64,
    bytes: f64,
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            datagrams: self.datagrams + other.datagrams,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Mul<f64> for Cost {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self {
            datagrams: self.datagrams * factor,
            bytes: self.bytes * factor,
        }
    }
}

/// The cost of each part of the protocol's normal case, for one cluster.
struct Prices {
    mode: Mode,
    timing: Timing,
    /// Maximum packet size in bytes, before sealing.
    packet_max: usize,
    seal_len: usize,
    /// Includes dead members.
    members: f64,
    /// Includes nodes that are no longer members.
    running: f64,
    /// Running nodes that may be out of contact with a leader.
    strays: f64,
    /// Datagrams to get one message from a node to all others.
    to_group: f64,
    /// Datagrams to get one packet from a client to all nodes that need it.
    to_nodes: f64,
    /// 1 with a gateway or router, otherwise 0.
    frontends: f64,
    /// Replies per request: 2 if a direct copy may execute before the gateway's copy arrives.
    answers: f64,
    /// Messages per state hash: 2 if one for the plain fields may come with it.
    per_hash: f64,
    session_clients: f64,
    probing_clients: f64,
    own_expiry: Option<Duration>,
}

impl Prices {
    fn of(world: &World, is_impaired: bool, probing: usize) -> Self {
        let config = world.config();
        let running = world.running();
        let one_if = |is_counted: bool| f64::from(u8::from(is_counted));
        let is_running = |member| {
            running
                .iter()
                .any(|id| world.host(*id).member() == Some(member))
        };
        let members = world
            .nodes()
            .members()
            .map(|members| members.members.keys().copied());
        let (member_count, living) = members.map_or((running.len(), 0), |ids| {
            (ids.len(), ids.filter(|member| is_running(*member)).count())
        });
        let members = member_count as f64;
        let living = living as f64;
        let mut nodes = running.iter().filter_map(|id| world.node(*id));
        let is_typed = nodes.any(|node| node.consensus().settings().service.is_typed());
        let running = running.len() as f64;

        // The leader unicasts to each follower that doesn't answer its multicast
        // (docs/internals/protocol/networks.md#networks-without-multicast).
        let copies = if is_impaired {
            members - 1.0
        } else {
            members - living
        };
        let frontends = one_if(config.gateway.is_some() || config.router.is_some());

        // A client that is remote or has lost requests sends copies until every node has answered
        // its probe. Idle clients don't probe, so this outlasts the faults.
        let doubts_multicast = probing > 0
            || world
                .clients()
                .iter()
                .any(|client| !client.core().unreached().is_empty());
        let has_copies = config.unicast
            || config.client.remote
            || doubts_multicast
            || is_impaired
            || living < members;
        let receivers = if config.router.is_some() {
            0.0
        } else {
            f64::from(config.hosts())
        };

        let per_multicast = if config.unicast {
            members - 1.0 + one_if(config.aggregators > 0)
        } else {
            1.0
        };
        Self {
            mode: config.node.mode,
            timing: config.node.timing,
            packet_max: config.client.packet_max.min(config.node.limits.packet_max),
            seal_len: if config.seals { SEAL_LEN } else { 0 },
            members,
            running,
            strays: running - living + 2.0 * one_if(is_impaired),
            to_group: copies + per_multicast,
            to_nodes: frontends + 1.0 + if has_copies { receivers } else { 0.0 },
            frontends,
            answers: 1.0 + one_if(has_copies && config.gateway.is_some()),
            per_hash: 1.0 + one_if(is_typed),
            session_clients: config.clients.saturating_sub(config.plain_clients) as f64,
            probing_clients: probing as f64,
            own_expiry: config.client.session_expiry,
        }
    }

    fn message(&self, len: usize) -> Cost {
        let datagrams = len.div_ceil(self.packet_max - EMPTY_MESSAGE_LEN).max(1);
        Cost {
            datagrams: datagrams as f64,
            bytes: (len + datagrams * (EMPTY_MESSAGE_LEN + self.seal_len)) as f64,
        }
    }

    fn member_list(&self) -> Cost {
        self.message(BYTES_PER_MEMBER * self.members as usize)
    }

    /// One message with `len` bytes of entries from the leader to all followers, plus their
    /// replies.
    fn round(&self, len: usize) -> Cost {
        let direct = self.message(len) * self.to_group + self.message(0) * (self.running - 1.0);
        // The aggregator forwards an Append and announces its commit.
        let aggregated = self.message(len) + self.member_list() * self.to_group;
        match self.mode {
            Mode::Unreplicated => Cost::default(),
            Mode::Raft if len > 0 => direct + self.message(len) * (self.members - 1.0),
            Mode::HovercraftPlusPlus if len > 0 => direct + aggregated,
            _ => direct,
        }
    }

    /// Heartbeats, announcements, elections and keep-alives within `time`.
    fn idle(&self, time: Duration) -> Cost {
        let times = |every| firings_max(time, every);
        let others = self.members - 1.0;
        let announcements =
            self.message(0) * others * self.per_hash + self.member_list() * self.frontends;
        // A leaderless node asks for votes and the membership, and every member answers.
        let queries = (self.message(0) * 2.0 * others) * times(self.timing.election_min())
            + (self.message(0) + self.member_list()) * others * times(QUERY_INTERVAL);
        let has_log = f64::from(u8::from(self.mode != Mode::Unreplicated));
        let keep_alives = self
            .own_expiry
            .map_or(0.0, |expiry| times(expiry / KEEP_ALIVES_PER_EXPIRY));

        self.round(0) * times(self.timing.tick * Timing::HEARTBEAT_TICKS as u32)
            + announcements * self.running * times(ANNOUNCE_INTERVAL)
            + queries * self.strays * has_log
            + self.session_update() * self.session_clients * keep_alives
    }

    /// Path probes within `time`.
    ///
    /// A client probes the group and each node, and each node replies with the membership.
    fn probes(&self, time: Duration) -> Cost {
        let probes =
            self.message(0) * (1.0 + self.running) + self.member_list() * 2.0 * self.running;
        probes * self.probing_clients * firings_max(time, PROBE_INTERVAL)
    }

    /// Bounds the state hashes that new entries add to the periodic ones.
    fn hashes_max(&self, time: Duration, entries: u64) -> f64 {
        if entries == 0 {
            return 0.0;
        }

        // A node sends a hash after the first entry of each log time period, and after the last
        // entry before a pause, which may predate the measurement
        // (docs/internals/protocol/divergence.md#replicas-that-differ).
        let new_hashes =
            (2.0 * firings_max(time, ANNOUNCE_INTERVAL) + 1.0).min(entries as f64 + 1.0);
        // A follower sends an empty hash to report that it has stored more.
        let stored_reports = firings_max(time, self.timing.election_min());
        self.running
            * (new_hashes * self.per_hash * (self.members - 1.0) + stored_reports * self.to_group)
    }

    /// One log entry: its Append, commit notice, and stored and applied acknowledgements.
    fn entry(&self) -> Cost {
        self.round(ENTRY_LEN) + self.round(0)
    }

    /// A request, its reply and FEEDBACK.
    fn operation(&self, (request, reply): Lengths) -> Cost {
        // In `raft` mode, the body travels with its entry.
        let replicas = if self.mode == Mode::Raft {
            self.members - 1.0
        } else {
            0.0
        };
        // A client pulls a large reply, and a direct read asks the leader for its index.
        let queries = self.message(0) * (self.message(reply).datagrams + 1.0 + self.frontends);
        self.message(request) * (self.to_nodes + replicas)
            + (self.message(reply) + queries) * self.answers
    }

    /// Extra cost when only one node received a request: the ForwardIds message, a search for the
    /// body in which every other node may ask all its peers, and a client retransmission.
    fn forward_ids(&self, lengths: Lengths) -> Cost {
        let others = self.members - 1.0;
        let search = self.message(0) * 2.0 * others + self.message(lengths.0);
        self.message(0) + search * others + self.operation(lengths)
    }

    fn event(&self) -> Cost {
        self.message(self.packet_max - EMPTY_MESSAGE_LEN) + self.session_update()
    }

    /// A keep-alive or SACK, its reply and FEEDBACK.
    fn session_update(&self) -> Cost {
        self.message(0) * (self.to_nodes + (1.0 + self.frontends) * self.answers)
    }
}
