//! Seeds and their variations.
//!
//! A *variation* is a run that inherits most of its options from a *parent* seed, but has different
//! faults, requests and delays. Like any other run, it's identified by a single 64-bit seed. The
//! top 12 bits are all set, to mark the seed as a variation. The next 12 bits hold the variation's
//! number, and the lowest 40 hold the parent seed.

use rand::RngExt;

use crate::streams::{scramble, stream};

pub(super) const PARENT_MASK: u64 = (1 << 40) - 1;
const VARIATION_MARKER: u64 = 0xfff << 52;
pub(super) const VARIATIONS: u64 = 1 << 12;
/// Fraction of options that a variation doesn't inherit.
const RESAMPLED_SHARE: f64 = 0.1;

/// Returns the seed of run `number` in the swarm with seed `swarm`.
pub fn seed_of(swarm: u64, number: u64) -> u64 {
    scramble(swarm.wrapping_add(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

/// Returns the seed of variation `number` of `parent`.
///
/// `number` must be below [`VARIATIONS`].
pub(super) fn variation(parent: u64, number: u64) -> u64 {
    VARIATION_MARKER | number << 40 | parent
}

pub(super) fn seed_for(seed: u64, name: &str) -> u64 {
    let is_inherited = seed & VARIATION_MARKER == VARIATION_MARKER
        && !stream(seed, name, u64::MAX).random_bool(RESAMPLED_SHARE);
    if is_inherited {
        seed & PARENT_MASK
    } else {
        seed
    }
}
