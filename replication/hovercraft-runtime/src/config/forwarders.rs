//! Sections of the gateway and the router, which forward client requests to the nodes.

use std::net::Ipv4Addr;

use network_roles::gateway::GatewayConfig;
use network_roles::router::{Choice, RouterConfig};
use r2p2::Address;
use serde::{Deserialize, Serialize};

use crate::network::host;

use super::ports::LocalPorts;

/// The gateway, which limits the load on the group (protocol.md §9).
///
/// If the configuration has this section, clients send their requests to the gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewaySection {
    /// Address at which the gateway receives, and from which it sends. Nodes accept the client
    /// address that a request from there names.
    #[serde(deserialize_with = "host::one")]
    pub address: Address,
    /// Address at which the gateway opens its socket, if that is not `address`. With port 0, the
    /// port is the same.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "host::listen")]
    pub listen: Option<Address>,
    /// Address at which the gateway serves its metrics over HTTP, under `/metrics`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "host::optional")]
    pub metrics: Option<Address>,
    /// Maximum number of admitted requests without an answer.
    pub in_flight_max: usize,
    /// Admits only as many requests as the nodes can answer within this time, in microseconds. The
    /// gateway estimates that from their recent rate of answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_target_us: Option<u64>,
}

impl Default for GatewaySection {
    fn default() -> Self {
        let gateway = GatewayConfig::default();
        Self {
            address: LocalPorts::default().gateway(),
            listen: None,
            metrics: None,
            in_flight_max: gateway.in_flight_max,
            delay_target_us: None,
        }
    }
}

/// The router, which balances load over independent servers (protocol.md §9).
///
/// Its workers are the nodes, each of which works alone in mode `unreplicated`, or plain R2P2
/// servers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouterSection {
    /// Address at which the router receives, and from which it sends. Nodes accept the client
    /// address that a request from there names.
    #[serde(deserialize_with = "host::one")]
    pub address: Address,
    /// Address at which the router opens its socket, if that is not `address`. With port 0, the
    /// port is the same.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "host::listen")]
    pub listen: Option<Address>,
    /// Address at which the router serves its metrics over HTTP, under `/metrics`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "host::optional")]
    pub metrics: Option<Address>,
    /// Plain R2P2 servers that are the workers instead of the nodes. They answer clients directly,
    /// which requires a raw socket in the router.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "host::list")]
    pub servers: Vec<Address>,
    /// How the router chooses a worker.
    pub choice: RouterChoice,
    /// Maximum number of requests at one worker, with `choice = "jbsq"`.
    pub bound: usize,
}

/// How a router chooses a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouterChoice {
    /// Sends at most `bound` requests to one worker. The others wait in the router for the first
    /// worker that has room (join-bounded-shortest-queue).
    #[default]
    Jbsq,
    /// Sends each request at once to the worker with the fewest unanswered requests.
    ShortestQueue,
    /// Sends requests to the workers in turn.
    RoundRobin,
    /// Sends each request to a worker drawn at random.
    Random,
}

impl From<RouterChoice> for Choice {
    fn from(choice: RouterChoice) -> Self {
        match choice {
            RouterChoice::Jbsq => Self::Jbsq,
            RouterChoice::ShortestQueue => Self::ShortestQueue,
            RouterChoice::RoundRobin => Self::RoundRobin,
            RouterChoice::Random => Self::Random,
        }
    }
}

impl Default for RouterSection {
    fn default() -> Self {
        let router = RouterConfig::default();
        Self {
            address: Address::v4(Ipv4Addr::LOCALHOST, LocalPorts::BASE_DEFAULT + 7),
            listen: None,
            metrics: None,
            servers: Vec::new(),
            choice: RouterChoice::default(),
            bound: router.bound,
        }
    }
}
