//! Sessions: their seqs, their fencing of given-up operations, and how the client opens them.

use std::collections::VecDeque;

use bytes::Bytes;
use rand::Rng;

use super::operations::{Operation, Role};
use super::outcome::{Kind, Outcome, Ticket};
use super::{ActsFor, Client};
use crate::Instant;
use crate::message::Message;
use crate::wire;

/// State of the session for new operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Current {
    /// No session, and no request for one.
    Closed,
    /// The operation with this ticket is requesting a session for the held operations.
    Opening(Ticket),
    /// The session with this id is open.
    Open(u64),
}

/// A session that the servers have opened.
#[derive(Debug)]
pub(super) struct Session {
    client: u64,
    first_unacked: u64,
    /// For each seq since `first_unacked`, whether the operation has ended. The length never
    /// exceeds the window, and the first element is always `false`.
    ended: VecDeque<bool>,
    outstanding: usize,
    /// Latest time at which the session was certainly in use. The servers ordered one of its
    /// operations at this time or later.
    used: Instant,
    unfenced: Option<Unfenced>,
}

/// Operations that were given up without the servers knowing it. The servers may still execute late
/// copies of them.
#[derive(Clone, Copy, Debug)]
struct Unfenced {
    /// Highest seq of these operations.
    given_up: u64,
    /// First operation whose packets carry a first-unacknowledged above `given_up`. The servers
    /// know that value once they have ordered this operation or a later one.
    by: Option<u64>,
}

impl Session {
    /// Creates the state of the session `client`, which was requested at `asked`.
    pub(super) const fn new(client: u64, asked: Instant) -> Self {
        Self { client, first_unacked: 1, ended: VecDeque::new(), outstanding: 0, used: asked, unfenced: None }
    }

    /// Returns the number of operations that have a seq and have not ended.
    pub(super) const fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Returns whether the next seq is below first-unacknowledged + `window`.
    pub(super) fn has_room(&self, window: u64) -> bool {
        (self.ended.len() as u64) < window
    }

    /// Returns the next seq. The caller has checked [`has_room`](Self::has_room).
    pub(super) fn take_seq(&mut self) -> u64 {
        let seq = self.first_unacked + self.ended.len() as u64;
        if let Some(unfenced) = &mut self.unfenced
            && unfenced.by.is_none()
            && unfenced.given_up < self.first_unacked
        {
            unfenced.by = Some(seq);
        }
        self.ended.push_back(false);
        self.outstanding += 1;
        seq
    }

    /// Records that the operation `seq` was answered or given up.
    pub(super) fn end(&mut self, seq: u64) {
        let flag = seq
            .checked_sub(self.first_unacked)
            .and_then(|offset| usize::try_from(offset).ok())
            .and_then(|offset| self.ended.get_mut(offset));
        let Some(flag) = flag else {
            debug_assert!(false, "seq {seq} ended without being outstanding");
            return;
        };
        debug_assert!(!*flag, "seq {seq} ended twice");
        *flag = true;
        self.outstanding -= 1;
        while self.ended.front() == Some(&true) {
            self.ended.pop_front();
            self.first_unacked += 1;
        }
    }

    /// Records that the servers have ordered and answered the operation `seq`, first sent at
    /// `sent`.
    pub(super) fn ordered(&mut self, seq: u64, sent: Instant) {
        self.used = self.used.max(sent);
        self.unfenced = self.unfenced.filter(|unfenced| unfenced.by.is_none_or(|by| seq < by));
    }

    /// Records that the operation `seq` was given up.
    pub(super) fn gave_up(&mut self, seq: u64) {
        let given_up = self.unfenced.map_or(seq, |unfenced| unfenced.given_up.max(seq));
        self.unfenced = Some(Unfenced { given_up, by: None });
    }

    /// Returns whether the servers may still execute copies of given-up operations.
    pub(super) const fn is_unfenced(&self) -> bool {
        self.unfenced.is_some()
    }

    /// Returns the latest time at which the session was certainly in use on the servers.
    pub(super) const fn used(&self) -> Instant {
        self.used
    }

    /// Returns whether this seq was ever used.
    pub(super) fn has_taken(&self, seq: u64) -> bool {
        seq >= 1 && seq < self.first_unacked + self.ended.len() as u64
    }

    /// Returns the session extension for the packets of the operation `seq`.
    pub(super) const fn extension(&self, seq: u64) -> wire::Session {
        wire::Session { client: self.client, seq, first_unacked: self.first_unacked }
    }
}

