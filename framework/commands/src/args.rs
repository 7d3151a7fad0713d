//! Arguments shared by several commands, for choosing a service and a kind of cluster.

use clap::ValueEnum;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use hovercraft_config::{Durability, FanOut};
use hovercraft_core::Mode;

use crate::any_app::AnyApp;
use crate::catalog::{Catalog, catalog};
use crate::output::Failure;

/// The service that the nodes run.
#[derive(clap::Args, Clone, Debug)]
pub struct ServiceArgs {
    /// Service to run; must be the same on every node.
    #[arg(
        long,
        value_parser = Catalog::app_parser(catalog().apps.iter()),
        default_value = catalog().default_app(),
        hide = catalog().apps.len() < 2
    )]
    app: Option<String>,
}

impl ServiceArgs {
    /// Returns the selected service.
    pub fn app(&self) -> Result<&'static AnyApp, Failure> {
        let name = self.app.as_deref().unwrap_or_default();
        catalog()
            .find_app(name)
            .ok_or_else(|| Failure::usage("this binary has no service to run"))
    }
}

/// Replication mode.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum ModeArg {
    /// A single node without replication.
    Unreplicated,
    /// Plain Raft, as a baseline: the leader receives, replicates and answers every request.
    Raft,
    /// Clients multicast their requests, and all nodes share the work of reads and replies.
    Hovercraft,
    /// Like hovercraft, with an aggregator that merges the followers' acknowledgements.
    #[value(name = "hovercraft++")]
    HovercraftPlusPlus,
}

/// How a request reaches all nodes.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum FanOutArg {
    /// The client sends one datagram, and the network copies it.
    Multicast,
    /// The client sends a copy to each node.
    Unicast,
}

/// Which failures an acknowledged write survives.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurabilityArg {
    /// Survives the failure of a minority of the nodes.
    Memory,
    /// Also survives all node processes crashing, but not power loss on a majority.
    Os,
    /// Also survives a power loss on all machines.
    Sync,
}

impl DurabilityArg {
    pub(crate) fn on_disk_parser() -> impl TypedValueParser<Value = Self> {
        let durable_modes = Self::value_variants()
            .iter()
            .filter(|durability| **durability != Self::Memory);
        PossibleValuesParser::new(durable_modes.filter_map(Self::to_possible_value))
            .try_map(|name| Self::from_str(&name, false))
    }
}

#[doc(hidden)]
impl From<DurabilityArg> for Durability {
    fn from(durability: DurabilityArg) -> Self {
        match durability {
            DurabilityArg::Memory => Self::Memory,
            DurabilityArg::Os => Self::Os,
            DurabilityArg::Sync => Self::Sync,
        }
    }
}

#[doc(hidden)]
impl From<ModeArg> for Mode {
    fn from(mode: ModeArg) -> Self {
        match mode {
            ModeArg::Unreplicated => Self::Unreplicated,
            ModeArg::Raft => Self::Raft,
            ModeArg::Hovercraft => Self::Hovercraft,
            ModeArg::HovercraftPlusPlus => Self::HovercraftPlusPlus,
        }
    }
}

#[doc(hidden)]
impl From<FanOutArg> for FanOut {
    fn from(fan_out: FanOutArg) -> Self {
        match fan_out {
            FanOutArg::Multicast => Self::Auto,
            FanOutArg::Unicast => Self::Unicast,
        }
    }
}
