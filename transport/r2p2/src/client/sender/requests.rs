use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::rids::Rids;
use super::timers::{Timer, Timers};
use crate::Instant;
use crate::client::congestion::Claim;
use crate::client::ids::{RequestId, SLOTS_MAX};
use crate::client::outcome::{Class, Ticket};
use crate::client::request::{Operation, Request, Role};

/// The requests in flight.
///
/// An operation keeps its rid when it is [detached](Self::detach) from its bundle, so several
/// requests can share a rid.
#[derive(Debug)]
pub(crate) struct Requests {
    slots: Vec<Slot>,
    vacant: Vec<u32>,
    spare_buffers: Vec<VecDeque<Operation>>,
    /// Operations, excluding waiting reads, and admin and internal requests.
    in_flight: usize,
    waiting: usize,
    admin_in_flight: usize,
    /// The [`Operation::send_order`] of the next operation.
    next_send_order: u64,
    rids: Rids,
    /// Requests split off from a bundle, by rid. `rids` maps that rid to another request.
    detached: BTreeSet<(u16, RequestId)>,
    /// A timer may still be set to the deadline of a completed operation.
    timers: Timers,
    deferred: BTreeSet<SendOrder>,
    /// The latest transmission that was answered. Earlier unanswered ones may be lost.
    newest_answered: Option<SendOrder>,
    oldest: Option<RequestId>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct SendOrder {
    pub(super) sent_at: Instant,
    pub(super) id: RequestId,
}

impl SendOrder {
    pub(super) const fn of_latest(id: RequestId, request: &Request) -> Self {
        Self {
            sent_at: request.last_sent(),
            id,
        }
    }
}

#[derive(Debug)]
struct Slot {
    id: RequestId,
    request: Option<Request>,
}

/// Identifies an operation by its request and its position within that request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OperationRef {
    pub(crate) id: RequestId,
    pub(crate) position: usize,
}

impl Requests {
    pub(super) const fn new(first_rid: u16, rid_count: usize) -> Self {
        Self {
            slots: Vec::new(),
            vacant: Vec::new(),
            spare_buffers: Vec::new(),
            in_flight: 0,
            waiting: 0,
            admin_in_flight: 0,
            next_send_order: 0,
            rids: Rids::new(first_rid, rid_count),
            detached: BTreeSet::new(),
            timers: Timers::new(),
            deferred: BTreeSet::new(),
            newest_answered: None,
            oldest: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }

    pub(crate) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) const fn waiting(&self) -> usize {
        self.waiting
    }

    pub(crate) const fn admin_in_flight(&self) -> usize {
        self.admin_in_flight
    }

    /// Inserts an empty request, to which the caller must [append](Self::append) an operation
    /// next. `wait` is the initial retransmission timeout.
    #[inline]
    pub(super) fn start(
        &mut self,
        now: Instant,
        role: Role,
        class: Class,
        wait: Duration,
    ) -> RequestId {
        let (id, operations) = self.reserve(self.next_send_order);
        let rid = self.rids.allocate(id);
        verify!(rid.is_some(), "at most half of all rids are in flight");

        let request = Request::new(now, role, class, rid.unwrap_or(0), wait, operations);
        self.slots[id.slot()].request = Some(request);
        id
    }

    #[inline(always)]
    pub(super) fn append(&mut self, id: RequestId, mut operation: Operation, claim: Option<Claim>) {
        operation.send_order = self.next_send_order;
        self.next_send_order += 1;
        let Some(request) = self.find_mut(id) else {
            return;
        };
        request.append(operation, claim);
        let role = request.role();
        if let Some(count) = self.in_flight_count_mut(role) {
            *count += 1;
        }
    }

    #[inline]
    pub(crate) fn find(&self, id: RequestId) -> Option<&Request> {
        // Slots are reused, so the id of a completed request must not find its successor.
        let slot = self.slots.get(id.slot()).filter(|slot| slot.id == id)?;
        slot.request.as_ref()
    }

    #[inline]
    pub(super) fn find_mut(&mut self, id: RequestId) -> Option<&mut Request> {
        let slot = self.slots.get_mut(id.slot()).filter(|slot| slot.id == id)?;
        slot.request.as_mut()
    }

