//! Per-stage latency of operations, and traces of sampled ones.
//!
//! The node that answers an operation, its *replier*, records five timestamps for it. The intervals
//! between them are the four [`STAGES`]:
//!
//! | Timestamp | Event |
//! |---|---|
//! | received | The request was read from the socket. |
//! | ordered | Its entry was appended to the log. |
//! | committed | The entry is stored and known to be committed. |
//! | executed | The request was executed. |
//! | answered | The reply was handed to the kernel. |
//!
//! Each operation has only one replier, so you can add up the nodes' histograms to get the
//! cluster's. The clock is read only once per iteration of the network loop and once per execution.
//! A stage that begins and ends in the same iteration therefore appears to take no time.
//!
//! The same clock readings give the execution time of each method, on every node that executes it.
//! Only a bundle with writes has no reading per operation, so it is sampled as a profiler would:
//! each tick of the coarse clock is charged to the operation during which it happened.

mod methods;
mod recorder;
mod sampling;
mod stopwatch;
mod trace;

pub use methods::{MethodTimeCounters, method_counter_name};
pub(crate) use recorder::Recorder;
pub use recorder::{OperationCounters, STAGES, TOTAL_HISTOGRAM_NAME, stage_histogram_name};
pub(crate) use stopwatch::{StageTimes, Stopwatch};
pub(crate) use trace::ClientTracer;
pub use trace::TRACE_TARGET;
