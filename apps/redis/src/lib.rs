//! Runs an unmodified Redis as a replicated service, with a front end for its clients.
//!
//! The [`FrontEnd`] holds per-connection state and forwards commands to the cluster. On each node,
//! the [`Redis`] service passes them to a private server process, which the library in `module/`
//! makes deterministic. See docs/guide/redis.md.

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

pub use front_end::{
    AnnouncedAddress, FrontEnd, Options, TlsFiles, UserFile, password, read_password,
};
pub use json::Json;
pub use server::sandbox;
pub use service::{Redis, StartError};

/// Both defaults are four times the largest request or reply.
const LOG_BYTES_MAX: usize = 64 << 20;
const REPLY_CACHE_BYTES_MAX: usize = 64 << 20;

/// Replaces the generic defaults in `config` with those for Redis, and clamps `limits.reply_max` to
/// the range that the service supports.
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
    // Messages to a front end don't fit in less than the default.
    limits.reply_max = reply_max.clamp(default.reply_max, request::LEN_MAX);

    // The data lives in the server, so the log would otherwise dominate the node's memory.
    if limits.log_bytes_max == default.log_bytes_max {
        limits.log_bytes_max = LOG_BYTES_MAX;
    }

    // A round trip to the server takes longer than a spin, and spinning followers would wake on
    // every request.
    if config.spin_us == ClusterConfig::SPIN_US_DEFAULT {
        config.spin_us = 0;
    }

    // Only the apply thread batches the entries that other nodes answer, which saves round trips to
    // the server.
    if config.threads == Threads::Auto {
        config.threads = Threads::Two;
    }
}
