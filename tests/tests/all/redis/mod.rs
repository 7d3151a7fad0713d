//! The service `redis` and its front end, with real servers. `apps/redis/check/run` adds Redis's
//! own test suite and client libraries.

mod clients;
mod faults;
// Its unit tests run here, which saves a test program.
#[path = "../../../../apps/redis/src/front_end/group_commit.rs"]
mod group_commit;
mod harness;
mod limits;
