//! Execution of the log: replicas that diverge, changed builds, and worker threads.

mod divergence;
mod replay;
mod workers;
