//! The clients of the admin protocol: the commands of an [`operator`], and the [`start`] of a node.
//!
//! `hovercraft-core` defines that protocol and answers it. Like that crate, this one performs no
//! I/O and reads no clock. The runtime drives it over sockets, and the simulator in virtual time.
//!
//! No request executes this code, so it needs no optimization. But generic code, and the body of an
//! `async fn`, are compiled in each crate that uses them, with the optimization of that crate. So
//! the drivers are trait objects here, and large asynchronous functions return a [`BoxFuture`].

#![forbid(unsafe_code)]

#[macro_use(guard, verify)]
extern crate r2p2;

/// Whether the mutant of this name is active; see `hovercraft_core::mutation`. Without the
/// `mutations` feature, the result is the constant `false`.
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

/// A future whose type is hidden, so that a trait object can return it, and so that its code is not
/// compiled in the crate that polls it.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;
