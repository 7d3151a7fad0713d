//! Applies committed entries to the session table and the service, and replies to clients.
//!
//! The state that all nodes must agree on is kept in `Replicated`, which is the only part of the
//! applier that snapshots store. See docs/internals/protocol/normal-case.md#apply-and-reply.
//!
//! | Module | Job |
//! |---|---|
//! | `queue` | the loop that every driver runs |
//! | `writes` | log entries, including the reads among them |
//! | `reads` | direct and local reads |
//! | `scheduling` | work that starts before its turn |
//! | `snapshots` | saving and replacing the state |
//!
//! The other modules are the components that these use.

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
mod reads;
mod replicated;
mod reply_writer;
mod retransmitter;
mod running_reads;
mod scheduler;
mod scheduling;
mod slow_reads;
mod snapshots;
#[cfg(test)]
mod tests;
mod timer_run;
mod unacknowledged;
mod waits;
mod work;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Instant};

pub use crate::applier::digests::{FieldDigest, StateDigest};
use crate::checkpoint::Store;
use crate::checkpoint::stream::Destination;
use crate::id::{LogIndex, NodeId};
use crate::log::settings::Settings;
use crate::panics::{catch, watch_locations};
pub use crate::restore::RestoreError;
pub use crate::service::events::{MESSAGE_BYTES_MAX, message_bytes_max};
use crate::service::table::{Meter, scope};
use crate::service::{Machine, Reply, Timers};
use crate::session::SessionTable;
pub use beacon::{Beacon, CallId, GivenUp, Running};
pub use call_history::{CallHistory, FINISHED_CALLS_MAX, FinishedCalls, Interruption, LastRun};
use calls::Calls;
pub use calls::{Call, CallFailure, CallerKey, CountedMethod, MethodCounters};
pub use config::ApplierConfig;
pub use direct_read::{DirectRead, ExecutedReads};
pub use effect::{ApplierCounters, Effect};
pub use failure::{ApplyPanic, Cause, Failure, Halt};
pub use frozen::{Frozen, read_clock};
use health::Health;
pub(crate) use inspection::AdminReplyTo;
pub use inspection::Inspection;
pub use local::{LocalAnswer, LocalQuery, LocalReadError, LocalReadId, LocalReply, Unavailable};
use pipeline::Pipeline;
pub use queue::{Completion, Overlap, Queued, Step, Tag, WorkQueue};
pub use r2p2::wire::MESSAGE_COST;
pub use replicated::ApplyReport;
use replicated::Replicated;
use reply_writer::ReplyWriter;
pub use running_reads::RunningReads;
pub(crate) use running_reads::{MethodTag, QueuedRead, ReadName};
use scheduler::Scheduler;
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

    /// Sends buffered replies, and feedback for gateways and routers.
    ///
    /// Call this after each batch of work, before reporting the applied index.
    pub fn flush(&mut self, send: &mut Transmit<'_>) {
        self.reply_writer.flush_replies(send);
        self.reply_writer.flush_feedback(send);
    }

    #[inline(always)]
    fn count_effect(&mut self, effect: Effect) -> Effect {
        self.counters.count(effect);
        effect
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
