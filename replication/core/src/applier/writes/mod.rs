//! Executes a committed entry: each of its operations once, in the same way on every node.
//!
//! An entry's effect depends only on the entry and on the replicated state. Which node was chosen
//! to answer the request only affects the packets that are sent.

pub(super) mod control;
mod declining;
mod failing;

use r2p2::{Address, Handle};

use crate::applier::beacon::show;
use crate::applier::reader::Reader;
use crate::applier::reads::run_query;
use crate::applier::replicated::EntryContext;
use crate::applier::reply_writer::NatRedirect;
use crate::applier::scheduler::Started;
use crate::applier::{
    Applier, ApplyPanic, Committed, Effect, QueuedRead, ReadName, ShouldContinue, Transmit,
    replicated, reply_writer,
};
use crate::log::entry::{Bundling, Entry, EntryKind};
use crate::service::error_code::ErrorCode;
use crate::service::table::scope;
use crate::service::wakes::Recording;
use crate::service::{QueryContext, Reply, wakes};
use crate::session::Admission;

struct RequestState {
    is_replier: bool,
    /// `None` if the request is sessionless or its session isn't open.
    session: Option<Handle>,
    context: QueryContext,
}

impl Applier {
    /// Executes the next committed entry, returning whether it is complete.
    ///
    /// A bundle pauses between operations when `should_continue` returns `false`, or when the
    /// [pipeline](Self::look_ahead) needs refilling. `committed` then describes the remaining
    /// operations, which must be applied before any other work. A halted applier ignores the entry.
    ///
    /// Fails and panics like [`handle`](Self::handle).
    pub(super) fn apply(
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

    /// Executes the next entry. Returns the position to resume at, or `None` if it is complete.
    ///
    /// `started` is set if the scheduler has already run the entry's only operation.
    pub(super) fn execute(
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
            // If the read turns out to be slow, this lets the network thread answer a
            // retransmission with IN_PROGRESS while we are inside the service.
            self.running_reads.start(&entry.request, method);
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
}

#[cold]
fn skip_operation(Committed { index, entry, .. }: &Committed, reply: &mut Reply) {
    tracing::warn!(
        index,
        identity = ?entry.request.identity,
        "skipped entry at the operator's request"
    );
    reply.answer_with(&ErrorCode::Skipped);
}
