//! The client's congestion control (docs/internals/protocol/flow-control.md): when the next
//! operation may be sent.
//!
//! As in Swift (SIGCOMM 2020) the client has two windows, and an operation needs room in both.
//!
//! | window | counts | shrinks for |
//! |---|---|---|
//! | `nodes` | operations | marked replies, DROPs, operations that were given up, silence |
//! | `network` | bytes of requests and of their expected replies | a round trip that is longer than its base, without the time in the servers; loss |
//!
//! Short and long requests each have the whole `network` window, so a short one never waits for a
//! long one that exceeds it. The packets of long replies, which the client requests (pulls), also
//! have the whole window.

use std::ops::Range;
use std::time::Duration;

use rand::Rng;

use super::config::ClientConfig;
use crate::congestion::{InFlight, PAUSE_MAX, PathDelay, TARGET_DELAY, Window, WindowLimits};
use crate::wire::{Pressure, Pull, Timing, UNASKED_PACKETS};
use crate::{Address, Instant};

/// Units that one operation occupies in the congestion window that limits the load on the nodes.
/// With this scale, the window can shrink to 1/1024 of an operation.
const OPERATION: usize = 1024;
/// Initial size of both of the client's congestion windows. The window that limits the load on the
/// nodes counts operations, and the window that limits the load on the network counts packets.
const INITIAL: usize = 32;
/// Bytes of a full packet on the wire.
const PACKET: usize = 1500;
/// Bytes that headers and encryption add to a request.
const OVERHEAD: usize = 150;
/// Longest time over which the packets of one request are paced. Meanwhile the congestion signals
/// about its first packet become stale, and the servers hold the incomplete request.
const PACING_MAX: Duration = Duration::from_millis(20);
/// Queueing delay that counts as a sign of overload even if it is measured only once. The client
/// measures it when it asks a node which packets of a request are missing. A single request of 64
/// kB causes less delay than this on a 20 Mbit/s link.
const LONG_QUEUE: Duration = Duration::from_millis(50);
/// Minimum number of lost packets, among those sent or requested together, that indicates a full
/// queue and not random loss.
const OVERFLOW_PACKETS: usize = 4;
/// Time after a congestion signal for which the client assumes that the queue still exists.
const MEMORY: Duration = Duration::from_secs(1);
/// If an operation waits at least this long in the client before it is sent, the client reports to
/// the servers that it holds work back.
const HELD_LONG: Duration = Duration::from_millis(100);
/// Time for which the client remembers that it saw queueing on a network path whose base (minimum)
/// delay is confirmed. During this time, extra delay on a new path counts as queueing too.
const CONFIRMED_FOR: Duration = Duration::from_millis(250);
/// Delay above a path's base round-trip time that a client with a small congestion window treats as
/// jitter, and not as queueing.
const JITTER: Duration = Duration::from_millis(8);
/// Minimum time after a request within which further requests count as the same burst. They may
/// queue behind the first one on the client's own link, although that link is idle between bursts.
const BURST: Duration = TARGET_DELAY;
/// Longest duration of a burst. Only the first request of a burst can show a queue, so a longer one
/// would delay that signal.
const BURST_MAX: Duration = Duration::from_millis(20);
/// Time to transmit one byte at 20 Mbit/s. On a slower link, transmitting a single packet takes
/// most of the queueing delay that congestion control aims for.
const BYTE_TIME: Duration = Duration::from_nanos(400);
/// Maximum number of nodes for which the client tracks the network delay. When another node is
/// added, the node that has been tracked the longest is forgotten.
const PATHS_MAX: usize = 16;

/// Whether a request has one packet or several.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Length {
    Short,
    Long,
}

impl Length {
    /// Returns the number of packets for a body of `len` bytes, roughly.
    pub(crate) const fn packets(len: usize, config: &ClientConfig) -> usize {
        (len + OVERHEAD).div_ceil(config.packet_max)
    }

    pub(crate) const fn of(len: usize, config: &ClientConfig) -> Self {
        if len + OVERHEAD <= config.packet_max {
            Self::Short
        } else {
            Self::Long
        }
    }

