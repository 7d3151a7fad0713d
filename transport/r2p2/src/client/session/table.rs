use std::collections::VecDeque;
use std::time::Duration;

use crate::client::config::{ActsFor, ClientConfig};
use crate::client::ids::RequestId;
use crate::client::request::Role;
use crate::{Instant, wire};

const FIRST_WAITING_SEQ: u64 = wire::Session::FIRST_WAITING_SEQ;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Current {
    Closed,
    Opening(RequestId),
    Open(u64),
}

#[derive(Debug)]
pub(crate) struct Session {
    client: u64,
    first_unacked: u64,
    /// Whether each seq from `first_unacked` on has completed. Bounded by the seq window, and
    /// starts with `true` only for `given_up`.
    completed: VecDeque<bool>,
    outstanding: usize,
    /// Lower bound on when the servers last ordered a request from this session.
    last_used_at: Instant,
    unfenced: Option<Unfenced>,
    /// The first and the last of some seqs that `first_unacked` must pass in one step.
    given_up: Option<(u64, u64)>,
    keeps_order: bool,
    /// The seq of the latest ordered write, or 0.
    last_ordered: u64,
    /// The waiting reads in flight. Their seqs are outside of the window, which they would pin.
    waiting: usize,
    next_waiting_seq: u64,
}

/// Abandoned operations whose late copies the servers may still execute.
#[derive(Clone, Copy, Debug)]
struct Unfenced {
    /// Highest abandoned seq.
    highest_abandoned: u64,
    /// The first seq sent with `first_unacked` past `highest_abandoned`. Once it or a later one is
    /// in the log, late copies are ignored.
    fence_seq: Option<u64>,
}

impl Session {
    const fn new(client: u64, requested_at: Instant) -> Self {
        Self {
            client,
            first_unacked: 1,
            completed: VecDeque::new(),
            outstanding: 0,
            last_used_at: requested_at,
            unfenced: None,
            given_up: None,
            keeps_order: false,
            last_ordered: 0,
            waiting: 0,
            next_waiting_seq: FIRST_WAITING_SEQ,
        }
    }

    pub(crate) const fn id(&self) -> u64 {
        self.client
    }

    /// Records an ordered write, and returns the seq that it must name as its predecessor, or 0.
    pub(crate) const fn append_ordered(&mut self, seq: u64) -> u64 {
        let previous = std::mem::replace(&mut self.last_ordered, seq);
        if self.keeps_order && previous >= self.first_unacked {
            previous
        } else {
            0
        }
    }

    /// Whether the servers obey the *after* extension.
    pub(crate) const fn keeps_order(&self) -> bool {
        self.keeps_order
    }

    pub(crate) const fn set_keeps_order(&mut self) {
        self.keeps_order = true;
    }

    /// Whether the next request would tell the servers to ignore all abandoned operations.
    pub(crate) fn can_fence_abandoned(&self) -> bool {
        (self.unfenced).is_none_or(|it| it.highest_abandoned < self.first_unacked)
    }

    /// Keeps `first_unacked` from stopping at a read between the ordered writes from `first` on. A
    /// late copy of the next write would then find its predecessor below the window, and run in
    /// its place.
    ///
    /// `first` must still be outstanding.
    pub(crate) fn fence_together_from(&mut self, first: u64) {
        let first = self.given_up.map_or(first, |(old, _)| old.min(first));
        self.given_up = Some((first, self.last_ordered));
    }

    /// Returns whether the session must be renewed before its next operation.
    #[inline]
    pub(crate) fn is_idle(&self, now: Instant, config: &ClientConfig) -> bool {
        if self.outstanding > 0 {
            return false;
        }

        let idle_max = match config.session_expiry {
            Some(expiry) => expiry.min(config.session_idle),
            None => config.session_idle,
        };
        now.since(self.last_used_at) > idle_max
    }

    pub(crate) fn has_space(&self, window: u64) -> bool {
        (self.completed.len() as u64) < window
    }

    /// Allocates the next seq.
    ///
    /// The caller must have checked [`has_space`](Self::has_space).
    fn allocate_seq(&mut self) -> u64 {
        let seq = self.first_unacked + self.completed.len() as u64;
        // Once `first_unacked` has passed all abandoned operations, this one can fence them.
        if let Some(unfenced) = &mut self.unfenced
            && unfenced.fence_seq.is_none()
            && !guard!(
                "client-fence-behind-open-operation",
                unfenced.highest_abandoned >= self.first_unacked
            )
        {
            unfenced.fence_seq = Some(seq);
        }

        self.completed.push_back(false);
        self.outstanding += 1;
        seq
    }

