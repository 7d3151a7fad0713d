//! Handles writes that panic or are dropped, and their verdicts. See
//! docs/internals/protocol/panics.md.

use r2p2::Handle;

use crate::applier::failure::Panic;
use crate::applier::{
    Applier, ApplyPanic, CallId, Cause, Committed, Effect, Halt, Transmit, Unavailable,
};
use crate::id::LogIndex;
use crate::log::settings::Skip;
use crate::service::QueryContext;
use crate::service::error_code::ErrorCode;

impl Applier {
    /// Handles a write that has panicked. Fails unless the entry can go on without it.
    #[cold]
    pub(super) fn fail_write(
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
    pub(super) fn omit_write(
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
        self.reply_writer
            .cleared_reply()
            .answer_with(&ErrorCode::WriteFailed);
        self.replicated
            .containment_mut()
            .fail_operation(session, operation);
    }

    /// Halts in the middle of an entry, with a state that must be reloaded.
    #[cold]
    pub(super) fn halt_at(&mut self, operation: &Committed, panic: Panic) -> ApplyPanic {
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
    pub(super) fn end_failed_entry(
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
    pub(in crate::applier) fn resume_after(
        &mut self,
        index: LogIndex,
        verdict: Skip,
        send: &mut Transmit<'_>,
    ) -> Effect {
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
            reply.answer_with(&error_for(verdict));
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
}

fn error_for(verdict: Skip) -> ErrorCode {
    if verdict.contains(Skip::BY_OPERATOR) {
        ErrorCode::Skipped
    } else if verdict.contains(Skip::PRESUMED) {
        ErrorCode::WritePresumedFailed
    } else {
        ErrorCode::WriteFailed
    }
}
