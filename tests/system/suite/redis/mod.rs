//! The `redis` service and its front end, with real servers. `apps/redis/check/run` also runs
//! Redis's own test suite and client libraries.

mod clients;
mod connections;
mod failover;
mod faults;
mod harness;
mod isolation;
mod limits;
mod migration;
mod sentinel;
mod server;
mod undo;
