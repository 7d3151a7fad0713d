//! Cluster configuration, loaded from a TOML file or built in code.
//!
//! Future releases may add fields, so override only what you need in an existing value:
//!
//! ```
//! use hovercraft::config::{ClusterConfig, ConfigErrorKind, Durability, FanOut, LocalPorts, Mode};
//!
//! let mut config = ClusterConfig {
//!     mode: Mode::HovercraftPlusPlus,
//!     fan_out: FanOut::Unicast,
//!     durability: Some(Durability::Sync),
//!     data_dir: Some("/var/lib/shelf".into()),
//!     ..ClusterConfig::local(5, &LocalPorts::from_base(9000))
//! };
//! config.limits.request_max = 1 << 20;
//! config.nodes[0].metrics = Some("127.0.0.1:9409".parse()?);
//! config.validate()?;
//! assert_eq!(ClusterConfig::parse(&config.to_toml())?.limits, config.limits);
//!
//! let misspelt = ClusterConfig::parse("durabilty = 'sync'");
//! assert_eq!(misspelt.unwrap_err().kind(), ConfigErrorKind::UnknownKey);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[doc(inline)]
pub use hovercraft_config::{
    Address, AggregatorSection, ClientSection, ClusterConfig, ConfigError, ConfigErrorKind,
    Durability, FanOut, FaultsSection, GatewaySection, LimitsSection, LocalPorts, NodeEntry,
    RouterChoice, RouterSection, TelemetrySection, Threads, TimingSection,
};
#[doc(inline)]
pub use hovercraft_core::config::Mode;
#[doc(inline)]
pub use hovercraft_core::in_flight::repliers::ReplierChoice;
