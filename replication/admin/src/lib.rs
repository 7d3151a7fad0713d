//! The clients of the admin protocol: the commands of an [`operator`], and the [`start`] of a node.
//!
//! `hovercraft-core` defines that protocol and answers it. Like that crate, this one performs
//! no I/O and reads no clock. The runtime drives it over sockets, and the simulator in virtual time.
//!
//! No request executes this code, so it needs no optimization.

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
