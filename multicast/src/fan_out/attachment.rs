//! The kernel ties a multicast socket to an interface's index and address. When a container gets a
//! new interface or address, such sockets stop working without reporting an error.

use std::io;
use std::net::{IpAddr, UdpSocket};

use socket2::SockRef;

use crate::fan_out::group::Group;
use crate::fan_out::interface::{Interface, LocalInterface};

/// Tracks a socket that sends to a group or has joined it, and keeps it open.
#[derive(Debug)]
pub struct Attachment {
    group: Group,
    socket: UdpSocket,
    /// `None` for a receiver.
    sender_ttl: Option<u32>,
    interface: Option<LocalInterface>,
}

impl Attachment {
    /// Starts tracking `socket`. Pass the `ttl` just given to [`Group::configure_sender`], or
    /// `None` for a socket fresh from [`Group::join`].
    ///
    /// Returns `None` for unicast and loopback groups, which need no tracking. Fails if the socket
    /// can't be duplicated.
    pub fn new(group: &Group, socket: &UdpSocket, ttl: Option<u32>) -> io::Result<Option<Self>> {
        let Group::Multicast { interface, .. } = group else {
            return Ok(None);
        };
        if *interface == Interface::Loopback {
            return Ok(None);
        }

        Ok(Some(Self {
            group: group.clone(),
            socket: socket.try_clone()?,
            sender_ttl: ttl,
            interface: interface.resolve().ok(),
        }))
    }

    /// Rejoins the group or reconfigures the sender if the interface has changed. Failures are
    /// retried on the next call.
    pub fn reattach_if_changed(&mut self) {
        let Group::Multicast { address, interface } = &self.group else {
            return;
        };
        let Ok(current) = interface.resolve() else {
            // The interface may come back with the same index but without its memberships. Marking
            // it as down makes that count as a change.
            if let Some(attached) = &mut self.interface {
                attached.up = false;
            }
            return;
        };
        if self.interface.as_ref() == Some(&current) {
            return;
        }

        let is_attached = match self.sender_ttl {
            Some(ttl) => self.group.configure_sender(&self.socket, ttl).is_ok(),
            None => self.rejoin(address.ip(), &current).is_ok(),
        };
        if is_attached {
            tracing::info!(
                group = %address,
                interface = current.name,
                "reattached to the multicast group after an interface change"
            );
            self.interface = Some(current);
        }
    }

    /// Records that an interface was removed, so that
    /// [`reattach_if_changed`](Self::reattach_if_changed) restores its memberships even if it
    /// reappears unchanged.
    pub fn mark_removed(&mut self, index: u32) {
        if let Some(attached) = &mut self.interface
            && attached.index == index
        {
            attached.up = false;
        }
    }

    /// Sets whether a sender's datagrams also reach sockets on this host, including its own. This
    /// is enabled initially and after an interface change.
    pub fn set_loopback(&self, enabled: bool) {
        if let (Group::Multicast { address, .. }, Some(_)) = (&self.group, self.sender_ttl) {
            // On failure, the previous setting still works.
            _ = match address.ip() {
                IpAddr::V4(_) => self.socket.set_multicast_loop_v4(enabled),
                IpAddr::V6(_) => self.socket.set_multicast_loop_v6(enabled),
            };
        }
    }

    /// Moves the socket's membership to the `current` interface.
    ///
    /// The old membership is dropped first, because it counts towards the socket's limit of 20 even
    /// if its interface is gone.
    fn rejoin(&self, group: IpAddr, current: &LocalInterface) -> io::Result<()> {
        let socket = SockRef::from(&self.socket);
        let old = self.interface.as_ref().unwrap_or(current);
        match group {
            IpAddr::V4(group) => {
                _ = socket.leave_multicast_v4_n(&group, &old.ipv4_multicast_interface());
                socket.join_multicast_v4_n(&group, &current.ipv4_multicast_interface())
            }
            IpAddr::V6(group) => {
                _ = socket.leave_multicast_v6(&group, old.index);
                socket.join_multicast_v6(&group, current.index)
            }
        }
    }
}
