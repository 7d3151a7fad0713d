//! The traffic that a cluster without faults may cause.
//!
//! A [`Meter`] counts what all processes send, and compares it with a budget. The budget follows
//! from the normal case of the protocol (docs/internals/protocol/normal-case.md): so much for each
//! heartbeat, for each log entry and for each operation. A multicast counts once, as on the link of
//! its sender.

use std::ops::{Add, Mul};
use std::time::Duration;

use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::message::ENVELOPE_LEN;
use hovercraft_core::{LogIndex, Mode, Timing};
use r2p2::Instant;
use r2p2::wire::{HEADER_LEN, SEAL_LEN};

use crate::World;
use crate::checkers::{self, Violation};
use crate::world::{Sent, Traffic};

/// Factor by which the traffic may exceed that of the normal case. Timers are not exact, and a
/// timeout may end just before the reply arrives.
const SLACK: f64 = 1.25;
/// Interval at which nodes send their state hashes, and announce themselves to a gateway or router.
pub(super) const ANNOUNCED_EVERY: Duration = Duration::from_millis(250);
/// Shortest interval at which a node asks another node for the membership, or introduces its
/// process.
const ASKED_EVERY: Duration = Duration::from_millis(100);
/// Shortest interval at which a client probes its paths to the nodes.
const PROBED_EVERY: Duration = Duration::from_millis(400);
/// Number of keep-alives within the expiry time of a session.
const KEEP_ALIVES: u32 = 4;
/// Length of a message without entries and bodies: header, envelope, and a dozen numbers.
const SHORT_LEN: usize = HEADER_LEN + ENVELOPE_LEN + 12 * 8;
/// Bytes that a list of the members, or of their acknowledgements, has for each of them.
const MEMBER_LEN: usize = 64;

/// Duration of one measurement of an idle cluster, in ticks.
const IDLE_TICKS: u32 = 50;
/// Time within which a cluster's traffic must fall to the idle level. A follower may wait 7 s for a
/// snapshot.
const REST_WITHIN: Duration = Duration::from_secs(8);

/// Runs a world without any operation, until its traffic is that of an idle cluster.
///
/// `is_impaired` says that a fault lasts, so that any follower may need copies.
///
/// # Errors
/// The traffic stays higher.
pub(super) fn come_to_rest(world: &mut World, is_impaired: bool) -> checkers::Result {
    let end = world.now() + REST_WITHIN;
    loop {
        let meter = Meter::start(world);
        world.run_for(world.config().node.timing.tick * IDLE_TICKS);
        let found = meter.check(world, "an idle cluster", &[], is_impaired);
        if found.is_ok() || world.now() >= end || world.observer().violation().is_some() {
            return found;
        }
    }
}

/// The lengths of the request and the reply of an operation, in bytes.
pub type Lengths = (usize, usize);

/// Measures the traffic of a simulated cluster against a budget. It holds the counts from the start
/// of the measurement.
pub struct Meter {
    since: Instant,
    sent: Sent,
    traffic: Traffic,
    last: LogIndex,
    messages: u64,
    /// Number of probes that each client has sent.
    probes: Vec<u64>,
    /// Request and reply lengths of the operations that were passed to [`Self::allow_forward_ids`].
    by_forward_ids: Vec<Lengths>,
}

impl Meter {
    /// Begins to measure the traffic of a world.
    pub fn start(world: &World) -> Self {
        let sent = world.network().sent();
        let traffic = world.network().traffic().clone();
        let last = last_index(world);
        let messages = messages(world);
        let probes = probes(world).collect();
        Self {
            since: world.now(),
            sent,
            traffic,
            last,
            messages,
            probes,
            by_forward_ids: Vec::new(),
        }
    }

    /// Extends the budget for an operation that must be ordered in the log, but that its client
    /// sends to one node only. The other nodes must then fetch its body.
    pub(super) fn allow_forward_ids(&mut self, lengths: Lengths) {
        self.by_forward_ids.push(lengths);
    }

    /// Returns what all processes have sent since the start.
    pub(super) fn sent(&self, world: &World) -> Sent {
        let now = world.network().sent();
        Sent {
            datagrams: now.datagrams - self.sent.datagrams,
            bytes: now.bytes - self.sent.bytes,
        }
    }

