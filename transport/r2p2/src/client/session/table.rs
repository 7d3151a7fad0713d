//! The client's sessions: their sequence numbers (seqs), the fencing of given-up operations, and
//! the choice of the session for new operations.

use std::collections::VecDeque;
use std::time::Duration;

use crate::client::config::{ActsFor, ClientConfig};
use crate::client::ids::RequestId;
use crate::client::request::Role;
use crate::{Instant, wire};

/// State of the session for new operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Current {
    /// No session, and no request for one.
    Closed,
    /// The client has asked the servers to open a session, in the request with this id. Unsent
    /// operations wait until the session is open.
    Opening(RequestId),
    /// The session with this id is open.
    Open(u64),
}

/// A session that the servers have opened.
#[derive(Debug)]
pub(crate) struct Session {
    client: u64,
    first_unacked: u64,
    /// For each sequence number from `first_unacked` on, whether its operation has ended. The
    /// length never exceeds the sequence window, and the first element is always `false`.
    ended: VecDeque<bool>,
    /// Number of this session's operations that have been given a sequence number and have not
    /// ended.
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
    /// Highest sequence number among the operations that the client has abandoned and that the
    /// servers may still execute.
    given_up: u64,
    /// Sequence number of the first operation whose header tells the servers that all operations up
    /// to `given_up` are finished. `None` until such an operation is sent. Once that operation or a
    /// later one is in the log, the servers ignore late copies of the abandoned operations.
    by: Option<u64>,
}

impl Session {
    /// Creates the state of the session `client`, which was requested at `asked`.
    const fn new(client: u64, asked: Instant) -> Self {
        Self {
            client,
            first_unacked: 1,
            ended: VecDeque::new(),
            outstanding: 0,
            used: asked,
            unfenced: None,
        }
    }

    /// Returns whether the session has no operations, and has been unused for so long that it must
    /// be replaced or renewed before the next one.
    #[inline]
    pub(crate) fn is_idle(&self, now: Instant, config: &ClientConfig) -> bool {
        let idle_max = || {
            config
                .session_expiry
                .map_or(config.session_idle, |own| own.min(config.session_idle))
        };
        self.outstanding == 0 && now.since(self.used) > idle_max()
    }

    /// Returns whether the next sequence number is below the first unacknowledged one plus
    /// `window`.
    pub(crate) fn has_room(&self, window: u64) -> bool {
        (self.ended.len() as u64) < window
    }

    /// Allocates the sequence number of the session's next operation. The caller has checked
    /// [`has_room`](Self::has_room).
    fn take_seq(&mut self) -> u64 {
        let seq = self.first_unacked + self.ended.len() as u64;
        if let Some(unfenced) = &mut self.unfenced
            && unfenced.by.is_none()
            && !guard!(
                "client-fence-behind-open-operation",
                unfenced.given_up >= self.first_unacked
            )
        {
            unfenced.by = Some(seq);
        }
        self.ended.push_back(false);
        self.outstanding += 1;
        seq
    }

    /// Records that the operation `seq` was answered or given up.
    #[inline]
    pub(crate) fn end(&mut self, seq: u64) {
        let flag = seq
            .checked_sub(self.first_unacked)
            .and_then(|offset| usize::try_from(offset).ok())
            .and_then(|offset| self.ended.get_mut(offset));
        let Some(flag) = flag else {
            verify!(false, "seq {seq} ended without being outstanding");
            return;
        };
        verify!(!*flag, "seq {seq} ended twice");
        *flag = true;
        self.outstanding -= 1;
        while self.ended.front() == Some(&true) {
            self.ended.pop_front();
            self.first_unacked += 1;
        }
    }

    /// Records that the servers have ordered and answered the operation `seq`, first sent at
    /// `sent`.
    fn ordered(&mut self, seq: u64, sent: Instant) {
        self.used = self.used.max(sent);
        self.unfenced = self
            .unfenced
            .filter(|unfenced| unfenced.by.is_none_or(|by| seq < by));
    }

    /// Records that the operation `seq` was given up.
    fn gave_up(&mut self, seq: u64) {
        let given_up = self
            .unfenced
            .map_or(seq, |unfenced| unfenced.given_up.max(seq));
        self.unfenced = Some(Unfenced { given_up, by: None });
    }

    /// Returns whether the servers may still execute delayed copies of operations that the client
    /// has abandoned.
    const fn is_unfenced(&self) -> bool {
        self.unfenced.is_some()
    }

    /// Returns whether this session has already given the sequence number `seq` to an operation.
    pub(crate) fn has_taken(&self, seq: u64) -> bool {
        seq >= 1 && seq < self.first_unacked + self.ended.len() as u64
    }

