//! Requests of clients: the applier executes or refuses each, and answers it.

use bytes::Bytes;
use r2p2::wire::{ReplyStatus, Session, SessionTerms};
use r2p2::{Address, Instant};

use super::answer::{self, Answer};
use super::failure::{ApplyPanic, catch};
use super::scheduler::State;
use super::{Applier, Effect};
use crate::entry::{Entry, RequestHead};
use crate::id::LogIndex;
use crate::service::{Context, QueryContext};
use crate::session::{Admission, CachedReply, Lookup, Remembered, mix, mix_bytes};

impl Applier {
    pub(super) fn open(
        &mut self,
        index: LogIndex,
        entry: &Entry,
        nonce: Option<Session>,
        send: &mut dyn FnMut(Address, Bytes),
    ) -> Effect {
        let owner = (entry.request.client, entry.request.key);
        let client = self.sessions.open_with_terms(index, entry.time, owner, SessionTerms::of(nonce));
        if entry.replier == self.me
            && let Some(nonce) = nonce
        {
            let request = RequestHead { session: Some(Session { client, ..nonce }), ..entry.request };
            self.answer(&request, Answer { index: Some(index), status: None, body: &[] }, send);
        }
        Effect::SessionOpened
    }

    pub(super) fn execute(
        &mut self,
        index: LogIndex,
        time: Instant,
        entry: &Entry,
        body: &Bytes,
        send: &mut dyn FnMut(Address, Bytes),
    ) -> Result<Effect, ApplyPanic> {
        let mut answers = entry.replier == self.me;
        if entry.read_only && !answers {
            return Ok(Effect::ReadElsewhere);
        }
        let by_program = mutated!(VersionOfProgram) && self.me.0.is_multiple_of(2);
        let version = if by_program { self.program } else { self.version_in_force() };
        let context = QueryContext { version, ..self.context(index, time, self.sessions.caller(&entry.request)) };
        self.reply.clear();
        let mut effect = if entry.read_only { Effect::Queried } else { Effect::Wrote };
        let mut executed = Ok(());
        if self.started.is_some() {
            // The job answers the client.
            answers = false;
            if let Some(State::Written(mut job)) = self.started.take() {
                executed = job.retire(&mut self.effects, &mut self.reply);
                self.scheduler.recycle(job);
            }
        } else if self.skip == index && !self.spares_request {
            tracing::warn!(index, identity = ?entry.request.identity, "entry skipped by decision of the operator");
            self.reply.fail("the request was skipped by decision of the operator");
            effect = Effect::Skipped;
        } else if entry.read_only {
            self.query(&context, body);
        } else {
            executed =
                catch(|| self.service.apply(&mut Context::new(context, &mut self.effects), body, &mut self.reply));
        }
        if let Err(message) = executed {
            (self.broken, self.halted) = (true, Some(index));
            return Err(ApplyPanic::new(index, &entry.request, body, message));
        }
        let status = answer::status_of(&mut self.reply, &mut self.counters);
        let read_only = entry.read_only && !mutated!(ReadChangesState);
        if !read_only {
            let (session, reply) = (entry.request.session, self.reply.as_bytes());
            let cached = session.and_then(|of| self.sessions.record(of.client, of.seq, index, status, reply));
            let hash = cached.unwrap_or_else(|| mix(&[index, mix_bytes(reply)]));
            self.replies_hash = self.replies_hash.wrapping_add(hash);
        }
        if answers {
            let answer = Answer { index: Some(index), status, body: self.reply.as_bytes() };
            answer.send(&entry.request, self.origin(), self.packet_max, &mut self.counters, send);
        }
        Ok(effect)
    }

    /// Calls the service's `query`, which writes to `self.reply`.
    fn query(&mut self, context: &QueryContext, body: &Bytes) {
        if let Err(message) = catch(|| self.service.query(context, body, &mut self.reply)) {
            answer::fail_read(context.index, &message, &mut self.reply, &mut self.counters);
        }
    }

    /// Executes and answers a read that has no log entry of its own, on the present state.
    pub(super) fn answer_read(
        &mut self,
        request: &RequestHead,
        body: &Bytes,
        send: &mut dyn FnMut(Address, Bytes),
    ) -> Effect {
        let index = self.applied;
        let context = self.context(index, self.sessions.time(), self.sessions.reader(request));
        self.reply.clear();
        self.query(&context, body);
        let status = answer::status_of(&mut self.reply, &mut self.counters);
        let answer = Answer { index: Some(index), status, body: self.reply.as_bytes() };
        answer.send(request, self.origin(), self.packet_max, &mut self.counters, send);
        self.counters.count(Effect::Queried);
        Effect::Queried
    }

    /// Answers the request of an entry that the session table has refused.
    pub(super) fn refuse(
        &mut self,
        index: LogIndex,
        entry: &Entry,
        admission: Admission,
        send: &mut dyn FnMut(Address, Bytes),
    ) -> Effect {
        let answers = entry.replier == self.me;
        match admission {
            Admission::Execute => unreachable!("the session table has refused the request"),
            Admission::Duplicate(remembered) => {
                if answers {
                    self.answer_remembered(&entry.request, &remembered, send);
                }
                Effect::Duplicate
            }
            Admission::Expired => {
                if answers {
                    self.answer(&entry.request, Answer::status(ReplyStatus::Expired, Some(index)), send);
                }
                Effect::Expired
            }
            Admission::AboveWindow => {
                if answers {
                    answer::drop_request(&entry.request, &mut self.counters, send);
                }
                Effect::AboveWindow
            }
            Admission::BelowWindow => Effect::BelowWindow,
        }
    }

    /// Answers a retransmission from the session table. The retransmission has no log entry, so it
    /// must not change the table.
    pub(super) fn answer_again(&mut self, request: &RequestHead, send: &mut dyn FnMut(Address, Bytes)) -> Effect {
        let effect = match request
            .session
            .map(|session| (session, self.sessions.lookup(session.client, request.key, session.seq)))
        {
            Some((_, Lookup::Executed(remembered))) => {
                self.answer_remembered(request, &remembered, send);
                Effect::AnsweredAgain
            }
            // Sessions that are yet to be opened are unknown too. Their ids are greater than the
            // applied index.
            Some((session, Lookup::NoSession)) if session.client != 0 && session.client <= self.applied => {
                self.answer(request, Answer::status(ReplyStatus::Expired, None), send);
                Effect::AnsweredAgain
            }
            Some((_, Lookup::NotExecuted | Lookup::BelowWindow | Lookup::NoSession)) | None => Effect::NothingToAnswer,
        };
        if effect == Effect::AnsweredAgain {
            self.finished(request);
        }
        self.counters.count(effect);
        effect
    }

    fn answer_remembered(
        &mut self,
        request: &RequestHead,
        remembered: &Remembered,
        send: &mut dyn FnMut(Address, Bytes),
    ) {
        let answer = match remembered {
            Remembered::Reply(CachedReply { index, status, body }) => {
                Answer { index: Some(*index), status: *status, body }
            }
            Remembered::Gone => {
                self.counters.replies_gone += 1;
                Answer::status(ReplyStatus::ReplyGone, None)
            }
        };
        self.answer(request, answer, send);
    }

    pub(super) fn answer(&mut self, request: &RequestHead, answer: Answer<'_>, send: &mut dyn FnMut(Address, Bytes)) {
        answer.send(request, self.origin(), self.packet_max, &mut self.counters, send);
    }
}
