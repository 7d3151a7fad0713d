//! Table of the outstanding operations, with its indexes by rid, by timer and by age.

use std::collections::BTreeSet;
use std::time::Duration;

use super::bundles::Bundle;
use super::congestion::{Claim, Length};
use super::operation::{Operation, Role};
use super::outcome::Ticket;
use super::rids::Rids;
use crate::Instant;

/// Limit on the number of operations that exist at the same time.
pub(super) const SLOTS_MAX: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 20;

/// The outstanding operations, admin requests and session requests. Each is either held or in
/// flight under a rid. Each has one timer, unless it rides in a bundle or is gathered for one.
///
/// The table is a slab. A ticket has a serial number in its high bits and the index of a slot in its
/// low bits. Serial numbers are never reused, so tickets are ordered by submission.
#[derive(Debug)]
pub(super) struct Operations {
    slots: Vec<Slot>,
    vacant: Vec<u32>,
    serial: u64,
    /// Operations with [`Role::Held`], by [`Length`] and oldest first.
    held: [BTreeSet<Ticket>; 2],
    /// Number of operations with [`Role::Session`] or [`Role::Plain`].
    in_flight: usize,
    /// Number of operations with [`Role::Admin`].
    admin_in_flight: usize,
    rids: Rids,
    /// Timers of the operations, as ([`Slot::wake`], ticket).
    timers: BTreeSet<(Instant, Ticket)>,
}

/// The riders of a bundle that has just dissolved, and the time of its timer.
#[derive(Debug)]
pub(super) struct Loose {
    riders: Vec<Ticket>,
    wake: Instant,
}

impl Loose {
    /// Returns the number of operations that the bundle had.
    pub(super) const fn operations(&self) -> usize {
        1 + self.riders.len()
    }
}

#[derive(Debug)]
struct Slot {
    ticket: Ticket,
    /// Time at which the operation's timer fires.
    wake: Option<Instant>,
    operation: Option<Operation>,
}

impl Operations {
    /// Creates an empty table whose `rid_count` rids begin with `first_rid`.
    pub(super) const fn new(first_rid: u16, rid_count: usize) -> Self {
        Self {
            slots: Vec::new(),
            vacant: Vec::new(),
            serial: 0,
            held: [BTreeSet::new(), BTreeSet::new()],
            in_flight: 0,
            admin_in_flight: 0,
            rids: Rids::new(first_rid, rid_count),
            timers: BTreeSet::new(),
        }
    }

