//! Client-side congestion control. See docs/internals/protocol/flow-control.md.
//!
//! A client can overload either the nodes or the network, so as in Swift (SIGCOMM 2020), an
//! operation must fit in two windows before it's sent. The *node window* limits the number of
//! operations in flight. The *network window* limits the bytes of their requests and expected
//! replies.
//!
//! Short requests, long requests and the packets of long replies are counted separately. Each kind
//! can use the whole network window, so a short request is never stuck behind a long one.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;

use super::config::ClientConfig;
use crate::congestion::{InFlight, PAUSE_MAX, PathDelay, TARGET_DELAY, Window, WindowLimits};
use crate::wire::{Pressure, Pull, Timing, UNASKED_PACKETS};
use crate::{Address, Instant};

/// Lets the node window shrink to 1/1024 of an operation.
const OPERATION_COST: usize = 1024;
/// In operations for the node window, and in packets for the network window.
const INITIAL_WINDOW: usize = 32;
const FULL_PACKET_BYTES: usize = 1500;
const REQUEST_OVERHEAD: usize = 150;
/// Limits how long a request is paced, because meanwhile its congestion signals go stale and the
/// servers must buffer it.
const PACING_MAX: Duration = Duration::from_millis(20);
/// Queueing delay at which a single inquiry round trip indicates overload. One 64 kB request causes
/// less on a 20 Mbit/s link.
const OVERLOAD_QUEUE_DELAY: Duration = Duration::from_millis(50);
const OVERFLOW_PACKETS: usize = 4;
const SIGNAL_LIFETIME: Duration = Duration::from_secs(1);
const BACKLOG_THRESHOLD: Duration = Duration::from_millis(100);
/// For this long after a measured path sees queueing, extra delay on new paths counts as queueing
/// too.
const QUEUE_EVIDENCE_LIFETIME: Duration = Duration::from_millis(250);
/// Extra delay that is attributed to jitter rather than queueing while the window is small.
const JITTER_TOLERANCE: Duration = Duration::from_millis(8);
/// A *burst* is a group of requests that may queue behind each other on an otherwise idle link.
const BURST_MIN: Duration = TARGET_DELAY;
/// Caps a burst, because only its first request can reveal a queue.
const BURST_MAX: Duration = Duration::from_millis(20);
/// Time per byte at 20 Mbit/s. On slower links, one packet takes up most of the target delay.
const SLOW_LINK_BYTE_TIME: Duration = Duration::from_nanos(400);
const PATHS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Length {
    Short,
    Long,
}

impl Length {
    pub(crate) const fn packet_count(len: usize, config: &ClientConfig) -> usize {
        (len + REQUEST_OVERHEAD).div_ceil(config.packet_max)
    }

    pub(crate) const fn of(len: usize, config: &ClientConfig) -> Self {
        if len + REQUEST_OVERHEAD <= config.packet_max {
            Self::Short
        } else {
            Self::Long
        }
    }

    pub(crate) const fn short_max(config: &ClientConfig) -> usize {
        config.packet_max.saturating_sub(REQUEST_OVERHEAD)
    }
}

/// The window space reserved by an operation, or by all operations of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    length: Length,
    bytes: usize,
    /// Time from the first to the last packet of the initial transmission.
    pacing: Duration,
    continues_burst: bool,
}

impl Claim {
    pub(crate) const fn length(self) -> Length {
        self.length
    }

    pub(crate) const fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
    }

    pub(crate) const fn split_off(&mut self, operations: usize, all: usize) -> Self {
        let bytes = self.bytes * operations / all;
        self.bytes -= bytes;
        Self { bytes, ..*self }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) from: Address,
    pub(crate) first_sent_at: Instant,
    pub(crate) arrived_at: Instant,
    pub(crate) timing: Option<Timing>,
    pub(crate) completed_operations: usize,
    pub(crate) mean_reply_len: usize,
    /// If set, the RTT may be too high, so the sample can slow the client down but doesn't count as
    /// evidence of overload.
    pub(crate) was_retransmitted: bool,
    /// Extra unicast copies of each packet, for nodes that multicast doesn't reach.
    pub(crate) copies: usize,
}

