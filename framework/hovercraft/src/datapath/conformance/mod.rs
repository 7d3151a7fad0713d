//! The conformance suite for datapaths.

mod checks;
mod fixture;
mod host;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use r2p2_udp::Provider;

use self::fixture::Fixture;
use self::host::Host;

/// A conformance test suite for [`Datapath`](super::Datapath) implementations.
///
/// The checks cover ordering, batching, wake-ups, deadlines, multicast, full queues and counters,
/// but not performance. They send between several datapaths in this process, and expect a few
/// hundred small datagrams to arrive without loss.
///
/// Traffic within a host never reaches the network card, so testing a kernel-bypass datapath
/// requires [a second host](Self::second_host).
///
/// ```no_run
/// use hovercraft::datapath::{Provider, Suite};
///
/// Suite::new(Provider::default()).run().unwrap();
/// ```
#[derive(Clone, Debug)]
pub struct Suite {
    provider: Provider,
    ip: Ipv4Addr,
    second_host: Option<Host>,
    timeout: Duration,
    skipped: Vec<&'static str>,
}

impl Suite {
    /// Creates a suite that runs all checks on loopback, with a 20 s timeout.
    pub fn new(provider: Provider) -> Self {
        Self {
            provider,
            ip: Ipv4Addr::LOCALHOST,
            second_host: None,
            timeout: Duration::from_secs(20),
            skipped: Vec::new(),
        }
    }

    /// Sets the local address to bind to. Its interface is also used for multicast.
    #[must_use]
    pub fn at(mut self, ip: Ipv4Addr) -> Self {
        self.ip = ip;
        self
    }

    /// Places the receivers on a second host, so that datagrams cross a real link.
    ///
    /// The host is usually a network namespace. It has the address `ip`, and opens datapaths with
    /// `provider`. The suite creates each of its sockets and datapaths on a new thread, after
    /// calling `enter`, which must move that thread to the host or panic. They are then used from
    /// threads on the first host, where [`run`](Self::run) was called.
    ///
    /// Both hosts must share a link that preserves order. It must also flood multicast, because the
    /// checks send to a group immediately after joining it.
    ///
    /// ```no_run
    /// use hovercraft::datapath::{Provider, Suite};
    ///
    /// # fn enter_namespace(_: &str) {}
    /// # let [first_card, second_card] = [Provider::default(), Provider::default()];
    /// Suite::new(first_card)
    ///     .at([10, 0, 0, 1].into())
    ///     .second_host(second_card, [10, 0, 0, 2].into(), || enter_namespace("/run/netns/b"))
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

    /// Sets how long to wait before treating a datagram or wake-up as lost.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Skips the multicast check. On a datapath without multicast, nodes and clients send a copy to
    /// each receiver instead.
    #[must_use]
    pub fn without_multicast(mut self) -> Self {
        self.skipped.push(checks::MULTICAST);
        self
    }

    /// Runs the checks in sequence, each on a thread named after it, and returns their names.
    pub fn run(&self) -> Result<Vec<&'static str>, Failures> {
        let mut passed = Vec::new();
        let mut failed = Vec::new();
        for &(name, check) in checks::ALL {
            if self.skipped.contains(&name) {
                continue;
            }

            let here = Host::new(self.provider.clone(), self.ip, None);
            match Fixture::new(here, self.second_host.clone(), self.timeout).run(name, check) {
                Ok(()) => passed.push(name),
                Err(why) => failed.push((name, why)),
            }
        }

        if !failed.is_empty() {
            return Err(Failures {
                datapath: self.provider.name(),
                failed,
            });
        }
        Ok(passed)
    }
}

/// The checks that failed in [`Suite::run`].
#[derive(Clone, PartialEq, Eq)]
pub struct Failures {
    datapath: &'static str,
    failed: Vec<(&'static str, String)>,
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the `{}` datapath failed these checks:", self.datapath)?;
        for (name, why) in &self.failed {
            write!(f, "\n- {name}: {why}")?;
        }
        Ok(())
    }
}

/// Same as `Display`, so that `unwrap` prints a readable list.
impl fmt::Debug for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failures {}
