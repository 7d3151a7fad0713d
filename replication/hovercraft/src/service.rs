//! More ways to write a [`Service`]: on several cores, or with raw bytes.

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(inline)]
pub use hovercraft_core::service::{
    AgreedClock, Bytewise, Effects, History, Interface, IntoStateMachine, Message, Needs, PARTITIONS_MAX, Parallel,
    ParallelMachine, ParallelService, Partitions, Parts, Reply, SnapshotView, StateMachine, TIMERS_MAX, Timers,
    TooManyTimers, Typed, Valuewise, decode, encode, partition_of,
};

#[doc(no_inline)]
pub use crate::Service;
