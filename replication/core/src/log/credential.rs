//! The epoch and permissions of a client's key, as recorded in a log entry.

use r2p2::wire::{ClientKey, KeyEpochs};

/// The epoch and permissions of the key that sealed a request. Unlike the client's
/// [identity](super::entry::RequestHead::key), they can change when it gets a new key file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credential(u8);

const EPOCH_MASK: u8 = KeyEpochs::LAST;
const READ_ONLY_BIT: u8 = 0x10;
const OPERATOR_BIT: u8 = 0x20;

impl Credential {
    /// Stands for a request without a key, which may write.
    pub const NONE: Self = Self(0);

    /// Describes a key of `epoch` that has the [`ClientKey::rights`] `rights`.
    #[inline]
    pub const fn new(epoch: u8, rights: u8) -> Self {
        let mut bits = epoch & EPOCH_MASK;
        if rights & ClientKey::WRITE == 0 {
            bits |= READ_ONLY_BIT;
        }
        if rights & ClientKey::OPERATE != 0 {
            bits |= OPERATOR_BIT;
        }
        Self(bits)
    }

    pub(crate) const fn from_bits(bits: u8) -> Self {
        Self(bits)
    }

    pub(crate) const fn to_bits(self) -> u8 {
        self.0
    }

    /// The key rotation epoch, in which the reply must be sealed.
    pub const fn epoch(self) -> u8 {
        self.0 & EPOCH_MASK
    }

    /// Whether the key is read-only. This is enforced on execution, because only the service
    /// version active at that entry can tell whether the request is a write.
    pub const fn is_read_only(self) -> bool {
        self.0 & READ_ONLY_BIT != 0
    }

    /// Whether the key has operator permission, which services may check.
    pub const fn is_operator(self) -> bool {
        self.0 & OPERATOR_BIT != 0
    }
}
