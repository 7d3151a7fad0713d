//! Client keys, as packets name them. See docs/internals/protocol/keys.md.

/// The key that a client authenticated with.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
// Padding would double the size of an `Option<ClientKey>`, which is copied with every header.
#[repr(C, packed)]
pub struct ClientKey {
    /// The client's identity, which all of its keys share. It isn't secret, and is never 0, which
    /// means no key.
    pub number: u64,
    /// Bit set of [`ClientKey::WRITE`] and [`ClientKey::OPERATE`]. Every key may read.
    pub rights: u8,
    /// The key rotation epoch in which the key was issued. Replies are sealed in the same epoch.
    pub epoch: u8,
}

impl ClientKey {
    /// The identity of all clients that hold the cluster's key file.
    pub const OWNER: u64 = 1;

    /// Permission to modify the service's state.
    pub const WRITE: u8 = 1;
    /// Permission to run operator commands.
    pub const OPERATE: u8 = 2;

    /// Returns the extension for a reply to key `number` of `epoch`, or `None` for number 0.
    /// Replies carry no permissions.
    #[inline]
    pub const fn of_reply(number: u64, epoch: u8) -> Option<Self> {
        if number == 0 {
            None
        } else {
            Some(Self {
                number,
                rights: 0,
                epoch,
            })
        }
    }

    /// Returns whether the client has all of these permissions.
    pub const fn may(&self, rights: u8) -> bool {
        self.rights & rights == rights
    }
}

/// A set of key rotation epochs.
///
/// The default is [`ALL`](Self::ALL), which is the safe assumption about a node whose key file is
/// unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyEpochs(u16);

impl KeyEpochs {
    /// The highest epoch, which is followed by epoch 1. Log entries have four bits for an epoch.
    pub const LAST: u8 = 15;
    /// The empty set.
    pub const NONE: Self = Self(0);
    /// Every epoch.
    pub const ALL: Self = Self(u16::MAX);

    /// Returns the set that contains only `epoch`.
    pub const fn only(epoch: u8) -> Self {
        Self(1 << (epoch & Self::LAST))
    }

    /// Creates a set in which bit `n` stands for epoch `n`.
    pub const fn from_bits(bits: u16) -> Self {
        Self(bits)
    }

    /// The inverse of [`from_bits`](Self::from_bits).
    pub const fn to_bits(self) -> u16 {
        self.0
    }

    /// Returns whether `self` is a superset of `other`.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the epochs in either set.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the epochs in both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Default for KeyEpochs {
    fn default() -> Self {
        Self::ALL
    }
}
