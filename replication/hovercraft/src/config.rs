//! Configuration of a group: [`ClusterConfig`], which is read from a TOML file or built in code.

#[doc(inline)]
pub use hovercraft_core::config::Mode;
#[doc(inline)]
pub use hovercraft_core::requests::repliers::ReplierChoice;
#[doc(inline)]
pub use hovercraft_runtime::config::{
    Address, AggregatorSection, ClientSection, ClusterConfig, ConfigError, Durability, FanOut, FaultsSection,
    GatewaySection, LimitsSection, LocalPorts, NodeEntry, RouterChoice, RouterSection, TelemetrySection, Threads,
    TimingSection,
};
