//! Arguments with which several commands choose a service and the kind of a cluster.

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
    #[arg(long, value_parser = Catalog::names(catalog().apps.iter()), default_value = catalog().default_app(), hide = catalog().apps.len() < 2)]
    app: Option<String>,
}

impl ServiceArgs {
    /// The selected service.
    pub fn app(&self) -> Result<&'static AnyApp, Failure> {
        let name = self.app.as_deref().unwrap_or_default();
        catalog()
            .find_app(name)
            .ok_or_else(|| Failure::usage("this program has no service to run"))
    }
}

/// Replication mode.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum ModeArg {
    /// A single node without replication.
    Unreplicated,
    /// Plain Raft, the baseline: the leader receives all requests, copies them to the followers and
    /// sends all replies.
    Raft,
    /// Clients send requests to all nodes by multicast; all nodes share the replies and reads.
    Hovercraft,
    /// Like hovercraft, and an aggregator combines the acknowledgements of the followers.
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

/// Failures that an acknowledged write survives.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurabilityArg {
    /// The failure of a minority of the nodes.
    Memory,
    /// The end of all node processes at the same time.
    Os,
    /// A power failure of all machines at the same time.
    Sync,
}

impl DurabilityArg {
    /// Returns a command-line parser for the durability modes that use a data directory: all except
    /// `memory`.
    pub(crate) fn on_disk() -> impl TypedValueParser<Value = Self> {
        let all = Self::value_variants()
            .iter()
            .filter(|durability| **durability != Self::Memory);
        PossibleValuesParser::new(all.filter_map(Self::to_possible_value))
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
