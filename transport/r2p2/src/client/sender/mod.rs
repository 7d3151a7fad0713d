//! The requests in flight, from their first transmission to their end.
//!
//! | Module | Subject |
//! |---|---|
//! | `requests` | The table of requests |
//! | `rids` | Their ids on the wire |
//! | `timers` | Their timers |
//! | `bundles` | The requests that still take operations, and the size of bundles |
//! | `repair` | The retransmission of single packets of a long request |
//! | `downloads` | The pulls for the packets of a long reply |

mod bundles;
mod downloads;
mod repair;
mod requests;
mod rids;
mod timers;

use std::time::Duration;

use rand::Rng;

use super::config::ClientConfig;
use super::congestion::{Congestion, Length, Sample};
use super::context::{Context, Datagram};
use super::ids::RequestId;
use super::outcome::{Class, Completion, NotExecuted, Outcome, Target, Ticket};
use super::request::{Buffers, Destinations, Operation, Part, Path, Request, Role, Transmission};
use super::routing::{DirectRead, Paths, Routing};
use super::session::{COLLECTED_FOR, Sessions};
use crate::message::{MessageHead, write_packets};
use crate::rtt::RttEstimator;
use crate::wire::{self, Extensions, Header, Mark, MessageType, Policy, Timing};
use crate::{Address, Instant};

use bundles::Bundles;
use downloads::{Downloads, Progress};
use repair::Repair;
use requests::Requests;

/// Summary of a complete response. It completes `operations` operations, with replies of about
/// `len` bytes each.
#[derive(Clone, Copy)]
pub(crate) struct Response<'a> {
    pub(crate) now: Instant,
    /// Arrival time of the response's first packet.
    pub(crate) arrived: Instant,
    pub(crate) from: Address,
    pub(crate) extensions: &'a Extensions,
    pub(crate) operations: usize,
    pub(crate) len: usize,
}

/// Transmits requests, and retransmits them until all their operations have ended.
///
/// An operation in flight holds a seq, a share of the congestion windows, and perhaps a download.
/// It can only leave through [`end`](Self::end), which releases all of them.
#[derive(Debug)]
pub(crate) struct Sender {
    requests: Requests,
    bundles: Bundles,
    buffers: Buffers,
    /// New requests whose first packets the caller has not fetched with `poll_output` yet.
    fresh: Vec<RequestId>,
    downloads: Downloads,
    congestion: Congestion,
    routing: Routing,
    paths: Paths,
    rtt: RttEstimator,
    /// Minimum time before the first retransmission of an admin request.
    admin_wait: Duration,
    /// Time of the latest reply or DROP. Admin requests do not count, and a new cluster id resets
    /// it.
    heard: Instant,
    /// The last time that the client sent a request while none was in flight.
    waits_since: Instant,
}

impl Sender {
    pub(crate) fn new(seed: u64, cx: &mut Context) -> Self {
        let config = &cx.config;
        Self {
            requests: Requests::new(cx.rng.random(), config.rid_count),
            bundles: Bundles::new(),
            buffers: Buffers::default(),
            fresh: Vec::new(),
            downloads: Downloads::default(),
            congestion: Congestion::new(config),
            routing: Routing::new(&config.nodes, seed as usize),
            paths: Paths::new(config),
            rtt: RttEstimator::new(
                config.retransmit_initial,
                config.retransmit_min,
                config.retransmit_max,
            ),
            admin_wait: Duration::ZERO,
            heard: Instant::ZERO,
            waits_since: Instant::ZERO,
        }
    }

    // Sending.

    /// Returns whether congestion control lets an operation of `len` bytes pass now.
    #[inline]
    pub(crate) fn admits(
        &mut self,
        now: Instant,
        class: Class,
        length: Length,
        len: usize,
        config: &ClientConfig,
    ) -> bool {
        self.congestion.admits(now, length, len) || self.bundles.has_seat(class, len, config)
    }

