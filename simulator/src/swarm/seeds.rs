//! The seeds of a swarm, and their variations.
//!
//! A *variation* has most options of another seed, its *parent*, and other faults, requests and
//! delays. Its seed contains that of the parent, so one number still names a run. From the highest
//! bit, it has 12 ones, its number in 12 bits, and the parent.

use rand::Rng;

use crate::streams::{scramble, stream};

/// Mask of the bits of a seed that hold the parent seed, from which a variation derives.
pub(super) const PARENT: u64 = (1 << 40) - 1;
/// The high bits that are set in the seed of every variation, and so mark it as one.
const MARK: u64 = 0xfff << 52;
/// Number of variations of one parent.
pub(super) const VARIATIONS: u64 = 1 << 12;
/// Share of the options that a variation draws again.
const DRAWN_AGAIN: f64 = 0.1;

/// Returns the seed of run `number` in the swarm (series of random runs) whose own seed is `swarm`.
pub fn seed_of(swarm: u64, number: u64) -> u64 {
    scramble(swarm.wrapping_add(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

/// Returns the seed of a variation. `number` is below [`VARIATIONS`].
pub(super) fn variation(parent: u64, number: u64) -> u64 {
    MARK | number << 40 | parent
}

/// Returns the seed from which a run draws the option of this name.
pub(super) fn seed_for(seed: u64, name: &str) -> u64 {
    let is_inherited =
        seed & MARK == MARK && !stream(seed, name, u64::MAX).random_bool(DRAWN_AGAIN);
    if is_inherited { seed & PARENT } else { seed }
}