/// Packets that were sent or pulled together, and have since arrived or been lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Flight {
    pub(crate) sent_at: Instant,
    pub(crate) packets: usize,
}

/// The client's own packets that a request may have queued behind.
#[derive(Clone, Copy, Debug, Default)]
struct QueuedAhead {
    is_within_burst: bool,
    copy_send_time: Duration,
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

#[derive(Debug)]
pub(crate) struct Congestion {
    is_enabled: bool,
    node_window: Window,
    network_window: Window,
    paths: Vec<Path>,
    base_delay_spread: Duration,
    /// When a measured path last saw queueing at the start of a burst. Cleared by any round trip
    /// without queueing.
    queue_seen_at: Option<Instant>,
    latest_burst: Range<Instant>,
    operations_in_flight: usize,
    bytes_in_flight: [usize; 2],
    /// End of the pause that follows exceeding a window, indexed by [`Length`].
    resume_at: [Instant; 2],
    /// Moving average of the reply size in bytes, not counting pulled packets.
    mean_reply_len: usize,
    /// Latest RTT of a request that wasn't retransmitted, measured from its last packet.
    latest_rtt: Duration,
    /// `latest_rtt`, or the flight time of an operation that was abandoned since the last reply.
    pacing_rtt: Duration,
    last_loss_at: Option<Instant>,
    last_network_queue_at: Option<Instant>,
    has_backlog: bool,
    last_overload_at: Option<Instant>,
    last_abandoned_at: Option<Instant>,
}

impl Congestion {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let window = |unit: usize, max| {
            Window::new(WindowLimits {
                unit,
                initial: INITIAL_WINDOW * unit,
                min: 1,
                max,
            })
        };
        Self {
            is_enabled: config.congestion_control,
            node_window: window(OPERATION_COST, config.outstanding_max * OPERATION_COST),
            network_window: window(FULL_PACKET_BYTES, usize::MAX),
            paths: Vec::new(),
            base_delay_spread: Duration::ZERO,
            queue_seen_at: None,
            latest_burst: Instant::ZERO..Instant::ZERO,
            operations_in_flight: 0,
            bytes_in_flight: [0; 2],
            resume_at: [Instant::ZERO; 2],
            mean_reply_len: 0,
            latest_rtt: Duration::ZERO,
            pacing_rtt: Duration::ZERO,
            last_loss_at: None,
            last_network_queue_at: None,
            has_backlog: false,
            last_overload_at: None,
            last_abandoned_at: None,
        }
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(crate) fn window(&self) -> f64 {
        self.node_window.size() as f64 / OPERATION_COST as f64
    }

    /// Difference in base delay between the farthest and nearest node. The smoothed RTT hides it,
    /// because it forgets a distant node while nearby ones are replying.
    pub(crate) const fn base_delay_spread(&self) -> Duration {
        self.base_delay_spread
    }

    #[inline]
    pub(crate) fn admits(&mut self, now: Instant, length: Length, len: usize) -> bool {
        if !self.is_enabled {
            return true;
        }
        if now < self.resume_at[length as usize] {
            return false;
        }

        let bytes = self.bytes_in_flight[length as usize];
        self.node_window.admits(
            now,
            self.operations_in_flight * OPERATION_COST,
            OPERATION_COST,
        ) && self
            .network_window
            .admits(now, bytes, self.network_cost(len))
    }

    pub(crate) const fn is_overfull(&self, claim: Claim) -> bool {
        self.operations_in_flight * OPERATION_COST > self.node_window.size()
            || self.bytes_in_flight[claim.length as usize] > self.network_window.size()
    }

    pub(crate) const fn resume_at(&self, length: Length) -> Instant {
        self.resume_at[length as usize]
    }

