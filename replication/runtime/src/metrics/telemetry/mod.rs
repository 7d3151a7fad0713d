//! Per-stage latency of operations, and traces of sampled ones.
//!
//! The replier records five timestamps for an operation, which delimit the four [`STAGES`]:
//!
//! | Timestamp | Event |
//! |---|---|
//! | received | The request was read from the socket. |
//! | ordered | Its entry was appended to the log. |
//! | committed | The entry is stored and known to be committed. |
//! | executed | The request was executed. |
//! | answered | The reply was handed to the kernel. |
//!
//! Each operation has one replier, so the nodes' histograms add up to the cluster's. The clock is
//! read only once per network turn and once per execution, so a stage within one turn takes zero
//! time.

mod recorder;
mod stopwatch;
mod trace;

pub(crate) use recorder::Recorder;
pub use recorder::{OperationCounters, STAGES, TOTAL_HISTOGRAM_NAME, stage_histogram_name};
pub(crate) use stopwatch::{StageTimes, Stopwatch};
pub(crate) use trace::ClientTracer;
pub use trace::TRACE_TARGET;
