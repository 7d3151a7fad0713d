//! Table of the requests in flight, with its indexes by rid and by timer.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::rids::Rids;
use super::timers::{Timer, Timers};
use crate::Instant;
use crate::client::congestion::Claim;
use crate::client::ids::{RequestId, SLOTS_MAX};
use crate::client::outcome::{Class, Ticket};
use crate::client::request::{Operation, Request, Role};

/// The requests in flight. Each has a 16-bit id on the wire (`rid`), and a timer that starts with
/// its first transmission.
///
/// An operation keeps its `rid` for all retransmissions, even after it is [detached](Self::detach)
/// from a request that combined several operations. Several requests can thus share a `rid`, and
/// only sequence numbers tell their replies apart.
#[derive(Debug)]
pub(crate) struct Requests {
    slots: Vec<Slot>,
    vacant: Vec<u32>,
    /// Empty lists of operations, whose memory the next requests use.
    spare: Vec<VecDeque<Operation>>,
    /// Number of application operations in flight, with a session ([`Role::Session`]) or without
    /// one ([`Role::Plain`]).
    in_flight: usize,
    /// Number of requests with [`Role::Admin`].
    admin_in_flight: usize,
    rids: Rids,
    /// The requests that were split off from a request with several operations, as pairs of rid
    /// (the request id on the wire) and internal id. Each keeps the rid of the original request.
    /// The index `rids` cannot find them, because it maps that rid to another request.
    detached: BTreeSet<(u16, RequestId)>,
    /// A request's timer may be set to the deadline of an operation that has ended since.
    timers: Timers,
    /// The requests that have timed out and whose retransmission is deferred, ordered by the time
    /// of their latest transmission.
    withheld: BTreeSet<(Instant, RequestId)>,
    /// Send time and id of the most recently sent request that has been answered. Unanswered
    /// requests that were sent before it may be lost.
    newest_answered: Option<(Instant, RequestId)>,
    /// Cached id of the oldest request with application operations. That request may have ended
    /// since the cache was last used.
    oldest: Option<RequestId>,
}

#[derive(Debug)]
struct Slot {
    id: RequestId,
    request: Option<Request>,
}

impl Requests {
    /// Creates an empty table that cycles through `rid_count` request ids on the wire, starting at
    /// `first_rid`.
    pub(super) const fn new(first_rid: u16, rid_count: usize) -> Self {
        Self {
            slots: Vec::new(),
            vacant: Vec::new(),
            spare: Vec::new(),
            in_flight: 0,
            admin_in_flight: 0,
            rids: Rids::new(first_rid, rid_count),
            detached: BTreeSet::new(),
            timers: Timers::new(),
            withheld: BTreeSet::new(),
            newest_answered: None,
            oldest: None,
        }
    }

