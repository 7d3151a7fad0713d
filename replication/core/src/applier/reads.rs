//! Executes the reads that have no log entry, and moves slow reads to views of the state.

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::ClientKey;

use super::beacon::show;
use super::calls::Calls;
use super::reader::{Finished, ReadResult, Reader};
use super::slow_reads::SlowReads;
use super::{
    Applier, ApplierCounters, DirectRead, Effect, LocalQuery, LocalReadError, LocalReadId,
    LocalReply, QueuedRead, Running, SlowRead, Transmit, Unavailable, Work, local, reply_writer,
};
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::panics::catch;
use crate::service::{Caller, Machine, QueryContext, Reply, ViewOffer, time_use, wakes};

impl Applier {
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

    #[inline]
    pub(super) fn report_executed(&mut self, read: &DirectRead) {
        // A read that has waited for a view comes back after later ones.
        let executed = self.executed_reads.get_or_insert_default();
        executed.last = executed.last.max(read.number);
        // The node holds the next waiting reads back until it knows.
        if read.wait.is_some() {
            self.wait_report();
        }
    }

    /// Answers a direct read, treating it as a retransmission if the session has closed or has
    /// already seen this operation.
    ///
    /// A read that must be refused, or that a new service version classifies as a write, needs a
    /// log entry. It gets no reply, so the client retransmits it to all nodes.
    pub(super) fn answer_read(&mut self, read: &DirectRead, send: &mut Transmit<'_>) -> Effect {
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

        let index = self.applied();
        let sessions = self.sessions();
        let mut context = self.replicated.context(
            self.replicated.last_number(),
            sessions.time(),
            sessions.caller(request),
        );
        let reply = self.reply_writer.cleared_reply();
        self.running_reads.start(request, method);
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
        let finished = Reader::Client(read).answer(
            result,
            &mut self.reply_writer,
            &mut self.counters,
            &mut self.calls,
            send,
        );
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
    pub(super) fn postpone(&mut self, read: DirectRead) -> Effect {
        self.executed_reads
            .get_or_insert_default()
            .postponed
            .push(read);
        Effect::ReadPostponed
    }

    #[inline(never)]
    pub(super) fn read_locally(&mut self, id: LocalReadId, query: &LocalQuery) -> Effect {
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

    pub(super) fn context_of(&self, caller: Caller) -> QueryContext {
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
    pub(super) fn add_slow_read(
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
    pub(super) fn has_read_to_retry(&self) -> bool {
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

    pub(super) fn report_finished(&mut self, finished: Finished) {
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

    pub(super) fn drop_waiting_reads(&mut self, reason: Unavailable) {
        self.slow_reads
            .drop_waiting(reason, &mut self.local_replies, &mut self.counters);
    }
}

/// Executes a read, unless `slow_reads` is given and the service offers to run it on a view.
#[inline]
pub(super) fn run_query(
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
