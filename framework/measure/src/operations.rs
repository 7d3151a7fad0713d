//! Abstract operations on records, independent of any encoding.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::popularity::{Keys, Popularity, THETA_DEFAULT};

/// The relative frequency of each kind of operation.
#[derive(Clone, Copy, PartialEq, Debug, Default, serde::Serialize)]
pub struct Mix {
    /// Single-record reads.
    pub read: f64,
    /// Writes to existing records.
    pub update: f64,
    /// Writes that create a record.
    pub insert: f64,
    /// Reads of consecutive records.
    pub scan: f64,
    /// Reads followed by a write of the same record.
    pub read_modify_write: f64,
}

/// An operation on records, which are identified by number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Reads a record.
    Read(u64),
    /// Writes a record.
    Write(u64),
    /// Reads a range, given as first record and length.
    Scan(u64, u64),
    /// Reads a record, then writes it.
    ReadModifyWrite(u64),
}

/// The YCSB core workloads.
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
    /// Returns the workload's operation mix.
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

    /// Returns the workload's key distribution.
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
    /// Inserts start here and advance by `step`, so that streams never collide.
    first_inserted_record: u64,
    step: u64,
    inserted: u64,
}

impl Operations {
    /// Creates stream `part` of `parts`. Panics unless `records > 0` and `part < parts`.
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
            first_inserted_record: records + part,
            step: parts,
            inserted: 0,
        }
    }

    /// Generates the next operation.
    pub fn next_operation(&mut self) -> Operation {
        let Mix {
            read,
            update,
            insert,
            scan,
            read_modify_write,
        } = self.mix;
        let total = read + update + insert + scan + read_modify_write;
        let roll = self.rng.random::<f64>() * total;
        if roll < read {
            Operation::Read(self.choose_record())
        } else if roll < read + update {
            Operation::Write(self.choose_record())
        } else if roll < read + update + insert {
            self.inserted += 1;
            let local_number = self.keys.insert();
            Operation::Write(self.to_global_record(local_number))
        } else if roll < read + update + insert + scan {
            let first = self.choose_record();
            Operation::Scan(first, self.rng.random_range(1..=SCAN_MAX))
        } else {
            Operation::ReadModifyWrite(self.choose_record())
        }
    }

    /// Returns the stream's RNG, for generating payloads.
    pub fn rng(&mut self) -> &mut SmallRng {
        &mut self.rng
    }

    fn choose_record(&mut self) -> u64 {
        let local_number = self.keys.choose(&mut self.rng);
        self.to_global_record(local_number)
    }

    fn to_global_record(&self, local_number: u64) -> u64 {
        let initial_records = self.keys.records() - self.inserted;
        if local_number < initial_records {
            local_number
        } else {
            self.first_inserted_record + (local_number - initial_records) * self.step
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
            .filter(|_| matches!(stream.next_operation(), Operation::Write(_)))
            .count();
        // We expect 500, and allow four standard deviations.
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
                match stream.next_operation() {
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
