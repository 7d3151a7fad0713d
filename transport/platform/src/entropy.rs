//! Randomness from the OS. Only for I/O code; cores are given a seed instead.

use std::hash::{BuildHasher, RandomState};

/// Returns a random number that is unlikely to collide with another process's.
pub fn random_u64() -> u64 {
    // Every `RandomState` has a different key, seeded by the OS. Forked children inherit the
    // sequence of keys, though, and two of them can have the same pid.
    RandomState::new().hash_one((std::process::id(), crate::machine::monotonic_nanos()))
}

/// Returns 32 unpredictable random bytes.
pub fn secret() -> [u8; 32] {
    crate::machine::random_bytes()
}

#[cfg(test)]
mod tests {
    #[test]
    fn draws_differ() {
        assert_ne!(super::random_u64(), super::random_u64());
        assert_ne!(super::secret(), super::secret());
    }
}
