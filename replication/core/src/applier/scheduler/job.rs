//! A request on its way to a worker and back: [`Job`].

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use crate::applier::failure::{Cause, Panic};
use crate::applier::replicated::Replicated;
use crate::applier::reply_writer::{self, Origin, ReplyWriter, Response};
use crate::applier::{ApplierCounters, DirectRead, LocalReadId, LocalReply, Transmit};
use crate::id::LogIndex;
use crate::log::entry::RequestHead;
use crate::panics::catch;
use crate::service::table::{Meter, scope};
use crate::service::{
    Access, Class, Context, Effects, Loan, PartitionSet, Partitions, QueryContext, Reply, time_use,
};

/// Maximum capacity in bytes of a reply buffer that is kept for reuse by another job.
const SPARE_REPLY_MAX: usize = 4096;

/// Number of a piece of work that the scheduler has accepted.
pub type Ticket = u64;

/// A request together with the partitions of the service's state that it accesses. Any thread may
/// [run](Self::run) it.
pub struct Job {
    task: Task,
    reply: Reply,
    /// Side effects of a write: the messages that it sends to clients, and the next timer of each
    /// state partition that it uses.
    effects: Effects,
    /// Message of the service's panic.
    panic: Option<String>,
    /// The log time at which the reply expires, if it depends on the time.
    expiry: Option<Instant>,
    /// Bytes of changes that the request has added to tables.
    table_growth: u64,
    /// Counts the tables that a write changes. `None` for a read.
    meter: Option<Meter>,
}

/// The inputs that a worker thread needs to execute one request.
pub(super) struct Task {
    pub(super) ticket: Ticket,
    pub(super) cost: Duration,
    pub(super) access: Access,
    /// The partitions (shards) of the service's state that this job has borrowed. `None` after a
    /// read has dropped them or a write has returned them.
    pub(super) loan: Option<Box<dyn Loan>>,
    pub(super) partitions: PartitionSet,
    pub(super) body: Bytes,
    pub(super) context: QueryContext,
    /// Index of the request's entry. For a read without a log entry of its own, the index of the
    /// last entry before it.
    pub(super) index: LogIndex,
    /// The request to reply to, and the header metadata (cluster, epoch, timing) for the response;
    /// `None` if another node replies.
    pub(super) answer_to: Option<(RequestHead, Origin)>,
    /// The request, if it is a direct read.
    pub(super) direct_read: Option<DirectRead>,
    /// The id of the request, if it is a local read.
    pub(super) local_read: Option<LocalReadId>,
}

impl Job {
    /// Creates a job. It reuses the memory of `spare`, a job that has been [cleared](Self::clear).
    pub(super) fn new(task: Task, reply_max: usize, spare: Option<Box<Self>>) -> Box<Self> {
        let (effects, panic) = Default::default();
        let Some(mut job) = spare else {
            return Box::new(Self {
                task,
                reply: Reply::new(reply_max),
                effects,
                panic,
                expiry: None,
                table_growth: 0,
                meter: None,
            });
        };
        job.reply.set_limit(reply_max);
        (job.task, job.effects, job.panic) = (task, effects, panic);
        job
    }

    /// Executes the request, and catches a panic of the service. Must be called exactly once.
    pub fn run(&mut self) {
        let class = if self.is_write() {
            Class::Write
        } else {
            Class::Read
        };
        let mut context = Context::new(self.task.context, &mut self.effects);
        let loan = self.task.loan.as_mut().expect("a job runs once");
        let _metered = self.meter.as_ref().map(Meter::enter);
        let growth = scope::growth();
        let execute =
            || catch(|| loan.execute(class, &mut context, &self.task.body, &mut self.reply)).err();
        (self.panic, self.expiry) = time_use::observe(execute);
        self.table_growth = scope::growth() - growth;
        if class == Class::Read {
            // Freeing a view may take long, so the worker does it.
            let _ = catch(|| drop(self.task.loan.take()));
        }
    }

    /// The ticket that the driver got when it scheduled the request.
    pub fn ticket(&self) -> Ticket {
        self.task.ticket
    }

    /// The time that the service has estimated for the request.
    pub fn cost(&self) -> Duration {
        self.task.cost
    }

