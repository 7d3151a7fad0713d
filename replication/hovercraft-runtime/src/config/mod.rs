//! Configuration of a group: one TOML file, the same for all of its nodes and clients.
//!
//! Every key has a default, and an empty file describes three nodes on this machine. An unknown key
//! is an error that names the nearest valid one. [`ClusterConfig::validate`] names the key of an
//! invalid value and says what to write instead.
//!
//! ```
//! use hovercraft_runtime::config::{ClusterConfig, FanOut};
//!
//! let config = ClusterConfig::parse("fan_out = \"unicast\"\n[limits]\nrequest_max = 1000").unwrap();
//! assert_eq!(config.nodes.len(), 3);
//! assert_eq!(config.fan_out, FanOut::Unicast);
//! let error = ClusterConfig::parse("fanout = \"unicast\"").unwrap_err();
//! assert!(error.to_string().contains("did you mean `fan_out`?"));
//! ```

mod addresses;
mod cluster;
mod cores;
mod discovery;
mod error;
mod file;
mod forwarders;
mod node_entry;
mod ports;
mod ranges;
mod sections;
mod unknown_fields;
mod validate;

#[cfg(test)]
mod tests;

pub use crate::network::Names;
pub use crate::network::host::look_up;
pub use crate::network::resolver::within as limit_look_ups;
pub use cluster::{ClusterConfig, Durability, FanOut, Threads};
pub use error::ConfigError;
pub use forwarders::{GatewaySection, RouterChoice, RouterSection};
pub use node_entry::{NODES_MAX, NodeEntry};
pub use ports::LocalPorts;
pub use r2p2::Address;
pub use sections::{AggregatorSection, ClientSection, FaultsSection, LimitsSection, TelemetrySection, TimingSection};
