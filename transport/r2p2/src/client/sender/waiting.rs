//! Sends the reads that wait for news. See docs/internals/protocol/waiting-reads.md.

use std::time::Duration;

use bytes::Bytes;

use super::{SLOW_PATIENCE, Sender};
use crate::client::congestion::Length;
use crate::client::context::Context;
use crate::client::ids::RequestId;
use crate::client::outcome::{Class, Outcome, Target, Waiting};
use crate::client::request::{Operation, Part, Path, Role, Transmission};
use crate::client::session::Sessions;
use crate::wire::{Extensions, Notice, Retry, Seen, Timing, Wait};
use crate::{Address, Instant};

/// How often to ask about a read that is queued on its node.
const QUESTION_INTERVAL: Duration = Duration::from_millis(200);

impl Sender {
    /// Sends a read to one node, outside of all windows. If that isn't possible, returns it as an
    /// ordinary read.
    #[cold]
    pub(super) fn try_send_waiting(
        &mut self,
        now: Instant,
        mut operation: Operation,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) -> Option<Operation> {
        let config = &cx.config;
        if config.direct_reads
            && self.requests.waiting() < config.waiting_max()
            && Length::of(operation.body.len(), config) == Length::Short
            && let Some(node) = self.routing.choose_reader(now)
            && let Some(role @ Role::Session { seq, .. }) = sessions.table.allocate_waiting_seq()
        {
            let id = self.create_request(now, role, Class::Read, sessions, config);
            (self.requests).append(id, Operation { seq, ..operation }, None);
            self.transmit_waiting(now, id, node, sessions, cx);
            return None;
        }

        cx.counters.waits_not_asked += 1;
        operation.waiting = None;
        Some(operation)
    }

    /// Sends the read, or a question about it. That is a copy that doesn't wait, so it also repairs
    /// a lost request or reply.
    fn transmit_waiting(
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
        let Some(waiting) = request.operations()[0].waiting.as_deref() else {
            return;
        };

        let mut wait = extension_of(waiting, cx.config.timeout);
        let mut timing =
            Timing::of_request(request.deadline().since(now), self.congestion.pressure(now));
        if request.attempts() > 0 {
            wait.millis = 0;
            timing.mark = Retry::SameNode.added_to(timing.mark);
            cx.counters.polls_sent += 1;
        }
        let transmission = Transmission {
            part: Part::Whole,
            path: Path::Reader(node),
            session: sessions.table.extension(request.role(), &cx.config),
            timing: Some(timing),
            wait: Some(wait),
            cluster: cx.cluster,
        };
        let mut emit = |packet| cx.output.send(Target::Address(node), packet);
        request.write_transmission(now, transmission, &cx.config, &mut self.buffers, &mut emit);
        request.record_transmission(now, Path::Reader(node), false);

        let patience = request.retransmit_timeout().max(SLOW_PATIENCE);
        self.wake_after(now, id, wait.duration() + patience, sessions, cx);
    }

    /// Asks the node about a read whose wait is over, and leaves a node that doesn't answer.
    #[cold]
    pub(super) fn handle_waiting_timer(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        let has_asked = request.set_asking(true);
        match request.path() {
            _ if cx.output.is_transmit_queue_full(&cx.config) => {
                request.set_asking(has_asked);
                cx.counters.retransmissions_skipped += 1;
                self.wake_after(now, id, SLOW_PATIENCE, sessions, cx);
            }
            Path::Reader(node) if !has_asked => self.transmit_waiting(now, id, node, sessions, cx),
            _ => {
                cx.counters.timeouts += 1;
                self.has_timed_out = true;
                self.routing.on_timeout(now, request);
                self.stop_waiting(now, id, sessions, cx);
            }
        }
    }

    /// Returns whether the notice was news.
    #[cold]
    pub(super) fn handle_waiting_notice(
        &mut self,
        now: Instant,
        id: RequestId,
        notice: Notice,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) -> bool {
        // The node has taken our question for a new read. If that's because it refuses the read,
        // which it does silently, this would repeat forever.
        if notice == Notice::Queued {
            return false;
        }
        let request = self.requests.find_mut(id);
        if !request.is_some_and(|request| request.set_asking(false)) {
            return false;
        }

        if notice == Notice::Withdrawn {
            self.stop_waiting(now, id, sessions, cx);
        } else {
            self.wake_after(now, id, QUESTION_INTERVAL, sessions, cx);
        }
        true
    }

    /// Starts the read over as an ordinary one, which can take any path.
    ///
    /// Its new seq can't make it a duplicate, because the old one never enters the log.
    #[cold]
    pub(super) fn stop_waiting(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let has_room = self.requests.in_flight() < cx.config.outstanding_max;
        let Some(request) = self.requests.find_mut(id) else {
            return;
        };
        let Role::Session { client, seq } = request.role() else {
            return;
        };
        let is_current = sessions.table.current_id() == Some(client);
        let Some(session) = sessions.table.get_mut(client).filter(|_| is_current) else {
            // Another session would be another caller to the service.
            self.complete_request(id, &Outcome::Expired, sessions, cx);
            return;
        };
        if !has_room || !session.has_space(cx.config.seq_window) {
            self.wake_after(now, id, SLOW_PATIENCE, sessions, cx);
            return;
        }
        let Some(mut operation) = request.take_operation(0) else {
            return;
        };

        session.complete(seq);
        self.requests.finish_removal(id, 1);
        self.downloads.remove(id);
        cx.counters.waits_given_up += 1;
        operation.waiting = None;
        self.send_operation(now, Class::Read, operation, sessions, cx);
    }

    /// Returns the body that the `reply` to a waiting read stands for.
    #[cold]
    pub(crate) fn end_wait(&mut self, id: RequestId, reply: &Extensions, body: Bytes) -> Bytes {
        let Some(request) = self.requests.find_mut(id) else {
            return body;
        };
        let waiting = request.waiting_mut();
        let Some(wait) = reply.wait else {
            *waiting = None;
            return body;
        };
        let last_reply = waiting.as_mut().and_then(|it| it.last_reply.take());
        wait.seen.and(last_reply).map_or(body, |(_, last)| last)
    }
}

fn extension_of(waiting: &Waiting, timeout: Duration) -> Wait {
    // The rest of the timeout is for the node's queue, and for trying another node.
    let duration = waiting.duration.min(timeout / 4);
    Wait {
        millis: duration.as_millis().try_into().unwrap_or(u16::MAX),
        seen: waiting.last_reply.as_ref().map(|(index, body)| Seen {
            index: *index,
            digest: Seen::digest_of(body),
        }),
    }
}