    /// Whether the job is a read that runs on its own copy (a view) of the parts of the service's
    /// state that it needs. Other requests need not wait for such a read.
    pub fn is_on_view(&self) -> bool {
        self.task.access == Access::View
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

    /// Completes the context that the service sees when this job runs. Takes the service version,
    /// random seed, time of day and timeline (the basis of fencing tokens) from the replicated
    /// state. The scheduler has set only the operation's serial number, the entry's timestamp and
    /// the caller.
    pub(in crate::applier) fn complete_context(
        &mut self,
        replicated: &mut Replicated,
        meter: &Meter,
    ) {
        let QueryContext {
            index, now, caller, ..
        } = self.task.context;
        self.task.context = replicated.context(index, now, caller);
        self.meter = None;
        if self.is_write() {
            self.meter = Some(meter.clone());
            self.effects.tokens = replicated.tokens_for_job(self.task.partitions).clone();
        }
    }

    /// Returns the request if it is a direct read that has seen a stale time, and so must get no
    /// reply.
    pub(in crate::applier) fn take_postponed(&mut self) -> Option<DirectRead> {
        self.task
            .direct_read
            .take_if(|read| read.has_stale_reply(self.expiry))
    }

    /// Whether this is a direct read, and has not been [postponed](Self::take_postponed).
    pub(in crate::applier) fn is_direct_read(&self) -> bool {
        self.task.direct_read.is_some()
    }

    /// Sends the reply to this job's executed request, if this node was chosen to answer the
    /// client. Nothing is sent for a write that has panicked. Nothing is sent either for a read
    /// that bypassed the log, if its result shows that it must go through the log.
    pub(in crate::applier) fn answer(
        &mut self,
        reply_writer: &mut ReplyWriter,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let index = self.task.index;
        if !self.is_write()
            && let Some(message) = self.panic.take()
        {
            reply_writer::fail_read(index, &message, &mut self.reply, counters);
        }
        if self.task.direct_read.is_some() && self.reply.needs_entry() {
            return;
        }
        reply_writer::finish_reply(&mut self.reply, counters);
        if let (Some((request, origin)), None) = (&self.task.answer_to, &self.panic) {
            reply_writer.send_as(
                *origin,
                request,
                &Response::of_reply(index, &self.reply),
                counters,
                send,
            );
        }
    }

    /// Returns the result of this job, if it is a local read. Call it after
    /// [`answer`](Self::answer).
    pub(in crate::applier) fn local_reply(&self) -> Option<LocalReply> {
        self.task
            .local_read
            .map(|id| LocalReply::of_request(id, &self.reply))
    }

    /// Hands back the partitions of the service's state that this job borrowed to execute a write,
    /// and records each partition's next timer. Returns false if the job is a read, because a read
    /// has already released its partitions.
    pub(super) fn return_partitions(&mut self, service: &mut dyn Partitions) -> bool {
        let Some(loan) = self.task.loan.take() else {
            return false;
        };
        service.take_back(loan);
        // A write that has panicked will be skipped, so the timers that it has cancelled still
        // count.
        if !self.has_panicked() {
            self.task
                .partitions
                .iter()
                .for_each(|number| service.follow_timers(number, &mut self.effects.timers));
        }
        true
    }

    /// Applies the results of a write that a worker thread has executed, as if the service had
    /// executed the write just now. Moves the write's timer changes and outgoing messages into
    /// `replicated`, and the write's reply into `reply`.
    pub(in crate::applier) fn retire(
        &mut self,
        replicated: &mut Replicated,
        reply: &mut Reply,
    ) -> Result<(), Panic> {
        replicated.take_effects(self.task.partitions.iter(), &mut self.effects);
        std::mem::swap(reply, &mut self.reply);
        self.panic.take().map_or(Ok(()), |message| {
            Err(Panic {
                cause: Cause::Write,
                message,
            })
        })
    }

    /// Drops the request and the reply of this finished job. Returns whether its reply buffer is
    /// small enough for the job to be kept for reuse.
    pub(super) fn clear(&mut self) -> bool {
        self.task.body = Bytes::new();
        self.task.direct_read = None;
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
