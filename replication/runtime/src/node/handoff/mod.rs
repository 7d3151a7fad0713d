//! Synchronization between threads, other than channels.
//!
//! Only the queue and the baton block, and none of them uses `unsafe`. All are model-checked with
//! `--cfg loom`, those two with a limit on preemptions.

mod baton;
mod job_queue;
mod return_ring;
mod wake_flag;

pub use baton::Baton;
pub use job_queue::JobQueue;
pub use return_ring::{ReturnReceiver, ReturnSender, return_ring};
pub use wake_flag::WakeFlag;

mod sync {
    #[cfg(loom)]
    pub(super) use loom::sync::{
        Condvar, Mutex, MutexGuard,
        atomic::{AtomicU8, AtomicU64, Ordering},
    };
    #[cfg(not(loom))]
    pub(super) use std::sync::{
        Condvar, Mutex, MutexGuard,
        atomic::{AtomicU8, AtomicU64, Ordering},
    };
}