    #[inline(always)]
    pub(crate) fn complete(&mut self, seq: u64) {
        if wire::Session::is_waiting_seq(seq) {
            self.waiting -= 1;
            return;
        }

        let has_ended = seq
            .checked_sub(self.first_unacked)
            .and_then(|offset| usize::try_from(offset).ok())
            .and_then(|offset| self.completed.get_mut(offset));
        let Some(has_ended) = has_ended else {
            verify!(false, "seq {seq} ended without being outstanding");
            return;
        };
        verify!(!*has_ended, "seq {seq} ended twice");
        *has_ended = true;
        self.outstanding -= 1;

        // `first_unacked` tells the servers to ignore all lower seqs, so it must never pass an
        // operation that is still waiting for its reply.
        while self.completed.front() == Some(&true) {
            if self.given_up.is_some() && !self.may_pass_given_up() {
                break;
            }
            self.completed.pop_front();
            self.first_unacked += 1;
        }
    }

    #[cold]
    fn may_pass_given_up(&mut self) -> bool {
        if let Some((first, last)) = self.given_up
            && first == self.first_unacked
        {
            let mut together = (first..=last).zip(&self.completed);
            if !together.all(|(_, has_ended)| *has_ended) {
                return false;
            }
            self.given_up = None;
        }
        true
    }

    fn on_ordered(&mut self, seq: u64, sent: Instant) {
        self.last_used_at = self.last_used_at.max(sent);
        self.unfenced = self
            .unfenced
            .filter(|unfenced| unfenced.fence_seq.is_none_or(|by| seq < by));
    }

    fn on_abandoned(&mut self, seq: u64) {
        let highest_abandoned = self
            .unfenced
            .map_or(seq, |unfenced| unfenced.highest_abandoned.max(seq));
        self.unfenced = Some(Unfenced {
            highest_abandoned,
            // An earlier fence was sent before this operation was abandoned, so it doesn't cover
            // it.
            fence_seq: None,
        });
    }

    const fn is_used(&self) -> bool {
        self.outstanding + self.waiting > 0
    }

    const fn is_unfenced(&self) -> bool {
        self.unfenced.is_some()
    }

    pub(crate) fn was_allocated(&self, seq: u64) -> bool {
        (1..self.first_unacked + self.completed.len() as u64).contains(&seq)
            || (FIRST_WAITING_SEQ..self.next_waiting_seq).contains(&seq)
    }

    const fn extension(&self, seq: u64) -> wire::Session {
        wire::Session {
            client: self.client,
            seq,
            first_unacked: self.first_unacked,
        }
    }

    pub(crate) fn is_outstanding(&self, seq: u64) -> bool {
        seq.checked_sub(self.first_unacked)
            .is_some_and(|offset| self.completed.get(offset as usize) == Some(&false))
    }

