//! Random numbers from the operating system. Only code that performs I/O may use them; cores get a
//! seed.

use std::hash::{BuildHasher, RandomState};

/// Returns a random number that no other process is likely to draw.
pub fn draw() -> u64 {
    // The system's randomness provides a different key for every `RandomState`.
    RandomState::new().hash_one(std::process::id())
}

/// Returns 32 unpredictable random bytes.
pub fn secret() -> [u8; 32] {
    crate::machine::random_bytes()
}

#[cfg(test)]
mod tests {
    #[test]
    fn draws_differ() {
        assert_ne!(super::draw(), super::draw());
        assert_ne!(super::secret(), super::secret());
    }
}
