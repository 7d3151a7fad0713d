//! The key distributions of the Yahoo! Cloud Serving Benchmark (YCSB).

use rand::RngExt;
use rand::rngs::SmallRng;

/// How likely each record is to be chosen.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Popularity {
    /// All records are equally popular.
    Uniform,
    /// The k-th most popular record has weight 1 / k^theta. Popular records are scattered across
    /// the key space.
    Zipf {
        /// Skew in `[0, 1)`, where 0 is uniform.
        theta: f64,
    },
    /// Like `Zipf`, but the newest records are the most popular.
    Latest {
        /// Skew in `[0, 1)`, where 0 is uniform.
        theta: f64,
    },
}

/// YCSB's default skew.
pub const THETA_DEFAULT: f64 = 0.99;

/// Chooses from a growing set of records.
#[derive(Clone, Debug)]
pub struct Keys {
    popularity: Popularity,
    records: u64,
    zipf: Option<Zipf>,
}

impl Keys {
    /// Starts with records `0..records`. Panics if `records` is 0 or theta is outside `[0, 1)`.
    pub fn new(popularity: Popularity, records: u64) -> Self {
        assert!(records > 0, "there must be at least one record");
        let zipf = match popularity {
            Popularity::Uniform => None,
            Popularity::Zipf { theta } | Popularity::Latest { theta } => {
                Some(Zipf::new(records, theta))
            }
        };
        Self {
            popularity,
            records,
            zipf,
        }
    }

    /// Chooses a record.
    pub fn choose(&self, rng: &mut SmallRng) -> u64 {
        let rank = match &self.zipf {
            None => return rng.random_range(0..self.records),
            Some(zipf) => zipf.sample(rng).min(self.records - 1),
        };
        match self.popularity {
            Popularity::Latest { .. } => self.records - 1 - rank,
            _ => scatter(rank) % self.records,
        }
    }

    /// Adds a record and returns its number.
    pub fn insert(&mut self) -> u64 {
        self.records += 1;
        if let Some(zipf) = &mut self.zipf {
            zipf.grow(self.records);
        }
        self.records - 1
    }

    /// Number of records.
    pub fn records(&self) -> u64 {
        self.records
    }
}

/// Samples ranks in constant time, following Gray et al., "Quickly generating billion-record
/// synthetic databases".
#[derive(Clone, Debug)]
struct Zipf {
    theta: f64,
    /// Sum of 1 / k^theta over all ranks.
    zeta: f64,
    ranks: u64,
    alpha: f64,
    eta: f64,
}

impl Zipf {
    fn new(ranks: u64, theta: f64) -> Self {
        assert!(
            (0.0..1.0).contains(&theta),
            "theta must be at least 0 and below 1"
        );
        let zeta = (1..=ranks).map(|rank| (rank as f64).powf(-theta)).sum();
        let mut zipf = Self {
            theta,
            zeta,
            ranks,
            alpha: 1.0 / (1.0 - theta),
            eta: 0.0,
        };
        zipf.update_eta();
        zipf
    }

    fn grow(&mut self, ranks: u64) {
        self.zeta += (self.ranks + 1..=ranks)
            .map(|rank| (rank as f64).powf(-self.theta))
            .sum::<f64>();
        self.ranks = ranks;
        self.update_eta();
    }

    fn update_eta(&mut self) {
        let zeta_two = 1.0 + 0.5_f64.powf(self.theta);
        self.eta =
            (1.0 - (2.0 / self.ranks as f64).powf(1.0 - self.theta)) / (1.0 - zeta_two / self.zeta);
    }

    fn sample(&self, rng: &mut SmallRng) -> u64 {
        let uniform = rng.random::<f64>();
        let scaled = uniform * self.zeta;
        if scaled < 1.0 || self.ranks == 1 {
            0
        } else if scaled < 1.0 + 0.5_f64.powf(self.theta) || self.ranks == 2 {
            1
        } else {
            (self.ranks as f64 * (self.eta * uniform - self.eta + 1.0).powf(self.alpha)) as u64
        }
    }
}

/// FNV-1a.
fn scatter(rank: u64) -> u64 {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0100_0000_01b3;

    rank.to_le_bytes()
        .iter()
        .fold(FNV_OFFSET_BASIS, |hash, &byte| {
            (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
        })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;

    use super::*;

    const DRAWS: usize = 200_000;

    #[test]
    fn popular_ranks_have_the_share_of_a_zipf_distribution() {
        let zipf = Zipf::new(1000, THETA_DEFAULT);
        let mut rng = SmallRng::seed_from_u64(1);
        let mut counts = vec![0_u64; 1000];
        for _ in 0..DRAWS {
            counts[zipf.sample(&mut rng).min(999) as usize] += 1;
        }
        for rank in [0, 1] {
            let share = 1.0 / ((rank + 1) as f64).powf(THETA_DEFAULT) / zipf.zeta;
            let found = counts[rank] as f64 / DRAWS as f64;
            assert!(
                (found / share - 1.0).abs() < 0.03,
                "rank {rank}: {found} instead of {share}"
            );
        }
        let top: u64 = counts[..100].iter().sum();
        let share: f64 = (1..=100)
            .map(|rank| f64::from(rank).powf(-THETA_DEFAULT))
            .sum::<f64>()
            / zipf.zeta;
        // The method is exact for the first two ranks and close for the rest.
        assert!((top as f64 / DRAWS as f64 / share - 1.0).abs() < 0.05);
    }

    #[test]
    fn latest_prefers_the_newest_record_after_an_insert() {
        let mut keys = Keys::new(
            Popularity::Latest {
                theta: THETA_DEFAULT,
            },
            100,
        );
        let mut rng = SmallRng::seed_from_u64(1);
        assert_eq!(keys.insert(), 100);
        let mut counts = vec![0_u64; 101];
        for _ in 0..DRAWS {
            counts[keys.choose(&mut rng) as usize] += 1;
        }
        assert_eq!(counts.iter().max(), Some(&counts[100]));
        assert!(counts[100] > 2 * counts[98]);
    }

    #[test]
    fn a_grown_distribution_equals_one_created_at_full_size() {
        let mut grown = Zipf::new(10, 0.5);
        grown.grow(1000);
        let whole = Zipf::new(1000, 0.5);
        assert!((grown.zeta - whole.zeta).abs() < 1e-9 && (grown.eta - whole.eta).abs() < 1e-9);
    }

    proptest! {
        #[test]
        fn chosen_records_exist(
            records in 1..2000_u64,
            theta in 0.0..0.999,
            seed: u64,
            which in 0..3,
        ) {
            let popularity = match which {
                0 => Popularity::Uniform,
                1 => Popularity::Zipf { theta },
                _ => Popularity::Latest { theta },
            };
            let keys = Keys::new(popularity, records);
            let mut rng = SmallRng::seed_from_u64(seed);
            for _ in 0..50 {
                prop_assert!(keys.choose(&mut rng) < records);
            }
        }
    }
}