    /// Finds a transmitted request with `rid` for which `position` returns an operation's index.
    #[inline]
    pub(crate) fn find_by_rid(
        &self,
        rid: u16,
        position: impl Fn(&Request) -> Option<usize>,
    ) -> Option<OperationRef> {
        let search = |id| {
            // An unsent bundle already has its rid, so a late packet for that rid's previous owner
            // could match it.
            let request = self.find(id).filter(|request| request.attempts() > 0)?;
            Some(OperationRef {
                id,
                position: position(request)?,
            })
        };
        search(self.rids.find(rid)?).or_else(|| self.detached_with(rid).find_map(search))
    }

    /// Finds an operation's request and position.
    ///
    /// Only cancellation needs this, so there's no index.
    pub(crate) fn find_by_ticket(&self, ticket: Ticket) -> Option<OperationRef> {
        self.iter().find_map(|(slot, request)| {
            let mut operations = request.operations().iter();
            Some(OperationRef {
                id: slot.id,
                position: operations.position(|operation| operation.ticket == ticket)?,
            })
        })
    }

    pub(crate) fn was_issued(&self, rid: u16) -> bool {
        self.rids.was_issued(rid)
    }

    pub(super) fn spare_rid(&mut self) -> Option<u16> {
        self.rids.skip()
    }

