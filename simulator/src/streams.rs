//! Independent random streams derived from one seed.
//!
//! Streams don't affect each other, so removing one kind of fault leaves the rest of a run
//! unchanged.

use rand::SeedableRng;
use rand::rngs::SmallRng;

/// Derives the stream identified by `name` and `number`.
pub fn stream(seed: u64, name: &str, number: u64) -> SmallRng {
    // FNV-1a plus a finalizer, so that similar names and numbers give unrelated streams.
    let name_hash = name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    SmallRng::seed_from_u64(scramble(scramble(seed ^ name_hash).wrapping_add(number)))
}

/// A bijection in which every output bit depends on every input bit.
pub fn scramble(mut z: u64) -> u64 {
    z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;

    #[test]
    fn a_stream_depends_on_seed_name_and_number() {
        let first = |seed, name, number| stream(seed, name, number).random::<u64>();
        assert_eq!(first(1, "loss", 0), first(1, "loss", 0));
        let mut all = vec![
            first(1, "loss", 0),
            first(2, "loss", 0),
            first(1, "kill", 0),
            first(1, "loss", 1),
        ];
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 4);
    }
}
