//! Client-side congestion control. See docs/internals/protocol/flow-control.md.
//!
//! As in Swift (SIGCOMM 2020), there are two windows, and an operation must fit in both.
//!
//! | Window | Counts | Shrinks on |
//! |---|---|---|
//! | `nodes` | Operations | Marked replies, DROPs, abandoned operations, silence |
//! | `network` | Bytes of requests and expected replies | Network queueing delay, loss |
//!
//! Short requests, long requests and pulled reply packets can each use the whole `network` window,
//! so a short request is never stuck behind a long one that exceeds it.

use std::ops::Range;
use std::time::Duration;

use rand::Rng;

use super::config::ClientConfig;
use crate::congestion::{InFlight, PAUSE_MAX, PathDelay, TARGET_DELAY, Window, WindowLimits};
use crate::wire::{Pressure, Pull, Timing, UNASKED_PACKETS};
use crate::{Address, Instant};

/// Cost of one operation in the `nodes` window, which can thus shrink to 1/1024 of an operation.
const OPERATION: usize = 1024;
/// Initial window size, in operations for `nodes` and in packets for `network`.
const INITIAL: usize = 32;
/// Bytes of a full packet on the wire.
const PACKET: usize = 1500;
/// Bytes that headers and encryption add to a request.
const OVERHEAD: usize = 150;
/// Limits how long a request is paced, because meanwhile its congestion signals go stale and the
/// servers must buffer it.
const PACING_MAX: Duration = Duration::from_millis(20);
/// Queueing delay at which a single SACK round trip indicates overload. One 64 kB request causes
/// less than this on a 20 Mbit/s link.
const LONG_QUEUE: Duration = Duration::from_millis(50);
/// Minimum losses in one flight that indicate a queue overflow rather than random loss.
const OVERFLOW_PACKETS: usize = 4;
/// How long a queue is assumed to persist after a congestion signal.
const MEMORY: Duration = Duration::from_secs(1);
/// Hold time from which the client reports a backlog to the servers.
const HELD_LONG: Duration = Duration::from_millis(100);
/// After queueing on a path with a confirmed base delay, extra delay on a new path also counts as
/// queueing for this long.
const CONFIRMED_FOR: Duration = Duration::from_millis(250);
/// Extra delay that is attributed to jitter rather than queueing while the window is small.
const JITTER: Duration = Duration::from_millis(8);
/// Minimum duration of a burst, whose requests may queue behind each other on the client's link
/// even though it is idle between bursts.
const BURST: Duration = TARGET_DELAY;
/// Caps a burst, because only its first request can reveal a queue.
const BURST_MAX: Duration = Duration::from_millis(20);
/// Time per byte at 20 Mbit/s. On slower links, one packet takes up most of the target delay.
const BYTE_TIME: Duration = Duration::from_nanos(400);
/// Maximum number of paths to track. The oldest is evicted first.
const PATHS_MAX: usize = 16;

/// Whether a request has one packet or several.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Length {
    Short,
    Long,
}

impl Length {
    /// Estimates the packet count for a body of `len` bytes.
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

    /// Largest body that fits in a single packet, in bytes.
    pub(crate) const fn short_max(config: &ClientConfig) -> usize {
        config.packet_max.saturating_sub(OVERHEAD)
    }
}

/// The window space reserved by an operation, or by all operations of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    length: Length,
    bytes: usize,
    /// Time from the first to the last packet of the initial transmission.
    paced: Duration,
    /// Whether the request continued a burst rather than starting one.
    follows: bool,
}

impl Claim {
    pub(crate) const fn length(self) -> Length {
        self.length
    }

    pub(crate) const fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
    }

    /// Splits off the share of `operations` from a claim that covers `all` operations.
    pub(crate) const fn split_off(&mut self, operations: usize, all: usize) -> Self {
        let bytes = self.bytes * operations / all;
        self.bytes -= bytes;
        Self { bytes, ..*self }
    }
}

