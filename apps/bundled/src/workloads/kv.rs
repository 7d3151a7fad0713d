//! Workloads of the key-value store.

use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hovercraft::Class;
use hovercraft::service::BoxError;
use hovercraft::workload::{Part, Request, Requests, Workload, WorkloadOptions};
use hovercraft_kv as kv;
use hovercraft_measure::operations::{Mix, Operation, Operations, Ycsb};
use hovercraft_measure::popularity::{Popularity, THETA_DEFAULT};
use rand::RngCore;

/// Key of the record 0.
const KEY: [u8; 16] = *b"user000000000000";
/// Lifetime of a value of the workload `kv-expiring`.
const TTL: Duration = Duration::from_secs(5);
/// Number of the first record in the benchmark workload `kv-expiring`. This workload's keys thus
/// sort after those of the other workloads, whose records must not expire.
const FIRST_EXPIRING: u64 = 900_000_000_000;

/// Operations on the records of the key-value store.
pub(crate) struct KvLoad {
    name: &'static str,
    about: &'static str,
    mix: KvMix,
}

#[derive(Clone, Copy)]
enum KvMix {
    /// A mix of sets and gets, whose ratio comes from the option `reads`. The field is the
    /// distribution from which keys are drawn.
    Own(Popularity),
    /// A mix of `get` operations and of `set` operations whose values expire. Keys are chosen
    /// uniformly at random.
    Expiring,
    Ycsb(Ycsb),
}

impl KvLoad {
    /// All workloads of the store.
    pub(crate) fn all() -> Vec<Self> {
        let zipf = Popularity::Zipf {
            theta: THETA_DEFAULT,
        };
        let ycsb = |name, about, ycsb| Self {
            name,
            about,
            mix: KvMix::Ycsb(ycsb),
        };
        vec![
            Self {
                name: "kv",
                about: "Sets and gets in the key-value store; all records are equally popular",
                mix: KvMix::Own(Popularity::Uniform),
            },
            Self {
                name: "kv-zipf",
                about: "The same with skewed popularity of the records (Zipf, 0.99)",
                mix: KvMix::Own(zipf),
            },
            Self {
                name: "kv-expiring",
                about: "Like kv, but the store starts empty and values expire after 5 s",
                mix: KvMix::Expiring,
            },
            ycsb("ycsb-a", "YCSB A: 50 % reads, 50 % updates", Ycsb::A),
            ycsb("ycsb-b", "YCSB B: 95 % reads, 5 % updates", Ycsb::B),
            ycsb("ycsb-c", "YCSB C: reads only", Ycsb::C),
            ycsb(
                "ycsb-d",
                "YCSB D: 95 % reads of the latest records, 5 % inserts",
                Ycsb::D,
            ),
            ycsb(
                "ycsb-e",
                "YCSB E: 95 % scans of up to 100 records, 5 % inserts",
                Ycsb::E,
            ),
            ycsb(
                "ycsb-f",
                "YCSB F: 50 % reads, 50 % read-modify-writes, each of which counts as one \
                 operation",
                Ycsb::F,
            ),
        ]
    }

    fn value_len(&self, options: &WorkloadOptions) -> usize {
        match self.mix {
            KvMix::Ycsb(_) => options.value_size.unwrap_or(1000),
            KvMix::Own(_) | KvMix::Expiring => options.value_len(),
        }
    }
}

impl Workload for KvLoad {
    fn name(&self) -> &str {
        self.name
    }

    fn about(&self) -> &str {
        self.about
    }

    fn options(&self) -> &'static [&'static str] {
        &["reads", "records", "value_size"]
    }

    fn prepare(&self, options: &WorkloadOptions) -> Result<(), BoxError> {
        if self.value_len(options) > kv::VALUE_MAX {
            return Err(format!(
                "--value-size is too large: a value has at most {} bytes",
                kv::VALUE_MAX
            )
            .into());
        }
        Ok(())
    }

    fn requests(&self, options: &WorkloadOptions, part: Part) -> Box<dyn Requests> {
        let own = Mix {
            read: options.reads,
            update: 1.0 - options.reads,
            ..Mix::default()
        };
        let (mix, popularity) = match self.mix {
            KvMix::Ycsb(ycsb) => (ycsb.mix(), ycsb.popularity()),
            KvMix::Own(popularity) => (own, popularity),
            KvMix::Expiring => (own, Popularity::Uniform),
        };
        let operations = Operations::new(
            mix,
            popularity,
            options.records,
            part.seed,
            part.number,
            part.parts,
        );
        let expires = matches!(self.mix, KvMix::Expiring);
        let first = if expires { FIRST_EXPIRING } else { 0 };
        Box::new(Kv {
            operations,
            first,
            sets: Sets::new(self.value_len(options), expires),
        })
    }

    fn fill(&self, options: &WorkloadOptions, part: Part) -> Option<Box<dyn Requests>> {
        if matches!(self.mix, KvMix::Expiring) {
            return None;
        }
        Some(Box::new(Fill {
            next: part.number,
            step: part.parts,
            sets: Sets::new(self.value_len(options), false),
        }))
    }

    fn describe(&self, options: &WorkloadOptions) -> String {
        let reads = match self.mix {
            KvMix::Ycsb(_) => String::new(),
            KvMix::Own(_) | KvMix::Expiring => format!(", {:.0} % reads", options.reads * 100.0),
        };
        format!(
            "{}, {} records of {} B{reads}",
            self.name,
            options.records,
            self.value_len(options)
        )
    }
}

