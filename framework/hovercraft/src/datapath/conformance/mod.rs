//! The tests that every [`Datapath`](super::Datapath) has to pass: order, batches, waking,
//! deadlines, multicast, full queues and counters.
//!
//! ```no_run
//! use hovercraft::datapath::{Provider, Suite};
//!
//! Suite::new(Provider::default()).run().unwrap();
//! ```
//!
//! The checks open several datapaths in this process, and send between them. They expect that a few
//! hundred short datagrams arrive without loss. None of them measures speed.
//!
//! Datagrams within one host never reach a network card. So a datapath that bypasses the kernel
//! needs [a second host](Suite::second_host).

mod bench;
mod checks;
mod host;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use r2p2_udp::Provider;

use self::bench::Bench;
use self::host::Host;

/// The conformance suite for one kind of datapath.
#[derive(Clone, Debug)]
pub struct Suite {
    provider: Provider,
    ip: Ipv4Addr,
    second_host: Option<Host>,
    timeout: Duration,
    skipped: Vec<&'static str>,
}

impl Suite {
    /// Creates the suite with all checks, on loopback, and with a timeout of 20 s.
    pub fn new(provider: Provider) -> Self {
        Self {
            provider,
            ip: Ipv4Addr::LOCALHOST,
            second_host: None,
            timeout: Duration::from_secs(20),
            skipped: Vec::new(),
        }
    }

    /// Sets the address of this host to which its sockets are bound, and whose interface carries
    /// the multicast.
    #[must_use]
    pub fn at(mut self, ip: Ipv4Addr) -> Self {
        self.ip = ip;
        self
    }

    /// Puts the receivers of the checks on a second host, so that their datagrams cross a link.
    ///
    /// That host has the address `ip`, and opens its datapaths with `provider`. It is usually a
    /// network namespace. The suite creates its sockets and datapaths on new threads, and calls
    /// `enter` first on each of them. `enter` moves its thread to the host, or panics. Afterwards
    /// the datapaths are used by threads of the first host, which is that of the thread that calls
    /// [`run`](Self::run).
    ///
    /// Both hosts must be on one link. It must keep the order of datagrams, and flood multicast,
    /// because the checks send to a group immediately after they have joined it.
    ///
    /// ```no_run
    /// use hovercraft::datapath::{Provider, Suite};
    ///
    /// # fn enter_namespace(_: &str) {}
    /// # let [first_card, second_card] = [Provider::default(), Provider::default()];
    /// Suite::new(first_card)
    ///     .at([10, 0, 0, 1].into())
    ///     .second_host(second_card, [10, 0, 0, 2].into(), || enter_namespace("/run/netns/second"))
    ///     .run()
    ///     .unwrap();
    /// ```
    #[must_use]
    pub fn second_host(
        mut self,
        provider: Provider,
        ip: Ipv4Addr,
        enter: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        self.second_host = Some(Host::new(provider, ip, Some(Arc::new(enter))));
        self
    }

    /// Sets the time after which a datagram or a wake-up counts as lost.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Skips the multicast check, for a datapath without multicast. Nodes and clients on such a
    /// datapath send a copy to each receiver.
    #[must_use]
    pub fn without_multicast(mut self) -> Self {
        self.skipped.push(checks::MULTICAST);
        self
    }

    /// Runs the checks one after another, each on a thread named after it. Returns the names of the
    /// passed checks.
    ///
    /// # Errors
    /// The checks that have failed, each with its reason.
    pub fn run(&self) -> Result<Vec<&'static str>, Failures> {
        let mut passed = Vec::new();
        let mut failed = Vec::new();
        for &(name, check) in checks::ALL
            .iter()
            .filter(|(name, _)| !self.skipped.contains(name))
        {
            let here = Host::new(self.provider.clone(), self.ip, None);
            match Bench::new(here, self.second_host.clone(), self.timeout).run(name, check) {
                Ok(()) => passed.push(name),
                Err(why) => failed.push((name, why)),
            }
        }
        if failed.is_empty() {
            Ok(passed)
        } else {
            Err(Failures {
                datapath: self.provider.name(),
                failed,
            })
        }
    }
}

/// The checks of a [`Suite`] that a datapath has failed.
#[derive(Clone, PartialEq, Eq)]
pub struct Failures {
    datapath: &'static str,
    failed: Vec<(&'static str, String)>,
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the datapath `{}` fails these checks:", self.datapath)?;
        self.failed
            .iter()
            .try_for_each(|(name, why)| write!(f, "\n- {name}: {why}"))
    }
}

/// The same as `Display`, so that `unwrap` prints the list.
impl fmt::Debug for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failures {}
