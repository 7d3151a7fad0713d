//! The untyped core of the harness, which stands in for the leader and the clients.
//!
//! It only writes log entries and reads packets, so everything that a service observes comes from
//! the real [`Applier`].

use std::collections::BTreeMap;
use std::fmt;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{
    Applier, ApplierConfig, ApplyPanic, Committed, Overlap, Part, SchedulerAction, Step, Work,
    WorkQueue,
};
use hovercraft_core::client::{CallError, CallErrorKind, Executed, SubmitError};
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::log::settings::MESSAGE_LEN_MAX;
use hovercraft_core::log::tick_entry::{SessionUpdate, TickEntry};
use hovercraft_core::service::audit::{self, Mistake};
use hovercraft_core::service::{Descriptor, Machine};
use hovercraft_core::{
    Class, ClientId, ClusterId, Instant, NodeId, SessionEnd, Settings, SnapshotView, UnixTime,
};
use hovercraft_runtime::client::Waiter;
use r2p2::Address;
use r2p2::wire::{self, Header, MessageType, Packet, ReplyStatus, SessionTerms};

use super::caller::Caller;

const NODE: NodeId = NodeId(1);

/// 2030-01-01T00:00:00Z.
const WALL_CLOCK_START: UnixTime = UnixTime::from_nanos(1_893_456_000_000_000_000);

/// Timelines get synthetic dates this far apart. Tokens count up from their timeline's date in
/// microseconds, and the test's wall clock won't do because it may stop or go back.
const TIMELINE_INTERVAL: Duration = Duration::from_secs(3600);

/// Limits a chain of timers that each set an overdue timer. Each step takes a nanosecond, so an
/// endless chain would hang the test.
const OVERDUE_ROUNDS_MAX: u32 = 100_000;

/// A client's session in a [`Harness`](super::Harness).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Session {
    /// Distinguishes this session from a later one with the same id after a restore.
    cluster: ClusterId,
    id: ClientId,
    caller: Caller,
}

impl Session {
    /// Returns the id that the service sees for this client.
    pub const fn id(self) -> ClientId {
        self.id
    }
}

/// The saved state of a [`Harness`](super::Harness), to [restore](super::Harness::restore) later.
#[derive(Clone)]
pub struct Backup {
    snapshot: Vec<u8>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup")
            .field("len", &self.snapshot.len())
            .finish_non_exhaustive()
    }
}

struct Received {
    header: Header,
    body: Bytes,
}

pub(super) struct Replica {
    new_service: Box<dyn Fn() -> Box<dyn Machine>>,
    applier: Applier,
    timelines_started: u32,
    /// The wall clock at log time 0.
    clock_zero: UnixTime,
    /// The time that the test has advanced to. Log time catches up with the next entry.
    advanced_to: Instant,
    /// Undrained events. `None` marks one that was too large.
    inboxes: BTreeMap<(ClusterId, ClientId), Vec<Option<Bytes>>>,
}

impl Replica {
    pub(super) fn new(new_service: Box<dyn Fn() -> Box<dyn Machine>>) -> Self {
        let service = new_service();
        let mut settings = Settings {
            service: own_version(&*service),
            ..Settings::default()
        };
        // Real clients would keep their sessions alive.
        settings.sessions.session_expiry = Duration::from_nanos(u64::MAX);

        let mut replica = Self {
            new_service,
            applier: new_applier(service),
            timelines_started: 0,
            clock_zero: WALL_CLOCK_START,
            advanced_to: Instant::ZERO,
            inboxes: BTreeMap::new(),
        };
        replica.start_timeline(settings, Instant::ZERO, WALL_CLOCK_START);
        replica
    }

    pub(super) fn service(&self) -> &dyn Machine {
        self.applier.service()
    }

    pub(super) fn now(&self) -> Instant {
        self.log_time().max(self.advanced_to)
    }

