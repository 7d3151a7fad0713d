//! The `--datapath` option, and how much traffic bypassed the kernel.

use std::fmt;
use std::str::FromStr;

use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_core::node::CounterValue;
use r2p2_udp::Provider;
use serde::Serialize;

/// A run measures kernel bypass only if at least this share of datagrams arrived through rings.
const RING_SHARE_MIN: f64 = 0.5;

/// A system's datapaths, written as `SERVERS:CLIENTS` or as one name for both.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Datapaths {
    servers: NamedProvider,
    clients: NamedProvider,
}

impl Datapaths {
    pub(crate) fn servers(&self) -> &Provider {
        &self.servers.provider
    }

    pub(crate) fn clients(&self) -> &Provider {
        &self.clients.provider
    }

    pub(crate) fn config_value(&self) -> &str {
        &self.servers.name
    }

    pub(crate) fn apply_to_client(&self, options: ClientOptions) -> ClientOptions {
        ClientOptions {
            datapath: self.clients.name.clone(),
            ..options
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        self.servers.name == Provider::AUTO && self.clients.name == Provider::AUTO
    }

    /// A suffix for the cluster's name, which already mentions the servers' datapath.
    pub(crate) fn name_suffix(&self) -> String {
        if self.clients == self.servers {
            String::new()
        } else {
            format!(", clients on {}", self.clients.name)
        }
    }
}

impl FromStr for Datapaths {
    type Err = ParseDatapathsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (servers, clients) = text.split_once(':').unwrap_or((text, text));
        if servers.is_empty() || clients.is_empty() || clients.contains(':') {
            return Err(ParseDatapathsError::Syntax);
        }

        Ok(Self {
            servers: NamedProvider::named(servers)?,
            clients: NamedProvider::named(clients)?,
        })
    }
}

impl fmt::Display for Datapaths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.servers.name)?;
        if self.clients != self.servers {
            write!(f, ":{}", self.clients.name)?;
        }
        Ok(())
    }
}

/// A provider and the name that selected it, which may be the alias `auto`.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
struct NamedProvider {
    name: String,
    #[serde(skip)]
    provider: Provider,
}

impl NamedProvider {
    fn named(name: &str) -> Result<Self, ParseDatapathsError> {
        let name = name.to_owned();
        match Provider::named(&name) {
            Ok(provider) => Ok(Self { name, provider }),
            Err(_) => Err(ParseDatapathsError::Unknown(name)),
        }
    }
}

impl Default for NamedProvider {
    fn default() -> Self {
        Self {
            name: Provider::AUTO.to_owned(),
            provider: Provider::default(),
        }
    }
}

impl PartialEq for NamedProvider {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for NamedProvider {}

/// An invalid `--datapath` value.
#[derive(Debug, thiserror::Error)]
pub enum ParseDatapathsError {
    /// The value isn't one name, or two separated by a colon.
    #[error(
        "expected a datapath such as xdp, or one for the nodes and one for the clients such as \
     xdp:linux"
    )]
    Syntax,
    /// No provider has this name.
    #[error(
        "this build has no datapath `{0}` on this system. Choose linux or portable. For xdp, use \
     the packaged binary, or build with `--features xdp`."
    )]
    Unknown(String),
}

/// Registers a stand-in for the `xdp` provider, which this crate doesn't depend on.
#[cfg(test)]
pub(crate) fn register_fake_xdp() {
    Provider::bypassing(Provider::XDP, |_| Ok(Provider::default())).register();
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DatagramCounts {
    received: u64,
    ring_received: u64,
    transmitted: u64,
    ring_transmitted: u64,
}

/// The fractions of datagrams that used a kernel-bypass ring instead of a socket.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct RingShare {
    pub(crate) received: f64,
    pub(crate) transmitted: f64,
}

