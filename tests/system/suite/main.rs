//! End-to-end tests of the binaries, using real processes and sockets.

mod aging;
mod archive;
mod backup;
mod benchmarks;
mod bootstrap;
mod call;
#[cfg(target_os = "linux")]
mod capabilities;
mod chaos;
mod cluster;
mod commands;
mod data;
mod demo;
mod divergence;
mod doctor;
mod documents;
mod durable;
mod environment;
mod errors;
mod failover;
mod flawed_types;
mod forks;
mod full_disks;
mod hangs;
mod http;
mod import;
mod limits;
mod locks;
mod members;
mod metrics;
mod mutated_files;
mod nested_commands;
mod networks;
mod new_project;
mod operator_tools;
mod paths;
mod pauses;
mod platforms;
mod prepared;
mod quota;
#[cfg(target_os = "linux")]
mod redis;
mod replacement;
mod rolling_restarts;
mod samples;
mod scale;
#[cfg(target_os = "linux")]
mod security;
mod service_samples;
mod shop;
mod sim;
mod stale_stores;
mod state;
mod tables;
mod text;
mod timers;
mod up;
mod upgrades;
mod values;
mod watches;
mod wire;
#[cfg(target_os = "linux")]
mod xdp;
