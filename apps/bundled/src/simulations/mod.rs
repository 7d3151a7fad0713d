//! Request generators, invariants and models for `hovercraft sim`.
//!
//! Redis isn't simulated because it runs in another process, and the synthetic service has no
//! behaviour to check.

pub(crate) mod counter;
pub(crate) mod kv;
pub(crate) mod locks;
