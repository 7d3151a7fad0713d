//! Sends ordered writes, and repairs their order. See docs/internals/protocol/order.md.

use super::{OperationRef, Sender};
use crate::Instant;
use crate::client::context::Context;
use crate::client::ids::RequestId;
use crate::client::request::{Operation, Order, Part, Request, Role};
use crate::client::session::Sessions;

/// A session that is limited to one write in flight asks this often whether it still has to be.
const WRITES_PER_INQUIRY: u32 = 64;

impl Sender {
    /// Whether the next ordered write can't overtake an earlier one.
    pub(crate) fn may_send_ordered(sessions: &Sessions, cx: &Context) -> bool {
        let chain = &cx.chain;
        let session = (sessions.table.current_id()).and_then(|id| sessions.table.get(id));
        match session {
            _ if chain.failed.is_some() => false,
            Some(session) if session.keeps_order() => {
                // During a repair, a new write would arrive ahead of the copies, and be dropped
                // too.
                let is_chained = !chain.is_repairing && chain.session == session.id();
                chain.in_flight == 0 || is_chained
            }
            Some(session) => chain.in_flight == 0 && session.can_fence_abandoned(),
            None => chain.in_flight == 0,
        }
    }

    /// Makes `operation` the last link of the chain.
    pub(super) fn link(
        role: Role,
        operation: &mut Operation,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let chain = &mut cx.chain;
        chain.is_repairing &= chain.in_flight > 0;
        chain.in_flight += 1;
        if let Role::Session { client, seq } = role
            && let Some(session) = sessions.table.get_mut(client)
        {
            chain.session = client;
            operation.after = session.append_ordered(seq);
            if !session.keeps_order() {
                chain.lone_writes = (chain.lone_writes + 1) % WRITES_PER_INQUIRY;
                if chain.lone_writes == 0 {
                    sessions.updates.request_acknowledgement();
                }
            }
        }
    }

    /// Sends the part of a bundle that follows a gap separately, because the servers take each
    /// operation in a bundle to follow the one before.
    pub(super) fn split_at_gap(&mut self, id: RequestId) -> Vec<RequestId> {
        let Some(request) = self.requests.find(id) else {
            return Vec::new();
        };
        let count = request.operations().len();
        let gap = request.first_gap().unwrap_or(count);
        (gap..count)
            .map(|_| self.requests.detach(id, gap))
            .collect()
    }

    /// Handles the DROP of a request that the servers got before the write that it follows.
    pub(super) fn park(&mut self, id: RequestId, cx: &mut Context) {
        if let Some(request) = self.requests.find_mut(id).filter(|it| !it.is_parked()) {
            request.park();
            request.cap_retransmit_timeout(self.rtt.timeout());
            cx.counters.writes_early += 1;
            cx.chain.on_parked();
        }
    }

    /// The servers have answered a parked request, so its timer says nothing about the network.
    #[cold]
    pub(super) fn handle_parked_timer(
        &mut self,
        now: Instant,
        id: RequestId,
        sessions: &Sessions,
        cx: &mut Context,
    ) {
        let Some(request) = self.requests.find(id) else {
            return;
        };
        let wait = cx.config.retransmit_max;
        let after = request.operations()[0].after;
        let is_waiting = matches!(request.role(), Role::Session { client, .. }
            if sessions.table.get(client).is_some_and(|it| it.is_outstanding(after)));
        if is_waiting {
            self.wake_after(now, id, wait, sessions, cx);
        } else {
            self.retransmit(now, id, Part::Whole, wait, sessions, cx);
        }
    }

    /// Retransmits the writes that the parked requests wait for, and then those requests.
    #[cold]
    pub(super) fn repair_order(&mut self, now: Instant, sessions: &Sessions, cx: &mut Context) {
        cx.chain.needs_review = false;
        let ids = self.requests.matching_ids(Request::is_ordered);
        let requests = || (ids.iter()).filter_map(|id| Some((*id, self.requests.find(*id)?)));
        let Some((first_id, first)) = requests().find(|(_, it)| it.is_parked()) else {
            cx.chain.may_have_parked = false;
            return;
        };

        // A copy that left later is still on its way. If nothing is missing, the request may be
        // waiting for a cancelled write to be fenced, which can take as long as a slow read.
        let missing: Vec<_> = requests()
            .filter(|(id, _)| *id < first_id || (*id == first_id && *id == ids[0]))
            .filter(|(_, it)| it.last_sent() <= first.last_sent())
            .collect();
        let session = sessions.table.extension(first.role(), &cx.config);
        let is_free = first.distance_to_predecessor(session) == Some(0);
        if !is_free && !missing.iter().all(|(_, it)| it.may_hurry()) {
            return;
        }

        let missing: Vec<_> = missing.into_iter().map(|(id, _)| id).collect();
        let parked = requests().filter(|(id, it)| it.is_parked() && missing.last() != Some(id));
        let parked: Vec<_> = parked.take(cx.chain.credit).map(|(id, _)| id).collect();
        cx.chain.credit -= parked.len();
        for id in &missing {
            self.requests.find_mut(*id).map(Request::hurry);
        }
        for id in missing.into_iter().chain(parked) {
            self.retransmit(now, id, Part::Whole, self.rtt.timeout(), sessions, cx);
        }
    }

    /// Lets the later writes continue without this one.
    pub(crate) fn mark_cancelled(&mut self, OperationRef { id, position }: OperationRef) {
        if let Some(request) = self.requests.find_mut(id) {
            request.mark_cancelled(position);
        }
    }

    /// Abandons the ordered writes in flight that were submitted after a failed one.
    pub(crate) fn abandon_later_writes(
        &mut self,
        now: Instant,
        sessions: &mut Sessions,
        cx: &mut Context,
    ) {
        let failed = cx.chain.failed;
        let is_later = |it: &Operation| it.order != Order::Any && Some(it.ticket) > failed;
        for id in self.requests.matching_ids(Request::is_ordered) {
            while let Some(request) = self.requests.find(id)
                && let Some(position) = request.operations().iter().position(is_later)
            {
                self.abandon_operation(now, id, position, sessions, cx);
            }
        }
    }
}