    /// Reserves window space for a request of `len` bytes. `copies` is the number of extra unicast
    /// copies per packet.
    #[inline(always)]
    pub(crate) fn reserve(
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

        let continues_burst = now < self.latest_burst.end;
        if !continues_burst {
            self.latest_burst = now..now + BURST_MIN;
        }

        let mut claim = Claim {
            length,
            bytes: self.network_cost(len),
            pacing: Duration::ZERO,
            continues_burst,
        };
        if length == Length::Long {
            // Extend the burst by the time that this request occupies a slow link. Replies arrive
            // in clumps, so the next requests can queue behind it even without congestion.
            let link_free_at = if continues_burst {
                self.latest_burst.end
            } else {
                now
            };
            let send_time = SLOW_LINK_BYTE_TIME.saturating_mul((len * (1 + copies)) as u32);
            let latest_end = self.latest_burst.start + BURST_MAX;
            self.latest_burst.end =
                (link_free_at + send_time).clamp(self.latest_burst.end, latest_end);

            claim.pacing = self.pacing(claim, deadline.since(now));
        }

        self.operations_in_flight += 1;
        self.bytes_in_flight[length as usize] += claim.bytes;
        Some(claim)
    }

    /// Returns the time over which to spread a request's packets. It is deducted from the pause
    /// that follows.
    #[inline]
    pub(crate) fn pacing(&self, claim: Claim, time_left: Duration) -> Duration {
        match claim.length {
            Length::Short => Duration::ZERO,
            Length::Long => self
                .network_window
                .pause(claim.bytes, self.pacing_rtt)
                .min(PACING_MAX)
                .min(time_left / 4),
        }
    }

    /// Updates the windows from a reply.
    ///
    /// `claim` is per operation, and `None` when opening a session.
    #[inline]
    pub(crate) fn on_reply(
        &mut self,
        now: Instant,
        claim: Option<Claim>,
        sample: Sample,
        rng: &mut impl RngExt,
    ) {
        let Sample {
            from,
            first_sent_at: sent,
            arrived_at: arrived,
            timing,
            completed_operations: operations,
            mean_reply_len: len,
            was_retransmitted,
            copies,
        } = sample;
        let for_all_operations = |single: InFlight| InFlight {
            cost: single.cost * operations,
            ..single
        };
        let node_queue = timing.and_then(|timing| timing.mark.excess());
        let bytes = claim.map_or(0, |claim| claim.bytes);
        let ahead = QueuedAhead {
            is_within_burst: claim.is_some_and(|claim| claim.continues_burst),
            copy_send_time: SLOW_LINK_BYTE_TIME * (copies * bytes.min(FULL_PACKET_BYTES)) as u32,
        };
        // Subtracting the time spent in the servers leaves the network's share of the round trip.
        let delay = timing.map(|timing| arrived.since(sent).saturating_sub(timing.held()));
        let network_queue =
            delay.and_then(|delay| self.record_path_delay(now, from, delay, bytes, ahead));

        if network_queue.is_some() {
            self.last_network_queue_at = Some(now);
        }
        if node_queue.is_some() || (network_queue.is_some() && !was_retransmitted) {
            self.last_overload_at = Some(now);
        }
        // A request for a session has no claim, so it can't grow the window. But its mark can
        // shrink it, which warns a new client before it sends its first 32 operations.
        if claim.is_some() || node_queue.is_some() {
            let message = for_all_operations(self.node_window_sample(sent));
            self.node_window.acknowledged(now, message, node_queue);
        }

        let Some(claim) = claim else { return };
        // Karn's algorithm: we can't tell which copy was answered.
        if !was_retransmitted {
            self.latest_rtt = arrived.since(sent + claim.pacing);
        }
        self.pacing_rtt = self.latest_rtt;
        // The rest of a long reply is pulled, and is charged to the window then.
        let unpulled_len = len.min(usize::from(UNASKED_PACKETS) * FULL_PACKET_BYTES);
        self.mean_reply_len = (7 * self.mean_reply_len + unpulled_len) / 8;

        let message = for_all_operations(self.network_window_sample(claim, sent));
        self.network_window
            .acknowledged(now, message, network_queue);
        self.pause_if_over_window(now, claim, operations, rng);
    }

