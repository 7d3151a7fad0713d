//! Execution of the log: [`Applier`] passes committed entries to the session table and to the
//! service, and answers clients (docs/internals/protocol/normal-case.md#apply-and-reply,
//! docs/internals/protocol/loss.md#retransmission, docs/internals/protocol/divergence.md#panics).
//!
//! This file has the control flow. The state is in five parts:
//!
//! | part | owns | in a snapshot |
//! |---|---|---|
//! | `Replicated` | service, sessions, settings, timers, messages, time of day | yes |
//! | `ReplyWriter` | the packets to clients, gateways and routers | no |
//! | `Health` | panics of the service, and the entry that an operator skips | no |
//! | `Pipeline` | requests that the service has begun before their turn | no |
//! | `Scheduler` | requests that wait for worker threads or run on them | no |
//!
//! The effect of an entry on `Replicated` depends only on the entry and on `Replicated` itself.
//! Which node answers decides only which packets are sent.

mod config;
pub(crate) mod digests;
mod direct_read;
mod effect;
mod failure;
mod fingerprint;
pub(crate) mod frozen;
mod health;
mod local;
mod numbering;
mod pipeline;
mod refusal;
mod replicated;
mod reply_writer;
mod retransmitter;
mod scheduler;
#[cfg(test)]
mod tests;
mod unacknowledged;
mod work;

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::{ReplyStatus, Session};
use r2p2::{Address, Handle};

pub use crate::applier::digests::StateDigest;
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use crate::log::settings::Settings;
use crate::log::tick_entry::TickEntry;
use crate::membership::Membership;
use crate::panics::catch;
use crate::reasons::SKIPPED;
pub use crate::restore::RestoreError;
use crate::service::table::{Meter, scope};
use crate::service::{
    Caller, Descriptor, Machine, QueryContext, Reply, SnapshotView, Timers, time_use,
};
use crate::session::{Admission, Compatibility, Lookup, SessionTable};
use crate::snapshot::SnapshotInfo;
use crate::table::stream::{self, Destination};
use crate::table::{ByteTable, Store};
pub use config::ApplierConfig;
pub use direct_read::{DirectRead, ExecutedReads};
pub use effect::{ApplierCounters, Effect};
pub use failure::{ApplyPanic, Halt};
use failure::{Cause, Panic};
pub use frozen::Frozen;
use frozen::Head;
use health::Health;
pub use local::{LocalAnswer, LocalQuery, LocalReadError, LocalReadId, LocalReply, Unavailable};
use pipeline::Pipeline;
pub use r2p2::wire::MESSAGE_COST;
pub use replicated::ApplyReport;
use replicated::{Replicated, Turn};
use reply_writer::{ReplyWriter, Response};
pub use scheduler::{
    Job, Plan, Route, Step, Ticket, VIEW_AGE_MAX, VIEWS_MAX, WINDOW_MAX, poll_time,
};
use scheduler::{Lender, Next, Retired, Scheduler, Started};
pub use unacknowledged::{MESSAGE_BYTES_MAX, message_bytes_max};
pub use work::{Committed, Operations, Part, SLICE, Work};

/// Callback with which the applier sends a packet to an address. The driver (the code that runs the
/// applier) must [`stamp`](r2p2::wire::stamp) each packet when it leaves.
pub type Transmit<'a> = dyn FnMut(Address, Bytes) + 'a;

/// Callback that gets each executed operation with its effect. It returns whether the applier may
/// continue with the entry's next operation. It must not pass work to the applier.
pub type GoesOn<'a> = dyn FnMut(&mut Applier, &Committed, Effect) -> bool + 'a;

/// Executes committed log entries on a service and its table of client sessions, and answers the
/// clients.
///
/// It takes the node core's [`Work`] in order. It never waits, reads no clock and opens no socket:
/// it passes packets to the `send` function of each call.
///
/// A caller without worker threads needs only [`handle`](Self::handle), or [`apply`](Self::apply)
/// to pause between the operations of one entry. A caller with worker threads repeats three steps:
///
/// - It asks [`route`](Self::route) what to do with its oldest work, and does that.
/// - If it has no work, or the work must wait, it calls [`step`](Self::step). When that returns
///   `None`, only new work or a job can cause progress.
/// - It passes each job that a worker has run to [`complete`](Self::complete).
#[derive(Debug)]
pub struct Applier {
    me: NodeId,
    replicated: Replicated,
    reply_writer: ReplyWriter,
    health: Health,
    pipeline: Pipeline,
    scheduler: Scheduler,
    /// The hash of the replicated state that the last [`Work::Digest`] computed. It is kept here
    /// until the caller takes it.
    digest: Option<StateDigest>,
    /// Results of local reads that the caller has not taken yet. The node core limits their number.
    local_replies: Vec<LocalReply>,
    /// Progress with direct reads that the caller has not taken yet.
    executed_reads: Option<ExecutedReads>,
    counters: ApplierCounters,
    /// Where the tables of a restored snapshot are stored: in memory, on disk, or nowhere.
    tables: Destination,
    /// Whether recent reads of the tables had to wait for the disk; see [`ApplyReport::is_cold`].
    is_cold: bool,
    /// Whether the last computation of the state hash found a [table row](Self::premature_pair)
    /// that would make a rollback unsafe. The cluster still runs the old service version, but the
    /// old executable could not decode that row. The flag keeps this error from being logged
    /// repeatedly.
    has_premature_pair: bool,
    /// Bytes of changes to the service's tables since this node started; see
    /// [`ApplyReport::table_growth`].
    table_growth: u64,
    meter: Meter,
    /// Initial value of the counter of retransmission rounds, in which the leader resends messages
    /// that the service has pushed to a client. With `None`, the value is derived from the time;
    /// see [`ApplierConfig::rounds_after`].
    rounds_after: Option<u64>,
}

/// The data that is common to all operations of one request, which may be a bundle of several.
struct Shared {
    /// Whether this node sends the replies to the request's operations.
    is_replier: bool,
    /// The session of the request. `None` if it has none, or the session is not open.
    session: Option<Handle>,
    context: QueryContext,
}

