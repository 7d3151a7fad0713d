//! Workloads for `hovercraft redis bench`.

use std::io::Write as _;

use hovercraft_measure::operations::{Mix, Operation, Operations, Ycsb};
use hovercraft_measure::popularity::Popularity;
use hovercraft_measure::tcp::RequestProtocol;

/// The records of YCSB. Each is stored in three forms of 1 kB, on up to seven nodes of one machine.
const RECORDS: u64 = 10_000;
const SET_KEYS: u64 = 200_000;
const RECORD_LEN: usize = 1000;
const SCAN_RECORDS_MAX: u64 = 10;
const FIELDS: usize = 10;

/// Lua functions for the benchmark. `fill` creates the records for all workloads, and `scan` stands
/// in for the Redis module used in the HovercRaft paper.
pub const LIBRARY: &str = "#!lua name=ycsb
    redis.register_function('fill', function(_, args)
        local value = string.rep('x', args[2] / args[3])
        for n = 0, args[1] - 1 do
            local record = n .. value:rep(args[3])
            redis.call('hset', 'user' .. n, 'field', record)
            redis.call('zadd', 'records', n, record)
            local fields = {}
            for field = 1, args[3] do \
                fields[2 * field - 1], fields[2 * field] = 'field' .. field, value \
            end
            redis.call('hset', 'post' .. n, unpack(fields))
        end
        return 'filled'
    end)
    redis.register_function{function_name = 'scan', flags = {'no-writes'}, \
                            callback = function(_, args)
        local records = {}
        for n = args[1], args[2] do \
            records[#records + 1] = table.concat(redis.call('hvals', 'post' .. n)) \
        end
        return records
    end}";

/// Returns the command that populates the database.
pub fn fill() -> String {
    format!("fcall fill 0 {RECORDS} {RECORD_LEN} {FIELDS}")
}

/// A value for `--workloads`.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
#[expect(
    missing_docs,
    reason = "the letters are those of YCSB, and a comment would appear in the help"
)]
pub enum Workload {
    A,
    B,
    C,
    D,
    /// A function scans up to 10 records of 10 fields.
    E,
    F,
    /// YCSB-E with the cheapest scan: one ZRANGE.
    Range,
    /// SET of 200,000 keys, with values of 24 bytes.
    Set,
}

impl Workload {
    /// Returns the YCSB workload that defines the operation mix, if any.
    pub fn ycsb(self) -> Option<Ycsb> {
        Some(match self {
            Self::A => Ycsb::A,
            Self::B => Ycsb::B,
            Self::C => Ycsb::C,
            Self::D => Ycsb::D,
            Self::E | Self::Range => Ycsb::E,
            Self::F => Ycsb::F,
            Self::Set => return None,
        })
    }

    /// Returns the label used in the results table.
    pub fn name(self) -> String {
        match self {
            Self::Range => "ZRANGE".into(),
            Self::Set => "SET".into(),
            ycsb => format!("YCSB-{ycsb:?}"),
        }
    }
}

/// Generates a workload's commands and recognizes their replies.
pub struct Load {
    workload: Workload,
    operations: Operations,
    wait_for_replica: bool,
}

impl Load {
    /// Creates the load. If `wait_for_replica` is set, every write is followed by `WAIT 1`.
    pub fn new(workload: Workload, wait_for_replica: bool) -> Self {
        let (mix, popularity, records) = match workload.ycsb() {
            Some(ycsb) => (ycsb.mix(), ycsb.popularity(), RECORDS),
            None => {
                let updates = Mix {
                    update: 1.0,
                    ..Mix::default()
                };
                (updates, Popularity::Uniform, SET_KEYS)
            }
        };
        Self {
            workload,
            operations: Operations::new(mix, popularity, records, 1, 0, 1),
            wait_for_replica,
        }
    }

    fn encode_write(&self, record: u64, out: &mut Vec<u8>) {
        let command = match self.workload {
            Workload::Set => format!("SET key{record} {record:024}"),
            Workload::E => {
                let value = "y".repeat(RECORD_LEN / FIELDS);
                let mut command = format!("HSET post{record}");
                for field in 1..=FIELDS {
                    command = format!("{command} field{field} {value}");
                }
                command
            }
            Workload::Range => format!("ZADD records {record} {record}{}", "y".repeat(RECORD_LEN)),
            _ => format!("HSET user{record} field {}", "y".repeat(RECORD_LEN)),
        };
        encode_command(&command, out);

        if self.wait_for_replica {
            encode_command("WAIT 1 0", out);
        }
    }
}

impl RequestProtocol for Load {
    fn write_request(&mut self, out: &mut Vec<u8>) {
        match self.operations.next_operation() {
            Operation::Read(record) => encode_command(&format!("HGET user{record} field"), out),
            Operation::Scan(first, count) => {
                let scan = match self.workload {
                    Workload::E => "FCALL_RO scan 0",
                    _ => "ZRANGE records",
                };
                let last = first + count % SCAN_RECORDS_MAX;
                encode_command(&format!("{scan} {first} {last}"), out);
            }
            Operation::Write(record) => self.encode_write(record, out),
            Operation::ReadModifyWrite(record) => {
                encode_command(&format!("HMGET user{record} field"), out);
                self.encode_write(record, out);
            }
        }
    }

    /// Returns whether `bytes` is a complete RESP reply.
    ///
    /// Counting lines is enough, because no record contains a line break.
    fn is_complete_reply(&self, bytes: &[u8]) -> Result<bool, String> {
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let Some((first, _)) = text.split_once('\r') else {
            return Ok(false);
        };

        // A bulk string takes two lines: its length and its contents.
        let write_lines = if self.wait_for_replica { 2 } else { 1 };
        let expected_lines = match first.split_at_checked(1) {
            Some(("+" | ":", _)) => write_lines,
            Some(("$", "-1")) => 1, // Nil.
            Some(("$", _)) => 2,
            // A read-modify-write: an array of one bulk string, then the write's reply.
            Some(("*", _)) if self.workload == Workload::F => 3 + write_lines,
            Some(("*", count)) => 1 + 2 * count.parse().unwrap_or(0),
            _ => return Err(format!("unexpected reply from the server: {first}")),
        };
        Ok(text.matches('\n').count() >= expected_lines)
    }
}

fn encode_command(command: &str, out: &mut Vec<u8>) {
    _ = write!(out, "*{}\r\n", command.split(' ').count());
    for word in command.split(' ') {
        _ = write!(out, "${}\r\n{word}\r\n", word.len());
    }
}