    pub(super) fn matching_ids(&self, predicate: impl Fn(&Request) -> bool) -> Vec<RequestId> {
        let mut ids: Vec<_> = self
            .iter()
            .filter(|(_, request)| predicate(request))
            .map(|(slot, _)| slot.id)
            .collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn roles(&self) -> impl Iterator<Item = Role> {
        self.iter().flat_map(|(_, request)| {
            let operations = request.operations().iter();
            operations.map(|operation| request.role().starting_at(operation))
        })
    }

    pub(super) fn claims(&self) -> impl Iterator<Item = (Claim, usize)> {
        self.iter()
            .filter_map(|(_, request)| Some((request.total_claim()?, request.operations().len())))
    }

    /// Accounts for `removed` operations and returns their claim. Drops the request if it is empty.
    #[inline]
    pub(super) fn finish_removal(&mut self, id: RequestId, removed: usize) -> Option<Claim> {
        let request = self.find_mut(id)?;
        let role = request.role();
        let is_empty = request.operations().is_empty();
        let claim = request.finish_removal(removed);

        if let Some(count) = self.in_flight_count_mut(role) {
            *count -= removed;
        }
        if is_empty {
            self.remove(id);
        }
        claim
    }

    /// Moves an operation into its own request with the same rid, unless it is already alone.
    #[inline]
    pub(super) fn detach(&mut self, id: RequestId, position: usize) -> RequestId {
        let bundle = self
            .find(id)
            .filter(|request| request.operations().len() > 1);
        let Some(order) = bundle.map(|bundle| bundle.operations()[position].send_order) else {
            return id;
        };

        let (detached_id, operations) = self.reserve(order);
        let request = self
            .find_mut(id)
            .map(|bundle| bundle.detach(position, operations));
        if let Some(request) = &request {
            self.detached.insert((request.rid(), detached_id));
            // The operation shares its bundle's deferred retransmission, and has to be released
            // with it.
            if self.deferred.contains(&SendOrder::of_latest(id, request)) {
                self.deferred
                    .insert(SendOrder::of_latest(detached_id, request));
            }
        }

        self.slots[detached_id.slot()].request = request;
        self.arm_timer(detached_id);
        detached_id
    }

    pub(super) fn arm_timer(&mut self, id: RequestId) {
        if let Some(at) = self.find(id).map(Request::wake_time) {
            self.timers.set(id, at);
        }
    }

    /// Returns whether a short request can skip its first retransmission because the oldest
    /// request, which timed out with it, will detect any loss.
    pub(super) fn is_probed_by_oldest(&mut self, id: RequestId) -> bool {
        let last_sent = match self.find(id) {
            Some(request) if request.is_short() && request.timeouts() == 0 => request.last_sent(),
            _ => return false,
        };

        if self.oldest.is_none_or(|oldest| self.find(oldest).is_none()) {
            self.oldest = self
                .iter()
                .filter(|(_, request)| {
                    request.role().is_operation() && !request.role().is_waiting()
                })
                .map(|(slot, _)| slot.id)
                .min();
        }
        let other = self.oldest.filter(|oldest| *oldest != id);
        let Some(oldest) = other.and_then(|oldest| self.find(oldest)) else {
            return false;
        };

        let timed_out_together =
            oldest.timeouts() == 0 || (oldest.timeouts() == 1 && oldest.last_sent() >= last_sent);
        // A long request, one that is backing off and one whose reply is being pulled can all take
        // a while, and we would wait for them instead of repairing a loss.
        timed_out_together
            && oldest.is_short()
            && !oldest.is_backing_off()
            && !oldest.is_downloading()
    }

    pub(super) fn defer_retransmission(&mut self, id: RequestId) {
        if let Some(request) = self.find(id) {
            self.deferred.insert(SendOrder::of_latest(id, request));
        }
    }

    /// Must be called before each transmission, which changes the request's key in `deferred`.
    #[inline]
    pub(super) fn cancel_deferral(&mut self, id: RequestId) {
        if !self.deferred.is_empty()
            && let Some(request) = self.find(id)
        {
            self.deferred.remove(&SendOrder::of_latest(id, request));
        }
    }

    pub(super) fn is_overtaken(&self, copy: SendOrder) -> bool {
        self.newest_answered > Some(copy)
    }

    /// Makes the deferred retransmissions of requests sent before the `answered` one due. If the
    /// reply `needed_unicast`, they count as timeouts so that they fall back to unicast too.
    #[inline]
    pub(super) fn release_overtaken(
        &mut self,
        now: Instant,
        answered: Option<SendOrder>,
        needed_unicast: bool,
    ) {
        self.newest_answered = self.newest_answered.max(answered);
        while let Some(&oldest) = self.deferred.first()
            && self.is_overtaken(oldest)
        {
            self.deferred.pop_first();
            if let Some(request) = self.find_mut(oldest.id) {
                request.release_deferred(now, needed_unicast);
            }
            self.arm_timer(oldest.id);
        }
    }

    pub(super) fn next_due(&self, now: Instant) -> Option<RequestId> {
        self.timers
            .first()
            .filter(|timer| timer.at <= now)
            .map(|timer| timer.id)
    }

    pub(crate) fn next_timer(&self) -> Option<(Instant, &'static str)> {
        let Timer { at, id } = self.timers.first()?;
        Some((at, self.find(id)?.timer_reason(at)))
    }

    pub(super) fn check(&self, is_unsent: impl Fn(RequestId) -> bool) -> Result<(), String> {
        let mut timers = 0;
        let mut in_flight = 0;
        let mut admin = 0;
        for (&Slot { id, .. }, request) in self.iter() {
            let rid = request.rid();
            let operations = request.operations().len();
            invariant!(operations > 0, "{id:?} has no operation");
            invariant!(
                is_unsent(id) == (request.attempts() == 0),
                "{id:?} was sent {} times",
                request.attempts()
            );

            let timer = self.timers.get(id);
            let has_timer =
                timer.is_some_and(|timer| timer.id == id && timer.at <= request.wake_time());
            invariant!(
                has_timer || is_unsent(id),
                "{id:?} has no timer by its wake time"
            );

            let owner = self.rids.find(rid);
            invariant!(
                owner == Some(id) || (owner.is_some() && self.detached.contains(&(rid, id))),
                "{id:?} has no rid"
            );

            if timer.is_some() {
                timers += 1;
            }
            if request.role().is_operation() {
                in_flight += operations;
            } else if request.role().is_admin() {
                admin += 1;
            }
        }

        let is_latest = |copy: &SendOrder| {
            self.find(copy.id)
                .is_some_and(|request| request.last_sent() == copy.sent_at)
        };
        invariant!(
            self.deferred.iter().all(is_latest),
            "a withheld request has ended, or was sent again"
        );

        let tracked = [
            self.timers.len(),
            self.rids.len() + self.detached.len(),
            self.in_flight + self.waiting,
            self.admin_in_flight,
        ];
        let counted = [timers, self.len(), in_flight, admin];
        invariant!(
            tracked == counted,
            "timers, rids, in flight and admin are {tracked:?}, not {counted:?}"
        );
        Ok(())
    }

    fn iter(&self) -> impl Iterator<Item = (&Slot, &Request)> {
        self.slots
            .iter()
            .filter_map(|slot| Some((slot, slot.request.as_ref()?)))
    }

    fn detached_with(&self, rid: u16) -> impl Iterator<Item = RequestId> {
        self.detached
            .range((rid, RequestId(0))..=(rid, RequestId(u64::MAX)))
            .map(|(_, id)| *id)
    }

    const fn in_flight_count_mut(&mut self, role: Role) -> Option<&mut usize> {
        match role {
            _ if role.is_waiting() => Some(&mut self.waiting),
            Role::Session { .. } | Role::Plain { .. } => Some(&mut self.in_flight),
            Role::Admin { .. } => Some(&mut self.admin_in_flight),
            Role::Open { .. } | Role::Update { .. } => None,
        }
    }

    #[inline(always)]
    fn reserve(&mut self, send_order: u64) -> (RequestId, VecDeque<Operation>) {
        let slot = self.vacant.pop().unwrap_or(self.slots.len() as u32);
        verify!(
            (slot as usize) < SLOTS_MAX,
            "the limits of the configuration bound the slots"
        );

        let id = RequestId::new(send_order, slot);
        match self.slots.get_mut(slot as usize) {
            Some(slot) => slot.id = id,
            None => self.slots.push(Slot { id, request: None }),
        }
        (id, self.spare_buffers.pop().unwrap_or_default())
    }

    /// Removes an empty request. Its rid is freed, or passed to a request that shares it.
    fn remove(&mut self, id: RequestId) {
        self.cancel_deferral(id);
        let Some(request) = self.slots[id.slot()].request.take() else {
            return;
        };

        self.timers.cancel(id);
        let rid = request.rid();
        self.vacant.push(id.slot() as u32);
        self.spare_buffers.push(request.into_operations());

        if self.detached.is_empty() {
            self.rids.release(rid);
        } else if !self.detached.remove(&(rid, id)) {
            // This request owned the rid. It must stay reserved while detached operations still
            // expect replies under it.
            let successor = self.detached_with(rid).next();
            match successor {
                Some(successor) => {
                    self.detached.remove(&(rid, successor));
                    self.rids.transfer(rid, successor);
                }
                None => self.rids.release(rid),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::request::Path;

    /// Sends a request whose operations have these numbers as ticket, seq and deadline.
    fn send(requests: &mut Requests, seqs: &[u64]) -> RequestId {
        let role = Role::Session {
            client: 1,
            seq: seqs[0],
        };
        let id = requests.start(Instant::ZERO, role, Class::Read, Duration::ZERO);
        for &seq in seqs {
            let operation = Operation::new(
                Ticket(seq),
                "".into(),
                Instant::ZERO,
                Instant::from_nanos(seq),
            );
            requests.append(id, Operation { seq, ..operation }, None);
        }
        assert!(
            requests.check(|_| false).is_err(),
            "in flight without a copy"
        );
        requests
            .find_mut(id)
            .unwrap()
            .record_transmission(Instant::ZERO, Path::Full, false);
        requests.arm_timer(id);
        id
    }

    fn end(requests: &mut Requests, id: RequestId) {
        requests.find_mut(id).unwrap().take_operation(0);
        requests.finish_removal(id, 1);
    }

    #[test]
    fn an_old_id_does_not_match_a_reused_slot() {
        let mut requests = Requests::new(0, 1 << 16);
        let first = send(&mut requests, &[1]);
        let second = send(&mut requests, &[2]);
        end(&mut requests, first);
        let third = send(&mut requests, &[3]);
        assert!(requests.find(first).is_none() && requests.find_mut(first).is_none());
        assert!(
            requests.find(RequestId(u64::MAX)).is_none()
                && requests.find_by_ticket(Ticket(1)).is_none()
        );
        assert_eq!(
            (requests.len(), requests.matching_ids(|_| true)),
            (2, vec![second, third])
        );
    }

    #[test]
    fn a_rid_stays_in_flight_until_the_last_operation_of_its_bundle_ends() {
        for order in [[1, 2, 3], [2, 1, 3], [3, 2, 1]] {
            let mut requests = Requests::new(5, 1 << 16);
            let bundle = send(&mut requests, &[1, 2, 3]);
            let ids = [2, 1, 0].map(|at| requests.detach(bundle, at));
            assert_eq!(
                (ids[2], requests.len(), requests.in_flight()),
                (bundle, 3, 3)
            );
            assert_eq!(
                [0, 1].map(|now| requests.next_due(Instant::from_nanos(now))),
                [None, Some(bundle)]
            );
            for seq in order {
                let found = requests.find_by_rid(5, |request| request.position_of(1, seq));
                assert_eq!(
                    [found, requests.find_by_ticket(Ticket(seq))],
                    [Some(OperationRef {
                        id: ids[3 - seq as usize],
                        position: 0
                    }); 2]
                );
                end(&mut requests, found.unwrap().id);
                assert_eq!(requests.check(|_| false), Ok(()));
            }
            assert_eq!(
                (requests.find_by_rid(5, |_| Some(0)), requests.next_timer()),
                (None, None)
            );
        }
    }
}