    /// Returns the number of requests in the table, including those that only manage the session,
    /// such as keep-alives.
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }

    /// Returns the number of operations in flight, without admin requests and session requests.
    pub(crate) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the number of admin requests in flight.
    pub(crate) const fn admin_in_flight(&self) -> usize {
        self.admin_in_flight
    }

    /// Stores an empty request for the operation `ticket`, which the caller then
    /// [appends](Self::append). `wait` is the first retransmission timeout.
    #[inline]
    pub(super) fn start(
        &mut self,
        now: Instant,
        ticket: Ticket,
        role: Role,
        class: Class,
        wait: Duration,
    ) -> RequestId {
        let (id, operations) = self.reserve(ticket);
        let rid = self.rids.allocate(id);
        verify!(rid.is_some(), "at most half of all rids are in flight");
        self.slots[id.slot()].request = Some(Request::new(
            now,
            role,
            class,
            rid.unwrap_or(0),
            wait,
            operations,
        ));
        id
    }

    /// Adds `operation` to the request `id`, which has not been sent yet. `claim` is the room that
    /// the operation occupies in the congestion windows.
    #[inline(always)]
    pub(super) fn append(&mut self, id: RequestId, operation: Operation, claim: Option<Claim>) {
        let Some(request) = self.find_mut(id) else {
            return;
        };
        request.append(operation, claim);
        let role = request.role();
        self.count_of(role)
            .into_iter()
            .for_each(|count| *count += 1);
    }

    #[inline]
    pub(crate) fn find(&self, id: RequestId) -> Option<&Request> {
        self.slots
            .get(id.slot())
            .filter(|slot| slot.id == id)?
            .request
            .as_ref()
    }

    #[inline]
    pub(super) fn find_mut(&mut self, id: RequestId) -> Option<&mut Request> {
        self.slots
            .get_mut(id.slot())
            .filter(|slot| slot.id == id)?
            .request
            .as_mut()
    }

    /// Looks for an operation among the requests that were sent with the wire id `rid`. The
    /// callback `position` returns the operation's position in a request, or `None` if it is not
    /// there. Returns the id of the matching request, and that position.
    #[inline]
    pub(crate) fn find_rid(
        &self,
        rid: u16,
        position: impl Fn(&Request) -> Option<usize>,
    ) -> Option<(RequestId, usize)> {
        let look = |id| {
            Some((
                id,
                position(self.find(id).filter(|request| request.attempts() > 0)?)?,
            ))
        };
        look(self.rids.find(rid)?).or_else(|| self.detached_with(rid).find_map(look))
    }

    /// Returns the request that contains the operation `ticket`, and the operation's position in
    /// it. Only a cancellation needs this, so it searches all requests instead of maintaining an
    /// index.
    pub(crate) fn find_ticket(&self, ticket: Ticket) -> Option<(RequestId, usize)> {
        let mut older = self.iter().filter(|(slot, _)| slot.id.ticket() <= ticket);
        older.find_map(|(slot, of)| {
            Some((
                slot.id,
                of.operations()
                    .binary_search_by_key(&ticket, |of| of.ticket)
                    .ok()?,
            ))
        })
    }

    /// Returns whether `rid` was ever assigned, in flight or not.
    pub(crate) fn was_issued(&self, rid: u16) -> bool {
        self.rids.was_issued(rid)
    }

    /// Takes a free request id (rid) for a packet that belongs to no request in flight.
    pub(super) fn spare_rid(&mut self) -> Option<u16> {
        self.rids.skip()
    }

    /// Returns the requests for which `wanted` holds, oldest first.
    pub(super) fn select(&self, wanted: impl Fn(&Request) -> bool) -> Vec<RequestId> {
        let mut ids: Vec<_> = self
            .iter()
            .filter(|(_, request)| wanted(request))
            .map(|(slot, _)| slot.id)
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the role (purpose, such as opening a session) of each operation in flight, in no
    /// particular order.
    pub(super) fn roles(&self) -> impl Iterator<Item = Role> {
        self.iter()
            .flat_map(|(_, request)| request.operations().iter().map(|of| request.role().of(of)))
    }

    /// Returns, for each request, its share of the congestion windows and the number of its
    /// operations.
    pub(super) fn claims(&self) -> impl Iterator<Item = (Claim, usize)> {
        self.iter()
            .filter_map(|(_, request)| Some((request.whole_claim()?, request.operations().len())))
    }

    /// Updates the counts of operations in flight after the caller has removed `taken` operations
    /// from the request `id`. Returns the room that those operations occupied in the congestion
    /// windows. Also removes the request if it has no operations left.
    #[inline]
    pub(super) fn settle(&mut self, id: RequestId, taken: usize) -> Option<Claim> {
        let request = self.find_mut(id)?;
        let role = request.role();
        let is_empty = request.operations().is_empty();
        let claim = request.settle(taken);
        self.count_of(role)
            .into_iter()
            .for_each(|count| *count -= taken);
        if is_empty {
            self.remove(id);
        }
        claim
    }

    /// Splits the operation at position `at` off into a request of its own, and returns that
    /// request; returns `id` if it has only one operation. The operation continues as if it had
    /// been sent alone, with the original request's rid and timer.
    #[inline]
    pub(super) fn detach(&mut self, id: RequestId, at: usize) -> RequestId {
        let bundle = self
            .find(id)
            .filter(|request| request.operations().len() > 1);
        let Some(ticket) = bundle.map(|bundle| bundle.operations()[at].ticket) else {
            return id;
        };
        let (own, operations) = self.reserve(ticket);
        let request = self
            .find_mut(id)
            .map(|bundle| bundle.detach(at, operations));
        if let Some(request) = &request {
            self.detached.insert((request.rid(), own));
            if self.withheld.contains(&(request.last_sent(), id)) {
                self.withheld.insert((request.last_sent(), own));
            }
        }
        self.slots[own.slot()].request = request;
        self.arm(own);
        own
    }

    /// Sets the timer of a request to its [wake time](Request::wake_time).
    pub(super) fn arm(&mut self, id: RequestId) {
        if let Some(at) = self.find(id).map(Request::wake_time) {
            self.timers.set(id, at);
        }
    }

    /// Returns whether the request `id` can skip its first retransmission, because the oldest
    /// request in flight has timed out together with it. Retransmitting the oldest request is then
    /// enough to detect a loss. Both requests must consist of a single packet.
    pub(super) fn is_probed_by_oldest(&mut self, id: RequestId) -> bool {
        let Some(sent) = self
            .find(id)
            .filter(|of| of.is_short() && of.timeouts() == 0)
            .map(Request::last_sent)
        else {
            return false;
        };
        self.oldest = (self.oldest.filter(|oldest| self.find(*oldest).is_some())).or_else(|| {
            self.iter()
                .filter(|(_, of)| of.role().is_operation())
                .map(|(slot, _)| slot.id)
                .min()
        });
        self.oldest
            .filter(|oldest| *oldest != id)
            .and_then(|oldest| self.find(oldest))
            .is_some_and(|oldest| {
                let has_copy =
                    oldest.timeouts() == 0 || oldest.timeouts() == 1 && oldest.last_sent() >= sent;
                has_copy
                    && oldest.is_short()
                    && !oldest.is_backing_off()
                    && !oldest.is_downloading()
            })
    }

    /// Adds the request `id` to the set of timed-out requests whose retransmission is deferred, or
    /// removes it if `is_withheld` is false. The caller must remove a request from that set before
    /// each transmission.
    #[inline]
    pub(super) fn set_withheld(&mut self, id: RequestId, is_withheld: bool) {
        if (is_withheld || !self.withheld.is_empty())
            && let Some(copy) = self.find(id).map(|request| (request.last_sent(), id))
        {
            _ = if is_withheld {
                self.withheld.insert(copy)
            } else {
                self.withheld.remove(&copy)
            };
        }
    }

    /// Returns whether a request was answered that was sent after `copy`, the send time and id of
    /// another request.
    pub(super) fn is_overtaken(&self, copy: (Instant, RequestId)) -> bool {
        self.newest_answered > Some(copy)
    }

    /// After a reply, triggers the postponed retransmissions of all requests that were sent before
    /// an answered request. `answered` is the send time and id of the request with this reply, or
    /// `None` if the reply says nothing about the loss of other requests.
    ///
    /// `needed_unicast` says that the reply came only after a retransmission by unicast. The
    /// earlier requests then time out at once, so that they are retransmitted by unicast too.
    #[inline]
    pub(super) fn release_overtaken(
        &mut self,
        now: Instant,
        answered: Option<(Instant, RequestId)>,
        needed_unicast: bool,
    ) {
        self.newest_answered = self.newest_answered.max(answered);
        while self
            .withheld
            .first()
            .is_some_and(|copy| self.is_overtaken(*copy))
            && let Some((_, id)) = self.withheld.pop_first()
        {
            self.find_mut(id)
                .into_iter()
                .for_each(|request| request.release(now, needed_unicast));
            self.arm(id);
        }
    }

    /// Returns the request with the earliest timer, if that timer is due.
    pub(super) fn due(&self, now: Instant) -> Option<RequestId> {
        self.timers
            .first()
            .filter(|timer| timer.at <= now)
            .map(|timer| timer.id)
    }

    /// Returns the time of the earliest timer, and what the client does then.
    pub(crate) fn next_timer(&self) -> Option<(Instant, &'static str)> {
        let Timer { at, id } = self.timers.first()?;
        Some((at, self.find(id)?.timer_reason(at)))
    }

    /// Checks that the timers, the request ids on the wire and the in-flight counts match the
    /// stored requests exactly. `is_unsent` returns whether a request still waits for its first
    /// transmission.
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
                owner == Some(id) || owner.is_some() && self.detached.contains(&(rid, id)),
                "{id:?} has no rid"
            );
            timers += usize::from(timer.is_some());
            in_flight += if request.role().is_operation() {
                operations
            } else {
                0
            };
            admin += usize::from(request.role().is_admin());
        }
        let is_latest = |&(sent, id): &(Instant, RequestId)| {
            self.find(id).is_some_and(|of| of.last_sent() == sent)
        };
        invariant!(
            self.withheld.iter().all(is_latest),
            "a withheld request has ended, or was sent again"
        );
        let stated = [
            self.timers.len(),
            self.rids.len() + self.detached.len(),
            self.in_flight,
            self.admin_in_flight,
        ];
        let counted = [timers, self.len(), in_flight, admin];
        invariant!(
            stated == counted,
            "timers, rids, in flight and admin are {stated:?}, not {counted:?}"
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

    /// Returns the counter of operations in flight that applies to a request with `role`. `None`
    /// for requests that open or update a session, which are not counted.
    const fn count_of(&mut self, role: Role) -> Option<&mut usize> {
        match role {
            Role::Session { .. } | Role::Plain { .. } => Some(&mut self.in_flight),
            Role::Admin { .. } => Some(&mut self.admin_in_flight),
            Role::Open { .. } | Role::Update { .. } => None,
        }
    }

    /// Reserves an entry in the table of requests in flight, for a request whose first operation
    /// has `ticket`. Returns the request's id and an empty list for its operations.
    #[inline(always)]
    fn reserve(&mut self, ticket: Ticket) -> (RequestId, VecDeque<Operation>) {
        let slot = self.vacant.pop().unwrap_or(self.slots.len() as u32);
        verify!(
            (slot as usize) < SLOTS_MAX,
            "the limits of the configuration bound the slots"
        );
        let id = RequestId::new(ticket, slot);
        match self.slots.get_mut(slot as usize) {
            Some(slot) => slot.id = id,
            None => self.slots.push(Slot { id, request: None }),
        }
        (id, self.spare.pop().unwrap_or_default())
    }

    /// Removes a request whose operations have all ended, and cancels its timer. Frees the
    /// request's id on the wire (rid), unless another request shares that rid and takes it over.
    fn remove(&mut self, id: RequestId) {
        self.set_withheld(id, false);
        let Some(request) = self.slots[id.slot()].request.take() else {
            return;
        };
        self.timers.cancel(id);
        let rid = request.rid();
        self.vacant.push(id.slot() as u32);
        self.spare.push(request.into_operations());
        if self.detached.is_empty() {
            self.rids.release(rid);
        } else if !self.detached.remove(&(rid, id)) {
            let heir = self.detached_with(rid).next();
            match heir.filter(|heir| self.detached.remove(&(rid, *heir))) {
                Some(heir) => self.rids.transfer(rid, heir),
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
        let id = requests.start(
            Instant::ZERO,
            Ticket(seqs[0]),
            role,
            Class::Read,
            Duration::ZERO,
        );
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
            .sent(Instant::ZERO, Path::Full, false);
        requests.arm(id);
        id
    }

    fn end(requests: &mut Requests, id: RequestId) {
        requests.find_mut(id).unwrap().take(0);
        requests.settle(id, 1);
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
                && requests.find_ticket(Ticket(1)).is_none()
        );
        assert_eq!(
            (requests.len(), requests.select(|_| true)),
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
                [0, 1].map(|now| requests.due(Instant::from_nanos(now))),
                [None, Some(bundle)]
            );
            for seq in order {
                let found = requests.find_rid(5, |request| request.position_of(1, seq));
                assert_eq!(
                    [found, requests.find_ticket(Ticket(seq))],
                    [Some((ids[3 - seq as usize], 0)); 2]
                );
                end(&mut requests, found.unwrap().0);
                assert_eq!(requests.check(|_| false), Ok(()));
            }
            assert_eq!(
                (requests.find_rid(5, |_| Some(0)), requests.next_timer()),
                (None, None)
            );
        }
    }
}