/// Congestion measurements from one reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) from: Address,
    /// When the first packet of the request was first sent.
    pub(crate) sent: Instant,
    /// When the first packet of the reply arrived.
    pub(crate) arrived: Instant,
    pub(crate) timing: Option<Timing>,
    /// Number of operations that the response completes.
    pub(crate) operations: usize,
    /// Mean size of their replies, in bytes.
    pub(crate) len: usize,
    /// If so, the RTT may be overestimated. Such a sample can slow the client down, but isn't
    /// evidence that missing replies are due to overload.
    pub(crate) was_retransmitted: bool,
    /// Extra unicast copies of each packet, for nodes that multicast doesn't reach.
    pub(crate) copies: usize,
}

/// Packets that were sent or pulled together, and have since arrived or been lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Flight {
    pub(crate) sent: Instant,
    pub(crate) packets: usize,
}

/// The client's own packets that a request may have queued behind.
#[derive(Clone, Copy, Debug, Default)]
struct Ahead {
    /// Whether earlier requests were sent in the same [`BURST`].
    has_requests: bool,
    /// Upper estimate of the time to send the unicast copies of the first packet.
    copies: Duration,
}

/// The path to one node. Each has its own base delay, because nodes may be at different sites.
#[derive(Debug)]
struct Path {
    node: Address,
    delay: PathDelay,
    /// Whether a round trip has confirmed the base delay. Until then, the path borrows that of the
    /// nearest node.
    is_measured: bool,
}

/// The congestion windows and the signals that drive them.
#[derive(Debug)]
pub(crate) struct Congestion {
    /// If `false`, every request is admitted and nothing is counted.
    is_enabled: bool,
    nodes: Window,
    network: Window,
    paths: Vec<Path>,
    /// Difference between the largest and smallest base delay.
    spread: Duration,
    /// Time of the latest round trip on a confirmed path, if it saw queueing. Only the first
    /// request of a burst sets this, but any request can clear it.
    waited: Option<Instant>,
    /// The latest [burst](BURST).
    burst: Range<Instant>,
    operations: usize,
    /// Bytes in flight, indexed by [`Length`].
    bytes: [usize; 2],
    /// End of the pause that follows exceeding a window, indexed by [`Length`].
    resume: [Instant; 2],
    /// Moving average of the reply size in bytes, not counting pulled packets.
    reply_len: usize,
    /// Latest RTT of a request that wasn't retransmitted, measured from its last packet.
    measured: Duration,
    /// RTT used for pacing: `measured`, or the flight time of an operation that was abandoned since
    /// the last reply.
    round_trip: Duration,
    /// Last retransmission timeout or detected loss.
    lost: Option<Instant>,
    /// Last sign of a queue in the network.
    link_queue: Option<Instant>,
    /// Whether the most recently sent operation was held for at least [`HELD_LONG`].
    has_held_long: bool,
    /// Last marked reply, DROP, or network queueing on a request that wasn't retransmitted.
    overloaded: Option<Instant>,
    /// When an operation in flight was last abandoned.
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

    pub(crate) const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Size of the `nodes` window, in operations.
    pub(crate) fn window(&self) -> f64 {
        self.nodes.size() as f64 / OPERATION as f64
    }

    /// Difference in base delay between the farthest and nearest node. The smoothed RTT hides it,
    /// because it forgets a distant node while nearby ones are replying.
    pub(crate) const fn spread(&self) -> Duration {
        self.spread
    }

    /// Returns whether a request with a body of `len` bytes may be sent now.
    #[inline]
    pub(crate) fn admits(&mut self, now: Instant, length: Length, len: usize) -> bool {
        if !self.is_enabled {
            return true;
        }
        if now < self.resume[length as usize] {
            return false;
        }

        let bytes = self.bytes[length as usize];
        self.nodes
            .admits(now, self.operations * OPERATION, OPERATION)
            && self.network.admits(now, bytes, self.cost(len))
    }

    /// Returns whether more is in flight than the windows now allow for requests like `claim`.
    pub(crate) const fn is_overfull(&self, claim: Claim) -> bool {
        self.operations * OPERATION > self.nodes.size()
            || self.bytes[claim.length as usize] > self.network.size()
    }

