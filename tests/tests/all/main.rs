//! Tests of the built program: real processes and real sockets.

mod aging;
mod backup;
mod chaos;
mod cluster;
mod commands;
mod demo;
mod disputes;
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
mod mutated_files;
mod networks;
mod operating;
mod pauses;
mod platforms;
mod program;
mod quota;
#[cfg(target_os = "linux")]
mod redis;
mod replacement;
mod restarts;
mod rolling;
mod samples;
mod scale;
mod shape;
mod sim;
mod stale_stores;
#[cfg(target_os = "linux")]
mod strangers;
mod surroundings;
mod tables;
mod upgrades;
mod watches;
mod wire;