    /// Returns how many reply packets to pull next. To keep pulls infrequent, this is 0 until a
    /// whole batch fits in the window.
    pub(crate) fn pull_allowance(&mut self, now: Instant, pulled: usize) -> usize {
        let window = (self.network_window.size() / FULL_PACKET_BYTES).max(1);
        let batch = window.div_ceil(4).min(Pull::PACKETS_MAX);
        if self
            .network_window
            .admits(now, pulled * FULL_PACKET_BYTES, batch * FULL_PACKET_BYTES)
        {
            batch
        } else {
            0
        }
    }

    /// `arrived` is `None` if the round trip of this pull or inquiry says nothing about the
    /// network. `pulled` counts the other pulled packets still in flight.
    pub(crate) fn on_flight_ended(
        &mut self,
        now: Instant,
        from: Address,
        flight: Flight,
        arrived: Option<Instant>,
        pulled: usize,
    ) {
        let message = self.flight_sample(flight, pulled);
        let queue = arrived.and_then(|arrived| {
            let delay = arrived.since(flight.sent_at);
            self.record_path_delay(now, from, delay, FULL_PACKET_BYTES, QueuedAhead::default())
        });

        if queue.is_some() {
            self.last_network_queue_at = Some(now);
            self.last_overload_at = Some(now);
        }
        self.network_window.acknowledged(now, message, queue);
    }

    /// Shrinks the network window after `lost` packets of a request or its reply went missing.
    ///
    /// A few losses are treated as random and must not pause sending. Many indicate a full queue,
    /// which may let too few messages through to show up in the RTT.
    pub(crate) fn on_packets_lost(
        &mut self,
        now: Instant,
        claim: Claim,
        flight: Flight,
        lost: usize,
    ) {
        self.last_loss_at = Some(now);
        let message = self.flight_sample(flight, 0);

        let is_overflow = lost >= OVERFLOW_PACKETS && 4 * lost >= flight.packets;
        if is_overflow {
            self.network_window.refused(now, message);
        } else if let Some(headroom) = self.network_window.size().checked_sub(claim.bytes) {
            let cost = headroom.min(lost * FULL_PACKET_BYTES);
            self.network_window.lost(now, InFlight { cost, ..message });
        }
    }

    pub(crate) fn round_allowance(&mut self, now: Instant) -> usize {
        let size = self.network_window.size();
        // Called only to mark the sender as window-limited, so that the window can grow.
        self.network_window.admits(now, size, FULL_PACKET_BYTES);
        (size / FULL_PACKET_BYTES).max(1)
    }

    /// Returns the delay between an ACK and the next round if the window is less than a packet.
    pub(crate) fn pause_between_rounds(&self, round_trip: Duration) -> Duration {
        self.network_window.pause(FULL_PACKET_BYTES, round_trip)
    }

    /// Called when `node` has answered an inquiry, sent at `sent`, by reporting that it holds no
    /// packets of the request.
    ///
    /// The wait grows with the inquiry's queueing delay, because the log entry, its
    /// acknowledgements and the reply all cross the same queue, and may be dropped repeatedly.
    pub(crate) fn extend_reply_wait(
        &mut self,
        now: Instant,
        node: Address,
        claim: Claim,
        sent: Instant,
    ) -> Duration {
        let path = self.paths.iter().find(|path| path.node == node);
        let round_trip = now.since(sent);
        let base = path.and_then(|path| path.delay.base());
        let queue_delay = round_trip.saturating_sub(base.unwrap_or(round_trip));

        if queue_delay > OVERLOAD_QUEUE_DELAY {
            self.last_overload_at = Some(now);
            let message = InFlight {
                sent,
                ..self.network_window_sample(claim, sent)
            };
            self.network_window.refused(now, message);
        }
        (round_trip * 2 + queue_delay * 16).min(PAUSE_MAX)
    }

    pub(crate) fn on_drop(&mut self, now: Instant, sent: Instant) {
        self.last_overload_at = Some(now);
        self.node_window.refused(now, self.node_window_sample(sent));
    }

