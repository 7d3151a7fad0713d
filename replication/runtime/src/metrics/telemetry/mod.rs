//! Latency of operations by stage, and traces of sampled operations.
//!
//! A node notes five times for an operation that it answers. The four [`STAGES`] lie between them:
//!
//! | time | the node has |
//! |---|---|
//! | received | read the request from its socket |
//! | ordered | the request's entry in its log |
//! | committed | learnt that the entry is committed, and has stored it |
//! | executed | executed the request |
//! | answered | handed the reply to the kernel |
//!
//! Each operation has one replier, so the histograms of all nodes add up to those of the cluster.
//! The times are those that the threads read from the clock anyway: once per turn of the network
//! thread, and once per execution. A stage that begins and ends in the same turn thus takes no
//! time.
//!
//! The network thread notes the first three times, and they travel with the work to the executing
//! thread. That thread owns the histograms, so the threads share nothing.

mod recorder;
mod stopwatch;
mod trace;

pub(crate) use recorder::Recorder;
pub use recorder::{OperationCounters, STAGES, TOTAL, stage_name};
pub(crate) use stopwatch::{StageTimes, Stopwatch};
pub(crate) use trace::ClientTracer;
pub use trace::TRACE_TARGET;