    /// Returns the maximum body length in bytes of a short request, which is one that fits in a
    /// single packet.
    pub(crate) const fn short_max(config: &ClientConfig) -> usize {
        config.packet_max.saturating_sub(OVERHEAD)
    }
}

/// The share of the congestion windows that an operation in flight occupies, or that all operations
/// of one request occupy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    length: Length,
    bytes: usize,
    /// Time over which the packets of the request's first transmission were paced, from the first
    /// packet to the last.
    paced: Duration,
    /// Whether the request continues a burst: it was sent shortly after the burst's first request.
    follows: bool,
}

impl Claim {
    pub(crate) const fn length(self) -> Length {
        self.length
    }

    /// Adds the bytes of `other` to this request's share of the congestion window. `other` is the
    /// share of a further operation that is sent in the same request.
    pub(crate) const fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
    }

    /// Splits this reservation of congestion window space, which covers `all` operations. Removes
    /// and returns the fraction `operations / all` of its bytes.
    pub(crate) const fn take_share(&mut self, operations: usize, all: usize) -> Self {
        let bytes = self.bytes * operations / all;
        self.bytes -= bytes;
        Self { bytes, ..*self }
    }
}

/// The measurements that congestion control takes from one reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) from: Address,
    /// Time at which the first packet of the request's first transmission was sent.
    pub(crate) sent: Instant,
    /// Time at which the first packet of the reply has arrived.
    pub(crate) arrived: Instant,
    pub(crate) timing: Option<Timing>,
    /// Number of operations that the response completes. The next field, `len`, is the mean length
    /// of their replies in bytes.
    pub(crate) operations: usize,
    pub(crate) len: usize,
    /// Whether the request was sent more than once. If its first transmission was lost, the
    /// measured round-trip time is too long. The client may still slow down because of such a
    /// sample, but does not take it as evidence that overload causes missing replies.
    pub(crate) was_retransmitted: bool,
    /// Number of extra unicast copies sent of each request packet, for nodes that multicast does
    /// not reach.
    pub(crate) copies: usize,
}

/// A group of packets whose round trip has ended by their arrival or loss, as a sample for
/// congestion control.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Flight {
    pub(crate) sent: Instant,
    pub(crate) packets: usize,
}

/// The client's own earlier packets behind which a request may have queued.
#[derive(Clone, Copy, Debug, Default)]
struct Ahead {
    /// Whether the client sent other requests just before this one, within the same [`BURST`]. This
    /// request may have queued behind them on the client's own link.
    has_requests: bool,
    /// Upper estimate of the time to transmit the unicast copies of the request's first packet,
    /// which go to the nodes that multicast does not reach.
    copies: Duration,
}

/// The network path to one node. Each path has its own base delay (the delay without a queue),
/// because the nodes that reply may be at several sites.
#[derive(Debug)]
struct Path {
    node: Address,
    delay: PathDelay,
    /// Whether a round trip has confirmed the base delay of this path. Until then, the path uses
    /// the base delay of the nearest other node.
    is_measured: bool,
}

