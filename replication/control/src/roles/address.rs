use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::mpsc::SyncSender;

use hovercraft_multicast::shell::Location;
use r2p2::Address;

use hovercraft_config::bind::{BindError, bind};
use hovercraft_config::names::{Names, host};
use hovercraft_runtime::periodic::Periodic;

/// The host name is resolved again on every nth periodic check.
const LOOK_UP_EVERY: u32 = 4;

#[derive(Debug)]
pub(super) struct RoleAddress {
    pub(super) advertised: Address,
    /// The `host:port` that `advertised` was resolved from, if any.
    pub(super) name: Option<String>,
    pub(super) names: Names,
    pub(super) listen: Option<Address>,
}

impl RoleAddress {
    fn bind_address(&self) -> Address {
        let Some(listen) = self.listen else {
            return self.advertised;
        };
        match listen.port() {
            0 => Address::new(listen.ip(), self.advertised.port()),
            port => Address::new(listen.ip(), port),
        }
    }

    pub(super) fn bind(
        &self,
        address_key: &'static str,
        listen_key: &'static str,
    ) -> Result<UdpSocket, BindError> {
        let field = if self.listen.is_some() {
            listen_key
        } else {
            address_key
        };
        bind(field, self.bind_address())
    }

    /// An address at which this process can always reach the role.
    pub(super) fn locally_reachable(&self) -> Address {
        let local = self.bind_address();
        if local.ip().is_unspecified() {
            Address::v4(Ipv4Addr::LOCALHOST, local.port())
        } else {
            local
        }
    }

    /// Spawns a thread that keeps resolving the role's host name, and sends its current addresses
    /// to `role`. Returns `None` if the socket is bound to the advertised address, which then can't
    /// change.
    pub(super) fn spawn_tracker(
        mut self,
        role: SyncSender<Location>,
    ) -> io::Result<Option<Periodic>> {
        if self.listen.is_none() {
            return Ok(None);
        }

        let mut checks = (1..=LOOK_UP_EVERY).cycle();
        let update = move || {
            let is_look_up_due = checks.next() == Some(LOOK_UP_EVERY);
            if is_look_up_due && let Some(name) = &self.name {
                self.advertised = self.names.look_up_one(name).unwrap_or(self.advertised);
            }

            // Nodes only accept a role's packets from its advertised address.
            let ip = self.advertised.ip();
            let is_wildcard = self.bind_address().ip().is_unspecified();
            let source =
                (is_wildcard && host::is_local(ip) && host::may_be_source(ip)).then_some(ip);
            _ = role.try_send(Location {
                addresses: vec![self.advertised, self.locally_reachable()],
                source,
            });
        };
        Ok(Some(
            Periodic::spawn("names".to_owned(), update)?.detached(),
        ))
    }
}
