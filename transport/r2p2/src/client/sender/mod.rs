mod bundles;
mod downloads;
mod order;
mod repair;
mod requests;
mod rids;
mod timers;
mod waiting;

use std::time::Duration;

use rand::RngExt;

use super::config::ClientConfig;
use super::congestion::{Congestion, Length, Sample};
use super::context::{Context, Datagram};
use super::ids::RequestId;
use super::outcome::{Class, Completion, NotExecuted, Outcome, Target};
use super::request::{
    Buffers, Destinations, Operation, Order, Part, Path, Request, Role, Transmission,
};
use super::routing::{DirectRead, Paths, Routing};
use super::session::{Sessions, UPDATE_BATCH_DELAY};
use crate::message::{MessageHead, write_packets};
use crate::rtt::RttEstimator;
use crate::wire::{
    self, Extensions, Header, Mark, MessageType, Notice, Policy, Retry, Timing, write_poll,
};
use crate::{Address, Instant};

use bundles::Bundles;
use downloads::{DownloadState, Downloads};
use repair::Repair;
pub(crate) use requests::OperationRef;
use requests::{Requests, SendOrder};

/// A read that took less than this is repeated on another node if its reply is held up.
const SLOW_READ: Duration = Duration::from_millis(10);
/// For this long after a slow read, we expect more of them.
const SLOW_PERIOD: Duration = Duration::from_secs(60);
/// How long a node may then take to answer a question. On a busy machine, its network thread can
/// wait for a CPU for several time slices.
const SLOW_PATIENCE: Duration = Duration::from_millis(50);
/// A caller that cancels a read after this long probably has a timeout of its own.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// A complete response to that many `operations`, with replies of about `len` bytes each.
#[derive(Clone, Copy)]
pub(crate) struct Response<'a> {
    pub(crate) now: Instant,
    pub(crate) first_packet_at: Instant,
    pub(crate) from: Address,
    pub(crate) extensions: &'a Extensions,
    pub(crate) operations: usize,
    pub(crate) len: usize,
}

/// Transmits requests, and retransmits them until all their operations complete.
///
/// An operation in flight holds a seq, window space and possibly a download. It must leave through
/// [`complete_operations`](Self::complete_operations), which releases all three.
#[derive(Debug)]
pub(crate) struct Sender {
    requests: Requests,
    bundles: Bundles,
    buffers: Buffers,
    unpolled: Vec<RequestId>,
    downloads: Downloads,
    congestion: Congestion,
    routing: Routing,
    paths: Paths,
    rtt: RttEstimator,
    admin_timeout_min: Duration,
    /// Latest reply or DROP for a non-admin request, or change of cluster id.
    last_heard_at: Instant,
    waiting_since: Instant,
    has_timed_out: bool,
    expects_slow_reads_until: Instant,
}

impl Sender {
    pub(crate) fn new(seed: u64, cx: &mut Context) -> Self {
        let config = &cx.config;
        Self {
            requests: Requests::new(cx.rng.random(), config.rid_count),
            bundles: Bundles::new(),
            buffers: Buffers::default(),
            unpolled: Vec::new(),
            downloads: Downloads::default(),
            congestion: Congestion::new(config),
            routing: Routing::new(&config.nodes, seed as usize),
            paths: Paths::new(config),
            rtt: RttEstimator::new(
                config.retransmit_initial,
                config.retransmit_min,
                config.retransmit_max,
            ),
            admin_timeout_min: Duration::ZERO,
            last_heard_at: Instant::ZERO,
            waiting_since: Instant::ZERO,
            has_timed_out: false,
            expects_slow_reads_until: Instant::ZERO,
        }
    }

    pub(crate) fn take_timed_out(&mut self) -> bool {
        std::mem::take(&mut self.has_timed_out)
    }

    #[inline]
    pub(crate) fn admits(
        &mut self,
        now: Instant,
        class: Class,
        length: Length,
        len: usize,
        config: &ClientConfig,
    ) -> bool {
        self.congestion.admits(now, length, len) || self.bundles.can_join(class, len, config)
    }

    /// Records since when the client has been holding operations back, for the next requests to
    /// report.
    #[inline]
    pub(crate) fn record_hold_time(&mut self, now: Instant, since: Instant, config: &ClientConfig) {
        self.congestion.record_hold_time(now, since, config.timeout);
    }

    /// A bundled operation goes out only on the next poll.
    #[inline(always)]
    pub(crate) fn send_operation(
        &mut self,
        now: Instant,
        class: Class,
        mut operation: Operation,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        if operation.waiting.is_some() {
            match self.try_send_waiting(now, operation, sessions, cx) {
                Some(ordinary) => operation = ordinary,
                None => return,
            }
        }

        let role = sessions
            .table
            .allocate_seq()
            .unwrap_or_else(|| Role::Plain {
                nonce: cx.config.nonce_seed.map(|_| cx.nonces.next_nonce()),
                handshake: false,
            });
        if let Role::Session { seq, .. } = role {
            operation.seq = seq;
        }

        let len = operation.body.len();
        let length = Length::of(len, &cx.config);
        if operation.order != Order::Any {
            Self::link(role, &mut operation, sessions, cx);
            // It leaves at once, and would overtake them.
            if length == Length::Long {
                self.flush_bundles(now, sessions, cx);
            }
        }
        let copies = self.paths.extra_copies(&cx.config);
        let claim = self
            .congestion
            .reserve(now, length, len, copies, operation.deadline);

        if cx.config.bundle_max == 1 || length == Length::Long || !role.has_session() {
            let id = self.create_request(now, role, class, sessions, &cx.config);
            self.requests.append(id, operation, claim);
            self.transmit_first(now, id, sessions, cx);
            return;
        }

        let id = if let Some(id) = self.bundles.open_request(class, len)
            && let Some(open) = self.requests.find(id)
            && open.can_append(role, &operation)
        {
            id
        } else {
            let id = self.create_request(now, role, class, sessions, &cx.config);
            self.bundles.open(id, class, &cx.config);
            id
        };
        self.bundles.record_append(class, len);
        self.requests.append(id, operation, claim);
    }