    /// Returns when requests of this `length` may be sent again.
    pub(crate) const fn resume(&self, length: Length) -> Instant {
        self.resume[length as usize]
    }

    /// Reserves window space for a request of `len` bytes, and computes its pacing.
    ///
    /// `copies` is the number of extra unicast copies per packet. Returns `None` if congestion
    /// control is disabled.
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
            // Long requests extend the burst, because they occupy a slow link for longer. Replies
            // from near and far nodes arrive in clumps, so the next requests queue behind each
            // other even without congestion.
            let starts = if follows { self.burst.end } else { now };
            let ends = starts + BYTE_TIME.saturating_mul((len * (1 + copies)) as u32);
            self.burst.end = ends.clamp(self.burst.end, self.burst.start + BURST_MAX);
            claim.paced = self.pacing(claim, deadline.since(now));
        }

        self.operations += 1;
        self.bytes[length as usize] += claim.bytes;
        Some(claim)
    }

    /// Returns the time over which to spread a request's packets, given the time `left` until its
    /// deadline. It comes out of the pause that would follow the request anyway.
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

    /// Updates the windows from a reply. `claim` is per operation, and `None` when opening a
    /// session.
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
        let for_all_operations = |one: InFlight| InFlight {
            cost: one.cost * operations,
            ..one
        };
        let node_queue = timing.and_then(|timing| timing.mark.excess());
        let bytes = claim.map_or(0, |claim| claim.bytes);
        let ahead = Ahead {
            has_requests: claim.is_some_and(|claim| claim.follows),
            copies: BYTE_TIME * (copies * bytes.min(PACKET)) as u32,
        };
        let delay = timing.map(|timing| arrived.since(sent).saturating_sub(timing.held()));
        let network_queue = delay.and_then(|delay| self.observe(now, from, delay, bytes, ahead));

        if network_queue.is_some() {
            self.link_queue = Some(now);
        }
        if node_queue.is_some() || (network_queue.is_some() && !was_retransmitted) {
            self.overloaded = Some(now);
        }
        if claim.is_some() || node_queue.is_some() {
            let message = for_all_operations(self.in_nodes(sent));
            self.nodes.acknowledged(now, message, node_queue);
        }

        let Some(claim) = claim else { return };
        if !was_retransmitted {
            self.measured = arrived.since(sent + claim.paced);
        }
        self.round_trip = self.measured;
        let unpulled_len = len.min(usize::from(UNASKED_PACKETS) * PACKET);
        self.reply_len = (7 * self.reply_len + unpulled_len) / 8;

        let message = for_all_operations(self.in_network(claim, sent));
        self.network.acknowledged(now, message, network_queue);
        self.pause(now, claim, operations, rng);
    }

    /// Returns how many reply packets to pull next, with `pulled` already in flight.
    ///
    /// To keep pulls infrequent, this is 0 until a whole batch fits in the window.
    pub(crate) fn pull_allowance(&mut self, now: Instant, pulled: usize) -> usize {
        let window = (self.network.size() / PACKET).max(1);
        let batch = window.div_ceil(4).min(Pull::PACKETS_MAX);
        if self.network.admits(now, pulled * PACKET, batch * PACKET) {
            batch
        } else {
            0
        }
    }

    /// Updates the network window after a pull or SACK round trip with `from`.
    ///
    /// `arrived` is `None` if the round trip says nothing about the network. `pulled` counts the
    /// other pulled packets still in flight.
    pub(crate) fn flight_ended(
        &mut self,
        now: Instant,
        from: Address,
        flight: Flight,
        arrived: Option<Instant>,
        pulled: usize,
    ) {
        let message = self.of_flight(flight, pulled);
        let queue = arrived.and_then(|arrived| {
            let delay = arrived.since(flight.sent);
            self.observe(now, from, delay, PACKET, Ahead::default())
        });

        if queue.is_some() {
            self.link_queue = Some(now);
            self.overloaded = Some(now);
        }
        self.network.acknowledged(now, message, queue);
    }

    /// Shrinks the network window after `lost` packets of a request or its reply went missing.
    ///
    /// A few losses are treated as random and must not pause sending. Many indicate a full queue,
    /// which may let too few messages through to show up in the RTT.
    pub(crate) fn packets_lost(&mut self, now: Instant, claim: Claim, flight: Flight, lost: usize) {
        self.lost = Some(now);
        let message = self.of_flight(flight, 0);

        let is_overflow = lost >= OVERFLOW_PACKETS && 4 * lost >= flight.packets;
        if is_overflow {
            self.network.refused(now, message);
        } else if let Some(spare) = self.network.size().checked_sub(claim.bytes) {
            let cost = spare.min(lost * PACKET);
            self.network.lost(now, InFlight { cost, ..message });
        }
    }

    /// Returns how many lost packets of a request may be retransmitted in one round.
    pub(crate) fn round_allowance(&mut self, now: Instant) -> usize {
        let size = self.network.size();
        self.network.admits(now, size, PACKET);
        (size / PACKET).max(1)
    }

    /// Returns the delay between an ACK and the next round if the window is less than a packet.
    pub(crate) fn pause_between_rounds(&self, round_trip: Duration) -> Duration {
        self.network.pause(PACKET, round_trip)
    }

    /// Returns how much longer to wait for a reply after `node` answered the SACK `sent` earlier by
    /// saying that it holds no packets of the request.
    ///
    /// The wait grows with that round trip's queueing delay, because the log entry, its
    /// acknowledgements and the reply all cross the same queue, and may be dropped repeatedly.
    pub(crate) fn await_reply(
        &mut self,
        now: Instant,
        node: Address,
        claim: Claim,
        sent: Instant,
    ) -> Duration {
        let path = self.paths.iter().find(|path| path.node == node);
        let round_trip = now.since(sent);
        let base = path.and_then(|path| path.delay.base());
        let queue = round_trip.saturating_sub(base.unwrap_or(round_trip));

        if queue > LONG_QUEUE {
            self.overloaded = Some(now);
            let message = InFlight {
                sent,
                ..self.in_network(claim, sent)
            };
            self.network.refused(now, message);
        }
        (round_trip * 2 + queue * 16).min(PAUSE_MAX)
    }

    /// Records a DROP for an operation that was sent at `sent`.
    pub(crate) fn dropped(&mut self, now: Instant, sent: Instant) {
        self.overloaded = Some(now);
        self.nodes.refused(now, self.in_nodes(sent));
    }

    /// Treats a missed deadline as congestion, because badly lagging servers give no other signal.
    pub(crate) fn gave_up(
        &mut self,
        now: Instant,
        claim: Claim,
        sent: Instant,
        rng: &mut impl Rng,
    ) {
        self.gave_up = Some(now);
        // Pauses scale with the RTT, which would keep its pre-overload value if replies stopped.
        self.round_trip = now.since(sent);

        // The first abandoned operation causes no pause, because the next one has to fence it.
        let message = self.in_nodes(sent);
        let total = message.total.max(2 * OPERATION);
        self.nodes.refused(now, InFlight { total, ..message });
        self.pause(now, claim, 1, rng);
    }

    /// Records an operation's first retransmission timeout. `is_silent` means that nothing was
    /// answered since it was `sent`, so more than one datagram may be missing.
    pub(crate) fn timed_out(&mut self, now: Instant, claim: Claim, sent: Instant, is_silent: bool) {
        self.lost = Some(now);
        self.network.lost(now, self.in_network(claim, sent));
        if is_silent {
            self.nodes.lost(now, self.in_nodes(sent));
        }
    }

    /// Frees the combined `claim` of that many finished `operations`.
    #[inline]
    pub(crate) const fn release(&mut self, claim: Claim, operations: usize) {
        self.operations -= operations;
        self.bytes[claim.length as usize] -= claim.bytes;
    }

    /// Pauses sending if a request exceeded a whole window. `claim` is per operation.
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

        // Jitter keeps clients that were marked together from resuming together.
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

    #[inline]
    pub(crate) fn record_wait(&mut self, now: Instant, submitted: Instant, timeout: Duration) {
        let threshold = HELD_LONG.min(timeout / 4);
        self.has_held_long = submitted < now && now.since(submitted) >= threshold;
    }

    /// Returns the overload signals to report to the servers. When congestion control works, the
    /// only queue is in the client, so nothing else would reveal the overload.
    #[inline]
    pub(crate) fn pressure(&self, now: Instant) -> Pressure {
        Pressure {
            in_network: self.link_queue.is_some_and(|at| now.since(at) < MEMORY),
            in_client: self.has_held_long,
        }
    }

    /// Returns whether a queue was seen recently, so that a missing reply doesn't imply a broken
    /// path.
    pub(crate) fn sees_overload(&self, now: Instant) -> bool {
        self.saw_overload(now - MEMORY)
    }

    pub(crate) fn saw_overload(&self, since: Instant) -> bool {
        self.overloaded >= Some(since)
    }

    pub(crate) fn has_given_up(&self, since: Instant) -> bool {
        self.gave_up >= Some(since)
    }

    /// Checks the in-flight totals against each request's claim and operation count.
    pub(crate) fn check(&self, claims: impl Iterator<Item = (Claim, usize)>) -> Result<(), String> {
        let mut operations = 0;
        let mut bytes = [0; 2];
        for (claim, count) in claims {
            operations += count;
            bytes[claim.length as usize] += claim.bytes;
        }

        let tracked = (self.operations, self.bytes);
        invariant!(
            tracked == (operations, bytes),
            "the windows count {tracked:?}, not {:?}",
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

    /// Records the network `delay` of a round trip, and returns the excess if the client should
    /// slow down. `bytes` is the size of the request.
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
        let index = self
            .paths
            .iter()
            .position(|path| path.node == node)
            .unwrap_or_else(|| self.add_path(node));

        // Discount our own unicast copies, or a single client without multicast would use only a
        // quarter of a slow link. They take no time on a fast link, so never go below the base.
        let old_base = self.paths[index].delay.base();
        let behind_copies = old_base.map_or(Duration::ZERO, |base| {
            delay.saturating_sub(base).min(ahead.copies)
        });
        let excess = self.paths[index].delay.observe(now, delay - behind_copies);
        if self.paths[index].delay.base() != old_base {
            let bases = || self.paths.iter().filter_map(|path| path.delay.base());
            self.spread = match (bases().max(), bases().min()) {
                (Some(max), Some(min)) => max - min,
                _ => Duration::ZERO,
            };
        }

        let path = &mut self.paths[index];
        if !path.delay.is_queueing() {
            path.is_measured = true;
            self.waited = None;
        } else if path.is_measured && !ahead.has_requests {
            // Queueing within a burst doesn't count. Nodes answer direct reads in bursts, which
            // would limit the client to a third of a slow link.
            self.waited = Some(now);
        }

        let excess = excess?;
        let base = path.delay.base()?;
        // Extra delay on a single path may only mean that the replier is at another site.
        if now.since(self.waited?) >= CONFIRMED_FOR {
            return None;
        }

        // Jitter looks like other clients' queueing, so without loss only a long queue slows a slow
        // client further. Otherwise a single client on a radio link gets 2 % of its capacity.
        let has_lost = self.lost.is_some_and(|at| now.since(at) < MEMORY);
        let is_slow = self.network.size() <= PACKET.max(bytes / 4) && !has_lost;
        let jitter = if is_slow { JITTER } else { Duration::ZERO };
        excess.checked_sub(base / 2 + jitter)
    }

    #[cold]
    fn add_path(&mut self, node: Address) -> usize {
        if self.paths.len() == PATHS_MAX {
            self.paths.remove(0);
        }

        let base = self.paths.iter().filter_map(|path| path.delay.base()).min();
        self.paths.push(Path {
            node,
            delay: PathDelay::with_base(base),
            is_measured: false,
        });
        self.paths.len() - 1
    }
}
