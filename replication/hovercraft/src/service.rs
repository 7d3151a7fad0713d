//! Other traits than [`Service`], for long requests or an encoding of your own.
//!
//! | if | implement |
//! |---|---|
//! | some requests take 50 µs or more | [`ParallelService`], beside `Service` |
//! | requests have their own encoding | [`StateMachine`] instead |
//! | both apply | [`ParallelMachine`], beside `StateMachine` |

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(inline)]
pub use hovercraft_core::service::{
    AgreedClock, Bytewise, Descriptor, Effects, History, Interface, IntoStateMachine, Introduction, Message, Migration,
    Needs, PARTITIONS_MAX, Parallel, ParallelMachine, ParallelService, Partitions, Parts, Reply, SnapshotView,
    StateMachine, TIMERS_MAX, Timers, TooManyTimers, Typed, Valuewise, decode, encode, partition_of,
};

#[doc(no_inline)]
pub use crate::Service;
#[doc(inline)]
pub use hovercraft_core::table::{ByteTable, Pairs};
