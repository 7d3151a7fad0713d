//! Tests of the built program: real processes and real sockets.

mod backup;
mod chaos;
mod cluster;
mod demo;
mod documents;
mod durable;
mod errors;
mod failover;
mod full_disks;
mod http;
mod illnesses;
mod locks;
mod members;
mod metrics;
mod old_copies;
mod operating;
mod pauses;
mod program;
mod replacement;
mod restarts;
mod rolling;
mod sim;
mod strangers;
mod surroundings;
mod watches;
mod wire;
