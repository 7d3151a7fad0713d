//! The service `redis` and its front end, with real servers. `apps/redis/check/run` adds Redis's
//! own test suite and client libraries.

mod clients;
mod failover;
mod faults;
mod harness;
mod limits;
mod moving;
mod server;
