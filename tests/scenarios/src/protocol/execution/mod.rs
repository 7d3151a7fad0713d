//! Executing the log: diverging replicas, changed builds, panics, local reads and worker threads.

mod divergence;
mod fields;
mod initial_state;
mod local_reads;
mod panics;
mod replay;
mod workers;
