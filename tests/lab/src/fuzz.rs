//! Fuzzing by mutation of valid input. Random bytes are rejected by the first check, but a valid
//! packet or file with one changed number gets much further.

use bytes::Bytes;
use rand::Rng;
use rand::rngs::SmallRng;

/// Returns a copy of a packet or file with one to three random mutations. `other` is a second valid
/// input, from which a mutation may take the tail.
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
            // The numbers of internal messages lie at multiples of 8 behind the header, or 4 or 2
            // off.
            5..=10 if bytes.len() >= 32 => {
                let place = at / 8 * 8 + [0, 0, 2, 4, at % 8][rng.random_range(0..5)];
                let Some(number) = bytes.get_mut(place..place + 8) else {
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
            // The kind of an internal message.
            _ if bytes.len() > 9 && bytes[2] >> 4 == 7 => bytes[9] = rng.random_range(0..32),
            _ if bytes.len() > 2 => bytes[2] = rng.random(),
            _ => {}
        }
    }
    bytes.into()
}

/// Calls `run` with `count` consecutive seeds, starting at the environment variable `FUZZ_SEED`
/// (default 1). If `FUZZ_SECONDS` is set, runs seeds for that long instead.
///
/// # Panics
/// If `run` has panicked for any seed. The message names the seeds, at most ten.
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
    let is_due = |seed: &u64| {
        seconds.map_or(*seed < first + count, |seconds| {
            start.elapsed().as_secs() < seconds
        })
    };
    let fails = |seed: &u64| catch_unwind(AssertUnwindSafe(|| run(*seed))).is_err();
    let failed: Vec<u64> = (first..)
        .take_while(is_due)
        .filter(fails)
        .take(10)
        .collect();
    assert!(
        failed.is_empty(),
        "to repeat a failure, set FUZZ_SEED to one of {failed:?}"
    );
}
