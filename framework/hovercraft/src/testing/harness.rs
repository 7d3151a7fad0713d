//! The typed interface of a test: [`Harness`].

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::client::CallError;
use hovercraft_core::service::{Bytewise, Interface, IntoStateMachine, Typed, Valuewise};
use hovercraft_core::{Instant, Service, SessionEnd, StateMachine, UnixTime};
use hovercraft_runtime::client::{decode_reply, encode_idempotent};

use super::caller::Caller;
use super::replica::{Backup, Replica, Session};

/// A type that a [`Harness`] can run. Every [`Service`] and every [`StateMachine`] is one.
pub trait Testable<Kind>: IntoStateMachine<Kind> + 'static {
    /// The requests, replies and events of a test: a service's own, or bytes for a state machine.
    type Interface: Interface;

    #[doc(hidden)]
    fn state_of(machine: &Self::Machine) -> &Self;
}

impl<S: Service> Testable<Valuewise> for S {
    type Interface = Self;

    fn state_of(machine: &Typed<Self>) -> &Self {
        &machine.0
    }
}

impl<M: StateMachine> Testable<Bytewise> for M {
    type Interface = Bytes;

    fn state_of(machine: &Self) -> &Self {
        machine
    }
}

/// One copy of a service with its clients, for unit tests. The [module](super) has an example.
///
/// The harness behaves like a new cluster with the default limits. Requests and replies are
/// encoded, and timers, transactions, tokens, seeds and ids work as on a node. Every run of a test
/// gets the same values. Tables are in memory, and a [`Parallel`](crate::service::Parallel) service
/// runs on the thread of the test.
///
/// Time passes only in [`advance`](Self::advance). A new cluster may have had a predecessor, so a
/// service that [waits for earlier leases](crate::service::Timeline::earlier_leases_end) does so
/// here too.
///
/// The compiler infers `Kind`. To name the harness of a [`StateMachine`], write
/// `Harness<M, Bytewise>`.
///
/// # Panics
/// Every method that runs the service propagates its panics, so the test fails with the original
/// message and location. That includes a panic in `query`, which a node would turn into an error.
///
/// Like the simulator, the harness also panics if a failed
/// [transaction](crate::Context::transaction) has changed a field that is not rolled back, or if a
/// key of a table sorts differently from its `Ord`.
pub struct Harness<S, Kind = Valuewise> {
    replica: Replica,
    /// The default session, which is opened on first use.
    session: Option<Session>,
    service: PhantomData<fn() -> (S, Kind)>,
}

impl<S: Testable<Kind>, Kind> Harness<S, Kind> {
    /// Starts a cluster. `new` returns the initial state, and is called again for each restart.
    ///
    /// # Panics
    /// If a node would refuse to run the service, for example because a type cannot be encoded.
    pub fn new(new: impl Fn() -> S + 'static) -> Self {
        let replica = Replica::new(Box::new(move || new().into_state_machine().into()));
        Self {
            replica,
            session: None,
            service: PhantomData,
        }
    }

    /// Returns the state of the service, for assertions.
    pub fn state(&self) -> &S {
        S::state_of(self.replica.service().downcast())
    }

    /// Executes a request in the [default session](Self::session). The service's `classify` decides
    /// whether it goes to `apply` or to `query`.
    ///
    /// # Errors
    /// As for a real client, if the request is refused, or if it or its reply is too large. An
    /// error that the service returns in its `Reply` type is a successful call.
    pub fn call(
        &mut self,
        request: &<S::Interface as Interface>::Request,
    ) -> Result<<S::Interface as Interface>::Reply, CallError> {
        let session = self.session();
        self.call_from(session, request)
    }

    /// Executes a request of the client with this session.
    ///
    /// # Errors
    /// As for [`call`](Self::call), or
    /// [`SessionExpired`](crate::client::CallErrorKind::SessionExpired) if the session has ended.
    pub fn call_from(
        &mut self,
        session: Session,
        request: &<S::Interface as Interface>::Request,
    ) -> Result<<S::Interface as Interface>::Reply, CallError> {
        let reply = self
            .replica
            .call(session, S::Interface::encode_request(request))?;
        decode_reply::<S::Interface>(reply)
    }

    /// Returns the session that [`call`](Self::call) uses. Like a [`Client`](crate::Client), the
    /// harness opens it on first use, and opens another after it has ended.
    pub fn session(&mut self) -> Session {
        let session = match self.session {
            Some(session) if self.replica.is_open(session) => session,
            _ => self.connect(),
        };
        self.session = Some(session);
        session
    }

    /// Opens the session of another client, with the default [`Caller`]. It stays open while time
    /// passes.
    pub fn connect(&mut self) -> Session {
        self.connect_as(Caller::default())
    }

    /// Opens the session of a client with another key or other permissions, or an anonymous one.
    pub fn connect_as(&mut self, caller: Caller) -> Session {
        self.replica.connect(caller)
    }

    /// Ends a session with [`SessionEnd::Closed`], as its client would. Does nothing if it has
    /// ended.
    pub fn close(&mut self, session: Session) {
        self.replica.end_session(session, SessionEnd::Closed);
    }

    /// Ends a session with [`SessionEnd::Expired`], as if its client had crashed or were cut off.
    /// No time passes. Does nothing if it has ended.
    pub fn expire(&mut self, session: Session) {
        self.replica.end_session(session, SessionEnd::Expired);
    }

