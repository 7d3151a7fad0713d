use hovercraft_multicast::message::{Reader, Writer};
use r2p2::Address;

use super::MessageError;
use crate::membership::{Addresses, HostName};

/// A member's proof that it is reachable at a new address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Located {
    /// The nonce from the Locate.
    pub nonce: u64,
    /// The member's advertised addresses.
    pub addresses: Addresses,
    /// The member's configured host name.
    pub name: Option<HostName>,
}

impl Located {
    pub(super) fn emit(&self, to: &mut Writer) {
        let Addresses {
            peers,
            requests,
            group_requests,
        } = self.addresses;
        to.u64(self.nonce);
        for address in [peers, requests, group_requests.unwrap_or(Address::NONE)] {
            to.bytes(&address.to_bytes());
        }

        let name = self.name.as_ref().map_or("", HostName::as_str);
        to.u8(name.len() as u8);
        to.bytes(name.as_bytes());
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let proof = from.u64()?;
        let [peers, requests, group_requests] =
            [from.array()?, from.array()?, from.array()?].map(Address::from_bytes);
        let addresses = Addresses {
            peers,
            requests,
            group_requests: (group_requests != Address::NONE).then_some(group_requests),
        };

        let name = match from.u8()? {
            0 => None,
            len => Some(
                HostName::parse(from.slice(len.into())?)
                    .ok_or(MessageError::BadValue("host name"))?,
            ),
        };
        Ok(Self {
            nonce: proof,
            addresses,
            name,
        })
    }
}
