//! The addresses of a gateway, router or aggregator, which can change while it runs.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::mpsc::SyncSender;

use hovercraft_multicast::shell::Location;
use r2p2::Address;

use hovercraft_config::bind::{BindError, bind};
use hovercraft_config::names::host;
use hovercraft_runtime::periodic::Periodic;

/// Number of periodic checks between two look-ups of the role's host name.
const LOOK_UP_EVERY: u32 = 4;

/// The configured addresses of a gateway, router or aggregator.
#[derive(Debug)]
pub(super) struct RoleAddress {
    pub(super) advertised: Address,
    /// The configured host name and port, which are resolved to get the address `advertised`.
    /// `None` if the configuration gives an IP address.
    pub(super) name: Option<String>,
    pub(super) listen: Option<Address>,
}

impl RoleAddress {
    fn local(&self) -> Address {
        let Some(listen) = self.listen else {
            return self.advertised;
        };
        Address::new(
            listen.ip(),
            if listen.port() == 0 {
                self.advertised.port()
            } else {
                listen.port()
            },
        )
    }

    /// Opens the socket of the gateway, router or aggregator. `address` and `listen` are the names
    /// of its configuration keys, for error messages.
    pub(super) fn bind(
        &self,
        address: &'static str,
        listen: &'static str,
    ) -> Result<UdpSocket, BindError> {
        bind(
            if self.listen.is_some() {
                listen
            } else {
                address
            },
            self.local(),
        )
    }

    /// The address at which the gateway, router or aggregator is always reachable from within its
    /// own process.
    pub(super) fn internal(&self) -> Address {
        let local = self.local();
        if local.ip().is_unspecified() {
            Address::v4(Ipv4Addr::LOCALHOST, local.port())
        } else {
            local
        }
    }

    /// Starts a thread that keeps a running gateway, router or aggregator informed of its own
    /// addresses, which can change. The thread periodically sends them through `role`. Returns
    /// `None`, and starts no thread, if the socket is bound directly to the advertised address.
    pub(super) fn follow(mut self, role: SyncSender<Location>) -> io::Result<Option<Periodic>> {
        if self.listen.is_none() {
            return Ok(None);
        }
        let mut turns = (1..=LOOK_UP_EVERY).cycle();
        let look = move || {
            if let Some(name) = self
                .name
                .as_ref()
                .filter(|_| turns.next() == Some(LOOK_UP_EVERY))
            {
                self.advertised = host::look_up(name).unwrap_or(self.advertised);
            }
            // Nodes accept a role only from its advertised address.
            let source = Some(self.advertised.ip())
                .filter(|ip| self.local().ip().is_unspecified() && host::is_local(*ip));
            _ = role.try_send(Location {
                addresses: vec![self.advertised, self.internal()],
                source,
            });
        };
        Ok(Some(Periodic::spawn("names".to_owned(), look)?.detached()))
    }
}
