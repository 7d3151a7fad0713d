//! The answer of a member that was found at a new address (protocol.md §7.14).

use network_roles::message::Writer;
use r2p2::Address;

use super::{MessageError, Reader};
use crate::membership::Addresses;

/// A member's proof that it receives messages at a new address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Located {
    /// The number that was sent to the address.
    pub proof: u64,
    /// The addresses at which others reach the member.
    pub addresses: Addresses,
}

impl Located {
    pub(super) fn emit(&self, to: &mut Writer) {
        let Addresses { peers, requests, group_requests } = self.addresses;
        to.u64(self.proof);
        for address in [peers, requests, group_requests.unwrap_or(Address::NONE)] {
            to.bytes(&address.to_bytes());
        }
    }

    pub(super) fn parse(from: &mut Reader<'_>) -> Result<Self, MessageError> {
        let proof = from.u64()?;
        let [peers, requests, group] = [from.array()?, from.array()?, from.array()?].map(Address::from_bytes);
        let addresses = Addresses { peers, requests, group_requests: (group != Address::NONE).then_some(group) };
        Ok(Self { proof, addresses })
    }
}
