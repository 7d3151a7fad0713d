//! Applies committed entries to the session table and the service, and replies to clients.
//!
//! The state that all nodes must agree on is kept in `Replicated`, which is the only part of the
//! applier that snapshots store. See docs/internals/protocol/normal-case.md#apply-and-reply.
//!
//! An entry's effect on `Replicated` depends only on the entry and on `Replicated` itself. Which
//! node was chosen to answer the request only affects the packets that are sent.

mod beacon;
mod call_history;
mod calls;
mod config;
mod containment;
pub(crate) mod digests;
mod direct_read;
mod effect;
mod event_writer;
mod failure;
mod fingerprint;
pub(crate) mod frozen;
mod health;
mod inspection;
mod local;
mod numbering;
mod pipeline;
mod queue;
mod reader;
mod refusal;
mod replicated;
mod reply_writer;
mod retransmitter;
mod running_reads;
mod scheduler;
mod slow_reads;
#[cfg(test)]
mod tests;
mod timer_run;
mod unacknowledged;
mod waits;
mod work;

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::{ClientKey, ReplyStatus, Session};
use r2p2::{Address, Handle, Instant};

use crate::Format;
pub use crate::applier::digests::{FieldDigest, StateDigest};
use crate::id::{LogIndex, NodeId};
use crate::log::entry::{Bundling, Credential, Entry, EntryKind, RequestHead};
use crate::log::settings::{Settings, Skip};
use crate::log::tick_entry::TickEntry;
use crate::membership::Membership;
use crate::panics::{catch, watch_locations};
use crate::reasons::{SKIPPED, WRITE_FAILED};
pub use crate::restore::RestoreError;
pub use crate::service::events::{MESSAGE_BYTES_MAX, message_bytes_max};
use crate::service::table::{Meter, scope};
use crate::service::wakes::{self, Recording};
use crate::service::{
    Caller, Descriptor, Machine, QueryContext, Reply, Rules, SnapshotView, Timers, ViewOffer,
    time_use,
};
use crate::session::{Admission, Compatibility, Lookup, SessionTable};
use crate::snapshot::SnapshotInfo;
use crate::table::stream::{self, Destination};
use crate::table::{ByteTable, Store};
use beacon::show;
pub use beacon::{Beacon, CallId, GivenUp, Running};
pub use call_history::{CallHistory, FINISHED_CALLS_MAX, FinishedCalls, Interruption, LastRun};
use calls::Calls;
pub use calls::{Call, CallFailure, CallerKey, CountedMethod, MethodCounters};
pub use config::ApplierConfig;
pub use direct_read::{DirectRead, ExecutedReads};
pub use effect::{ApplierCounters, Effect};
use failure::Panic;
pub use failure::{ApplyPanic, Cause, Failure, Halt};
pub use frozen::{Frozen, read_clock};
use frozen::{Head, StoreVersion};
use health::Health;
pub(crate) use inspection::AdminReplyTo;
pub use inspection::Inspection;
pub use local::{LocalAnswer, LocalQuery, LocalReadError, LocalReadId, LocalReply, Unavailable};
use pipeline::Pipeline;
pub use queue::{Completion, Overlap, Queued, Step, Tag, WorkQueue};
pub use r2p2::wire::MESSAGE_COST;
use reader::{Finished, ReadResult, Reader};
pub use replicated::ApplyReport;
use replicated::{EntryContext, Replicated};
use reply_writer::{NatRedirect, ReplyWriter, Response};
pub use running_reads::RunningReads;
pub(crate) use running_reads::{MethodTag, QueuedRead, ReadName};
use scheduler::{BorrowedApplier, NextAction, Plan, Retired, Route, Scheduler, Started};
pub use scheduler::{Job, SchedulerAction, Ticket, WINDOW_MAX, poll_time};
use slow_reads::SlowReads;
pub(crate) use slow_reads::WAITING_MAX as WAITS_FOR_VIEWS_MAX;
pub use slow_reads::{SlowRead, VIEWS_PER_WORKER};
pub use timer_run::TimerRun;
pub use waits::WaitState;
pub(crate) use waits::{Held, WAIT_MAX, WaitEvent, WaitReport};
pub use work::{Committed, Operations, Part, SLICE, Work};

/// Sends a packet. The driver must [`stamp`](r2p2::wire::stamp) each packet as it leaves.
pub type Transmit<'a> = dyn FnMut(Address, Bytes) + 'a;

/// Called after each operation; returns whether to continue with the entry's next one.
///
/// Must not pass work to the applier.
pub type ShouldContinue<'a> = dyn FnMut(&mut Applier, &Committed, Effect) -> bool + 'a;

/// Executes committed entries against a service and its session table, and replies to clients.
///
/// The applier consumes the node's [`Work`] in order. It never blocks, reads a clock or opens a
/// socket; outgoing packets go to the `send` argument of each call.
///
/// Drivers feed it through a [`WorkQueue`]. A test may pass it single items with
/// [`handle`](Self::handle).
#[derive(Debug)]
pub struct Applier {
    me: NodeId,
    replicated: Replicated,
    reply_writer: ReplyWriter,
    health: Health,
    pipeline: Pipeline,
    scheduler: Scheduler,
    slow_reads: SlowReads,
    running_reads: RunningReads,
    digest: Option<StateDigest>,
    /// Bounded by the node, which limits the local reads in flight.
    local_replies: Vec<LocalReply>,
    executed_reads: Option<ExecutedReads>,
    /// The log time until which the node may be holding reads.
    reports_changes_until: Instant,
    counters: ApplierCounters,
    calls: Calls,
    table_destination: Destination,
    is_cold: bool,
    has_premature_row: bool,
    table_growth: u64,
    meter: Meter,
    timer_run: TimerRun,
    /// The number of timers that were pending after `timer_run`.
    timers_left: usize,
    initial_round: Option<u64>,
}

struct RequestState {
    is_replier: bool,
    /// `None` if the request is sessionless or its session isn't open.
    session: Option<Handle>,
    context: QueryContext,
}

