//! R2P2, a request-response transport over UDP whose header lets network devices route individual
//! requests.
//!
//! This crate implements the wire format and the client and server endpoints. It performs no I/O:
//! callers pass in datagrams and the current time. See `r2p2-udp` for the sockets.

#![forbid(unsafe_code)]

/// Returns whether the named mutant is active. See the `mutation` module.
#[cfg(feature = "mutations")]
#[doc(hidden)]
#[macro_export]
macro_rules! mutated {
    ($mutation:ident) => {
        $crate::mutation::is_active(stringify!($mutation))
    };
}
#[cfg(not(feature = "mutations"))]
#[doc(hidden)]
#[macro_export]
macro_rules! mutated {
    ($mutation:ident) => {
        false
    };
}

/// Marks a safety guard and evaluates to its condition. See the `guard` module.
///
/// The condition is true when the guard changes the outcome. The form without a condition goes in
/// the branch taken in that case.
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

/// Like `assert!`, but returns the message as an `Err`. For use in `check` methods.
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

/// Like `assert!`, but only checked when enabled. See the `verify` module.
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