    /// Bypasses bundling and congestion control.
    pub(crate) fn send_alone(
        &mut self,
        now: Instant,
        role: Role,
        class: Class,
        operation: Operation,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> RequestId {
        let id = self.create_request(now, role, class, sessions, &cx.config);
        self.requests.append(id, operation, None);
        self.transmit_first(now, id, sessions, cx);
        id
    }

    #[inline(never)]
    pub(crate) fn flush_bundles(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        while self.bundles.has_unsent()
            && let Some(id) = self.bundles.pop_unsent()
        {
            if let Some(request) = self.requests.find(id)
                && request.operations().len() > 1
            {
                cx.counters.bundles_sent += 1;
                cx.counters.bundled += request.operations().len() as u64;
            }
            self.transmit_first(now, id, sessions, cx);
        }
    }

    #[inline]
    pub(crate) fn send_due(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        if self.bundles.has_unsent() {
            self.flush_bundles(now, sessions, cx);
        }
        if cx.chain.needs_review {
            self.repair_order(now, sessions, cx);
        }
        if !self.downloads.is_empty() && cx.output.ready_packets() == 0 {
            self.downloads.send_pulls(now, &mut self.congestion, cx);
        }
        if cx.output.is_pacing() {
            cx.output
                .release_paced(now, |id| self.requests.find(id).is_some());
        }
    }

    #[inline]
    pub(crate) fn mark_polled(&mut self, now: Instant) {
        while let Some(id) = self.unpolled.pop() {
            if let Some(request) = self.requests.find_mut(id) {
                request.mark_polled(now);
            }
        }
    }

    /// Reports missing events to the leader, if a SACK is due.
    pub(crate) fn send_due_sack(
        &mut self,
        now: Instant,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let Some((number, sack)) = sessions
            .updates
            .take_sack(now, || cx.nonces.next_update_number())
        else {
            return;
        };
        let client = sessions.table.current_id();
        let rid = self.requests.spare_rid();
        let Some((client, rid)) = client.zip(rid) else {
            return;
        };

        // Seq 0 marks a message about the session itself, and `first_unacked` then holds its
        // number.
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
        if written.is_ok() {
            cx.counters.sacks_sent += 1;
        }
    }

    fn create_request(
        &mut self,
        now: Instant,
        role: Role,
        class: Class,
        sessions: &Sessions,
        config: &ClientConfig,
    ) -> RequestId {
        if !self.is_awaiting_replies(sessions) {
            self.waiting_since = now;
        }

        // The next replier may be the most distant node, which the smoothed RTT forgets while
        // nearer ones are answering.
        let mut wait =
            (self.rtt.timeout() + self.congestion.base_delay_spread()).min(config.retransmit_max);
        if role.is_update() {
            wait += UPDATE_BATCH_DELAY;
        } else if role.is_admin() {
            wait = wait.max(self.admin_timeout_min);
        }
        self.requests.start(now, role, class, wait)
    }

    #[inline]
    fn transmit_first(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        self.unpolled.push(id);
        self.transmit(now, id, Part::Whole, sessions, cx);
    }

    /// Routes and transmits `part` of a request, and arms its retransmission timer.
    #[inline]
    fn transmit(
        &mut self,
        now: Instant,
        id: RequestId,
        part: Part,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        if cx.chain.in_flight > 1 && self.requests.find(id).is_some_and(Request::is_ordered) {
            for id in std::iter::once(id).chain(self.split_at_gap(id)) {
                self.transmit_unchanged(now, id, part, sessions, cx);
            }
        } else {
            self.transmit_unchanged(now, id, part, sessions, cx);
        }
    }

    fn transmit_unchanged(
        &mut self,
        now: Instant,
        id: RequestId,
        part: Part,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let is_alone = self.requests.in_flight() == 1;
        self.requests.cancel_deferral(id);
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };

        // Only a first transmission can become a direct read. Once that has gone unanswered, the
        // log is the path that doesn't depend on one node.
        let may_skip_log = cx.config.direct_reads
            && request.attempts() == 0
            && request.class() == Class::Read
            && sessions
                .table
                .may_skip_log(now, request.role(), cx.config.session_idle);
        let retry = if request.timeouts() > 0 {
            Some(request.begin_retry(|node| self.routing.is_up(node)))
        } else {
            None
        };
        let keeps_node = retry == Some(Retry::SameNode);
        // A question has to take the same path as the read that it asks about. For a new read, an
        // idle client leaves the choice to the nodes, which know whether the log needs a sync, and
        // a busy one spreads its reads.
        let direct = if keeps_node && request.path() == Path::AnyReader {
            Some(DirectRead::ToGroup)
        } else if !may_skip_log {
            None
        } else if cx.config.single_reads_to_group
            && is_alone
            && !self.congestion.is_overloaded(now)
            && self.routing.may_leave_choice(now)
        {
            Some(DirectRead::ToGroup)
        } else {
            Some(DirectRead::ToOneNode)
        };
        let to = match (part, request.path()) {
            // No other node has the packets that these complete.
            (Part::Round(_), Path::Reader(node)) => Destinations::reader(node),
            (_, Path::Reader(node)) if keeps_node => Destinations::reader(node),
            _ => self.routing.choose_destinations(
                now,
                request.operations()[0].ticket,
                request,
                direct,
                self.paths.unreached(),
                &cx.config,
            ),
        };

        // Each copy carries the current `first_unacked`, so that a retransmission also fences the
        // operations that were abandoned since the first.
        let session = sessions.table.extension(request.role(), &cx.config);
        let time_left = request.deadline().since(now);
        let queued_before = cx.output.ready_packets();
        let timing = match request.role() {
            Role::Session { .. } => {
                let mut timing = Timing::of_request(time_left, self.congestion.pressure(now));
                if let Some(retry) = retry {
                    timing.mark = retry.added_to(timing.mark);
                }
                Some(timing)
            }
            _ => None,
        };
        let asks_about_read =
            retry.is_some_and(Retry::is_question) && request.class() == Class::Read;
        // A large copy is a poor question: it is expensive, and a node may complete it with a
        // leftover first packet, which doesn't say who may start the read.
        if asks_about_read && part == Part::Inquiry {
            let read = Extensions {
                session,
                cluster: cx.known_cluster(),
                ..Extensions::default()
            };
            let number = request.watch_mut().first_poll();
            let poll = write_poll(request.policy(&cx.config), request.rid(), read, number);
            cx.output.send_to_all(&to, poll);
            cx.counters.polls_sent += 1;
        }

        let mut emit = |packet| cx.output.send_to_all(&to, packet);
        let transmission = Transmission {
            part,
            path: to.path,
            session,
            timing,
            wait: None,
            cluster: cx.cluster,
        };
        request.write_transmission(now, transmission, &cx.config, &mut self.buffers, &mut emit);

        let paced = match request.claim() {
            Some(claim) if part == Part::Whole => self.congestion.pacing(claim, time_left),
            _ => Duration::ZERO,
        };
        if !paced.is_zero() {
            cx.counters.copies_paced += 1;
            cx.output.pace(now, id, &to, queued_before, paced);
        }

        if request.attempts() > 0 {
            cx.counters.retransmissions += 1;
        }
        request.record_transmission(now, to.path, to.is_unicast_to_all);
        // No reply can arrive before the last paced packet has left.
        let mut wait = request.retransmit_timeout() + paced;
        if asks_about_read && now < self.expects_slow_reads_until {
            wait = wait.max(SLOW_PATIENCE);
        }
        let is_to_group = to.target == Target::Group;
        self.wake_after(now, id, wait, sessions, cx);

        if is_to_group && self.paths.is_probing(&cx.config) {
            self.send_probes(now, queued_before, cx);
        }
    }

