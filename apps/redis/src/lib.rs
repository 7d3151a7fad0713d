//! An unmodified Redis as a replicated service, and a front end for its clients
//! (docs/guide/redis.md).
//!
//! The [`FrontEnd`] keeps the state of TCP connections and sends their commands to the cluster. On
//! each node, the service [`Redis`] passes them to a server process of its own. The library in
//! `module/` runs inside that process and makes it deterministic.

#![cfg(target_os = "linux")]

mod counters;
mod event;
mod front_end;
mod json;
mod listing;
pub mod moving;
mod notice;
mod request;
mod resp;
mod server;
mod service;
mod table;

use hovercraft::config::{ClusterConfig, LimitsSection, Threads};

pub use front_end::{FrontEnd, Options, password, read_password};
pub use json::Json;
pub use server::sandbox;
pub use service::Redis;

/// Default of `limits.log_bytes_max`: four times the longest request.
const LOG_BYTES_MAX: usize = 64 << 20;
/// Default of `limits.reply_cache_bytes_max`: four times the longest reply.
const REPLY_CACHE_BYTES_MAX: usize = 64 << 20;

/// Adapts `config` to the Redis service: where a setting still has the general default, applies
/// this service's own default. Also clamps `limits.reply_max` to the range that the service needs.
pub fn configure(config: &mut ClusterConfig) {
    let limits = &mut config.limits;
    let default = LimitsSection::default();
    if limits.request_max == default.request_max {
        limits.request_max = request::LEN_MAX.min(limits.unordered_bytes_max);
    }
    if limits.reply_cache_bytes_max == default.reply_cache_bytes_max {
        limits.reply_cache_bytes_max = REPLY_CACHE_BYTES_MAX;
    }
    let reply_max = if limits.reply_max == default.reply_max {
        limits.reply_cache_bytes_max / 2
    } else {
        limits.reply_max
    };
    // The messages to a front end need that much.
    limits.reply_max = reply_max.clamp(default.reply_max, request::LEN_MAX);
    // The server holds the data, so the log would be most of the node's own memory.
    if limits.log_bytes_max == default.log_bytes_max {
        limits.log_bytes_max = LOG_BYTES_MAX;
    }
    // A round trip to the server outlasts a spin, and a spinning follower wakes up for every
    // request.
    if config.spin_us == ClusterConfig::SPIN_US_DEFAULT {
        config.spin_us = 0;
    }
    // A command can take seconds, and heartbeats must not wait for it.
    if config.threads == Threads::Auto {
        config.threads = Threads::Two;
    }
}