/// A client's two congestion windows, for the nodes and for the network, and the congestion signals
/// that it has received.
#[derive(Debug)]
pub(crate) struct Congestion {
    /// Whether congestion control is on. Without it every request is admitted, and none counts
    /// against the windows.
    is_enabled: bool,
    nodes: Window,
    network: Window,
    paths: Vec<Path>,
    /// Difference between the longest and the shortest base delay of the paths to the nodes.
    spread: Duration,
    /// Time of the latest round trip, if it showed queueing delay; otherwise `None`. Round trips
    /// count only on network paths whose minimum delay is confirmed. Only the first request of a
    /// burst can set this field, but any request can clear it.
    waited: Option<Instant>,
    /// The time during which requests count as part of the latest [burst](BURST).
    burst: Range<Instant>,
    operations: usize,
    /// Bytes in flight, counted separately for single-packet and multi-packet requests, and indexed
    /// by [`Length`].
    bytes: [usize; 2],
    /// Time until which the client pauses sending because its requests have exceeded a congestion
    /// window. There is one time for single-packet requests and one for longer ones, indexed by
    /// [`Length`].
    resume: [Instant; 2],
    /// Moving average of the reply length in bytes. For a long reply, only the first packets count,
    /// which the server sends without waiting for the client to request them.
    reply_len: usize,
    /// Latest round-trip time of a request that was not retransmitted, measured from its last
    /// packet.
    measured: Duration,
    /// The round-trip time that the client uses to pace its sending. Normally it equals `measured`.
    /// If the client has given up on an operation since the last reply, it is the time that this
    /// operation spent in flight.
    round_trip: Duration,
    /// Time of the latest retransmission timeout or detected packet loss.
    lost: Option<Instant>,
    /// Latest time at which a queue in the network was seen.
    link_queue: Option<Instant>,
    /// Whether the most recently sent operation had been queued in this client for a long time
    /// before it was sent.
    has_held_long: bool,
    /// Time of the latest sign of overload. The signs are a reply flagged as congested, a refusal
    /// (DROP), and queueing delay in the network for a request that was not retransmitted.
    overloaded: Option<Instant>,
    /// Latest time at which an operation in flight was given up.
    gave_up: Option<Instant>,
}