    fn check(&self, window: u64) -> Result<(), String> {
        let client = self.client;
        invariant!(
            self.completed.len() as u64 <= window,
            "session {client} exceeds its window of {window} seqs"
        );
        invariant!(
            self.completed.front() != Some(&true) || self.given_up.is_some(),
            "first_unacked of session {client} has not advanced"
        );
        let pending = self.completed.iter().filter(|ended| !**ended).count();
        invariant!(
            pending == self.outstanding,
            "session {client} counts {} of {pending} seqs",
            self.outstanding
        );
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct SessionTable {
    /// Oldest first. There is nearly always just one.
    sessions: Vec<Session>,
    current: Current,
}

impl SessionTable {
    pub(crate) const fn new() -> Self {
        Self {
            sessions: Vec::new(),
            current: Current::Closed,
        }
    }

    pub(crate) const fn current(&self) -> Current {
        self.current
    }

    pub(crate) const fn current_id(&self) -> Option<u64> {
        match self.current {
            Current::Open(client) => Some(client),
            Current::Closed | Current::Opening(_) => None,
        }
    }

    pub(crate) const fn opening(&self) -> Option<RequestId> {
        match self.current {
            Current::Opening(id) => Some(id),
            Current::Closed | Current::Open(_) => None,
        }
    }

    #[inline]
    pub(crate) fn get(&self, client: u64) -> Option<&Session> {
        self.sessions
            .iter()
            .rfind(|session| session.client == client)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, client: u64) -> Option<&mut Session> {
        self.sessions
            .iter_mut()
            .rfind(|session| session.client == client)
    }

    pub(crate) fn last_used_at(&self) -> Option<Instant> {
        Some(self.get(self.current_id()?)?.last_used_at)
    }

    pub(crate) const fn set_opening(&mut self, id: RequestId) {
        self.current = Current::Opening(id);
    }

    pub(crate) fn on_open_request_ended(&mut self, id: RequestId) {
        if self.current == Current::Opening(id) {
            self.current = Current::Closed;
        }
    }

    /// Makes `client` the current session.
    ///
    /// Returns `false` if the id is 0 or already in use.
    pub(crate) fn open(&mut self, client: u64, requested_at: Instant) -> bool {
        if client == 0 || self.get(client).is_some() {
            return false;
        }
        self.sessions.push(Session::new(client, requested_at));
        self.current = Current::Open(client);
        true
    }

    /// Stops using a session for new operations. Returns `false` if it wasn't the current one.
    pub(crate) fn leave(&mut self, client: u64) -> bool {
        if self.current != Current::Open(client) {
            return false;
        }
        self.current = Current::Closed;
        self.forget_if_unused(client);
        true
    }

    pub(crate) fn allocate_seq(&mut self) -> Option<Role> {
        let client = self.current_id()?;
        Some(Role::Session {
            client,
            seq: self.get_mut(client)?.allocate_seq(),
        })
    }

    /// Returns `None` if the next read must go through the log, to fence abandoned operations.
    pub(crate) fn allocate_waiting_seq(&mut self) -> Option<Role> {
        let client = self.current_id()?;
        let session = self.get_mut(client).filter(|it| !it.is_unfenced())?;
        let seq = session.next_waiting_seq;
        session.next_waiting_seq += 1;
        session.waiting += 1;
        Some(Role::Session { client, seq })
    }

    /// Records that a request, first sent at `sent`, was logged and answered. Updates have seq 0.
    pub(crate) fn on_ordered(&mut self, client: u64, seq: u64, sent: Instant) {
        if let Some(session) = self.get_mut(client) {
            session.on_ordered(seq, sent);
        }
    }

    pub(crate) fn on_abandoned(&mut self, client: u64, seq: u64) {
        if let Some(session) = self.get_mut(client) {
            session.on_abandoned(seq);
        }
    }

    #[inline]
    pub(crate) fn forget_if_unused(&mut self, client: u64) {
        if self.current != Current::Open(client) {
            // A session that we have left stays until its operations complete. They can't move to
            // the next one, which wouldn't recognize them as duplicates.
            self.sessions
                .retain(|session| session.client != client || session.is_used());
        }
    }

    /// Whether no earlier operation of the same session is outstanding. `first_unacked` can't tell,
    /// because it stays behind after [writes have failed](Session::fence_together_from).
    pub(crate) fn is_oldest(&self, role: Role) -> bool {
        let Role::Session { client, seq } = role else {
            return true;
        };
        self.get(client).is_none_or(|session| {
            let mut earlier = (session.first_unacked..seq).zip(&session.completed);
            earlier.all(|(_, has_ended)| *has_ended)
        })
    }

    /// Builds the session header extension.
    pub(crate) fn extension(&self, role: Role, config: &ClientConfig) -> Option<wire::Session> {
        match role {
            Role::Open { nonce } => {
                let expiry = config.session_expiry.unwrap_or_default();
                let terms = wire::SessionTerms {
                    expiry,
                    is_anonymous: config.acts_for == ActsFor::Anyone,
                };
                // These requests reuse the fields: client 0 opens a session, and seq 0 marks an
                // update.
                Some(wire::Session {
                    client: 0,
                    seq: nonce,
                    first_unacked: terms.to_word(),
                })
            }
            Role::Update { client, number, .. } => Some(wire::Session {
                client,
                seq: 0,
                first_unacked: number.into(),
            }),
            Role::Session { client, seq } => Some(self.get(client)?.extension(seq)),
            Role::Plain { .. } | Role::Admin { .. } => None,
        }
    }

    /// Returns whether a read may bypass the log. It can't if the session needs a log entry to stay
    /// alive, or to fence abandoned operations.
    pub(crate) fn may_skip_log(&self, now: Instant, role: Role, session_idle: Duration) -> bool {
        let Role::Session { client, .. } = role else {
            return false;
        };
        self.get(client).is_some_and(|session| {
            now.since(session.last_used_at) <= session_idle / 2
                && !guard!("client-direct-read-unfenced", session.is_unfenced())
        })
    }

    pub(crate) fn check(
        &self,
        roles: impl Iterator<Item = Role>,
        window: u64,
    ) -> Result<(), String> {
        let mut requests = 0;
        let mut operations = 0;
        for role in roles {
            if let Role::Open { .. } = role {
                requests += 1;
            } else if let Role::Session { client, seq } = role {
                let is_known = self
                    .get(client)
                    .is_some_and(|session| role.is_waiting() || session.is_outstanding(seq));
                invariant!(
                    is_known,
                    "seq {seq} of session {client} is in flight but not outstanding"
                );
                operations += 1;
            }
        }

        invariant!(
            requests == usize::from(self.opening().is_some()),
            "{requests} session requests in {:?}",
            self.current
        );
        invariant!(
            self.current_id()
                .is_none_or(|client| self.get(client).is_some()),
            "{:?} has no state",
            self.current
        );

        for session @ &Session { client, .. } in &self.sessions {
            session.check(window)?;
            invariant!(
                session.is_used() || self.current_id() == Some(client),
                "the unused session {client} is kept"
            );
        }

        let outstanding: usize = self
            .sessions
            .iter()
            .map(|session| session.outstanding + session.waiting)
            .sum();
        invariant!(
            outstanding == operations,
            "{outstanding} seqs are outstanding for {operations} operations"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seqs_start_at_one_and_count_up() {
        let mut session = Session::new(9, Instant::ZERO);
        assert_eq!(
            (
                session.allocate_seq(),
                session.allocate_seq(),
                session.allocate_seq()
            ),
            (1, 2, 3)
        );
        assert_eq!(session.outstanding, 3);
        assert_eq!(
            session.extension(2),
            wire::Session {
                client: 9,
                seq: 2,
                first_unacked: 1
            }
        );
    }

    #[test]
    fn first_unacked_is_the_lowest_seq_that_has_not_ended() {
        let mut session = Session::new(9, Instant::ZERO);
        for _ in 0..3 {
            session.allocate_seq();
        }
        session.complete(2);
        assert_eq!(session.extension(3).first_unacked, 1);
        session.complete(1);
        assert_eq!(session.extension(3).first_unacked, 3);
        session.complete(3);
        assert_eq!(session.outstanding, 0);
        assert_eq!(session.allocate_seq(), 4);
        assert_eq!(session.extension(4).first_unacked, 4);
    }

    #[test]
    fn the_window_starts_at_first_unacked() {
        let mut session = Session::new(9, Instant::ZERO);
        for _ in 0..4 {
            assert!(session.has_space(4));
            session.allocate_seq();
        }
        assert!(!session.has_space(4));
        session.complete(3);
        assert!(!session.has_space(4), "seq 1 has not ended");
        session.complete(1);
        assert!(session.has_space(4));
        assert_eq!(session.allocate_seq(), 5);
        assert!(!session.has_space(4));
        assert!(
            session.was_allocated(5)
                && session.was_allocated(1)
                && !session.was_allocated(6)
                && !session.was_allocated(0)
        );
    }

    #[test]
    fn a_session_was_used_when_an_answered_operation_was_sent() {
        let mut session = Session::new(9, Instant::from_nanos(5));
        session.on_ordered(2, Instant::from_nanos(9));
        session.on_ordered(1, Instant::from_nanos(7));
        assert_eq!(session.last_used_at, Instant::from_nanos(9));
    }

    /// While an earlier operation is outstanding, `first_unacked` can't pass the abandoned one, so
    /// new requests don't fence it.
    #[test]
    fn only_a_higher_first_unacked_fences_given_up_operations() {
        let mut session = Session::new(9, Instant::ZERO);
        let [first, given_up, before] = [(); 3].map(|()| session.allocate_seq());
        session.on_abandoned(given_up);
        session.complete(given_up);

        let meanwhile = session.allocate_seq();
        for seq in [before, meanwhile] {
            session.on_ordered(seq, Instant::ZERO);
            session.complete(seq);
            assert!(session.is_unfenced());
        }

        session.complete(first);
        let fence = session.allocate_seq();
        assert!(session.extension(fence).first_unacked > given_up && session.is_unfenced());
        session.on_ordered(fence, Instant::ZERO);
        assert!(!session.is_unfenced());
    }

    #[test]
    fn an_earlier_session_is_kept_until_its_last_operation_ends() {
        let mut sessions = SessionTable::new();
        assert!(!sessions.open(0, Instant::ZERO) && sessions.open(7, Instant::ZERO));
        let role = sessions.allocate_seq().unwrap();
        assert!(!sessions.leave(8) && sessions.leave(7));
        assert_eq!(
            (
                sessions.allocate_seq(),
                sessions.check([role].into_iter(), 4)
            ),
            (None, Ok(()))
        );

        assert!(
            sessions.check([].into_iter(), 4).is_err(),
            "a seq without an operation"
        );

        assert!(!sessions.open(7, Instant::ZERO) && sessions.open(8, Instant::ZERO));
        sessions.get_mut(7).unwrap().complete(1);
        sessions.forget_if_unused(7);
        assert!(sessions.get(7).is_none());
        assert!(
            sessions.check([role].into_iter(), 4).is_err(),
            "an operation without a session"
        );
    }

    #[test]
    fn a_read_needs_the_log_if_the_session_is_old_or_unfenced() {
        let mut sessions = SessionTable::new();
        let idle = Duration::from_nanos(10);
        sessions.open(7, Instant::ZERO);
        let role = sessions.allocate_seq().unwrap();
        assert_eq!(
            [5, 6].map(|now| sessions.may_skip_log(Instant::from_nanos(now), role, idle)),
            [true, false]
        );
        sessions.on_abandoned(7, 1);
        assert!(!sessions.may_skip_log(Instant::ZERO, role, idle));
    }
}
