use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::client::CallError;
use hovercraft_core::service::{Bytewise, Interface, IntoStateMachine, Typed, Valuewise};
use hovercraft_core::{Instant, Service, SessionEnd, StateMachine, UnixTime};
use hovercraft_runtime::client::{decode_reply, encode_idempotent};

use super::caller::Caller;
use super::late_timers::LateTimers;
use super::replica::{Backup, Replica, Session};
use crate::methods::{InSession, Methods};

/// A type that a [`Harness`] can run. Implemented for every [`Service`] and [`StateMachine`].
pub trait Testable<Kind>: IntoStateMachine<Kind> + 'static {
    /// The request, reply and event types: a service's own, or bytes for a state machine.
    type Interface: Interface;

    #[doc(hidden)]
    fn state_of(machine: &Self::Machine) -> &Self;
}

impl<S: Service> Testable<Valuewise> for S {
    type Interface = Self;

    fn state_of(machine: &Typed<Self>) -> &Self {
        &machine.service
    }
}

impl<M: StateMachine> Testable<Bytewise> for M {
    type Interface = Bytes;

    fn state_of(machine: &Self) -> &Self {
        machine
    }
}

/// A single instance of a service and its clients, for unit tests.
///
/// The harness behaves like a new cluster with the default limits. Requests and replies are really
/// encoded, and timers, transactions, tokens, seeds and ids work as they do on a node, but produce
/// the same values on every run. Tables are kept in memory, and a
/// [`Parallel`](crate::service::Parallel) service runs on the test's thread.
///
/// Time only passes in [`advance`](Self::advance). Any new cluster may have had a predecessor, so a
/// service that [waits for earlier leases](crate::service::Timeline::earlier_leases_end) does so
/// here too.
///
/// Timers are late, as they can be on a busy node: calls overtake them until the test
/// [fires them](Self::fire_timers) or looks for their effects.
///
/// `Kind` is normally inferred; for a [`StateMachine`], the full type is `Harness<M, Bytewise>`.
///
/// # Panics
/// Panics in the service propagate, so the test fails with the original message and location. This
/// includes panics in `query`, which a node would turn into an error.
///
/// Like the simulator, the harness also panics if a failed
/// [transaction](crate::Context::transaction) can't restore a field, or if a table key sorts
/// differently from its `Ord`.
pub struct Harness<S, Kind = Valuewise> {
    replica: LateTimers,
    /// The default session, opened on first use.
    session: Option<Session>,
    service: PhantomData<fn() -> (S, Kind)>,
}

impl<S: Testable<Kind>, Kind> Harness<S, Kind> {
    /// Creates a harness. `new` returns the initial state, and is called again on each restart.
    ///
    /// # Panics
    /// Panics if a node would refuse to run the service, for example because a type can't be
    /// encoded.
    pub fn new(new: impl Fn() -> S + 'static) -> Self {
        let replica = Replica::new(Box::new(move || new().into_state_machine().into()));
        Self {
            replica: LateTimers::new(replica),
            session: None,
            service: PhantomData,
        }
    }

    /// Fires the due timers and returns the service's state, for assertions.
    pub fn state(&self) -> &S {
        S::state_of(self.replica.after_timers().service().downcast())
    }

    /// Executes a request in the [default session](Self::session), using `apply` or `query` as the
    /// service's `classify` decides.
    ///
    /// # Errors
    /// Fails as a real client would if the request is refused, or if it or the reply is too large.
    /// An error inside the service's `Reply` type still counts as a successful call.
    pub fn call(
        &mut self,
        request: &<S::Interface as Interface>::Request,
    ) -> Result<<S::Interface as Interface>::Reply, CallError> {
        let session = self.session();
        self.call_from(session, request)
    }

    /// Executes a request in the given session.
    ///
    /// # Errors
    /// The same as for [`call`](Self::call), plus
    /// [`SessionExpired`](crate::client::CallErrorKind::SessionExpired) if the session has ended.
    pub fn call_from(
        &mut self,
        session: Session,
        request: &<S::Interface as Interface>::Request,
    ) -> Result<<S::Interface as Interface>::Reply, CallError> {
        let reply = self
            .replica
            .get_mut()
            .call(session, S::Interface::try_encode_request(request)?)?;
        decode_reply::<S::Interface>(reply)
    }

    /// Returns the session that [`call`](Self::call) uses. As with a [`Client`](crate::Client),
    /// it's opened on first use, and replaced if it ends.
    pub fn session(&mut self) -> Session {
        let session = match self.session {
            Some(session) if self.replica.get_mut().is_open(session) => session,
            _ => self.connect(),
        };
        self.session = Some(session);
        session
    }