    /// Sends any due probes ahead of the request whose packets start at `request_start` in the
    /// transmit queue. Otherwise a long request could fill a link's queue and get every probe
    /// dropped.
    fn send_probes(&mut self, now: Instant, request_start: usize, cx: &mut Context) {
        let request_packets = request_start..cx.output.ready_packets();
        if self.congestion.is_overloaded(now) {
            self.paths.disregard_probe();
        }
        self.paths
            .send_due_probes(now, || self.requests.spare_rid(), cx);
        cx.output.move_to_back(request_packets);
    }

    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        // An unsent bundle has no timer yet, so its deadlines would be missed.
        self.flush_bundles(now, sessions, cx);
        // Terminates because each request is either removed or rearmed after `now`.
        while let Some(id) = self.requests.next_due(now) {
            self.handle_timer(now, id, sessions, cx);
        }
    }

    /// Switches to the configured nodes and resends session requests that aren't backing off.
    pub(crate) fn redirect(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        self.routing.set_nodes(&cx.config.nodes);
        self.paths.on_nodes_changed(&cx.config);

        let wait = self.rtt.timeout();
        let was_sent = |request: &Request| request.role().has_session() && request.attempts() > 0;
        // A sessionless request could be executed twice. A watched or waiting read is at one node,
        // and a copy could start it on another.
        let ids = self.requests.matching_ids(|request| {
            let has_node = request.is_watched() || request.role().is_waiting();
            was_sent(request) && !request.is_backing_off() && !has_node
        });
        for id in ids {
            let Some(request) = self.requests.find_mut(id) else {
                continue;
            };
            // Reset the backoff, which was for nodes that may be gone.
            request.cap_retransmit_timeout(wait);
            if self.retransmit(now, id, Part::Whole, wait, sessions, cx) {
                cx.counters.redirected += 1;
            }
        }
    }

    /// Abandons operations that are past their deadline, and retransmits the rest if due.
    fn handle_timer(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        while let Some(request) = self.requests.find(id)
            && let Some(position) = request
                .operations()
                .iter()
                .position(|operation| now >= operation.deadline)
        {
            if let Some(claim) = request.claim() {
                self.congestion
                    .on_abandoned(now, claim, request.polled_at(), &mut cx.rng);
            }
            self.abandon_operation(now, id, position, sessions, cx);
        }

        let Some(request) = self.requests.find(id) else {
            return;
        };
        // The timer was for the deadline of an operation that has left the bundle.
        if now < request.wake_time() {
            self.requests.arm_timer(id);
            return;
        }

        if request.is_parked() {
            self.handle_parked_timer(now, id, sessions, cx);
            return;
        }
        if request.is_watched() && self.poll_read(now, id, sessions, cx) {
            return;
        }
        let Some(request) = self.requests.find(id) else {
            return;
        };

        // If a long reply is being pulled, its download handles the timeout.
        let timeout = self.rtt.timeout();
        match self
            .downloads
            .check_progress(now, id, timeout, &mut cx.reassembler)
        {
            DownloadState::Moving(wait) => {
                self.wake_after(now, id, wait.min(cx.config.retransmit_max), sessions, cx);
                return;
            }
            DownloadState::Stalled { pass, lost, wait } => {
                cx.counters.pulls_retransmitted += 1;
                if let Some(claim) = request.claim() {
                    self.congestion.on_packets_lost(now, claim, pass, lost);
                }
                self.wake_after(now, id, wait.min(cx.config.retransmit_max), sessions, cx);
                return;
            }
            DownloadState::Ended => {}
        }

        if request.role().is_waiting() {
            self.handle_waiting_timer(now, id, sessions, cx);
        } else if request.is_backing_off() || request.is_released() {
            // This timer ends a wait that we chose, so it must not count as a timeout or shrink the
            // windows.
            let wait = request.retransmit_timeout();
            self.retransmit(now, id, Part::Whole, wait, sessions, cx);
        } else {
            self.handle_missing_reply(now, id, sessions, cx);
        }
    }

    /// Handles an IN_PROGRESS packet, and returns whether it was news.
    ///
    /// It has no log entry behind it, so it confirms neither the session nor its lease.
    #[cold]
    pub(crate) fn handle_in_progress(
        &mut self,
        datagram: &Datagram<'_>,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) -> bool {
        let &Datagram {
            now, from, header, ..
        } = datagram;
        let found = self.requests.find_by_rid(header.rid, |request| {
            let session = header.extensions.session?;
            request.position_of(session.client, session.seq)
        });
        let Some(OperationRef { id, position }) = found else {
            return false;
        };
        let Some(request) = self.requests.find_mut(id) else {
            return false;
        };
        if !cx.is_own_cluster(&header.extensions) {
            return false;
        }
        self.routing.on_notice(from);

        let notice = Notice::of(&header.extensions);
        // The read has finished, but our pulls are queued behind another one. Waiting only pays if
        // the read would be expensive to repeat elsewhere.
        if let Some(started_at) = self.downloads.started_at(id) {
            return notice == Notice::Queued
                && started_at.since(request.first_sent()) >= SLOW_READ
                && self.downloads.on_pull_queued(now, id);
        }

        if request.role().is_waiting() {
            return self.handle_waiting_notice(now, id, notice, sessions, cx);
        }

        let timeouts = request.timeouts();
        match notice {
            // A notice answers a retransmission, and we haven't sent one.
            _ if !request.retries().has_begun() => false,
            Notice::Queued => !request.is_watched() && request.retries_mut().on_queued(timeouts),
            Notice::Withdrawn => {
                // If another node may still be executing the read, passing it on would start a
                // second execution.
                let is_only_copy = if request.is_watched() {
                    request.watched_node() == Some(from)
                } else {
                    request.retries().is_asking()
                        && !matches!(request.path(), Path::Reader(node) if node != from)
                };
                if !is_only_copy {
                    return false;
                }
                if request.is_watched() && request.watch_mut().has_made_last_call() {
                    cx.counters.reads_shed += 1;
                    // Its workers may all be waiting for a hung disk.
                    self.routing.on_read_timed_out(now, from);
                    let outcome = Outcome::NotExecuted(NotExecuted::Overloaded);
                    self.complete_request(id, &outcome, sessions, cx);
                    return true;
                }
                let id = self.requests.detach(id, position);
                self.pass_on(now, id, from, sessions, cx)
            }
            Notice::Retransmission | Notice::Poll(_) => {
                // The rest of a bundle is only queued behind this read, and may go elsewhere.
                let id = self.requests.detach(id, position);
                self.keep_waiting(datagram, id, sessions, cx)
            }
        }
    }

    /// Starts or continues to poll a read, unless the notice in `datagram` is old.
    fn keep_waiting(
        &mut self,
        datagram: &Datagram<'_>,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        let &Datagram {
            now, from, header, ..
        } = datagram;
        let Some(request) = self.requests.find_mut(id) else {
            return false;
        };
        let was_watched = request.is_watched();
        let attempts = request.attempts();
        let notice = Notice::of(&header.extensions);
        if !request.watch_mut().on_answer(now, from, notice, attempts) {
            return false;
        }

        self.last_heard_at = now;
        if now.since(request.first_sent()) > 2 * SLOW_PATIENCE {
            self.expects_slow_reads_until = now + SLOW_PERIOD;
        }
        if !was_watched {
            if let Some(claim) = request.take_claim() {
                self.congestion.on_slow_read(now, claim);
            }
            // The leader has chosen this node for a logged read.
            if self.routing.is_shunned(now, from) && self.pass_on(now, id, from, sessions, cx) {
                // The node may just be overloaded, and then mustn't spend a worker on this copy.
                self.send_poll(id, Target::Address(from), Notice::LAST_CALL, sessions, cx);
                return true;
            }
            let wait = self.poll_round_trip(&cx.config);
            self.wake_after(now, id, wait, sessions, cx);
        }
        true
    }

    /// Moves a read from `previous` to the next node. If that isn't possible, returns `false` and
    /// leaves the read to its next timeout.
    fn pass_on(
        &mut self,
        now: Instant,
        id: RequestId,
        previous: Address,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        self.requests.cancel_deferral(id);
        let next = self.routing.next_reader(now, previous);
        let Some((request, node)) = self.requests.find_mut(id).zip(next) else {
            return false;
        };
        let timeouts = request.timeouts();
        if !request.retries_mut().on_withdrawn(timeouts) {
            return false;
        }

        request.watch_mut().stop();
        request.record_transmission(now, Path::Reader(node), false);
        let wait = request.retransmit_timeout();
        cx.counters.retransmissions += 1;
        self.last_heard_at = now;
        self.send_direct_copy(now, id, node, sessions, cx);
        self.wake_after(now, id, wait, sessions, cx);
        true
    }

    /// Sends `node` a read that another node has accepted. It can be a direct read, because if it
    /// needed a log entry, that entry has been committed by now.
    fn send_direct_copy(
        &mut self,
        now: Instant,
        id: RequestId,
        node: Address,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        if cx.output.is_transmit_queue_full(&cx.config) {
            cx.counters.retransmissions_skipped += 1;
            return;
        }

        let mut timing =
            Timing::of_request(request.deadline().since(now), self.congestion.pressure(now));
        timing.mark = Retry::AnyNode.added_to(timing.mark);
        let transmission = Transmission {
            part: Part::Whole,
            path: Path::Reader(node),
            session: sessions.table.extension(request.role(), &cx.config),
            timing: Some(timing),
            wait: None,
            cluster: cx.cluster,
        };
        let mut emit = |packet| cx.output.send(Target::Address(node), packet);
        request.write_transmission(now, transmission, &cx.config, &mut self.buffers, &mut emit);
    }

    /// The time to allow for a poll's answer. Unlike the retransmission timeout, it doesn't double
    /// with each slow read.
    fn poll_round_trip(&self, config: &ClientConfig) -> Duration {
        let round_trip = self.rtt.smoothed().unwrap_or(self.rtt.timeout());
        round_trip.clamp(config.retransmit_min, config.retransmit_max)
    }

    /// Asks whether a read is still in progress.
    ///
    /// Returns `false` if its node has fallen silent.
    #[cold]
    fn poll_read(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        let round_trip = self.poll_round_trip(&cx.config);
        let Some(request) = self.requests.find_mut(id) else {
            return false;
        };
        let is_late = now >= request.operations()[0].shed_at();
        let Some(poll) = request.watch_mut().poll(now, round_trip, is_late) else {
            return false;
        };

        self.send_poll(id, Target::Address(poll.node), poll.number, sessions, cx);
        // A firewall may let us reach the node only through the group's address.
        if poll.was_last_missed {
            self.send_poll(id, Target::Group, poll.number, sessions, cx);
        }

        self.wake_after(
            now,
            id,
            poll.wait.min(cx.config.retransmit_max),
            sessions,
            cx,
        );
        true
    }

    fn send_poll(
        &self,
        id: RequestId,
        target: Target,
        number: u64,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        if let Some(request) = self.requests.find(id)
            && !cx.output.is_transmit_queue_full(&cx.config)
        {
            let read = Extensions {
                session: sessions.table.extension(request.role(), &cx.config),
                cluster: cx.known_cluster(),
                ..Extensions::default()
            };
            let packet = write_poll(request.policy(&cx.config), request.rid(), read, number);
            cx.output.send(target, packet);
            cx.counters.polls_sent += 1;
        }
    }

    /// Handles an overdue reply by retransmitting, sending an inquiry, or deferring both.
    fn handle_missing_reply(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        // A process stall times out all requests at once. Retransmitting the oldest is enough to
        // find out whether any were lost.
        let is_probed = self.requests.is_probed_by_oldest(id);
        let Some(request) = self.requests.find(id) else {
            return;
        };

        // While the window is overfull, only a reply to a later operation indicates loss, as in TCP
        // RACK. Otherwise each operation in a long queue would be retransmitted seven times, and
        // keep-alives would expire behind the copies.
        let is_overtaken = self
            .requests
            .is_overtaken(SendOrder::of_latest(id, request));
        let is_oldest = sessions.table.is_oldest(request.role());
        let is_overfull = request
            .claim()
            .is_some_and(|claim| self.congestion.is_overfull(claim));
        if is_overfull && !is_overtaken && !is_oldest {
            cx.counters.retransmissions_deferred += 1;
            self.wake_after(now, id, self.rtt.timeout(), sessions, cx);
            return;
        }
        let should_withhold = is_probed && !is_overtaken;

        // A node ignores a bundle that exceeds its `request_max`, even if each operation fits. Only
        // sending them separately gets them through.
        if self.bundles.should_split(request) {
            let count = request.operations().len();
            if !request.was_answered() {
                self.bundles.on_unanswered(request.rid(), count);
            }
            for position in (1..count).rev() {
                self.requests.detach(id, position);
            }
        }

        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        let part = match request.upload() {
            Some(upload) if upload.is_round_due() => {
                Part::Round(self.congestion.round_allowance(now))
            }
            Some(_) => Part::Inquiry,
            None => Part::Whole,
        };
        // A round's timer only ends the pause between two rounds.
        if !matches!(part, Part::Round(_)) {
            cx.counters.timeouts += 1;
            self.has_timed_out = true;
            // An inquiry will reveal any loss, so shrink the window only if the inquiry times out
            // too. Otherwise every reply from a distant node would halve a small window.
            let exempt_timeouts = if part == Part::Inquiry { 1 } else { 0 };
            if let Some(claim) = request.claim()
                && request.timeouts() == exempt_timeouts
            {
                let is_silent = self.last_heard_at <= request.polled_at();
                self.congestion
                    .on_timeout(now, claim, request.polled_at(), is_silent);
            }
            request.on_timeout(&mut self.rtt);
            self.routing.on_timeout(now, request);
            // Without an overload to explain the timeout, a NAT may have forgotten us.
            if !self.congestion.is_overloaded(now) {
                self.paths.expedite_nat_probes();
            }
        }

        let wait = request.retransmit_timeout();
        if should_withhold && part == Part::Whole {
            cx.counters.retransmissions_deferred += 1;
            self.requests.defer_retransmission(id);
            self.wake_after(now, id, wait, sessions, cx);
            return;
        }
        self.retransmit(now, id, part, wait, sessions, cx);
    }

    /// Retransmits `part` of a request.
    ///
    /// If the transmit queue is full, retries after `wait` instead and returns `false`.
    fn retransmit(
        &mut self,
        now: Instant,
        id: RequestId,
        part: Part,
        wait: Duration,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        if cx.output.is_transmit_queue_full(&cx.config) {
            cx.counters.retransmissions_skipped += 1;
            self.wake_after(now, id, wait, sessions, cx);
            return false;
        }
        self.transmit(now, id, part, sessions, cx);
        true
    }

    /// Arms a request's timer for `wait` plus jitter, or for an earlier deadline.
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
            wait.min(sessions.updates.retransmit_timeout_max())
        } else {
            wait
        };
        request.schedule_retry(now, wait, &mut cx.rng);
        self.requests.arm_timer(id);
    }

    /// Detaches the operation at `position` from its bundle, and returns its request id and when
    /// its reply's first packet arrived.
    #[inline]
    pub(crate) fn record_reply(
        &mut self,
        id: RequestId,
        position: usize,
        arrived: Instant,
    ) -> (RequestId, Instant) {
        let Some(request) = self.requests.find_mut(id) else {
            return (id, arrived);
        };
        self.bundles.record_answered(request, 1);
        if request.operations().len() == 1 {
            return (id, request.record_reply(arrived));
        }

        // A long reply needs its own timer.
        let id = self.requests.detach(id, position);
        let first_arrival = self
            .requests
            .find_mut(id)
            .map_or(arrived, |request| request.record_reply(arrived));
        (id, first_arrival)
    }

    #[inline]
    pub(crate) fn record_answered(&mut self, id: RequestId, answered: usize) {
        if let Some(request) = self.requests.find_mut(id) {
            self.bundles.record_answered(request, answered);
        }
    }

    /// Lets the bundle limit grow if `response` is a separate reply to a short write.
    #[inline]
    pub(crate) fn record_answered_alone(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        config: &ClientConfig,
    ) {
        if let Some(request) = self.requests.find(id)
            && request.is_short()
            && request.class() == Class::Write
        {
            self.bundles
                .on_separate_reply(response.first_packet_at, response.len, config);
        }
    }

    /// Feeds a response to the RTT estimator, congestion control and routing.
    ///
    /// Returns the request's role if it's still in flight.
    #[inline]
    pub(crate) fn apply_signals(
        &mut self,
        id: RequestId,
        response: &Response<'_>,
        cx: &mut Context,
    ) -> Option<Role> {
        let &Response {
            now,
            first_packet_at: arrived,
            from,
            extensions,
            operations,
            len,
        } = response;
        let request = self.requests.find(id)?;
        let role = request.role();
        let timing = extensions.timing;

        // If the servers have held the request since before its latest transmission, they are
        // answering an earlier one.
        let answers_earlier_copy =
            timing.is_some_and(|timing| arrived - timing.held() < request.last_sent());
        // Measure to the first packet of a long reply, or the timeout would grow with the time that
        // it takes to pull the rest.
        if let Some(round_trip) = request.rtt_sample(self.downloads.started_at(id).unwrap_or(now)) {
            self.rtt.sample(round_trip);
        }

        let mut answered_transmission = None;
        let is_opening = self.congestion.is_enabled() && matches!(role, Role::Open { .. });
        if request.claim().is_some() || is_opening {
            let was_retransmitted = request.attempts() > 1;
            if timing.is_some_and(|timing| timing.mark != Mark::NONE) {
                cx.counters.replies_marked += 1;
            }
            let copies = if matches!(request.path(), Path::Full | Path::AnyReader) {
                self.paths.extra_copies(&cx.config)
            } else {
                0
            };
            let sample = Sample {
                from,
                first_sent_at: request.polled_at(),
                arrived_at: arrived,
                timing,
                completed_operations: operations,
                mean_reply_len: len,
                was_retransmitted,
                copies,
            };
            self.congestion
                .on_reply(now, request.claim(), sample, &mut cx.rng);

            // Use the transmission that was answered. Otherwise retransmitting the oldest operation
            // would make all those queued behind it look overtaken.
            let sent = if was_retransmitted && answers_earlier_copy {
                request.first_sent()
            } else {
                request.last_sent()
            };
            answered_transmission = Some(SendOrder { sent_at: sent, id });
        }

        let mut needed_unicast = false;
        if !role.is_admin() {
            self.last_heard_at = now;
            let load = timing.map(Timing::load).unwrap_or_default();
            // The time for which a node holds a read says nothing about that node.
            let response_time = match self.rtt.smoothed() {
                Some(usual) if role.is_waiting() => usual,
                _ => now.since(request.first_sent()),
            };
            self.routing
                .on_reply(now, from, (response_time, load), request, &cx.config);
            if request.is_watched() {
                self.routing.on_slow_reply(from);
            }
            self.paths.warn_if_unreached(from);
            needed_unicast = self.routing.assess_group_path(
                now,
                request,
                answers_earlier_copy,
                &self.congestion,
                &mut self.paths,
                &cx.config,
            );
        }

        self.requests
            .release_overtaken(now, answered_transmission, needed_unicast);
        Some(role)
    }

    /// Advances the download of a long response by one packet, and feeds any completed round trip
    /// to congestion control.
    pub(crate) fn handle_partial_response(&mut self, id: RequestId, datagram: &Datagram<'_>) {
        let &Datagram {
            now,
            arrived_at: arrived,
            from,
            header,
            ..
        } = datagram;
        if header.extensions.session.is_none() || header.extensions.entry_index.is_none() {
            return;
        }

        // The read has finished, and its download has timeouts of its own.
        if let Some(request) = self.requests.find_mut(id)
            && request.is_watched()
        {
            request.watch_mut().stop();
            self.routing.on_slow_reply(from);
        }

        self.last_heard_at = now;
        if let Some(flight) = self.downloads.receive(now, id, from, header) {
            self.rtt.sample(now.since(flight.sent_at));
            let arrived = if self.downloads.is_marked(id) {
                None
            } else {
                Some(arrived)
            };
            self.congestion.on_flight_ended(
                now,
                from,
                flight,
                arrived,
                self.downloads.packets_in_flight(),
            );
        }
    }

    /// Schedules a retransmission to the group after the presumed leader replied NOT LEADER.
    pub(crate) fn handle_not_leader(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let Some(node) = self.requests.find_mut(id).and_then(Request::on_not_leader) else {
            cx.counters.not_leader_ignored += 1;
            return;
        };

        cx.counters.not_leader += 1;
        self.routing.on_not_leader(node);
        self.wake_after(now, id, cx.config.retransmit_min, sessions, cx);
    }

    /// Handles a DROP by backing off before the next retransmission, or by failing a sessionless
    /// operation.
    pub(crate) fn handle_drop(
        &mut self,
        now: Instant,
        header: &Header,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        if header.extensions.after.is_some() {
            let position_in = |request: &Request| request.position_matching(&header.extensions);
            if let Some(OperationRef { id, .. }) =
                self.requests.find_by_rid(header.rid, position_in)
            {
                self.last_heard_at = now;
                self.park(id, cx);
            }
            return;
        }

        // A DROP for the first operation may apply to the whole bundle, so keep that together.
        let id = match self.find_target(header, &cx.config) {
            Some(OperationRef { id, position: 0 }) => id,
            Some(OperationRef { id, position }) => self.requests.detach(id, position),
            None => {
                cx.counters.drops_ignored += 1;
                return;
            }
        };
        let request = self.requests.find_mut(id);
        // Back off once per transmission, however many DROPs it causes.
        let Some(request) = request.filter(|request| !request.is_backing_off()) else {
            cx.counters.drops_ignored += 1;
            return;
        };

        cx.counters.drops += 1;
        self.last_heard_at = now;
        if request.role().is_waiting() {
            self.stop_waiting(now, id, sessions, cx);
            return;
        }
        // Only a sessionless operation can fail here. With a session, another node may still order
        // the request, so a DROP doesn't mean that it won't be executed.
        if matches!(request.role(), Role::Plain { .. }) {
            let outcome = Outcome::NotExecuted(NotExecuted::Dropped);
            self.complete_request(id, &outcome, sessions, cx);
            return;
        }

        if request.claim().is_some() {
            self.congestion.on_drop(now, request.polled_at());
        }
        request.on_drop(&self.rtt);
        let wait = request.retransmit_timeout();
        self.wake_after(now, id, wait, sessions, cx);
    }

    /// Sends or schedules the packets that an ACK asks for.
    ///
    /// Returns whether the ACK was usable.
    pub(crate) fn handle_ack(
        &mut self,
        datagram: &Datagram<'_>,
        sessions: &Sessions,
        cx: &mut Context,
    ) -> bool {
        let &Datagram {
            now, from, header, ..
        } = datagram;
        let Some(OperationRef { id, .. }) = self.find_target(header, &cx.config) else {
            return false;
        };
        let Some(request) = self.requests.find_mut(id) else {
            return false;
        };

        let mut emit = |packet| cx.output.send(Target::Address(from), packet);
        if request.write_remainder(&cx.config, &mut emit) {
            return true;
        }

        // One node has the whole read, and completing it on others could start it there.
        if request.is_watched() {
            return false;
        }
        let Some(repair) = Repair::plan(request, datagram, &mut self.congestion) else {
            return false;
        };
        match repair {
            Repair::Nothing => {}
            Repair::Now => {
                let round = Part::Round(self.congestion.round_allowance(now));
                let wait = request.retransmit_timeout();
                self.retransmit(now, id, round, wait, sessions, cx);
            }
            Repair::After(pause) => self.wake_after(now, id, pause, sessions, cx),
        }
        true
    }

    /// Finds the request and operation that an ACK or DROP refers to.
    ///
    /// An unsealed packet may carry only a rid, which detached requests share. Each DROP then
    /// applies to just one of them.
    fn find_target(&self, header: &Header, config: &ClientConfig) -> Option<OperationRef> {
        let exact = self.requests.find_by_rid(header.rid, |request| {
            request.position_matching(&header.extensions)
        });
        // A sealed packet has to identify its request, or an attacker could replay a recorded DROP
        // for every later request with that rid.
        if exact.is_some() || config.nonce_seed.is_some() {
            return exact;
        }

        self.requests.find_by_rid(header.rid, |request| {
            if request.is_backing_off() {
                None
            } else {
                Some(0)
            }
        })
    }

    pub(crate) fn abandon_operation(
        &mut self,
        now: Instant,
        id: RequestId,
        position: usize,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = self.requests.find(id) else {
            return;
        };
        let operation = &request.operations()[position];
        let has_waited = now >= operation.shed_at().min(request.first_sent() + LONG_WAIT);
        if has_waited && let Some(node) = request.watched_node() {
            self.routing.on_read_timed_out(now, node);
        }

        let ticket = operation.ticket;
        let role = request.role().starting_at(operation);
        tracing::trace!(
            ?now,
            ?ticket,
            ?role,
            attempts = request.attempts(),
            "abandoned an operation"
        );
        // A late copy could still be executed. If `SET x 1` times out and a direct read then finds
        // the old value, the write must not appear afterwards. So reads go through the log until
        // one of our entries has fenced it.
        if let Role::Session { client, seq } = role
            && !role.is_waiting()
        {
            sessions.table.on_abandoned(client, seq);
        }

        // Even if every reply was a DROP, some node may have ordered a copy.
        let outcome = if mutated!(SentNotExecuted) {
            Outcome::NotExecuted(NotExecuted::NeverSent)
        } else {
            Outcome::Unknown
        };
        let mut abandoned = Some((position, outcome));
        self.complete_operations(id, None, None, sessions, cx, |_| abandoned.take());
    }

    pub(crate) fn complete_all(
        &mut self,
        predicate: fn(Role) -> bool,
        outcome: &Outcome,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        for id in self
            .requests
            .matching_ids(|request| predicate(request.role()))
        {
            self.complete_request(id, outcome, sessions, cx);
        }
    }

    pub(crate) fn complete_request(
        &mut self,
        id: RequestId,
        outcome: &Outcome,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        self.complete_operations(id, None, None, sessions, cx, |request| {
            request.operations().front().map(|_| (0, outcome.clone()))
        });
    }

    /// Completes the operations whose position and outcome `next` yields, and releases their state.
    #[inline]
    pub(crate) fn complete_operations(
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
        let mut session = match role {
            Role::Session { client, .. } => sessions.table.get_mut(client),
            _ => None,
        };
        let has_completion = role.has_completion();

        let mut completed = 0;
        while let Some((position, outcome)) = next(request)
            && let Some(Operation {
                ticket,
                seq,
                submitted,
                order,
                waiting,
                ..
            }) = request.take_operation(position)
        {
            completed += 1;
            if order != Order::Any {
                cx.chain.on_completed();
                if order == Order::Chained && outcome.is_unanswered() {
                    cx.chain.on_given_up(ticket, &mut cx.counters);
                    if let Some(session) = &mut session {
                        session.fence_together_from(seq);
                    }
                }
            }
            if let Some(session) = &mut session {
                session.complete(seq);
            }
            if has_completion {
                let completion = Completion {
                    ticket,
                    outcome,
                    entry_index,
                    from,
                    attempts,
                    submitted,
                    has_waited: waiting.is_some(),
                };
                cx.output.complete(completion, &mut cx.counters);
            }
        }
        if completed == 0 {
            return;
        }

        // Even the end of a read can let a fence pass.
        cx.chain.needs_review = cx.chain.may_have_parked;
        if let Some(claim) = self.requests.finish_removal(id, completed) {
            self.congestion.release(claim, completed);
        }
        if !self.downloads.is_empty() {
            self.downloads.remove(id);
        }
        sessions.on_operations_completed(id, role);
    }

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
        self.admin_timeout_min = wait;
    }

    pub(crate) const fn last_heard_at(&self) -> Instant {
        self.last_heard_at
    }

    pub(crate) const fn set_last_heard_at(&mut self, now: Instant) {
        self.last_heard_at = now;
    }

    #[inline]
    pub(crate) fn silent_since(&self, sessions: &Sessions) -> Option<Instant> {
        if !self.is_awaiting_replies(sessions) {
            return None;
        }
        Some(self.last_heard_at.max(self.waiting_since))
    }

    const fn is_awaiting_replies(&self, sessions: &Sessions) -> bool {
        self.requests.in_flight() > 0 || sessions.is_awaiting_reply()
    }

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
            "{} operations in flight exceed outstanding_max",
            requests.in_flight()
        );
        invariant!(
            requests.admin_in_flight() <= config.admin_max,
            "{} admin requests in flight exceed admin_max",
            requests.admin_in_flight()
        );
        Ok(())
    }
}