    /// Records an operation that missed its deadline.
    ///
    /// A missed deadline counts as congestion, because badly lagging servers give no other signal.
    pub(crate) fn on_abandoned(
        &mut self,
        now: Instant,
        claim: Claim,
        sent: Instant,
        rng: &mut impl RngExt,
    ) {
        self.last_abandoned_at = Some(now);
        // Pauses scale with the RTT, which would keep its pre-overload value if replies stopped.
        self.pacing_rtt = now.since(sent);

        // Count at least two operations in flight, so that the first halving causes no pause. The
        // next operation must go out to fence the abandoned one.
        let message = self.node_window_sample(sent);
        let total = message.total.max(2 * OPERATION_COST);
        self.node_window.refused(now, InFlight { total, ..message });
        self.pause_if_over_window(now, claim, 1, rng);
    }

    /// Called on an operation's first timeout. `is_silent` means that nothing has been answered
    /// since it was `sent`.
    pub(crate) fn on_timeout(
        &mut self,
        now: Instant,
        claim: Claim,
        sent: Instant,
        is_silent: bool,
    ) {
        self.last_loss_at = Some(now);
        self.network_window
            .lost(now, self.network_window_sample(claim, sent));
        // If other operations were answered meanwhile, the nodes are keeping up, and this was only
        // a lost packet.
        if is_silent {
            self.node_window.lost(now, self.node_window_sample(sent));
        }
    }

    /// Releases a read that a node has reported as in progress, and undoes its timeout.
    ///
    /// It no longer occupies the network or the log, so writes must not wait for it. And a quiet
    /// client's windows never grow, so a few dozen reports would shrink them for good.
    pub(crate) fn on_slow_read(&mut self, now: Instant, claim: Claim) {
        self.release(claim, 1);
        if !self.is_overloaded(now) {
            self.node_window
                .refund(OPERATION_COST, INITIAL_WINDOW * OPERATION_COST);
            self.network_window
                .refund(claim.bytes, INITIAL_WINDOW * FULL_PACKET_BYTES);
        }
    }

    #[inline]
    pub(crate) const fn release(&mut self, claim: Claim, operations: usize) {
        self.operations_in_flight -= operations;
        self.bytes_in_flight[claim.length as usize] -= claim.bytes;
    }

    /// Pauses sending if a request exceeded a whole window.
    ///
    /// `claim` is per operation.
    #[inline]
    fn pause_if_over_window(
        &mut self,
        now: Instant,
        claim: Claim,
        operations: usize,
        rng: &mut impl RngExt,
    ) {
        let nodes_pause = self
            .node_window
            .pause(operations * OPERATION_COST, self.pacing_rtt);
        // The operations of a bundle share one header.
        let bytes = claim.bytes + (operations - 1) * claim.bytes.saturating_sub(REQUEST_OVERHEAD);
        let network_pause = self
            .network_window
            .pause(bytes, self.pacing_rtt)
            .saturating_sub(claim.pacing);
        if nodes_pause.is_zero() && network_pause.is_zero() {
            return;
        }

        // Scale by 0.5 to 1.5, so that clients that were marked together don't resume together.
        let jitter = rng.random_range(512..1536);
        for (resume, length) in self.resume_at.iter_mut().zip([Length::Short, Length::Long]) {
            // Each length has the network window to itself, but all share the node window.
            let pause = if length == claim.length {
                nodes_pause.max(network_pause)
            } else {
                nodes_pause
            };
            *resume = (*resume).max(now + pause * jitter / 1024);
        }
    }

    #[inline]
    pub(crate) fn record_hold_time(&mut self, now: Instant, submitted: Instant, timeout: Duration) {
        let threshold = BACKLOG_THRESHOLD.min(timeout / 4);
        self.has_backlog = submitted < now && now.since(submitted) >= threshold;
    }

    /// When congestion control works, the only queue is in the client, so only this report reveals
    /// the overload to the servers.
    #[inline]
    pub(crate) fn pressure(&self, now: Instant) -> Pressure {
        Pressure {
            in_network: self
                .last_network_queue_at
                .is_some_and(|at| now.since(at) < SIGNAL_LIFETIME),
            in_client: self.has_backlog,
        }
    }

    pub(crate) fn is_overloaded(&self, now: Instant) -> bool {
        self.was_overloaded_since(now - SIGNAL_LIFETIME)
    }

