use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use r2p2::Digest;

/// Never iterate over this map: its order depends on its history.
pub(crate) type DigestMap<V> = HashMap<Digest, V, BuildHasherDefault<DigestHasher>>;

pub(crate) fn digest_map<V>() -> DigestMap<V> {
    DigestMap::default()
}

/// Passes through the low 64 bits of the digest, which is already a hash.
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