    pub(super) fn wall_clock(&self) -> UnixTime {
        self.clock_zero + self.now().since(Instant::ZERO)
    }

    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.applier.timers().next()
    }

    pub(super) fn connect(&mut self, caller: Caller) -> Session {
        let id = ClientId(self.next_index());
        let terms = SessionTerms {
            expiry: Duration::ZERO,
            is_anonymous: caller.is_anonymous(),
        };
        let opening = wire::Session {
            // The client has no id until its session is open.
            client: 0,
            seq: id.0,
            first_unacked: terms.to_word(),
        };
        let request = RequestHead {
            session: Some(opening),
            ..caller.request_head()
        };

        let entry = Entry {
            kind: EntryKind::SessionOpen,
            request,
            ..self.new_entry()
        };
        self.append(entry, Bytes::new());

        Session {
            cluster: self.cluster(),
            id,
            caller,
        }
    }

    pub(super) fn is_open(&self, session: Session) -> bool {
        session.cluster == self.cluster() && self.applier.sessions().owner(session.id.0).is_some()
    }

    pub(super) fn end_session(&mut self, session: Session, reason: SessionEnd) {
        if !self.is_open(session) {
            return;
        }

        let update = SessionUpdate {
            end: Some(reason),
            ..keep_alive(session.id, session.caller.request_head().key)
        };
        let body = encode_update(update);
        self.append(Entry::tick(NODE, body.len(), self.now()), body);
    }

    /// Executes a request after the checks that a client and a leader would make, and returns the
    /// reply's body.
    pub(super) fn call(&mut self, session: Session, body: Bytes) -> Result<Bytes, CallError> {
        if let Some(waiter) = Waiter::current() {
            waiter.record_in_vain();
        }

        let limit = self.applier.settings().request_max;
        if body.len() > limit {
            return Err(SubmitError::TooLarge {
                len: body.len(),
                limit,
            }
            .into());
        }
        if !self.is_open(session) {
            return Err(CallError::new(
                CallErrorKind::SessionExpired,
                Executed::No,
                "the session has ended",
            ));
        }

        let version = self.applier.settings().service_version();
        let read_only = self.service().classifier()(version, &body) == Class::Read;
        let is_over_quota =
            !read_only && self.exceeds_quota() && !self.service().quota_filter()(version, &body);

        // Sequence numbers only need to increase, so the log index will do.
        let seq = self.next_index();
        let request = RequestHead {
            session: Some(wire::Session {
                client: session.id.0,
                seq,
                first_unacked: seq,
            }),
            body_len: body.len() as u32,
            is_refused: is_over_quota,
            is_over_quota,
            ..session.caller.request_head()
        };
        let entry = Entry {
            kind: EntryKind::Request,
            read_only,
            request,
            ..self.new_entry()
        };

        let reply = self
            .append(entry, body)
            .expect("the applier answers each new request of an open session");
        reply.into_result().inspect_err(|error| {
            if error.kind() == CallErrorKind::QueryPanicked {
                // A read on a view has a reply of its own, but the hook has printed its message.
                let message = self.applier.last_reply().panic_message();
                resume_unwind(Box::new(format!("a read panicked: {message}")));
            }
        })
    }

    pub(super) fn take_events(&mut self, session: Session) -> Vec<Option<Bytes>> {
        self.inboxes
            .remove(&(session.cluster, session.id))
            .unwrap_or_default()
    }

    /// Advances the time, and leaves the timers that become due to [`Self::fire_timers`].
    pub(super) fn advance(&mut self, duration: Duration) {
        self.fire_timers();

        let end = self.now() + duration;
        assert!(
            end < Instant::FAR_FUTURE,
            "cannot advance by {duration:?}: log time ends after 584 years"
        );
        self.advanced_to = end;
    }

    /// Fires all due timers, each at its deadline unless another entry has overtaken it.
    pub(super) fn fire_timers(&mut self) {
        let end = self.now();
        let mut overdue_rounds = 0;
        while let Some(due) = self
            .next_timer()
            .filter(|due| *due <= end || self.has_due_alarms())
        {
            // The applier defers a timer that is already due when it's set by one nanosecond.
            if due == self.log_time() + Duration::from_nanos(1) {
                overdue_rounds += 1;
            } else if due > self.log_time() {
                overdue_rounds = 0;
            }
            assert!(
                overdue_rounds <= OVERDUE_ROUNDS_MAX,
                "{OVERDUE_ROUNDS_MAX} timers in a row have each set a timer that was already due; \
                 end the chain, or set its timers for a later time"
            );

            self.append_timer_tick(due.max(self.log_time()));
        }

        // A backup must contain the current time.
        if self.log_time() < end {
            self.append_timer_tick(end);
        }
    }

    /// Alarms ring in batches, and those that are left ask for the next nanosecond.
    fn has_due_alarms(&self) -> bool {
        let next = self.log_time() + Duration::from_nanos(1);
        let mut due = self
            .applier
            .timers()
            .iter()
            .take_while(|(at, _)| *at <= next);
        due.any(|(_, id)| hovercraft_core::service::is_alarm_timer(id))
    }

    fn append_timer_tick(&mut self, time: Instant) {
        let tick = TickEntry {
            timers_max: TickEntry::TIMERS_MAX,
            ..TickEntry::default()
        };
        let body = tick.emit();
        self.append(Entry::tick(NODE, body.len(), time), body);
    }

    pub(super) fn set_wall_clock(&mut self, time: UnixTime) {
        // A tick entry encodes the wall clock at log time 0 as a positive 63-bit number.
        let clock_zero_nanos = time.as_nanos().saturating_sub(self.now().as_nanos());
        assert!(
            (1..1 << 63).contains(&clock_zero_nanos),
            "cannot set the wall clock to {time}: the test would have started outside of the \
             years 1970 to 2262"
        );
        self.clock_zero = UnixTime::from_nanos(clock_zero_nanos);

        let body = TickEntry {
            clock: Some(self.clock_zero),
            may_go_back: true,
            ..TickEntry::default()
        }
        .emit();
        self.append(Entry::tick(NODE, body.len(), self.now()), body);
    }

    pub(super) fn change_settings(&mut self, change: impl FnOnce(&mut Settings)) {
        let mut settings = self.applier.settings().clone();
        change(&mut settings);

        for (key, len) in [
            ("request_max", settings.request_max),
            ("reply_max", settings.reply_max),
        ] {
            assert!(
                (1..=MESSAGE_LEN_MAX).contains(&len),
                "`limits.{key}` must be from 1 to {MESSAGE_LEN_MAX} bytes, not {len}"
            );
        }
        self.append_settings(&settings, self.now());
    }

    pub(super) fn backup(&self) -> Backup {
        let mut snapshot = Vec::new();
        if let Err(error) = Box::new(self.applier.freeze()).write(&mut snapshot) {
            panic!("cannot write a snapshot: {error}");
        }
        Backup { snapshot }
    }

    pub(super) fn restart(&mut self) {
        self.load_snapshot(&self.backup().snapshot);
    }

    pub(super) fn restore(&mut self, backup: &Backup) {
        let wall_clock = self.wall_clock();
        self.load_snapshot(&backup.snapshot);
        self.advanced_to = Instant::ZERO;

        let backed_up_on = self.applier.apply_report().clock.at(self.now());
        let began = self.now() + wall_clock.since(backed_up_on);
        self.start_timeline(self.applier.settings().clone(), began, wall_clock);
        self.switch_version();
    }

    /// Restarts with another build, and switches to its version.
    pub(super) fn upgrade(&mut self, new_service: Box<dyn Fn() -> Box<dyn Machine>>) {
        self.new_service = new_service;
        self.restart();
        self.switch_version();
    }

    /// Activates the build's version if an older one is active, as a leader would.
    fn switch_version(&mut self) {
        let own = own_version(self.service());
        if self.applier.settings().service_version() < own.version() {
            self.change_settings(|settings| settings.service = own);
        }
    }

    fn load_snapshot(&mut self, mut snapshot: &[u8]) {
        self.applier = new_applier((self.new_service)());
        if let Err(error) = self.applier.restore(&mut snapshot) {
            panic!("a node could not start from this snapshot: {error}");
        }
    }

    /// Appends the first entries of a new cluster: its settings and its wall clock.
    fn start_timeline(&mut self, mut settings: Settings, began: Instant, wall_clock: UnixTime) {
        let date = WALL_CLOCK_START + TIMELINE_INTERVAL * self.timelines_started;
        self.timelines_started += 1;
        settings.cluster = ClusterId::from_origin(1).complete_with(self.timelines_started.into());
        settings.timeline = settings.timeline.next(self.next_index(), began, date);

        self.append_settings(&settings, began);
        self.set_wall_clock(wall_clock);
    }

    fn append_settings(&mut self, settings: &Settings, time: Instant) {
        let body = settings.emit();
        let entry = Entry {
            replier: NODE,
            ..Entry::settings(body.len(), time)
        };
        self.append(entry, body);
    }

    /// Executes an entry, delivers its events, and returns its reply.
    fn append(&mut self, entry: Entry, body: Bytes) -> Option<Received> {
        let packets = self.execute(entry, body);
        let (events, mut replies): (Vec<_>, Vec<_>) = packets
            .into_iter()
            .partition(|packet| packet.header.kind == MessageType::Event);
        self.deliver_events(events);
        replies.pop()
    }

    /// Puts events in their inboxes, and acknowledges them as a client would.
    fn deliver_events(&mut self, events: Vec<Received>) {
        let cluster = self.cluster();
        let mut last_seq_by_client = BTreeMap::new();
        for Received { header, body } in events {
            let session = header
                .extensions
                .session
                .expect("an event names its session");
            let client = ClientId(session.client);
            let event = match header.extensions.status {
                None => Some(body),
                // An event with a status was too large to send.
                Some(_) => None,
            };
            self.inboxes
                .entry((cluster, client))
                .or_default()
                .push(event);
            last_seq_by_client.insert(client, session.seq);
        }

        for (client, acknowledged) in last_seq_by_client {
            let Some(owner) = self.applier.sessions().owner(client.0) else {
                continue;
            };
            let update = SessionUpdate {
                acknowledged,
                ..keep_alive(client, owner.key())
            };
            let body = encode_update(update);
            self.execute(Entry::tick(NODE, body.len(), self.log_time()), body);
        }

        let (undelivered, _) = self.applier.messages();
        assert!(
            undelivered == 0,
            "the harness cannot deliver more than 8 MiB of events to one client at once"
        );
    }

    /// Applies the next entry, and returns the packets sent to clients. Panics if the service does,
    /// or if it breaks a rule that the audit checks.
    fn execute(&mut self, entry: Entry, body: Bytes) -> Vec<Received> {
        let index = self.next_index();
        let request = (entry.kind == EntryKind::Request).then(|| body.clone());
        let committed = Committed {
            index,
            entry,
            body,
            received: entry.time,
            replayed: false,
            part: Part::WHOLE,
        };

        let mut packets = Vec::new();
        let mut send = |_, packet| packets.push(Received::parse(&packet));
        let (result, mistake) = audit::audited(|| self.run(Work::Apply(committed), &mut send));

        match result {
            Ok(()) => {}
            Err(panic) if panic.is_local() => panic!("{}", panic.message),
            // The panic hook has already printed the message and its location in the service.
            Err(panic) => resume_unwind(Box::new(String::from(panic.message))),
        }
        match mistake {
            None => packets,
            Some(Mistake::Table(reason)) => panic!("{reason}"),
            Some(Mistake::NotUndone) => {
                let methods = self.service().methods();
                let method = request.and_then(|request| methods.method_of(&request));
                let name = method.map(|method| methods.names()[method].as_str());
                let what = audit::describe_not_undone(name);
                panic!("{what}. {}", audit::NOT_UNDONE_ADVICE)
            }
        }
    }

    /// Handles `work`, and stands in for the worker if it's a read on a view.
    fn run(&mut self, work: Work, send: &mut dyn FnMut(Address, Bytes)) -> Result<(), ApplyPanic> {
        let applier = &mut self.applier;
        let mut queue: WorkQueue = WorkQueue::new(Overlap::None);
        queue.push(work);
        loop {
            match queue.poll(applier, send)? {
                Step::Execute => _ = queue.execute(applier, send, &mut |_, _, _| true)?,
                Step::Scheduler(SchedulerAction::Read(mut read)) => {
                    read.run();
                    applier.finish_slow_read(*read, send);
                }
                Step::Idle => return Ok(()),
                step => unreachable!("an entry without overlap leads to {step:?}"),
            }
        }
    }

    fn exceeds_quota(&mut self) -> bool {
        self.applier.apply_report().table_usage > self.applier.settings().table_quota().bytes()
    }

    fn cluster(&self) -> ClusterId {
        self.applier.settings().cluster
    }

    fn next_index(&self) -> u64 {
        self.applier.applied() + 1
    }

    fn log_time(&self) -> Instant {
        self.applier.sessions().time()
    }

    fn new_entry(&self) -> Entry {
        Entry {
            replier: NODE,
            time: self.now(),
            ..Entry::term_start()
        }
    }
}

