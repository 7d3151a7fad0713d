//! Chooses the operations to trace.

use hovercraft_core::id::LogIndex;

/// Selects about one index in `one_in`, or none if that is 0.
#[inline]
pub(super) fn is_sampled(index: LogIndex, one_in: u64) -> bool {
    one_in != 0 && hash_index(index) <= u64::MAX / one_in
}

/// Fibonacci hashing. Raw indexes would always sample the same step of a periodic workload.
pub(super) fn hash_index(index: LogIndex) -> u64 {
    index.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_of_a_periodic_workload_gets_its_share() {
        for step in 0..4 {
            let sampled = |one_in| {
                (0..10_000)
                    .filter(|round| is_sampled(4 * round + step, one_in))
                    .count()
            };
            assert_eq!((sampled(0), sampled(1)), (0, 10_000));
            assert!((95..=105).contains(&sampled(100)), "{}", sampled(100));
        }
    }
}