    /// Puts an operation of the application in flight. The operation gets its session's next
    /// sequence number or, without a session, a nonce if nonces are configured. A short operation
    /// may be bundled with others into one request, which is sent when the caller next asks for
    /// packets to transmit.
    #[inline(always)]
    pub(crate) fn send_operation(
        &mut self,
        now: Instant,
        class: Class,
        mut operation: Operation,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let role = sessions.table.take_seq().unwrap_or_else(|| Role::Plain {
            nonce: cx.config.nonce_seed.map(|_| cx.nonces.take()),
            handshake: false,
        });
        if let Role::Session { seq, .. } = role {
            operation.seq = seq;
        }

        let len = operation.body.len();
        let length = Length::of(len, &cx.config);
        self.congestion
            .note_wait(now, operation.submitted, cx.config.timeout);
        let claim = self.congestion.claim(
            now,
            length,
            len,
            self.paths.copies(&cx.config),
            operation.deadline,
        );

        if cx.config.bundle_max == 1 || length == Length::Long || !role.has_session() {
            let id = self.start(now, operation.ticket, role, class, sessions, &cx.config);
            self.requests.append(id, operation, claim);
            self.send_first_copy(now, id, sessions, cx);
            return;
        }

        let open = self.bundles.open_request(class, len);
        let id = open
            .filter(|id| {
                self.requests
                    .find(*id)
                    .is_some_and(|open| open.can_name(role))
            })
            .unwrap_or_else(|| {
                let id = self.start(now, operation.ticket, role, class, sessions, &cx.config);
                self.bundles.open(id, class, &cx.config);
                id
            });
        self.bundles.appended(class, len);
        self.requests.append(id, operation, claim);
    }

    /// Transmits `operation` in a request of its own, which does not count against the congestion
    /// windows.
    pub(crate) fn send_alone(
        &mut self,
        now: Instant,
        role: Role,
        class: Class,
        operation: Operation,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> RequestId {
        let id = self.start(now, operation.ticket, role, class, sessions, &cx.config);
        self.requests.append(id, operation, None);
        self.send_first_copy(now, id, sessions, cx);
        id
    }

    /// Sends every request that has not been transmitted yet. New operations are batched into such
    /// requests until the caller next polls for outgoing packets.
    #[inline(never)]
    pub(crate) fn send_unsent(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        while self.bundles.has_unsent()
            && let Some(id) = self.bundles.take()
        {
            if let Some(count @ 2..) = self
                .requests
                .find(id)
                .map(|request| request.operations().len())
            {
                cx.counters.bundles_sent += 1;
                cx.counters.bundled += count as u64;
            }
            self.send_first_copy(now, id, sessions, cx);
        }
    }

    /// Queues the packets that are due: new requests, pulls, and paced packets of long requests.
    #[inline]
    pub(crate) fn send_due(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        if self.bundles.has_unsent() {
            self.send_unsent(now, sessions, cx);
        }
        if !self.downloads.is_empty() && cx.output.packets() == 0 {
            self.downloads.send_pulls(now, &mut self.congestion, cx);
        }
        if cx.output.is_pacing() {
            cx.output
                .release(now, |id| self.requests.find(id).is_some());
        }
    }

    /// Records that the caller now takes the first packets of all new requests.
    #[inline]
    pub(crate) fn set_left(&mut self, now: Instant) {
        while let Some(id) = self.fresh.pop() {
            self.requests
                .find_mut(id)
                .into_iter()
                .for_each(|request| request.set_left(now));
        }
    }

    /// Sends a SACK (selective acknowledgement), if one is due. It tells the leader which of the
    /// service's messages are missing.
    pub(crate) fn send_due_sack(
        &mut self,
        now: Instant,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let Some((number, sack)) = sessions.updates.take_sack(now, || cx.nonces.take_update())
        else {
            return;
        };
        let (Some(client), Some(rid)) = (sessions.table.id(), self.requests.spare_rid()) else {
            return;
        };

        let session = Some(wire::Session {
            client,
            seq: 0,
            first_unacked: number.into(),
        });
        let extensions = Extensions {
            session,
            cluster: cx.known_cluster(),
            ..Extensions::default()
        };
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            rid,
            extensions,
        };
        let body = sack.emit(cx.config.packet_max - extensions.header_len());

        let to = Destinations::group(self.paths.unreached());
        let written = write_packets(&head, &body, cx.config.packet_max, &mut |packet| {
            cx.output.send_to_all(&to, packet)
        });
        cx.counters.sacks_sent += u64::from(written.is_ok());
    }