    /// Checks the traffic since the start, during which clients have executed these `operations`.
    /// `what` names the cluster in a violation. `is_impaired` says that a fault lasts, so that any
    /// follower may need unicast copies.
    ///
    /// # Errors
    /// The processes have sent more datagrams or more bytes than the budget allows.
    pub fn check(
        &self,
        world: &World,
        what: &str,
        operations: &[Lengths],
        is_impaired: bool,
    ) -> checkers::Result {
        // A client without operations must not probe.
        let probing = if operations.is_empty() {
            0
        } else {
            self.probing_clients(world)
        };
        let prices = Prices::of(world, is_impaired, probing);
        let mut work = operations.iter().fold(Cost::default(), |sum, lengths| {
            sum + prices.operation(*lengths)
        });
        work = self
            .by_forward_ids
            .iter()
            .fold(work, |sum, lengths| sum + prices.forward_ids(*lengths));
        if prices.mode == Mode::Unreplicated || prices.members <= 1.0 {
            // Without followers, the price of an entry does not cover the request for a session.
            let others = last_index(world).saturating_sub(self.last + operations.len() as u64);
            work = work + prices.update() * others as f64;
        }
        self.compare(world, what, work, &prices)
    }

    /// Checks the traffic since the start, during which one node has received `count` pieces of
    /// `len` bytes each from another node. For each piece, the receiver may report that it has
    /// arrived, is stored, and is applied.
    ///
    /// # Errors
    /// The processes have sent more datagrams or more bytes than the budget allows.
    pub fn check_transfer(
        &self,
        world: &World,
        what: &str,
        count: usize,
        len: usize,
    ) -> checkers::Result {
        let prices = Prices::of(world, true, self.probing_clients(world));
        self.compare(
            world,
            what,
            (prices.message(len) + prices.message(0) * 3.0) * count as f64,
            &prices,
        )
    }

    /// Returns the number of clients that have sent a probe since the start.
    fn probing_clients(&self, world: &World) -> usize {
        probes(world)
            .zip(&self.probes)
            .filter(|(now, before)| now > *before)
            .count()
    }

    /// Returns the number of datagrams of each kind since the start. A multicast counts once for
    /// each receiver.
    fn kinds(&self, world: &World) -> impl Iterator<Item = (&'static str, u64)> {
        let kinds = world.network().traffic().iter().zip(self.traffic.iter());
        kinds.map(|((kind, now), (_, before))| (kind, now.sent - before.sent))
    }

    fn compare(&self, world: &World, what: &str, work: Cost, prices: &Prices) -> checkers::Result {
        let time = world.now().since(self.since);
        let sent = self.sent(world);
        let entries = last_index(world).saturating_sub(self.last);
        let messages = messages(world).saturating_sub(self.messages);
        // Most measurements see few of the possible hashes. Their price must not hide other
        // traffic.
        let (_, hashes) = self
            .kinds(world)
            .find(|(kind, _)| *kind == "state_hash")
            .expect("`Traffic` has this kind");
        let hashes = prices.message(0) * prices.hashes_max(time, entries).min(hashes as f64);
        let log = prices.entry() * entries as f64 + hashes;
        let budget = (prices.idle(time)
            + prices.probes(time)
            + log
            + prices.event() * messages as f64
            + work)
            * SLACK;
        if sent.datagrams as f64 <= budget.datagrams && sent.bytes as f64 <= budget.bytes {
            return Ok(());
        }
        let kinds = self.kinds(world).filter(|(_, count)| *count > 0);
        let kinds: Vec<String> = kinds
            .map(|(kind, count)| format!("{count} {kind}"))
            .collect();
        Err(Violation::TooMuchTraffic {
            what: format!(
                "{what} sends {} datagrams with {} bytes in {time:?} and for {entries} entries, \
                 but needs at most {:.0} with {:.0} bytes; the receivers get {}",
                sent.datagrams,
                sent.bytes,
                budget.datagrams,
                budget.bytes,
                kinds.join(", ")
            ),
        })
    }
}

/// Returns the highest index in the log of any running node.
fn last_index(world: &World) -> LogIndex {
    let nodes = (1..=world.hosts()).filter_map(|id| world.node(id));
    nodes
        .map(|node| node.consensus().log().last().max(node.applied()))
        .max()
        .unwrap_or(0)
}

/// Returns the number of messages that the services of the running nodes have sent to clients.
fn messages(world: &World) -> u64 {
    (1..=world.hosts())
        .filter_map(|id| world.applier(id))
        .map(|applier| applier.counters().messages_sent)
        .sum()
}

/// Returns the number of probes that each client has sent.
fn probes(world: &World) -> impl Iterator<Item = u64> {
    world
        .clients()
        .iter()
        .map(|client| client.counters().probes_sent)
}

