//! R2P2: a UDP transport for requests and responses. Network devices can read its header and route
//! single requests.
//!
//! This crate contains the wire format and the client and server endpoints. It performs no I/O:
//! callers pass in datagrams and the current time. Crate `r2p2-udp` sends and receives the
//! datagrams.

#![forbid(unsafe_code)]

/// Returns whether the deliberate bug with this name is active; see the module `mutation`.
#[cfg(feature = "mutations")]
#[doc(hidden)]
#[macro_export]
macro_rules! mutated {
    ($mutation:ident) => {
        $crate::mutation::is_active(stringify!($mutation))
    };
}
/// Returns `false`, so that a build without the feature `mutations` contains no deliberate bug.
#[cfg(not(feature = "mutations"))]
#[doc(hidden)]
#[macro_export]
macro_rules! mutated {
    ($mutation:ident) => {
        false
    };
}

/// Marks a safety guard, and evaluates to its condition. The condition is true when the guard
/// decides; see the `guard` module.
///
/// Without a condition, the mark belongs in the branch that is taken when the guard decides.
#[cfg(feature = "mutations")]
#[doc(hidden)]
#[macro_export]
macro_rules! guard {
    ($name:literal $(,)?) => {{
        $crate::guard!($name, true);
    }};
    ($name:literal, $decides:expr $(,)?) => {{
        static GUARD: $crate::guard::Guard = $crate::guard::Guard::new($name, file!(), line!());
        $crate::guard::inventory::submit!($crate::guard::Registration(&GUARD));
        let decides: bool = $decides;
        if decides {
            GUARD.record();
        }
        decides
    }};
}

/// Evaluates to the condition, so that a mark costs nothing without the `mutations` feature.
#[cfg(not(feature = "mutations"))]
#[doc(hidden)]
#[macro_export]
macro_rules! guard {
    ($name:literal $(,)?) => {{}};
    ($name:literal, $decides:expr $(,)?) => {{
        let decides: bool = $decides;
        decides
    }};
}

/// Returns an error with the formatted message from a `check` method, unless the condition holds.
#[doc(hidden)]
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($message:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($message)+));
        }
    };
}

/// Panics with the formatted message unless the condition holds, if assertions are on; see the
/// module `verify`. The message states the rule.
#[doc(hidden)]
#[macro_export]
macro_rules! verify {
    ($holds:expr, $($message:tt)+) => {
        if $crate::verify::is_on() {
            assert!($holds, $($message)+);
        }
    };
}

mod address;
pub mod client;
pub mod congestion;
mod counters;
mod digest;
pub mod feedback;
mod forward;
#[cfg(feature = "mutations")]
pub mod guard;
pub mod message;
#[cfg(feature = "mutations")]
pub mod mutation;
mod ordered_slab;
pub mod reassembly;
mod recurring;
mod rtt;
pub mod server;
mod shares;
mod short;
pub mod time;
#[doc(hidden)]
pub mod verify;
pub mod wire;

pub use address::Address;
pub use digest::{Digest, DigestKey, digest, digest_of};
pub use forward::{FORWARDED_LEN, Forwarder};
pub use message::{Message, MessageHead};
pub use ordered_slab::{Handle, OrderedSlab};
pub use recurring::Recurring;
pub use rtt::RttEstimator;
pub use shares::Shares;
pub use time::Instant;