impl Applier {
    /// Creates an applier for an empty log, from a [`StateMachine`](crate::StateMachine) in its
    /// initial state.
    ///
    /// # Panics
    /// If `reply_max` is [too large](ApplierConfig::settings) or a session limit is invalid.
    pub fn new(service: impl Into<Box<dyn Machine>>, config: ApplierConfig) -> Self {
        watch_locations();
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
            slow_reads: SlowReads::new(config.workers, RunningReads::default()),
            running_reads: RunningReads::default(),
            calls: Calls::new(&*service),
            replicated: Replicated::new(service, config.settings, config.format),
            digest: None,
            local_replies: Vec::new(),
            executed_reads: None,
            reports_changes_until: Instant::ZERO,
            counters: ApplierCounters::default(),
            table_destination: Destination::Memory,
            is_cold: false,
            has_premature_row: false,
            table_growth: 0,
            meter: Meter::default(),
            timer_run: TimerRun::default(),
            timers_left: 0,
            initial_round: config.initial_round,
        }
    }

    /// Shows the reads that are being executed to the node that owns `reads`. Without this, a slow
    /// read is executed again whenever its client times out.
    #[must_use]
    pub fn with_running_reads(self, reads: &RunningReads) -> Self {
        Self {
            slow_reads: SlowReads::new(self.workers(), reads.clone()),
            running_reads: reads.clone(),
            ..self
        }
    }

    /// Shows each call of the service to `beacon`.
    #[must_use]
    pub fn with_beacon(mut self, beacon: Arc<dyn Beacon>) -> Self {
        self.replicated.set_beacon(Arc::clone(&beacon));
        self.calls.set_beacon(beacon);
        self
    }

    /// Treats these calls as failed, without running them.
    #[must_use]
    pub fn with_given_up(mut self, calls: Vec<GivenUp>) -> Self {
        for given_up in &calls {
            self.health.give_up_in(given_up.call.index);
        }
        self.replicated.containment_mut().give_up(calls);
        self
    }

    /// Shows the node the method of the read that is next in `work`, and returns whether it may
    /// start. The applier does that itself, so only a driver in virtual time needs to call this.
    pub fn admit_read(&self, work: &Work) -> bool {
        let method = match work {
            Work::Query(read) => self.calls.tag_of(&read.body),
            Work::Apply(committed) => match committed.operations().advance() {
                Some(next) => self.calls.tag_of(&next.body),
                None => return true,
            },
            _ => return true,
        };
        self.running_reads.set_method(method);
        !self.running_reads.refuses(method)
    }

    /// Keeps the service's tables on disk, in `store`.
    #[must_use]
    pub fn with_store(self, store: Arc<Store>) -> Self {
        Self {
            table_destination: Destination::Disk(store),
            ..self
        }
    }

    /// Whether the service's state currently contains a table.
    pub fn has_tables(&self) -> bool {
        catch(|| {
            let (_, tables) = scope::collect(|| self.service().view());
            !tables.is_empty()
        })
        .unwrap_or(false)
    }

    /// Discards table rows on restore, so that checking whether a snapshot loads needs little
    /// memory.
    #[must_use]
    pub fn without_rows(self) -> Self {
        Self {
            table_destination: Destination::TrialLoad,
            ..self
        }
    }

    /// The table store, if the node is durable.
    #[inline]
    pub fn store(&self) -> Option<&Arc<Store>> {
        match &self.table_destination {
            Destination::Disk(store) => Some(store),
            _ => None,
        }
    }

    /// Executes one work item and returns its effect, or for a bundle that of the last operation.
    ///
    /// # Errors
    /// If the service panics while applying an entry, which then gets no reply and doesn't count as
    /// applied. The applier ignores all work until it is resumed, reset or restored
    /// (docs/internals/protocol/panics.md).
    ///
    /// # Panics
    /// - If an entry is out of order or is missing its body.
    /// - After a failed [`Applier::restore`].
    /// - If the work needs a snapshot store. Use [`Applier::freeze`] or [`Applier::restore`] for
    ///   it.
    pub fn handle(&mut self, work: Work, send: &mut Transmit<'_>) -> Result<Effect, ApplyPanic> {
        if let Work::Query(read) = &work {
            self.report_executed(read);
        }

        // After a panic, the state is half modified or rests on a verdict that may never come, so
        // nothing may read or change it.
        let is_stateless = |work: &Work| {
            matches!(
                work,
                Work::Reset
                    | Work::Resume(..)
                    | Work::Forwarders(_)
                    | Work::Epoch(_)
                    | Work::Packs { .. }
            )
        };
        if !self.health.is_healthy() && !is_stateless(&work) {
            self.assert_usable();
            match (work, self.halt()) {
                // A client retransmits, but a local read has a caller that needs a result.
                (Work::LocalRead { id, .. }, Some(Halt { index, .. })) => {
                    let result = Err(LocalReadError::Unavailable(Unavailable::Halted(index)));
                    self.local_replies.push(LocalReply { id, result });
                }
                // A verdict takes less time than a retransmission.
                (Work::Query(read), Some(halt)) if halt.failure.is_some() => {
                    self.postpone(read);
                }
                _ => {}
            }
            return Ok(self.count_effect(Effect::Halted));
        }
        // In a paused bundle, a failed call has no reply yet, and later ones may rest on it.
        if work.is_optional() && self.has_failed_calls() && !is_stateless(&work) {
            return Ok(self.count_effect(Effect::NoCachedReply));
        }

        Ok(match work {
            Work::Apply(mut committed) => {
                let mut last_effect = Effect::Halted;
                let mut record_effect = |_: &mut Self, _: &Committed, effect| {
                    last_effect = effect;
                    true
                };
                while !self.apply(&mut committed, send, &mut record_effect)? {}
                last_effect
            }
            Work::Query(ref read) => {
                self.reply_writer.set_timing(work.timing());
                self.answer_read(read, send)
            }
            Work::LocalRead { id, query } => self.read_locally(id, &query),
            Work::Inspect(inspection) => self.inspect(*inspection, send),
            Work::RetransmitReply { request } => {
                // A cached reply could be answering any copy of the request, so it carries no
                // congestion signals.
                self.reply_writer.set_timing(None);
                self.resend_reply(&request, send)
            }
            Work::Pull {
                request,
                index,
                pull,
            } => {
                self.reply_writer
                    .send_pulled(&request, index, pull, &mut self.counters, send);
                Effect::Retransmitted
            }
            Work::Retransmit {
                now,
                client,
                key,
                number,
                sack,
            } => {
                let deliver: &mut replicated::Deliver<'_> = &mut |message, to| {
                    let is_probe = message.number == 0;
                    if is_probe {
                        self.counters.message_probes_sent += 1;
                    } else {
                        self.counters.messages_retransmitted += 1;
                    }
                    self.reply_writer.send_message(message, to, send);
                };
                self.replicated.retransmit(
                    now,
                    client,
                    key,
                    (number, &sack),
                    self.initial_round,
                    deliver,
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
            Work::Digest | Work::FullDigest => {
                self.compute_digest(matches!(work, Work::FullDigest));
                Effect::Hashed
            }
            Work::Reset => self.reset(),
            Work::Resume(index, verdict) => self.resume_after(index, verdict, send),
            Work::Skip(index, parts) => {
                self.health.skip(index, parts);
                Effect::Settings
            }
            Work::ReplyAt(index, address) => {
                self.reply_writer.set_nat_address(index, address);
                Effect::Settings
            }
            Work::Packs { client, key } => {
                let sessions = self.replicated.sessions();
                self.reply_writer.allow_packing(client, key, sessions);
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
            work @ (Work::Snapshot(_) | Work::SetAside(_) | Work::Install(_)) => {
                panic!("the caller must handle work that needs a snapshot store: {work:?}")
            }
        })
    }

    #[inline]
    fn report_executed(&mut self, read: &DirectRead) {
        // A read that has waited for a view comes back after later ones.
        let executed = self.executed_reads.get_or_insert_default();
        executed.last = executed.last.max(read.number);
        // The node holds the next waiting reads back until it knows.
        if read.wait.is_some() {
            self.wait_report();
        }
    }

    fn compute_digest(&mut self, is_full: bool) {
        let (mut digest, premature) = self.replicated.digest();
        if is_full {
            digest.fields = self.replicated.field_digest();
        }
        // Digests are frequent, so log only when such a row first appears.
        if let Some(row) = &premature
            && !self.has_premature_row
        {
            tracing::error!(
                "the active service version {} cannot decode {row}. Complete the upgrade instead \
         of rolling back, because the old binary would panic on this row. A service must \
         not store new variants until `Context::version` returns its own version",
                digest.version
            );
        }

        self.digest = Some(digest);
        self.has_premature_row = premature.is_some();
    }

    #[inline]
    fn assert_usable(&self) {
        assert!(
            !self.health.is_broken(),
            "applier used after a failed restore"
        );
    }

    /// Executes the next committed entry, returning whether it is complete.
    ///
    /// A bundle pauses between operations when `should_continue` returns `false`, or when the
    /// [pipeline](Self::look_ahead) needs refilling. `committed` then describes the remaining
    /// operations, which must be applied before any other work. A halted applier ignores the entry.
    ///
    /// Fails and panics like [`handle`](Self::handle).
    fn apply(
        &mut self,
        committed: &mut Committed,
        send: &mut Transmit<'_>,
        should_continue: &mut ShouldContinue<'_>,
    ) -> Result<bool, ApplyPanic> {
        if !self.health.is_healthy() {
            self.assert_usable();
            self.count_effect(Effect::Halted);
            return Ok(true);
        }

        let nat_address = self.reply_writer.nat_address_for(committed.index);
        let resume_at = self.execute(committed, nat_address, None, send, should_continue)?;
        committed.part.position = resume_at.unwrap_or(committed.part.position);
        Ok(resume_at.is_none())
    }

    /// Sends buffered replies, and feedback for gateways and routers.
    ///
    /// Call this after each batch of work, before reporting the applied index.
    pub fn flush(&mut self, send: &mut Transmit<'_>) {
        self.reply_writer.flush_replies(send);
        self.reply_writer.flush_feedback(send);
    }

    /// Lets the service [begin](crate::StateMachine::begin) the first `upcoming` requests early.
    ///
    /// This is optional, and does nothing while earlier requests are in flight. The caller must
    /// then pass exactly that work to [`handle`](Self::handle), in order.
    #[inline]
    fn look_ahead<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        if self.pipeline.needs_refill(self.replicated.last_number()) && self.health.is_healthy() {
            self.pipeline.fill(
                &mut upcoming.into_iter(),
                &mut self.replicated,
                &self.health,
            );
        }
    }

    /// Whether the tables were [cold](ApplyReport::is_cold) when the queue last checked.
    #[inline]
    pub fn is_cold(&self) -> bool {
        self.is_cold
    }

    /// How long replies may stay buffered after executing `work`; see [`Work::slice`].
    #[inline]
    pub fn slice(&self, work: &Work) -> Duration {
        // While the tables are cold, replies are batched even though every operation waits for the
        // disk. Otherwise clients would send their next requests one by one, each costing its own
        // sync and datagrams.
        const COLD_SLICE: Duration = Duration::from_millis(2);

        if self.is_cold {
            COLD_SLICE
        } else {
            work.slice()
        }
    }

    /// Lets the service [prefetch](crate::StateMachine::prefetch) keys for `upcoming` requests if
    /// the tables are cold. Calling it is optional.
    fn prefetch<'a>(&mut self, upcoming: impl IntoIterator<Item = &'a Work>) {
        self.is_cold = self.store().is_some_and(|store| store.is_cold());
        if !self.is_cold || !self.health.is_healthy() {
            return;
        }

        for work in upcoming {
            match work {
                Work::Apply(committed) if committed.entry.kind == EntryKind::Request => {
                    let is_executed_here = |operation: &Committed| {
                        !operation.entry.read_only
                            || (operation.entry.replier == self.me && !operation.replayed)
                    };
                    for operation in committed.split().filter(is_executed_here) {
                        let result = catch(|| self.service().prefetch(&operation.body));
                        self.counters.record_prefetch(result);
                    }
                }
                Work::Query(DirectRead { body, .. })
                | Work::LocalRead {
                    query: LocalQuery::Request(body),
                    ..
                } => {
                    let result = catch(|| self.service().prefetch(body));
                    self.counters.record_prefetch(result);
                }
                _ => {}
            }
        }
    }

    /// Executes the next entry. Returns the position to resume at, or `None` if it is complete.
    ///
    /// `started` is set if the scheduler has already run the entry's only operation.
    fn execute(
        &mut self,
        committed: &Committed,
        nat_address: Option<Address>,
        started: Option<Started>,
        send: &mut Transmit<'_>,
        should_continue: &mut ShouldContinue<'_>,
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

        // A replayed entry is never answered: a sessionless client may have reused its RPC id
        // since, and would take the old reply for that of its new request.
        let is_replier = entry.replier == self.me && !replayed;
        let growth_before = scope::growth();
        let _metered = self.meter.enter();
        if is_replier {
            self.reply_writer.set_timing(committed.timing());
        }
        self.redirect_replies(entry, nat_address);

        // Sessions expire before the entry takes effect, so that a request which comes too late is
        // refused by every replica.
        let time = self.replicated.begin_entry(index, entry.time);
        let reports_changes = time < self.reports_changes_until;
        if reports_changes {
            wakes::begin(Recording::Writes);
        }
        let entry_context = EntryContext {
            index,
            time,
            verdict: self.health.skip_at(index),
            contains_panics: self.replicated.contains_panics(),
            is_tick: entry.kind == EntryKind::Tick,
        };

        let mut result = if entry.kind == EntryKind::Request {
            // If a bundle is being resumed, its callbacks have already run.
            let callbacks = if part.position == 0 {
                self.replicated
                    .run_callbacks(entry_context, &mut self.counters)
            } else {
                Ok(())
            };
            match callbacks {
                Ok(()) => {
                    // The operation number is filled in later, for each operation.
                    let context =
                        self.replicated
                            .context(0, time, self.sessions().caller(&entry.request));
                    let shared = RequestState {
                        is_replier,
                        session: self.replicated.enter_session(index, &entry.request),
                        context,
                    };
                    self.execute_operations(shared, committed, started, send, should_continue)
                }
                Err(panic) => Err(self.halt_at(committed, panic)),
            }
        } else {
            match self.execute_control_entry(entry_context, is_replier, committed, send) {
                Ok(effect) => {
                    self.finish_operation(is_replier, committed, effect, send);
                    should_continue(self, committed, effect);
                    Ok(None)
                }
                Err(panic) => Err(self.halt_at(committed, panic)),
            }
        };

        if self.replicated.containment().has_failures()
            && matches!(result, Ok(None))
            && !self.replicated.is_in_bundle()
        {
            result = self.end_failed_entry(committed, send).map(|()| None);
        }

        if reports_changes {
            self.report_changes(index);
        }
        self.reply_writer.set_redirect(None);
        self.table_growth += scope::growth() - growth_before;
        result
    }

    /// Returns the position to resume at if it has to pause.
    #[inline(never)]
    fn execute_operations(
        &mut self,
        mut shared: RequestState,
        committed: &Committed,
        mut started: Option<Started>,
        send: &mut Transmit<'_>,
        should_continue: &mut ShouldContinue<'_>,
    ) -> Result<Option<u8>, ApplyPanic> {
        let is_assigned = shared.is_replier;
        shared.is_replier &= !self.replicated.containment().is_undecided();
        let mut operations = committed.operations();
        loop {
            let operation = operations
                .advance()
                .expect("an entry ends with its last operation");
            // Duplicates are detected here, from the log alone. Suppose that a write commits and
            // its leader dies before the reply. The next leader may order the retransmission again,
            // and every replica then finds that seq in the session.
            let effect = match self.replicated.admit(shared.session, &operation.entry) {
                Admission::Execute if !operation.entry.is_refused() => {
                    self.execute_request(&mut shared, operation, &mut started, send)?
                }
                admission => {
                    // The scheduler only starts a request that its session is certain to admit. The
                    // write has already changed the state and may have been answered, so there is
                    // no way back.
                    assert!(
                        started.is_none(),
                        "entry {} has started, but its session refuses it",
                        operation.index
                    );
                    self.decline(admission, &shared, operation, send)
                }
            };

            let mut is_answered = shared.is_replier;
            if self.replicated.containment().has_failures() {
                let containment = self.replicated.containment_mut();
                shared.is_replier &= !containment.is_undecided();
                is_answered = shared.is_replier && effect != Effect::Skipped;
                if is_assigned && !is_answered {
                    containment.answer_later(operation);
                }
            }
            self.finish_operation(is_answered, operation, effect, send);
            let should_pause = !should_continue(self, operation, effect);
            // A `Member` is one operation of a bundle that was split for the scheduler. The others
            // come as work items of their own.
            if operation.part.is_last || committed.entry.request.bundling == Bundling::Member {
                return Ok(None);
            }
            if should_pause || self.pipeline.needs_refill(self.replicated.last_number()) {
                return Ok(Some(operation.part.position + 1));
            }
        }
    }

    /// Finishes an operation or a non-request entry.
    ///
    /// Every node queues the events that an operation produced, but only the replier sends them.
    #[inline(always)]
    fn finish_operation(
        &mut self,
        is_replier: bool,
        operation: &Committed,
        effect: Effect,
        send: &mut Transmit<'_>,
    ) {
        if self.replicated.has_new_messages() {
            let deliver: &mut replicated::Deliver<'_> =
                &mut |message, to| self.reply_writer.send_message(message, to, send);
            let may_send = is_replier && !self.replicated.containment().is_undecided();
            let deliver = if may_send { Some(deliver) } else { None };
            self.replicated
                .queue_events(operation.index, &mut self.counters, deliver);
        }

        // Even if there was no reply, or a gateway would hold the request's credit until it times
        // out.
        if is_replier && operation.entry.is_request() && !mutated!(FeedbackForgotten) {
            self.reply_writer.queue_feedback(&operation.entry.request);
        }
        self.replicated.finish_operation(operation.part);
        self.count_effect(effect);
    }

    /// Halts in the middle of an entry, with a state that must be reloaded.
    #[cold]
    fn halt_at(&mut self, operation: &Committed, panic: Panic) -> ApplyPanic {
        let failures = self.undecided_failures(operation.index, false);
        let failure = failures.and_then(|(halt, _)| halt.failure);
        let halt = Halt {
            index: operation.index,
            position: operation.part.position,
            cause: panic.cause,
            failure: failure.filter(|_| panic.is_contained),
        };
        self.record_halt(halt);
        ApplyPanic::new(operation, self.calls.name_of(&operation.body), panic)
    }

    fn record_halt(&mut self, halt: Halt) {
        self.health.record_panic(halt);
        self.drop_waiting_reads(Unavailable::Halted(halt.index));
    }

    fn undecided_failures(&self, index: LogIndex, is_intact: bool) -> Option<(Halt, Panic)> {
        let containment = self.replicated.containment();
        let obeyed = self.health.skip_at(index);
        containment.halt(index, obeyed, is_intact, |body| {
            self.calls.method_byte(body)
        })
    }

    /// Ends an entry in which calls have failed, or halts until the cluster has agreed to that.
    #[cold]
    fn end_failed_entry(
        &mut self,
        entry: &Committed,
        send: &mut Transmit<'_>,
    ) -> Result<(), ApplyPanic> {
        let Some((halt, panic)) = self.undecided_failures(entry.index, true) else {
            self.settle_failures(self.health.skip_at(entry.index), send);
            return Ok(());
        };

        let failed = self
            .replicated
            .containment()
            .failed_operation(halt.position);
        let operation = failed.unwrap_or(entry);
        let panic = ApplyPanic::new(operation, self.calls.name_of(&operation.body), panic);
        // In `unreplicated` mode, there is no other node to ask.
        if !self.replicated.has_logged_settings() {
            tracing::error!(reason = panic.to_string(), "a call has failed");
            self.settle_failures(Skip::default(), send);
            return Ok(());
        }
        self.record_halt(halt);
        Err(panic)
    }

    #[cold]
    fn resume_after(&mut self, index: LogIndex, verdict: Skip, send: &mut Transmit<'_>) -> Effect {
        // A snapshot may have replaced the state since.
        if self
            .halt()
            .is_some_and(|it| it.index == index && it.is_intact())
        {
            self.health.resume();
            self.reply_writer.set_timing(None);
            self.settle_failures(verdict, send);
        }
        Effect::Settings
    }

    /// Records the replies to the entry's failed operations, and sends those that have waited.
    fn settle_failures(&mut self, verdict: Skip, send: &mut Transmit<'_>) {
        let (failed, unanswered) = self.replicated.containment_mut().finish();
        for (session, operation) in &failed {
            let reply = self.reply_writer.cleared_reply();
            explain_failure(verdict, reply);
            self.replicated.record_reply(*session, operation, reply);
            let is_replier = unanswered.iter().any(|it| it.part == operation.part);
            self.calls.count(
                &operation.body,
                operation.entry.request.key,
                is_replier,
                reply,
            );
        }

        // The reads among them weren't executed, and their clients retransmit.
        for Committed { index, entry, .. } in &unanswered {
            let nat_address = self.reply_writer.nat_address_for(*index);
            self.redirect_replies(entry, nat_address);
            if self.resend_reply(&entry.request, send) != Effect::ReplyRetransmitted {
                self.reply_writer.queue_feedback(&entry.request);
            }
        }
        self.reply_writer.set_redirect(None);
    }

    /// A symmetric NAT shows each node a different port, and would drop our reply to the port that
    /// the leader saw. The session keeps the logged address, which is replicated state.
    #[inline(always)]
    fn redirect_replies(&mut self, entry: &Entry, nat_address: Option<Address>) {
        self.reply_writer
            .set_redirect(nat_address.map(|nat_address| NatRedirect {
                logged_address: entry.request.client,
                nat_address,
            }));
    }

    /// Handles a write that has panicked. Fails unless the entry can go on without it.
    #[cold]
    fn fail_write(
        &mut self,
        session: Option<Handle>,
        operation: &Committed,
        panic: Panic,
    ) -> Result<Effect, ApplyPanic> {
        if !self.replicated.contains_panics() || panic.is_local() {
            return Err(self.halt_at(operation, panic));
        }

        self.note_failed_write(session, operation);
        match self.replicated.contain(operation.part.position, panic) {
            Ok(()) => Ok(Effect::Skipped),
            Err(panic) => Err(self.halt_at(operation, panic)),
        }
    }

    /// Leaves out a write that the cluster has dropped or we have given up, and returns whether it
    /// is one. For format 2.
    #[cold]
    fn omit_write(
        &mut self,
        session: Option<Handle>,
        operation: &Committed,
        context: &QueryContext,
    ) -> bool {
        let position = operation.part.position;
        let call = CallId::operation(operation.index, position);
        let containment = self.replicated.containment_mut();
        let is_omitted = self.health.should_skip_operation(operation.index, position)
            || containment.note_given_up(call, position, || Panic::given_up(Cause::Write));
        if is_omitted {
            self.replicated.omit_write(context, &operation.body);
            self.note_failed_write(session, operation);
        }
        is_omitted
    }

    fn note_failed_write(&mut self, session: Option<Handle>, operation: &Committed) {
        self.counters.writes_failed += 1;
        self.reply_writer.cleared_reply().refuse(WRITE_FAILED);
        self.replicated
            .containment_mut()
            .fail_operation(session, operation);
    }

    #[inline(never)]
    fn execute_control_entry(
        &mut self,
        entry_context: EntryContext,
        is_replier: bool,
        Committed { entry, body, .. }: &Committed,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        // Settings and ticks run the callbacks themselves, because they first have to switch the
        // timeline or correct the clock that the callbacks see.
        if entry.kind == EntryKind::Settings {
            return self.change_settings(entry_context, body);
        }
        if entry.kind == EntryKind::Tick {
            return self.execute_tick(entry_context, is_replier, body, send);
        }

        self.replicated
            .run_callbacks(entry_context, &mut self.counters)?;
        Ok(match entry.kind {
            EntryKind::Request | EntryKind::Settings | EntryKind::Tick => {
                unreachable!("requests, settings and ticks are handled earlier")
            }
            EntryKind::SessionOpen => {
                self.open_session(entry_context, is_replier, entry, body, send)?
            }
            EntryKind::TermStart => Effect::TermStart,
            EntryKind::Membership => {
                let epoch = Membership::parse(body).map_or(0, |membership| membership.epoch);
                self.reply_writer.raise_epoch(epoch);
                Effect::Membership
            }
        })
    }

    #[cold]
    fn change_settings(
        &mut self,
        entry_context: EntryContext,
        body: &[u8],
    ) -> Result<Effect, Panic> {
        let settings = Settings::parse(body).expect("the node core has parsed the settings");
        self.replicated
            .prepare_for_settings(entry_context.index, &settings);
        self.replicated
            .run_callbacks(entry_context, &mut self.counters)?;

        let previous = Arc::clone(&self.settings().service);
        self.replicated.change_settings(settings)?;
        self.calls
            .follow_version(self.replicated.service(), entry_context.index);
        self.reply_writer.apply_settings(self.replicated.settings());
        self.replicated
            .recheck_sessions(entry_context, &previous, &mut self.counters)?;
        self.replicated
            .close_sessions(entry_context, &mut self.counters)?;
        tracing::debug!(
            index = entry_context.index,
            version = self.settings().service_version(),
            sessions = self.sessions().len(),
            "applied new settings"
        );
        Ok(Effect::Settings)
    }

    /// Handles a request that won't reach the service, and replies if appropriate.
    #[cold]
    fn decline(
        &mut self,
        admission: Admission,
        shared: &RequestState,
        operation: &Committed,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let index = operation.index;
        let request = &operation.entry.request;
        let is_replier = shared.is_replier;
        match admission {
            // The leader made these two decisions and logged them. Replicas can't decide for
            // themselves, because their table sizes and their builds may differ.
            Admission::Execute if request.is_refused && request.is_over_quota => {
                self.refuse_over_quota(shared, operation, send)
            }
            Admission::Execute if request.is_refused => {
                self.refuse(shared, operation, refusal::CLASSIFY_PANICKED, send)
            }
            // The only other reason to refuse an entry is a write under a read-only key.
            Admission::Execute => {
                self.counters.writes_forbidden += 1;
                let compatibility = request
                    .session
                    .map(|session| self.sessions().compatibility(session.client))
                    .unwrap_or_default();
                let reason = refusal::read_only_key(compatibility, &self.settings().service);
                self.refuse(shared, operation, &reason, send)
            }
            Admission::Refuse => {
                let reason = refusal::incompatible_client(&self.settings().service);
                self.refuse(shared, operation, &reason, send)
            }
            Admission::Duplicate(remembered) => {
                if is_replier {
                    let reply = Response::for_duplicate(&remembered, index, &mut self.counters);
                    self.reply_writer
                        .send(request, &reply, &mut self.counters, send);
                }
                Effect::Duplicate
            }
            // This may be a copy of a write that ran before the session ended, and nothing
            // remembers that any more. So it must not be executed.
            Admission::Expired => {
                if is_replier {
                    let reply = Response::empty(Some(index), Some(ReplyStatus::Expired));
                    self.reply_writer
                        .send(request, &reply, &mut self.counters, send);
                }
                Effect::Expired
            }
            // The session can't record this seq yet. DROP only says "not now", so the client tries
            // again once the window has moved.
            Admission::AboveWindow => {
                if is_replier {
                    self.reply_writer
                        .send_drop(request, &mut self.counters, send);
                }
                Effect::AboveWindow
            }
            Admission::Early => {
                // One DROP stands for a whole bundle, but its first operation may be a read.
                if is_replier && (operation.part.position == 0 || operation.part.is_last) {
                    self.reply_writer
                        .send_early_drop(request, &mut self.counters, send);
                }
                Effect::Early
            }
            // The client has its reply or has abandoned the operation, so it needs no answer.
            Admission::BelowWindow => Effect::BelowWindow,
        }
    }

    /// Refuses an admitted request.
    ///
    /// The refusal is cached, so a retransmission is refused too, even if `reason` no longer
    /// applies.
    fn refuse(
        &mut self,
        shared: &RequestState,
        operation: &Committed,
        reason: &str,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let Committed {
            index, ref entry, ..
        } = *operation;
        let reply = self.reply_writer.cleared_reply();
        reply.refuse(reason);
        self.replicated
            .record_reply(shared.session, operation, reply);
        // Every node refuses a read, but only one would have executed it.
        if shared.is_replier || !entry.read_only {
            self.calls
                .count(&operation.body, entry.request.key, shared.is_replier, reply);
        }

        if shared.is_replier {
            self.reply_writer
                .send_reply(&entry.request, index, &mut self.counters, send);
        }
        Effect::Refused
    }

    /// Refuses a write that exceeds the quota.
    ///
    /// If the write's idempotency key shows that it already ran, repeats the original reply
    /// instead.
    fn refuse_over_quota(
        &mut self,
        shared: &RequestState,
        operation: &Committed,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let reply = self.reply_writer.cleared_reply();
        // Suppose that a write was executed, its reply was lost, and the caller retries it in a new
        // session after the tables have filled up. A refusal would say that it never ran.
        let is_repeat = self
            .replicated
            .repeat_reply(&operation.body, &shared.context, reply);
        if !is_repeat {
            self.counters.writes_over_quota += 1;
            let reason = refusal::over_quota(self.settings().table_quota().bytes());
            return self.refuse(shared, operation, &reason, send);
        }

        reply_writer::finish_reply(reply, &mut self.counters);
        self.replicated
            .record_reply(shared.session, operation, reply);
        if shared.is_replier {
            self.reply_writer.send_reply(
                &operation.entry.request,
                operation.index,
                &mut self.counters,
                send,
            );
        }
        Effect::Duplicate
    }

    /// Only collects the result from `started` if a worker already ran the request.
    #[inline(always)]
    fn execute_request(
        &mut self,
        RequestState {
            is_replier,
            session,
            context,
        }: &mut RequestState,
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
        // A read changes nothing, so only its replier executes it. The others have already done
        // their part by updating the session.
        if entry.read_only && !*is_replier {
            return Ok(Effect::ReadElsewhere);
        }

        // Services use this as a unique id, and the operations of a bundle share their log index.
        context.index = self.replicated.last_number() + 1;
        // If a worker ran the request, it was answered and counted when its job completed.
        let runs_here = started.is_none();
        let mut effect = if entry.read_only {
            Effect::Queried
        } else {
            Effect::Wrote
        };

        let is_skipped = self.health.should_skip_operation(index, part.position);
        if (is_skipped || self.health.has_given_up())
            && runs_here
            && !entry.read_only
            && self.replicated.contains_panics()
            && self.omit_write(*session, operation, context)
        {
            return Ok(Effect::Skipped);
        }

        let reply = self.reply_writer.cleared_reply();
        if !runs_here {
            if let Some(Started::Write(mut job)) = started.take() {
                self.table_growth += job.table_growth();
                let executed = job.retire(&mut self.replicated, reply);
                self.scheduler.recycle(job);
                if let Err(panic) = executed {
                    return self.fail_write(*session, operation, panic);
                }
            }
        } else if is_skipped {
            skip_operation(operation, reply);
            effect = Effect::Skipped;
        } else if entry.read_only {
            let service = self.replicated.service();
            // The service itself must complete a read that it has begun.
            let has_begun = self.pipeline.is_ahead(self.replicated.last_number());
            let slow_reads = (!has_begun).then_some(&self.slow_reads);
            let copy = QueuedRead::Logged(index, ReadName::of(&entry.request));
            // The node has told the client to take this read elsewhere, so it would run twice.
            if self.running_reads.is_withdrawn(copy)
                && !has_begun
                && !mutated!(WithdrawnReadExecuted)
            {
                return Ok(Effect::ReadElsewhere);
            }
            let method = self.calls.tag_of(body);
            if self.running_reads.refuses(method) && !has_begun {
                return Ok(Effect::ReadElsewhere);
            }
            self.running_reads.set_method(method);
            // If the read turns out to be slow, this lets the network thread answer a
            // retransmission with IN_PROGRESS while we are inside the service.
            self.running_reads.enter(&entry.request);
            let offer = run_query(
                (service, &self.calls),
                slow_reads,
                context,
                body,
                reply,
                &mut self.counters,
            );
            self.running_reads.leave();
            if let Some(offer) = offer {
                let client = self.reply_writer.destination(entry.request.client);
                self.add_slow_read(offer, Reader::logged(operation, client), (index, &*context));
                return Ok(effect);
            }
        } else {
            let running = || self.replicated.running(index, part.position);
            let shown = self.calls.shown(body, running);
            let result = show(
                shown,
                #[inline(always)]
                || self.replicated.apply_write(context, body, reply),
            );
            if let Err(panic) = result {
                return self.fail_write(*session, operation, panic);
            }
        }

        reply_writer::finish_reply(reply, &mut self.counters);
        // Cached replies are replicated state. Only one node has a read's reply, so caching it
        // would make that node diverge.
        if !entry.read_only || mutated!(ReadChangesState) {
            self.replicated.record_reply(*session, operation, reply);
        }
        if runs_here {
            self.calls
                .count(body, entry.request.key, *is_replier, reply);
            if *is_replier {
                self.reply_writer
                    .send_reply(&entry.request, index, &mut self.counters, send);
            }
        }
        Ok(effect)
    }

    /// Opens a session, sends its id to the client and notifies the service.
    ///
    /// Incompatible clients get a session too, because that is where refusals are cached.
    fn open_session(
        &mut self,
        entry_context: EntryContext,
        is_replier: bool,
        entry: &Entry,
        client_hello: &[u8],
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        let (compatibility, difference) =
            Compatibility::from_client_hello(client_hello, &self.settings().service);
        let client = self
            .replicated
            .open_session(entry_context.index, entry, compatibility);
        if !compatibility.is_compatible() {
            self.counters.sessions_of_other_services += 1;
        }

        if is_replier && let Some(nonce) = entry.request.session {
            // The reply carries the new id, and echoes the nonce by which the client recognizes it.
            let request = RequestHead {
                session: Some(self.settings().opened_session(client, nonce)),
                ..entry.request
            };
            let Settings {
                ref service,
                reply_max,
                ..
            } = *self.settings();
            let rejection = difference.map(|difference| {
                refusal::incompatible_client_hello(client_hello.len(), &difference, service)
            });
            let rejection = rejection
                .filter(|rejection| rejection.len() <= reply_max)
                .unwrap_or_default();
            self.reply_writer.send(
                &request,
                &Response::session_opened(client, rejection.as_bytes()),
                &mut self.counters,
                send,
            );
        }

        self.replicated
            .close_sessions(entry_context, &mut self.counters)?;
        self.replicated
            .notify_session_opened(entry_context, client, &mut self.counters)?;
        Ok(Effect::SessionOpened)
    }

    /// Applies a tick entry's clock correction, timers and session updates, in that order.
    fn execute_tick(
        &mut self,
        entry_context: EntryContext,
        is_replier: bool,
        body: &Bytes,
        send: &mut Transmit<'_>,
    ) -> Result<Effect, Panic> {
        let mut tick_entry =
            TickEntry::parse(body).expect("the node core has parsed the tick entry");
        if mutated!(CallbacksBeforeCorrection) {
            self.replicated
                .run_callbacks(entry_context, &mut self.counters)?;
            self.fire_timers(entry_context, std::mem::take(&mut tick_entry.timers_max))?;
        }
        // The first entry after an outage may both correct the clock and fire timers.
        if let Some(zero) = tick_entry.clock {
            self.replicated
                .correct_clock(entry_context, zero, tick_entry.may_go_back);
        }
        self.replicated
            .run_callbacks(entry_context, &mut self.counters)?;
        self.fire_timers(entry_context, tick_entry.timers_max)?;

        for update in tick_entry.updates {
            let was_open = self.replicated.update_session(entry_context.index, &update);
            if !is_replier {
                continue;
            }

            // Seq 0 marks an update, whose number takes the place of `first_unacked`.
            let session = Some(Session {
                client: update.client,
                seq: 0,
                first_unacked: update.number.into(),
            });
            let request = RequestHead {
                client: update.address,
                rid: update.rid,
                key: update.key,
                credential: Credential::new(update.key_epoch, 0),
                session,
                ..RequestHead::NONE
            };
            let status = if was_open {
                None
            } else {
                Some(ReplyStatus::Expired)
            };
            let reply = Response::empty(Some(entry_context.index), status);
            let header =
                (self.reply_writer.header_fields()).with_order(self.settings().keeps_order());
            (self.reply_writer).send_as(header, &request, &reply, &mut self.counters, send);
            self.reply_writer.queue_feedback(&request);
        }

        self.replicated
            .close_sessions(entry_context, &mut self.counters)?;
        Ok(Effect::Tick)
    }

    fn fire_timers(&mut self, entry_context: EntryContext, count_max: u16) -> Result<(), Panic> {
        // Such a tick is no barrier, so workers may be holding some of the timers.
        if count_max == 0 {
            return Ok(());
        }

        let added = self
            .replicated
            .timer_count()
            .saturating_sub(self.timers_left);
        let store = self.store().cloned();
        let is_cold = || store.as_ref().is_some_and(|store| store.is_cold());
        let has_backlog =
            self.replicated
                .fire_timers(entry_context, count_max, is_cold, &mut self.counters)?;

        self.counters.ticks_with_timer_backlog += u64::from(has_backlog);
        self.timers_left = self.replicated.timer_count();
        if has_backlog != self.timer_run.has_backlog {
            tracing::debug!(
                index = entry_context.index,
                pending = self.timers_left,
                "a backlog of timers has {}",
                if has_backlog { "started" } else { "ended" }
            );
        }
        self.timer_run = TimerRun {
            has_backlog,
            added: added as u32,
            duration: None,
        };
        Ok(())
    }

    /// Records how long the tick entry that was just applied took to execute.
    ///
    /// This only affects the ticks that this node proposes later. Timers that the driver doesn't
    /// measure are assumed to take no time.
    pub fn record_tick_duration(&mut self, duration: Duration) {
        // Later ticks that only carry session updates must not replace the measurement.
        self.timer_run.duration.get_or_insert(duration);
    }

    /// Answers a direct read, treating it as a retransmission if the session has closed or has
    /// already seen this operation.
    ///
    /// A read that must be refused, or that a new service version classifies as a write, needs a
    /// log entry. It gets no reply, so the client retransmits it to all nodes.
    fn answer_read(&mut self, read: &DirectRead, send: &mut Transmit<'_>) -> Effect {
        let DirectRead { request, body, .. } = read;
        // The node has told the client to take this read elsewhere, so it would run twice.
        if self
            .running_reads
            .is_withdrawn(QueuedRead::Direct(read.number))
            && !mutated!(WithdrawnReadExecuted)
        {
            return self.count_effect(Effect::ReadElsewhere);
        }
        if !self.sessions().may_read_directly(request) {
            return self.resend_reply(request, send);
        }
        // By the leader's clock a session has expired, but only an entry can end it. The read could
        // otherwise show a lock as held after its lease has run out.
        if guard!(
            "read-before-due-expiry",
            read.misses_deadline(self.replicated.next_expiry())
        ) {
            return self.postpone(read.clone());
        }

        let method = self.calls.tag_of(body);
        if self.running_reads.refuses(method) {
            return self.count_effect(Effect::ReadElsewhere);
        }
        self.running_reads.set_method(method);

        let index = self.applied();
        let sessions = self.sessions();
        let mut context = self.replicated.context(
            self.replicated.last_number(),
            sessions.time(),
            sessions.caller(request),
        );
        let reply = self.reply_writer.cleared_reply();
        self.running_reads.enter(request);
        if let Some(recording) = read.recording() {
            wakes::begin(recording);
        }
        let (offer, expiry) = time_use::observe(&mut context, |context| {
            run_query(
                (self.replicated.service(), &self.calls),
                Some(&self.slow_reads),
                context,
                body,
                reply,
                &mut self.counters,
            )
        });
        self.running_reads.leave();
        let keys = read.wait.is_some().then(wakes::finish);
        if let Some(offer) = offer {
            let effect = self.add_slow_read(offer, Reader::Client(read.clone()), (index, &context));
            return self.count_effect(effect);
        }
        if let Some(keys) = keys {
            return self.answer_waiting_read(read.clone(), keys, expiry, send);
        }
        // Only executing the read shows whether its reply depends on the time.
        if guard!("read-with-stale-time", read.has_stale_reply(expiry)) {
            return self.postpone(read.clone());
        }

        // A refusal promises that no copy will ever be executed, which only a cached refusal can
        // guarantee. Without an entry we stay silent, and the client retries through the log.
        if !reply.needs_log_entry() || read.has_entry() {
            reply_writer::finish_reply(reply, &mut self.counters);
            self.calls.count(body, request.key, true, reply);
            self.reply_writer
                .send_reply(request, index, &mut self.counters, send);
        }
        self.count_effect(Effect::Queried)
    }

    /// Answers or holds a waiting read that has just run on this thread.
    #[inline(never)]
    fn answer_waiting_read(
        &mut self,
        read: DirectRead,
        keys: wakes::Keys,
        expiry: Option<Instant>,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let mut reply = Reply::new(0);
        self.reply_writer.swap_reply(&mut reply);
        let result = ReadResult {
            index: self.applied(),
            header: self.reply_writer.header_fields(),
            reply: &mut reply,
            panic: None,
            expiry,
            keys,
            changed_at: self.replicated.changed_at(),
        };
        let (writer, counters) = (&mut self.reply_writer, &mut self.counters);
        let finished = Reader::Client(read).answer(result, writer, counters, &mut self.calls, send);
        self.reply_writer.swap_reply(&mut reply);

        let effect = match finished {
            Finished::Done => Effect::Queried,
            _ => Effect::ReadPostponed,
        };
        self.report_finished(finished);
        self.count_effect(effect)
    }

    /// Hands a time-dependent read back to the node, to retry after the next entry. Answering it by
    /// the leader's clock could report a value as expired that reappears after a failover.
    #[cold]
    fn postpone(&mut self, read: DirectRead) -> Effect {
        self.executed_reads
            .get_or_insert_default()
            .postponed
            .push(read);
        Effect::ReadPostponed
    }

    #[inline(never)]
    fn read_locally(&mut self, id: LocalReadId, query: &LocalQuery) -> Effect {
        let local_reply = match query {
            LocalQuery::Request(body) => {
                let context = self.context_of(Caller::NONE);
                if let Some(offer) = self.query_locally(&context, body, true) {
                    let place = (self.applied(), &context);
                    let effect = self.add_slow_read(offer, Reader::Local(id, body.clone()), place);
                    return self.count_effect(effect);
                }
                let reply = self.reply_writer.reply();
                self.calls.count(body, Caller::NONE.key, true, reply);
                LocalReply::from_reply(id, reply)
            }
            LocalQuery::Metrics => {
                LocalReply::collect_metrics(id, self.replicated.service(), &mut self.counters)
            }
        };

        self.local_replies.push(local_reply);
        self.count_effect(Effect::ReadLocally)
    }

    /// Executes a read as the holder of `key`, or as an operator without one. The key isn't
    /// verified, because the caller has loaded a backup and therefore has all the data already.
    ///
    /// # Panics
    /// After an earlier error, or unless [`is_at_index`](Self::is_at_index).
    pub fn read_as(
        &mut self,
        key: Option<ClientKey>,
        request: &Bytes,
    ) -> Result<Bytes, LocalReadError> {
        assert!(
            self.health.is_healthy() && self.is_at_index(),
            "only the state after a whole entry can be read"
        );
        let caller = key.map_or(Caller::OPERATOR, |key| Caller {
            client: None,
            key: key.number,
            is_operator: key.rights & ClientKey::OPERATE != 0,
        });
        self.query_locally(&self.context_of(caller), request, false);
        local::reply_to_result(self.last_reply())
    }

    fn context_of(&self, caller: Caller) -> QueryContext {
        let time = self.sessions().time();
        self.replicated
            .context(self.replicated.last_number(), time, caller)
    }

    /// Leaves the result in [`last_reply`](Self::last_reply), unless it returns an offer.
    #[inline]
    fn query_locally(
        &mut self,
        context: &QueryContext,
        body: &Bytes,
        may_use_view: bool,
    ) -> Option<ViewOffer> {
        let reply = self.reply_writer.cleared_reply();
        let offer = run_query(
            (self.replicated.service(), &self.calls),
            may_use_view.then_some(&self.slow_reads),
            context,
            body,
            reply,
            &mut self.counters,
        );
        reply_writer::finish_reply(reply, &mut self.counters);
        offer
    }

    /// Starts a read on the offered view, or makes it wait for one.
    #[cold]
    fn add_slow_read(
        &mut self,
        offer: ViewOffer,
        reader: Reader,
        place: (LogIndex, &QueryContext),
    ) -> Effect {
        let effect = match reader {
            Reader::Local(..) => Effect::ReadLocally,
            Reader::Client(_) => Effect::Queried,
        };
        let header = self.reply_writer.header_fields();
        let has_started = self.slow_reads.add(
            (offer, reader),
            &self.calls,
            place,
            header,
            &mut self.counters,
        );
        if has_started {
            effect
        } else {
            Effect::ReadPostponed
        }
    }

    /// Takes a read that has just got its view, before the queue yields it.
    pub fn take_slow_read(&mut self) -> Option<Box<SlowRead>> {
        self.slow_reads.take_ready()
    }

    /// Takes a waiting read that may get a view now. It must be passed to [`handle`](Self::handle)
    /// before any other work.
    pub fn take_waiting_read(&mut self) -> Option<Work> {
        if self.can_retry_read() {
            self.slow_reads.take_retry()
        } else {
            None
        }
    }

    /// Whether a waiting read may get a view now, so that the queue executes it next.
    pub fn can_retry_read(&self) -> bool {
        // In the middle of a bundle, or while workers are ahead, the state matches no log index.
        self.has_read_to_retry() && self.is_at_index()
    }

    #[inline]
    fn has_read_to_retry(&self) -> bool {
        self.slow_reads.has_retry() && !self.pipeline.is_ahead(self.replicated.last_number())
    }

    /// Accepts a read that has [run](SlowRead::run) and replies to its client.
    pub fn finish_slow_read(&mut self, mut read: SlowRead, send: &mut Transmit<'_>) {
        if mutated!(ViewTakenLate) && self.health.is_healthy() && self.is_at_index() {
            read.run_again(self.service());
        }
        let finished = self.slow_reads.finish(
            read,
            self.replicated.changed_at(),
            &mut self.reply_writer,
            &mut self.counters,
            &mut self.calls,
            send,
        );
        self.report_finished(finished);
    }

    fn report_finished(&mut self, finished: Finished) {
        match finished {
            Finished::Done => {}
            Finished::Postponed(read) => _ = self.postpone(*read),
            Finished::Held {
                read,
                index,
                keys,
                expiry,
            } => self.hold(*read, index, keys, expiry),
            Finished::Local(reply) => self.local_replies.push(reply),
        }
    }

    /// The clients' reads that are running on a view or waiting for one.
    pub fn slow_reads(&self) -> impl Iterator<Item = &RequestHead> {
        self.slow_reads.requests()
    }

    fn drop_waiting_reads(&mut self, reason: Unavailable) {
        self.slow_reads
            .drop_waiting(reason, &mut self.local_replies, &mut self.counters);
    }

    /// Answers a retransmission from the reply cache. It has no log entry, so it must not modify
    /// the session table.
    fn resend_reply(&mut self, request: &RequestHead, send: &mut Transmit<'_>) -> Effect {
        let Some(session) = request.session else {
            return self.count_effect(Effect::NoCachedReply);
        };

        // The node may have accepted the request before it had the revocation in its log, and the
        // client may since have opened a session with a key of a later epoch.
        let lookup = if self
            .settings()
            .is_revoked(request.key, request.credential.epoch())
        {
            Lookup::NoSession
        } else {
            self.sessions()
                .lookup(session.client, request.key, session.seq)
        };
        let reply = match &lookup {
            Lookup::Executed(remembered) => {
                // Not `applied`: the write may belong to the bundle that we have paused in, and the
                // client's position must cover it.
                Response::for_duplicate(remembered, self.last_begun(), &mut self.counters)
            }
            // A session's id is the index that opened it, so an id above the applied index only
            // means that we lag. Answering EXPIRED would make the client drop a live session.
            Lookup::NoSession if (1..=self.applied()).contains(&session.client) => {
                Response::empty(None, Some(ReplyStatus::Expired))
            }
            Lookup::NotExecuted | Lookup::BelowWindow | Lookup::NoSession => {
                guard!(
                    "unopened-session-called-expired",
                    matches!(lookup, Lookup::NoSession)
                );
                return self.count_effect(Effect::NoCachedReply);
            }
        };

        self.reply_writer
            .send(request, &reply, &mut self.counters, send);
        self.reply_writer.queue_feedback(request);
        self.count_effect(Effect::ReplyRetransmitted)
    }

    #[inline(always)]
    fn count_effect(&mut self, effect: Effect) -> Effect {
        self.counters.count(effect);
        effect
    }

    /// Slow reads go first, or a steady stream of work would starve them.
    #[inline]
    fn must_wait_for_reads(&self, work: &Work) -> bool {
        let continues_bundle = || matches!(work, Work::Apply(next) if next.part.position > 0);
        self.slow_reads.has_ready() || (self.has_read_to_retry() && !continues_bundle())
    }

    /// Decides how to execute `work`, which `upcoming` follows.
    #[inline(always)]
    fn route<'a>(&mut self, work: &Work, mut upcoming: impl Iterator<Item = &'a Work>) -> Route {
        if self.must_wait_for_reads(work) {
            return Route::Wait;
        }
        if self.scheduler.can_bypass(&mut self.replicated, work) {
            return Route::Now;
        }

        self.route_by_scheduler(work, &mut upcoming)
    }

    #[inline(never)]
    fn route_by_scheduler(
        &mut self,
        work: &Work,
        upcoming: &mut dyn Iterator<Item = &Work>,
    ) -> Route {
        let (scheduler, mut borrowed) = self.split_for_scheduler();
        scheduler.route(&mut borrowed, work, upcoming)
    }

    /// Queues `work` with the `plan` that [`route`](Self::route) just returned for it.
    ///
    /// Unless the work fails, `step` later yields the ticket exactly once, in
    /// [`SchedulerAction::Executed`] or in a job.
    fn schedule(&mut self, work: Work, plan: Plan) -> Ticket {
        let nat_address = match &work {
            Work::Apply(entry) => self.reply_writer.nat_address_for(entry.index),
            _ => None,
        };
        self.scheduler
            .push(self.replicated.sessions(), (work, plan), nat_address)
    }

    /// Starts, executes or retires one scheduled work item, if any is ready.
    fn step(&mut self, send: &mut Transmit<'_>) -> Result<Option<SchedulerAction>, ApplyPanic> {
        let (scheduler, mut borrowed) = self.split_for_scheduler();
        let Some(next) = scheduler.next_action(&mut borrowed) else {
            return Ok(None);
        };
        Ok(Some(match next {
            NextAction::Retire => self.retire(send)?,
            NextAction::Return(step) => step,
            NextAction::Run(mut job) => {
                job.run();
                let step = SchedulerAction::Executed(job.ticket(), job.cost());
                self.complete(job, send);
                step
            }
        }))
    }

    /// Accepts a job that has [run](Job::run) and replies to its client.
    pub fn complete(&mut self, job: Box<Job>, send: &mut Transmit<'_>) {
        let (scheduler, mut borrowed) = self.split_for_scheduler();
        let finished = scheduler.complete(&mut borrowed, job, send);
        self.report_finished(finished);
    }

    /// Pops the oldest scheduled work and executes whatever a worker hasn't already done.
    fn retire(&mut self, send: &mut Transmit<'_>) -> Result<SchedulerAction, ApplyPanic> {
        let Retired {
            ticket,
            cost,
            work,
            nat_address,
            started,
        } = self.scheduler.pop();
        // Work that has started has yielded its ticket already, and each is yielded only once.
        let step = if started.is_some() {
            SchedulerAction::Retired
        } else {
            SchedulerAction::Executed(ticket, cost)
        };

        match work {
            Work::Query(read) if started.is_some() => {
                self.report_executed(&read);
                self.count_effect(Effect::Queried);
            }
            Work::LocalRead { .. } if started.is_some() => {
                _ = self.count_effect(Effect::ReadLocally)
            }
            Work::Apply(operation) if self.health.is_healthy() => {
                self.execute(&operation, nat_address, started, send, &mut |_, _, _| true)?;
            }
            work => _ = self.handle(work, send)?,
        }
        Ok(step)
    }

    fn split_for_scheduler(&mut self) -> (&mut Scheduler, BorrowedApplier<'_>) {
        let borrowed = BorrowedApplier {
            replicated: &mut self.replicated,
            reply_writer: &mut self.reply_writer,
            slow_reads: &mut self.slow_reads,
            counters: &mut self.counters,
            calls: &mut self.calls,
            running_reads: &self.running_reads,
            health: &self.health,
            meter: &self.meter,
        };
        (&mut self.scheduler, borrowed)
    }

    /// Captures the replicated state so that another thread can write it as a snapshot.
    ///
    /// Panics after an earlier error, or unless [`is_at_index`](Self::is_at_index).
    pub fn freeze(&self) -> Frozen {
        assert!(
            self.health.is_healthy(),
            "there is no state to snapshot after an error"
        );
        assert!(
            self.is_at_index(),
            "cannot snapshot with scheduled work pending or in the middle of a bundle"
        );

        // Without a disk, only a snapshot can bring the state to a restarted node. A build with a
        // flaw must then write whatever still decodes, or its cluster could never replace it.
        let is_lenient =
            self.store().is_none() && self.settings().service.format() == Format::FIRST;
        let _rules = is_lenient.then(|| Rules::enter(Format::FIRST));
        self.replicated.freeze(StoreVersion {
            growth: self.table_growth,
            generation: self.store().map_or(0, |store| store.generation()),
        })
    }

    /// Serializes the current state as a snapshot.
    ///
    /// Panics like [`Applier::freeze`], and if the service fails to write its state.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        Box::new(self.freeze())
            .write(&mut bytes)
            .expect("writing to a vector cannot fail");
        bytes
    }

    /// Replaces the replicated state with a snapshot, which must extend to the end of `from`.
    ///
    /// Some [`RestoreError`]s leave the state unspecified. The node must then stop, because further
    /// calls panic.
    pub fn restore(&mut self, from: &mut dyn Read) -> Result<(), RestoreError> {
        let (tables, version) = frozen::read_tables(from, &self.table_destination)?;
        // The tables on disk belong to the state that is being replaced, so the next checkpoint
        // must not build on them.
        if let Some(store) = self.store() {
            store.detach();
        }
        self.restore_with(tables, (version, from))
    }

    /// Like [`restore`](Self::restore), for a state whose tables are already on disk and need not
    /// be read.
    ///
    /// `info` must identify the newest checkpoint, or a snapshot that the store [has](Store::has).
    /// Panics if there is no checkpoint.
    pub fn resume(&mut self, info: &SnapshotInfo) -> Result<(), RestoreError> {
        let store = Arc::clone(self.store().expect("only a durable node has checkpoints"));
        let (tables, mut rest) = store.resume(info.id)?;
        let version = crate::restore::read_array(&mut rest).map(u16::from_be_bytes);
        let restored = version.and_then(|version| self.restore_with(tables, (version, &mut rest)));
        // If the file couldn't be read, report that rather than the error it caused.
        restored.map_err(|error| store.check().err().map_or(error, RestoreError::from))
    }

    fn restore_with(
        &mut self,
        tables: Vec<ByteTable>,
        (version, from): (u16, &mut dyn Read),
    ) -> Result<(), RestoreError> {
        self.assert_usable();
        // This comes before the replicated state is modified, so that a stale or incompatible
        // snapshot doesn't destroy it.
        let head = Head::read((version, from), self.applied(), |service| {
            self.replicated.check_compatible(service)
        })?;

        self.drop_waiting_reads(Unavailable::Restoring);
        self.report_new_state();
        let recount_tables = stream::recounter(&tables, &self.table_destination);
        // The node only takes a checkpoint once the tables have grown, so restored ones have to
        // count as growth.
        if !tables.is_empty() {
            self.table_growth += 1;
        }

        let _metered = self.meter.enter();
        let handles = Vec::from_iter(tables.iter().map(ByteTable::downgrade));
        let restored = self.replicated.restore(head, (tables, from));
        // Only now, because the idempotency keys' tables exempt themselves as they are restored.
        for table in handles.iter().filter_map(|table| table.upgrade()) {
            table.attach_to_meter();
        }
        recount_tables();

        self.health.record_restore(restored.is_ok());
        self.calls
            .follow_version(self.replicated.service(), self.replicated.applied());
        // The snapshot may cover a settings entry that we never executed. With an old `reply_max`,
        // we would cache other replies than our peers and diverge.
        if !mutated!(RestoredSettingsIgnored) {
            self.reply_writer.apply_settings(self.replicated.settings());
        }
        if restored.is_ok() {
            tracing::debug!(
                index = self.applied(),
                version = self.settings().service_version(),
                sessions = self.sessions().len(),
                is_trial = matches!(self.table_destination, Destination::TrialLoad),
                "restored the state"
            );
        }
        restored
    }

    /// Dry-runs the upgrade of the restored state to `to`, which this build must support.
    pub fn try_upgrade(mut self, to: &Descriptor) -> Result<(), String> {
        self.replicated.change_version(to)
    }

    /// Checks that `restore` succeeds on this new applier, and returns the service in its initial
    /// state.
    ///
    /// The check is skipped if the service can't be reset, for example because a field's
    /// deserializer rejects its default value.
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

    /// Returns to the initial state, so that the log can be replayed after a service panic.
    fn reset(&mut self) -> Effect {
        tracing::debug!(
            applied = self.applied(),
            halted = self.halted(),
            "resetting the service to its initial state"
        );
        self.drop_waiting_reads(Unavailable::CatchingUp);
        if let Err(error) = self.replicated.reset() {
            tracing::error!(
                error,
                "failed to reset the service to its initial state; restart this node"
            );
            return Effect::Halted;
        }

        self.reply_writer.apply_settings(self.replicated.settings());
        self.calls.follow_version(self.replicated.service(), 0);
        self.health.reset();
        self.pipeline.reset();
        Effect::Settings
    }

    /// Returns the first violated invariant. Too slow for anything but tests and the simulator.
    pub fn check(&self) -> Result<(), String> {
        self.health.check(self.applied())?;
        self.reply_writer.check(self.settings())?;
        self.pipeline.check(self.replicated.last_number())?;
        self.scheduler.check(self.applied())?;
        self.slow_reads.check()?;
        // A panic leaves an entry half applied.
        if self.health.is_healthy() {
            self.replicated.check()
        } else {
            Ok(())
        }
    }

    /// Index of the last applied entry.
    #[inline]
    pub fn applied(&self) -> LogIndex {
        // An entry with failed calls only counts once it has its verdict.
        let halt = self.health.halt();
        halt.map_or(self.replicated.applied(), |halt| halt.index - 1)
    }

    /// Like [`applied`](Self::applied), but includes a partly executed bundle.
    pub fn last_begun(&self) -> LogIndex {
        self.applied() + u64::from(self.replicated.is_in_bundle())
    }

    /// Returns the report for [`Node::handle_apply_report`](crate::Node::handle_apply_report).
    pub fn apply_report(&mut self) -> ApplyReport {
        ApplyReport {
            table_growth: self.table_growth,
            table_usage: self.meter.bytes(),
            is_cold: self.is_cold,
            timer_run: self.timer_run,
            ..self.replicated.apply_report()
        }
    }

    /// Takes the result of the last [`Work::Digest`], for
    /// [`Node::handle_digest`](crate::Node::handle_digest).
    pub fn take_digest(&mut self) -> Option<StateDigest> {
        self.digest.take()
    }

    /// Peeks at what [`take_executed_reads`](Self::take_executed_reads) would return.
    pub fn executed_reads(&self) -> Option<&ExecutedReads> {
        self.executed_reads.as_ref()
    }

    /// Takes the report for [`Node::handle_executed_reads`](crate::Node::handle_executed_reads).
    /// Call [`flush`](Self::flush) first.
    pub fn take_executed_reads(&mut self) -> Option<ExecutedReads> {
        self.executed_reads.take()
    }

    /// Whether any local reads have finished.
    #[inline]
    pub fn has_local_replies(&self) -> bool {
        !self.local_replies.is_empty()
    }

    /// Drains the finished local reads. The driver must report each one to
    /// [`Node::handle_local_read_finished`](crate::Node::handle_local_read_finished).
    pub fn take_local_replies(&mut self) -> impl Iterator<Item = LocalReply> {
        self.local_replies.drain(..)
    }

    /// Records how long the driver has spent executing since the previous call, without its waits
    /// and its I/O. Call this once per [flush](Self::flush).
    #[inline]
    pub fn record_busy_time(&mut self, duration: Duration) {
        self.replicated.record_busy_time(duration);
    }

    /// Where the service panicked, for [`Node::handle_halted`](crate::Node::handle_halted).
    pub fn halt(&self) -> Option<Halt> {
        self.health.halt()
    }

    /// Whether calls of the current entry have failed or were dropped. Their replies are recorded
    /// and sent when the entry ends.
    pub fn has_failed_calls(&self) -> bool {
        self.replicated.containment().has_failures()
    }

    /// Whether one of those failures has no verdict yet, so that the state may not be shown.
    pub fn is_undecided(&self) -> bool {
        self.replicated.containment().is_undecided()
    }

    /// Index of the entry on which the service panicked, until it continues.
    pub fn halted(&self) -> Option<LogIndex> {
        self.halt().map(|halt| halt.index)
    }

    /// Hash of the replicated state, which is the same on all replicas at a given index.
    ///
    /// `None` if the service provides no hash or has panicked, or unless
    /// [`is_at_index`](Self::is_at_index).
    pub fn state_hash(&self) -> Option<u64> {
        if self.halt().is_none() && self.is_at_index() {
            self.replicated.state_hash()
        } else {
            None
        }
    }

    /// Describes a table row that this build wrote, but the older active version couldn't decode.
    ///
    /// Returns `None` after a panic, or unless [`is_at_index`](Self::is_at_index).
    pub fn premature_row(&self) -> Option<String> {
        if self.halt().is_none() && self.is_at_index() {
            self.replicated.premature_row()
        } else {
            None
        }
    }

    /// Whether the state is exactly that of the applied index, with no scheduled work pending and
    /// no bundle partly executed.
    pub fn is_at_index(&self) -> bool {
        self.scheduler.is_drained() && !self.replicated.is_in_bundle()
    }

    /// Whether any replies have yet to be [flushed](Self::flush) or taken.
    pub fn has_waiting_replies(&self) -> bool {
        self.reply_writer.has_buffered_replies() || self.has_local_replies()
    }

    /// Whether the service begins requests early, as an out-of-process service does.
    #[inline]
    pub fn has_pipeline(&self) -> bool {
        self.pipeline.is_enabled()
    }

    /// Maximum number of worker threads.
    #[inline]
    pub fn workers(&self) -> usize {
        self.slow_reads.workers()
    }

    /// Whether all scheduled work has been applied and all slow reads have finished.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.scheduler.is_drained() && self.slow_reads.is_idle()
    }

    /// The membership epoch sent in replies, so that clients notice when theirs is stale.
    pub fn membership_epoch(&self) -> u64 {
        self.reply_writer.epoch()
    }

    /// The reply to the last operation executed or refused on this thread.
    pub fn last_reply(&self) -> &Reply {
        self.reply_writer.reply()
    }

    /// This applier's counters, which aren't replicated.
    pub fn counters(&self) -> &ApplierCounters {
        &self.counters
    }

    /// The calls and errors of each method, which aren't replicated. New methods are appended.
    #[inline]
    pub fn methods(&self) -> &[CountedMethod] {
        self.calls.methods()
    }

    /// Takes the latest call that was counted, so that the driver can charge it with its time.
    #[inline]
    pub fn take_call(&mut self) -> Option<Call> {
        self.calls.take_latest()
    }

    /// Takes the latest call that this node answered with a [failure](Call::failure). The driver
    /// logs it, because limiting the rate needs a clock.
    #[inline]
    pub fn take_failed_call(&mut self) -> Option<Call> {
        self.calls.take_latest_failed()
    }

    /// The cluster settings as of the applied index.
    pub fn settings(&self) -> &Settings {
        self.replicated.settings()
    }

    /// The service's pending timers.
    pub fn timers(&self) -> &Timers {
        self.replicated.timers()
    }

    /// Number and total size in bytes of the unacknowledged events.
    pub fn messages(&self) -> (usize, usize) {
        self.replicated.unacknowledged().usage()
    }

    /// This node's replica of the service.
    pub fn service(&self) -> &dyn Machine {
        self.replicated.service()
    }

    /// The sessions open as of the applied index.
    pub fn sessions(&self) -> &SessionTable {
        self.replicated.sessions()
    }
}