impl Client {
    pub(super) fn ask_for_session(&mut self, now: Instant) {
        if self.config.acts_for == ActsFor::OneCaller && self.counters.sessions_opened > 0 {
            return;
        }
        // A caller may give two clients the same seed, to repeat a run.
        let role = Role::Open { nonce: self.rng.random::<u64>() ^ self.config.nonce_seed.unwrap_or(0) };
        // The request ends when no held operation needs the session any longer; see `end`.
        let operation = Operation::new(role, Kind::Write, Bytes::new(), now, Instant::FAR_FUTURE);
        let ticket = self.operations.insert(operation);
        if !self.awaits_answers() {
            self.heard = now;
        }
        self.current = Current::Opening(ticket);
        self.send_first(now, ticket);
    }

    pub(super) fn handle_session_opened(&mut self, ticket: Ticket, answer: &Message) {
        let client = answer.extensions.session.map_or(0, |session| session.client);
        if answer.extensions.status.is_some() || client == 0 || self.sessions.contains_key(&client) {
            self.counters.responses_mismatched += 1;
            return;
        }
        let Some(operation) = self.operations.find(ticket) else { return };
        tracing::debug!(client, attempts = operation.attempts, "session opened");
        self.counters.sessions_opened += 1;
        self.sessions.insert(client, Session::new(client, operation.first_sent));
        if self.upkeep.inbox.is_used() {
            self.reset_upkeep();
        }
        self.current = Current::Open(client);
        self.end(ticket, Outcome::Ok(Bytes::new()), None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seqs_start_at_one_and_count_up() {
        let mut session = Session::new(9, Instant::ZERO);
        assert_eq!((session.take_seq(), session.take_seq(), session.take_seq()), (1, 2, 3));
        assert_eq!(session.outstanding(), 3);
        assert_eq!(session.extension(2), wire::Session { client: 9, seq: 2, first_unacked: 1 });
    }

    #[test]
    fn first_unacked_is_the_lowest_seq_that_has_not_ended() {
        let mut session = Session::new(9, Instant::ZERO);
        for _ in 0..3 {
            session.take_seq();
        }
        session.end(2);
        assert_eq!(session.extension(3).first_unacked, 1);
        session.end(1);
        assert_eq!(session.extension(3).first_unacked, 3);
        session.end(3);
        assert_eq!(session.outstanding(), 0);
        assert_eq!(session.take_seq(), 4);
        assert_eq!(session.extension(4).first_unacked, 4);
    }

    #[test]
    fn the_window_starts_at_first_unacked() {
        let mut session = Session::new(9, Instant::ZERO);
        for _ in 0..4 {
            assert!(session.has_room(4));
            session.take_seq();
        }
        assert!(!session.has_room(4));
        session.end(3);
        assert!(!session.has_room(4), "seq 1 has not ended");
        session.end(1);
        assert!(session.has_room(4));
        assert_eq!(session.take_seq(), 5);
        assert!(!session.has_room(4));
        assert!(session.has_taken(5) && session.has_taken(1) && !session.has_taken(6) && !session.has_taken(0));
    }

    #[test]
    fn a_session_was_used_when_an_answered_operation_was_sent() {
        let mut session = Session::new(9, Instant::from_nanos(5));
        session.ordered(2, Instant::from_nanos(9));
        session.ordered(1, Instant::from_nanos(7));
        assert_eq!(session.used(), Instant::from_nanos(9));
    }

    /// An operation sent while an earlier one is outstanding carries a lower first-unacknowledged,
    /// so it does not tell the servers that a later operation was given up.
    #[test]
    fn only_a_higher_first_unacked_fences_given_up_operations() {
        let mut session = Session::new(9, Instant::ZERO);
        let [first, given_up, before] = [(); 3].map(|()| session.take_seq());
        session.gave_up(given_up);
        session.end(given_up);
        let meanwhile = session.take_seq();
        for seq in [before, meanwhile] {
            session.ordered(seq, Instant::ZERO);
            session.end(seq);
            assert!(session.is_unfenced());
        }
        session.end(first);
        let fence = session.take_seq();
        assert!(session.extension(fence).first_unacked > given_up && session.is_unfenced());
        session.ordered(fence, Instant::ZERO);
        assert!(!session.is_unfenced());
    }
}
