//! [`Listing`]: the address and the client hosts of a front end. Front ends with the same key
//! exchange their listings through the log.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Maximum number of client hosts in each of the sets `users` and `listeners`. Each front end (a
/// proxy to which Redis clients connect) publishes these sets to the others. A set that has reached
/// this limit may omit hosts.
pub(crate) const HOSTS_MAX: usize = 192;
/// Maximum length in bytes of a front end's host name, and of the master name that Sentinel clients
/// ask for.
pub(crate) const NAME_LEN_MAX: usize = 255;

/// A hash of a Redis client's IP address. Front ends exchange these hashes to tell each other where
/// their clients are. A collision between two hosts only causes unnecessary messages.
pub(crate) type Host = u16;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Listing {
    /// The name by which clients of Sentinel ask for the master.
    pub(crate) master: String,
    /// Hash of the machine and the network namespace of the front end.
    pub(crate) machine: u64,
    pub(crate) reach: Reach,
    pub(crate) port: u16,
    /// The client hosts that have a connection to this front end (a proxy for Redis clients) over
    /// which they access data.
    pub(crate) users: BTreeSet<Host>,
    /// The client hosts that use this Redis proxy as a Sentinel. Each has a connection that has
    /// asked for the master's address and has subscribed to changes of the master.
    pub(crate) listeners: BTreeSet<Host>,
}

/// Which Redis clients can reach a front end (the proxy that serves them), and at which address.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) enum Reach {
    /// Redis clients on any machine can reach this proxy, at the given host name or address.
    Everywhere(String),
    /// Only clients on the same machine can reach the front end, at this address.
    Loopback(String),
    /// This Redis proxy listens on all addresses of its machine, so every client can reach it.
    /// However, the proxy does not know which of those addresses other machines can use.
    #[default]
    AnyAddress,
}

impl Listing {
    /// Whether the names and host sets in this description of a front end are within their size
    /// limits. Its host name must also be printable ASCII without spaces.
    pub(crate) fn is_valid(&self) -> bool {
        let host = if let Reach::Everywhere(host) | Reach::Loopback(host) = &self.reach {
            &**host
        } else {
            ""
        };
        host.len().max(self.master.len()) <= NAME_LEN_MAX
            && host.bytes().all(|byte| byte.is_ascii_graphic())
            && self.users.len().max(self.listeners.len()) <= HOSTS_MAX
    }

    /// Whether the Redis clients of the proxy (front end) `other` can fail over to this proxy.
    pub(crate) fn is_peer_of(&self, other: &Self) -> bool {
        self.master == other.master
            && (matches!(self.reach, Reach::Everywhere(_)) || self.machine == other.machine)
    }

    /// Upper bound on the length of the encoding in bytes.
    pub(crate) fn len(&self) -> usize {
        2 * NAME_LEN_MAX + 3 * (self.users.len() + self.listeners.len()) + 32
    }
}