impl Applier {
    /// Creates an applier before the first log entry. `service` is a
    /// [`StateMachine`](crate::StateMachine) in its initial state.
    ///
    /// # Panics
    /// If `reply_max` exceeds its limit, see [`ApplierConfig::settings`], or if a limit of the
    /// sessions is invalid.
    pub fn new(service: impl Into<Box<dyn Machine>>, config: ApplierConfig) -> Self {
        let mut service = service.into();
        Self {
            me: config.me,
            reply_writer: ReplyWriter::new(&config),
            health: Health::default(),
            pipeline: Pipeline::new(config.me, service.in_flight_max()),
            scheduler: Scheduler::new(
                config.me,
                service.partitions().map_or(0, |_| config.workers),
            ),
            replicated: Replicated::new(service, config.settings, config.format),
            digest: None,
            local_replies: Vec::new(),
            executed_reads: None,
            counters: ApplierCounters::default(),
            tables: Destination::Memory,
            is_cold: false,
            has_premature_pair: false,
            table_growth: 0,
            meter: Meter::default(),
            rounds_after: config.rounds_after,
        }
    }

    /// Returns this applier, set to keep the service's key-value tables on disk, in `store`.
    #[must_use]
    pub fn with_store(self, store: Arc<Store>) -> Self {
        Self {
            tables: Destination::Disk(store),
            ..self
        }
    }

    /// Whether the state of the service contains a table now.
    pub fn has_tables(&self) -> bool {
        catch(|| !scope::collect(|| self.service().view()).1.is_empty()).unwrap_or(false)
    }

    /// Makes the applier discard the contents of tables when it restores a snapshot. A test of
    /// whether a program can load a state then needs little memory.
    #[must_use]
    pub fn without_pairs(self) -> Self {
        Self {
            tables: Destination::Nowhere,
            ..self
        }
    }

    /// The store of the tables, if the node is durable.
    #[inline]
    pub fn store(&self) -> Option<&Arc<Store>> {
        if let Destination::Disk(store) = &self.tables {
            Some(store)
        } else {
            None
        }
    }

    /// Executes one piece of work, and returns its effect. Calls `send(to, packet)` for every
    /// packet to a client, in order. For a log entry with several operations, it returns the effect
    /// of the last one.
    ///
    /// # Errors
    /// The service panicked while it applied an entry. The entry does not count as applied, and no
    /// reply of the service was sent for that operation. The service's state is unspecified, so the
    /// applier ignores all work until a [`Work::Reset`] or a snapshot
    /// (docs/internals/protocol/divergence.md#panics).
    ///
    /// # Panics
    /// - If an entry is not the next one of the log, or comes without its body.
    /// - After a failed [`Applier::restore`].
    /// - If the work needs a snapshot store. The caller handles such work with [`Applier::freeze`]
    ///   and [`Applier::restore`].
    pub fn handle(&mut self, work: Work, send: &mut Transmit<'_>) -> Result<Effect, ApplyPanic> {
        if let Work::Query(read) = &work {
            self.executed_reads.get_or_insert_default().last = read.number;
        }
        if !self.health.is_sound() && !matches!(work, Work::Reset) {
            assert!(
                !self.health.is_broken(),
                "an applier cannot go on after an error"
            );
            if let (Work::LocalRead { id, .. }, Some(index)) = (work, self.halted()) {
                let result = Err(LocalReadError::Unavailable(Unavailable::Halted(index)));
                self.local_replies.push(LocalReply { id, result });
            }
            return Ok(self.count(Effect::Halted));
        }
        Ok(match work {
            Work::Apply(mut committed) => {
                let mut last = Effect::Halted;
                let mut note = |_: &mut Self, _: &Committed, effect| {
                    last = effect;
                    true
                };
                while !self.apply(&mut committed, send, &mut note)? {}
                last
            }
            Work::Query(ref read) => {
                self.reply_writer.set_timing(work.timing());
                self.answer_read(read, send)
            }
            Work::LocalRead { id, query } => self.read_locally(id, &query),
            Work::RetransmitReply { request } => {
                self.reply_writer.set_timing(None);
                self.answer_again(&request, send)
            }
            Work::Pull {
                request,
                index,
                pull,
            } => {
                self.reply_writer
                    .send_pulled((&request, index, pull), &mut self.counters, send);
                Effect::Retransmitted
            }
            Work::Retransmit {
                now,
                client,
                number,
                sack,
            } => {
                self.replicated.retransmit(
                    now,
                    client,
                    (number, &sack),
                    self.rounds_after,
                    &mut |message, to| {
                        let ApplierCounters {
                            message_probes_sent,
                            messages_retransmitted,
                            ..
                        } = &mut self.counters;
                        *if message.number == 0 {
                            message_probes_sent
                        } else {
                            messages_retransmitted
                        } += 1;
                        self.reply_writer.send_message(message, to, send);
                    },
                );
                Effect::Retransmitted
            }
            Work::Probe { now, all } => {
                self.replicated
                    .probe(now, all, &mut self.counters, &mut |message, to| {
                        self.reply_writer.send_message(message, to, send)
                    });
                Effect::Retransmitted
            }
            Work::Digest => {
                let (digest, premature) = self.replicated.digest();
                if let Some(pair) = premature.as_ref().filter(|_| !self.has_premature_pair) {
                    tracing::error!(
                        "version {} of the service, which is in force, cannot decode {pair}. Do \
                         not go back to its program, which would panic there; complete the \
                         upgrade. A service must store new variants only when `Context::version` \
                         is its own",
                        digest.version
                    );
                }
                (self.digest, self.has_premature_pair) = (Some(digest), premature.is_some());
                Effect::Hashed
            }
            Work::Reset => self.reset(),
            Work::Skip(index, parts) => {
                self.health.skip(index, parts);
                Effect::Settings
            }
            Work::ReplyAt(index, address) => {
                self.reply_writer.translate(index, address);
                Effect::Settings
            }
            Work::Forwarders(forwarders) => {
                self.reply_writer.set_forwarders(forwarders);
                Effect::Settings
            }
            Work::Quota(quota) => {
                self.replicated.set_quota(quota);
                Effect::Settings
            }
            Work::Epoch(epoch) => {
                self.reply_writer.raise_epoch(epoch);
                Effect::Membership
            }
            work @ (Work::Snapshot(_) | Work::Install(_)) => {
                panic!("the caller must handle work that needs a snapshot store: {work:?}")
            }
        })
    }

    /// Executes the operations of the next committed log entry. If the entry has several
    /// operations, execution pauses between them when `goes_on` returns `false`. It also pauses
    /// once the service has completed all requests that it had [begun](Self::look_ahead) ahead of
    /// their turn.
    ///
    /// Returns whether the entry is complete. If not, `committed` now describes the remaining
    /// operations, which the caller must apply before any other work. If the applier has halted
    /// after a panic of the service, the entry is ignored.
    ///
    /// # Errors
    /// As for [`handle`](Self::handle).
    ///
    /// # Panics
    /// As for [`handle`](Self::handle).
    pub fn apply(
        &mut self,
        committed: &mut Committed,
        send: &mut Transmit<'_>,
        goes_on: &mut GoesOn<'_>,
    ) -> Result<bool, ApplyPanic> {
        if !self.health.is_sound() {
            assert!(
                !self.health.is_broken(),
                "an applier cannot go on after an error"
            );
            self.count(Effect::Halted);
            return Ok(true);
        }
        let next = self.execute(
            committed,
            self.reply_writer.translation(committed.index),
            None,
            send,
            goes_on,
        )?;
        committed.part.position = next.unwrap_or(committed.part.position);
        Ok(next.is_none())
    }

