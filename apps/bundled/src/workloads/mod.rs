//! Workloads for `hovercraft bench` and `hovercraft redis bench`.

pub(crate) mod kv;
pub mod redis;
pub(crate) mod synthetic;
