//! A front end's address, shared through the log with others that use its key.

use serde::{Deserialize, Serialize};

pub(crate) const NAME_LEN_MAX: usize = 255;
/// Upper bound on the size of an encoded [`Listing`].
pub(crate) const ENCODED_LEN_MAX: usize = 2 * NAME_LEN_MAX + 32;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Listing {
    pub(crate) master: String,
    /// Hash of the machine and network namespace.
    pub(crate) machine: u64,
    pub(crate) reach: Reach,
    pub(crate) port: u16,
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
    }

    /// Whether the clients of `other` can fail over to this front end.
    pub(crate) fn is_peer_of(&self, other: &Self) -> bool {
        self.master == other.master
            && (matches!(self.reach, Reach::Everywhere(_)) || self.machine == other.machine)
    }
}
