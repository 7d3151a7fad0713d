//! The reply of a member that was found at a new address
//! (docs/internals/protocol/networks.md#members-that-move).

use hovercraft_multicast::message::{Reader, Writer};
use r2p2::Address;

use super::MessageError;
use crate::membership::{Addresses, HostName};

/// A member's proof that it receives messages at a new address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Located {
    /// Echo of the challenge number that was sent to the member's new address in a Locate message.
    /// It proves that the member receives messages there.
    pub proof: u64,
    /// The addresses at which others reach the member.
    pub addresses: Addresses,
    /// The member's host name, if its configuration has one.
    pub name: Option<HostName>,
}

impl Located {
    pub(super) fn emit(&self, to: &mut Writer) {
        let Addresses {
            peers,
            requests,
            group_requests,
        } = self.addresses;
        to.u64(self.proof);
        for address in [peers, requests, group_requests.unwrap_or(Address::NONE)] {
            to.bytes(&address.to_bytes());
        }
        let name = self.name.as_ref().map_or("", HostName::as_str);
        to.u8(name.len() as u8);
        to.bytes(name.as_bytes());
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let proof = from.u64()?;
        let [peers, requests, group] =
            [from.array()?, from.array()?, from.array()?].map(Address::from_bytes);
        let addresses = Addresses {
            peers,
            requests,
            group_requests: (group != Address::NONE).then_some(group),
        };
        let name = match from.u8()? {
            0 => None,
            len => Some(
                HostName::parse(from.slice(len.into())?)
                    .ok_or(MessageError::BadValue("host name"))?,
            ),
        };
        Ok(Self {
            proof,
            addresses,
            name,
        })
    }
}
