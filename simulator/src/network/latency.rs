//! Latency distributions.
//!
//! Sampling uses only basic arithmetic, which gives identical results on every machine, whereas the
//! platform's `exp` and `ln` may not.

use std::fmt;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

/// The distribution of one-way network latency.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Latency {
    /// A fixed latency.
    Constant(Duration),
    /// Uniform over `min..max`, or constant if they're equal.
    Uniform {
        /// Minimum latency.
        min: Duration,
        /// Upper bound of the latency.
        max: Duration,
    },
    /// Mostly near the median, but occasionally much higher.
    LogNormal {
        /// Median latency.
        median: Duration,
        /// Standard deviation of the logarithm: 0.5 for a calm network, 1.5 for an erratic one.
        sigma: f64,
        /// Higher latencies are clamped to this.
        max: Duration,
    },
    /// Pareto with exponent 1: one datagram in `n` takes at least `n` times the minimum.
    HeavyTail {
        /// Minimum latency.
        min: Duration,
        /// Higher latencies are clamped to this.
        max: Duration,
    },
}

impl Latency {
    /// Uniform from `min` to `min + jitter`.
    pub fn jittered(min: Duration, jitter: Duration) -> Self {
        Self::Uniform {
            min,
            max: min + jitter,
        }
    }

    pub(crate) fn sample(&self, rng: &mut SmallRng) -> Duration {
        match *self {
            Self::Constant(latency) => latency,
            Self::Uniform { min, max } => match max.saturating_sub(min).as_nanos() as u64 {
                0 => min,
                span => min + Duration::from_nanos(rng.random_range(0..span)),
            },
            Self::LogNormal { median, sigma, max } => {
                scale_capped(median, exp(sigma * sample_standard_normal(rng)), max)
            }
            Self::HeavyTail { min, max } => {
                scale_capped(min, 1.0 / (1.0 - rng.random::<f64>()), max)
            }
        }
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constant(latency) => write!(f, "{latency:?}"),
            Self::Uniform { min, max } => write!(f, "{min:?} to {max:?}"),
            Self::LogNormal { median, sigma, max } => {
                write!(
                    f,
                    "log-normal around {median:?} (sigma {sigma:.2}, at most {max:?})"
                )
            }
            Self::HeavyTail { min, max } => write!(f, "heavy-tailed from {min:?} to {max:?}"),
        }
    }
}

fn scale_capped(duration: Duration, factor: f64, max: Duration) -> Duration {
    let nanos = duration.as_nanos() as f64 * factor;
    if nanos >= max.as_nanos() as f64 {
        max
    } else {
        Duration::from_nanos(nanos as u64)
    }
}

/// Approximates a standard normal sample by summing twelve uniform 16-bit numbers.
fn sample_standard_normal(rng: &mut SmallRng) -> f64 {
    let mut sum = 0;
    for _ in 0..3 {
        let word: u64 = rng.random();
        for shift in [0, 16, 32, 48] {
            sum += (word >> shift) & 0xffff;
        }
    }
    // The mean of a uniform 16-bit number is 32767.5.
    (sum as f64 - 12.0 * 32_767.5) / 65_536.0
}

/// Computes e^x for moderate `x`, using the power series near 0, where it converges quickly.
fn exp(x: f64) -> f64 {
    const HALVINGS: i32 = 6;
    // e^x = (e^(x / 2^n))^(2^n)
    let x = x.clamp(-40.0, 40.0) / f64::from(1 << HALVINGS);

    let mut term = 1.0;
    let mut sum = 1.0;
    for n in 1..=14 {
        term *= x / f64::from(n);
        sum += term;
    }

    (0..HALVINGS).fold(sum, |power, _| power * power)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    const US: Duration = Duration::from_micros(1);

    fn samples(latency: Latency) -> Vec<Duration> {
        let mut rng = SmallRng::seed_from_u64(3);
        let mut samples: Vec<Duration> = (0..10_000).map(|_| latency.sample(&mut rng)).collect();
        samples.sort_unstable();
        samples
    }

    #[test]
    fn a_constant_latency_is_constant() {
        assert!(
            samples(Latency::Constant(5 * US))
                .iter()
                .all(|sample| *sample == 5 * US)
        );
        assert!(
            samples(Latency::jittered(5 * US, Duration::ZERO))
                .iter()
                .all(|sample| *sample == 5 * US)
        );
    }

    #[test]
    fn a_uniform_latency_covers_its_range() {
        let samples = samples(Latency::jittered(10 * US, 100 * US));
        assert!(samples[0] >= 10 * US && samples[0] < 11 * US);
        assert!(samples[9_999] < 110 * US && samples[9_999] > 109 * US);
        assert!(
            samples[5_000] > 55 * US && samples[5_000] < 65 * US,
            "{:?}",
            samples[5_000]
        );
    }

    #[test]
    fn a_log_normal_latency_has_the_expected_quantiles() {
        let max = Duration::from_secs(1);
        let samples = samples(Latency::LogNormal {
            median: 100 * US,
            sigma: 1.0,
            max,
        });
        let near = |at: usize, expected: Duration| {
            let ratio = samples[at].as_secs_f64() / expected.as_secs_f64();
            assert!(
                (0.9..1.1).contains(&ratio),
                "quantile {at}: {:?} for {expected:?}",
                samples[at]
            );
        };
        near(5_000, 100 * US);
        // One standard deviation above and below the median, and the 99th percentile.
        near(8_413, 272 * US);
        near(1_587, 37 * US);
        near(9_900, 1024 * US);
    }

    #[test]
    fn a_heavy_tailed_latency_has_the_expected_quantiles_and_maximum() {
        let samples = samples(Latency::HeavyTail {
            min: 10 * US,
            max: 5000 * US,
        });
        assert!(samples[0] >= 10 * US);
        let tenth = samples[9_000].as_secs_f64() * 1e6;
        assert!(
            (90.0..110.0).contains(&tenth),
            "one in ten takes at least ten times as long: {tenth}"
        );
        let capped = samples
            .iter()
            .filter(|sample| **sample == 5000 * US)
            .count();
        assert!(
            (10..40).contains(&capped),
            "one in five hundred is cut: {capped}"
        );
        assert_eq!(samples[9_999], 5000 * US);
    }

    #[test]
    fn equal_seeds_generate_equal_latencies() {
        let latency = Latency::LogNormal {
            median: 20 * US,
            sigma: 0.7,
            max: 9000 * US,
        };
        assert_eq!(samples(latency), samples(latency));
        // Pinned, because other machines and later versions must produce the same values.
        let mut rng = SmallRng::seed_from_u64(3);
        let first: Vec<u128> = (0..4)
            .map(|_| latency.sample(&mut rng).as_nanos())
            .collect();
        assert_eq!(first, [50_611, 18_695, 30_520, 7_098]);
    }

    #[test]
    fn exp_is_accurate() {
        for x in [-3.0, -0.5, 0.0, 0.1, 1.0, 4.9, 7.0] {
            assert!((exp(x) / f64::exp(x) - 1.0).abs() < 1e-12, "{x}");
        }
    }
}
