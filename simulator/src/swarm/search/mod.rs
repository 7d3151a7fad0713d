//! The search for failing runs, and for smaller runs that fail in the same way.

pub mod coverage;
pub(super) mod explorer;
#[cfg(feature = "mutations")]
pub mod mutants;
pub mod shrink;
