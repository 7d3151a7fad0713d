//! Mutation-based fuzzing. Random bytes fail the first check, but a valid packet or file with one
//! number changed gets much further.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;

/// Returns a copy of a packet or file with one to three random mutations, which may splice in the
/// tail of `other`, a second valid input.
pub fn mutate(rng: &mut SmallRng, packet: &[u8], other: &[u8]) -> Bytes {
    let mut bytes = packet.to_vec();
    for _ in 0..rng.random_range(1..=3) {
        if bytes.is_empty() {
            break;
        }

        let at = rng.random_range(0..bytes.len());
        match rng.random_range(0..12) {
            0 => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
            2 => bytes.truncate(at),
            3 => bytes.extend(std::iter::repeat_n(
                rng.random::<u8>(),
                rng.random_range(1..80),
            )),
            4 if other.len() > at => {
                bytes.truncate(at);
                bytes.extend_from_slice(&other[at..]);
            }
            // In internal messages, numbers are 8-byte aligned after the header, or off by 2 or 4.
            5..=10 if bytes.len() >= 32 => {
                let offset = at / 8 * 8 + [0, 0, 2, 4, at % 8][rng.random_range(0..5)];
                let Some(number) = bytes.get_mut(offset..offset + 8) else {
                    continue;
                };
                let old = u64::from_be_bytes(std::array::from_fn(|i| number[i]));
                let new = match rng.random_range(0..10) {
                    0 => 0,
                    1 => 1,
                    2 => old.wrapping_add(1),
                    3 => old.wrapping_sub(1),
                    4 => old.wrapping_add(rng.random_range(2..3000)),
                    5 => old.wrapping_sub(rng.random_range(2..3000)),
                    6 => (1 << 62) - 1,
                    7 => u64::MAX,
                    8 => 1 << rng.random_range(0..64),
                    _ => old / 2,
                };
                number.copy_from_slice(&new.to_be_bytes());
            }
            // Change the kind of an internal message.
            _ if bytes.len() > 9 && bytes[2] >> 4 == 7 => bytes[9] = rng.random_range(0..32),
            _ if bytes.len() > 2 => bytes[2] = rng.random(),
            _ => {}
        }
    }
    bytes.into()
}

/// Calls `run` with `count` consecutive seeds, starting from `$FUZZ_SEED` (default 1).
///
/// If `FUZZ_SECONDS` is set, keeps going for that long instead.
///
/// # Panics
/// Panics if `run` does for any seed, listing up to ten of them.
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the clock only decides how many seeds run"
)]
pub fn with_seeds(count: u64, mut run: impl FnMut(u64)) {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("the value is a number"))
    };
    let seconds = number("FUZZ_SECONDS");
    let first = number("FUZZ_SEED").unwrap_or(1);

    let start = std::time::Instant::now();
    let mut failed = Vec::new();
    for seed in first.. {
        let is_done = match seconds {
            Some(seconds) => start.elapsed().as_secs() >= seconds,
            None => seed >= first + count,
        };
        if is_done || failed.len() == 10 {
            break;
        }
        if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
            failed.push(seed);
        }
    }
    assert!(
        failed.is_empty(),
        "to repeat a failure, set FUZZ_SEED to one of {failed:?}"
    );
}
