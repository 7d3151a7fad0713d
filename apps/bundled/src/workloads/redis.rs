//! The workloads of `hovercraft redis bench` as Redis commands.

use std::io::Write as _;

use hovercraft_measure::operations::{Mix, Operation, Operations, Ycsb};
use hovercraft_measure::popularity::Popularity;
use hovercraft_measure::tcp::RequestProtocol;

const RECORDS: u64 = 10_000;
const RECORD_LEN: usize = 1000;
/// Maximum number of records in a scan.
const SCAN_MAX: u64 = 10;
/// Number of fields in a record of YCSB-E.
const FIELDS: usize = 10;

/// Lua library for the benchmark. `fill` creates the records of all workloads. `scan` replaces the
/// Redis module that the HovercRaft paper uses.
pub const LIBRARY: &str = "#!lua name=ycsb
    redis.register_function('fill', function(_, args)
        local value = string.rep('x', args[2] / args[3])
        for n = 0, args[1] - 1 do
            local record = n .. value:rep(args[3])
            redis.call('hset', 'user' .. n, 'field', record)
            redis.call('zadd', 'records', n, record)
            local fields = {}
            for field = 1, args[3] do fields[2 * field - 1], fields[2 * field] = 'field' .. field, \
                           value end
            redis.call('hset', 'post' .. n, unpack(fields))
        end
        return 'filled'
    end)
    redis.register_function{function_name = 'scan', flags = {'no-writes'}, callback = function(_, \
                           args)
        local records = {}
        for n = args[1], args[2] do records[#records + 1] = table.concat(redis.call('hvals', \
                           'post' .. n)) end
        return records
    end}";

/// The Redis command that fills the database with the records of the YCSB benchmark.
pub fn fill() -> String {
    format!("fcall fill 0 {RECORDS} {RECORD_LEN} {FIELDS}")
}

/// A workload that `--workloads` can name.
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
    /// SET with values of 24 bytes.
    Set,
}

impl Workload {
    /// The YCSB workload that defines the mix of operations, if any.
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

    /// Name in the table of results.
    pub fn name(self) -> String {
        match self {
            Self::Range => "ZRANGE".into(),
            Self::Set => "SET".into(),
            ycsb => format!("YCSB-{ycsb:?}"),
        }
    }
}

/// The commands of a workload, and the parser of their replies.
pub struct Load {
    workload: Workload,
    operations: Operations,
    /// Whether `WAIT 1` follows each write.
    waits: bool,
}

impl Load {
    /// Creates the load. With `waits`, `WAIT 1` follows each write.
    pub fn new(workload: Workload, waits: bool) -> Self {
        let ycsb = workload.ycsb();
        let mix = ycsb.map_or(
            Mix {
                update: 1.0,
                ..Mix::default()
            },
            Ycsb::mix,
        );
        let popularity = ycsb.map_or(Popularity::Uniform, Ycsb::popularity);
        Self {
            workload,
            operations: Operations::new(mix, popularity, RECORDS, 1, 0, 1),
            waits,
        }
    }
}

impl RequestProtocol for Load {
    fn request(&mut self, to: &mut Vec<u8>) {
        let mut send = |command: String| {
            _ = write!(to, "*{}\r\n", command.split(' ').count());
            command
                .split(' ')
                .for_each(|word| _ = write!(to, "${}\r\n{word}\r\n", word.len()));
        };
        let number = match self.operations.draw() {
            Operation::Read(number) => return send(format!("HGET user{number} field")),
            Operation::Scan(first, count) => {
                let scan = if self.workload == Workload::E {
                    "FCALL_RO scan 0"
                } else {
                    "ZRANGE records"
                };
                return send(format!("{scan} {first} {}", first + count % SCAN_MAX));
            }
            Operation::Write(number) => number,
            Operation::ReadModifyWrite(number) => {
                send(format!("HMGET user{number} field"));
                number
            }
        };
        send(match self.workload {
            Workload::Set => format!("SET key{number} {number:024}"),
            Workload::E => {
                let value = "y".repeat(RECORD_LEN / FIELDS);
                (1..=FIELDS).fold(format!("HSET post{number}"), |command, field| {
                    format!("{command} field{field} {value}")
                })
            }
            Workload::Range => format!("ZADD records {number} {number}{}", "y".repeat(RECORD_LEN)),
            _ => format!("HSET user{number} field {}", "y".repeat(RECORD_LEN)),
        });
        if self.waits {
            send("WAIT 1 0".to_owned());
        }
    }

    /// Whether `bytes` has the complete reply to one operation. Counting lines suffices, because no
    /// record contains a line break.
    fn answered(&self, bytes: &[u8]) -> Result<bool, String> {
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let Some((first, _)) = text.split_once('\r') else {
            return Ok(false);
        };
        let write = 1 + usize::from(self.waits);
        let lines = match first.split_at_checked(1) {
            Some(("+" | ":", _)) => write,
            Some(("$", len)) => 1 + usize::from(len != "-1"),
            Some(("*", _)) if self.workload == Workload::F => 3 + write,
            Some(("*", count)) => 1 + 2 * count.parse().unwrap_or(0),
            _ => return Err(format!("the server has answered {first}")),
        };
        Ok(text.matches('\n').count() >= lines)
    }
}