    /// Returns the header extension that names this session in the packets of the operation `seq`.
    const fn extension(&self, seq: u64) -> wire::Session {
        wire::Session {
            client: self.client,
            seq,
            first_unacked: self.first_unacked,
        }
    }

    fn is_outstanding(&self, seq: u64) -> bool {
        seq.checked_sub(self.first_unacked)
            .is_some_and(|offset| self.ended.get(offset as usize) == Some(&false))
    }

    fn check(&self, window: u64) -> Result<(), String> {
        let client = self.client;
        invariant!(
            self.ended.len() as u64 <= window,
            "session {client} exceeds its window of {window} seqs"
        );
        invariant!(
            self.ended.front() != Some(&true),
            "first-unacknowledged of session {client} has not advanced"
        );
        let unended = self.ended.iter().filter(|ended| !**ended).count();
        invariant!(
            unended == self.outstanding,
            "session {client} counts {} of {unended} seqs",
            self.outstanding
        );
        Ok(())
    }
}

/// The current session of a client, and earlier ones that still have outstanding operations.
#[derive(Debug)]
pub(crate) struct SessionTable {
    /// The open session and earlier ones with outstanding operations, oldest first. There is nearly
    /// always only one.
    all: Vec<Session>,
    current: Current,
}

impl SessionTable {
    pub(crate) const fn new() -> Self {
        Self {
            all: Vec::new(),
            current: Current::Closed,
        }
    }

    /// Returns the state of the session for new operations.
    pub(crate) const fn current(&self) -> Current {
        self.current
    }

    /// Returns the id of the open session.
    pub(crate) const fn id(&self) -> Option<u64> {
        match self.current {
            Current::Open(client) => Some(client),
            Current::Closed | Current::Opening(_) => None,
        }
    }

    /// Returns the id of the request for a session, while that request is in flight.
    pub(crate) const fn opening(&self) -> Option<RequestId> {
        match self.current {
            Current::Opening(id) => Some(id),
            Current::Closed | Current::Open(_) => None,
        }
    }

    /// Returns the session `client`, if it is open or has outstanding operations.
    #[inline]
    pub(crate) fn get(&self, client: u64) -> Option<&Session> {
        self.all.iter().rfind(|session| session.client == client)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, client: u64) -> Option<&mut Session> {
        self.all
            .iter_mut()
            .rfind(|session| session.client == client)
    }

    /// Returns the latest time at which the servers are known to have seen activity in the current
    /// session. `None` if no session is open.
    pub(crate) fn used(&self) -> Option<Instant> {
        Some(self.get(self.id()?)?.used)
    }

    /// Records that the request `id` asks the servers for a session.
    pub(crate) const fn requested(&mut self, id: RequestId) {
        self.current = Current::Opening(id);
    }

    /// Records that the request `id` to open a session has ended, with or without success.
    pub(crate) fn request_ended(&mut self, id: RequestId) {
        if self.current == Current::Opening(id) {
            self.current = Current::Closed;
        }
    }

    /// Adds a session with the id `client`, and uses it for new operations. `asked` is the time at
    /// which the client requested the session. Returns `false`, and changes nothing, if the id is 0
    /// or belongs to a session that the client still tracks.
    pub(crate) fn open(&mut self, client: u64, asked: Instant) -> bool {
        let is_new = client != 0 && self.get(client).is_none();
        if is_new {
            self.all.push(Session::new(client, asked));
            self.current = Current::Open(client);
        }
        is_new
    }

    /// Stops using the session `client` for new operations. Its state stays until its operations
    /// have ended. Returns `false` if it was not the open session.
    pub(crate) fn leave(&mut self, client: u64) -> bool {
        let is_open = self.current == Current::Open(client);
        if is_open {
            self.current = Current::Closed;
            self.forget_if_unused(client);
        }
        is_open
    }

    /// Allocates the next sequence number of the open session. Returns it with the session's id, as
    /// the `Role` that identifies the new operation in replies. `None` if no session is open.
    pub(crate) fn take_seq(&mut self) -> Option<Role> {
        let client = self.id()?;
        Some(Role::Session {
            client,
            seq: self.get_mut(client)?.take_seq(),
        })
    }

    /// Records that the servers have put a request into their log and answered it. `client` is the
    /// id of the request's session, and `sent` is the time of the request's first transmission.
    /// `seq` is the request's sequence number, or 0 for a session update such as a keep-alive.
    pub(crate) fn ordered(&mut self, client: u64, seq: u64, sent: Instant) {
        if let Some(session) = self.get_mut(client) {
            session.ordered(seq, sent);
        }
    }

    /// Records that the operation `seq` of the session `client` was given up.
    pub(crate) fn gave_up(&mut self, client: u64, seq: u64) {
        if let Some(session) = self.get_mut(client) {
            session.gave_up(seq);
        }
    }

