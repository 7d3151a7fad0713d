//! Operations that a load consists of, independent of their encoding.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::popularity::{Keys, Popularity, THETA_DEFAULT};

/// Shares of the kinds of operations on records.
#[derive(Clone, Copy, PartialEq, Debug, Default, serde::Serialize)]
pub struct Mix {
    /// Share of reads of a single record.
    pub read: f64,
    /// Share of writes to existing records.
    pub update: f64,
    /// Share of writes that create a record.
    pub insert: f64,
    /// Share of reads of several consecutive records.
    pub scan: f64,
    /// Share of operations that read a record and then write it.
    pub read_modify_write: f64,
}

/// One operation on records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Read the record with this number.
    Read(u64),
    /// Write the record with this number.
    Write(u64),
    /// Starting at a record, read a number of consecutive records.
    Scan(u64, u64),
    /// Read the record with this number, then write it.
    ReadModifyWrite(u64),
}

/// Core workloads of YCSB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ycsb {
    /// 50 % reads, 50 % updates, Zipf.
    A,
    /// 95 % reads, 5 % updates, Zipf.
    B,
    /// 100 % reads, Zipf.
    C,
    /// 95 % reads of the latest records, 5 % inserts.
    D,
    /// 95 % scans of up to 100 records, 5 % inserts, Zipf.
    E,
    /// 50 % reads, 50 % read-modify-write, Zipf.
    F,
}

/// Maximum number of records per scan in YCSB.
pub const SCAN_MAX: u64 = 100;

impl Ycsb {
    /// Shares of the kinds of operations.
    pub fn mix(self) -> Mix {
        let none = Mix::default();
        match self {
            Self::A => Mix {
                read: 0.5,
                update: 0.5,
                ..none
            },
            Self::B => Mix {
                read: 0.95,
                update: 0.05,
                ..none
            },
            Self::C => Mix { read: 1.0, ..none },
            Self::D => Mix {
                read: 0.95,
                insert: 0.05,
                ..none
            },
            Self::E => Mix {
                scan: 0.95,
                insert: 0.05,
                ..none
            },
            Self::F => Mix {
                read: 0.5,
                read_modify_write: 0.5,
                ..none
            },
        }
    }

    /// Popularity of records.
    pub fn popularity(self) -> Popularity {
        match self {
            Self::D => Popularity::Latest {
                theta: THETA_DEFAULT,
            },
            _ => Popularity::Zipf {
                theta: THETA_DEFAULT,
            },
        }
    }
}

/// A stream of operations on records.
#[derive(Debug)]
pub struct Operations {
    mix: Mix,
    keys: Keys,
    rng: SmallRng,
    /// Number of the first record that this stream inserts. Its further records follow at intervals
    /// of `step`, so that no two streams create the same record.
    first_new: u64,
    step: u64,
    inserted: u64,
}

impl Operations {
    /// Creates stream number `part` of `parts` over `records` records.
    ///
    /// # Panics
    /// If `records` is 0, or `part` is not less than `parts`.
    pub fn new(
        mix: Mix,
        popularity: Popularity,
        records: u64,
        seed: u64,
        part: u64,
        parts: u64,
    ) -> Self {
        assert!(part < parts, "part {part} of {parts} does not exist");
        Self {
            mix,
            keys: Keys::new(popularity, records),
            rng: SmallRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ part),
            first_new: records + part,
            step: parts,
            inserted: 0,
        }
    }

    /// Draws the next operation.
    pub fn draw(&mut self) -> Operation {
        let Mix {
            read,
            update,
            insert,
            scan,
            read_modify_write,
        } = self.mix;
        let all = read + update + insert + scan + read_modify_write;
        let dice = self.rng.random::<f64>() * all;
        if dice < read {
            Operation::Read(self.choose())
        } else if dice < read + update {
            Operation::Write(self.choose())
        } else if dice < read + update + insert {
            self.inserted += 1;
            let number = self.keys.insert();
            Operation::Write(self.record(number))
        } else if dice < read + update + insert + scan {
            let first = self.choose();
            Operation::Scan(first, self.rng.random_range(1..=SCAN_MAX))
        } else {
            Operation::ReadModifyWrite(self.choose())
        }
    }

    /// Random generator of the stream, for the content of operations.
    pub fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    fn choose(&mut self) -> u64 {
        let number = self.keys.choose(&mut self.rng);
        self.record(number)
    }

    /// Global number of the record that this stream knows as `number`. Records that the stream
    /// created are numbered apart from those of other streams.
    fn record(&self, number: u64) -> u64 {
        let old = self.keys.records() - self.inserted;
        if number < old {
            number
        } else {
            self.first_new + (number - old) * self.step
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn shares_of_each_ycsb_mix_add_up_to_one() {
        for workload in [Ycsb::A, Ycsb::B, Ycsb::C, Ycsb::D, Ycsb::E, Ycsb::F] {
            let Mix {
                read,
                update,
                insert,
                scan,
                read_modify_write,
            } = workload.mix();
            let all = read + update + insert + scan + read_modify_write;
            assert!((all - 1.0_f64).abs() < 1e-12, "{workload:?}");
        }
    }

    #[test]
    fn operations_have_the_shares_of_the_mix() {
        let mut stream = Operations::new(Ycsb::B.mix(), Ycsb::B.popularity(), 1000, 3, 0, 1);
        let writes = (0..10_000)
            .filter(|_| matches!(stream.draw(), Operation::Write(_)))
            .count();
        // 500 expected; four standard deviations are 87.
        assert!((413..=587).contains(&writes), "{writes}");
    }

    #[test]
    fn streams_insert_distinct_records_and_read_only_their_own() {
        let mix = Mix {
            insert: 0.5,
            read: 0.5,
            ..Mix::default()
        };
        let mut seen = Vec::new();
        for part in 0..2 {
            let mut stream = Operations::new(mix, Ycsb::D.popularity(), 10, 3, part, 2);
            let mut written = BTreeSet::new();
            for _ in 0..1000 {
                match stream.draw() {
                    Operation::Write(record) => assert!(record >= 10 && written.insert(record)),
                    Operation::Read(record) => assert!(record < 10 || written.contains(&record)),
                    other => panic!("{other:?} is not in the mix"),
                }
            }
            seen.push(written);
        }
        assert!(seen[0].is_disjoint(&seen[1]));
    }
}
