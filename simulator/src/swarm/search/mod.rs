//! Finding failing runs, and shrinking them.

pub mod coverage;
pub(super) mod explorer;
#[cfg(feature = "mutations")]
pub mod mutants;
pub mod shrink;