    /// Opens a session for another client, with the default [`Caller`]. It never expires by itself.
    pub fn connect(&mut self) -> Session {
        self.connect_as(Caller::default())
    }

    /// Opens a session for a client with the given credentials.
    pub fn connect_as(&mut self, caller: Caller) -> Session {
        self.replica.get_mut().connect(caller)
    }

    /// Ends a session with [`SessionEnd::Closed`], as its client would. Does nothing if it has
    /// already ended.
    pub fn close(&mut self, session: Session) {
        self.replica
            .get_mut()
            .end_session(session, SessionEnd::Closed);
    }

    /// Ends a session with [`SessionEnd::Expired`], as if its client had crashed or been cut off,
    /// without advancing time. Does nothing if it has already ended.
    pub fn expire(&mut self, session: Session) {
        self.replica
            .get_mut()
            .end_session(session, SessionEnd::Expired);
    }

    /// Fires the due timers and drains the events that a session has received, oldest first.
    ///
    /// # Panics
    /// Panics if a real client would have missed one, because it exceeds the reply limit or can't
    /// be decoded.
    #[track_caller]
    pub fn events(&mut self, session: Session) -> Vec<<S::Interface as Interface>::Event> {
        self.fire_timers();
        let mut events = Vec::new();
        for event in self.replica.get_mut().take_events(session) {
            let Some(event) = event else {
                panic!(
                    "{} missed an event that exceeds `limits.reply_max`",
                    session.id()
                );
            };
            match S::Interface::decode_event(event) {
                Ok(event) => events.push(event),
                Err(error) => panic!("{} cannot decode an event: {error}", session.id()),
            }
        }
        events
    }

    /// Advances time, including the wall clock.
    ///
    /// The timers that become due [fire later](Self::fire_timers), so a call that follows runs
    /// while they are overdue. That exposes a service which relies on a timer to enforce a
    /// deadline.
    pub fn advance(&mut self, duration: Duration) {
        self.replica.get_mut().advance(duration);
    }

    /// Fires all timers that are due, including those that they set in turn.
    ///
    /// Use this before a call that should see their effects. It also happens at the start of
    /// [`state`](Self::state), [`events`](Self::events), [`next_timer`](Self::next_timer),
    /// [`backup`](Self::backup) and [`advance`](Self::advance), and when the harness is dropped.
    ///
    /// Each timer sees its own deadline as the time, unless a call or another change has overtaken
    /// it. A timer that is set for the present or the past is due a nanosecond later, so it needs
    /// an `advance` too.
    ///
    /// # Panics
    /// Panics if 100,000 timers in a row each set a timer that is already due, since that chain
    /// probably never ends.
    pub fn fire_timers(&mut self) {
        self.replica.get_mut().fire_timers();
    }

    /// Returns the time that the service sees as [`now`](crate::QueryContext::now). It starts at
    /// zero.
    pub fn now(&self) -> Instant {
        self.replica.peek(Replica::now)
    }

    /// Fires the due timers and returns the next deadline, or `None` if no timer is pending.
    pub fn next_timer(&self) -> Option<Instant> {
        self.replica.after_timers().next_timer()
    }

    /// Returns the time that the service sees as [`wall_clock`](crate::QueryContext::wall_clock).
    /// It starts at 2030-01-01T00:00:00Z.
    pub fn wall_clock(&self) -> UnixTime {
        self.replica.peek(Replica::wall_clock)
    }

    /// Moves the wall clock forward or back. As on a node, this affects [alarms](crate::Alarms),
    /// but not timers. Moving it forward is what a stop of all nodes looks like to the service.
    ///
    /// # Panics
    /// Panics unless `time`, minus the time elapsed in the test, is between 1970 and 2262.
    pub fn set_wall_clock(&mut self, time: UnixTime) {
        self.replica.get_mut().set_wall_clock(time);
    }

    /// Takes a snapshot and loads it into a new instance of the service, as a restarted node would.
    ///
    /// Tables, timers, sessions and idempotency keys survive. Anything that the service doesn't
    /// serialize, such as a `#[serde(skip)]` field, is lost.
    ///
    /// # Panics
    /// Panics if the snapshot can't be written or loaded, or if the service's `state_hash` changes.
    pub fn restart(&mut self) {
        self.replica.get_mut().restart();
    }

