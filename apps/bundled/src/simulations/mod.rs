//! Request generators, invariants and models for `hovercraft sim`.
//!
//! The simulator already checks that replicas agree and that replies match the log. A model also
//! checks that the replies are correct.
//!
//! Redis isn't simulated because it runs in another process, and the synthetic service has no
//! behaviour to check.

pub(crate) mod counter;
pub(crate) mod kv;
pub(crate) mod locks;