    /// Forgets the session with the id `client`, if it is no longer the current session and has no
    /// outstanding operations.
    #[inline]
    pub(crate) fn forget_if_unused(&mut self, client: u64) {
        if self.current != Current::Open(client) {
            self.all
                .retain(|session| session.client != client || session.outstanding > 0);
        }
    }

    /// Returns the header extension that names the session in a request's packets. `role` is the
    /// request's purpose, such as opening a session or carrying an operation. `None` if the request
    /// has no session, or its session is no longer known.
    pub(crate) fn extension(&self, role: Role, config: &ClientConfig) -> Option<wire::Session> {
        match role {
            Role::Open { nonce } => {
                let expiry = config.session_expiry.unwrap_or_default();
                let terms = wire::SessionTerms {
                    expiry,
                    is_anonymous: config.acts_for == ActsFor::Anyone,
                };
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

    /// Returns whether a read may bypass the replicated log. `role` names the read's session;
    /// without a session the result is `false`.
    ///
    /// A read also needs a log entry in two other cases. First, its session has had no entry for
    /// half of `session_idle`, the time after which the client considers it idle. Second, the
    /// client has given up on an operation, and only a new entry makes the servers ignore late
    /// copies of that operation.
    pub(crate) fn may_skip_log(&self, now: Instant, role: Role, session_idle: Duration) -> bool {
        let Role::Session { client, .. } = role else {
            return false;
        };
        self.get(client).is_some_and(|session| {
            now.since(session.used) <= session_idle / 2
                && !guard!("client-direct-read-unfenced", session.is_unfenced())
        })
    }

    /// Checks that the sessions agree with `roles`, which describes every operation in flight. Each
    /// outstanding sequence number must belong to exactly one operation, and at most one request
    /// may be opening a session. Each session is also checked against `window`, the size of its
    /// sequence number window.
    pub(crate) fn check(
        &self,
        roles: impl Iterator<Item = Role>,
        window: u64,
    ) -> Result<(), String> {
        let mut requests = 0;
        let mut operations = 0;
        for role in roles {
            requests += usize::from(matches!(role, Role::Open { .. }));
            if let Role::Session { client, seq } = role {
                let is_known = self
                    .get(client)
                    .is_some_and(|session| session.is_outstanding(seq));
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
            self.id().is_none_or(|client| self.get(client).is_some()),
            "{:?} has no state",
            self.current
        );
        for session @ &Session { client, .. } in &self.all {
            session.check(window)?;
            invariant!(
                session.outstanding > 0 || self.id() == Some(client),
                "the unused session {client} is kept"
            );
        }
        let outstanding: usize = self.all.iter().map(|session| session.outstanding).sum();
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
            (session.take_seq(), session.take_seq(), session.take_seq()),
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
            session.take_seq();
        }
        session.end(2);
        assert_eq!(session.extension(3).first_unacked, 1);
        session.end(1);
        assert_eq!(session.extension(3).first_unacked, 3);
        session.end(3);
        assert_eq!(session.outstanding, 0);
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
        assert!(
            session.has_taken(5)
                && session.has_taken(1)
                && !session.has_taken(6)
                && !session.has_taken(0)
        );
    }

    #[test]
    fn a_session_was_used_when_an_answered_operation_was_sent() {
        let mut session = Session::new(9, Instant::from_nanos(5));
        session.ordered(2, Instant::from_nanos(9));
        session.ordered(1, Instant::from_nanos(7));
        assert_eq!(session.used, Instant::from_nanos(9));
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

    #[test]
    fn an_earlier_session_is_kept_until_its_last_operation_ends() {
        let mut sessions = SessionTable::new();
        assert!(!sessions.open(0, Instant::ZERO) && sessions.open(7, Instant::ZERO));
        let role = sessions.take_seq().unwrap();
        assert!(!sessions.leave(8) && sessions.leave(7));
        assert_eq!(
            (sessions.take_seq(), sessions.check([role].into_iter(), 4)),
            (None, Ok(()))
        );
        assert!(
            sessions.check([].into_iter(), 4).is_err(),
            "a seq without an operation"
        );
        assert!(!sessions.open(7, Instant::ZERO) && sessions.open(8, Instant::ZERO));
        sessions.get_mut(7).unwrap().end(1);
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
        let role = sessions.take_seq().unwrap();
        assert_eq!(
            [5, 6].map(|now| sessions.may_skip_log(Instant::from_nanos(now), role, idle)),
            [true, false]
        );
        sessions.gave_up(7, 1);
        assert!(!sessions.may_skip_log(Instant::ZERO, role, idle));
    }
}