    /// Restarts with the next version of the service, which `new` creates, and switches to it.
    ///
    /// As in a cluster, this resets new fields or runs the [migration](Service::migration), and
    /// then calls [`upgraded`](Service::upgraded). Sessions stay open. Use the simulator to test
    /// the time before the switch, in which both builds run.
    ///
    /// This consumes the harness, so lend it to the old version's client, as in
    /// `CounterClient::from(&mut harness)`.
    ///
    /// # Panics
    /// Panics if the new build is incompatible with the old one, or if the switch fails.
    pub fn upgrade<New: Testable<NewKind>, NewKind>(
        mut self,
        new: impl Fn() -> New + 'static,
    ) -> Harness<New, NewKind> {
        self.replica
            .get_mut()
            .upgrade(Box::new(move || new().into_state_machine().into()));
        Harness {
            replica: self.replica,
            session: self.session,
            service: PhantomData,
        }
    }

    /// Fires the due timers and returns a backup of the current state.
    ///
    /// # Panics
    /// Panics if the snapshot can't be written.
    pub fn backup(&self) -> Backup {
        self.replica.after_timers().backup()
    }

    /// Replaces the cluster with one restored from `backup`, like `cluster restore`.
    ///
    /// All later writes are lost, and a new [`Timeline`](crate::service::Timeline) starts. Every
    /// session ends, and those in the backup end with [`SessionEnd::Evicted`]. [`now`](Self::now)
    /// is the backup's time plus the wall-clock time that has passed since, so deadlines that have
    /// passed stay passed. Neither the wall clock nor tokens go back. A backup from before an
    /// [`upgrade`](Self::upgrade) is upgraded again.
    pub fn restore(&mut self, backup: &Backup) {
        self.replica.get_mut().restore(backup);
    }

    /// Sets `limits.request_max`, in bytes. The default is 64 KiB.
    ///
    /// # Panics
    /// Panics if `bytes` is 0 or exceeds 16 MiB.
    pub fn set_request_max(&mut self, bytes: usize) {
        self.replica
            .get_mut()
            .change_settings(|settings| settings.request_max = bytes);
    }

    /// Sets `limits.reply_max`, in bytes. The default is 64 KiB.
    ///
    /// # Panics
    /// Panics if `bytes` is 0 or exceeds 16 MiB.
    pub fn set_reply_max(&mut self, bytes: usize) {
        self.replica
            .get_mut()
            .change_settings(|settings| settings.reply_max = bytes);
    }

    /// Sets the quota for tables, in bytes. The default is 8 GiB.
    ///
    /// While the tables exceed it, only the writes that the service
    /// [allows](Service::allow_over_quota) are executed.
    pub fn set_quota(&mut self, bytes: u64) {
        self.replica
            .get_mut()
            .change_settings(|settings| settings.quota.explicit = Some(bytes));
    }

    /// Sets `timing.lease_wait_s`, in seconds. The default is 0.
    pub fn set_lease_wait_s(&mut self, seconds: u64) {
        self.replica.get_mut().change_settings(|settings| {
            settings.timeline = settings.timeline.with_lease_wait_s(seconds)
        });
    }

    /// Changes the `seed` setting, so that later calls get different
    /// [seeds](crate::QueryContext::seed).
    pub fn set_seed(&mut self, seed: u64) {
        self.replica
            .get_mut()
            .change_settings(|settings| settings.seed = seed);
    }
}

impl<S: Service> Harness<S> {
    /// Like [`call`](Self::call), but executes a write only once per `key`. See
    /// [`Client::call_idempotent`](crate::Client::call_idempotent).
    ///
    /// # Errors
    /// Fails like [`call`](Self::call), and if the key is invalid or was used for a different
    /// request.
    pub fn call_idempotent(
        &mut self,
        key: &str,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let session = self.session();
        self.call_idempotent_from(session, key, request)
    }

    /// Like [`call_idempotent`](Self::call_idempotent), but in the given session.
    ///
    /// # Errors
    /// Fails like [`call_idempotent`](Self::call_idempotent), and if the session has ended.
    pub fn call_idempotent_from(
        &mut self,
        session: Session,
        key: &str,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let request = encode_idempotent::<S>(key, request)?;
        let reply = self.replica.get_mut().call(session, request)?;
        decode_reply::<S>(reply)
    }
}

impl<S: Methods> Harness<S> {
    /// Returns the service's [generated client](crate::methods) for calls in the given session.
    pub fn in_session(&mut self, session: Session) -> S::Client<InSession<'_, S>> {
        InSession::new(self, session).into()
    }
}

impl<S, Kind> fmt::Debug for Harness<S, Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Harness")
            .field("now", &self.replica.peek(Replica::now))
            .finish_non_exhaustive()
    }
}
