//! Configuration of a group: one TOML file, the same for all of its nodes and clients.
//!
//! Every field has a default, and an empty file describes three nodes on this machine. An unknown
//! field is an error that names the nearest valid one. [`ClusterConfig::validate`] names the field
//! with an invalid value and says what to write instead. Messages and documents for operators call
//! a field a key, as TOML does; in code, that word is kept for cryptographic keys.
//!
//! ```
//! use hovercraft_config::{ClusterConfig, FanOut};
//!
//! let config = ClusterConfig::parse("fan_out = \"unicast\"\n[limits]\nrequest_max = 1000").unwrap();
//! assert_eq!(config.nodes.len(), 3);
//! assert_eq!(config.fan_out, FanOut::Unicast);
//! let error = ClusterConfig::parse("fanout = \"unicast\"").unwrap_err();
//! assert!(error.to_string().contains("did you mean `fan_out`?"));
//! ```
//!
//! The crate also reads what that file refers to: [`keys`] and host [`names`]. It accepts only
//! [`trusted`] files.
//!
//! No request executes this code, so the `release` profile does not optimize it. For the same
//! reason, serde and toml are called only from functions that are not generic: those are compiled
//! here, and not in the optimized crates that call them.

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
mod ports;
mod schema;
mod sections;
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
pub use ports::LocalPorts;
pub use r2p2::Address;
pub use sections::{
    AggregatorSection, ClientSection, FaultsSection, GatewaySection, LimitsSection, RouterSection,
    TelemetrySection, TimingSection,
};

/// Maximum number of nodes in a group.
pub const NODES_MAX: usize = 9;
