//! A fast hash that is stable across platforms and versions. It is unkeyed, so not safe against
//! chosen inputs.

pub(crate) const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
/// Independent lanes let the CPU overlap the multiplications.
const LANE_SEEDS: [u64; 4] = [
    0xa076_1d64_78bd_642f,
    0xe703_7ed1_a0b4_28db,
    0x8ebc_6af0_9c88_c6e3,
    0x5899_65cc_7537_4cc3,
];
const BLOCK_LEN: usize = 16 * LANE_SEEDS.len();

#[inline]
pub(crate) const fn mix(words: &[u64]) -> u64 {
    let mut state = GOLDEN_RATIO;
    let mut rest = words;
    while let [word, tail @ ..] = rest {
        state = folded_multiply(state ^ *word, GOLDEN_RATIO) ^ word.rotate_left(32);
        rest = tail;
    }
    finish(state ^ words.len() as u64)
}

#[inline(always)]
pub(crate) fn mix_bytes(bytes: &[u8]) -> u64 {
    if bytes.len() > size_of::<u64>() {
        return mix_long(bytes);
    }

    // Fast path for typical replies: the compiler can optimize away the block's zero words.
    let word = bytes
        .iter()
        .rfold(0, |word, byte| word << 8 | u64::from(*byte));
    let mut block = [0; BLOCK_LEN];
    block[..8].copy_from_slice(&word.to_le_bytes());
    finish_bytes([GOLDEN_RATIO; LANE_SEEDS.len()], &block, bytes.len())
}

fn mix_long(bytes: &[u8]) -> u64 {
    let mut lanes = [GOLDEN_RATIO; LANE_SEEDS.len()];
    let (blocks, rest) = bytes.as_chunks();
    for block in blocks {
        mix_block(&mut lanes, block);
    }

    let mut last = [0; BLOCK_LEN];
    last[..rest.len()].copy_from_slice(rest);
    finish_bytes(lanes, &last, bytes.len())
}

#[inline(always)]
fn finish_bytes(mut lanes: [u64; LANE_SEEDS.len()], last: &[u8; BLOCK_LEN], len: usize) -> u64 {
    mix_block(&mut lanes, last);
    mix(&[lanes[0], lanes[1], lanes[2], lanes[3], len as u64])
}

#[inline(always)]
fn mix_block(lanes: &mut [u64; LANE_SEEDS.len()], block: &[u8; BLOCK_LEN]) {
    let word_at = |offset: usize| {
        u64::from_le_bytes(block[offset..offset + 8].try_into().expect("eight bytes"))
    };
    for (i, lane) in lanes.iter_mut().enumerate() {
        *lane = folded_multiply(word_at(16 * i) ^ LANE_SEEDS[i], word_at(16 * i + 8) ^ *lane);
    }
}

const fn folded_multiply(a: u64, b: u64) -> u64 {
    let product = a as u128 * b as u128;
    product as u64 ^ (product >> 64) as u64
}

/// The SplitMix64 finalizer.
pub(crate) const fn finish(mut word: u64) -> u64 {
    word ^= word >> 30;
    word = word.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word ^= word >> 27;
    word = word.wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn hashes_never_change() {
        // Snapshots store these hashes, and replicas compare them across versions.
        assert_eq!(mix(&[]), FIXED[0]);
        assert_eq!(mix(&[1, 2, 3]), FIXED[1]);
        assert_eq!(mix_bytes(b""), FIXED[2]);
        assert_eq!(mix_bytes(b"HovercRaft"), FIXED[3]);
        assert_eq!(mix_bytes(&[7; 100]), FIXED[4]);
    }

    #[test]
    fn short_bytes_hash_like_long_ones() {
        let bytes = b"HovercRaft";
        for len in 0..bytes.len() {
            assert_eq!(mix_bytes(&bytes[..len]), mix_long(&bytes[..len]));
        }
    }

    #[test]
    fn order_length_and_every_byte_matter() {
        let mut seen = BTreeSet::new();
        for len in 0..100 {
            assert!(seen.insert(mix_bytes(&vec![0; len])), "length {len}");
            for at in 0..len {
                let mut bytes = vec![0; len];
                bytes[at] = 1;
                assert!(seen.insert(mix_bytes(&bytes)), "byte {at} of {len}");
            }
        }

        assert_ne!(mix(&[1, 2]), mix(&[2, 1]));
        assert_ne!(mix(&[0]), mix(&[0, 0]));
    }

    const FIXED: [u64; 5] = [
        0xe220_a839_7b1d_cdaf,
        0x179d_1437_7154_68f3,
        0xb56d_0529_28cf_998c,
        0xfa0f_7d34_d592_e83d,
        0x5809_7041_4dbf_78ab,
    ];
}
