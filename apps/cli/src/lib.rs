//! Services built with [`hovercraft`]: a key-value store, a lock service, a minimal counter, and a
//! synthetic service for benchmarks. Module [`cli`] is the `hovercraft` program.

pub mod cli;
pub mod counter;
pub mod locks;
pub mod synthetic;

pub use hovercraft_kv as kv;