    /// Returns the number of all entries, including session requests.
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }

    /// Returns the number of operations that have not been sent.
    pub(super) fn held(&self) -> usize {
        self.held[0].len() + self.held[1].len()
    }

    /// Returns the number of operations in flight, without admin requests and session requests.
    pub(super) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the number of admin requests in flight.
    pub(super) const fn admin_in_flight(&self) -> usize {
        self.admin_in_flight
    }

    /// Stores an operation and returns its ticket. The caller then [holds](Self::hold) or
    /// [starts](Self::start) it. The limits in the configuration keep the number of operations below
    /// [`SLOTS_MAX`].
    pub(super) fn insert(&mut self, operation: Operation) -> Ticket {
        self.serial += 1;
        let slot = self.vacant.pop().unwrap_or(self.slots.len() as u32);
        verify!((slot as usize) < SLOTS_MAX, "the limits of the configuration bound the slots");
        let ticket = Ticket(self.serial << SLOT_BITS | u64::from(slot));
        let filled = Slot { ticket, wake: None, operation: Some(operation) };
        match self.slots.get_mut(slot as usize) {
            Some(slot) => *slot = filled,
            None => self.slots.push(filled),
        }
        ticket
    }

    /// Queues a new operation that cannot be sent yet. Its timer fires at its half time.
    pub(super) fn hold(&mut self, ticket: Ticket, length: Length) {
        let Some(operation) = self.find(ticket) else { return };
        self.arm(ticket, operation.half_time());
        self.held[length as usize].insert(ticket);
    }

    /// Returns the held operation that was submitted first.
    pub(super) fn oldest_held(&self) -> Option<Ticket> {
        self.held.iter().filter_map(BTreeSet::first).min().copied()
    }

    /// Returns the held operation of this length that was submitted first.
    pub(super) fn oldest_held_of(&self, length: Length) -> Option<(Ticket, &Operation)> {
        let ticket = *self.held[length as usize].first()?;
        Some((ticket, self.find(ticket)?))
    }

    fn unhold(&mut self, ticket: Ticket) {
        _ = self.held.iter_mut().any(|held| !held.is_empty() && held.remove(&ticket));
    }

    /// Puts a new operation or a held one in flight with `role`, and assigns it a rid.
    /// `wait` is its first retransmission timeout.
    pub(super) fn start(&mut self, now: Instant, ticket: Ticket, role: Role, wait: Duration) {
        let (Some(rid), Some(operation)) = (self.rids.allocate(ticket), self.find_mut(ticket)) else {
            verify!(false, "at most half of all rids are in flight");
            return;
        };
        operation.start(now, role, rid, wait);
        match role {
            Role::Session { .. } | Role::Plain { .. } => self.in_flight += 1,
            Role::Admin { .. } => self.admin_in_flight += 1,
            Role::Held | Role::Open { .. } | Role::Update { .. } => {}
        }
        self.unhold(ticket);
    }

    pub(super) fn find(&self, ticket: Ticket) -> Option<&Operation> {
        let slot = self.slots.get(slot_of(ticket)).filter(|slot| slot.ticket == ticket)?;
        slot.operation.as_ref()
    }

    pub(super) fn find_mut(&mut self, ticket: Ticket) -> Option<&mut Operation> {
        let slot = self.slots.get_mut(slot_of(ticket)).filter(|slot| slot.ticket == ticket)?;
        slot.operation.as_mut()
    }

    /// Returns the operation that is in flight under `rid`.
    pub(super) fn find_rid(&self, rid: u16) -> Option<(Ticket, Role)> {
        let ticket = self.rids.find(rid)?;
        Some((ticket, self.find(ticket)?.role()))
    }

    /// Returns whether `rid` was ever assigned, in flight or not.
    pub(super) fn was_issued(&self, rid: u16) -> bool {
        self.rids.was_issued(rid)
    }

    /// Takes a free rid for a request that belongs to no operation.
    pub(super) fn spare_rid(&mut self) -> Option<u16> {
        self.rids.skip()
    }

    /// Returns the tickets of the operations for which `wanted` holds, oldest first.
    pub(super) fn select(&self, wanted: impl Fn(&Operation) -> bool) -> Vec<Ticket> {
        let mut tickets: Vec<Ticket> =
            self.iter().filter(|(_, operation)| wanted(operation)).map(|(slot, _)| slot.ticket).collect();
        tickets.sort_unstable();
        tickets
    }

    fn iter(&self) -> impl Iterator<Item = (&Slot, &Operation)> {
        self.slots.iter().filter_map(|slot| Some((slot, slot.operation.as_ref()?)))
    }

    /// Returns the roles of all operations, in no particular order.
    pub(super) fn roles(&self) -> impl Iterator<Item = Role> {
        self.iter().map(|(_, operation)| operation.role())
    }

    /// Returns the room of all operations in the congestion windows.
    pub(super) fn claims(&self) -> impl Iterator<Item = Claim> {
        self.iter().filter_map(|(_, operation)| operation.claim())
    }

    /// Removes an operation with its timer, and frees its rid.
    #[inline]
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Operation> {
        let slot = self.slots.get_mut(slot_of(ticket)).filter(|slot| slot.ticket == ticket)?;
        let operation = slot.operation.take()?;
        self.vacant.push(slot_of(ticket) as u32);
        if let Some(wake) = slot.wake.take() {
            self.timers.remove(&(wake, ticket));
        }
        match operation.role() {
            Role::Held => {
                self.unhold(ticket);
                return Some(operation);
            }
            Role::Session { .. } | Role::Plain { .. } => self.in_flight -= 1,
            Role::Admin { .. } => self.admin_in_flight -= 1,
            Role::Open { .. } | Role::Update { .. } => {}
        }
        self.rids.release(operation.rid());
        Some(operation)
    }

    /// Lets `carrier` send the copies of all operations in `bundle`.
    pub(super) fn bundle(&mut self, carrier: Ticket, bundle: Bundle) {
        for &ticket in &bundle.riders {
            let slot = &mut self.slots[slot_of(ticket)];
            slot.operation.iter_mut().for_each(|rider| rider.ride(carrier));
            if let Some(wake) = slot.wake.take() {
                self.timers.remove(&(wake, ticket));
            }
        }
        if let Some(operation) = self.find_mut(carrier) {
            operation.carry(bundle);
        }
    }

    /// Dissolves the bundle in which `ticket` is, if there is one. The caller must pass the result
    /// to [`arm_riders`](Self::arm_riders), and may end operations before that.
    #[inline]
    pub(super) fn loosen(&mut self, ticket: Ticket) -> Option<Loose> {
        let carrier = self.find(ticket)?.carrier(ticket)?;
        let (riders, copies) = self.find_mut(carrier)?.unload()?;
        for &rider in &riders {
            self.find_mut(rider).into_iter().for_each(|rider| rider.alight(copies));
        }
        Some(Loose { riders, wake: self.slots[slot_of(carrier)].wake? })
    }

    /// Gives the timer of their former bundle to the riders that have not ended.
    pub(super) fn arm_riders(&mut self, Loose { riders, wake }: Loose) {
        riders.into_iter().for_each(|rider| self.arm(rider, wake));
    }

    /// Lets all operations in the bundle of `ticket` continue alone.
    #[inline]
    pub(super) fn dissolve(&mut self, ticket: Ticket) {
        if let Some(loose) = self.loosen(ticket) {
            self.arm_riders(loose);
        }
    }

    /// Sets the timer of an operation, in place of its previous one.
    pub(super) fn arm(&mut self, ticket: Ticket, at: Instant) {
        let slot = self.slots.get_mut(slot_of(ticket));
        let Some(slot) = slot.filter(|slot| slot.ticket == ticket && slot.operation.is_some()) else { return };
        if let Some(before) = slot.wake.replace(at) {
            self.timers.remove(&(before, ticket));
        }
        self.timers.insert((at, ticket));
    }

    /// Returns the operation with the earliest timer, if that timer is due.
    pub(super) fn due(&self, now: Instant) -> Option<Ticket> {
        self.timers.first().filter(|(at, _)| *at <= now).map(|(_, ticket)| *ticket)
    }

    /// Returns the time of the earliest timer, and what the client does then.
    pub(super) fn next_timer(&self) -> Option<(Instant, &'static str)> {
        let &(at, ticket) = self.timers.first()?;
        Some((at, self.find(ticket)?.timer_reason(at)))
    }

    /// Checks that the timers, the rids, the queue of held operations and the counts describe exactly
    /// the stored operations. `is_gathered` tells those that wait for their first copy.
    pub(super) fn check(&self, is_gathered: impl Fn(Ticket) -> bool) -> Result<(), String> {
        let (mut held, mut in_flight, mut admin, mut untimed) = (0, 0, 0, 0);
        for (&Slot { ticket, wake, .. }, operation) in self.iter() {
            operation.check(is_gathered(ticket))?;
            let carrier = operation.carrier(ticket).filter(|_| operation.is_rider()).and_then(|of| self.find(of));
            let is_carried = carrier.is_some_and(|of| of.operations() > 1 && of.deadline() <= operation.deadline());
            untimed += usize::from(wake.is_none());
            let has_timer = wake.is_some_and(|at| at <= operation.deadline() && self.timers.contains(&(at, ticket)));
            invariant!(has_timer || is_carried || is_gathered(ticket), "{ticket:?} has no timer by its deadline");
            match operation.role() {
                Role::Held => {
                    invariant!(
                        self.held.iter().any(|held| held.contains(&ticket)),
                        "{ticket:?} is held but not queued"
                    );
                    held += 1;
                    continue;
                }
                Role::Session { .. } | Role::Plain { .. } => in_flight += 1,
                Role::Admin { .. } => admin += 1,
                Role::Open { .. } | Role::Update { .. } => {}
            }
            invariant!(self.rids.find(operation.rid()) == Some(ticket), "{ticket:?} does not own its rid");
        }
        let stated = [self.timers.len(), self.rids.len(), self.held(), self.in_flight, self.admin_in_flight];
        let counted = [self.len() - untimed, self.len() - held, held, in_flight, admin];
        invariant!(stated == counted, "timers, rids, held, in flight and admin are {stated:?}, not {counted:?}");
        Ok(())
    }
}

