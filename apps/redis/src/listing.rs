//! A front end's address and client hosts, shared through the log with others that use its key.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A full set of hosts may be incomplete.
pub(crate) const HOSTS_MAX: usize = 192;
pub(crate) const NAME_LEN_MAX: usize = 255;

/// A hash of a client's IP address. Collisions only cause extra messages.
pub(crate) type Host = u16;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Listing {
    pub(crate) master: String,
    /// Hash of the machine and network namespace.
    pub(crate) machine: u64,
    pub(crate) reach: Reach,
    pub(crate) port: u16,
    /// Hosts with a connection that accesses data.
    pub(crate) users: BTreeSet<Host>,
    /// Hosts that have queried the master and subscribed to Sentinel events.
    pub(crate) listeners: BTreeSet<Host>,
}

/// Which clients can reach a front end, and at what address.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) enum Reach {
    Everywhere(String),
    Loopback(String),
    /// Bound to a wildcard address, without knowing which address other machines can use.
    #[default]
    AnyAddress,
}

impl Listing {
    pub(crate) fn is_valid(&self) -> bool {
        let host = match &self.reach {
            Reach::Everywhere(host) | Reach::Loopback(host) => host.as_str(),
            Reach::AnyAddress => "",
        };
        host.len().max(self.master.len()) <= NAME_LEN_MAX
            && host.bytes().all(|byte| byte.is_ascii_graphic())
            && self.users.len().max(self.listeners.len()) <= HOSTS_MAX
    }

    /// Whether the clients of `other` can fail over to this front end.
    pub(crate) fn is_peer_of(&self, other: &Self) -> bool {
        self.master == other.master
            && (matches!(self.reach, Reach::Everywhere(_)) || self.machine == other.machine)
    }

    pub(crate) fn max_encoded_len(&self) -> usize {
        2 * NAME_LEN_MAX + 3 * (self.users.len() + self.listeners.len()) + 32
    }
}