impl DatagramCounts {
    /// Sums the `socket.*` datagram counters over all sockets.
    pub(crate) fn from_counters<'a>(counters: impl IntoIterator<Item = &'a CounterValue>) -> Self {
        let mut sum = Self::default();
        for CounterValue { name, value } in counters {
            let counter = name
                .strip_prefix("socket.")
                .and_then(|name| name.split('.').next());
            match counter {
                Some("received_datagrams") => sum.received += value,
                Some("ring_received_datagrams") => sum.ring_received += value,
                Some("transmitted_datagrams") => sum.transmitted += value,
                Some("ring_transmitted_datagrams") => sum.ring_transmitted += value,
                _ => {}
            }
        }
        sum
    }

    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            received: self.received.saturating_sub(before.received),
            ring_received: self.ring_received.saturating_sub(before.ring_received),
            transmitted: self.transmitted.saturating_sub(before.transmitted),
            ring_transmitted: self
                .ring_transmitted
                .saturating_sub(before.ring_transmitted),
        }
    }

    pub(crate) fn received(self) -> u64 {
        self.received
    }

    pub(crate) fn ring_share(self) -> RingShare {
        let share = |part: u64, total: u64| part as f64 / total.max(1) as f64;
        RingShare {
            received: share(self.ring_received, self.received),
            transmitted: share(self.ring_transmitted, self.transmitted),
        }
    }
}

/// Fails unless `receiver` got most datagrams through rings. A bypass datapath silently falls back
/// to sockets, which would mislabel the result.
///
/// Sent datagrams aren't checked, because a batch for a single destination uses the socket by
/// design.
pub(crate) fn check_ring_share(receiver: &str, received_share: f64) -> Result<(), Failure> {
    if received_share >= RING_SHARE_MIN {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{receiver} received only {:.0} % of the datagrams through rings",
        received_share * 100.0
    ))
    .means("The run measured sockets instead of kernel bypass, so there is no result."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_use_the_datapath_of_the_servers_unless_they_have_their_own() {
        register_fake_xdp();
        for (text, clients, suffix) in [
            ("xdp", "xdp", ""),
            ("xdp:portable", "portable", ", clients on portable"),
        ] {
            let datapaths: Datapaths = text.parse().unwrap();
            assert_eq!(datapaths.servers().name(), "xdp");
            assert_eq!(datapaths.clients().name(), clients);
            assert_eq!(datapaths.to_string(), text);
            assert_eq!(datapaths.name_suffix(), suffix);
        }
        for wrong in ["", ":", "xdp:", ":xdp", "xdp:linux:xdp", "dpdk", "xdp:dpdk"] {
            assert!(wrong.parse::<Datapaths>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_ring_share_covers_all_sockets_since_the_first_reading() {
        let datagrams = |counters: &[(&str, u64)]| {
            let counter = |&(name, value): &(&str, u64)| CounterValue {
                name: name.to_owned(),
                value,
            };
            DatagramCounts::from_counters(&counters.iter().map(counter).collect::<Vec<_>>())
        };
        let before = datagrams(&[("socket.received_datagrams.peers", 100)]);
        let after = datagrams(&[
            ("socket.received_datagrams.peers", 160),
            ("socket.received_datagrams.requests", 40),
            ("socket.ring_received_datagrams.peers", 75),
            ("socket.transmitted_datagrams.peers", 8),
            ("socket.ring_transmitted_datagrams.peers", 2),
            ("faults.received_datagrams_lost.peers", 1000),
        ]);
        assert_eq!(
            after.since(before).ring_share(),
            RingShare {
                received: 0.75,
                transmitted: 0.25
            }
        );
    }

    #[test]
    fn a_run_that_has_mostly_used_sockets_is_rejected() {
        assert!(check_ring_share("the nodes", RING_SHARE_MIN).is_ok());
        assert!(
            check_ring_share("the nodes", 0.49)
                .unwrap_err()
                .what()
                .contains("the nodes received only 49 %")
        );
    }
}