    /// Creates a request with its retransmission timeout, and returns its id. `ticket` identifies
    /// the first operation that the request will carry.
    fn start(
        &mut self,
        now: Instant,
        ticket: Ticket,
        role: Role,
        class: Class,
        sessions: &Sessions,
        config: &ClientConfig,
    ) -> RequestId {
        if !self.awaits_replies(sessions) {
            self.waits_since = now;
        }

        let mut wait = (self.rtt.timeout() + self.congestion.spread()).min(config.retransmit_max);
        if role.is_update() {
            wait += COLLECTED_FOR;
        } else if role.is_admin() {
            wait = wait.max(self.admin_wait);
        }
        self.requests.start(now, ticket, role, class, wait)
    }

    #[inline]
    fn send_first_copy(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        self.fresh.push(id);
        self.send_copy(now, id, Part::Whole, sessions, cx);
    }

    /// Transmits the given `part` of a request to the destinations that routing chooses, and sets
    /// its retransmission timer.
    fn send_copy(
        &mut self,
        now: Instant,
        id: RequestId,
        part: Part,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let is_alone = self.requests.in_flight() == 1;
        self.requests.set_withheld(id, false);
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };

        let may_skip_log = cx.config.direct_reads
            && request.attempts() == 0
            && request.class() == Class::Read
            && sessions
                .table
                .may_skip_log(now, request.role(), cx.config.session_idle);
        let direct = may_skip_log.then(|| {
            let is_idle =
                is_alone && !self.congestion.sees_overload(now) && !self.routing.sees_load(now);
            if is_idle && cx.config.single_reads_to_group {
                DirectRead::ToGroup
            } else {
                DirectRead::ToOneNode
            }
        });
        let to = match (part, request.path()) {
            (Part::Round(_), Path::Reader(node)) => Destinations::reader(node),
            _ => self.routing.choose(
                now,
                id.ticket(),
                request,
                direct,
                self.paths.unreached(),
                &cx.config,
            ),
        };

        let session = sessions.table.extension(request.role(), &cx.config);
        let left = request.deadline().since(now);
        let earlier = cx.output.packets();
        let timing = matches!(request.role(), Role::Session { .. })
            .then(|| Timing::of_request(left, self.congestion.pressure(now)));
        let mut emit = |packet| cx.output.send_to_all(&to, packet);
        let copy = Transmission {
            part,
            path: to.path,
            session,
            timing,
            cluster: cx.cluster,
        };
        request.write_copy(now, copy, &cx.config, &mut self.buffers, &mut emit);

        let claim = request.claim().filter(|_| part == Part::Whole);
        let paced = claim.map_or(Duration::ZERO, |claim| self.congestion.pacing(claim, left));
        if !paced.is_zero() {
            cx.counters.copies_paced += 1;
            cx.output.pace(now, id, &to, earlier, paced);
        }

        cx.counters.retransmissions += u64::from(request.attempts() > 0);
        request.sent(now, to.path, to.to_each);
        let wait = request.wait() + paced;
        let is_to_group = to.target == Target::Group;
        self.wake_after(now, id, wait, sessions, cx);