impl Received {
    fn parse(packet: &Bytes) -> Self {
        let header = Packet::new_checked(&packet[..])
            .and_then(|packet| Header::parse(&packet))
            .expect("the applier writes valid packets");
        Self {
            body: packet.slice(header.header_len()..),
            header,
        }
    }

    /// Converts a reply to the result that a client would see.
    fn into_result(self) -> Result<Bytes, CallError> {
        let error = match self.header.extensions.status {
            None => return Ok(self.body),
            Some(ReplyStatus::Refused) => {
                CallError::from_refusal(String::from_utf8_lossy(&self.body).into_owned())
            }
            Some(ReplyStatus::ServiceError) => CallError::from_failure(&self.body),
            Some(status) => {
                unreachable!("a new request of an open session cannot end with {status:?}")
            }
        };
        Err(error)
    }
}

fn own_version(service: &dyn Machine) -> Arc<Descriptor> {
    let versions = service
        .versions("test")
        .and_then(hovercraft_core::service::Versions::into_flawless)
        .unwrap_or_else(|reason| panic!("no node can run the service: {reason}"));
    Arc::clone(versions.own())
}

fn new_applier(service: Box<dyn Machine>) -> Applier {
    // Make every reply and event fit in one packet, so that nothing needs reassembly.
    let config = ApplierConfig {
        packet_max: 2 * MESSAGE_LEN_MAX,
        // Without a worker, the service's `read_view` would go untested.
        workers: 1,
        ..ApplierConfig::new(NODE)
    };
    Applier::new(service, config)
}

fn encode_update(update: SessionUpdate) -> Bytes {
    let tick = TickEntry {
        updates: vec![update],
        ..TickEntry::default()
    };
    tick.emit()
}

fn keep_alive(client: ClientId, key: u64) -> SessionUpdate {
    SessionUpdate {
        client: client.0,
        key,
        key_epoch: 0,
        acknowledged: 0,
        end: None,
        address: RequestHead::NONE.client,
        rid: 0,
        number: 0,
    }
}
