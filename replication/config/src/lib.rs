//! Cluster configuration: a single TOML file shared by all of a group's nodes and clients.
//!
//! Every field has a default, so an empty file describes three nodes on this machine. Messages and
//! documentation for operators call a field a *key*, as TOML does.
//!
//! ```
//! use hovercraft_config::{ClusterConfig, FanOut};
//!
//! let text = "fan_out = \"unicast\"\n[limits]\nrequest_max = 1000";
//! let config = ClusterConfig::parse(text).unwrap();
//! assert_eq!(config.nodes.len(), 3);
//! assert_eq!(config.fan_out, FanOut::Unicast);
//!
//! let error = ClusterConfig::parse("fanout = \"unicast\"").unwrap_err();
//! assert!(error.to_string().contains("did you mean `fan_out`?"));
//! ```
//!
//! This crate is not on the request path, so the `release` profile doesn't optimize it. When
//! working on it, call serde and toml only from non-generic functions. A generic function is
//! compiled in the crate that uses it, where that code would be optimized after all.

pub mod bind;
mod client_options;
mod cluster;
mod datapath;
mod discovery;
mod error;
mod file;
pub mod file_watch;
pub mod keys;
pub mod names;
mod node_entry;
mod paths;
mod ports;
mod schema;
mod sections;
pub mod text;
pub mod trusted;
mod unknown_fields;

#[cfg(test)]
mod tests;

pub use client_options::{ClientOptions, Frontend};
pub use cluster::{ClusterConfig, Durability, FanOut, Threads};
pub use error::{ConfigError, ConfigErrorKind};
pub use hovercraft_multicast::router::Choice as RouterChoice;
pub use names::host::look_up;
pub use names::resolver::within as limit_look_ups;
pub use node_entry::NodeEntry;
pub use paths::AmbiguousPath;
pub use ports::LocalPorts;
pub use r2p2::Address;
pub use sections::{
    AggregatorSection, ClientSection, FaultsSection, GatewaySection, LimitsSection, RouterSection,
    TelemetrySection, TimingSection,
};

/// Maximum number of nodes in a group.
pub const NODES_MAX: usize = 9;