    pub(crate) fn was_overloaded_since(&self, since: Instant) -> bool {
        self.last_overload_at >= Some(since)
    }

    pub(crate) fn has_abandoned_since(&self, since: Instant) -> bool {
        self.last_abandoned_at >= Some(since)
    }

    pub(crate) fn check(&self, claims: impl Iterator<Item = (Claim, usize)>) -> Result<(), String> {
        let mut operations = 0;
        let mut bytes = [0; 2];
        for (claim, count) in claims {
            operations += count;
            bytes[claim.length as usize] += claim.bytes;
        }

        let tracked = (self.operations_in_flight, self.bytes_in_flight);
        invariant!(
            tracked == (operations, bytes),
            "the windows count {tracked:?}, not {:?}",
            (operations, bytes)
        );
        Ok(())
    }

    const fn network_cost(&self, len: usize) -> usize {
        len + REQUEST_OVERHEAD + self.mean_reply_len
    }

    const fn node_window_sample(&self, sent: Instant) -> InFlight {
        InFlight {
            sent,
            cost: OPERATION_COST,
            total: self.operations_in_flight * OPERATION_COST,
        }
    }

    fn network_window_sample(&self, claim: Claim, sent: Instant) -> InFlight {
        InFlight {
            sent: sent + claim.pacing,
            cost: claim.bytes,
            total: self.bytes_in_flight[0] + self.bytes_in_flight[1],
        }
    }

    fn flight_sample(
        &self,
        Flight {
            sent_at: sent,
            packets,
        }: Flight,
        pulled: usize,
    ) -> InFlight {
        let cost = packets * FULL_PACKET_BYTES;
        InFlight {
            sent,
            cost,
            total: cost
                + pulled * FULL_PACKET_BYTES
                + self.bytes_in_flight[0]
                + self.bytes_in_flight[1],
        }
    }

    /// Returns the excess of `delay` if the client should slow down. `bytes` is the size of the
    /// request.
    fn record_path_delay(
        &mut self,
        now: Instant,
        node: Address,
        delay: Duration,
        bytes: usize,
        ahead: QueuedAhead,
    ) -> Option<Duration> {
        let index = self
            .paths
            .iter()
            .position(|path| path.node == node)
            .unwrap_or_else(|| self.add_path(node));

        // Discount our own unicast copies, or a single client without multicast would use only a
        // quarter of a slow link. They take no time on a fast link, so never go below the base.
        let old_base = self.paths[index].delay.base();
        let copies_delay = old_base.map_or(Duration::ZERO, |base| {
            delay.saturating_sub(base).min(ahead.copy_send_time)
        });
        let excess = self.paths[index].delay.observe(now, delay - copies_delay);
        if self.paths[index].delay.base() != old_base {
            let bases = || self.paths.iter().filter_map(|path| path.delay.base());
            self.base_delay_spread = match (bases().max(), bases().min()) {
                (Some(max), Some(min)) => max - min,
                _ => Duration::ZERO,
            };
        }

        let path = &mut self.paths[index];
        if !path.delay.is_queueing() {
            path.is_measured = true;
            self.queue_seen_at = None;
        } else if path.is_measured && !ahead.is_within_burst {
            // Queueing within a burst doesn't count. Nodes answer direct reads in bursts, which
            // would limit the client to a third of a slow link.
            self.queue_seen_at = Some(now);
        }

        let excess = excess?;
        let base = path.delay.base()?;
        // Extra delay on a single path may only mean that the replier is at another site.
        if now.since(self.queue_seen_at?) >= QUEUE_EVIDENCE_LIFETIME {
            return None;
        }

        // Jitter looks like queueing. If the window is already small and nothing was lost, tolerate
        // more of it, or a single client on a radio link would get only 2 % of the capacity.
        let has_recent_loss = self
            .last_loss_at
            .is_some_and(|at| now.since(at) < SIGNAL_LIFETIME);
        let is_window_small =
            self.network_window.size() <= FULL_PACKET_BYTES.max(bytes / 4) && !has_recent_loss;
        let jitter = if is_window_small {
            JITTER_TOLERANCE
        } else {
            Duration::ZERO
        };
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
