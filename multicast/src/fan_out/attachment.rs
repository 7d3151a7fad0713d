//! Keeps sockets attached to their group while interfaces change.
//!
//! The kernel ties a membership to the number of an interface, and a sender to its number and
//! address. Neither follows when a container gets a new interface or another address, and no call
//! fails for it.

use std::io;
use std::net::{IpAddr, UdpSocket};

use socket2::SockRef;

use crate::fan_out::group::Group;
use crate::fan_out::interface::LocalInterface;

/// A socket that sends to a group or has joined it. The socket stays open as long as this value
/// lives.
#[derive(Debug)]
pub struct Attachment {
    group: Group,
    socket: UdpSocket,
    /// The TTL of a sender, or `None` for a receiver.
    ttl: Option<u32>,
    interface: Option<LocalInterface>,
}

impl Attachment {
    /// Starts to track `socket`, to keep it attached to the multicast `group` when network
    /// interfaces change. For a sending socket, pass the `ttl` that was just given to
    /// [`Group::configure_sender`]. For a socket that was just prepared by [`Group::join`], pass
    /// `None`.
    ///
    /// Returns `None` for a unicast group and for the loopback interface, which need no tracking.
    ///
    /// # Errors
    /// If the process has no file descriptor left.
    pub fn new(group: &Group, socket: &UdpSocket, ttl: Option<u32>) -> io::Result<Option<Self>> {
        match group {
            Group::Multicast { interface, .. }
                if *interface != crate::fan_out::Interface::Loopback =>
            {
                Ok(Some(Self {
                    group: group.clone(),
                    socket: socket.try_clone()?,
                    ttl,
                    interface: interface.resolve().ok(),
                }))
            }
            _ => Ok(None),
        }
    }

    /// Joins the group again, or reconfigures a sending socket, if the network interface has
    /// changed. After a failure the next call tries again.
    pub fn renew(&mut self) {
        let Group::Multicast { address, interface } = &self.group else {
            return;
        };
        let Ok(now) = interface.resolve() else {
            // An interface can return under the same number, without its memberships.
            self.interface.iter_mut().for_each(|known| known.up = false);
            return;
        };
        if self.interface.as_ref() == Some(&now) {
            return;
        }
        let is_attached = match self.ttl {
            Some(ttl) => self.group.configure_sender(&self.socket, ttl).is_ok(),
            None => self.rejoin(address.ip(), &now).is_ok(),
        };
        if is_attached {
            tracing::info!(group = %address, interface = now.name, "the interface has changed; multicast uses it anew");
            self.interface = Some(now);
        }
    }

    /// Records that the interface with this index was removed. It has then lost its multicast
    /// memberships, even if it reappears unchanged before the next [`renew`](Self::renew).
    pub fn note_removed(&mut self, index: u32) {
        self.interface
            .iter_mut()
            .filter(|known| known.index == index)
            .for_each(|known| known.up = false);
    }

    /// Sets whether a sender's multicast datagrams also reach sockets on this host. If not, a
    /// member does not receive its own datagrams. Loopback is on initially, and again after the
    /// interface has changed.
    pub fn set_loopback(&self, is_on: bool) {
        if let (Group::Multicast { address, .. }, Some(_)) = (&self.group, self.ttl) {
            // If the system refuses, the sender keeps the setting with which it has worked so far.
            _ = match address.ip() {
                IpAddr::V4(_) => self.socket.set_multicast_loop_v4(is_on),
                IpAddr::V6(_) => self.socket.set_multicast_loop_v6(is_on),
            };
        }
    }

    /// Leaves the group and joins it again. A socket can have only 20 memberships, and those on
    /// interfaces that are gone count too.
    fn rejoin(&self, group: IpAddr, now: &LocalInterface) -> io::Result<()> {
        let socket = SockRef::from(&self.socket);
        let old = self.interface.as_ref().unwrap_or(now);
        match group {
            IpAddr::V4(group) => {
                _ = socket.leave_multicast_v4_n(&group, &old.for_ipv4_groups());
                socket.join_multicast_v4_n(&group, &now.for_ipv4_groups())
            }
            IpAddr::V6(group) => {
                _ = socket.leave_multicast_v6(&group, old.index);
                socket.join_multicast_v6(&group, now.index)
            }
        }
    }
}
