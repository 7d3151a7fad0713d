//! Revoked client keys (docs/internals/protocol/keys.md#rules).

use r2p2::wire::KeyEpochs;

/// Locks out the keys that one client was issued in certain epochs.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Revocation {
    #[prost(fixed64, tag = "1")]
    key: u64,
    #[prost(uint32, tag = "2")]
    epochs: u32,
}

impl Revocation {
    /// Revokes the keys with the number `key` in `epochs`.
    pub fn new(key: u64, epochs: KeyEpochs) -> Self {
        Self {
            key,
            epochs: epochs.to_bits().into(),
        }
    }

    /// The client's key number.
    pub const fn key(&self) -> u64 {
        self.key
    }

    /// The epochs whose keys are locked out.
    pub const fn epochs(&self) -> KeyEpochs {
        KeyEpochs::from_bits(self.epochs as u16)
    }

    /// Whether `revoked`, which is ordered by key number, already locks out all of these keys.
    pub fn is_covered_by(&self, revoked: &[Self]) -> bool {
        revoked
            .binary_search_by_key(&self.key, Self::key)
            .is_ok_and(|position| revoked[position].epochs().contains(self.epochs()))
    }
}