    /// Sends the replies that were buffered to share a packet, and the feedback to gateways and
    /// routers. The driver calls it after each batch of work, and before it reports the applied
    /// index.
    pub fn flush(&mut self, send: &mut Transmit<'_>) {
        self.reply_writer.flush_replies(send);
        self.reply_writer.flush_feedback(send);
    }

    /// Lets the service [begin](crate::StateMachine::begin) the first requests in `upcoming` ahead
    /// of their turn, so that their execution is pipelined. Does nothing while requests from an
    /// earlier call are still in flight. The caller must then pass exactly the work in `upcoming`
    /// to [`handle`](Self::handle), in order.
    ///
    /// The call is optional, and costs one comparison for a service that begins no request early.
    #[inline]
    pub fn look_ahead<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        if self.pipeline.wants_requests(self.replicated.number()) && self.health.is_sound() {
            self.pipeline.fill(
                &mut upcoming.into_iter(),
                &mut self.replicated,
                &self.health,
            );
        }
    }

    /// Whether the last [`prefetch`](Self::prefetch) found the tables [cold](ApplyReport::is_cold):
    /// recent reads had to wait for the disk. The driver should then pass all waiting work to
    /// `prefetch`.
    pub fn is_cold(&self) -> bool {
        self.is_cold
    }

    /// Returns how long replies may stay buffered after `work` has been executed, while the caller
    /// executes further work. See [`Work::slice`].
    #[inline]
    pub fn slice(&self, work: &Work) -> Duration {
        /// Time for which replies are buffered, to be sent together, while each operation has to
        /// wait for the disk. If replies left one by one, clients would send their next requests
        /// one by one. Each request would then need its own disk sync and datagrams.
        const WHILE_COLD: Duration = Duration::from_millis(2);
        if self.is_cold {
            WHILE_COLD
        } else {
            work.slice()
        }
    }

    /// Lets the service [prefetch the keys](crate::StateMachine::prefetch) of the `upcoming`
    /// requests that this node executes, if recent table reads had to wait for the disk. The call
    /// is optional.
    pub fn prefetch<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        self.is_cold = self.store().is_some_and(|store| store.is_cold());
        if !self.is_cold || !self.health.is_sound() {
            return;
        }
        for work in upcoming {
            match work {
                Work::Apply(committed) if committed.entry.kind == EntryKind::Request => {
                    let is_executed = |of: &Committed| {
                        !of.entry.read_only || of.entry.replier == self.me && !of.replayed
                    };
                    for operation in committed.split().filter(is_executed) {
                        _ = catch(|| self.service().prefetch(&operation.body));
                    }
                }
                Work::Query(DirectRead { body, .. })
                | Work::LocalRead {
                    query: LocalQuery::Request(body),
                    ..
                } => {
                    _ = catch(|| self.service().prefetch(body));
                }
                _ => {}
            }
        }
    }

    /// Executes the operations of the next log entry, and halts if the service panics. After each
    /// operation, `goes_on` decides whether to continue. Returns the position of the entry's next
    /// operation, or `None` if the entry is complete.
    ///
    /// `translated` is the address at which this node reaches the entry's client, if a NAT makes it
    /// differ from the address in the entry. `started` is set if the entry has a single operation,
    /// which the scheduler has already run ahead of its turn.
    fn execute(
        &mut self,
        committed: &Committed,
        translated: Option<Address>,
        started: Option<Started>,
        send: &mut Transmit<'_>,
        goes_on: &mut GoesOn<'_>,
    ) -> Result<Option<u8>, ApplyPanic> {
        let Committed {
            index,
            ref entry,
            ref body,
            replayed,
            part,
            ..
        } = *committed;
        if entry.is_request() {
            assert_eq!(
                body.len(),
                entry.request.body_len as usize,
                "entry {index} comes without its body"
            );
        }
        let is_replier = entry.replier == self.me && !replayed;
        let growth = scope::growth();
        let _metered = self.meter.enter();
        if is_replier {
            self.reply_writer.set_timing(committed.timing());
        }
        self.reply_writer
            .set_detour(translated.map(|seen| (entry.request.client, seen)));
        let time = self.replicated.begin_entry(index, entry.time);
        let turn = Turn {
            index,
            time,
            is_skipped: self.health.skips_callbacks(index),
        };

        let executed = if entry.kind == EntryKind::Request {
            let called = if part.position == 0 {
                self.replicated.call_back(turn, &mut self.counters)
            } else {
                Ok(())
            };
            match called {
                Ok(()) => {
                    let context =
                        self.replicated
                            .context(0, time, self.sessions().caller(&entry.request));
                    let shared = Shared {
                        is_replier,
                        session: self.replicated.enter(index, &entry.request),
                        context,
                    };
                    self.execute_operations(shared, committed, started, send, goes_on)
                }
                Err(panic) => Err(self.halt_at(committed, panic)),
            }
        } else {
            match self.execute_other(turn, is_replier, committed, send) {
                Ok(effect) => {
                    self.conclude(is_replier, committed, effect, send);
                    goes_on(self, committed, effect);
                    Ok(None)
                }
                Err(panic) => Err(self.halt_at(committed, panic)),
            }
        };

        self.reply_writer.set_detour(None);
        self.table_growth += scope::growth() - growth;
        executed
    }

    /// Executes the operations of a request entry in order. Returns the position of the next
    /// operation if it pauses, or `None` if none is left.
    #[inline(never)]
    fn execute_operations(
        &mut self,
        mut shared: Shared,
        committed: &Committed,
        mut started: Option<Started>,
        send: &mut Transmit<'_>,
        goes_on: &mut GoesOn<'_>,
    ) -> Result<Option<u8>, ApplyPanic> {
        let mut operations = committed.operations();
        loop {
            let operation = operations
                .advance()
                .expect("an entry ends with its last operation");
            let effect = match self.replicated.admit(shared.session, &operation.entry) {
                Admission::Execute if !operation.entry.is_refused() => {
                    self.execute_request(&mut shared, operation, &mut started, send)?
                }
                admission => {
                    assert!(
                        started.is_none(),
                        "entry {} has started, but its session refuses it",
                        operation.index
                    );
                    self.decline(admission, &shared, operation, send)
                }
            };
            self.conclude(shared.is_replier, operation, effect, send);
            let pauses = !goes_on(self, operation, effect);
            if operation.part.is_last || committed.entry.request.bundling == Bundling::Member {
                return Ok(None);
            }
            if pauses || self.pipeline.wants_requests(self.replicated.number()) {
                return Ok(Some(operation.part.position + 1));
            }
        }
    }

    /// Finishes executing `done`, which is a client operation or a log entry without a request, and
    /// counts it as executed. Queues the messages that the service has produced for clients. They
    /// are also sent if `is_replier` says that this node answers the entry.
    #[inline(always)]
    fn conclude(
        &mut self,
        is_replier: bool,
        done: &Committed,
        effect: Effect,
        send: &mut Transmit<'_>,
    ) {
        if self.replicated.has_new_messages() {
            let deliver: &mut replicated::Deliver<'_> =
                &mut |message, to| self.reply_writer.send_message(message, to, send);
            self.replicated.post(
                done.index,
                &mut self.counters,
                is_replier.then_some(deliver),
            );
        }
        if is_replier && done.entry.is_request() && !mutated!(FeedbackForgotten) {
            self.reply_writer.finished(&done.entry.request);
        }
        self.replicated.end_part(done.part);
        self.count(effect);
    }

    /// Halts the applier, because the service has panicked on `operation` or in a callback for its
    /// entry. Returns the error for the caller.
    #[cold]
    fn halt_at(&mut self, operation: &Committed, panic: Panic) -> ApplyPanic {
        let is_in_timer = panic.cause == Cause::Timer;
        self.health.panicked(Halt {
            index: operation.index,
            position: operation.part.position,
            is_in_timer,
        });
        ApplyPanic::new(operation, panic)
    }

    /// Executes a log entry that is not a request for the service, after the callbacks that are
    /// due. Such an entry may open a session, advance the replicated clock, or change the
    /// membership or the settings.
    #[inline(never)]
    fn execute_other(
        &mut self,
        turn: Turn,
        is_replier: bool,
        Committed { entry, body, .. }: &Committed,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        if entry.kind == EntryKind::Settings {
            return self.change_settings(turn, body);
        }

        self.replicated.call_back(turn, &mut self.counters)?;
        Ok(match entry.kind {
            EntryKind::Request | EntryKind::Settings => {
                unreachable!("requests and settings are handled earlier")
            }
            EntryKind::SessionOpen => self.open_session(turn, is_replier, entry, body, send)?,
            EntryKind::Tick => self.update_clock_and_sessions(turn, is_replier, body, send)?,
            EntryKind::TermStart => Effect::TermStart,
            EntryKind::Membership => {
                self.reply_writer
                    .raise_epoch(Membership::parse(body).map_or(0, |membership| membership.epoch));
                Effect::Membership
            }
        })
    }

    /// Executes a settings entry, including the callbacks that are due with it.
    #[cold]
    fn change_settings(&mut self, turn: Turn, body: &[u8]) -> Result<Effect, Panic> {
        let settings = Settings::parse(body).expect("the node core has parsed the settings");
        self.replicated.prepare_for_settings(turn.index, &settings);
        self.replicated.call_back(turn, &mut self.counters)?;

        let former = Arc::clone(&self.settings().service);
        self.replicated.change_settings(turn.index, settings)?;
        self.reply_writer.follow(self.replicated.settings());
        self.replicated.judge_sessions(turn, &former)?;
        self.replicated.close_sessions(turn, &mut self.counters)?;
        Ok(Effect::Settings)
    }

    /// Handles a request that is not passed to the service, because it is refused, a duplicate,
    /// expired or outside its session's window. Sends the response, if one is due.
    #[cold]
    fn decline(
        &mut self,
        admission: Admission,
        shared: &Shared,
        of: &Committed,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let index = of.index;
        let request = &of.entry.request;
        let is_replier = shared.is_replier;
        match admission {
            Admission::Execute if request.is_refused && request.is_over_quota => {
                self.refuse_over_quota(shared, of, send)
            }
            Admission::Execute if request.is_refused => {
                self.refuse(shared, of, refusal::OF_PANIC, send)
            }
            Admission::Execute => {
                self.counters.writes_forbidden += 1;
                let compatibility = request
                    .session
                    .map(|session| self.sessions().compatibility(session.client));
                let reason =
                    refusal::of_reader(compatibility.unwrap_or_default(), &self.settings().service);
                self.refuse(shared, of, &reason, send)
            }
            Admission::Refuse => self.refuse(
                shared,
                of,
                &refusal::of_incompatibility(&self.settings().service),
                send,
            ),
            Admission::Duplicate(remembered) => {
                if is_replier {
                    let reply = Response::of_duplicate(&remembered, index, &mut self.counters);
                    self.reply_writer
                        .send(request, &reply, &mut self.counters, send);
                }
                Effect::Duplicate
            }
            Admission::Expired => {
                if is_replier {
                    let reply = Response::empty(Some(index), Some(ReplyStatus::Expired));
                    self.reply_writer
                        .send(request, &reply, &mut self.counters, send);
                }
                Effect::Expired
            }
            Admission::AboveWindow => {
                if is_replier {
                    self.reply_writer
                        .drop_request(request, &mut self.counters, send);
                }
                Effect::AboveWindow
            }
            Admission::BelowWindow => Effect::BelowWindow,
        }
    }

    /// Refuses, with `reason`, a committed request that its session has already accepted for
    /// execution. The session caches the refusal as the reply. So a retransmission is not executed
    /// either, even if the reason no longer applies.
    fn refuse(
        &mut self,
        shared: &Shared,
        of: &Committed,
        reason: &str,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let Committed {
            index, ref entry, ..
        } = *of;
        let reply = self.reply_writer.new_reply();
        reply.refuse(reason);
        self.replicated.record_reply(shared.session, of, reply);
        if shared.is_replier {
            self.reply_writer
                .send_reply(&entry.request, index, &mut self.counters, send);
        }
        Effect::Refused
    }

    /// Refuses a write because of the quota, unless its idempotency key shows that it was executed
    /// before. "Not executed" would then be false, so the client gets the original reply.
    fn refuse_over_quota(
        &mut self,
        shared: &Shared,
        of: &Committed,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let reply = self.reply_writer.new_reply();
        if !self
            .replicated
            .repeat_reply(&of.body, &shared.context, reply)
        {
            self.counters.writes_over_quota += 1;
            return self.refuse(
                shared,
                of,
                &refusal::of_quota(self.settings().quota.bytes()),
                send,
            );
        }

        reply_writer::finish_reply(reply, &mut self.counters);
        self.replicated.record_reply(shared.session, of, reply);
        if shared.is_replier {
            self.reply_writer
                .send_reply(&of.entry.request, of.index, &mut self.counters, send);
        }
        Effect::Duplicate
    }

    /// Executes a request that has passed the session checks. If a worker thread has already
    /// executed it, takes the results from `started` instead. Caches the reply to a write, and
    /// sends the reply if the leader has chosen this node to answer.
    #[inline(always)]
    fn execute_request(
        &mut self,
        Shared {
            is_replier,
            session,
            context,
        }: &mut Shared,
        operation: &Committed,
        started: &mut Option<Started>,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, ApplyPanic> {
        let Committed {
            index,
            ref entry,
            ref body,
            part,
            ..
        } = *operation;
        if entry.read_only && !*is_replier {
            return Ok(Effect::ReadElsewhere);
        }
        context.index = self.replicated.number() + 1;
        // A job has answered its client when it was complete.
        let replies = *is_replier && started.is_none();
        let mut effect = if entry.read_only {
            Effect::Queried
        } else {
            Effect::Wrote
        };
        let reply = self.reply_writer.new_reply();
        if started.is_some() {
            if let Some(Started::Write(mut job)) = started.take() {
                self.table_growth += job.table_growth();
                let executed = job.retire(&mut self.replicated, reply);
                self.scheduler.recycle(job);
                if let Err(panic) = executed {
                    return Err(self.halt_at(operation, panic));
                }
            }
        } else if self.health.skips_operation(index, part.position) {
            skip(operation, reply);
            effect = Effect::Skipped;
        } else if entry.read_only {
            query(
                self.replicated.service(),
                (index, context),
                body,
                reply,
                &mut self.counters,
            )
        } else if let Err(panic) = self.replicated.write(*context, body, reply) {
            return Err(self.halt_at(operation, panic));
        }
        reply_writer::finish_reply(reply, &mut self.counters);
        if !entry.read_only || mutated!(ReadChangesState) {
            self.replicated.record_reply(*session, operation, reply);
        }
        if replies {
            self.reply_writer
                .send_reply(&entry.request, index, &mut self.counters, send);
        }
        Ok(effect)
    }

    /// Opens the session that `entry` requests, and notifies the service. If `is_replier` is set,
    /// this node sends the session's id to the client.
    ///
    /// `client_hello` describes the service that the client expects. An incompatible client gets a
    /// session too, because only a session can cache the refusals of its operations.
    fn open_session(
        &mut self,
        turn: Turn,
        is_replier: bool,
        entry: &Entry,
        client_hello: &[u8],
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        let (compatibility, difference) = Compatibility::of(client_hello, &self.settings().service);
        let client = self
            .replicated
            .open_session(turn.index, entry, compatibility);
        self.counters.sessions_of_other_services += u64::from(!compatibility.fits());
        if is_replier && let Some(nonce) = entry.request.session {
            let request = RequestHead {
                session: Some(Session { client, ..nonce }),
                ..entry.request
            };
            let Settings {
                ref service,
                reply_max,
                ..
            } = *self.settings();
            let rejection = difference.map(|difference| {
                refusal::of_client_hello(client_hello.len(), &difference, service)
            });
            let rejection = rejection
                .filter(|rejection| rejection.len() <= reply_max)
                .unwrap_or_default();
            self.reply_writer.send(
                &request,
                &Response::of_opening(client, rejection.as_bytes()),
                &mut self.counters,
                send,
            );
        }
        self.replicated.close_sessions(turn, &mut self.counters)?;
        self.replicated.announce_session(turn, client)?;
        Ok(Effect::SessionOpened)
    }

    /// Executes a log entry without a request (a tick entry). Its `body` may correct the cluster's
    /// wall clock, and carry session updates such as keep-alives. If `is_replier` is set, this node
    /// replies to the clients that sent those updates.
    fn update_clock_and_sessions(
        &mut self,
        turn: Turn,
        is_replier: bool,
        body: &Bytes,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        let tick_entry = TickEntry::parse(body).expect("the node core has parsed the tick entry");
        if let Some(zero) = tick_entry.clock {
            self.replicated
                .correct_clock(turn, zero, tick_entry.goes_back);
        }
        for update in tick_entry.updates {
            let was_open = self.replicated.update_session(turn.index, &update);
            if is_replier {
                let session = Some(Session {
                    client: update.client,
                    seq: 0,
                    first_unacked: update.number.into(),
                });
                let request = RequestHead {
                    client: update.address,
                    rid: update.rid,
                    key: update.key,
                    session,
                    ..RequestHead::NONE
                };
                let reply = Response::empty(
                    Some(turn.index),
                    (!was_open).then_some(ReplyStatus::Expired),
                );
                self.reply_writer
                    .send(&request, &reply, &mut self.counters, send);
                self.reply_writer.finished(&request);
            }
        }
        self.replicated.close_sessions(turn, &mut self.counters)?;
        Ok(Effect::Tick)
    }

    /// Executes a read that bypasses the log against the current state, and sends the reply. If the
    /// session has ended or has recorded this operation, the read is handled like a retransmission
    /// instead.
    ///
    /// A read that would be refused gets no reply, because a session caches refusals only for
    /// requests in the log. The client then retransmits the read to all nodes. The same happens if
    /// a new version of the service classifies the request as a write.
    fn answer_read(&mut self, read: &DirectRead, send: &mut Transmit<'_>) -> Effect {
        let DirectRead { request, body, .. } = read;
        if !self.sessions().may_read_directly(request) {
            return self.answer_again(request, send);
        }
        if guard!(
            "read-before-due-timer",
            read.misses_deadline(self.replicated.next_due())
        ) {
            return self.postpone(read.clone());
        }

        let index = self.applied();
        let sessions = self.sessions();
        let context = self.replicated.context(
            self.replicated.number(),
            sessions.time(),
            sessions.caller(request),
        );
        let reply = self.reply_writer.new_reply();
        let ((), expiry) = time_use::observe(|| {
            query(
                self.replicated.service(),
                (index, &context),
                body,
                reply,
                &mut self.counters,
            )
        });
        if guard!("read-with-stale-time", read.has_stale_reply(expiry)) {
            return self.postpone(read.clone());
        }

        if !reply.needs_entry() {
            reply_writer::finish_reply(reply, &mut self.counters);
            self.reply_writer
                .send_reply(request, index, &mut self.counters, send);
        }
        self.count(Effect::Queried)
    }

    /// Returns a read to the node, which gets a new entry for it. Answering it with the leader's
    /// clock instead could show a value as expired that comes back after a failover.
    #[cold]
    fn postpone(&mut self, read: DirectRead) -> Effect {
        self.executed_reads
            .get_or_insert_default()
            .postponed
            .push(read);
        Effect::ReadPostponed
    }

    /// Executes a local read against the current state, and queues its result.
    #[inline(never)]
    fn read_locally(&mut self, id: LocalReadId, asked: &LocalQuery) -> Effect {
        let local_reply = match asked {
            LocalQuery::Request(body) => {
                LocalReply::of_request(id, self.query_as(Caller::NONE, body))
            }
            LocalQuery::Metrics => {
                LocalReply::of_metrics(id, self.replicated.service(), &mut self.counters)
            }
        };

        self.local_replies.push(local_reply);
        self.count(Effect::ReadLocally)
    }

    /// Executes a read with an operator's permissions, for a caller that has loaded a backup. That
    /// caller already has all the data, so the service has nothing to hide from it.
    ///
    /// # Errors
    /// The service has refused the read, has replied with an error, or has panicked.
    ///
    /// # Panics
    /// After an error of this applier, or while scheduled work is pending or an entry is partly
    /// executed.
    pub fn read_as_operator(&mut self, request: &Bytes) -> Result<Bytes, LocalReadError> {
        assert!(
            self.health.is_sound() && self.is_at_index(),
            "only the state after a whole entry can be read"
        );
        local::result_of(self.query_as(Caller::OPERATOR, request))
    }

    #[inline]
    fn query_as(&mut self, caller: Caller, body: &Bytes) -> &Reply {
        let index = self.applied();
        let context =
            self.replicated
                .context(self.replicated.number(), self.sessions().time(), caller);
        let reply = self.reply_writer.new_reply();
        query(
            self.replicated.service(),
            (index, &context),
            body,
            reply,
            &mut self.counters,
        );
        reply_writer::finish_reply(reply, &mut self.counters);
        reply
    }

    /// Answers a retransmitted request with the reply that is cached in the session table, if there
    /// is one. The retransmission has no log entry, so it must not change the table.
    fn answer_again(&mut self, request: &RequestHead, send: &mut Transmit<'_>) -> Effect {
        let Some(session) = request.session else {
            return self.count(Effect::NoCachedReply);
        };
        let lookup = self
            .sessions()
            .lookup(session.client, request.key, session.seq);
        let reply = match &lookup {
            Lookup::Executed(remembered) => {
                Response::of_duplicate(remembered, self.last_begun(), &mut self.counters)
            }
            // Sessions that are yet to be opened are unknown too. Their ids are greater than the
            // applied index.
            Lookup::NoSession if (1..=self.applied()).contains(&session.client) => {
                Response::empty(None, Some(ReplyStatus::Expired))
            }
            Lookup::NotExecuted | Lookup::BelowWindow | Lookup::NoSession => {
                guard!(
                    "unopened-session-called-expired",
                    matches!(lookup, Lookup::NoSession)
                );
                return self.count(Effect::NoCachedReply);
            }
        };
        self.reply_writer
            .send(request, &reply, &mut self.counters, send);
        self.reply_writer.finished(request);
        self.count(Effect::ReplyRetransmitted)
    }

    #[inline(always)]
    fn count(&mut self, effect: Effect) -> Effect {
        self.counters.count(effect);
        effect
    }

    /// Decides how to execute the first work item in `upcoming`: at once, through the parallel
    /// scheduler, or later. Returns [`Route::Wait`] if `upcoming` is empty.
    #[inline]
    pub fn route<'a>(&mut self, mut upcoming: impl Iterator<Item = &'a Work>) -> Route {
        let Some(work) = upcoming.next() else {
            return Route::Wait;
        };
        if self.workers() == 0
            || self
                .replicated
                .partitions()
                .is_none_or(|of| self.scheduler.is_bypassed(of, work))
        {
            return Route::Now;
        }
        let (scheduler, mut lender) = self.lender();
        scheduler.route(&mut lender, work, &mut upcoming)
    }

    /// Queues `work` for parallel execution, with the `plan` that [`route`](Self::route) has just
    /// returned for it. Returns a ticket that identifies the work. A later call of `step` returns
    /// that ticket exactly once, in [`Step::Executed`] or in a job for a worker thread, unless the
    /// work fails.
    pub fn schedule(&mut self, work: Work, plan: Plan) -> Ticket {
        let translated = if let Work::Apply(entry) = &work {
            self.reply_writer.translation(entry.index)
        } else {
            None
        };
        self.scheduler
            .push(self.replicated.sessions(), (work, plan), translated)
    }

    /// Advances the parallel execution of requests by one step, if possible now: starts or executes
    /// one piece of work, or finishes one in log order.
    ///
    /// # Errors
    /// As for [`handle`](Self::handle). The error is the service's first panic in log order, with
    /// any number of worker threads.
    pub fn step(&mut self, send: &mut Transmit<'_>) -> Result<Option<Step>, ApplyPanic> {
        if self.scheduler.is_settled() {
            return Ok(None);
        }
        let (scheduler, mut lender) = self.lender();
        let Some(mut next) = scheduler.next(&mut lender) else {
            return Ok(None);
        };
        if let Next::Run(job) | Next::Dispatch(job) = &mut next {
            job.complete_context(&mut self.replicated, &self.meter);
        }
        Ok(Some(match next {
            Next::Retire => self.retire(send)?,
            Next::Dispatch(job) => Step::Dispatch(job),
            Next::Run(mut job) => {
                job.run();
                let step = Step::Executed(job.ticket(), job.cost());
                self.complete(job, send);
                step
            }
        }))
    }

    /// Takes back a job that has [run](Job::run), and answers its client.
    pub fn complete(&mut self, mut job: Box<Job>, send: &mut Transmit<'_>) {
        match job.take_postponed() {
            Some(read) => _ = self.postpone(read),
            None => job.answer(&mut self.reply_writer, &mut self.counters, send),
        }
        if job.is_direct_read() {
            self.count(Effect::Queried);
        }
        if let Some(reply) = job.local_reply() {
            self.local_replies.push(reply);
        }
        self.scheduler
            .complete(self.replicated.partitions_and_sessions().0, job);
    }

    /// Removes the oldest work from the parallel scheduler's queue, and executes it. If a worker
    /// thread has already run the request, performs only the remaining steps.
    fn retire(&mut self, send: &mut Transmit<'_>) -> Result<Step, ApplyPanic> {
        let Retired {
            ticket,
            cost,
            work,
            translated,
            started,
        } = self.scheduler.pop();
        let step = if started.is_some() {
            Step::Retired
        } else {
            Step::Executed(ticket, cost)
        };
        match work {
            Work::Query(read) if started.is_some() => {
                self.executed_reads.get_or_insert_default().last = read.number
            }
            Work::LocalRead { .. } if started.is_some() => _ = self.count(Effect::ReadLocally),
            Work::Apply(operation) if self.health.is_sound() => {
                self.execute(&operation, translated, started, send, &mut |_, _, _| true)?;
            }
            work => _ = self.handle(work, send)?,
        }
        Ok(step)
    }

    fn lender(&mut self) -> (&mut Scheduler, Lender<'_>) {
        let applied = (self.applied(), self.replicated.number());
        let reply_max = self.settings().reply_max;
        let (service, sessions) = self.replicated.partitions_and_sessions();
        let health = &self.health;
        let counters = &mut self.counters;
        let origin = self.reply_writer.origin();
        (
            &mut self.scheduler,
            Lender {
                service,
                sessions,
                health,
                counters,
                applied,
                reply_max,
                origin,
            },
        )
    }

    /// Returns a copy of the current replicated state, which another thread can write as a
    /// snapshot.
    ///
    /// # Panics
    /// After an error of this applier, or while scheduled work is pending or an entry is partly
    /// executed.
    pub fn freeze(&self) -> Frozen {
        assert!(
            self.health.is_sound(),
            "there is no state to snapshot after an error"
        );
        assert!(
            self.is_at_index(),
            "a snapshot waits for all scheduled work, and for the end of a bundle"
        );
        self.replicated.freeze((
            self.table_growth,
            self.store().map_or(0, |store| store.generation()),
        ))
    }

    /// Returns the present state as bytes, as [`Applier::freeze`] would write it.
    ///
    /// # Panics
    /// As for `freeze`, and if the service panics or fails to write its state.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut to = Vec::new();
        Box::new(self.freeze())
            .write(&mut to)
            .expect("writing to a vector cannot fail");
        to
    }

    /// Replaces all replicated state by that of a snapshot. `from` must end where the snapshot
    /// ends.
    ///
    /// # Errors
    /// See [`RestoreError`], which says after which errors the state is unspecified. The node must
    /// then stop.
    ///
    /// # Panics
    /// After an earlier error that left the state unspecified.
    pub fn restore(&mut self, from: &mut dyn Read) -> Result<(), RestoreError> {
        let (tables, version) = frozen::read_tables(from, &self.tables)?;
        self.store().iter().for_each(|store| store.detach());
        self.restore_with(tables, (version, from))
    }

    /// Replaces all replicated state with a state that is already in this node's on-disk tables.
    /// `info` identifies either the state that was last saved there (the newest checkpoint), or a
    /// snapshot that the table store [has](Store::has). The contents of the tables stay on disk,
    /// and are not read.
    ///
    /// # Errors
    /// As for [`restore`](Self::restore).
    ///
    /// # Panics
    /// As for [`restore`](Self::restore), and if there is no checkpoint.
    pub fn resume(&mut self, info: &SnapshotInfo) -> Result<(), RestoreError> {
        let store = Arc::clone(self.store().expect("only a durable node has checkpoints"));
        let (tables, mut rest) = store.resume(info.id)?;
        let version = crate::restore::array(&mut rest).map(u16::from_be_bytes);
        let restored = version.and_then(|version| self.restore_with(tables, (version, &mut rest)));
        // A failed read of the file is the cause of any other error.
        restored.map_err(|error| store.check().err().map_or(error, RestoreError::from))
    }

    fn restore_with(
        &mut self,
        tables: Vec<ByteTable>,
        (version, from): (u16, &mut dyn Read),
    ) -> Result<(), RestoreError> {
        assert!(
            !self.health.is_broken(),
            "an applier cannot go on after an error"
        );
        let head = Head::read((version, from), self.applied(), |service| {
            self.replicated.check_fit(service)
        })?;
        let recount_tables = stream::recounter(&tables, &self.tables);
        // The node core takes checkpoints only for a service whose tables have grown.
        self.table_growth += u64::from(!tables.is_empty());
        let _metered = self.meter.enter();
        tables.iter().for_each(ByteTable::attach_to_meter);
        let restored = self.replicated.restore(head, (tables, from));
        recount_tables();
        self.health.restored(restored.is_ok());
        if !mutated!(RestoredSettingsIgnored) {
            self.reply_writer.follow(self.replicated.settings());
        }
        restored
    }

    /// Tests whether the restored state can be upgraded to the version `to`, as an upgrade entry
    /// would do, and discards the result. The program must have that version of the service.
    ///
    /// # Errors
    /// The error or the panic of the migration.
    pub fn try_upgrade(mut self, to: &Descriptor) -> Result<(), String> {
        self.replicated.change_version(to)
    }

    /// Tests whether a snapshot can be loaded, by calling `restore` on this applier, which must be
    /// new. Then resets the service to its initial state, and returns it.
    ///
    /// The test is skipped if the service cannot be reset. That happens, for example, if the
    /// deserializer of a field rejects that field's default value.
    ///
    /// # Errors
    /// Why the snapshot cannot be restored.
    pub fn try_snapshot(
        mut self,
        restore: impl FnOnce(&mut Self) -> Result<(), RestoreError>,
    ) -> Result<Box<dyn Machine>, RestoreError> {
        if self.replicated.reset().is_ok() {
            restore(&mut self)?;
            self.replicated.reset().map_err(RestoreError::Service)?;
        }
        Ok(self.replicated.into_service())
    }

    /// Returns to the state before the first entry.
    fn reset(&mut self) -> Effect {
        if let Err(error) = self.replicated.reset() {
            tracing::error!(
                error,
                "the service cannot restore its initial state; start this node again"
            );
            return Effect::Halted;
        }
        self.reply_writer.follow(self.replicated.settings());
        self.health = Health::default();
        self.pipeline.reset();
        Effect::Settings
    }

    /// Checks the invariants of all parts. The time for that grows with the number of sessions,
    /// cached replies, timers and messages, so only tests and the simulator call it.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn check(&self) -> Result<(), String> {
        self.health.check(self.applied())?;
        self.reply_writer.check(self.settings())?;
        self.pipeline.check(self.replicated.number())?;
        self.scheduler.check(self.applied())?;
        // A panic leaves an entry half applied.
        if self.health.is_sound() {
            self.replicated.check()
        } else {
            Ok(())
        }
    }

    /// Index of the last applied entry.
    #[inline]
    pub fn applied(&self) -> LogIndex {
        self.replicated.applied()
    }

    /// Index of the last entry of which any operation was applied. It exceeds
    /// [`applied`](Self::applied) while a bundle is partly executed.
    pub fn last_begun(&self) -> LogIndex {
        self.applied() + u64::from(self.replicated.is_in_bundle())
    }

    /// Returns what the node needs to know about the applied state, such as when the next timer is
    /// due. The driver passes it to [`Node::handle_apply_report`](crate::Node::handle_apply_report)
    /// together with the applied index.
    pub fn apply_report(&mut self) -> ApplyReport {
        ApplyReport {
            table_growth: self.table_growth,
            table_usage: self.meter.bytes(),
            is_cold: self.is_cold,
            ..self.replicated.apply_report()
        }
    }

    /// Takes the state hashes that the last [`Work::Digest`] has computed; a second call returns
    /// `None`. The caller passes them to [`Node::handle_digest`](crate::Node::handle_digest).
    pub fn take_digest(&mut self) -> Option<StateDigest> {
        self.digest.take()
    }

    /// The progress with direct reads that has not been [taken](Self::take_executed_reads) yet.
    pub fn executed_reads(&self) -> Option<&ExecutedReads> {
        self.executed_reads.as_ref()
    }

    /// Takes the progress with direct reads since the last call. After [`flush`](Self::flush), the
    /// driver passes it to [`Node::handle_executed_reads`](crate::Node::handle_executed_reads).
    pub fn take_executed_reads(&mut self) -> Option<ExecutedReads> {
        self.executed_reads.take()
    }

    /// Whether [`take_local_replies`](Self::take_local_replies) has a result.
    #[inline]
    pub fn has_local_replies(&self) -> bool {
        !self.local_replies.is_empty()
    }

    /// Takes the results of the local reads that have ended. The driver hands each to its caller,
    /// and reports it to
    /// [`Node::handle_local_read_finished`](crate::Node::handle_local_read_finished).
    pub fn take_local_replies(&mut self) -> impl Iterator<Item = LocalReply> {
        self.local_replies.drain(..)
    }

    /// The entry on which the service has panicked, and whether a timer was the cause. The driver
    /// passes it to [`Node::handle_halted`](crate::Node::handle_halted).
    pub fn halt(&self) -> Option<Halt> {
        self.health.halt()
    }

    /// Index of the entry on which the service has panicked, until its state is restored.
    pub fn halted(&self) -> Option<LogIndex> {
        self.halt().map(|halt| halt.index)
    }

    /// Hash of all replicated state, equal on all replicas at equal log indices. `None` if the
    /// service provides no state hash or has panicked. Also `None` while scheduled work is
    /// unfinished, or an entry with several operations is partly executed.
    pub fn state_hash(&self) -> Option<u64> {
        if self.halt().is_none() && self.is_at_index() {
            self.replicated.state_hash()
        } else {
            None
        }
    }

    /// Looks for a table row that the service version in force in the cluster could not decode.
    /// Returns a description of the row and the reason, or `None` if there is no such row. Such a
    /// row can exist only while that version is older than this program's.
    ///
    /// Like [`Self::state_hash`], this also returns `None` after a panic of the service, or while a
    /// log entry is only partly executed.
    pub fn premature_pair(&self) -> Option<String> {
        if self.halt().is_none() && self.is_at_index() {
            self.replicated.premature_pair()
        } else {
            None
        }
    }

    /// Whether the service's state is exactly that after the applied index: no scheduled work is
    /// pending, and no entry is partly executed.
    pub fn is_at_index(&self) -> bool {
        self.scheduler.is_settled() && !self.replicated.is_in_bundle()
    }

    /// Whether a reply waits for [`flush`](Self::flush), or a local one has not been taken.
    pub fn has_waiting_replies(&self) -> bool {
        self.reply_writer.has_waiting() || self.has_local_replies()
    }

    /// Whether the service begins requests early, before the preceding entries are applied. A
    /// service in another process does so.
    #[inline]
    pub fn has_pipeline(&self) -> bool {
        self.pipeline.is_used()
    }

    /// Number of worker threads that may execute requests in parallel; 0 if the service's state is
    /// not split into partitions.
    #[inline]
    pub fn workers(&self) -> usize {
        self.scheduler.workers()
    }

    /// Whether all work that was scheduled for parallel execution has been applied, and no worker
    /// thread still runs a request.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.scheduler.is_idle()
    }

    /// Returns the epoch (version number) of the membership that responses report. A client with an
    /// older epoch then asks for the members.
    pub fn membership_epoch(&self) -> u64 {
        self.reply_writer.epoch()
    }

    /// The service's reply to the operation that was last executed or refused on this thread.
    pub fn last_reply(&self) -> &Reply {
        self.reply_writer.reply()
    }

    /// Counters of this applier since its start. They are not part of the replicated state.
    pub fn counters(&self) -> &ApplierCounters {
        &self.counters
    }

    /// The settings of the cluster that are in force at the applied index.
    pub fn settings(&self) -> &Settings {
        self.replicated.settings()
    }

    /// The pending timers of the service.
    pub fn timers(&self) -> &Timers {
        self.replicated.timers()
    }

    /// Number of unacknowledged messages to clients, and their size in bytes.
    pub fn messages(&self) -> (usize, usize) {
        self.replicated.unacknowledged().fill()
    }

    /// This node's copy of the service. Tests get its concrete type with `downcast`.
    pub fn service(&self) -> &dyn Machine {
        self.replicated.service()
    }

    /// The sessions that are open at the applied index.
    pub fn sessions(&self) -> &SessionTable {
        self.replicated.sessions()
    }
}

/// Refuses a request, because an operator has told the cluster to skip it.
#[cold]
fn skip(Committed { index, entry, .. }: &Committed, reply: &mut Reply) {
    tracing::warn!(index, identity = ?entry.request.identity, "entry skipped by decision of the operator");
    reply.refuse(SKIPPED);
}

/// Lets the service execute a read. A panic becomes an error reply.
fn query(
    service: &dyn Machine,
    (index, context): (LogIndex, &QueryContext),
    body: &Bytes,
    reply: &mut Reply,
    counters: &mut ApplierCounters,
) {
    if let Err(message) = catch(|| service.query(body, context, reply)) {
        reply_writer::fail_read(index, &message, reply, counters);
    }
}
