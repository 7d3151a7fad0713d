//! A request on its way to a worker and back: [`Job`].

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::applier::failure::catch;
use crate::entry::RequestHead;
use crate::id::ClusterId;
use crate::service::{Access, Class, Context, Effects, Loan, PartitionSet, QueryContext, Reply};

/// Number of a piece of work that the scheduler has accepted.
pub type Ticket = u64;

/// A request together with its partitions. Any thread may [run](Self::run) it.
pub struct Job {
    pub(super) ticket: Ticket,
    pub(super) cost: Duration,
    pub(super) access: Access,
    pub(super) loan: Option<Box<dyn Loan>>,
    pub(super) partitions: PartitionSet,
    pub(super) body: Bytes,
    pub(in crate::applier) context: QueryContext,
    /// The request, if this node answers it.
    pub(in crate::applier) answer_to: Option<RequestHead>,
    /// The cluster and the epoch that the answer names.
    pub(in crate::applier) origin: (ClusterId, u64),
    pub(in crate::applier) reply: Reply,
    /// The messages of a write, and the next timer of each of its partitions.
    pub(super) effects: Effects,
    /// Message of the service's panic.
    pub(in crate::applier) panic: Option<String>,
}

impl Job {
    /// Executes the request, and catches a panic of the service. Must be called exactly once.
    pub fn run(&mut self) {
        let class = self.class();
        let mut context = Context::new(self.context, &mut self.effects);
        let loan = self.loan.as_mut().expect("a job runs once");
        self.panic = catch(|| loan.execute(class, &mut context, &self.body, &mut self.reply)).err();
        if class == Class::Read {
            // Freeing a view may take long, so the worker does it.
            let _ = catch(|| drop(self.loan.take()));
        }
    }

    /// The ticket of the request.
    pub fn ticket(&self) -> Ticket {
        self.ticket
    }

    /// The time that the service has estimated.
    pub fn cost(&self) -> Duration {
        self.cost
    }

    /// Whether the job reads a view, so that no other request waits for it.
    pub fn is_on_view(&self) -> bool {
        self.access == Access::View
    }

    pub(in crate::applier) fn class(&self) -> Class {
        if self.access == Access::Exclusive { Class::Write } else { Class::Read }
    }

    /// Moves the results of a write to the applier, as if it had executed the write just now.
    pub(in crate::applier) fn retire(&mut self, effects: &mut Effects, reply: &mut Reply) -> Result<(), String> {
        for partition in self.partitions.iter().filter(|_| !mutated!(TimersOfJobsLost)) {
            effects.timers.follow(partition, self.effects.timers.get(partition));
        }
        effects.messages.append(&mut self.effects.messages);
        std::mem::swap(reply, &mut self.reply);
        self.panic.take().map_or(Ok(()), Err)
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("ticket", &self.ticket).field("access", &self.access).finish_non_exhaustive()
    }
}
