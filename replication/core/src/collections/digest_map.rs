//! A hash map with request identities as keys, without randomness.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use r2p2::Digest;

/// Hash map with request identities as keys. It is never iterated, because its order depends on its
/// history.
pub(crate) type DigestMap<V> = HashMap<Digest, V, BuildHasherDefault<DigestHasher>>;

pub(crate) fn digest_map<V>() -> DigestMap<V> {
    DigestMap::default()
}

/// A hasher that returns part of the digest, which is a hash already.
#[derive(Default)]
pub(crate) struct DigestHasher(u64);

impl Hasher for DigestHasher {
    fn write_u128(&mut self, digest: u128) {
        self.0 = digest as u64;
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("a digest is hashed as one u128");
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
