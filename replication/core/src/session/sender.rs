use r2p2::Address;

use crate::log::entry::RequestHead;

/// The client that uses a session, and how to reach it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sender {
    address: Address,
    key: u64,
    key_epoch: u8,
}

impl Sender {
    /// Describes a client at `address` whose key has the number `key`.
    pub const fn new(address: Address, key: u64, key_epoch: u8) -> Self {
        Self {
            address,
            key,
            key_epoch,
        }
    }

    /// Returns the sender of `request`.
    #[inline]
    pub const fn of(request: &RequestHead) -> Self {
        Self::new(request.client, request.key, request.credential.epoch())
    }

    /// Where to send events.
    pub const fn address(&self) -> Address {
        self.address
    }

    /// The client's key number, or 0 if it has no key.
    pub const fn key(&self) -> u64 {
        self.key
    }

    /// The epoch in which to seal events.
    pub const fn key_epoch(&self) -> u8 {
        self.key_epoch
    }
}
