use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use crate::applier::beacon::{Signal, show};
use crate::applier::calls::Calls;
use crate::applier::failure::{Cause, Panic};
use crate::applier::reader::{Finished, ReadResult, Reader};
use crate::applier::replicated::Replicated;
use crate::applier::reply_writer::{self, HeaderFields, ReplyWriter, Response};
use crate::applier::{ApplierCounters, Transmit};
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::panics::catch;
use crate::service::table::{Meter, scope};
use crate::service::wakes::{self, Keys, Recording};
use crate::service::{
    Access, Class, Context, Effects, Loan, PartitionSet, Partitions, QueryContext, Reply, time_use,
};

const SPARE_REPLY_MAX: usize = 4096;

/// Identifies a scheduled work item.
pub type Ticket = u64;

/// A request and the partitions it accesses, which any thread can [run](Self::run).
pub struct Job {
    task: Task,
    reply: Reply,
    /// A write's events, and the next timer of its first partition.
    effects: Effects,
    panic: Option<Panic>,
    /// The log time at which a time-dependent reply expires.
    expiry: Option<Instant>,
    /// The keys that a write has woken, or that a waiting read waits for.
    keys: Keys,
    table_growth: u64,
}

pub(super) struct Task {
    pub(super) ticket: Ticket,
    pub(super) cost: Duration,
    pub(super) access: Access,
    /// The borrowed partitions, until the job completes.
    pub(super) loan: Option<Box<dyn Loan>>,
    pub(super) partitions: PartitionSet,
    pub(super) body: Bytes,
    pub(super) context: QueryContext,
    /// The request's entry or, for a read without one, the preceding entry.
    pub(super) index: LogIndex,
    pub(super) header: HeaderFields,
    /// Set for a write that this node answers.
    pub(super) writer: Option<RequestHead>,
    /// Set for a read, until it is answered.
    pub(super) reader: Option<Reader>,
    pub(super) meter: Option<Meter>,
    pub(super) signal: Option<Signal>,
}

impl Job {
    /// Creates a job, reusing the allocations of a [cleared](Self::clear) `spare`.
    pub(super) fn new(task: Task, reply_max: usize, spare: Option<Box<Self>>) -> Box<Self> {
        let Some(mut job) = spare else {
            return Box::new(Self {
                task,
                reply: Reply::new(reply_max),
                effects: Effects::default(),
                panic: None,
                expiry: None,
                keys: Keys::default(),
                table_growth: 0,
            });
        };

        job.reply.set_limit(reply_max);
        job.task = task;
        job.effects = Effects::default();
        job.panic = None;
        job
    }

    /// Executes the request, catching any panic. Must be called exactly once.
    pub fn run(&mut self) {
        let class = if self.is_write() {
            Class::Write
        } else {
            Class::Read
        };
        let loan = self.task.loan.as_mut().expect("a job runs once");
        let _metered = self.task.meter.as_ref().map(Meter::enter);
        let growth_before = scope::growth();

        let execute = |context: &QueryContext| {
            let mut context = Context::new(*context, &mut self.effects);
            catch(|| loan.execute(class, &mut context, &self.task.body, &mut self.reply)).err()
        };
        let signal = self.task.signal.as_ref().map(Signal::borrow);
        let context = &mut self.task.context;
        let panic;
        let recording = match &self.task.reader {
            Some(reader) => reader.recording(),
            // A read may be held by the time that this write retires.
            None => Some(Recording::Writes),
        };
        let run = || show(signal, || time_use::observe(context, execute));
        ((panic, self.expiry), self.keys) = wakes::record(recording, run);
        self.panic = panic.map(|message| Panic::caught(Cause::Write, message));
        self.table_growth = scope::growth() - growth_before;
    }

    /// The ticket returned when the request was scheduled.
    pub fn ticket(&self) -> Ticket {
        self.task.ticket
    }

    /// The service's estimate of the execution time.
    pub fn cost(&self) -> Duration {
        self.task.cost
    }

    pub(in crate::applier) fn table_growth(&self) -> u64 {
        self.table_growth
    }

    fn is_write(&self) -> bool {
        self.task.access == Access::Exclusive
    }

    pub(super) fn has_panicked(&self) -> bool {
        self.panic.is_some()
    }

    /// The request, if this is a read that a client is waiting for.
    pub(super) fn client_read(&self) -> Option<&RequestHead> {
        Some(&self.task.reader.as_ref()?.remote()?.request)
    }

    /// Counts the call and sends the reply if this node is the replier, unless a write panicked.
    pub(super) fn answer(
        &mut self,
        changed_at: LogIndex,
        reply_writer: &mut ReplyWriter,
        counters: &mut ApplierCounters,
        calls: &mut Calls,
        send: &mut Transmit<'_>,
    ) -> Finished {
        let Task { index, header, .. } = self.task;
        if let Some(reader) = self.task.reader.take() {
            let result = ReadResult {
                index,
                header,
                reply: &mut self.reply,
                panic: self.panic.take().map(|panic| panic.message),
                expiry: self.expiry,
                keys: std::mem::take(&mut self.keys),
                changed_at,
            };
            return reader.answer(result, reply_writer, counters, calls, send);
        }

        reply_writer::finish_reply(&mut self.reply, counters);
        // The applier halts when this write retires, and its client must get no reply.
        if self.has_panicked() {
            return Finished::Done;
        }

        let key = self.task.context.caller.key;
        let is_replier = self.task.writer.is_some();
        calls.count(&self.task.body, key, is_replier, &self.reply);
        if let Some(request) = &self.task.writer {
            let response = Response::from_reply(index, &self.reply);
            reply_writer.send_as(header, request, &response, counters, send);
        }
        Finished::Done
    }

    /// Gives a write's partitions back to `service`.
    ///
    /// Returns `false` for a read, which only shared its partitions.
    pub(super) fn return_partitions(&mut self, service: &mut dyn Partitions) -> bool {
        let Some(loan) = self.task.loan.take().filter(|_| self.is_write()) else {
            return false;
        };
        service.take_back(loan);
        true
    }

    /// Moves a write's timers, events and reply out of the job, as if it had just run inline.
    pub(in crate::applier) fn retire(
        &mut self,
        replicated: &mut Replicated,
        reply: &mut Reply,
    ) -> Result<(), Panic> {
        replicated.merge_effects(self.task.partitions.first(), &mut self.effects);
        std::mem::swap(reply, &mut self.reply);
        wakes::repeat(&self.keys);
        self.panic.take().map_or(Ok(()), Err)
    }

    /// Drops the request and reply.
    ///
    /// Returns whether the job is small enough to keep for reuse.
    pub(super) fn clear(&mut self) -> bool {
        self.task.body = Bytes::new();
        self.reply.clear();
        self.reply.capacity() <= SPARE_REPLY_MAX
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("ticket", &self.task.ticket)
            .field("access", &self.task.access)
            .finish_non_exhaustive()
    }
}