fn explain_failure(verdict: Skip, reply: &mut Reply) {
    if verdict.contains(Skip::BY_OPERATOR) {
        reply.refuse(SKIPPED);
    } else if verdict.contains(Skip::PRESUMED) {
        reply.fail_as_presumed();
    } else {
        reply.refuse(WRITE_FAILED);
    }
}

#[cold]
fn skip_operation(Committed { index, entry, .. }: &Committed, reply: &mut Reply) {
    tracing::warn!(
        index,
        identity = ?entry.request.identity,
        "skipped entry at the operator's request"
    );
    reply.refuse(SKIPPED);
}

/// Executes a read, unless `slow_reads` is given and the service offers to run it on a view.
#[inline]
fn run_query(
    (service, calls): (&dyn Machine, &Calls),
    slow_reads: Option<&SlowReads>,
    context: &QueryContext,
    body: &Bytes,
    reply: &mut Reply,
    counters: &mut ApplierCounters,
) -> Option<ViewOffer> {
    let query = || {
        if let Some(slow_reads) = slow_reads {
            return slow_reads.view_or_query(service, body, Some((context, &mut *reply)));
        }
        service.query(body, context, reply);
        None
    };
    let offer = show(calls.shown(body, || Running::Read), || catch(query));
    offer.unwrap_or_else(|message| {
        reply_writer::fail_read(&message, reply, counters);
        None
    })
}
