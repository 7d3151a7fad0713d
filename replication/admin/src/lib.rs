//! Clients of the admin protocol: [`operator`] commands and node [`start`]up.
//!
//! `hovercraft-core` defines and serves the protocol. Like that crate, this one does no I/O and
//! reads no clock, so the runtime can drive it over sockets and the simulator in virtual time.
//!
//! This code is not on the request path, so it doesn't need to be optimized. However, generic code
//! and `async fn` bodies are compiled in every crate that uses them, at that crate's optimization
//! level. To keep the code in this crate, drivers are passed as trait objects and large async
//! functions return a [`BoxFuture`].

#![forbid(unsafe_code)]

#[macro_use(guard, verify)]
extern crate r2p2;

#[cfg(feature = "mutations")]
macro_rules! mutated {
    ($mutation:ident) => {
        hovercraft_core::mutation::active() == Some(hovercraft_core::mutation::Mutation::$mutation)
    };
}
#[cfg(not(feature = "mutations"))]
macro_rules! mutated {
    ($mutation:ident) => {
        false
    };
}

pub mod operator;
pub mod start;

use std::pin::Pin;

/// A type-erased future, which trait objects can return.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;