/// Returns the serial number of a ticket, counted from 1.
pub(super) const fn serial_of(ticket: Ticket) -> u64 {
    ticket.0 >> SLOT_BITS
}

const fn slot_of(ticket: Ticket) -> usize {
    (ticket.0 as usize) & (SLOTS_MAX - 1)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::operation::Path;
    use super::super::outcome::Kind;
    use super::*;

    const PLAIN: Role = Role::Plain { nonce: None, handshake: false };

    fn operation(deadline: u64) -> Operation {
        Operation::new(Role::Held, Kind::Read, Bytes::new(), Instant::ZERO, Instant::from_nanos(deadline))
    }

    fn deadline(operation: &Operation) -> u64 {
        operation.deadline().as_nanos()
    }

    #[test]
    fn an_old_ticket_does_not_match_a_reused_slot() {
        let mut operations = Operations::new(0, 1 << 16);
        let first = operations.insert(operation(1));
        let second = operations.insert(operation(2));
        assert!(first < second);
        assert_eq!(operations.remove(first).as_ref().map(deadline), Some(1));
        assert!(operations.remove(first).is_none());
        let third = operations.insert(operation(3));
        assert!(second < third);
        assert!(operations.find(first).is_none());
        assert!(operations.find_mut(first).is_none());
        assert_eq!(operations.find(third).map(deadline), Some(3));
        assert_eq!((operations.len(), operations.select(|_| true)), (2, vec![second, third]));
    }

    #[test]
    fn unknown_tickets_match_no_operation() {
        let mut operations = Operations::new(0, 1 << 16);
        assert!(operations.find(Ticket(0)).is_none());
        assert!(operations.remove(Ticket(u64::MAX)).is_none());
    }

    #[test]
    fn the_indexes_follow_an_operation_from_the_queue_to_its_end() {
        let mut operations = Operations::new(5, 1 << 16);
        let ticket = operations.insert(operation(9));
        assert!(operations.check(|_| false).is_err(), "neither held nor in flight");
        operations.hold(ticket, Length::Short);
        assert_eq!((operations.oldest_held(), operations.check(|_| false)), (Some(ticket), Ok(())));
        assert_eq!(operations.next_timer(), Some((Instant::from_nanos(4), "give up held operation")));

        operations.start(Instant::ZERO, ticket, PLAIN, Duration::ZERO);
        operations.find_mut(ticket).unwrap().sent(Path::Full, false);
        operations.arm(ticket, Instant::from_nanos(3));
        assert_eq!((operations.held(), operations.in_flight(), operations.check(|_| false)), (0, 1, Ok(())));
        assert_eq!(operations.find_rid(5), Some((ticket, PLAIN)));
        assert_eq!([2, 3].map(|now| operations.due(Instant::from_nanos(now))), [None, Some(ticket)]);

        operations.remove(ticket);
        assert_eq!(
            (operations.find_rid(5), operations.next_timer(), operations.check(|_| false)),
            (None, None, Ok(()))
        );
    }
}