/// Requests to the service [`kv`].
struct Kv {
    operations: Operations,
    /// Number of the first key-value record that this benchmark workload uses. It is added to each
    /// record number before the key is derived.
    first: u64,
    sets: Sets,
}

impl Requests for Kv {
    fn draw(&mut self) -> Request {
        let first = self.first;
        let get = |record| {
            (
                Class::Read,
                kv::Request::Get {
                    key: key(first + record),
                }
                .encode(),
            )
        };
        let (class, body) = match self.operations.draw() {
            Operation::Read(record) => get(record),
            Operation::Write(record) => self.set(record),
            Operation::Scan(record, limit) => (
                Class::Read,
                kv::Request::Scan {
                    start: key(record),
                    end: None,
                    limit,
                }
                .encode(),
            ),
            Operation::ReadModifyWrite(record) => {
                let (class, body) = get(record);
                return Request {
                    class,
                    body,
                    then: Some(self.set(record)),
                };
            }
        };
        Request {
            class,
            body,
            then: None,
        }
    }
}

impl Kv {
    fn set(&mut self, record: u64) -> (Class, Bytes) {
        (
            Class::Write,
            self.sets.encode(self.first + record, |value| {
                self.operations.rng().fill_bytes(value)
            }),
        )
    }
}

/// Encodes `Set` requests by overwriting key and value in a copy of a template. The copies share
/// one allocation, because the load generator may share its CPU cores with the nodes.
struct Sets {
    template: Bytes,
    memory: BytesMut,
    key_at: usize,
    value: Range<usize>,
}

impl Sets {
    fn new(value_len: usize, expires: bool) -> Self {
        let encode = |key: Bytes, byte| {
            let value = vec![byte; value_len].into();
            if expires {
                kv::Request::SetFor {
                    key,
                    value,
                    ttl: TTL,
                }
            } else {
                kv::Request::Set { key, value }
            }
            .encode()
        };
        let template = encode(key(0), 0);
        let difference = |other: Bytes| {
            template
                .iter()
                .zip(other)
                .take_while(|(own, other)| *own == other)
                .count()
        };
        let key_at = difference(encode(vec![0; KEY.len()].into(), 0));
        let value_at = difference(encode(key(0), 1));
        Self {
            template,
            memory: BytesMut::with_capacity(16 << 10),
            key_at,
            value: value_at..value_at + value_len,
        }
    }

    fn encode(&mut self, record: u64, fill: impl FnOnce(&mut [u8])) -> Bytes {
        let set = &mut self.memory;
        set.extend_from_slice(&self.template);
        number(&mut set[self.key_at..][..KEY.len()], record);
        fill(&mut set[self.value.clone()]);
        set.split().freeze()
    }
}

/// Requests that write one load thread's share of the records, in order: record `next`, and every
/// `step`-th record after it.
struct Fill {
    next: u64,
    step: u64,
    sets: Sets,
}

impl Requests for Fill {
    fn draw(&mut self) -> Request {
        let body = self.sets.encode(self.next, |value| value.fill(0x5a));
        self.next += self.step;
        Request {
            class: Class::Write,
            body,
            then: None,
        }
    }
}

/// Key of a record. Keys sort by record number, so that a scan finds neighbouring records.
fn key(record: u64) -> Bytes {
    let mut key = KEY;
    number(&mut key, record);
    Bytes::copy_from_slice(&key)
}

/// Writes the decimal digits of `record` into the end of `key`, which must be a copy of the
/// template [`KEY`]. Using `format!` instead would cost the load generator as much CPU time as the
/// client's protocol code.
fn number(key: &mut [u8], mut record: u64) {
    for digit in key[4..].iter_mut().rev() {
        (*digit, record) = (b'0' + (record % 10) as u8, record / 10);
        if record == 0 {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_from_the_template_equals_an_encoded_one() {
        for len in [0, 1, 300] {
            let key = Bytes::from("user000000010203");
            let value = Bytes::from(vec![7; len]);
            let encode = |expires| Sets::new(len, expires).encode(10_203, |value| value.fill(7));
            assert_eq!(
                encode(false),
                kv::Request::Set {
                    key: key.clone(),
                    value: value.clone()
                }
                .encode()
            );
            assert_eq!(
                encode(true),
                kv::Request::SetFor {
                    key,
                    value,
                    ttl: TTL
                }
                .encode()
            );
        }
    }
}
