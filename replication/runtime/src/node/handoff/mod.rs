//! Data that the network thread and the apply thread share besides their channels: a sleep flag
//! ([`WakeFlag`]) and a ring that returns buffers ([`return_ring`]). Workers share only a
//! [`JobQueue`].
//!
//! Only that queue blocks, and nothing uses `unsafe`. Each file is model-checked: with
//! `--cfg loom`, its atomics are those of loom. Its `loom_tests` run through the interleavings and
//! values that the memory model permits, for the queue with at most two preemptions.

mod job_queue;
mod return_ring;
mod wake_flag;

pub use job_queue::JobQueue;
pub use return_ring::{Returner, Returns, return_ring};
pub use wake_flag::WakeFlag;

/// Selects between the real primitives and those of loom.
mod sync {
    #[cfg(loom)]
    pub(super) use loom::sync::{
        Condvar, Mutex,
        atomic::{AtomicU8, AtomicU64, Ordering},
    };
    #[cfg(not(loom))]
    pub(super) use std::sync::{
        Condvar, Mutex,
        atomic::{AtomicU8, AtomicU64, Ordering},
    };
}