/// Returns how often a timer with the interval `every` can fire within `time`. Clocks are up to a
/// tenth too fast, and a timer may fire at the very start.
fn firings(time: Duration, every: Duration) -> f64 {
    (1.1 * time.div_duration_f64(every)).ceil()
}

/// An amount of traffic.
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

/// The cost of each part of the normal case in one cluster.
struct Prices {
    mode: Mode,
    timing: Timing,
    /// Maximum length of a packet in bytes, without the overhead of its encryption.
    packet_max: usize,
    /// Bytes that encryption and authentication add to each packet; 0 if packets are not protected.
    seal_len: usize,
    /// Number of members, including dead ones.
    members: f64,
    /// Number of running nodes, including those that are no longer members.
    running: f64,
    /// Number of running nodes that may be out of contact with a leader.
    strays: f64,
    /// Number of datagrams needed to send one message from a node to all others.
    to_group: f64,
    /// Number of datagrams needed to send one packet from a client to all nodes that need it.
    to_nodes: f64,
    /// 1 if there is a gateway or router, else 0.
    frontends: f64,
    /// Number of replies to one request. It can be 2, because a copy sent directly to the nodes may
    /// be executed before the gateway's copy arrives.
    answers: f64,
    /// Number of clients with sessions.
    clients: f64,
    /// Number of clients that probe their paths to the nodes.
    probing: f64,
    /// Expiry time of the sessions, if clients keep them alive.
    own_expiry: Option<Duration>,
}

impl Prices {
    fn of(world: &World, is_impaired: bool, probing: usize) -> Self {
        let config = world.config();
        let running = world.running();
        let count = |is_counted: bool| f64::from(u8::from(is_counted));
        let lives = |member| {
            running
                .iter()
                .any(|id| world.host(*id).member() == Some(member))
        };
        let members = world
            .nodes()
            .members()
            .map(|members| members.members.keys().copied());
        let (all, living) = members.map_or((running.len(), 0), |all| {
            (all.len(), all.filter(|member| lives(*member)).count())
        });
        let members = all as f64;
        let living = living as f64;
        let running = running.len() as f64;
        // A leader sends copies to each follower that does not answer its multicast
        // (docs/internals/protocol/networks.md#networks-without-multicast).
        let copies = if is_impaired {
            members - 1.0
        } else {
            members - living
        };
        let frontends = count(config.gateway.is_some() || config.router.is_some());
        // A client adds copies until each node has answered its probe, if it is remote or has lost
        // requests before. An idle client sends no probe, so its doubt outlasts the faults.
        let has_doubt = probing > 0
            || world
                .clients()
                .iter()
                .any(|client| !client.core().unreached().is_empty());
        let has_copies =
            config.unicast || config.client.remote || has_doubt || is_impaired || living < members;
        let receivers = if config.router.is_some() {
            0.0
        } else {
            f64::from(config.hosts())
        };
        Self {
            mode: config.node.mode,
            timing: config.node.timing,
            packet_max: config.client.packet_max.min(config.node.limits.packet_max),
            seal_len: if config.seals { SEAL_LEN } else { 0 },
            members,
            running,
            strays: running - living + 2.0 * count(is_impaired),
            to_group: copies
                + if config.unicast {
                    members - 1.0 + count(config.aggregators > 0)
                } else {
                    1.0
                },
            to_nodes: frontends + 1.0 + if has_copies { receivers } else { 0.0 },
            frontends,
            answers: 1.0 + count(has_copies && config.gateway.is_some()),
            clients: config.clients.saturating_sub(config.plain_clients) as f64,
            probing: probing as f64,
            own_expiry: config.client.session_expiry,
        }
    }

    /// Returns the traffic of one message with `len` bytes of entries and bodies.
    fn message(&self, len: usize) -> Cost {
        let datagrams = len.div_ceil(self.packet_max - SHORT_LEN).max(1);
        Cost {
            datagrams: datagrams as f64,
            bytes: (len + datagrams * (SHORT_LEN + self.seal_len)) as f64,
        }
    }

    /// Returns the traffic of one message that lists all members.
    fn list(&self) -> Cost {
        self.message(MEMBER_LEN * self.members as usize)
    }

