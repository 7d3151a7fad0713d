//! [`Listing`]: what a front end tells the other front ends with its key, through the log.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Maximum number of hosts in each set of a listing. A full set may lack some.
pub(crate) const HOSTS_MAX: usize = 192;
/// Maximum length of a name in bytes.
pub(crate) const NAME_LEN_MAX: usize = 255;

/// A hash of a client's IP address. Two hosts with the same hash only get needless messages.
pub(crate) type Host = u16;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Listing {
    /// The name by which clients of Sentinel ask for the master.
    pub(crate) master: String,
    /// Hash of the machine and the network namespace of the front end.
    pub(crate) machine: u64,
    pub(crate) reach: Reach,
    pub(crate) port: u16,
    /// The hosts with a connection that uses the data.
    pub(crate) users: BTreeSet<Host>,
    /// The hosts with a connection that has asked for the master, and listens for the next one.
    pub(crate) listeners: BTreeSet<Host>,
}

/// Which clients reach a front end, and at which address.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) enum Reach {
    /// All clients, at this name or address.
    Everywhere(String),
    /// Only clients on its machine, at this address.
    Loopback(String),
    /// All clients, at any address of its machine. It does not know one that other machines reach.
    #[default]
    AnyAddress,
}

impl Listing {
    /// Whether the listing is within its limits, and its host is one word.
    pub(crate) fn is_valid(&self) -> bool {
        let host = if let Reach::Everywhere(host) | Reach::Loopback(host) = &self.reach { &**host } else { "" };
        host.len().max(self.master.len()) <= NAME_LEN_MAX
            && host.bytes().all(|byte| byte.is_ascii_graphic())
            && self.users.len().max(self.listeners.len()) <= HOSTS_MAX
    }

    /// Whether clients of `other` can use this front end in its place.
    pub(crate) fn is_peer_of(&self, other: &Self) -> bool {
        self.master == other.master && (matches!(self.reach, Reach::Everywhere(_)) || self.machine == other.machine)
    }

    /// Upper bound on the length of the encoding in bytes.
    pub(crate) fn len(&self) -> usize {
        2 * NAME_LEN_MAX + 3 * (self.users.len() + self.listeners.len()) + 32
    }
}
