//! The simulations of `hovercraft sim`: the requests, invariants and models of each service.
//!
//! The simulator itself checks that all replicas agree, and that each reply is the one that the log
//! gives. A model adds an independent opinion on what the service should have replied.
//!
//! Redis runs in another process, which the simulator cannot control. The synthetic service has no
//! behaviour to check.

pub(crate) mod counter;
pub(crate) mod kv;
pub(crate) mod locks;
