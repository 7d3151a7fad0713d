//! The value of `--datapath`, and the share of the traffic that has bypassed the kernel.

use std::fmt;
use std::str::FromStr;

use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_core::node::CounterValue;
use r2p2_udp::Provider;
use serde::Serialize;

/// The share of received datagrams below which a run does not count as a measurement of kernel
/// bypass.
const RING_SHARE_MIN: f64 = 0.5;

/// The datapaths of one system. It is written as `SERVERS:CLIENTS`, or as one name for both.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Datapaths {
    /// The datapath of the nodes and the aggregator.
    servers: String,
    /// The datapath of the load generator.
    clients: String,
}

impl Datapaths {
    /// Returns the provider for the nodes and the aggregator.
    pub(crate) fn servers(&self) -> Result<Provider, Failure> {
        provider(&self.servers)
    }

    /// Returns the provider for the load generator.
    pub(crate) fn clients(&self) -> Result<Provider, Failure> {
        provider(&self.clients)
    }

    /// The value of the configuration key `datapath`.
    pub(crate) fn config_value(&self) -> &str {
        &self.servers
    }

    /// Returns `options` for the load generator.
    pub(crate) fn for_load(&self, options: ClientOptions) -> ClientOptions {
        ClientOptions {
            datapath: self.clients.clone(),
            ..options
        }
    }

    /// Whether both are `auto`.
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The suffix for the name of a cluster, which already includes the datapath of its servers.
    pub(crate) fn name_suffix(&self) -> String {
        if self.clients == self.servers {
            String::new()
        } else {
            format!(", clients on {}", self.clients)
        }
    }
}

impl Default for Datapaths {
    fn default() -> Self {
        Self {
            servers: Provider::AUTO.to_owned(),
            clients: Provider::AUTO.to_owned(),
        }
    }
}

impl FromStr for Datapaths {
    type Err = ParseDatapathsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (servers, clients) = text.split_once(':').unwrap_or((text, text));
        if servers.is_empty() || clients.is_empty() || clients.contains(':') {
            return Err(ParseDatapathsError);
        }
        Ok(Self {
            servers: servers.to_owned(),
            clients: clients.to_owned(),
        })
    }
}

impl fmt::Display for Datapaths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.servers)?;
        if self.clients != self.servers {
            write!(f, ":{}", self.clients)?;
        }
        Ok(())
    }
}

/// A value of `--datapath` has the wrong form.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a datapath such as xdp, or one for the nodes and one for the clients such as \
     xdp:linux"
)]
pub struct ParseDatapathsError;

fn provider(name: &str) -> Result<Provider, Failure> {
    Provider::named(name).map_err(|_| {
        Failure::usage(format!(
            "this build has no datapath `{name}` on this system"
        ))
        .todo(
            "Choose linux or portable. For xdp, use the packaged binary, or build with \
             `--features xdp`.",
        )
    })
}

/// Numbers of datagrams, summed over sockets and processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Datagrams {
    received: u64,
    ring_received: u64,
    transmitted: u64,
    ring_transmitted: u64,
}

/// The shares of datagrams that have used a kernel-bypass ring instead of a socket, from 0 to 1.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(crate) struct RingShare {
    pub(crate) received: f64,
    pub(crate) transmitted: f64,
}

impl Datagrams {
    /// Sums the counters of status reports.
    pub(crate) fn of<'a>(counters: impl IntoIterator<Item = &'a CounterValue>) -> Self {
        let mut sum = Self::default();
        for CounterValue { name, value } in counters {
            match name
                .strip_prefix("socket.")
                .and_then(|name| name.split('.').next())
            {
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
        let share = |part: u64, all: u64| part as f64 / all.max(1) as f64;
        RingShare {
            received: share(self.ring_received, self.received),
            transmitted: share(self.ring_transmitted, self.transmitted),
        }
    }
}

/// Fails unless `who` has received most datagrams through rings. A bypassing datapath falls back to
/// its sockets without an error, and the result would then carry the wrong name.
///
/// Transmitted datagrams prove nothing, because runs for one receiver use the socket by design.
pub(crate) fn expect_rings(who: &str, received_share: f64) -> Result<(), Failure> {
    if received_share >= RING_SHARE_MIN {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{who} received only {:.0} % of the datagrams through rings",
        received_share * 100.0
    ))
    .means("The run has measured sockets instead of kernel bypass, so there is no result."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_use_the_datapath_of_the_servers_unless_they_have_their_own() {
        for (text, clients, suffix) in [
            ("xdp", "xdp", ""),
            ("xdp:linux", "linux", ", clients on linux"),
        ] {
            let datapaths: Datapaths = text.parse().unwrap();
            assert_eq!(
                datapaths,
                Datapaths {
                    servers: "xdp".to_owned(),
                    clients: clients.to_owned()
                }
            );
            assert_eq!(datapaths.to_string(), text);
            assert_eq!(datapaths.name_suffix(), suffix);
        }
        for wrong in ["", ":", "xdp:", ":xdp", "xdp:linux:xdp"] {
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
            Datagrams::of(&counters.iter().map(counter).collect::<Vec<_>>())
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
        assert!(expect_rings("the nodes", RING_SHARE_MIN).is_ok());
        assert!(
            expect_rings("the nodes", 0.49)
                .unwrap_err()
                .what()
                .contains("the nodes received only 49 %")
        );
    }
}
