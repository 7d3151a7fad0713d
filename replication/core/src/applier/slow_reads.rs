//! Reads that run on a worker thread, against a view of the state.
//!
//! The view is taken at the read's place in the log, so the reply is the same as without workers.
//! A read changes nothing, so no later work ever waits for it. If no view is available, the read
//! itself waits, and then takes a later place in the log, as its retransmission would.
//!
//! See docs/internals/protocol/services.md#slow-reads.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::Bytes;
use r2p2::Instant;

use super::beacon::{Running, Signal, show};
use super::calls::Calls;
use super::reader::{Finished, ReadResult, Reader};
use super::reply_writer::{HeaderFields, ReplyWriter};
use super::{
    ApplierCounters, LocalQuery, LocalReadError, LocalReply, ReadName, RunningReads, Transmit,
    Unavailable, Work,
};
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::panics::catch;
use crate::service::wakes::{self, Keys};
use crate::service::{
    Machine, QueryContext, ReadView, Reply, ShortRead, ViewOffer, ViewRefusal, time_use,
};

/// Limits the views, which keep old data alive. Having several per worker keeps the workers busy.
pub const VIEWS_PER_WORKER: usize = 4;
/// Limits the reads that wait for a view. Local reads may exceed this, because the node limits
/// them, and nobody would retransmit them.
pub(crate) const WAITING_MAX: usize = 256;

/// A read and its view of the state, which any thread can [run](Self::run).
pub struct SlowRead {
    number: u64,
    shared: RunningReads,
    view: Option<ReadView>,
    /// `None` for an abandoned read, and for a [pause](SlowReads::add), which has nothing to run.
    reader: Option<Reader>,
    /// The read's entry or, if it has none, the preceding entry.
    index: LogIndex,
    context: QueryContext,
    /// Captured with the view, because later entries may change the cluster id or the epoch.
    header: HeaderFields,
    reply: Reply,
    panic: Option<String>,
    signal: Option<Signal>,
    /// The log time at which a time-dependent reply expires.
    expiry: Option<Instant>,
    keys: Keys,
}

impl SlowRead {
    /// Executes the read and frees its view, catching any panic. Must be called exactly once.
    pub fn run(&mut self) {
        let (Some(view), Some(reader)) = (self.view.take(), &self.reader) else {
            return;
        };
        // Otherwise clients that time out and retry would keep the workers busy with old requests.
        if reader
            .remote()
            .is_some_and(|read| self.shared.is_abandoned(&read.request))
        {
            self.reader = None;
            _ = catch(|| drop(view));
            return;
        }

        if let Some(read) = reader.remote() {
            self.shared.begin_on_view(ReadName::of(&read.request));
        }
        let query = |context: &_| catch(|| view(reader.body(), context, &mut self.reply)).err();
        let signal = self.signal.as_ref().map(Signal::borrow);
        let run = || show(signal, || time_use::observe(&mut self.context, query));
        ((self.panic, self.expiry), self.keys) = wakes::record(reader.recording(), run);
    }

    /// Whether the read was dropped, and so gets no reply.
    pub fn is_dropped(&self) -> bool {
        self.reader.is_none()
    }

    /// The request body.
    pub fn body(&self) -> Bytes {
        self.reader
            .as_ref()
            .map_or_else(Bytes::new, |reader| reader.body().clone())
    }

    /// When the request arrived, if it came from a client.
    pub fn received(&self) -> Option<Instant> {
        Some(self.reader.as_ref()?.remote()?.received)
    }

    /// Only for the `ViewTakenLate` mutant.
    pub(super) fn run_again(&mut self, service: &dyn Machine) {
        if let Some(ViewOffer::View(view)) = service.view_or_query(&self.body(), None) {
            self.view = Some(view);
            self.reply.clear();
            self.run();
        }
    }
}

impl fmt::Debug for SlowRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlowRead")
            .field("index", &self.index)
            .field("reader", &self.reader)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct SlowReads {
    workers: usize,
    shared: RunningReads,
    next_number: u64,
    /// The reads that have a view, by number. A local read has no request head.
    running: BTreeMap<u64, Option<RequestHead>>,
    /// The running reads that the driver has yet to take.
    ready: VecDeque<Box<SlowRead>>,
    waiting: VecDeque<Reader>,
    /// How many of the first waiting reads haven't asked for a view since a read finished.
    retries: usize,
}

impl SlowReads {
    pub(super) fn new(workers: usize, shared: RunningReads) -> Self {
        Self {
            workers,
            shared,
            next_number: 0,
            running: BTreeMap::new(),
            ready: VecDeque::new(),
            waiting: VecDeque::new(),
            retries: 0,
        }
    }

