//! The CPU time of synthetic operations.

use rand::RngExt;
use rand::rngs::SmallRng;

/// The distribution of a synthetic operation's CPU time.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceTime {
    /// The same time for every operation.
    Fixed {
        /// Time in µs.
        us: f64,
    },
    /// Exponentially distributed.
    Exponential {
        /// Mean in µs.
        us: f64,
    },
    /// Mostly short, sometimes long.
    Bimodal {
        /// Short time in µs.
        us: f64,
        /// Long time in µs.
        long_us: f64,
        /// Share of long operations, from 0 to 1.
        share: f64,
    },
}

impl ServiceTime {
    /// Samples a time in µs.
    pub fn sample_us(self, rng: &mut SmallRng) -> f64 {
        match self {
            Self::Fixed { us } => us,
            Self::Exponential { us } => -us * (1.0 - rng.random::<f64>()).ln(),
            Self::Bimodal { us, long_us, share } => {
                if rng.random::<f64>() < share {
                    long_us
                } else {
                    us
                }
            }
        }
    }

    /// Labels a sampled time `long` if it's above the mean, and otherwise `short`. Fixed times have
    /// no classes.
    pub fn class_of(self, us: f64) -> Option<&'static str> {
        match self {
            Self::Fixed { .. } => None,
            _ if us > self.mean() => Some("long"),
            _ => Some("short"),
        }
    }

    /// Returns the mean in µs.
    pub fn mean(self) -> f64 {
        match self {
            Self::Fixed { us } | Self::Exponential { us } => us,
            Self::Bimodal { us, long_us, share } => us * (1.0 - share) + long_us * share,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn only_mixed_service_times_have_classes() {
        let bimodal = ServiceTime::Bimodal {
            us: 1.0,
            long_us: 1000.0,
            share: 0.01,
        };
        for time in [bimodal, ServiceTime::Exponential { us: 10.0 }] {
            assert_eq!(
                [1.0, 1000.0].map(|us| time.class_of(us)),
                [Some("short"), Some("long")]
            );
        }
        assert_eq!(ServiceTime::Fixed { us: 3.0 }.class_of(3.0), None);
    }

    #[test]
    fn generated_service_times_have_the_stated_mean() {
        let mut rng = SmallRng::seed_from_u64(5);
        for time in [
            ServiceTime::Fixed { us: 3.0 },
            ServiceTime::Exponential { us: 10.0 },
            ServiceTime::Bimodal {
                us: 1.0,
                long_us: 100.0,
                share: 0.1,
            },
        ] {
            let mean = (0..100_000).map(|_| time.sample_us(&mut rng)).sum::<f64>() / 1e5;
            assert!((mean / time.mean() - 1.0).abs() < 0.05, "{time:?}: {mean}");
        }
    }
}