        if is_to_group && self.paths.is_probing(&cx.config) {
            let packets = earlier..cx.output.packets();
            if self.congestion.sees_overload(now) {
                self.paths.exempt_probe();
            }
            self.paths
                .send_due_probes(now, || self.requests.spare_rid(), cx);
            // Failure that this prevents: the packets of a long request fill a queue, which drops
            // every probe behind them.
            cx.output.send_last(packets);
        }
    }

    // Retransmission.

    /// Sends the new requests, and then handles all timers of requests that are due.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        self.send_unsent(now, sessions, cx);
        // This loop ends, because each request is removed or gets a timer after `now`.
        while let Some(id) = self.requests.due(now) {
            self.handle_timer(now, id, sessions, cx);
        }
    }

    /// Adopts the changed nodes of the configuration, and resends the session requests in flight,
    /// oldest first. Skips those that are backing off after a refusal.
    pub(crate) fn redirect(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        self.routing.set_nodes(&cx.config.nodes);
        self.paths.nodes_changed(&cx.config);

        let wait = self.rtt.timeout();
        let is_sent = |request: &Request| request.role().has_session() && request.attempts() > 0;
        for id in self
            .requests
            .select(|request| is_sent(request) && !request.is_backing_off())
        {
            let Some(request) = self.requests.find_mut(id) else {
                continue;
            };
            // The increased wait applied to nodes that may be gone.
            request.limit_wait(wait);
            let is_resent = self.retransmit(now, id, Part::Whole, wait, sessions, cx);
            cx.counters.redirected += u64::from(is_resent);
        }
    }

    /// Gives up the operations of a request that have reached their deadlines, and retransmits the
    /// others if that is due.
    fn handle_timer(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        while let Some(request) = self.requests.find(id)
            && let Some(at) = request
                .operations()
                .iter()
                .position(|operation| now >= operation.deadline)
        {
            if let Some(claim) = request.claim() {
                self.congestion
                    .gave_up(now, claim, request.left(), &mut cx.rng);
            }
            self.give_up(now, id, at, sessions, cx);
        }

        let Some(request) = self.requests.find(id) else {
            return;
        };
        if now < request.wake_time() {
            self.requests.arm(id);
            return;
        }

        match self
            .downloads
            .judge(now, id, self.rtt.timeout(), &mut cx.reassembler)
        {
            Progress::Moving(wait) => {
                self.wake_after(now, id, wait.min(cx.config.retransmit_max), sessions, cx);
                return;
            }
            Progress::Stalled { pass, lost, wait } => {
                cx.counters.pulls_retransmitted += 1;
                request
                    .claim()
                    .into_iter()
                    .for_each(|claim| self.congestion.packets_lost(now, claim, pass, lost));
                self.wake_after(now, id, wait.min(cx.config.retransmit_max), sessions, cx);
                return;
            }
            Progress::Ended => {}
        }

        if request.is_backing_off() || request.is_released() {
            let wait = request.wait();
            self.retransmit(now, id, Part::Whole, wait, sessions, cx);
        } else {
            self.handle_missing_reply(now, id, sessions, cx);
        }
    }

    /// Handles a request whose reply is overdue. Retransmits the whole request or its missing
    /// packets, or asks the server which packets are missing. Defers that if the congestion windows
    /// are overfull, or if retransmitting the oldest request suffices to detect a loss.
    fn handle_missing_reply(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        // One stall of a process times out all requests at once. The copy of the oldest one finds
        // out whether any is lost.
        let is_probed = self.requests.is_probed_by_oldest(id);
        let Some(request) = self.requests.find(id) else {
            return;
        };
        // As in TCP's RACK, only the reply to a later operation shows a loss. Failure that this
        // prevents: each operation in a long queue is retransmitted seven times, and keep-alives
        // expire behind the copies.
        let is_overtaken = self.requests.is_overtaken((request.last_sent(), id));
        let session = sessions.table.extension(request.role(), &cx.config);
        let is_oldest = session.is_none_or(|session| session.seq == session.first_unacked);
        if request
            .claim()
            .is_some_and(|claim| self.congestion.is_overfull(claim))
            && !is_overtaken
            && !is_oldest
        {
            cx.counters.retransmissions_deferred += 1;
            self.wake_after(now, id, self.rtt.timeout(), sessions, cx);
            return;
        }
        let is_withheld = is_probed && !is_overtaken;

        if self.bundles.dissolves(request) {
            let count = request.operations().len();
            if !request.was_answered() {
                self.bundles.unanswered(request.rid(), count);
            }
            (1..count)
                .rev()
                .for_each(|at| _ = self.requests.detach(id, at));
        }

        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        let part = match request.upload() {
            Some(upload) if upload.is_round_due() => {
                Part::Round(self.congestion.room_for_round(now))
            }
            Some(_) => Part::Inquiry,
            None => Part::Whole,
        };
        if !matches!(part, Part::Round(_)) {
            cx.counters.timeouts += 1;
            // An inquiry finds out whether a packet was lost, so only its own timeout counts.
            // Failure that this prevents: every reply of a distant replier takes half of a small
            // window.
            let exempt = matches!(part, Part::Inquiry).into();
            if let Some(claim) = request.claim().filter(|_| request.timeouts() == exempt) {
                self.congestion
                    .timed_out(now, claim, request.left(), self.heard <= request.left());
            }
            request.timed_out(&mut self.rtt);
            self.routing.timed_out(now, request);
            if !self.congestion.sees_overload(now) {
                self.paths.reopen();
            }
        }

        let wait = request.wait();
        if is_withheld && part == Part::Whole {
            cx.counters.retransmissions_deferred += 1;
            self.requests.set_withheld(id, true);
            self.wake_after(now, id, wait, sessions, cx);
            return;
        }
        self.retransmit(now, id, part, wait, sessions, cx);
    }

    /// Retransmits a request. If too many outgoing packets are still queued, it schedules another
    /// attempt after `wait` instead, and returns `false`.
    fn retransmit(
        &mut self,
        now: Instant,
        id: RequestId,
        part: Part,
        wait: Duration,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        if cx.output.is_congested(&cx.config) {
            cx.counters.retransmissions_skipped += 1;
            self.wake_after(now, id, wait, sessions, cx);
            return false;
        }
        self.send_copy(now, id, part, sessions, cx);
        true
    }

    /// Sets the timer of a request to `wait` plus jitter, or to a deadline if that is earlier.
    fn wake_after(
        &mut self,
        now: Instant,
        id: RequestId,
        wait: Duration,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        let wait = if request.role().is_update() {
            wait.min(sessions.updates.wait_max())
        } else {
            wait
        };
        request.retry_after(now, wait, &mut cx.rng);
        self.requests.arm(id);
    }

    // Feedback from the servers.

    /// Records that a packet of a reply to the operation at position `at` of the request `id` has
    /// `arrived`. Returns the request that now has this operation alone, and the arrival time of
    /// the reply's first packet.
    #[inline]
    pub(crate) fn note_reply(
        &mut self,
        id: RequestId,
        at: usize,
        arrived: Instant,
    ) -> (RequestId, Instant) {
        let Some(request) = self.requests.find_mut(id) else {
            return (id, arrived);
        };
        self.bundles.note_answered(request, 1);
        if request.operations().len() == 1 {
            return (id, request.note_reply(arrived));
        }

        // The packets of a long reply need a timer of their own.
        let id = self.requests.detach(id, at);
        let began = self
            .requests
            .find_mut(id)
            .map_or(arrived, |request| request.note_reply(arrived));
        (id, began)
    }

    /// Records that a reply packet has answered `answered` operations of the request `id`.
    #[inline]
    pub(crate) fn note_answered(&mut self, id: RequestId, answered: usize) {
        if let Some(request) = self.requests.find_mut(id) {
            self.bundles.note_answered(request, answered);
        }
    }

    /// Records that the request `id` got a response of its own while other operations were held.
    #[inline]
    pub(crate) fn note_answered_alone(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        config: &ClientConfig,
    ) {
        if self
            .requests
            .find(id)
            .is_some_and(|request| request.is_short() && request.class() == Class::Write)
        {
            self.bundles
                .answered_alone(response.arrived, response.len, config);
        }
    }

    /// Updates the round-trip estimate, congestion control and routing from the response to the
    /// request `id`. Returns the role of that request.
    #[inline]
    pub(crate) fn take_signals(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        cx: &mut Context,
    ) -> Option<Role> {
        let &Response {
            now,
            arrived,
            from,
            extensions,
            operations,
            len,
        } = response;
        let request = self.requests.find(id)?;
        let role = request.role();
        let timing = extensions.timing;
        // The servers may have held the request since before its latest copy.
        let is_earlier_copy =
            timing.is_some_and(|timing| arrived - timing.held() < request.last_sent());
        if let Some(round_trip) = request.round_trip(self.downloads.began(id).unwrap_or(now)) {
            self.rtt.sample(round_trip);
        }

        let mut answered = None;
        if request.claim().is_some()
            || self.congestion.is_enabled() && matches!(role, Role::Open { .. })
        {
            let was_retransmitted = request.attempts() > 1;
            if timing.is_some_and(|timing| timing.mark != Mark::NONE) {
                cx.counters.replies_marked += 1;
            }
            let copies = if matches!(request.path(), Path::Full | Path::AnyReader) {
                self.paths.copies(&cx.config)
            } else {
                0
            };
            let sample = Sample {
                from,
                sent: request.left(),
                arrived,
                timing,
                operations,
                len,
                was_retransmitted,
                copies,
            };
            self.congestion
                .answered(now, request.claim(), sample, &mut cx.rng);
            // Failure that this prevents: the oldest operation is retransmitted and then answered,
            // and all that wait behind it look overtaken.
            let copy = if was_retransmitted && is_earlier_copy {
                request.first_sent()
            } else {
                request.last_sent()
            };
            answered = Some((copy, id));
        }

        let mut needed_unicast = false;
        if !role.is_admin() {
            self.heard = now;
            self.routing.answered(
                now,
                from,
                timing.map(Timing::load).unwrap_or_default(),
                request,
                &cx.config,
            );
            self.paths.heard(from);
            needed_unicast = self.routing.judge_group(
                now,
                request,
                is_earlier_copy,
                &self.congestion,
                &mut self.paths,
                &cx.config,
            );
        }

        self.requests
            .release_overtaken(now, answered, needed_unicast);
        Some(role)
    }

    /// Processes a packet of a multi-packet response that is still incomplete. Duplicate packets
    /// are passed here only if the client has stopped fetching the response and must resume.
    pub(crate) fn handle_part(&mut self, id: RequestId, datagram: &Datagram<'_>) {
        let &Datagram {
            now,
            arrived,
            from,
            header,
            ..
        } = datagram;
        if header.extensions.session.is_none() || header.extensions.entry_index.is_none() {
            return;
        }

        self.heard = now;
        if let Some(flight) = self.downloads.receive(now, id, from, header) {
            self.rtt.sample(now.since(flight.sent));
            let arrived = (!self.downloads.is_marked(id)).then_some(arrived);
            self.congestion
                .flight_ended(now, from, (flight, arrived), self.downloads.pulled());
        }
    }

    /// Retries the request `id` soon, because it went to a single node that is not the leader.
    pub(crate) fn handle_not_leader(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let Some(node) = self.requests.find_mut(id).and_then(Request::missed_leader) else {
            cx.counters.not_leader_ignored += 1;
            return;
        };

        cx.counters.not_leader += 1;
        self.routing.not_leader(node);
        self.wake_after(now, id, cx.config.retransmit_min, sessions, cx);
    }

    /// Handles a DROP, with which a server refuses a request for now.
    pub(crate) fn handle_drop(
        &mut self,
        now: Instant,
        header: &Header,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        // A DROP that names the first operation may be about the whole bundle, which then waits as
        // one.
        let id = self.addressee(header, &cx.config).map(|(id, at)| {
            if at == 0 {
                id
            } else {
                self.requests.detach(id, at)
            }
        });
        let found = id.and_then(|id| Some((id, self.requests.find_mut(id)?)));
        let Some((id, request)) = found.filter(|(_, request)| !request.is_backing_off()) else {
            cx.counters.drops_ignored += 1;
            return;
        };

        cx.counters.drops += 1;
        self.heard = now;
        if matches!(request.role(), Role::Plain { .. }) {
            self.end_request(
                id,
                &Outcome::NotExecuted(NotExecuted::Dropped),
                sessions,
                cx,
            );
            return;
        }

        if request.claim().is_some() {
            self.congestion.dropped(now, request.left());
        }
        request.dropped(&self.rtt);
        let wait = request.wait();
        self.wake_after(now, id, wait, sessions, cx);
    }

    /// Handles an ACK, with which a server asks for packets of a multi-packet request, by sending
    /// those packets. For a request without a session, sends all packets but the first to the
    /// server that has sent the ACK. Returns whether the ACK was usable.
    pub(crate) fn handle_ack(
        &mut self,
        datagram: &Datagram<'_>,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        let &Datagram {
            now, from, header, ..
        } = datagram;
        let Some((id, _)) = self.addressee(header, &cx.config) else {
            return false;
        };
        let Some(request) = self.requests.find_mut(id) else {
            return false;
        };
        if request.write_remainder(&cx.config, &mut |packet| {
            cx.output.send(Target::Address(from), packet)
        }) {
            return true;
        }

        let Some(repair) = Repair::plan(request, datagram, &mut self.congestion) else {
            return false;
        };
        match repair {
            Repair::Nothing => {}
            Repair::Now => {
                let round = Part::Round(self.congestion.room_for_round(now));
                let wait = request.wait();
                self.retransmit(now, id, round, wait, sessions, cx);
            }
            Repair::After(pause) => self.wake_after(now, id, pause, sessions, cx),
        }
        true
    }

    /// Returns the request to which a received ACK or DROP (refusal) refers, and the position of
    /// the affected operation in that request. Without encryption, the packet may carry only a
    /// request id, which several requests can share. Each DROP then applies to just one of them.
    fn addressee(&self, header: &Header, config: &ClientConfig) -> Option<(RequestId, usize)> {
        let named = self.requests.find_rid(header.rid, |request| {
            request.position_named(&header.extensions)
        });
        let is_unsealed = config.nonce_seed.is_none();
        named.or_else(|| {
            self.requests.find_rid(header.rid, |of| {
                (is_unsealed && !of.is_backing_off()).then_some(0)
            })
        })
    }

    // The end of requests.

    /// Gives up the operation at position `at` of the request `id`. Its outcome is unknown.
    pub(crate) fn give_up(
        &mut self,
        now: Instant,
        id: RequestId,
        at: usize,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = self.requests.find(id) else {
            return;
        };
        let operation = &request.operations()[at];
        let ticket = operation.ticket;
        let role = request.role().of(operation);
        tracing::debug!(
            ?now,
            ?ticket,
            ?role,
            attempts = request.attempts(),
            "gave up an operation"
        );
        if let Role::Session { client, seq } = role {
            sessions.table.gave_up(client, seq);
        }

        let outcome = if mutated!(SentNotExecuted) {
            Outcome::NotExecuted(NotExecuted::NeverSent)
        } else {
            Outcome::Unknown
        };
        let mut end = Some((at, outcome));
        self.end(id, None, None, sessions, cx, |_| end.take());
    }

    /// Ends all requests whose role is `wanted` with the same `outcome`, oldest first.
    pub(crate) fn end_all(
        &mut self,
        wanted: fn(Role) -> bool,
        outcome: &Outcome,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        for id in self.requests.select(|request| wanted(request.role())) {
            self.end_request(id, outcome, sessions, cx);
        }
    }

    /// Ends all operations of the request `id` with the same `outcome`. Their completions name no
    /// node and no log entry.
    pub(crate) fn end_request(
        &mut self,
        id: RequestId,
        outcome: &Outcome,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        self.end(id, None, None, sessions, cx, |request| {
            request.operations().front().map(|_| (0, outcome.clone()))
        });
    }

    /// Ends operations of the request `id`, and removes them from all of the client's state. Each
    /// call of `next` returns one operation's position and outcome. The caller gets the outcome,
    /// unless the request opens or updates a session.
    #[inline]
    pub(crate) fn end(
        &mut self,
        id: RequestId,
        entry_index: Option<u64>,
        from: Option<Address>,
        sessions: &mut Sessions,
        cx: &mut Context,
        mut next: impl FnMut(&Request) -> Option<(usize, Outcome)>,
    ) {
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        let role = request.role();
        let attempts = request.attempts();
        let mut session = if let Role::Session { client, .. } = role {
            sessions.table.get_mut(client)
        } else {
            None
        };
        let has_completion = role.has_completion();

        let mut ended = 0;
        while let Some((at, outcome)) = next(request)
            && let Some(Operation {
                ticket,
                seq,
                submitted,
                ..
            }) = request.take(at)
        {
            ended += 1;
            session.iter_mut().for_each(|session| session.end(seq));
            if has_completion {
                let completion = Completion {
                    ticket,
                    outcome,
                    entry_index,
                    from,
                    attempts,
                    submitted,
                };
                cx.output.complete(completion, &mut cx.counters);
            }
        }
        if ended == 0 {
            return;
        }

        if let Some(claim) = self.requests.settle(id, ended) {
            self.congestion.release(claim, ended);
        }
        if !self.downloads.is_empty() {
            self.downloads.remove(id);
        }
        sessions.operations_ended(id, role);
    }

    // State.

    pub(crate) const fn requests(&self) -> &Requests {
        &self.requests
    }

    pub(crate) const fn congestion(&self) -> &Congestion {
        &self.congestion
    }

    pub(crate) const fn downloads(&self) -> &Downloads {
        &self.downloads
    }

    pub(crate) const fn rtt(&self) -> &RttEstimator {
        &self.rtt
    }

    pub(crate) const fn paths(&self) -> &Paths {
        &self.paths
    }

    pub(crate) const fn paths_mut(&mut self) -> &mut Paths {
        &mut self.paths
    }

    pub(crate) const fn routing_mut(&mut self) -> &mut Routing {
        &mut self.routing
    }

    pub(crate) const fn bundles_mut(&mut self) -> &mut Bundles {
        &mut self.bundles
    }

    pub(crate) const fn set_admin_wait(&mut self, wait: Duration) {
        self.admin_wait = wait;
    }

    pub(crate) const fn heard(&self) -> Instant {
        self.heard
    }

    pub(crate) const fn set_heard(&mut self, now: Instant) {
        self.heard = now;
    }

    /// Returns since when the client has been waiting for any reply, if it waits for one.
    #[inline]
    pub(crate) fn silent_since(&self, sessions: &Sessions) -> Option<Instant> {
        self.awaits_replies(sessions)
            .then_some(self.heard.max(self.waits_since))
    }

    /// Returns whether any operation or session request is in flight. Admin requests do not count.
    const fn awaits_replies(&self, sessions: &Sessions) -> bool {
        self.requests.in_flight() > 0 || sessions.awaits_reply()
    }

    /// Checks that the sessions, the congestion windows and the downloads agree with the requests,
    /// and that the limits of `config` hold.
    pub(crate) fn check(&self, sessions: &Sessions, config: &ClientConfig) -> Result<(), String> {
        let requests = &self.requests;
        requests.check(|id| self.bundles.is_unsent(id))?;
        sessions.table.check(requests.roles(), config.seq_window)?;
        sessions.updates.check(requests.roles())?;
        self.congestion.check(requests.claims())?;
        self.downloads.check(|id| {
            requests
                .find(id)
                .is_some_and(|request| request.operations().len() == 1)
        })?;
        self.routing.check(config)?;
        self.paths.check(config)?;
        invariant!(
            requests.in_flight() <= config.outstanding_max,
            "{} are in flight",
            requests.in_flight()
        );
        invariant!(
            requests.admin_in_flight() <= config.admin_max,
            "{} admin requests",
            requests.admin_in_flight()
        );
        Ok(())
    }
}