    /// Returns the traffic of one message with `len` bytes of entries from the leader to all
    /// followers, including their replies.
    fn round(&self, len: usize) -> Cost {
        let direct = self.message(len) * self.to_group + self.message(0) * (self.running - 1.0);
        // The aggregator passes an Append on, and announces its commit.
        let aggregated = self.message(len) + self.list() * self.to_group;
        match self.mode {
            Mode::Unreplicated => Cost::default(),
            Mode::Raft if len > 0 => direct + self.message(len) * (self.members - 1.0),
            Mode::HovercraftPlusPlus if len > 0 => direct + aggregated,
            _ => direct,
        }
    }

    /// Returns the traffic that timers cause within `time`: heartbeats, announcements, elections
    /// and keep-alives.
    fn idle(&self, time: Duration) -> Cost {
        let times = |every| firings(time, every);
        let others = self.members - 1.0;
        let announcements = self.message(0) * others + self.list() * self.frontends;
        // A node without a leader asks for votes and for the members, and each member answers.
        let questions = (self.message(0) * 2.0 * others) * times(self.timing.election_min())
            + (self.message(0) + self.list()) * others * times(ASKED_EVERY);
        let has_log = f64::from(u8::from(self.mode != Mode::Unreplicated));
        self.round(0) * times(self.timing.tick * Timing::HEARTBEAT_TICKS as u32)
            + announcements * self.running * times(ANNOUNCED_EVERY)
            + questions * self.strays * has_log
            + self.update()
                * self.clients
                * self
                    .own_expiry
                    .map_or(0.0, |expiry| times(expiry / KEEP_ALIVES))
    }

    /// Returns the traffic of the clients' path probes within `time`. A client probes the group and
    /// each node, and each node replies with the membership.
    fn probes(&self, time: Duration) -> Cost {
        let probes = self.message(0) * (1.0 + self.running) + self.list() * 2.0 * self.running;
        probes * self.probing * firings(time, PROBED_EVERY)
    }

    /// Returns the maximum number of state hash datagrams that `entries` new entries cause within
    /// `time`. They are in addition to the periodic hashes in [`Self::idle`].
    fn hashes_max(&self, time: Duration, entries: u64) -> f64 {
        if entries == 0 {
            return 0.0;
        }
        // A node sends each new hash at once. It hashes after the first entry of each period of log
        // time, and after the last entry before a pause
        // (docs/internals/protocol/divergence.md#replicas-that-differ). That one may precede the
        // start.
        let new = (2.0 * firings(time, ANNOUNCED_EVERY) + 1.0).min(entries as f64 + 1.0);
        // With an empty hash, a follower tells the group that it has stored more
        // (docs/internals/protocol/restart.md).
        let stored = firings(time, self.timing.election_min());
        self.running * (new * (self.members - 1.0) + stored * self.to_group)
    }

    /// Returns the traffic of one log entry: its Append and commit notice, and the acknowledgements
    /// that it is stored and applied.
    fn entry(&self) -> Cost {
        self.round(ENTRY_LEN) + self.round(0)
    }

    /// Returns the traffic of one operation: its request, its reply, and the FEEDBACK to a gateway
    /// or router.
    fn operation(&self, (request, reply): Lengths) -> Cost {
        // In mode `raft` the body travels with its entry.
        let replicas = if self.mode == Mode::Raft {
            self.members - 1.0
        } else {
            0.0
        };
        // A client pulls a long reply, and a direct read asks the leader for its place.
        let questions = self.message(0) * (self.message(reply).datagrams + 1.0 + self.frontends);
        self.message(request) * (self.to_nodes + replicas)
            + (self.message(reply) + questions) * self.answers
    }

    /// Returns the extra traffic of an operation whose request only one node has received
    /// (docs/internals/protocol/loss.md#missing-body). It covers the ForwardIds message, and a
    /// search for the body in which each other node may ask all its peers. The client may
    /// retransmit the request meanwhile.
    fn forward_ids(&self, lengths: Lengths) -> Cost {
        let others = self.members - 1.0;
        let search = self.message(0) * 2.0 * others + self.message(lengths.0);
        self.message(0) + search * others + self.operation(lengths)
    }

    /// Returns the traffic of one message from the service to a client, including its selective
    /// acknowledgement (SACK).
    fn event(&self) -> Cost {
        self.message(self.packet_max - SHORT_LEN) + self.update()
    }

    /// Returns the traffic of one keep-alive or selective acknowledgement (SACK) of a client,
    /// including its reply and the FEEDBACK about it.
    fn update(&self) -> Cost {
        self.message(0) * (self.to_nodes + (1.0 + self.frontends) * self.answers)
    }
}