    /// Takes the events that a client has received since the last call of this method, oldest
    /// first.
    ///
    /// # Panics
    /// If a real client would miss one of them, because it exceeds the reply limit or cannot be
    /// decoded.
    #[track_caller]
    pub fn events(&mut self, session: Session) -> Vec<<S::Interface as Interface>::Event> {
        let mut events = Vec::new();
        for event in self.replica.take_events(session) {
            let Some(event) = event else {
                panic!(
                    "{} has missed an event that exceeds `limits.reply_max`",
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

    /// Lets time pass. Each timer that becomes due fires at exactly its time, including those that
    /// other timers set. The wall clock advances too.
    ///
    /// A timer that is already due when it is set fires a nanosecond later, here or before the next
    /// call.
    ///
    /// # Panics
    /// If 100,000 timers in a row each set such a timer, because that chain probably never ends.
    pub fn advance(&mut self, duration: Duration) {
        self.replica.advance(duration);
    }

    /// Returns the time that the service sees as [`now`](crate::QueryContext::now). It starts at
    /// zero.
    pub fn now(&self) -> Instant {
        self.replica.now()
    }

    /// Returns when the next timer is due, or `None` if none is pending.
    pub fn next_timer(&self) -> Option<Instant> {
        self.replica.next_timer()
    }

    /// Returns the time that the service sees as [`wall_clock`](crate::QueryContext::wall_clock).
    /// It starts at 2030-01-01T00:00:00Z.
    pub fn wall_clock(&self) -> UnixTime {
        self.replica.wall_clock()
    }

    /// Sets the wall clock forward or back. As on a node, that does not affect timers.
    ///
    /// # Panics
    /// If `time`, minus the time that has passed in the test, is not between 1970 and 2262.
    pub fn set_wall_clock(&mut self, time: UnixTime) {
        self.replica.set_wall_clock(time);
    }

    /// Writes a snapshot, and loads it into a new copy of the service, as a restarted node does.
    ///
    /// Tables, timers, sessions and idempotency keys survive. State that the service does not
    /// serialize is lost, such as a field with `#[serde(skip)]`.
    ///
    /// # Panics
    /// If the snapshot cannot be written or loaded, or if the service's `state_hash` changes.
    pub fn restart(&mut self) {
        self.replica.restart();
    }

    /// Returns a backup of the current state.
    ///
    /// # Panics
    /// If the snapshot cannot be written.
    pub fn backup(&self) -> Backup {
        self.replica.backup()
    }

    /// Replaces the cluster with one that is restored from `backup`, as `cluster restore` does.
    ///
    /// All later writes are lost, and a new [`Timeline`](crate::service::Timeline) starts. Every
    /// session ends, and those in the backup end with [`SessionEnd::Evicted`]. [`now`](Self::now)
    /// continues from the backup, but the wall clock does not go back. Tokens keep increasing.
    ///
    /// # Panics
    /// As for [`restart`](Self::restart).
    pub fn restore(&mut self, backup: &Backup) {
        self.replica.restore(backup);
    }

    /// Sets `limits.request_max`, in bytes. The default is 64 KiB.
    ///
    /// # Panics
    /// If `bytes` is 0 or exceeds 16 MiB.
    pub fn set_request_max(&mut self, bytes: usize) {
        self.replica
            .change_settings(|settings| settings.request_max = bytes);
    }

    /// Sets `limits.reply_max`, in bytes. The default is 64 KiB.
    ///
    /// # Panics
    /// If `bytes` is 0 or exceeds 16 MiB.
    pub fn set_reply_max(&mut self, bytes: usize) {
        self.replica
            .change_settings(|settings| settings.reply_max = bytes);
    }

    /// Sets the quota of the tables, in bytes. While they exceed it, only the writes that the
    /// service [allows](Service::allow_over_quota) are executed. The default is 8 GiB.
    pub fn set_quota(&mut self, bytes: u64) {
        self.replica
            .change_settings(|settings| settings.quota.explicit = Some(bytes));
    }

    /// Sets `timing.lease_wait_s`, in seconds. The default is 0.
    pub fn set_lease_wait_s(&mut self, seconds: u64) {
        self.replica.change_settings(|settings| {
            settings.timeline = settings.timeline.with_lease_wait_s(seconds)
        });
    }

    /// Changes the `seed` setting, so that later calls get different
    /// [seeds](crate::QueryContext::seed).
    pub fn set_seed(&mut self, seed: u64) {
        self.replica
            .change_settings(|settings| settings.seed = seed);
    }
}

impl<S: Service> Harness<S> {
    /// Like [`call`](Self::call), but executes a write only once for each `key`. See
    /// [`Client::call_idempotent`](crate::Client::call_idempotent).
    ///
    /// # Errors
    /// As for [`call`](Self::call), or if the key is invalid or was used for a different request.
    pub fn call_idempotent(
        &mut self,
        key: &str,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let session = self.session();
        self.call_idempotent_from(session, key, request)
    }

    /// Like [`call_idempotent`](Self::call_idempotent), for the client with this session.
    ///
    /// # Errors
    /// As for [`call_idempotent`](Self::call_idempotent), or if the session has ended.
    pub fn call_idempotent_from(
        &mut self,
        session: Session,
        key: &str,
        request: &S::Request,
    ) -> Result<S::Reply, CallError> {
        let reply = self
            .replica
            .call(session, encode_idempotent::<S>(key, request)?)?;
        decode_reply::<S>(reply)
    }
}

impl<S, Kind> fmt::Debug for Harness<S, Kind> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Harness")
            .field("now", &self.replica.now())
            .finish_non_exhaustive()
    }
}
