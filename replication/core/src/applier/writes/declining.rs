//! Answers the operations that never reach the service, such as duplicates and refused writes.

use r2p2::wire::ReplyStatus;

use super::RequestState;
use crate::applier::reply_writer::Response;
use crate::applier::{Applier, Committed, Effect, Transmit, reply_writer};
use crate::log::entry::RequestHead;
use crate::service::error_code::ErrorCode;
use crate::session::{Admission, Lookup};

impl Applier {
    /// Handles a request that won't reach the service, and replies if appropriate.
    #[cold]
    pub(super) fn decline(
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
                self.refuse(shared, operation, &ErrorCode::ClassifyPanicked, send)
            }
            // The only other reason to refuse an entry is a write under a read-only key.
            Admission::Execute => {
                self.counters.writes_forbidden += 1;
                let compatibility = request
                    .session
                    .map(|session| self.sessions().compatibility(session.client))
                    .unwrap_or_default();
                let reason = if compatibility.is_ahead() {
                    ErrorCode::UnknownRead((&*self.settings().service).into())
                } else {
                    ErrorCode::ReadOnlyKey
                };
                self.refuse(shared, operation, &reason, send)
            }
            Admission::Refuse => {
                let reason = ErrorCode::IncompatibleClient((&*self.settings().service).into());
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
        reason: &ErrorCode,
        send: &mut Transmit<'_>,
    ) -> Effect {
        let Committed {
            index, ref entry, ..
        } = *operation;
        let reply = self.reply_writer.cleared_reply();
        reply.answer_with(reason);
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
            let bytes = self.settings().table_quota().bytes();
            return self.refuse(shared, operation, &ErrorCode::OverQuota { bytes }, send);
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

    /// Answers a retransmission from the reply cache. It has no log entry, so it must not modify
    /// the session table.
    pub(in crate::applier) fn resend_reply(
        &mut self,
        request: &RequestHead,
        send: &mut Transmit<'_>,
    ) -> Effect {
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
}