impl Congestion {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let window = |unit: usize, max| {
            Window::new(WindowLimits {
                unit,
                initial: INITIAL * unit,
                min: 1,
                max,
            })
        };
        Self {
            is_enabled: config.congestion_control,
            nodes: window(OPERATION, config.outstanding_max * OPERATION),
            network: window(PACKET, usize::MAX),
            paths: Vec::new(),
            spread: Duration::ZERO,
            waited: None,
            burst: Instant::ZERO..Instant::ZERO,
            operations: 0,
            bytes: [0; 2],
            resume: [Instant::ZERO; 2],
            reply_len: 0,
            measured: Duration::ZERO,
            round_trip: Duration::ZERO,
            lost: None,
            link_queue: None,
            has_held_long: false,
            overloaded: None,
            gave_up: None,
        }
    }

    /// Returns whether the client uses congestion control.
    pub(crate) const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the size, in operations, of the congestion window that protects the server nodes
    /// from overload. A separate window protects the network.
    pub(crate) fn window(&self) -> f64 {
        self.nodes.size() as f64 / OPERATION as f64
    }

    /// Returns the difference in base delay (delay without queueing) between the most distant and
    /// the nearest node that has replied. The smoothed round-trip time does not show it, because it
    /// forgets a distant node while near ones reply.
    pub(crate) const fn spread(&self) -> Duration {
        self.spread
    }

    /// Returns whether a request with a body of `len` bytes may be sent now.
    #[inline]
    pub(crate) fn admits(&mut self, now: Instant, length: Length, len: usize) -> bool {
        !self.is_enabled
            || now >= self.resume[length as usize]
                && self
                    .nodes
                    .admits(now, self.operations * OPERATION, OPERATION)
                && self
                    .network
                    .admits(now, self.bytes[length as usize], self.cost(len))
    }

    /// Returns whether more is in flight than the congestion windows now permit. Bytes in flight
    /// are counted separately for single-packet and multi-packet requests, and `claim` selects
    /// which of the two counts is checked.
    pub(crate) const fn is_overfull(&self, claim: Claim) -> bool {
        self.operations * OPERATION > self.nodes.size()
            || self.bytes[claim.length as usize] > self.network.size()
    }

    /// Returns the time until which congestion control pauses the sending of requests of this
    /// `length`.
    pub(crate) const fn resume(&self, length: Length) -> Instant {
        self.resume[length as usize]
    }

    /// Reserves room in the congestion windows for a request of `len` bytes that is sent now. If
    /// `length` says that it has several packets, also computes their pacing, given that the client
    /// gives up at `deadline`. Each packet may also be sent as `copies` unicast copies. Returns
    /// `None` if congestion control is off.
    #[inline]
    pub(crate) fn claim(
        &mut self,
        now: Instant,
        length: Length,
        len: usize,
        copies: usize,
        deadline: Instant,
    ) -> Option<Claim> {
        if !self.is_enabled {
            return None;
        }
        let follows = now < self.burst.end;
        if !follows {
            self.burst = now..now + BURST;
        }
        let mut claim = Claim {
            length,
            bytes: self.cost(len),
            paced: Duration::ZERO,
            follows,
        };
        if length == Length::Long {
            // Each long request occupies a narrow link for longer. Replies of near and distant
            // nodes arrive in groups, so the next requests wait behind each other, which is no
            // congestion.
            let starts = if follows { self.burst.end } else { now };
            let ends = starts + BYTE_TIME.saturating_mul((len * (1 + copies)) as u32);
            self.burst.end = ends.clamp(self.burst.end, self.burst.start + BURST_MAX);
            claim.paced = self.pacing(claim, deadline.since(now));
        }
        self.operations += 1;
        self.bytes[length as usize] += claim.bytes;
        Some(claim)
    }

    /// Returns the time over which to spread the packets of one transmission of a request; zero for
    /// a short request. This time is part of the pause that congestion control would impose anyway
    /// for `claim`, the request's share of the congestion windows. It is at most a quarter of
    /// `left`, the time until the request's deadline.
    #[inline]
    pub(crate) fn pacing(&self, claim: Claim, left: Duration) -> Duration {
        match claim.length {
            Length::Short => Duration::ZERO,
            Length::Long => self
                .network
                .pause(claim.bytes, self.round_trip)
                .min(PACING_MAX)
                .min(left / 4),
        }
    }

    /// Updates the congestion windows from the delays and congestion signals of a reply (`sample`).
    /// `claim` is the space that each operation of the request occupied in the windows; a request
    /// that opens a session has none.
    #[inline]
    pub(crate) fn answered(
        &mut self,
        now: Instant,
        claim: Option<Claim>,
        sample: Sample,
        rng: &mut impl Rng,
    ) {
        let Sample {
            from,
            sent,
            arrived,
            timing,
            operations,
            len,
            was_retransmitted,
            copies,
        } = sample;
        let of_all = |one: InFlight| InFlight {
            cost: one.cost * operations,
            ..one
        };
        let in_nodes = timing.and_then(|timing| timing.mark.excess());
        let bytes = claim.map_or(0, |claim| claim.bytes);
        let ahead = Ahead {
            has_requests: claim.is_some_and(|claim| claim.follows),
            copies: BYTE_TIME * (copies * bytes.min(PACKET)) as u32,
        };
        let delay = timing.map(|timing| arrived.since(sent).saturating_sub(timing.held()));
        let in_network = delay.and_then(|delay| self.observe(now, from, delay, bytes, ahead));
        if in_network.is_some() {
            self.link_queue = Some(now);
        }
        if in_nodes.is_some() || in_network.is_some() && !was_retransmitted {
            self.overloaded = Some(now);
        }
        if claim.is_some() || in_nodes.is_some() {
            self.nodes
                .acknowledged(now, of_all(self.in_nodes(sent)), in_nodes);
        }
        let Some(claim) = claim else { return };
        if !was_retransmitted {
            self.measured = arrived.since(sent + claim.paced);
        }
        self.round_trip = self.measured;
        self.reply_len = (7 * self.reply_len + len.min(usize::from(UNASKED_PACKETS) * PACKET)) / 8;
        self.network
            .acknowledged(now, of_all(self.in_network(claim, sent)), in_network);
        self.pause(now, claim, operations, rng);
    }

    /// Returns how many packets of long replies the client may request with its next pull, while
    /// `pulled` packets are in flight. That is a quarter of the network window, but no more than
    /// one pull can name. Returns 0 until that much is free, so that the client needs few pulls.
    pub(crate) fn room_to_pull(&mut self, now: Instant, pulled: usize) -> usize {
        let window = (self.network.size() / PACKET).max(1);
        let least = window.div_ceil(4).min(Pull::PACKETS_MAX);
        if self.network.admits(now, pulled * PACKET, least * PACKET) {
            least
        } else {
            0
        }
    }

    /// Updates the network's congestion window after the round trip `flight` with the server
    /// `from`. In such a round trip, the client asks for more packets of a long reply, or asks
    /// which packets of its request are missing.
    ///
    /// `arrived` is the arrival time of the answer, or `None` if the round trip says nothing about
    /// the network. `pulled` is the number of other reply packets that the client has requested and
    /// that are still in flight.
    pub(crate) fn flight_ended(
        &mut self,
        now: Instant,
        from: Address,
        (flight, arrived): (Flight, Option<Instant>),
        pulled: usize,
    ) {
        let message = self.of_flight(flight, pulled);
        let queue = arrived.and_then(|arrived| {
            self.observe(
                now,
                from,
                arrived.since(flight.sent),
                PACKET,
                Ahead::default(),
            )
        });
        if queue.is_some() {
            (self.link_queue, self.overloaded) = (Some(now), Some(now));
        }
        self.network.acknowledged(now, message, queue);
    }

    /// Records that `lost` of the packets in `flight` are missing, and adjusts the network's
    /// congestion window. The packets belong to one request or to its reply. `claim` is that
    /// request's share of the congestion windows.
    ///
    /// A few lost packets count as random loss, which must not pause sending. Many lost packets
    /// indicate a full queue. Such a queue may let so few messages through that round-trip times do
    /// not reveal it.
    pub(crate) fn packets_lost(&mut self, now: Instant, claim: Claim, flight: Flight, lost: usize) {
        self.lost = Some(now);
        let message = self.of_flight(flight, 0);
        if lost >= OVERFLOW_PACKETS && 4 * lost >= flight.packets {
            self.network.refused(now, message);
        } else if let Some(spare) = self.network.size().checked_sub(claim.bytes) {
            self.network.lost(
                now,
                InFlight {
                    cost: spare.min(lost * PACKET),
                    ..message
                },
            );
        }
    }

    /// Returns how many lost packets of a request the client may retransmit at once.
    pub(crate) fn room_for_round(&mut self, now: Instant) -> usize {
        let size = self.network.size();
        self.network.admits(now, size, PACKET);
        (size / PACKET).max(1)
    }

    /// Returns the time to wait between an ACK and the next round of retransmitted packets, if the
    /// network window is smaller than a packet.
    pub(crate) fn pause_between_rounds(&self, round_trip: Duration) -> Duration {
        self.network.pause(PACKET, round_trip)
    }

    /// Returns how much longer to wait for the reply to a multi-packet request. At `sent`, the
    /// client asked `node` which packets of the request were missing. The node has now answered
    /// that it holds none of its packets.
    ///
    /// The wait grows with the round-trip time and the queueing delay of that query. The request's
    /// log entry, its acknowledgements and the reply all pass through the same network queue, and a
    /// full queue drops them repeatedly.
    pub(crate) fn await_reply(
        &mut self,
        now: Instant,
        node: Address,
        claim: Claim,
        sent: Instant,
    ) -> Duration {
        let path = self.paths.iter().find(|path| path.node == node);
        let round_trip = now.since(sent);
        let queue = round_trip.saturating_sub(
            path.and_then(|path| path.delay.base())
                .unwrap_or(round_trip),
        );
        if queue > LONG_QUEUE {
            self.overloaded = Some(now);
            self.network.refused(
                now,
                InFlight {
                    sent,
                    ..self.in_network(claim, sent)
                },
            );
        }
        (round_trip * 2 + queue * 16).min(PAUSE_MAX)
    }

    /// Records that a server has refused, with a DROP, an operation that was sent at `sent`.
    pub(crate) fn dropped(&mut self, now: Instant, sent: Instant) {
        self.overloaded = Some(now);
        self.nodes.refused(now, self.in_nodes(sent));
    }

    /// Treats it as congestion that an operation has reached its deadline without a reply. Servers
    /// that are far behind give no other signal. The operation was sent at `sent`, and `claim` is
    /// the room that it took in the congestion windows.
    pub(crate) fn gave_up(
        &mut self,
        now: Instant,
        claim: Claim,
        sent: Instant,
        rng: &mut impl Rng,
    ) {
        // The pause is a multiple of the round trip. Failure that this prevents: no reply arrives
        // any more, and the pause stays as short as the round trip before the overload.
        (self.gave_up, self.round_trip) = (Some(now), now.since(sent));
        // The first such operation causes no pause, because the next one has to fence it.
        let message = self.in_nodes(sent);
        self.nodes.refused(
            now,
            InFlight {
                total: message.total.max(2 * OPERATION),
                ..message
            },
        );
        self.pause(now, claim, 1, rng);
    }

    /// Records the first retransmission timeout of an operation that was sent at `sent`.
    /// `is_silent` means that no operation was answered since then, so more than one datagram may
    /// be missing.
    pub(crate) fn timed_out(&mut self, now: Instant, claim: Claim, sent: Instant, is_silent: bool) {
        self.lost = Some(now);
        self.network.lost(now, self.in_network(claim, sent));
        if is_silent {
            self.nodes.lost(now, self.in_nodes(sent));
        }
    }

    /// Frees the space in the congestion windows that ended operations have occupied. `operations`
    /// is their number, and `claim` their combined share.
    #[inline]
    pub(crate) const fn release(&mut self, claim: Claim, operations: usize) {
        self.operations -= operations;
        self.bytes[claim.length as usize] -= claim.bytes;
    }

    /// Pauses sending if a request was larger than a whole congestion window. The request had
    /// `operations` operations, and `claim` is the room that each of them took in the windows.
    #[inline]
    fn pause(&mut self, now: Instant, claim: Claim, operations: usize, rng: &mut impl Rng) {
        let for_nodes = self.nodes.pause(operations * OPERATION, self.round_trip);
        let bytes = claim.bytes + (operations - 1) * claim.bytes.saturating_sub(OVERHEAD);
        let for_network = self
            .network
            .pause(bytes, self.round_trip)
            .saturating_sub(claim.paced);
        if for_nodes.is_zero() && for_network.is_zero() {
            return;
        }
        // Clients that were marked together must not return together.
        let jitter = rng.random_range(512..1536);
        for (resume, length) in self.resume.iter_mut().zip([Length::Short, Length::Long]) {
            let pause = if length == claim.length {
                for_nodes.max(for_network)
            } else {
                for_nodes
            };
            *resume = (*resume).max(now + pause * jitter / 1024);
        }
    }

    /// Records whether an operation that is sent now has waited long in this client. `submitted` is
    /// the time of its submission, and `timeout` its time limit.
    #[inline]
    pub(crate) fn note_wait(&mut self, now: Instant, submitted: Instant, timeout: Duration) {
        self.has_held_long = submitted < now && now.since(submitted) >= HELD_LONG.min(timeout / 4);
    }

    /// Returns the signs of overload that this client reports to the servers: a queue in the
    /// network, and a long wait before sending. If congestion control works well, no queue forms
    /// outside the client, so only that wait reveals the overload.
    #[inline]
    pub(crate) fn pressure(&self, now: Instant) -> Pressure {
        Pressure {
            in_network: self.link_queue.is_some_and(|at| now.since(at) < MEMORY),
            in_client: self.has_held_long,
        }
    }

    /// Returns whether the servers or the network have lately shown a queue. A missing reply is
    /// then no evidence of a broken path.
    pub(crate) fn sees_overload(&self, now: Instant) -> bool {
        self.saw_overload(now - MEMORY)
    }

    /// Returns whether the client has seen a sign of overload in the servers or the network at or
    /// after the time `since`.
    pub(crate) fn saw_overload(&self, since: Instant) -> bool {
        self.overloaded >= Some(since)
    }

    /// Returns whether an operation in flight was given up since `since`.
    pub(crate) fn has_given_up(&self, since: Instant) -> bool {
        self.gave_up >= Some(since)
    }

    /// Checks that the congestion windows' counts of bytes and operations in flight equal the
    /// totals of `claims`. Each item describes one request in flight: the window space that it
    /// occupies, and its number of operations.
    pub(crate) fn check(&self, claims: impl Iterator<Item = (Claim, usize)>) -> Result<(), String> {
        let mut operations = 0;
        let mut bytes = [0; 2];
        for (claim, count) in claims {
            operations += count;
            bytes[claim.length as usize] += claim.bytes;
        }
        let stated = (self.operations, self.bytes);
        invariant!(
            stated == (operations, bytes),
            "the windows count {stated:?}, not {:?}",
            (operations, bytes)
        );
        Ok(())
    }

    const fn cost(&self, len: usize) -> usize {
        len + OVERHEAD + self.reply_len
    }

    const fn in_nodes(&self, sent: Instant) -> InFlight {
        InFlight {
            sent,
            cost: OPERATION,
            total: self.operations * OPERATION,
        }
    }

    fn in_network(&self, claim: Claim, sent: Instant) -> InFlight {
        InFlight {
            sent: sent + claim.paced,
            cost: claim.bytes,
            total: self.bytes[0] + self.bytes[1],
        }
    }

    fn of_flight(&self, Flight { sent, packets }: Flight, pulled: usize) -> InFlight {
        let cost = packets * PACKET;
        InFlight {
            sent,
            cost,
            total: cost + pulled * PACKET + self.bytes[0] + self.bytes[1],
        }
    }

    /// Records `delay`, the network's share of a round trip to `node`. Returns the excess queueing
    /// delay if the client should slow down, and otherwise `None`.
    ///
    /// `ahead` describes the client's own earlier packets, which may explain part of the delay.
    /// `bytes` is the request's size: if the congestion window is small compared with it, and
    /// nothing was lost, more delay is tolerated.
    fn observe(
        &mut self,
        now: Instant,
        node: Address,
        delay: Duration,
        bytes: usize,
        ahead: Ahead,
    ) -> Option<Duration> {
        let at = self
            .paths
            .iter()
            .position(|path| path.node == node)
            .unwrap_or_else(|| self.add_path(node));
        let before = self.paths[at].delay.base();
        // The copies take no time on a fast link, so they must not lower the base. Failure that
        // this prevents: a lone client without multicast uses a quarter of a narrow link.
        let delay = delay
            - before.map_or(Duration::ZERO, |base| {
                delay.saturating_sub(base).min(ahead.copies)
            });
        let excess = self.paths[at].delay.observe(now, delay);
        if self.paths[at].delay.base() != before {
            let bases = || self.paths.iter().filter_map(|path| path.delay.base());
            self.spread = bases()
                .max()
                .zip(bases().min())
                .map_or(Duration::ZERO, |(most, least)| most - least);
        }
        let path = &mut self.paths[at];
        path.is_measured |= !path.delay.has_waited();
        // Failure that this prevents: a node answers direct reads in bursts, and their client uses
        // a third of a narrow link.
        if path.is_measured && !(ahead.has_requests && path.delay.has_waited()) {
            self.waited = path.delay.has_waited().then_some(now);
        }
        let excess = excess?;
        let base = path.delay.base()?;
        let has_lost = self.lost.is_some_and(|at| now.since(at) < MEMORY);
        // A replier at another site shows a delay that the others do not.
        self.waited.filter(|at| now.since(*at) < CONFIRMED_FOR)?;
        // Jitter looks like the queue of other clients. Without loss, only a long queue makes a
        // slow client slower still. Failure that this prevents: a lone client on a radio link sends
        // a fiftieth of what it could.
        let is_slow = self.network.size() <= PACKET.max(bytes / 4) && !has_lost;
        excess.checked_sub(base / 2 + if is_slow { JITTER } else { Duration::ZERO })
    }

    /// Adds the path to a node, and returns its index in `paths`.
    #[cold]
    fn add_path(&mut self, node: Address) -> usize {
        if self.paths.len() == PATHS_MAX {
            self.paths.remove(0);
        }
        let base = self.paths.iter().filter_map(|path| path.delay.base()).min();
        self.paths.push(Path {
            node,
            delay: PathDelay::like(base),
            is_measured: false,
        });
        self.paths.len() - 1
    }
}
