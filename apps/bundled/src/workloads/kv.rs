//! Workloads for the key-value store.

use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hovercraft::Class;
use hovercraft::service::BoxError;
use hovercraft::workload::{Part, Request, Requests, Workload, WorkloadOptions};
use hovercraft_kv as kv;
use hovercraft_measure::operations::{Mix, Operation, Operations, Ycsb};
use hovercraft_measure::popularity::{Popularity, THETA_DEFAULT};
use rand::Rng;

const KEY_TEMPLATE: [u8; 16] = *b"user000000000000";
const KEY_PREFIX_LEN: usize = "user".len();
const YCSB_VALUE_LEN: usize = 1000;
const SET_BUFFER_CAPACITY: usize = 16 << 10;
const TTL: Duration = Duration::from_secs(5);
/// First record of `kv-expiring`, chosen so that it never expires another workload's records.
const FIRST_EXPIRING_RECORD: u64 = 900_000_000_000;

pub(crate) struct KvLoad {
    name: &'static str,
    about: &'static str,
    mix: KvMix,
}

#[derive(Clone, Copy)]
enum KvMix {
    Plain(Popularity),
    /// Like `Plain` with uniform popularity, but values expire after [`TTL`].
    Expiring,
    Ycsb(Ycsb),
}

impl KvLoad {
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
                mix: KvMix::Plain(Popularity::Uniform),
            },
            Self {
                name: "kv-zipf",
                about: "The same with skewed popularity of the records (Zipf, 0.99)",
                mix: KvMix::Plain(zipf),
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
            KvMix::Ycsb(_) => options.value_size.unwrap_or(YCSB_VALUE_LEN),
            KvMix::Plain(_) | KvMix::Expiring => options.value_len(),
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
        let plain_mix = Mix {
            read: options.reads,
            update: 1.0 - options.reads,
            ..Mix::default()
        };
        let (mix, popularity) = match self.mix {
            KvMix::Ycsb(ycsb) => (ycsb.mix(), ycsb.popularity()),
            KvMix::Plain(popularity) => (plain_mix, popularity),
            KvMix::Expiring => (plain_mix, Popularity::Uniform),
        };
        let operations = Operations::new(
            mix,
            popularity,
            options.records,
            part.seed,
            part.number,
            part.parts,
        );

        let (first_record, ttl) = match self.mix {
            KvMix::Expiring => (FIRST_EXPIRING_RECORD, Some(TTL)),
            KvMix::Plain(_) | KvMix::Ycsb(_) => (0, None),
        };
        Box::new(KvRequests {
            operations,
            first_record,
            set_encoder: SetEncoder::new(self.value_len(options), ttl),
        })
    }

    fn fill(&self, options: &WorkloadOptions, part: Part) -> Option<Box<dyn Requests>> {
        if matches!(self.mix, KvMix::Expiring) {
            return None;
        }

        Some(Box::new(FillRequests {
            next_record: part.number,
            step: part.parts,
            set_encoder: SetEncoder::new(self.value_len(options), None),
        }))
    }

    fn describe(&self, options: &WorkloadOptions) -> String {
        let reads = match self.mix {
            KvMix::Ycsb(_) => String::new(),
            KvMix::Plain(_) | KvMix::Expiring => format!(", {:.0} % reads", options.reads * 100.0),
        };
        format!(
            "{}, {} records of {} B{reads}",
            self.name,
            options.records,
            self.value_len(options)
        )
    }
}

struct KvRequests {
    operations: Operations,
    first_record: u64,
    set_encoder: SetEncoder,
}

impl KvRequests {
    fn encode_get(&self, record: u64) -> Bytes {
        let key = key(self.first_record + record);
        kv::Request::Get { key }.encode()
    }

    fn encode_set(&mut self, record: u64) -> Bytes {
        let rng = self.operations.rng();
        self.set_encoder
            .encode(self.first_record + record, |value| rng.fill_bytes(value))
    }
}

impl Requests for KvRequests {
    fn draw(&mut self) -> Request {
        let single = |class, body| Request {
            class,
            body,
            then: None,
        };

        match self.operations.next_operation() {
            Operation::Read(record) => single(Class::Read, self.encode_get(record)),
            Operation::Write(record) => single(Class::Write, self.encode_set(record)),
            Operation::Scan(record, limit) => {
                let scan = kv::Request::Scan {
                    start: key(record),
                    end: None,
                    limit,
                };
                single(Class::Read, scan.encode())
            }
            Operation::ReadModifyWrite(record) => Request {
                class: Class::Read,
                body: self.encode_get(record),
                then: Some((Class::Write, self.encode_set(record))),
            },
        }
    }
}

/// Encodes `Set` requests by patching the key and value into a copy of a template.
///
/// The copies share one allocation, since the load generator may compete with the nodes for CPU
/// time.
struct SetEncoder {
    template: Bytes,
    buffer: BytesMut,
    key_offset: usize,
    value_range: Range<usize>,
}

impl SetEncoder {
    fn new(value_len: usize, ttl: Option<Duration>) -> Self {
        let encode = |key: Bytes, fill_byte| {
            let value = vec![fill_byte; value_len].into();
            let request = match ttl {
                Some(ttl) => kv::Request::SetFor { key, value, ttl },
                None => kv::Request::Set { key, value },
            };
            request.encode()
        };
        let template = encode(key(0), 0);

        // Locate each field by changing it and looking for the first byte that differs.
        let first_difference = |other: Bytes| {
            template
                .iter()
                .zip(other)
                .take_while(|(a, b)| *a == b)
                .count()
        };
        let key_offset = first_difference(encode(vec![0; KEY_TEMPLATE.len()].into(), 0));
        let value_offset = first_difference(encode(key(0), 1));

        Self {
            template,
            buffer: BytesMut::with_capacity(SET_BUFFER_CAPACITY),
            key_offset,
            value_range: value_offset..value_offset + value_len,
        }
    }

    fn encode(&mut self, record: u64, fill_value: impl FnOnce(&mut [u8])) -> Bytes {
        let request = &mut self.buffer;
        request.extend_from_slice(&self.template);

        let key = &mut request[self.key_offset..][..KEY_TEMPLATE.len()];
        write_record_number(key, record);
        fill_value(&mut request[self.value_range.clone()]);

        request.split().freeze()
    }
}

struct FillRequests {
    next_record: u64,
    step: u64,
    set_encoder: SetEncoder,
}

impl Requests for FillRequests {
    fn draw(&mut self) -> Request {
        let body = self
            .set_encoder
            .encode(self.next_record, |value| value.fill(0x5a));
        self.next_record += self.step;
        Request {
            class: Class::Write,
            body,
            then: None,
        }
    }
}

/// Keys sort by record number, so a scan returns neighbouring records.
fn key(record: u64) -> Bytes {
    let mut key = KEY_TEMPLATE;
    write_record_number(&mut key, record);
    Bytes::copy_from_slice(&key)
}

/// `key` must be zero-padded. `format!` would cost as much CPU time as the client's entire protocol
/// code.
fn write_record_number(key: &mut [u8], mut record: u64) {
    for digit in key[KEY_PREFIX_LEN..].iter_mut().rev() {
        *digit = b'0' + (record % 10) as u8;
        record /= 10;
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
            let encode = |ttl| SetEncoder::new(len, ttl).encode(10_203, |value| value.fill(7));
            assert_eq!(
                encode(None),
                kv::Request::Set {
                    key: key.clone(),
                    value: value.clone()
                }
                .encode()
            );
            assert_eq!(
                encode(Some(TTL)),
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
