use std::fs::File;
use std::io::{self, Seek};

use hovercraft_platform::network::InterfaceWatch;

use crate::error::AttachError;
use crate::frame::{MTU, multicast_mac};
use crate::netlink::{Link, Netlink};
use crate::next_hops::{NextHop, Resolution, Route};
use crate::steering::{LocalAddresses, parse_groups};

/// Tracks an interface. All descriptors are opened up front, so that it works from any thread and
/// in a later sandbox.
#[derive(Debug)]
pub(crate) struct Monitor {
    name: String,
    index: u32,
    netlink: Netlink,
    watch: InterfaceWatch,
    igmp: File,
    /// `None` once the interface has been removed.
    link: Option<Link>,
    addresses: LocalAddresses,
    is_stale: bool,
}

impl Monitor {
    pub(crate) fn open(name: &str) -> Result<Self, AttachError> {
        let watch = InterfaceWatch::start();
        let mut netlink = Netlink::open().map_err(AttachError::system("open a netlink socket"))?;
        let link = match netlink.link_by_name(name) {
            Ok(link) => link.ok_or(AttachError::NotEthernet)?,
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
                return Err(AttachError::NoInterface);
            }
            Err(error) => return Err(AttachError::system("describe the interface")(error)),
        };
        let igmp = File::open("/proc/thread-self/net/igmp")
            .map_err(AttachError::system("open /proc/net/igmp"))?;

        Ok(Self {
            name: name.to_owned(),
            index: link.index,
            netlink,
            watch,
            igmp,
            link: Some(link),
            addresses: LocalAddresses::default(),
            is_stale: true,
        })
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    pub(crate) fn addresses(&self) -> &LocalAddresses {
        &self.addresses
    }

    /// Reloads the configuration, and returns whether earlier [resolutions](Self::resolve) may be
    /// stale.
    pub(crate) fn refresh(&mut self) -> bool {
        if self.link.is_none() {
            return false;
        }

        let mut is_removed = false;
        self.is_stale |= self
            .watch
            .has_changed(&mut |index| is_removed |= index == self.index);
        let was_stale = self.is_stale;
        if was_stale && let Err(error) = self.read_link() {
            tracing::debug!(interface = self.name, %error, "cannot reload the interface");
            is_removed |= error.raw_os_error() == Some(libc::ENODEV);
        }

        if is_removed {
            tracing::warn!(
                interface = self.name,
                "the interface of the xdp datapath was removed, so all datagrams now use the \
                 sockets. Restart the process to bypass the kernel again"
            );
            self.link = None;
            self.addresses = LocalAddresses::default();
            return true;
        }

        // Member counts change without notification. If we can't read them, redirect no groups.
        let groups = self
            .read_igmp()
            .map(|igmp| parse_groups(&igmp, self.index))
            .unwrap_or_default();
        let groups_changed = !groups.keys().eq(self.addresses.groups.keys());
        self.addresses.groups = groups;
        was_stale || groups_changed
    }

    fn read_link(&mut self) -> io::Result<()> {
        self.link = self.netlink.link_by_index(self.index)?;
        self.addresses.unicast = self.netlink.addresses(self.index)?;
        self.is_stale = false;
        Ok(())
    }

    fn read_igmp(&mut self) -> io::Result<String> {
        self.igmp.rewind()?;
        io::read_to_string(&self.igmp)
    }

    /// Asks the kernel how it would send a datagram.
    pub(crate) fn resolve(&mut self, route: Route) -> Resolution {
        let Some(link) = self.link else {
            return Resolution::Socket;
        };
        let egress = match self.netlink.route(route) {
            Ok(Some(egress)) if egress.interface == link.index => egress,
            // Leave it to the socket to report and count errors.
            _ => return Resolution::Socket,
        };
        let Some(source) = route.source.or(egress.source) else {
            return Resolution::Socket;
        };

        let mac = if route.destination.is_multicast() {
            Some(multicast_mac(route.destination))
        } else {
            self.netlink
                .neighbour(link.index, egress.gateway.unwrap_or(route.destination))
        };
        let Some(mac) = mac else {
            return Resolution::UnknownNeighbour;
        };

        Resolution::Ring(NextHop {
            source,
            source_mac: link.mac,
            mac,
            mtu: egress.mtu.unwrap_or(MTU).min(link.mtu).min(MTU),
            has_local_members: self.addresses.groups.contains_key(&route.destination),
        })
    }
}