    #[inline]
    pub(super) fn workers(&self) -> usize {
        self.workers
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    fn has_room(&self) -> bool {
        self.running.len() < VIEWS_PER_WORKER * self.workers
    }

    /// Returns the service's offer if the read is slow, and otherwise executes it if `short` is
    /// given.
    #[inline]
    pub(super) fn view_or_query(
        &self,
        service: &dyn Machine,
        body: &Bytes,
        mut short: ShortRead<'_>,
    ) -> Option<ViewOffer> {
        if self.workers > 0 {
            let short = short
                .as_mut()
                .map(|(context, reply)| (*context, &mut **reply));
            match service.view_or_query(body, short) {
                // The service itself holds its tables' views, so there is no read to wait for.
                Some(ViewOffer::Later(ViewRefusal::Busy)) if self.running.is_empty() => {}
                offer => return offer,
            }
        }

        let (context, reply) = short?;
        service.query(body, context, reply);
        None
    }

    /// Starts a read on the offered view and returns `true`, or makes it wait.
    #[cold]
    pub(super) fn add(
        &mut self,
        (offer, reader): (ViewOffer, Reader),
        calls: &Calls,
        (index, context): (LogIndex, &QueryContext),
        header: HeaderFields,
        counters: &mut ApplierCounters,
    ) -> bool {
        let (view, reader) = match offer {
            ViewOffer::View(view) if self.has_room() => {
                counters.reads_on_views += 1;
                counters.requests_on_workers += 1;
                (Some(view), Some(reader))
            }
            // Queued work must get its turn before the table merges any more. The applier has no
            // timer for that pause, so it sends an empty read to a worker and back.
            ViewOffer::Later(ViewRefusal::Merging) if self.has_room() => {
                self.wait(reader, counters);
                self.retries = 0;
                (None, None)
            }
            unusable => {
                // Dropping a view runs the service's destructors, which may panic.
                _ = catch(|| drop(unusable));
                self.wait(reader, counters);
                return false;
            }
        };

        let has_started = reader.is_some();
        let number = self.next_number;
        self.next_number += 1;
        let remote = reader.as_ref().and_then(Reader::remote);
        self.running.insert(number, remote.map(|read| read.request));
        self.ready.push_back(Box::new(SlowRead {
            number,
            shared: self.shared.clone(),
            view,
            signal: (reader.as_ref()).and_then(|it| calls.signal(it.body(), || Running::Read)),
            reader,
            index,
            context: *context,
            header,
            reply: Reply::new(context.reply_max()),
            panic: None,
            expiry: None,
            keys: Keys::default(),
        }));
        self.publish();
        has_started
    }

    fn wait(&mut self, reader: Reader, counters: &mut ApplierCounters) {
        counters.waits_for_views += 1;
        if reader.remote().is_some() && self.waiting.len() >= WAITING_MAX {
            counters.slow_reads_dropped += 1;
        } else {
            self.waiting.push_back(reader);
            self.publish();
        }
    }

    #[inline]
    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn take_ready(&mut self) -> Option<Box<SlowRead>> {
        self.ready.pop_front()
    }

    #[inline]
    pub(super) fn has_retry(&self) -> bool {
        self.retries > 0 && !self.waiting.is_empty() && self.has_room()
    }

    pub(super) fn take_retry(&mut self) -> Option<Work> {
        if !self.has_retry() {
            return None;
        }
        self.retries -= 1;
        let reader = self.waiting.pop_front()?;
        self.publish();
        Some(match reader {
            Reader::Client(read) => Work::Query(read),
            Reader::Local(id, body) => Work::LocalRead {
                id,
                query: LocalQuery::Request(body),
            },
        })
    }

    pub(super) fn finish(
        &mut self,
        mut read: SlowRead,
        changed_at: LogIndex,
        reply_writer: &mut ReplyWriter,
        counters: &mut ApplierCounters,
        calls: &mut Calls,
        send: &mut Transmit<'_>,
    ) -> Finished {
        let request = self.running.remove(&read.number).flatten();
        self.publish();
        // The view that was just freed may be what any of the waiting reads needs. Each gets one
        // retry, so that those that still can't have a view don't spin.
        self.retries = self.waiting.len();

        let Some(reader) = read.reader else {
            counters.slow_reads_dropped += u64::from(request.is_some());
            return Finished::Done;
        };
        let result = ReadResult {
            index: read.index,
            header: read.header,
            reply: &mut read.reply,
            panic: read.panic,
            expiry: read.expiry,
            keys: read.keys,
            changed_at,
        };
        reader.answer(result, reply_writer, counters, calls, send)
    }

    /// Drops the waiting reads, because the next state may be older than they require. Running
    /// reads continue, since their views remain valid.
    pub(super) fn drop_waiting(
        &mut self,
        reason: Unavailable,
        local_replies: &mut Vec<LocalReply>,
        counters: &mut ApplierCounters,
    ) {
        self.retries = 0;
        for reader in self.waiting.drain(..) {
            counters.slow_reads_dropped += 1;
            if let Reader::Local(id, _) = reader {
                let result = Err(LocalReadError::Unavailable(reason));
                local_replies.push(LocalReply { id, result });
            }
        }
        self.publish();
    }

    fn publish(&self) {
        self.shared.set_on_views(self.requests());
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &RequestHead> {
        let waiting = self.waiting.iter().filter_map(Reader::remote);
        self.running
            .values()
            .flatten()
            .chain(waiting.map(|read| &read.request))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let is_within_limits = self.running.len() <= VIEWS_PER_WORKER * self.workers
            && self.waiting.iter().filter_map(Reader::remote).count() <= WAITING_MAX;
        invariant!(
            is_within_limits,
            "the views and the reads that wait for one are within their limits"
        );
        let will_retry = !self.running.is_empty() || self.retries >= self.waiting.len();
        invariant!(
            will_retry,
            "a read waits for a view only while another read is running"
        );
        Ok(())
    }
}
