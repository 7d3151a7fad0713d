//! Executing the log: diverging replicas, changed builds, local reads and worker threads.

mod divergence;
mod fields;
mod initial_state;
mod local_reads;
mod replay;
mod workers;
